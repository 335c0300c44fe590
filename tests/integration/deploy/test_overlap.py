"""With `overlap`, the new instance becomes ready before the previous one is stopped."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time

import pytest

from tests.support.control import Client, socket_of
from tests.support.events import exited
from tests.support.live.tracing import suspended
from tests.support.masters import is_alive, needs_root, send, status_of
from tests.support.polling import wait_until

RESTARTS = int(os.environ.get("RESTARTS", "12"))

# Responds to each request, and exits only between requests.
SERVER = """
import os, select, signal, socket, sys
if os.path.exists(sys.argv[1]):
    sys.exit(3)
asked = []
signal.signal(signal.SIGTERM, lambda *_: asked.append(True))
listener = socket.socket(fileno=3)
listener.setblocking(False)
wake, waker = socket.socketpair()
waker.setblocking(False)
signal.set_wakeup_fd(waker.fileno())
os.write(4, b"ready\\n")
while not asked:
    select.select([listener, wake], [], [])
    try:
        connection, _ = listener.accept()
    except BlockingIOError:
        continue
    connection.setblocking(True)
    connection.recv(100)
    connection.sendall(b"%d" % os.getpid())
    connection.close()
"""

# Sends requests until end of file on stdin, and prints each new responder.
CLIENT = """
import select, socket, sys
pids = set()
while not select.select([sys.stdin], [], [], 0)[0]:
    with socket.socket(socket.AF_UNIX) as made:
        made.settimeout(60)
        made.connect(sys.argv[1])
        made.sendall(b"who")
        pid = int(made.recv(100))  # b"": an error, as if it was reset
    if pid not in pids:
        pids.add(pid)
        print(pid, flush=True)
"""


@pytest.fixture
def web(masters):
    """Return a master with a daemon, the file that breaks its next start, and its socket."""
    program, broken = masters.directory / "server.py", masters.directory / "broken"
    program.write_text(SERVER)
    path = masters.directory / "web.sock"
    text = (
        f"[daemon:web]\ncommand = {sys.executable} -I -S {program} {broken}\noverlap = true\n"
        f"listen = {path}\nready = fd:4\nmax_throttle = 1s\nmin_uptime = 50ms\n"
    )
    return masters.start(text), broken, path


@pytest.mark.slow
def test_no_request_is_lost_over_many_restarts(masters, web):
    master, _, path = web
    words = [sys.executable, "-I", "-S", "-c", CLIENT, str(path)]
    pids = [master.pid_of("web")]
    with subprocess.Popen(
        words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as asking:
        assert int(asking.stdout.readline()) == pids[-1]
        for _ in range(RESTARTS):
            with Client(socket_of(masters)) as client:
                client.done("restart", "web")
            pids.append(master.wait_started("web"))
            master.wait_event(
                "DaemonStopped", name=re.compile(r"web~\d+"), pid=pids[-2], status=exited(0)
            )
            assert int(asking.stdout.readline()) == pids[-1]
        assert not asking.communicate("")[0]
    assert asking.returncode == 0
    assert master.stop() == 0


@pytest.mark.timing  # the master must be suspended within min_uptime
def test_replacement_that_dies_while_the_master_is_suspended_does_not_count(masters):
    master = masters.start("[daemon:web]\ncommand = sleep 1000\noverlap = true\nmin_uptime = 2s\n")
    old = master.pid_of("web")
    with Client(socket_of(masters)) as client:
        client.done("restart", "web")
        new = master.wait_started("web")
        client.daemon("web")  # the master has armed its timer
        # Without cgroups, the master learns of the exit only from the daemon's shim.
        parent = int(status_of(new)["PPid"])
        child = new if parent == master.pid else parent
        with suspended(master.pid):
            time.sleep(2.1)  # epoll then reports the timer before the exit
            send(new, signal.SIGKILL)
            wait_until(lambda: not is_alive(child), "the new process survived")
        master.wait_started("web")
        assert client.daemon("web~1")["pid"] == old
    assert is_alive(old)
    assert master.stop() == 0


def fail_to_replace(client, master, broken):
    """Restart the daemon with a new instance that fails; return the pid of the old one."""
    pid = master.pid_of("web")
    broken.touch()
    client.done("restart", "web")
    master.wait_event("DaemonDied", name="web", status=exited(3))
    return pid


@pytest.mark.slow
def test_failed_new_instance_leaves_previous_running(masters, web):
    master, broken, _ = web
    with Client(socket_of(masters)) as client:
        pid = fail_to_replace(client, master, broken)
        assert client.daemon("web~1")["pid"] == pid
        client.done("reexec")
    with Client(socket_of(masters)) as client:
        assert client.daemon("web~1")["pid"] == pid
        broken.unlink()
        master.wait_event("DaemonStopped", name="web~1", pid=pid, status=exited(0))
        client.wait("ready", "web")
        assert [each["name"] for each in client.done("status")["daemons"]] == ["web"]
    assert master.stop() == 0


@needs_root
def test_requests_for_previous_instance_are_rejected(masters, web):
    master, broken, _ = web
    with Client(socket_of(masters)) as client:
        pid = fail_to_replace(client, master, broken)
        for verb in ("start", "stop", "restart"):
            assert "previous instance of web" in client.refused(verb, "web~1")[1]
        reason = client.done("why", name="web~1")
        assert (reason["pid"], reason["uid"], reason["kill_domain"]) == (pid, 0, "cgroup")
        assert client.done("stop", "web*")["names"] == ["web"]
        master.wait_event("DaemonStopped", name="web~1", pid=pid, status=exited(0))
    assert master.stop() == 0


# Sends one notification per input line. A line holds the notifier's number and the message.
NOTIFIER = """
import os, socket, sys
notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
notify.connect(os.environ["NOTIFY_SOCKET"])
# Closing the FIFO after each writer could discard the input of the next one.
for line in open(os.open(f"{sys.argv[1]}.{os.environ['LIFE']}", os.O_RDWR)):
    notify.send(line.strip().encode())
"""


@pytest.mark.parametrize("access", ["main", "all"])
def test_notifications_are_attributed_to_the_right_instance(masters, access):
    program, words = masters.directory / "notifier.py", masters.directory / "words"
    program.write_text(NOTIFIER)
    for daemon_run in (1, 2):
        os.mkfifo(f"{words}.{daemon_run}")
    daemon_run = masters.directory / "life"
    daemon_run.write_text("LIFE=1\n")
    text = (
        f"[daemon:web]\ncommand = {sys.executable} -I -S {program} {words}\nready = notify\n"
        f"overlap = true\nenvfile = {daemon_run}\nnotify_access = {access}\nwatchdog = 1h\n"
        "min_uptime = 0\n"
    )
    master = masters.begin(text)
    pid = master.wait_started("web")

    def send_command(number, what):
        with open(f"{words}.{number}", "w") as fifo:
            fifo.write(f"{what}\n")

    send_command(1, "READY=1")
    master.wait_ready()
    daemon_run.write_text("LIFE=2\n")
    with Client(socket_of(masters)) as client:
        client.done("restart", "web")
        send_command(1, "READY=1\nSTATUS=still here")
        wait_until(lambda: client.daemon("web~1")["status_text"] == "still here", "nobody heard it")
        assert not client.daemon("web")["ready"]
        send_command(2, "READY=1")
        master.wait_event("DaemonStopped", name="web~1", pid=pid)
        assert client.daemon("web")["ready"]
    assert "rejected" not in master.text
    assert master.stop() == 0
