"""The processes between the master and a daemon: the namespace's init and the shim."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from errno import ENOENT
from pathlib import Path

import pytest

from lowsuper.linux import native
from lowsuper.linux.pidfd import send_signal
from lowsuper.process import spawn
from lowsuper.process.plan import NSINIT, SHIM
from lowsuper.process.spawn import ChannelClosed, MainExited, StepFailed
from tests.support.live.descriptors import read_idle_fds, wait_fds
from tests.support.pidfds import pidfd_open
from tests.support.spawn.helper_roles import ANSWERING, DEEP, RoleRun
from tests.support.spawn.spawn_masters import SpawnMaster
from tests.support.spawn.spawning import (
    SOURCES,
    poll_fd,
    read_all,
    wait_for,
)

pytestmark = pytest.mark.usefixtures("root")
SIGTERM, SIGKILL, SIGQUIT = int(signal.SIGTERM), int(signal.SIGKILL), int(signal.SIGQUIT)


@pytest.fixture(params=[NSINIT, SHIM])
def role(request: pytest.FixtureRequest) -> str:
    return request.param


def children_of(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def test_role_reports_pid_pidfd_and_exit_code(spawner, role):
    with RoleRun(spawner, role, "printf x >&3; exit 9") as run:
        pid = run.start()
        assert pid not in (run.child.pid, 0)
        run.expect(b"x")
        assert run.receive() == MainExited(9 << 8, False)
        assert run.receive() == ChannelClosed()
        assert run.wait() == 9 << 8
        assert poll_fd(run.main_pidfd)


def test_role_reports_the_fatal_signal_and_exits_with_128_plus_its_number(spawner, role):
    with RoleRun(spawner, role, "exec sleep 1000") as run:
        pid = run.start()
        assert parent_of(pid) == run.child.pid
        assert native.pid_of(run.main_pidfd) == pid
        assert send_signal(run.main_pidfd, SIGKILL)
        assert run.receive() == MainExited(SIGKILL, False)
        assert run.wait() == (128 + SIGKILL) << 8


def test_role_passes_signals_to_the_group_of_the_daemon(spawner, role):
    # No traps: a shell may start its next command between a signal and the trap.
    script = "sleep 1000 & setsid sh -c 'printf x >&3; exec sleep 1000' & exec sleep 1000"
    with RoleRun(spawner, role, script) as run:
        pid = run.start()
        run.expect(b"x")
        children = [int(child) for child in children_of(pid)]
        assert len(children) == 2
        member, outsider = sorted(children, key=lambda child: os.getpgid(child) != pid)
        pidfds = [pidfd_open(child) for child in (member, outsider)]
        assert spawn.send_signal(run.child.channel_fd, SIGTERM)
        assert run.receive() == MainExited(SIGTERM, True, last_signal=SIGTERM)
        wait_for(pidfds[0])
        assert not poll_fd(pidfds[1], timeout_ms=0)
        for fd in pidfds:
            os.close(fd)


def test_role_reports_a_failed_step_and_exits(spawner, role):
    with RoleRun(spawner, role, "", programs=(b"/missing",)) as run:
        assert run.outcome() == StepFailed("execve", ENOENT, 0)
        run.main_pidfd = run.receive().pidfd
        assert run.receive() == MainExited(127 << 8, False)
        assert run.wait() == 127 << 8


def test_role_supervises_leftover_processes_until_it_is_killed(spawner, role, tmp_path):
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    env = {"envp": (b"PATH=/usr/bin:/bin", b"FIFO=" + os.fsencode(fifo))}
    # The leftover process ignores SIGTERM, has a separate session, and has created an orphan.
    left = "setsid sh -c '(sleep 1000 &) ; printf x >&3; exec sleep 1000'"
    with RoleRun(spawner, role, f"trap '' TERM; {left} & read line <$FIFO; exit 3", **env) as run:
        run.start()
        run.expect(b"x")
        os.close(os.open(fifo, os.O_WRONLY))  # lets the daemon exit
        message = run.receive()
        assert message == MainExited(3 << 8, True)
        assert spawn.send_signal_all(run.child.channel_fd, SIGTERM)
        assert spawn.send_signal(run.child.channel_fd, SIGKILL)  # addressed to the exited daemon
        assert not poll_fd(run.child.pidfd, timeout_ms=0)
        assert spawn.send_kill(run.child.channel_fd)
        assert read_all(run.pipe) == b""
        assert run.receive() == ChannelClosed()
        assert run.wait() == message.status
        assert not spawn.send_kill(run.child.channel_fd)


def test_role_signals_everything_in_the_domain(spawner, role):
    script = "setsid sh -c '(setsid sleep 1000 &); printf x >&3; exec sleep 1000' & exec sleep 1000"
    with RoleRun(spawner, role, script) as run:
        run.start()
        run.expect(b"x")
        assert spawn.send_signal_all(run.child.channel_fd, int(signal.SIGUSR1))
        assert read_all(run.pipe) == b""
        assert run.receive().status == signal.SIGUSR1
        assert run.wait() == (128 + signal.SIGUSR1) << 8


def test_role_reaps_orphans_and_exits_only_without_children(spawner, role):
    script = "for n in 1 2 3 4 5; do (sh -c 'exit 1' &); done; printf x >&3; exec sleep 1000"
    with RoleRun(spawner, role, script) as run:
        pid = run.start()
        run.expect(b"x")
        send_signal(run.main_pidfd, SIGTERM)
        assert run.receive().status == SIGTERM  # the orphans may still be running
        assert run.wait() == (128 + SIGTERM) << 8
        assert read_all(run.pipe) == b""
        assert not Path(f"/proc/{pid}").exists()


def test_role_keeps_no_descriptors_of_the_daemon(spawner, role):
    with RoleRun(spawner, role, "printf x >&3; exec sleep 1000") as run:
        run.start()
        run.expect(b"x")
        links = sorted(
            link.partition(":")[0] for fd, link in read_idle_fds(run.child.pid).items() if fd != 2
        )
        # The master's pidfd, the signalfd, the channel.
        assert links[0] in ("anon_inode", "pidfd")
        assert links[-1] == "socket"
        assert len(links) == 3
        assert os.readlink(f"/proc/{run.child.pid}/cwd") == "/"
        assert os.getsid(run.child.pid) == run.child.pid


def test_nsinit_forwards_external_signals(spawner):
    with RoleRun(spawner, NSINIT, "printf x >&3; exec sleep 1000") as run:
        run.start()
        run.expect(b"x")
        assert send_signal(run.child.pidfd, SIGTERM)
        assert run.receive() == MainExited(SIGTERM, False)
        assert run.wait() == (128 + SIGTERM) << 8


def test_nsinit_ignores_internal_signals(spawner):
    script = "kill -TERM 1; kill -KILL 1; kill -INT 1; echo $$ >&3; exit 4"
    with RoleRun(spawner, NSINIT, script) as run:
        run.start()
        run.expect(b"2\n")
        assert run.receive() == MainExited(4 << 8, False)
        assert run.wait() == 4 << 8


def test_nsinit_when_killed_takes_the_namespace_with_it(spawner):
    script = "setsid sh -c 'printf x >&3; exec sleep 1000' & printf x >&3; exec sleep 1000"
    with RoleRun(spawner, NSINIT, script) as run:
        run.start()
        run.expect(b"xx")
        send_signal(run.child.pidfd, SIGKILL)
        assert read_all(run.pipe) == b""
        assert run.wait() == SIGKILL
        assert run.receive() == ChannelClosed()


def test_shim_when_killed_takes_the_daemon_with_it(spawner):
    with RoleRun(spawner, SHIM, "printf x >&3; exec sleep 1000") as run:
        run.start()
        run.expect(b"x")
        send_signal(run.child.pidfd, SIGKILL)
        assert read_all(run.pipe) == b""
        assert run.wait() == SIGKILL


@pytest.mark.parametrize("command", ["send_kill(fd)", "send_signal_all(fd, 15)"])
def test_shim_finds_its_processes_in_the_proc_of_an_outer_namespace(helper, command):
    script = f"""
