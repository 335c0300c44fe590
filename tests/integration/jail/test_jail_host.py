"""Test that jails leak nothing on the host, even with shared mounts or after many runs."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.effort import times
from tests.support.events import JAIL_DIED, JAIL_RECREATING
from tests.support.hosts.jails import crash_at_each_mount_step, find_jail_init, make_root
from tests.support.hosts.mounts import MountSnapshot
from tests.support.live.descriptors import read_idle_fds, wait_fds
from tests.support.masters import children_of, find_program, is_alive, needs_root, wait_gone
from tests.support.polling import wait_until

pytestmark = needs_root

ROUNDS = times(40)
KINDS = ("cgroup", "ipc", "mnt", "net", "pid", "user", "uts")


class Host:
    """A mount namespace in which everything is shared, as systemd makes it."""

    def __init__(self):
        self._keeper = subprocess.Popen(
            [find_program("unshare"), "--mount", "--propagation=shared", "sh", "-c", "echo; cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._keeper.stdout.read(1) == b"\n"
        self.pid = self._keeper.pid
        place = f"/proc/{self.pid}"
        self.prefix = (find_program("nsenter"), f"--mount={place}/ns/mnt")
        assert b" shared:" in Path(place, "mountinfo").read_bytes()

    def close(self) -> None:
        self._keeper.communicate()


@pytest.fixture
def host():
    found = Host()
    yield found
    found.close()


@pytest.fixture
def root(tmp_path):
    """Return a root file system with blanks and letters of many scripts in its path."""
    return make_root(tmp_path / "the röot of 根 и  it")


def jail(root, *lines):
    keeps = ("namespace-keep-mount = /dev", "namespace-keep-mount = ro:/etc:/host etc/ü")
    return "\n".join([f"namespace = {root}:testns", *keeps, "attach-daemon = sleep 1000", *lines])


@pytest.mark.parametrize("overlay", ["true", "false"])
def test_host_mount_table_is_unchanged(masters, host, root, overlay):
    before = MountSnapshot(host.pid)
    text = jail(root, f"namespace-overlay = {overlay}", "exec-as-root = ls '/host etc/ü'")
    master = masters.start(text, prefix=host.prefix)
    assert os.readlink(f"/proc/{master.pid}/ns/mnt") != os.readlink("/proc/self/ns/mnt")
    assert not before.list_changes()
    assert "passwd" in master.lines
    master.signal(signal.SIGHUP)
    master.wait_line(JAIL_RECREATING)
    master.wait_ready()
    assert not before.list_changes()
    os.kill(find_jail_init(master), signal.SIGKILL)
    master.wait_line(JAIL_DIED)
    assert not before.list_changes()
    master.wait_ready()
    assert master.stop() == 0
    assert not before.list_changes()
    assert sorted(os.listdir(root)) == ["bin", "etc", "tmp"]


def test_host_mount_table_is_unchanged_when_the_outer_process_is_killed(masters, host, root):
    before = MountSnapshot(host.pid)
    master = masters.start(jail(root), prefix=host.prefix)
    first = find_jail_init(master)
    master.kill()
    wait_gone(first)
    master.wait_family_gone()
    assert not before.list_changes()
    # The mount points remain, and the next master reuses them.
    master = masters.start(jail(root), prefix=host.prefix)
    assert master.stop() == 0
    assert not before.list_changes()


@pytest.mark.parametrize("users", ["false", "true"])
def test_crash_at_a_mount_step_leaves_shared_host_mounts_unchanged(masters, host, root, users):
    # With a user namespace, the first step is that of another process; without it there is no jail.
    first = 2 if users == "true" else 1
    before = MountSnapshot(host.pid)
    path = masters.write(jail(root, f"namespace-user = {users}"))
    for master in crash_at_each_mount_step(masters, path, first, prefix=host.prefix):
        assert not before.list_changes()
        assert master.stop() == 0
        assert not before.list_changes()
        assert sorted(os.listdir(root)) == ["bin", "etc", "tmp"]


def read_kinds(pid: int) -> set[str]:
    """Return the names of the namespaces of a process."""
    return {os.readlink(f"/proc/{pid}/ns/{kind}") for kind in KINDS}


def list_namespaces(pid: int) -> set[str]:
    """Return the namespaces that a process and its descendants are in or hold open."""
    found = set()
    for kind in ("ns", "fd"):
        with contextlib.suppress(OSError):
            for name in os.listdir(f"/proc/{pid}/{kind}"):
                with contextlib.suppress(OSError):
                    found.add(os.readlink(f"/proc/{pid}/{kind}/{name}"))
    return found.union(*map(list_namespaces, filter(is_alive, children_of(pid))))


@pytest.mark.slow
@pytest.mark.parametrize("users", ["false", "true"])
def test_many_starts_and_stops_of_jails_leave_nothing(masters, host, root, users):
    """Nine of every ten jails are created by a reload, and one by a new master."""
    table = MountSnapshot(host.pid)
    text = jail(root, "namespace-net = true", f"namespace-user = {users}")
    kinds: set[str] = set()
    own = read_kinds(os.getpid())
    made = 0
    while made < ROUNDS:
        master = masters.start(text, prefix=host.prefix)
        before = len(read_idle_fds(master.pid))
        while True:
            first = find_jail_init(master)
            kinds |= read_kinds(first) - own
            made += 1
            if made % 10 == 0:
                break
            master.signal(signal.SIGHUP)
            master.wait_ready()
        wait_fds(master.pid, lambda fds, before=before: len(fds) <= before)
        assert children_of(master.pid) == [first]
        assert master.stop() == 0
        master.wait_family_gone()
        assert sorted(os.listdir(root)) == ["bin", "etc", "tmp"]
        assert not table.list_changes()
    kinds -= list_namespaces(host.pid)
    # The kernel reuses the numbers of namespaces, so only their types are predictable.
    assert {name.partition(":")[0] for name in kinds} >= {"ipc", "mnt", "net", "pid", "uts"}
    # Orphans, such as each jail's tee, are reparented to the test.
    wait_until(lambda: not kinds & list_namespaces(os.getpid()), "a namespace remains")
    assert masters.cgroups() == []
    shutil.rmtree(root)  # nothing is mounted in it
