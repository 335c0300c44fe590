"""Kill domains that outlive the master: cgroups and non-child processes."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from lowsuper.cgroup import paths
from lowsuper.cgroup.foreign import open_leaf
from lowsuper.cgroup.paths import LeafPath, find_owner, is_trusted, parse_path
from lowsuper.cgroup.tree import open_tree
from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from lowsuper.core.spec.values import Command, ConfigOrigin
from lowsuper.linux import native
from lowsuper.linux.loop import EventLoop
from lowsuper.linux.pidfd import (
    exit_info,
    exit_status,
    has_exited,
    may_report_status,
    send_signal,
    signal_non_child,
)
from lowsuper.process import spawn
from lowsuper.process.context import ProcessContext
from lowsuper.process.killdomain import KillDomainManager
from lowsuper.process.signals import signal_members
from lowsuper.process.spawn import ExecOk
from tests.support.masters import DEADLINE, remove_cgroup
from tests.support.pidfds import pidfd_open
from tests.support.spawn.spawn_fixtures import wait_until_empty
from tests.support.spawn.spawning import (
    SpawnedChild,
    in_child,
    make_plan,
    poll_fd,
    read_exactly,
    wait_for,
)

NOBODY = 65534
SIGTERM, SIGKILL = int(signal.SIGTERM), int(signal.SIGKILL)
ORIGIN = ConfigOrigin("test.ini", 1, "", "")

needs_cgroups = pytest.mark.usefixtures("cgroup_root")


# Paths.


@pytest.mark.parametrize(
    ("path", "place"),
    [
        ("/lowsuper-x/smart/web.1", LeafPath("x", "smart", "web", "1")),
        ("/a/b/lowsuper-x-1.2/dumb/web.7-3/below/it", LeafPath("x-1.2", "dumb", "web", "7-3")),
        ("/lowsuper-x/smart/a.b-2.c.15", LeafPath("x", "smart", "a.b-2.c", "15")),
        ("/lowsuper-x/smart/web.1/lowsuper-y/dumb/db.2", LeafPath("y", "dumb", "db", "2")),
        ("/lowsuper-x/smart/web.1/lowsuper-y/dumb", LeafPath("x", "smart", "web", "1")),
        ("/lowsuper-x/smart/web", None),
        ("/lowsuper-x/smart/.1", None),
        ("/lowsuper-x/smart/web.", None),
        ("/lowsuper-x/smart/web.x", None),
        ("/lowsuper-x/smart/web.1-", None),
        ("/lowsuper-x/smart/web.1-x", None),
        ("/lowsuper-x/smart/web.-1", None),
        ("/lowsuper-x/smart/web.1 (deleted)", None),
        ("/lowsuper-x/master/web.1", None),
        ("/lowsuper/smart/web.1", None),
        ("/lowsuper-x/smart", None),
        ("/", None),
        ("", None),
    ],
)
def test_describe_path(path, place):
    assert parse_path(path) == place


@needs_cgroups
def test_directory_of_a_process_is_that_of_its_path():
    own = Path("/proc/self/cgroup").read_text().partition("0::")[2].partition("\n")[0]
    assert paths.directory_of(own) == paths.own_directory()
    assert paths.directory_of("/../elsewhere") == ""
    assert paths.directory_of("") == ""


# Leaves.


@pytest.fixture
def name(request):
    return f"test-{os.getpid()}-{abs(hash(request.node.nodeid)):x}"


@pytest.fixture
def tree(cgroup_root, name):
    """The cgroups of an instance, removed after the test."""
    made = open_tree(name)
    yield made
    with contextlib.suppress(OSError):  # the test has closed it
        made.close(remove=False)
    clear(Path(made.path))


def create_domains(loop, spawner, log):
    return KillDomainManager(ProcessContext(loop, spawner, log, log, null_fd=0))


def clear(path: Path) -> None:
    """Kill all processes in a cgroup and remove it, if it exists."""
    try:
        (path / "cgroup.kill").write_text("1")
    except OSError as error:  # any master that starts removes empty ones
        if error.errno not in (errno.ENOENT, errno.ENODEV):
            raise
    remove_cgroup(path, DEADLINE)
    assert not path.exists()


class Living(SpawnedChild):
    """A process in a leaf cgroup that runs until it is killed."""

    def __init__(self, spawner: spawn.Spawner, still: str, directory_fd: int) -> None:
        plan = make_plan(still, dies_with_master=False)
        super().__init__(spawner, plan, leaf_fd=directory_fd)

    def __enter__(self) -> Living:
        assert self.outcome() == ExecOk()
        return self

    def is_alive(self) -> bool:
        return not poll_fd(self.child.pidfd, timeout_ms=0)


@pytest.fixture
def live(plain_spawner, still):
    """Return a function that starts a process in a leaf."""
    with contextlib.ExitStack() as stack:
        yield lambda leaf: stack.enter_context(Living(plain_spawner, still, leaf.directory_fd))


def paths_of(leaves) -> list[str]:
    """Close the leaves and return their names."""
    found = list(leaves)
    for leaf in found:
        leaf.close()
    return [leaf.path.rpartition("/")[2] for leaf in found]


def test_leaf_reports_its_path_and_id(tree, live):
    leaf = tree.create_leaf("web.1", smart=True)
    assert leaf.path == f"{tree.path}/smart/web.1"
    run = live(leaf)
    assert leaf.id == Path(leaf.path).stat().st_ino
    info = exit_info(run.child.pidfd)
    if info is not None:  # Linux 6.13
        assert info.cgroup_id == leaf.id
    assert leaf.members() == [run.child.pid]
    leaf.release()


def test_released_leaf_stays_while_it_is_populated(tree, live):
    for smart in (True, False):
        leaf = tree.create_leaf("web.1", smart=smart)
        run = live(leaf)
        path = Path(leaf.path)
        (path / "made").mkdir()
        leaf.release()
        assert run.is_alive()
        assert (path / "made").exists()  # the daemon may still need it


def test_released_leaf_is_removed_with_its_children(tree):
    for smart in (True, False):
        leaf = tree.create_leaf("web.1", smart=smart)
        (Path(leaf.path) / "made" / "by" / "daemon").mkdir(parents=True)
        leaf.release()
        assert not Path(leaf.path).exists()


def test_empty_leaf_is_removed(tree, live):
    leaf = tree.create_leaf("web.1")
    run = live(leaf)
    assert not leaf.remove_if_empty()
    assert Path(leaf.path).exists()
    leaf.kill()
    assert poll_fd(run.child.pidfd)
    wait_until_empty(Path(leaf.path))
    assert leaf.remove_if_empty()
    assert not Path(leaf.path).exists()
    assert not leaf.is_populated()
    leaf.release()


def test_leaf_is_kept_while_still_needed(tree):
    made = tree.create_leaf("web.1")
    (Path(made.path) / "made").mkdir()
    tree.controllers.add("memory")
    counts = tree.create_leaf("web.2")
    for leaf in (made, counts):
        assert not leaf.remove_if_empty()
        assert Path(leaf.path).exists()
        leaf.release()
        assert not Path(leaf.path).exists()


def test_leaf_gets_another_name_on_collision(tree):
    leaves = [tree.create_leaf("web.1", smart=True) for _ in range(3)]
    names = ["web.1", "web.1-1", "web.1-2"]
    assert [leaf.path.rpartition("/")[2] for leaf in leaves] == names
    for leaf in leaves:
        leaf.release()


def test_lookups_read_no_table_again(tree, live, monkeypatch):
    leaf = tree.create_leaf("web.1", smart=True)
    live(leaf)
    pid = int(Path(leaf.path, "cgroup.procs").read_text().split()[0])
    assert leaf.contains(pid)
    assert not leaf.contains(os.getpid())
    with monkeypatch.context() as patch:
        patch.delattr(paths, "find_mount")
        patch.delattr(os, "listdir")
        assert leaf.contains(pid)
        assert paths_of(tree.find_smart("web")) == ["web.1"]
    leaf.release()


def test_find_smart_returns_populated_leaves_of_that_daemon(tree, live):
    leaves = [tree.create_leaf(name, smart=True) for name in ("web.10", "web.2", "web.2", "web.3")]
    others = [tree.create_leaf(name, smart=True) for name in ("web.x.1", "we.1", "web-2.1")]
    others.append(tree.create_leaf("web.9"))
    for leaf in (*leaves[:3], *others):
        live(leaf)
    assert paths_of(tree.find_smart("web")) == ["web.2", "web.2-1", "web.10"]
    assert paths_of(tree.find_smart("web.x")) == ["web.x.1"]
    assert paths_of(tree.find_smart("none")) == []
    for leaf in (*leaves, *others):
        leaf.release()


def test_sweep_kills_plain_daemons_and_removes_empty_cgroups(tree, live):
    dumb, smart = tree.create_leaf("web.1"), tree.create_leaf("db.1", smart=True)
    killed, kept = live(dumb), live(smart)
    empty = tree.create_leaf("old.1", smart=True)
    (Path(empty.path) / "made").mkdir()
    for leaf in (dumb, smart, empty):
        leaf.close()
    assert tree.sweep() == 1
    assert killed.wait() == SIGKILL
    assert kept.is_alive()
    assert os.listdir(tree.dumb_fd).count("web.1") == 0
    assert paths_of(tree.open_leaves("smart")) == ["db.1"]
    assert tree.sweep() == 0


def test_closed_tree_leaves_smart_leaves_to_the_next_master(tree, live, name):
    leaf = tree.create_leaf("web.1", smart=True)
    run = live(leaf)
    leaf.close()
    tree.close(remove=True)
    assert not Path(tree.path, "dumb").exists()
    again = open_tree(name)
    try:
        assert again.sweep() == 0
        (found,) = again.find_smart("web")
        assert found.members() == [run.child.pid]
        found.kill()
        assert run.wait() == SIGKILL
        found.release()
    finally:
        again.close(remove=True)
    assert not Path(tree.path).exists()


def test_signal_and_members_include_nested_cgroups(tree, plain_spawner, still):
    leaf = tree.create_leaf("web.1", smart=True)
    below = Path(leaf.path, "made", "by")
    below.mkdir(parents=True)
    below_fd = os.open(below, os.O_RDONLY)
    fds = [leaf.directory_fd] * 70 + [below_fd] * 3
    with contextlib.ExitStack() as stack:
        runs = [stack.enter_context(Living(plain_spawner, still, fd)) for fd in fds]
        assert sorted(leaf.members()) == sorted(run.child.pid for run in runs)
        signal_members(leaf.members, SIGTERM, None)
        assert {run.wait() for run in runs} == {SIGTERM}
    os.close(below_fd)
    leaf.release()
    assert not Path(leaf.path).exists()


def test_removed_leaf_is_not_populated(tree):
    leaf = tree.create_leaf("web.1", smart=True)
    assert not leaf.is_populated()
    os.rmdir(leaf.path)
    assert not leaf.is_populated()
    assert leaf.members() == []
    signal_members(leaf.members, SIGTERM, None)
    leaf.release()


# Leaves under another cgroup.


def test_open_leaf_finds_one_by_its_path(tree, live):
    leaf = tree.create_leaf("web.1", smart=True)
    run = live(leaf)
    found = open_leaf(leaf.path)
    assert found is not None
    assert (found.path, found.id, found.members()) == (leaf.path, leaf.id, [run.child.pid])
    found.release()
    assert run.is_alive()
    leaf.release()


@pytest.mark.parametrize("held", [True, False])
def test_releasing_a_foreign_leaf_removes_its_empty_directories(tree, held):
    leaf = tree.create_leaf("web.1", smart=True)
    leaf.close()
    found = open_leaf(leaf.path)
    assert found is not None
    if not held:
        tree.close(remove=False)
    found.release()
    assert not Path(leaf.path).exists()
    # The cgroups of a running master are kept.
    assert Path(tree.path, "smart").exists() is Path(tree.path).exists() is held


def test_open_leaf_refuses_invalid_leaves(tree, tmp_path):
    smart, dumb = tree.create_leaf("web.1", smart=True), tree.create_leaf("db.1")
    deep = Path(smart.path, "web.2")
    deep.mkdir()
    outside = tmp_path / "lowsuper-x" / "smart" / "web.1"
    outside.mkdir(parents=True)
    base, instance = os.path.split(tree.path)
    for path in (
        dumb.path,
        str(deep),
        str(outside),
        os.path.dirname(smart.path),
        f"{smart.path}/",
        f"{tree.path}/smart/web.9",
        f"{tree.path}/smart/../smart/web.1",
        f"{base}//{instance}/smart/web.1",
        f"{base}/../{os.path.basename(base)}/{instance}/smart/web.1",
        "/lowsuper-x/smart/web.1",
        "",
    ):
        assert open_leaf(path) is None, path
    deep.rmdir()
    smart.release()
    dumb.release()


@pytest.mark.usefixtures("root")
@pytest.mark.parametrize("what", ["", "cgroup.procs"])
def test_leaf_writable_by_another_user_is_not_trusted(tree, what):
    leaf = tree.create_leaf("web.1", smart=True)
    assert is_trusted(leaf.path)
    assert is_trusted(f"{leaf.path}/below/it")
    assert find_owner(f"{leaf.path}/below") == parse_path(leaf.path)
    os.chown(os.path.join(leaf.path, what), NOBODY, -1)
    assert not is_trusted(leaf.path)
    assert open_leaf(leaf.path) is None
    assert find_owner(leaf.path) is None
    os.chown(os.path.join(leaf.path, what), 0, -1)
    os.chmod(os.path.join(leaf.path, what), 0o777)
    assert not is_trusted(leaf.path)
    leaf.release()


@pytest.mark.usefixtures("root")
def test_daemon_user_cannot_pass_off_its_leaf_as_another_daemons(tree):
    """Cgroups that the user creates in a delegated subtree of its leaf are ignored."""
    leaf = tree.create_leaf("web.1", smart=True)
    own = Path(leaf.path, "delegated", "lowsuper-x", "smart", "db.1")
    own.mkdir(parents=True)
    assert find_owner(str(own)) == parse_path(str(own)) == LeafPath("x", "smart", "db", "1")
    os.chown(own, NOBODY, -1)
    place = find_owner(str(own))
    assert place is not None
    assert place.daemon == "web"
    leaf.release()


def test_is_ours_of_no_cgroup_is_false(tmp_path):
    directory = tmp_path / "lowsuper-x" / "smart" / "web.1"
    assert not is_trusted(str(directory))
    directory.mkdir(parents=True)
    assert not is_trusted(str(directory))
    assert not is_trusted(str(tmp_path))


# The domains of a master.


def make_spec(name, *daemons):
    """A configuration of this instance name; the daemons that begin with "smart" are smart."""
    return MasterSpec(
        name,
        files=(f"/{name}.ini",),
        kill_domain="cgroup",
        daemons=tuple(
            DaemonSpec(
                daemon,
                Command("true", ("/bin/true",)),
                ORIGIN,
                pidfile=f"/nowhere/{daemon}" if daemon.startswith("smart") else None,
            )
            for daemon in daemons
        ),
    )


class DomainMaster:
    """A master's domains in a forked process that can be killed; a context manager."""

    def __init__(self, spec, still: str, leaves: dict[str, bool]) -> None:
        reader, writer = os.pipe()
        self.pid = self._fork(spec, still, leaves, writer)
        os.close(writer)
        with os.fdopen(reader, "rb") as lines:
            wait_for(reader)
            self.pids = [int(word) for word in lines.readline().split()]
        self.pidfds = [pidfd_open(pid) for pid in self.pids]

    @staticmethod
    def _fork(spec, still, leaves, writer) -> int:
        pid = os.fork()
        if pid:
            return pid
        try:
            spawner = spawn.Spawner()
            domains = create_domains(EventLoop(), spawner, print)
            domains.prepare(spec)
            pids = []
            for name, smart in leaves.items():
                leaf = domains.make_leaf(name, smart=smart)
                plan = make_plan(still, dies_with_master=False)
                run = SpawnedChild(
                    spawner, plan, leaf_fd=leaf.directory_fd, self_write=domains.self_write
                )
                assert run.outcome() == ExecOk()
                pids.append(run.child.pid)
            os.write(writer, " ".join(map(str, pids)).encode() + b"\n")
            signal.pause()
        finally:
            os._exit(1)

    def __enter__(self) -> DomainMaster:
        return self

    def kill(self) -> None:
        if self.pid:
            os.kill(self.pid, SIGKILL)
            os.waitpid(self.pid, 0)
            self.pid = 0

    def __exit__(self, *_) -> None:
        self.kill()
        for pidfd in self.pidfds:
            send_signal(pidfd, SIGKILL)
            wait_for(pidfd)
            os.close(pidfd)


