"""The guard kills daemons when the master dies or a deadline expires."""

from __future__ import annotations

import contextlib
import fcntl
import os
import resource
import select
import signal
import subprocess
import time
from pathlib import Path

import pytest

from lowsuper.core.base.errors import KernelError
from lowsuper.linux import native, pidfd
from lowsuper.linux.files import closing_fd
from lowsuper.process import spawn
from lowsuper.process.guard import (
    MAX_DOMAINS,
    GuardAdded,
    GuardFull,
    GuardProcess,
    KillDeadlineExpired,
    publish_deadline,
    start_guard,
)
from lowsuper.process.spawn import ChannelClosed, ExecOk
from tests.support.live.descriptors import wait_fds
from tests.support.live.tracing import suspended
from tests.support.pidfds import pidfd_open, pidfd_send_signal
from tests.support.polling import wait_until
from tests.support.spawn.spawn_fixtures import wait_until_empty
from tests.support.spawn.spawn_masters import SpawnMaster
from tests.support.spawn.spawning import SpawnedChild, make_plan, poll_fd, wait_for

SIGKILL = int(signal.SIGKILL)
SECOND = 1_000_000_000


@pytest.fixture
def instance(cgroup: Path) -> Path:
    """The cgroup of an instance, as a master makes it, below the test's own."""
    path = cgroup / "instance"
    for part in ("", "dumb", "smart", "master", "dumb/web.1", "smart/db.1"):
        (path / part).mkdir()
    return path


@pytest.fixture
def guard(spawner: spawn.Spawner, instance: Path):
    """A guard of this process, ended by `quit`."""
    parent = os.open(instance.parent, os.O_PATH)
    directory = os.open(instance, os.O_RDONLY)
    made = start_guard(spawner, directory, parent, instance.name)
    os.close(parent)
    os.close(directory)
    assert made.wait_ready()
    yield made
    if not poll_fd(made.pidfd, timeout_ms=0):
        made.quit()
    wait_for(made.pidfd)
    pidfd.reap(made.pidfd)
    made.close()


class Domain:
    """A leaf with one process in it; a context manager."""

    def __init__(self, spawner: spawn.Spawner, leaf: Path, program: str) -> None:
        self.kill_fd = os.open(leaf / "cgroup.kill", os.O_WRONLY)
        leaf_fd = os.open(leaf, os.O_RDONLY)
        self._run = SpawnedChild(spawner, make_plan(program), leaf_fd=leaf_fd)
        os.close(leaf_fd)
        self.pidfd = self._run.child.pidfd

    def __enter__(self) -> Domain:
        assert self._run.outcome() == ExecOk()
        return self

    def __exit__(self, *details) -> None:
        self._run.__exit__(*details)
        os.close(self.kill_fd)

    def is_alive(self) -> bool:
        return not poll_fd(self.pidfd, timeout_ms=0)

    def expect_killed(self) -> None:
        assert self._run.wait() == SIGKILL


@pytest.fixture
def domain(spawner: spawn.Spawner, instance: Path, still: str):
    with Domain(spawner, instance / "smart/db.1", still) as made:
        yield made


def later(seconds: float) -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) + int(seconds * SECOND)


def synchronize(guard: GuardProcess, kill_fd: int) -> None:
    """Wait until the guard has processed all messages, by sending one that gets a response."""
    wait_for(guard.channel_fd, select.POLLOUT)  # `add` waits only one second
    guard.add(0xFFFFFFFF, kill_fd, deadline=1)
    wait_for(guard.channel_fd)
    assert guard.receive() == KillDeadlineExpired(0xFFFFFFFF)


@pytest.fixture
def harmless(instance: Path):
    """The cgroup.kill of an empty leaf."""
    fd = os.open(instance / "dumb/web.1/cgroup.kill", os.O_WRONLY)
    yield fd
    os.close(fd)


@pytest.mark.parametrize("name", ["job.7", "x" * 255])
def test_guard_removes_an_empty_leaf_on_request(guard, instance, harmless, name):
    (instance / "dumb" / name).mkdir()
    assert guard.remove_leaf(name)
    synchronize(guard, harmless)
    assert [path.name for path in (instance / "dumb").iterdir() if path.is_dir()] == ["web.1"]


