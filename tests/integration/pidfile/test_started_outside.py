"""Smart daemons that lowsuper did not start, and that therefore have no cgroup or keeper."""

import os
import signal
import subprocess
from contextlib import suppress

import pytest

from lowsuper.linux import process_identity
from lowsuper.linux.loop import EventLoop
from lowsuper.pidfile.process_group import GroupKillDomain
from tests.support.control import Client, socket_of
from tests.support.live.readiness import LINUX
from tests.support.live.smart_daemons import PYTHON
from tests.support.masters import RUNTIME, is_alive, need, send, wait_gone, wait_text
from tests.support.polling import wait_until
from tests.support.shell import Shell

# On SIGUSR2, the server starts a successor and keeps running, as nginx does.
SERVER = """
import os, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1, signal.SIGUSR2})
while True:
    if not (worker := os.fork()):
        time.sleep(1000)
    open("worker", "w").write(f"{worker}\\n")
    open("pid", "w").write(f"{os.getpid()}\\n")
    if signal.sigwait({signal.SIGUSR1, signal.SIGUSR2}) == signal.SIGUSR1:
        os._exit(0)
    while os.fork():
        signal.sigwait({signal.SIGUSR2})
"""


class Scene:
    """A server that was started by hand, in a new session, and the master that adopts it."""

    def __init__(self, masters):
        masters.allow_survivors()
        self.masters, self.process = masters, None
        (masters.directory / "server.py").write_text(SERVER)
        self.command = f"{PYTHON} {masters.directory}/server.py"

    def start_by_hand(self, script="exec {}"):
        directory = self.masters.directory
        for name in ("pid", "worker"):
            (directory / name).unlink(missing_ok=True)
        self.process = subprocess.Popen(
            ["sh", "-c", script.format(self.command)], cwd=directory, start_new_session=True
        )
        self.pid, self.worker = self.read("pid"), self.read("worker")
        if script.endswith("&"):  # a shell that is still running would share the group
            wait_gone(self.process.pid)

    def start(self, script="exec {}", keys="restart = never"):
        directory = self.masters.directory
        self.start_by_hand(script)
        section = f"command = {self.command}\npidfile = pid\nfreq = 0.2\nstop_timeout = 10m"
        text = f"[uwsgi]\nchdir = {directory}\n[daemon:d]\n{section}\n{keys}\n"
        master = self.masters.start(text)
        assert master.pid_of("d") == self.pid
        return master

    def read(self, name):
        return int(wait_text(self.masters.directory / name, r"(\d+)\n")[1])

    def ask(self, verb, *names):
        with Client(socket_of(self.masters)) as client:
            client.done(verb, *names)

    def wait_state(self, state):
        with Client(socket_of(self.masters)) as client:
            wait_until(lambda: client.daemon("d")["state"] == state, f"d is {state}")


@pytest.fixture
def scene(masters):
    found = Scene(masters)
    yield found
    if found.process is not None:
        # The session's ID cannot be reused, because its leader has not been reaped.
        for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
            with suppress(ProcessLookupError):
                if os.getsid(pid) == found.process.pid:
                    send(pid, signal.SIGKILL)
        found.process.wait()


@pytest.mark.parametrize("reloads", [False, True])
def test_stop_after_an_upgrade_also_stops_the_predecessor(scene, reloads):
    master = scene.start(keys="")
    send(scene.pid, signal.SIGUSR2)
    successor = master.wait_moved("d")
    if reloads:
        scene.ask("reload")
        master.wait_event("DaemonAdopted", name="d", pid=successor)
    scene.ask("stop", "d")
    for pid in (successor, scene.pid, scene.worker):
        wait_gone(pid)


@pytest.mark.parametrize("script", ["exec {}", "{} &"], ids=["leader", "double fork"])
def test_workers_are_stopped_after_a_crash(scene, script):
    scene.start(script)
    send(scene.pid, signal.SIGKILL)
    wait_gone(scene.worker)


SHARED = {
    "script": "sleep 1000 & echo $! >other; {} &",
    "shell": "echo $$ >other; {} & exec sleep 1000",
    # With job control, the server leads the group of its pipeline.
    "pipeline": "exec bash -c 'set -m; {} | sleep 1000 & echo $! >other'",
}


@pytest.mark.parametrize("script", SHARED.values(), ids=SHARED)
@pytest.mark.parametrize("crashes", [False, True])
def test_other_programs_in_the_group_are_left_alone(scene, script, crashes):
    scene.start(script, "restart = never" if crashes else "")
    if crashes:
        send(scene.pid, signal.SIGKILL)
        scene.wait_state("failed")
        assert not is_alive(scene.worker)
    else:
        scene.ask("stop", "d")
        scene.wait_state("stopped")
        wait_gone(scene.worker)
    assert is_alive(scene.read("other"))


def test_predecessor_in_a_shared_group_is_stopped(scene):
    master = scene.start(SHARED["script"], keys="")
    send(scene.pid, signal.SIGUSR2)
    successor = master.wait_moved("d")
    scene.ask("stop", "d")
    for pid in (successor, scene.pid, scene.worker):
        wait_gone(pid)
    assert is_alive(scene.read("other"))


@pytest.mark.slow_matrix
@pytest.mark.parametrize("state", ["stopped", "failed"])
@pytest.mark.parametrize(("verb", "result"), [("stop", "stopped"), ("restart", "running")])
def test_inactive_daemon_that_was_started_by_hand(scene, monkeypatch, state, verb, result):
    slow_stop = "stop_command = sleep 0.3; kill $MAINPID"  # the client sees the state `stopping`
    scene.start(keys=f"restart = never\nmin_uptime = 0\n{slow_stop}")
    if state == "stopped":
        scene.ask("stop", "d")
    else:
        send(scene.pid, signal.SIGKILL)
    scene.process.wait()
    scene.wait_state(state)
    scene.start_by_hand()
    runtime = scene.masters.runtime
    monkeypatch.setenv(RUNTIME, str(runtime))
    done = Shell(runtime).pipe(verb, "d")
    assert done.returncode == 0, done.stderr
    assert not is_alive(scene.pid)
    scene.wait_state(result)


def test_restart_policy_waits_for_the_exit_status(scene):
    need(LINUX >= (6, 15), "Linux 6.15")
    master = scene.start(keys="restart = on-failure")
    send(scene.worker, signal.SIGKILL)
    wait_gone(scene.worker)
    send(scene.pid, signal.SIGUSR1)
    wait_gone(scene.pid)
    master.wait_idle(0.3)  # longer than the wait of a daemon that always restarts
    process, scene.process = scene.process, None
    process.wait()
    scene.wait_state("stopped")


def test_exit_is_reported_even_if_a_query_notices_it_first():
    loop, changes = EventLoop(), []
    domain = GroupKillDomain(loop, lambda: changes.append(domain.is_empty()))
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as child:
        pidfd, process = process_identity.open_process(child.pid)
        os.close(pidfd)
        domain.add(process.id)
    assert domain.members() == []
    loop.set_timer(("test",), loop.now(), lambda: None)
    loop.run_once(lambda: None)
    domain.release()
    loop.close()
    assert changes == [True]


def test_start_that_a_stale_pidfile_blocks_advises_removing_it(masters):
    masters.allow_survivors()
    master = masters.begin(
        "[daemon:other]\ncommand = echo $$ >pid; touch up; exec sleep 1000\nready = file:up\n"
        "[daemon:d]\ncommand = false\npidfile = pid\nafter = other\n"
    )
    assert "remove the file" in master.wait_event("PidfileWaitFailed", name="d").string
    assert (masters.directory / "pid").exists()