@pytest.fixture
def domains(plain_spawner):
    """Return a function that creates a new master's kill domains and collects their log."""
    with contextlib.ExitStack() as stack:

        def make(spec):
            loop, lines = EventLoop(), []
            stack.callback(loop.close)
            made = create_domains(loop, plain_spawner, lines.append)
            stack.callback(made.close)
            made.prepare(spec)
            return made, [line for line in lines if "CLONE_INTO_CGROUP" not in line]

        yield make


@needs_cgroups
@pytest.mark.parametrize("deaths", range(3))
def test_killed_master_leaves_smart_daemons_and_nothing_else(name, still, domains, deaths):
    spec = make_spec(name, "smart", "dumb")
    leaves = {"dumb.1": False, "smart.1": True, "dumb.2": False}
    with DomainMaster(spec, still, leaves) as master:
        master.kill()
        first, smart, second = master.pidfds
        wait_for(first)
        wait_for(second)
        assert not poll_fd(smart, timeout_ms=0)
        # The next master waits for the guard, which has removed the empty cgroups.
        made, lines = domains(spec)
        assert lines == []
        (found,) = made.find_smart("smart")
        assert found.members() == [master.pids[1]]
        found.kill()
        wait_for(smart)
        wait_until_empty(Path(found.path))
        found.release()


