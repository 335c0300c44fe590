"""A site that a real nginx serves."""

from __future__ import annotations

import signal
import urllib.request

from tests.support.masters import (
    children_of,
    find_program,
    name_of,
    send,
    status_of,
    wait_file,
    wait_gone,
)
from tests.support.polling import wait_until
from tests.support.ports import free_port
from tests.support.programs.real_programs import (
    connect,
    kill_and_reap,
    read_pid,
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
        new = read_pid(wait_file(self.pidfile))
        self.work()
        kill_and_reap(old, signal.SIGQUIT)
        return new


def wait_workers(pid):
    """Wait until nginx has started its workers; it may miss earlier signals."""
    wait_until(lambda: children_of(pid), f"nginx {pid} has no workers")
