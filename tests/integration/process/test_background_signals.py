"""Signals for the processes that outlive a daemon's main process."""

import os
import signal
import subprocess
from errno import EPERM

import pytest

from lowsuper.core.base.errors import KernelError
from lowsuper.linux.native import pid_of
from lowsuper.process import signals
from tests.support.control import Client, socket_of
from tests.support.live.smart_daemons import PYTHON
from tests.support.masters import wait_gone, wait_text
from tests.support.polling import wait_until

# Each process reports its first signal and keeps running. Lower signal numbers are delivered first.
FORKS = """
import os, signal, time
wanted = {signal.SIGUSR1, signal.SIGTERM}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
if os.fork():
    os._exit(0)
name = "server" if os.fork() else "worker"
open(f"{name}.pid", "w").write(f"{os.getpid()}\\n")
open(name, "w").write(f"{signal.sigwait(wanted)}\\n")
time.sleep(1000)
"""


@pytest.mark.parametrize("stop_group", ["true", "false"])
def test_signal_spares_the_workers_but_stop_does_not(masters, stop_group):
    directory = masters.directory
    (directory / "forks.py").write_text(FORKS)
    keys = f"command = {PYTHON} forks.py\nstop_group = {stop_group}\nstop_timeout = 2"
    master = masters.start(f"[uwsgi]\nchdir = {directory}\n[daemon:d]\n{keys}\n")
    master.wait_event("DaemonInBackground", name="d")
    worker = int(wait_text(directory / "worker.pid", r"(\d+)\n")[1])
    with Client(socket_of(masters)) as client:
        client.done("signal", "d", signal="USR1")
        assert int(wait_text(directory / "server", r"(\d+)\n")[1]) == signal.SIGUSR1
        client.done("stop", "d")
    assert int(wait_text(directory / "worker", r"(\d+)\n")[1]) == signal.SIGTERM
    wait_gone(worker)


def test_forked_program_has_no_pid_and_a_failed_reload_says_why(masters):
    master = masters.start(
        "[daemon:db]\ncommand = sleep 1000\n[daemon:d]\ncommand = setsid --fork sleep 1000\n"
        "reload_command = kill -HUP $MAINPID\nrequires = db\n"
    )
    master.wait_event("DaemonInBackground", name="d")
    with Client(socket_of(masters)) as client:
        status = client.daemon("d")
    assert (status["state"], status["pid"], status["uid"]) == ("running", None, os.geteuid())
    reload = masters.launch("reload", "-n", "test", "d")
    assert reload.wait() == 1, reload.text
    assert "forked" in reload.text
    stop = masters.launch("stop", "-n", "test", "db")
    assert stop.wait() == 0, stop.text
    assert "stopped too: d" in stop.text


def test_pid_is_not_null_until_a_stop_is_over(masters):
    script = "(trap '' TERM; touch {T}/up; exec sleep 1000) & wait"
    master = masters.start(f'[daemon:d]\ncommand = sh -c "{script}"\nstop_timeout = 1000s\n')
    wait_until((masters.directory / "up").exists)
    with Client(socket_of(masters)) as client:
        pid = client.daemon("d")["pid"]
        assert masters.launch("stop", "-n", "test", "--no-block", "d").wait() == 0
        wait_until(lambda: not os.path.exists(f"/proc/{pid}"))
        master.wait_idle()
        status = client.daemon("d")
    assert (status["state"], status["pid"]) == ("stopping", pid)
    assert masters.launch("shutdown", "-n", "test", "--kill").wait() == 0
    master.wait()


@pytest.mark.parametrize("step", [1, -1])
def test_older_processes_are_signalled_first(monkeypatch, step):
    """A parent that is signalled after its worker forks a replacement, which misses the signal."""
    signalled = []
    monkeypatch.setattr(signals, "send_signal", lambda pidfd, _: signalled.append(pid_of(pidfd)))
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        pids = [os.getpid(), child.pid]
        signals.signal_members(lambda: pids[::step], 0, None)
    assert signalled == pids


@pytest.mark.parametrize("batch_size", [1, 2])
def test_a_process_of_another_user_keeps_no_other_from_its_signal(monkeypatch, batch_size):
    """After sudo(8), an older member of the kill domain is out of an ordinary user's reach."""
    send_signal = signals.send_signal

    def deny_own_pid(pidfd, number):
        if pid_of(pidfd) == os.getpid():
            raise KernelError("pidfd_send_signal", EPERM)
        return send_signal(pidfd, number)

    monkeypatch.setattr(signals, "send_signal", deny_own_pid)
    monkeypatch.setattr(signals, "BATCH_SIZE", batch_size)
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child,
        pytest.raises(KernelError) as raised,
    ):
        signals.signal_members(lambda: [os.getpid(), child.pid], signal.SIGKILL, None)
    assert (child.returncode, raised.value.errno) == (-signal.SIGKILL, EPERM)