@needs_cgroups
def test_master_without_plain_daemons_starts_no_guard(name, still, domains):
    spec = make_spec(name, "smart")
    with DomainMaster(spec, still, {"smart.1": True}) as master:
        text = Path(f"/proc/{master.pid}/task/{master.pid}/children").read_text()
        assert text.split() == [str(master.pids[0])]
        master.kill()
        made, _ = domains(spec)
        (found,) = made.find_smart("smart")
        found.kill()
        wait_for(master.pidfds[0])
        wait_until_empty(Path(found.path))
        found.release()


@needs_cgroups
def test_smart_daemon_of_an_earlier_configuration_is_reported_and_left_alone(name, still, domains):
    spec = make_spec(name, "smart", "smart.2", "smart-3")
    leaves = {"smart.1": True, "smart.2.5": True, "smart-3.1": True}
    with DomainMaster(spec, still, leaves) as master:
        master.kill()
        made, lines = domains(make_spec(name, "smart-3", "other"))
        text = (
            "{} from a previous configuration is still running in {}/smart/{} (1 process); "
            "leaving it running"
        )
        base = made._tree.path
        assert sorted(lines) == [
            text.format("smart", base, "smart.1"),
            text.format("smart.2", base, "smart.2.5"),
        ]
        assert not any(poll_fd(pidfd, timeout_ms=0) for pidfd in master.pidfds)
        for pidfd in master.pidfds:
            send_signal(pidfd, SIGKILL)
            wait_for(pidfd)
        for leaf in made._tree.open_leaves("smart"):
            wait_until_empty(Path(leaf.path))
            leaf.release()


