"""Shared lifecycle checks for real programs that run as smart daemons."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.support.events import Event, any_of
from tests.support.masters import (
    DEADLINE,
    ROOT,
    Master,
    Masters,
    is_alive,
)
from tests.support.pidfds import P_PIDFD, pidfd_open, pidfd_send_signal
from tests.support.polling import attempts, wait_until

QUICK = 3.0
"""Uptime in seconds after which a daemon that dies is restarted without delay."""


def read_pid(path: Path | str) -> int:
    """Return the number on the first line of a pidfile, which may still be empty."""
    return int(wait_until(Path(path).read_text, f"{path} stays empty").splitlines()[0])


def start_smart(masters: Masters, text: str, name: str, **keywords) -> tuple[Master, int]:
    """Start a master and its smart daemon; return the master and the daemon's PID."""
    master = masters.begin(text, **keywords)
    started, _ = master.wait_all(Event("DaemonStarted", name=name), Event("StartupCompleted"))
    return master, int(started["pid"])


def start_adopting(masters: Masters, text: str, name: str, pid: int, **keywords) -> Master:
    """Start a master and assert that it adopts the running daemon."""
    master = masters.begin(text, **keywords)
    found, _ = master.wait_all(Event("DaemonAdopted", name=name), Event("StartupCompleted"))
    assert int(found["pid"]) == pid, master.text
    master.expect_no_event("DaemonStarted", name=name)
    return master


def stop_master_only(master: Master, name: str, pid: int) -> None:
    """Stop the master and assert that the daemon keeps running."""
    assert master.stop() == 0, master.text
    assert master.has_event("DaemonLeftRunning", name=name, reason="stop", pid=pid), master.text
    assert is_alive(pid)


def reload_master_only(master: Master, name: str, pid: int) -> None:
    """Reload the master and assert that the daemon keeps running."""
    master.drain()
    before = count_starts(master, name)
    master.signal(signal.SIGHUP)
    master.wait_event("DaemonLeftRunning", name=name, reason="reload", pid=pid)
    master.wait_event("ReloadCompleted")
    assert is_alive(pid)
    assert master.pid_of(name) == pid, master.text
    assert count_starts(master, name) == before, master.text
    for kind in ("DaemonDied", "DaemonStopped"):
        master.expect_no_event(kind, name=name, pid=pid)


def count_starts(master: Master, name: str) -> int:
    """Return the number of starts that the master has logged for a daemon."""
    return len(master.find_events("DaemonStarted", name=name))


def kill_and_reap(pid: int, number: int = signal.SIGKILL) -> None:
    """Signal a process, wait for it to exit, and reap it if it is our child."""
    pidfd = pidfd_open(pid)
    try:
        pidfd_send_signal(pidfd, number)
        wait_end(pid, pidfd)
    finally:
        os.close(pidfd)


def wait_and_reap(pid: int) -> None:
    """Wait for a process to exit, and reap it if it is our child."""
    try:
        pidfd = pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        wait_end(pid, pidfd)
    finally:
        os.close(pidfd)


def wait_end(pid: int, pidfd: int) -> None:
    """Wait for a process to exit and reap it, as init normally would.

    Many programs mistake a zombie named in their pidfile for a running instance.
    """
    ready, _, _ = select.select([pidfd], [], [], DEADLINE)
    assert ready, f"process {pid} did not exit"
    reap(pidfd)


def reap(pidfd: int) -> None:
    """Reap an exited process if it is our child."""
    try:
        os.waitid(P_PIDFD, pidfd, os.WEXITED)
    except ChildProcessError:
        return  # not our child


def wait_for_uptime(pid: int, seconds: float) -> None:
    """Wait until a process is `seconds` old; fail if it exits first."""
    ticks = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    pidfd = pidfd_open(pid)
    try:
        ready, _, _ = select.select([pidfd], [], [], max(0.0, seconds - age + 0.05))
        assert not ready, f"process {pid} exited early"
    finally:
        os.close(pidfd)