@pytest.mark.parametrize("name", ["", ".", "..", "../master", "../smart/db.1", "missing"])
def test_guard_removes_nothing_outside_the_plain_leaves(guard, instance, harmless, name):
    (instance / "dumb/web.1").rmdir()  # an empty dumb/ could be removed
    before = sorted(instance.glob("**/"))
    assert guard.remove_leaf(name)
    synchronize(guard, harmless)
    assert sorted(instance.glob("**/")) == before


def test_removal_is_refused_if_the_guard_cannot_take_it(guard, instance, harmless):
    assert not guard.remove_leaf("x" * 256)
    with suspended(guard.pid):
        assert not all(guard.remove_leaf("missing") for _ in range(100_000))
    synchronize(guard, harmless)


def test_guard_when_master_is_killed_kills_and_removes_all(helper, instance, still):
    for leaf in ("dumb/web.1", "smart/db.1"):
        (instance / leaf / "made/by/daemon").mkdir(parents=True)
    options = {"cgroup": str(instance), "leaf": "dumb/web.1", "dies": False}
    with SpawnMaster(helper=helper, **options) as master:
        master.expect_three()
        guard = master.open_pidfd(master.guard)
        master.kill()
        master.expect_eof()
        wait_for(guard)
        assert not instance.exists()


def test_guard_kills_only_plain_daemons_when_master_is_killed(helper, instance):
    kept, empty = instance / "smart/db.1/made", instance / "smart/web.2/made"
    kept.mkdir()
    empty.mkdir(parents=True)
    options = {"cgroup": str(instance), "leaf": "smart/db.1", "dies": False, "echo": True}
    with SpawnMaster(helper=helper, **options) as master:
        master.ask()
        guard = master.open_pidfd(master.guard)
        master.kill()
        wait_for(guard)
        master.ask()
        assert not (instance / "dumb").exists()
        assert kept.exists()
        assert not empty.parent.exists()
        master.close_input()
        master.expect_eof()


@pytest.mark.timing
def test_guard_waits_for_processes_exiting_from_the_masters_cgroup(helper, instance):
    options = {"cgroup": str(instance), "leaf": "dumb/web.1", "echo": True}
    with SpawnMaster(helper=helper, **options) as master:
        master.ask()
        guard = master.open_pidfd(master.guard)
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as auxiliary:
            (instance / "master/cgroup.procs").write_text(str(auxiliary.pid))
            master.kill()
            wait_until(lambda: not (instance / "smart").exists(), "the guard removed nothing")
        wait_for(guard)
        assert not instance.exists()


def test_guard_is_isolated_from_its_master(guard):
    assert os.getsid(guard.pid) == guard.pid != os.getsid(0)
    assert os.readlink(f"/proc/{guard.pid}/cwd") == "/"
    assert Path(f"/proc/{guard.pid}/comm").read_text() == "lowsuper-guard\n"
    adjusted = Path(f"/proc/{guard.pid}/oom_score_adj").read_text()
    assert adjusted in ("-1000\n", Path("/proc/self/oom_score_adj").read_text())
    # Two directories, cgroup.kill, control, pidfd, timer; and 2.
    wait_fds(guard.pid, lambda fds: len(fds) == 7)


def test_guard_ignores_signals(guard, harmless):
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGPIPE):
        pidfd.send_signal(guard.pidfd, number)
    synchronize(guard, harmless)


@pytest.mark.parametrize("survives", [False, True])
def test_guard_kills_at_the_deadline_while_the_master_runs(guard, domain, survives):
    guard.add(7, domain.kill_fd, survives=survives, deadline=later(0.05))
    wait_for(guard.channel_fd)
    assert guard.receive() == KillDeadlineExpired(7)
    assert guard.receive() is None
    domain.expect_killed()


def test_guard_when_renewed_does_not_kill(guard, domain, harmless):
    guard.add(7, domain.kill_fd, deadline=later(3600))
    guard.renew(7, deadline=later(7200))
    guard.renew(8, deadline=1)  # there is no such domain
    synchronize(guard, harmless)
    assert domain.is_alive()
    guard.renew(7, deadline=1)
    wait_for(guard.channel_fd)
    assert guard.receive() == KillDeadlineExpired(7)
    domain.expect_killed()