@needs_cgroups
def test_domains_without_cgroups_find_nothing(plain_spawner):
    loop = EventLoop()
    domains = create_domains(loop, plain_spawner, print)
    assert domains.find_smart("web") == []
    assert domains.instance == ""
    domains.close()
    loop.close()


@needs_cgroups
@pytest.mark.usefixtures("root")
def test_unprivileged_master_can_create_and_remove_smart_leaves(tree):
    """Runs in a subprocess, because it permanently changes its cgroup and user."""
    code = f"""
import os
from lowsuper.cgroup.paths import is_trusted
from lowsuper.cgroup.foreign import open_leaf
from lowsuper.cgroup.tree import CgroupTree
tree = CgroupTree({tree.path!r}, os.open({os.path.dirname(tree.path)!r}, os.O_RDONLY),
            os.open({tree.path!r}, os.O_RDONLY))
tree.delegate({NOBODY}, {NOBODY})
os.setgroups([])
os.setresgid({NOBODY}, {NOBODY}, {NOBODY})
os.setresuid({NOBODY}, {NOBODY}, {NOBODY})
leaf = tree.create_leaf("web.1", smart=True)
assert is_trusted(leaf.path)
assert open_leaf(leaf.path) is not None
leaf.release()
assert not os.path.exists(leaf.path)
tree.create_leaf("web.2", smart=True)
"""
    result = subprocess.run([sys.executable, "-c", code], check=False)
    assert result.returncode == 0
    leaf = f"{tree.path}/smart/web.2"
    assert os.stat(leaf).st_uid == NOBODY
    assert not is_trusted(leaf)  # we are root
    os.rmdir(leaf)