from lowsuper.process import spawn
from tests.support.spawn.helper_roles import RoleRun
from tests.support.spawn.spawning import read_all
with RoleRun(spawn.Spawner(helper={helper!r}), {SHIM!r}, {DEEP + "exec sleep 1000"!r}) as run:
    run.expect(b"xx")
    fd = run.child.channel_fd
    spawn.{command}
    assert read_all(run.pipe) == b""
"""
    unshare = ["unshare", "--pid", "--fork", "--kill-child"]
    subprocess.run([*unshare, sys.executable, "-c", script], cwd=SOURCES.parent, check=True)


def test_shim_kills_a_rapidly_forking_daemon(spawner):
    script = (
        "n=0\n"
        "while [ $n -lt 300 ]; do\n"
        "    (setsid sleep 1000 &); n=$((n+1)); [ $n != 40 ] || printf x >&3\n"
        "done; exec sleep 1000"
    )
    with RoleRun(spawner, SHIM, script) as run:
        run.start()
        run.expect(b"x")
        assert spawn.send_kill(run.child.channel_fd)
        assert read_all(run.pipe) == b""
        assert run.wait() == (128 + SIGKILL) << 8


@pytest.mark.slow_matrix
@pytest.mark.parametrize("echo", [False, True])
def test_role_when_master_is_killed_leaves_nothing(helper, role, echo):
    with SpawnMaster(helper=helper, role=role, echo=echo) as master:
        if echo:
            master.ask()
        else:
            master.expect_three()
        child = master.open_pidfd(master.child)
        master.kill()
        master.expect_eof()
        wait_for(child)


@pytest.mark.slow_matrix
def test_role_when_daemon_survives_the_master_stays_with_it(helper, role):
    with SpawnMaster(helper=helper, role=role, echo=True, dies=False) as master:
        master.ask()
        child = master.open_pidfd(master.child)
        master.kill()
        for _ in range(3):
            master.ask()
        assert not poll_fd(child, timeout_ms=0)
        master.close_input()
        master.expect_eof()
        wait_for(child)


def wait_until_released(pid):
    """Wait until a role has read the survive command and released the master's resources.

    Until then, a namespace's init dies with the master, by design.
    """
    end = time.monotonic() + 20
    while os.readlink(f"/proc/{pid}/fd/2") != "/dev/null":
        assert time.monotonic() < end, "it was not told"
        os.sched_yield()


def test_role_in_survive_mode_outlives_the_master(helper, role):
    with SpawnMaster(helper=helper, role=role, echo=True, survive=True) as master:
        master.ask()
        child = master.open_pidfd(master.child)
        wait_until_released(master.child)
        master.kill()
        for _ in range(3):
            master.ask()
        assert not poll_fd(child, timeout_ms=0)
        master.close_input()
        master.expect_eof()
        wait_for(child)


def test_shim_honors_the_last_message_of_a_dead_master(helper):
    with SpawnMaster(helper=helper, role=SHIM, echo=True, survive_unread=True) as master:
        child = master.open_pidfd(master.child)
        master.kill()
        send_signal(child, signal.SIGCONT)
        for _ in range(3):
            master.ask()
        assert not poll_fd(child, timeout_ms=0)
        master.close_input()
        master.expect_eof()
        wait_for(child)


def test_surviving_role_releases_the_master(spawner, role):
    with RoleRun(spawner, role, ANSWERING) as run:
        run.start()
        run.expect(b"x")
        assert spawn.send_survive(run.child.channel_fd)
        assert spawn.send_survive(run.child.channel_fd)
        run.expect_response()
        links = wait_fds(run.child.pid, lambda fds: len(fds) == 3)
        assert links.pop(2) == "/dev/null"
        # The signalfd and the channel.
        assert sorted(link.partition(":")[0] for link in links.values()) == ["anon_inode", "socket"]
        # The helper still accepts commands.
        assert spawn.send_kill(run.child.channel_fd)
        assert read_all(run.pipe) == b""
        assert run.receive().status == SIGKILL
        assert run.wait() == (128 + SIGKILL) << 8


def test_orphaned_surviving_role_runs_until_its_domain_is_empty(spawner, role):
    script = "setsid sh -c 'printf x >&3; exec sleep 1000' & printf x >&3; exit 3"
    with RoleRun(spawner, role, script) as run:
        run.start()
        run.expect(b"xx")
        wait_for(run.main_pidfd)
        # The role's response is never read, so the channel is reset instead of reaching end of
        # file.
        wait_for(run.child.channel_fd)
        run.orphan()
        (left,) = map(int, children_of(run.child.pid))
        with os.fdopen(pidfd_open(left)) as pidfd:
            assert not poll_fd(run.child.pidfd, timeout_ms=50)
            send_signal(pidfd.fileno(), SIGTERM)
            assert run.wait() == 3 << 8


def test_orphaned_shim_without_survive_mode_kills_all_processes(spawner):
    with RoleRun(spawner, SHIM, DEEP + "exec sleep 1000") as run:
        run.start()
        run.expect(b"xx")
        os.close(run.child.channel_fd)
        run.child.channel_fd = -1
        assert read_all(run.pipe) == b""
        assert run.wait() == (128 + SIGKILL) << 8


def test_shim_ignores_signals_until_it_is_an_orphan(spawner):
    with RoleRun(spawner, SHIM, ANSWERING) as run:
        run.start()
        run.expect(b"x")
        for number in (SIGTERM, SIGQUIT, int(signal.SIGHUP), int(signal.SIGINT)):
            assert send_signal(run.child.pidfd, number)
        run.expect_response()
        assert spawn.send_survive(run.child.channel_fd)
        for number in (SIGTERM, SIGQUIT):
            assert send_signal(run.child.pidfd, number)
        run.expect_response()
        run.orphan()
        # Neither signals sent before the helper assumed its role nor other signals have an effect.
        for number in (int(signal.SIGHUP), int(signal.SIGINT), int(signal.SIGUSR1)):
            assert send_signal(run.child.pidfd, number)
        send_signal(run.main_pidfd, int(signal.SIGUSR1))
        run.expect(b"u")
        assert send_signal(run.child.pidfd, SIGTERM)
        assert read_all(run.pipe) == b""
        assert run.wait() == (128 + SIGTERM) << 8


@pytest.mark.parametrize("number", [SIGTERM, SIGQUIT])
def test_orphaned_shim_forwards_a_signal_to_all_descendants(spawner, number):
    with RoleRun(spawner, SHIM, DEEP + "exec sleep 1000") as run:
        run.start()
        run.expect(b"xx")
        run.orphan()
        # Do not wait, so that the helper may receive both in the same iteration.
        assert send_signal(run.child.pidfd, number)
        assert read_all(run.pipe) == b""
        ended_by = SIGTERM if number == SIGTERM else SIGKILL
        assert run.wait() == (128 + ended_by) << 8


def test_orphaned_shim_kills_orphans_that_ignore_signals(spawner):
    script = f"trap '' TERM; {DEEP} exit 5"
    with RoleRun(spawner, SHIM, script) as run:
        run.start()
        run.expect(b"xx")
        run.orphan()
        wait_for(run.main_pidfd)
        assert send_signal(run.child.pidfd, SIGTERM)
        assert not poll_fd(run.child.pidfd, timeout_ms=50)
        assert send_signal(run.child.pidfd, SIGQUIT)
        assert read_all(run.pipe) == b""
        assert run.wait() == 5 << 8


def test_orphaned_nsinit_forwards_to_the_daemon(spawner):
    with RoleRun(spawner, NSINIT, ANSWERING) as run:
        run.start()
        run.expect(b"x")
        run.orphan()
        assert send_signal(run.child.pidfd, int(signal.SIGUSR1))
        run.expect(b"u")
        assert send_signal(run.child.pidfd, SIGTERM)
        wait_for(run.main_pidfd)
        # The child survived. With the daemon gone, signals now go to all remaining processes.
        assert not poll_fd(run.child.pidfd, timeout_ms=0)
        assert send_signal(run.child.pidfd, SIGTERM)
        assert read_all(run.pipe) == b""
        assert run.wait() == (128 + SIGTERM) << 8


def test_orphaned_nsinit_when_killed_takes_the_namespace_with_it(spawner):
    with RoleRun(spawner, NSINIT, DEEP + "exec sleep 1000") as run:
        run.start()
        run.expect(b"xx")
        run.orphan()
        assert send_signal(run.child.pidfd, SIGKILL)
        assert read_all(run.pipe) == b""
        assert run.wait() == SIGKILL


def test_orphaned_shim_when_killed_takes_the_daemon_with_it(spawner):
    with RoleRun(spawner, SHIM, "printf x >&3; exec sleep 1000") as run:
        run.start()
        run.expect(b"x")
        run.orphan()
        send_signal(run.child.pidfd, SIGKILL)
        wait_for(run.main_pidfd)
        assert read_all(run.pipe) == b""
        assert run.wait() == SIGKILL


def test_survive_request_to_an_exited_role_reports_an_error(spawner, role):
    with RoleRun(spawner, role, "exit 0") as run:
        run.start()
        assert run.wait() == 0
        assert not spawn.send_survive(run.child.channel_fd)


def test_exec_when_master_is_killed_kills_the_daemon_itself(helper):
    with SpawnMaster(helper=helper, echo=True) as master:
        master.ask()
        master.kill()
        master.expect_eof()


def test_exec_in_survive_mode_outlives_the_master(helper):
    with SpawnMaster(helper=helper, echo=True, dies=False) as master:
        master.ask()
        master.kill()
        master.ask()
        master.close_input()
        master.expect_eof()
