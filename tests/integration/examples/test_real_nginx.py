"""Test nginx as a smart daemon, including a binary upgrade that replaces the pidfile."""

import signal
import urllib.request

import pytest

from tests.integration.examples.test_real_memcached import connect
from tests.support.masters import (
    children_of,
    find_program,
    is_alive,
    name_of,
    needs_root,
    send,
    status_of,
    wait_file,
    wait_gone,
)
from tests.support.polling import wait_until
from tests.support.ports import free_port
from tests.support.real_programs import (
    check_smart_lifecycle,
    count_starts,
    kill_and_reap,
    read_pid,
    reload_master_only,
    replace_killed,
    start_adopting,
    start_smart,
)

CONFIGURATION = """\
daemon on;
pid {directory}/nginx.pid;
error_log {directory}/error.log notice;
user nobody nogroup;
worker_processes 1;
events {{ worker_connections 64; }}
http {{
  access_log off;
  client_body_temp_path {directory}/body;
  proxy_temp_path {directory}/proxy;
  fastcgi_temp_path {directory}/fastcgi;
  uwsgi_temp_path {directory}/uwsgi;
  scgi_temp_path {directory}/scgi;
  server {{
    listen 127.0.0.1:{port};
    location / {{ return 200 "worker $pid"; }}
  }}
}}
"""


class Site:
    """An nginx with a directory and a port of its own."""

    def __init__(self, directory):
        self.port = free_port()
        self.pidfile = directory / "nginx.pid"
        # nginx re-executes its argv[0] without searching PATH.
        self.command = f"{find_program('nginx')} -e {directory}/error.log -c {directory}/nginx.conf"
        self.text = f"smart-attach-daemon = {self.pidfile} {self.command}\n"
        configuration = CONFIGURATION.format(directory=directory, port=self.port)
        (directory / "nginx.conf").write_text(configuration)

    def work(self):
        connect(("127.0.0.1", self.port)).close()
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/") as answer:
            assert answer.read().startswith(b"worker ")

    def start_successor(self, pid):
        """Start a binary upgrade, which nginx refuses while its launcher is still running."""
        parent = int(status_of(pid)["PPid"])
        if name_of(parent) == "nginx":
            wait_gone(parent)
        wait_workers(pid)
        send(pid, signal.SIGUSR2)

    def upgrade(self, old):
        """Upgrade the binary; return the new nginx master once the old one has exited."""
        self.start_successor(old)
        wait_file(self.pidfile.with_name("nginx.pid.oldbin"))
        wait_file(self.pidfile)
        self.work()
        kill_and_reap(old, signal.SIGQUIT)
        return read_pid(self.pidfile)


def wait_workers(pid):
    """Wait until nginx has started its workers; it may miss earlier signals."""
    wait_until(lambda: children_of(pid), f"nginx {pid} has no workers")


@pytest.fixture
def site(open_masters):
    open_masters.allow_survivors()
    return Site(open_masters.directory)


@needs_root
def test_nginx_full_lifecycle(open_masters, site):
    """Workers outlive a killed nginx master and hold the port, so they must be stopped too."""
    check_smart_lifecycle(
        open_masters, site.text, name="nginx", pidfile=site.pidfile, work=site.work
    )


@needs_root
def test_upgrade_of_nginx_is_followed(open_masters, site):
    master, old = start_smart(open_masters, site.text, "nginx")
    site.work()
    site.start_successor(old)
    new = master.wait_moved("nginx")
    assert new == read_pid(site.pidfile) != old
    assert is_alive(old)
    site.work()
    send(old, signal.SIGWINCH)  # stops its workers
    site.work()
    send(old, signal.SIGQUIT)
    wait_gone(old)
    site.work()
    reload_master_only(master, "nginx", new)

    # No second instance was started, and the next master finds the upgraded one.
    assert count_starts(master, "nginx") == 1
    master.kill()
    site.work()
    master = start_adopting(open_masters, site.text, "nginx", new)
    newest = replace_killed(master, "nginx", new)
    assert newest == read_pid(site.pidfile)
    site.work()


@needs_root
def test_nginx_upgrade_without_a_master_is_detected(open_masters, site):
    master, old = start_smart(open_masters, site.text, "nginx")
    site.work()
    master.kill()
    new = site.upgrade(old)
    master = start_adopting(open_masters, site.text, "nginx", new)
    site.work()

    # Upgrade an adopted nginx too.
    newest = site.upgrade(new)
    assert master.wait_moved("nginx") == newest
    site.work()
    master.expect_no_event("DaemonStarted", name="nginx")


@needs_root
def test_rollback_of_an_nginx_upgrade_is_followed(open_masters, site):
    """The new nginx master is stopped, and the old one restores its pidfile."""
    master, old = start_smart(open_masters, site.text, "nginx")
    site.start_successor(old)
    new = master.wait_moved("nginx")
    wait_workers(new)
    send(new, signal.SIGQUIT)
    wait_gone(new)
    assert master.wait_moved("nginx") == old == read_pid(site.pidfile)
    site.work()
    assert count_starts(master, "nginx") == 1