# Processes that are not our children.


class Stranger:
    """A context manager for a grandchild of the test.

    Its parent reaps it on request. With `leader`, it leads a process group that has another member.
    """

    def __init__(self, *, leader: bool = False) -> None:
        # The parent starts the non-child process, prints its pid, waits for a line and reaps it.
        code = f"""
import os, signal, sys
pid = os.fork()
if pid == 0:
    if {leader}:
        os.setsid()
        member = os.fork()
        if member == 0:
            signal.signal(signal.SIGUSR1, lambda *_: os.write(1, b"m"))
            os.write(1, b"r")
            while True:
                signal.pause()
    while True:
        signal.pause()
os.write(1, b"%d\\n" % pid)
sys.stdin.readline()
os.waitpid(pid, 0)
os.write(1, b"w")
sys.stdin.readline()
"""
        self._process = subprocess.Popen(
            [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        self.out = self._process.stdout.fileno()
        text = read_until(self.out, b"\n", 2 if leader else 1)
        self.pid = int(text.replace(b"r", b""))
        self.pidfd = pidfd_open(self.pid)
        self.parent = self._process.pid

    def reap(self) -> None:
        self._process.stdin.write(b"\n")
        self._process.stdin.flush()
        assert read_exactly(self.out, 1) == b"w"

    def __enter__(self) -> Stranger:
        return self

    def __exit__(self, *_) -> None:
        signal_non_child(self.pidfd, SIGKILL)
        self._process.kill()
        self._process.wait()
        self._process.stdin.close()
        self._process.stdout.close()
        os.close(self.pidfd)


def read_until(fd: int, end: bytes, marks: int) -> bytes:
    """Read until the line and the mark of the other process have come, in either order."""
    text = b""
    while end not in text or (marks == 2 and b"r" not in text):
        text += read_exactly(fd, 1)
    return text


def has_group_flag() -> bool:
    """Return whether this kernel can signal the group of a pidfd (Linux 6.9)."""
    pidfd = pidfd_open(os.getpid())
    try:
        native.pidfd_send_signal(pidfd, 0, group=True)
    except OSError as error:
        return error.errno == 3
    finally:
        os.close(pidfd)
    return True


def test_exit_status_of_a_child_is_reported_and_leaves_it_a_zombie(plain_spawner):
    with SpawnedChild(plain_spawner, make_plan("/bin/sh", "-c", "exit 7")) as run:
        wait_for(run.child.pidfd)
        for _ in range(2):
            assert exit_status(run.child.pidfd) == 7 << 8
        assert run.wait() == 7 << 8
        # Once reaped by the test, the child behaves like any other process.
        assert exit_status(run.child.pidfd) in (7 << 8, None)


def test_running_child_has_no_exit_status(plain_spawner, still):
    with SpawnedChild(plain_spawner, make_plan(still)) as run:
        assert run.outcome() == ExecOk()
        assert exit_status(run.child.pidfd) is None
        assert not has_exited(run.child.pidfd)


def test_exit_status_of_a_non_child_is_reported_when_its_parent_has_reaped_it():
    with Stranger() as stranger:
        assert exit_status(stranger.pidfd) is None
        assert signal_non_child(stranger.pidfd, SIGTERM)
        wait_for(stranger.pidfd)
        assert has_exited(stranger.pidfd)
        assert exit_status(stranger.pidfd) is None
        # Omit EPOLLIN, which would stay set, so that only the reaping is reported.
        assert not poll_fd(stranger.pidfd, 0, timeout_ms=50)
        may_report = may_report_status(stranger.pidfd)
        stranger.reap()
        if may_report:
            wait_for(stranger.pidfd, 0)
            assert exit_status(stranger.pidfd) in (SIGTERM, None)  # Linux 6.15
        else:
            assert exit_status(stranger.pidfd) is None
        assert not signal_non_child(stranger.pidfd, SIGTERM)


def test_signal_to_a_non_child_reaches_its_group():
    with Stranger(leader=True) as stranger:
        assert signal_non_child(stranger.pidfd, 0)
        if not has_group_flag():
            pytest.skip("needs: Linux 6.9")
        os.kill(stranger.pid, signal.SIGSTOP)  # it has no handler
        assert signal_non_child(stranger.pidfd, int(signal.SIGUSR1))
        assert read_exactly(stranger.out, 1) == b"m"


def test_signal_to_a_non_child_that_is_reaped_reaches_its_group_and_no_other():
    """A pid cannot be reused while it is still a process group ID."""
    if not has_group_flag():
        pytest.skip("needs: Linux 6.9")
    with Stranger(leader=True) as stranger:
        os.kill(stranger.pid, SIGKILL)
        wait_for(stranger.pidfd)
        stranger.reap()
        assert signal_non_child(stranger.pidfd, int(signal.SIGUSR1))
        assert read_exactly(stranger.out, 1) == b"m"
        assert signal_non_child(stranger.pidfd, SIGKILL)


def test_signal_to_a_non_child_that_leads_no_group_reaches_only_that_process():
    with Stranger() as stranger:
        assert os.getpgid(stranger.pid) != stranger.pid
        assert signal_non_child(stranger.pidfd, SIGTERM)
        wait_for(stranger.pidfd)
        parent = pidfd_open(stranger.parent)
        assert not poll_fd(parent, timeout_ms=0)
        os.close(parent)


def test_signal_to_a_non_child_when_there_is_no_such_signal_raises():
    with Stranger() as stranger, pytest.raises(OSError, match="Invalid argument"):
        signal_non_child(stranger.pidfd, 999)


def test_signal_to_a_non_child_without_permission_raises():
    if os.geteuid() != 0:
        pytest.skip("needs: root")

    def act():
        pidfd = pidfd_open(os.getppid())
        try:
            signal_non_child(pidfd, 0)
        except KernelError as error:
            return error.errno
        return 0

    assert in_child(act, uid=NOBODY) == 1
