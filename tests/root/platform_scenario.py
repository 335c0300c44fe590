"""The scenario that every platform must pass, as root.

It needs only `lowsuper` and BusyBox in PATH. Nothing else may start processes meanwhile, so run it
in a new PID namespace or a guest.
"""

# ruff: noqa: T201  # the output explains a failure

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PATIENCE = 300  # seconds; an emulator on a busy host is very slow
NOBODY = 65534
SERVER = """
import socket
server = socket.create_server(("127.0.0.1", 6000))
print("listening", flush=True)
while True:
    server.accept()[0].close()
"""
SENDER = """
import os, socket
def send(text):
    message = f"<30>filed[{os.getpid()}]: {text}".encode()
    socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(message, "syslog")
send("starting")
open("gate").read()
if os.fork() == 0:
    send("from a child")
    os._exit(0)
os.wait()
send("last words")
os._exit(2)
"""
SYSLOG = f"""
[lowsuper]
edition = 2
syslog-socket = syslog

[daemon:idle]
command = sleep 100004
log = ring

[daemon:sender]
command = {sys.executable} sender.py
log = ring
restart = never
"""
PLAIN = f"""
[lowsuper]
edition = 2

[daemon:server]
command = {sys.executable} server.py
ready = tcp:6000
start_timeout = {PATIENCE}s
log = server.log

[daemon:worker]
command = sh -c 'sleep 100000 & echo $$ >shared/worker; wait'
requires = server
ready = exec:sh -c 'test -s shared/worker'
start_timeout = {PATIENCE}s
uid = nobody
env = COLOR=red
"""
OTHERS = """
[daemon:smart]
command = sh -c 'sleep 100001 & echo $! >smart.pid'
pidfile = smart.pid

[daemon:job]
command = sh -c 'echo ran >job.out'
every = 1h
"""


def lowsuper(*arguments, status=0):
    print("lowsuper", *arguments, flush=True)
    result = subprocess.run(
        ["lowsuper", *arguments], stdout=subprocess.PIPE, text=True, timeout=PATIENCE, check=False
    )
    assert result.returncode == status, result
    return result.stdout


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, list_processes()
        time.sleep(0.1)


def list_processes():
    """Map pids to command lines, without kernel threads and zombies, which have none."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if command := path.read_bytes():
                found[int(path.parent.name)] = command
    return found


def read_pids():
    daemons = json.loads(lowsuper("status", "--json", "server", "worker", "smart"))["daemons"]
    return {daemon["name"]: daemon["pid"] for daemon in daemons}


def wait_ready():
    lowsuper("wait", "server", "worker", "smart")
    return read_pids()


def has_text(name):
    return Path(name).exists() and Path(name).read_text()


def supervise():
    Path("lowsuper.ini").write_text(PLAIN + OTHERS)
    lowsuper("doctor", "lowsuper.ini")
    lowsuper("run", "-d", "master.log")
    first = wait_ready()
    assert f"\nUid:\t{NOBODY}\t" in Path(f"/proc/{first['worker']}/status").read_text()
    assert first["smart"] == int(Path("smart.pid").read_text())
    wait_until(lambda: has_text("job.out") and has_text("server.log"))
    assert "listening" in lowsuper("logs", "server")

    lowsuper("restart", "worker")
    restarted = wait_ready()
    assert restarted["worker"] != first["worker"]

    os.kill(restarted["worker"], signal.SIGKILL)
    wait_until(lambda: read_pids()["worker"] not in (None, restarted["worker"]))
    wait_ready()

    Path("lowsuper.ini").write_text(PLAIN.replace("red\n", "blue\n") + OTHERS)
    lowsuper("apply")
    applied = wait_ready()
    assert (applied["server"], applied["smart"]) == (first["server"], first["smart"])

    lowsuper("reexec")
    assert wait_ready() == applied
    assert lowsuper("exec", "worker", "--", "sh", "-c", "echo $COLOR") == "blue\n"

    lowsuper("shutdown")
    assert first["smart"] in list_processes()
    lowsuper("run", "-d", "master.log")
    assert wait_ready()["smart"] == first["smart"]
    lowsuper("stop", "--all")
    lowsuper("shutdown")


def replace_daemons():
    """With pages of over 4 KiB, the stored output of several daemons shares a page."""

    def configure(names):
        sections = (f"[daemon:{x}]\ncommand = sh -c 'echo {x}; exec sleep 100003'\n" for x in names)
        Path("lowsuper.ini").write_text("[lowsuper]\nedition = 2\n" + "".join(sections))

    configure("abcd")
    with Path("output").open("w") as output:
        master = subprocess.Popen(["lowsuper", "run"], stdout=output, stderr=output)
    for names in ("abcd", "bd", "bdef"):
        if names != "abcd":
            configure(names)
            lowsuper("apply")
        wait_until(lambda: set(Path("output").read_text().splitlines()) >= set(names))  # noqa: B023
        assert [lowsuper("logs", name) for name in names] == [f"{name}\n" for name in names]
    lowsuper("shutdown")
    assert master.wait(PATIENCE) == 0


def receive_syslog():
    """Before Linux 6.16, only the pid and the tag tell whose message an exited process has sent."""
    Path("lowsuper.ini").write_text(SYSLOG)
    Path("sender.py").write_text(SENDER)
    os.mkfifo("gate")
    master = subprocess.Popen(["lowsuper", "run"])
    with Path("gate").open("w"):
        wait_until(lambda: "starting" in lowsuper("logs", "sender"))
        master.send_signal(signal.SIGSTOP)
    wait_until(lambda: not any(b"sender.py" in each for each in list_processes().values()))
    master.send_signal(signal.SIGCONT)
    wait_until(lambda: "last words" in lowsuper("logs", "sender"))
    assert "from a child" in lowsuper("logs", "sender")
    assert not lowsuper("logs", "idle")
    lowsuper("shutdown")
    assert master.wait(PATIENCE) == 0


def run_command():
    Path("lowsuper.ini").write_text(PLAIN)
    lowsuper("run", "--", "sh", "-c", "sleep 100002 & exit 7", status=7)


def run_as_pid_1():
    Path("lowsuper.ini").write_text(PLAIN)
    command = ["busybox", "unshare", "--pid", "--fork", "--mount-proc", "lowsuper", "run"]
    Path("shared/worker").unlink()
    container = subprocess.Popen(command)
    wait_until(lambda: has_text("shared/worker"))
    (master,) = Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text().split()
    os.kill(int(master), signal.SIGTERM)
    assert container.wait(PATIENCE) == 0


def main():
    os.environ["LOWSUPER_RUNTIME_DIR"] = f"{Path.cwd()}/run"
    Path().chmod(0o755)
    Path("shared").mkdir()
    os.chown("shared", NOBODY, NOBODY)
    Path("server.py").write_text(SERVER)
    before = list_processes().keys()
    try:
        for part in (supervise, replace_daemons, receive_syslog, run_command, run_as_pid_1):
            part()
            wait_until(lambda: list_processes().keys() <= before)
    finally:
        print(has_text("master.log"))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        main()