def test_guard_when_dropped_does_not_kill(guard, domain, harmless):
    guard.add(7, domain.kill_fd, deadline=later(3600))
    guard.drop(7)
    guard.drop(7)
    guard.renew(7, deadline=1)
    synchronize(guard, harmless)
    assert domain.is_alive()


def test_guard_when_added_again_replaces(guard, domain, harmless):
    guard.add(7, domain.kill_fd, deadline=later(3600))
    guard.add(7, harmless, deadline=1)
    wait_for(guard.channel_fd)
    assert guard.receive() == KillDeadlineExpired(7)
    guard.renew(7, deadline=1)
    synchronize(guard, harmless)
    assert domain.is_alive()


def test_guard_when_full_reports_an_error(guard, harmless):
    resource.prlimit(guard.pid, resource.RLIMIT_NOFILE, (2048, 2048))
    for number in range(MAX_DOMAINS):
        wait_for(guard.channel_fd, select.POLLOUT)
        guard.add(number, harmless)
    guard.add(5000, harmless)
    wait_for(guard.channel_fd)
    assert guard.receive() == GuardFull(5000)
    guard.drop(3)
    synchronize(guard, harmless)


def test_guard_when_it_cannot_open_more_reports_an_error(guard, harmless):
    """A descriptor that cannot be received is dropped, and the message arrives without it."""
    resource.prlimit(guard.pid, resource.RLIMIT_NOFILE, (12, 12))
    for number in range(20):
        guard.add(number, harmless)
    wait_for(guard.channel_fd)
    message = guard.receive()
    assert isinstance(message, GuardFull)
    assert 1 < message.id < 19


def test_guard_acknowledges_on_request(guard, domain, harmless):
    guard.add(7, domain.kill_fd, deadline=later(3600), acknowledge=True)
    wait_for(guard.channel_fd)
    assert guard.receive() == GuardAdded(7)
    guard.renew(7, deadline=later(7200), acknowledge=True)
    wait_for(guard.channel_fd)
    assert guard.receive() == GuardAdded(7)
    guard.renew(8, deadline=later(7200), acknowledge=True)  # there is no such domain
    synchronize(guard, harmless)
    assert domain.is_alive()


def test_guard_counts_suspended_time(guard):
    directory = Path(f"/proc/{guard.pid}/fdinfo")
    texts = [file.read_text() for file in directory.iterdir()]
    assert [text for text in texts if f"clockid: {time.CLOCK_BOOTTIME}\n" in text]


def test_guard_does_not_kill_if_it_reads_a_timely_renewal_late(guard, domain):
    deadline = later(2.5)  # must not expire before the guard is suspended
    guard.add(7, domain.kill_fd, deadline=deadline, acknowledge=True)
    wait_for(guard.channel_fd)
    assert guard.receive() == GuardAdded(7)
    with suspended(guard.pid):
        for _ in range(3):  # one message is always read before the timer is checked
            guard.renew(7, deadline=deadline)
        guard.renew(7, deadline=later(3600), acknowledge=True)
        assert not poll_fd(guard.channel_fd, timeout_ms=2600)
    wait_for(guard.channel_fd)
    assert guard.receive() == GuardAdded(7)
    assert domain.is_alive()


def test_guard_ignores_invalid_messages(guard, harmless):
    lib, ffi = native.lib, native.ffi
    message = ffi.new("struct lowsuper_guard_msg *")
    for op in (0, -1, 99, lib.LOWSUPER_GUARD_READY):
        message.op = op
        assert lib.lowsuper_send(guard.channel_fd, message, 24, harmless) == 0
    for size in (1, 23):
        assert lib.lowsuper_send(guard.channel_fd, message, size, harmless) == 0
    synchronize(guard, harmless)
    wait_fds(guard.pid, lambda fds: len(fds) == 7)


