"""HAProxy, nghttpx, nginx and gunicorn replace their main process while a client sends requests."""

import contextlib
import http.client
import signal
import sys
import threading

import pytest

from tests.support.live.successors import DOMAINS, ask, begin_section, expect_main, stop
from tests.support.masters import (
    DEADLINE,
    find_program,
    needs_root,
    send,
    wait_file,
    wait_gone,
)
from tests.support.polling import retry, wait_until
from tests.support.ports import free_port
from tests.support.programs.nginx import Site, wait_workers


def request(port):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, DEADLINE)) as connection:
        connection.request("GET", "/", headers={"Connection": "close"})
        assert connection.getresponse().status == 200


@contextlib.contextmanager
def load(port, tolerated=()):
    """Send requests throughout the block; none may fail, except with a `tolerated` error."""
    retry(lambda: request(port), OSError)
    errors, is_done = [], threading.Event()

    def run():
        while not is_done.wait(0.005):
            try:
                request(port)
            except tolerated:
                pass
            except (OSError, AssertionError, http.client.HTTPException) as error:
                errors.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
    request(port)
    assert not errors


def begin(masters, domain_type, *keys):
    lines = begin_section(masters, domain_type), "stop_timeout = 1m", "freq = 1m"
    master = masters.start("\n".join((*lines, *keys, "")))
    return master, master.pid_of("d")


def upgrade_twice(masters, master, pid, upgrade):
    """Call `upgrade` with the main pid, before and after a re-exec; return the last pid."""
    for is_first in (True, False):
        new = upgrade(pid)
        wait_gone(pid)
        if is_first:
            ask(masters, "reexec")
        expect_main(masters, new)
        pid = new
    assert len(master.find_events("DaemonStarted")) == 1
    return pid


@pytest.mark.slow
@DOMAINS
def test_soft_reload_of_haproxy(masters, domain_type):
    port, directory = free_port(), masters.directory
    (directory / "haproxy.cfg").write_text(
        "global\n maxconn 50\n nbthread 1\n"
        " stats socket unix@admin level admin expose-fd listeners\n"
        f"frontend f\n mode http\n timeout client 1m\n bind 127.0.0.1:{port}\n"
        " http-request return status 200\n"
    )
    command = f"{find_program('haproxy')} -D -f haproxy.cfg -p pid"
    keys = f"command = {command}\npidfile = pid\nreload_command = {command} -x admin -sf $MAINPID"
    master, pid = begin(masters, domain_type, keys)

    def upgrade(_):
        ask(masters, "reload", "d")
        return master.wait_moved("d")

    with load(port):
        pid = upgrade_twice(masters, master, pid, upgrade)
    stop(masters, master, pid)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("domain_type", "is_smart"),
    [("cgroup", False), ("shim", False), ("pidns", False), ("cgroup", True)],
)
def test_upgrade_of_nghttpx(masters, domain_type, is_smart):
    port = free_port()
    command = (
        f"{find_program('nghttpx')} --conf=none --frontend=127.0.0.1,{port}\\;no-tls\\;healthmon"
    )
    keys = f"command = {command} --no-ocsp --pid-file=pid\nready = notify"
    (masters.directory / "none").touch()
    master, pid = begin(masters, domain_type, keys, "pidfile = pid" if is_smart else "")

    def upgrade(old):
        send(old, signal.SIGUSR2)  # the new process tells the old one to finish
        return master.wait_moved("d")

    # The old process closes connections on which it has not read a request yet.
    with load(port, tolerated=(ConnectionResetError,)):
        pid = upgrade_twice(masters, master, pid, upgrade)
    stop(masters, master, pid)


@pytest.mark.slow
@needs_root
@pytest.mark.parametrize("domain_type", ["shim", "pidns"])
def test_upgrade_of_nginx(open_masters, domain_type):
    site = Site(open_masters.directory)
    keys = f"command = {site.command}\npidfile = {site.pidfile}"
    master, pid = begin(open_masters, domain_type, keys)

    def upgrade(old):
        site.start_successor(old)
        new = master.wait_moved("d")
        wait_workers(new)
        send(old, signal.SIGQUIT)
        return new

    with load(site.port, tolerated=(ConnectionResetError,)):
        pid = upgrade_twice(open_masters, master, pid, upgrade)
    stop(open_masters, master, pid)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("domain_type", "command"),
    [
        ("cgroup", "{} -p pid\npidfile = pid"),
        ("shim", "{} -p pid\npidfile = pid"),
        ("shim", "sh start.sh"),
    ],
    ids=["cgroup", "shim", "script"],
)
def test_upgrade_of_gunicorn(masters, domain_type, command):
    port, directory = free_port(), masters.directory
    (directory / "app.py").write_text(
        "def app(_, respond):\n    respond('200 OK', [])\n    return []\n"
    )
    (directory / "gunicorn.conf.py").write_text(
        "def post_worker_init(worker):\n    open(f'serving.{worker.ppid}', 'w').close()\n"
    )
    arguments = f"-b 127.0.0.1:{port} app:app"
    # See STARTUP_TIME for the delay. With a variable, only its workers identify the copy.
    script = f"sleep 1; exec {sys.executable} -m gunicorn {arguments} -p $PWD/pid"
    (directory / "start.sh").write_text(script)
    keys = "command = " + command.format(f"{sys.executable} {sys.prefix}/bin/gunicorn {arguments}")
    master, pid = begin(masters, domain_type, keys, f"env = HOME={directory}")

    def upgrade(old):
        wait_file(directory / f"serving.{old}")
        send(old, signal.SIGUSR2)
        wait_until(
            lambda: (directory / "pid.2").exists() and (directory / "pid.2").read_text(),
            "no new master",
        )
        wait_file(directory / f"serving.{int((directory / 'pid.2').read_text())}")
        send(old, signal.SIGTERM)
        wait_until(lambda: not (directory / "pid.2").exists(), "the new master was not promoted")
        return master.wait_moved("d")

    with load(port):
        pid = upgrade_twice(masters, master, pid, upgrade)
    stop(masters, master, pid)