def replace_killed(master: Master, name: str, pid: int) -> int:
    """Kill the daemon and return the PID of its replacement."""
    kill_and_reap(pid)
    master.wait_event("DaemonDied", name=name, pid=pid, status=any_of(signal.SIGKILL, None))
    new = master.wait_started(name)
    assert new != pid
    return new


def check_smart_lifecycle(
    masters: Masters, text: str, *, name: str, pidfile: Path | str, work: Callable[[], None]
) -> tuple[Master, int]:
    """Check a smart daemon across master stop, reload and crash, then kill the daemon.

    Args:
        masters: Must allow survivors.
        text: The configuration.
        name: The daemon's name.
        pidfile: The daemon's pidfile.
        work: Callback that asserts that the daemon serves requests.

    Returns:
        The last master and the PID of the restarted daemon.
    """
    master, pid = start_smart(masters, text, name)
    assert read_pid(pidfile) == pid
    work()

    stop_master_only(master, name, pid)
    work()
    master = start_adopting(masters, text, name, pid)
    work()

    reload_master_only(master, name, pid)
    work()

    master.kill()
    assert is_alive(pid)
    work()
    master = start_adopting(masters, text, name, pid)
    work()

    new = replace_killed(master, name, pid)
    assert read_pid(pidfile) == new
    work()
    return master, new


@contextlib.contextmanager
def run_client(*argv: str, **popen) -> Iterator[Callable[[object], None]]:
    """Start a line-oriented client and yield a function that sends it a line.

    One process serves the whole test, because interpreted clients start slowly.
    """
    with subprocess.Popen(argv, stdin=subprocess.PIPE, text=True, **popen) as process:

        def give(line: object) -> None:
            process.stdin.write(f"{line}\n")
            process.stdin.flush()

        yield give
        process.stdin.close()
        assert process.wait(DEADLINE) == 0, f"{argv[0]} failed"


def read_example(name: str, **others: str) -> str:
    """Return an example with substitutions applied; each replaced text must occur in it."""
    text = (ROOT / "lowsuper" / "examples" / f"{name}.ini").read_text()
    for old, new in others.items():
        place = PLACES[old]
        assert place in text, place
        text = text.replace(place, new)
    return text


PLACES = {
    "app": "/srv/app",
    "site": "/srv/site",
    "socket": "/run/app.sock",
    "nginx": "nginx -g",
    "gunicorn": "= gunicorn",
    "uvicorn": "= uvicorn",
    "celery": "= celery -A",
    "state": "/var/lib/celery",
    "port_of_flower": "5555",
    "port_of_node": "3000",
    "address_of_nginx": "tcp:127.0.0.1:80",
    "log": "/var/log/site.log",
    "data": "/tmp/test-services",
    "cluster": "/var/lib/postgresql/foobar1",
    "container": "chdir = /app",
    "syslog": "= /dev/log",
    "user": "uid = www-data",
    "secret": "/etc/lowsuper/legion.secret",
    "valor": ":9191 90 ",
    "sidekiq": "= bundle exec sidekiq --timeout 25",
    "redis": "redis://127.0.0.1:6379/0",
    "backups": "/var/backups",
    "dump": "= pg_dump",
    "cache": "/var/cache/app",
    "jail": "/srv/guests/:guests",
    "port_of_sshd": "-p 2222",
    "address_of_tool": "127.0.0.1:8000",
    "quarter": "15m",
    "migrate": "migrate.py",
}


def connect(address, timeout=20):
    """Connect as soon as the server, which was started a moment ago, listens."""
    for _ in attempts(f"no process listens on {address}", timeout):
        family = socket.AF_UNIX if isinstance(address, str) else socket.AF_INET
        client = socket.socket(family)
        try:
            client.connect(address)
            break
        except ConnectionRefusedError, FileNotFoundError:
            client.close()
    return client