def test_guard_kills_nothing_on_quit(guard, domain):
    guard.add(7, domain.kill_fd)
    guard.quit()
    wait_for(guard.pidfd)
    assert guard.receive() == ChannelClosed()
    assert domain.is_alive()
    with pytest.raises(KernelError):
        guard.drop(7)


@pytest.mark.slow_matrix
@pytest.mark.parametrize("survives", [False, True])
@pytest.mark.parametrize("deadline", [0, 0.3])
def test_guard_when_master_dies_honors_survival_and_deadline(
    helper, instance, plain_spawner, still, survives, deadline
):
    """The master is a process that we fork, since the guard watches the one that started it."""
    with Domain(plain_spawner, instance / "smart/db.1", still) as domain:
        until = later(deadline) if deadline else 0
        guard = leave_guard(helper, instance, domain.kill_fd, survives=survives, deadline=until)
        wait_for(guard)
        os.close(guard)
        if survives and not deadline:
            assert domain.is_alive()
        else:
            domain.expect_killed()
    # Processes killed immediately may have exited before the guard removed the directories.
    with contextlib.suppress(FileNotFoundError):
        wait_until_empty(instance)


@pytest.mark.parametrize("noted", [False, True])
@pytest.mark.timing
def test_orphaned_guard_honors_deadlines_of_the_next_master(
    helper, instance, plain_spawner, still, noted
):
    with Domain(plain_spawner, instance / "smart/db.1", still) as domain:
        first = later(2.5)  # must not expire before the guard's master has been killed
        second = first + 2 * SECOND
        assert publish_deadline(domain.kill_fd, first)
        guard = leave_guard(helper, instance, domain.kill_fd, deadline=first, noted=noted)
        with closing_fd(guard):
            assert publish_deadline(domain.kill_fd, second)
            if noted:
                until_first_ms = max(0, first - later(0)) // 1_000_000
                assert not poll_fd(domain.pidfd, timeout_ms=until_first_ms + 200)
                assert publish_deadline(domain.kill_fd, 0)
                wait_for(guard)
                assert domain.is_alive()
            else:
                # The attribute is from an earlier master; the guard's own master could not write.
                domain.expect_killed()
                assert later(0) < second


def test_guard_that_waits_for_a_deadline_does_not_keep_the_next_master_waiting(
    helper, instance, plain_spawner, still
):
    with Domain(plain_spawner, instance / "smart/db.1", still) as domain:
        guard = leave_guard(
            helper, instance, domain.kill_fd, deadline=later(3600), noted=True, locked=True
        )
        directory = os.open(instance, os.O_RDONLY)
        end = time.monotonic() + 20
        while True:
            try:
                fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                assert time.monotonic() < end, "the guard keeps the lock"
                assert not poll_fd(guard, timeout_ms=1)
        os.close(directory)
        assert domain.is_alive()
        assert not poll_fd(guard, timeout_ms=0)
        pidfd_send_signal(guard, SIGKILL)
        wait_for(guard)
        os.close(guard)


def leave_guard(helper: str, instance: Path, kill_fd: int, **options) -> int:
    """Return a pidfd of the guard of a master that was killed."""
    read_fd, write_fd = os.pipe()
    master = start_guarding_master(helper, instance, kill_fd, write_fd, **options)
    os.close(write_fd)
    wait_for(read_fd)
    guard = pidfd_open(int(os.read(read_fd, 20)))
    os.close(read_fd)
    os.kill(master, SIGKILL)
    os.waitpid(master, 0)
    return guard


def start_guarding_master(
    helper: str,
    instance: Path,
    kill_fd: int,
    write_fd: int,
    *,
    survives: bool = True,
    deadline: int = 0,
    noted: bool = False,
    locked: bool = False,
) -> int:
    pid = os.fork()
    if pid:
        return pid
    try:
        spawner = spawn.Spawner(helper=helper)
        parent = os.open(instance.parent, os.O_PATH)
        directory = os.open(instance, os.O_RDONLY)
        if locked:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        guard = start_guard(spawner, directory, parent, instance.name)
        assert guard.wait_ready()
        guard.add(7, kill_fd, survives=survives, deadline=deadline, published=noted)
        os.write(write_fd, str(guard.pid).encode())
        signal.pause()
    finally:
        os._exit(1)
