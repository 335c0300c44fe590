"""Safety checks when the helper opens a daemon's log file as root."""

from __future__ import annotations

import contextlib
import os
import stat
import subprocess
import sys
import tempfile
from errno import ELOOP, ENOENT
from pathlib import Path

import pytest

from lowsuper.process.plan import LOG_FD, FdSource
from lowsuper.process.spawn import ExecOk, StepFailed
from tests.support.spawn.spawning import NULL, SpawnedChild, make_plan, outcome_of

pytestmark = pytest.mark.usefixtures("root")

NOBODY, OTHER = 65534, 65533


@pytest.fixture
def place():
    """A directory that, like all of its ancestors, only root can modify."""
    # The default temporary directory is world-writable.
    with tempfile.TemporaryDirectory(prefix="log-test-", dir="/run") as name:
        path = Path(name)
        path.chmod(0o755)
        yield path


@pytest.fixture
def shared(place):
    """A directory of an unprivileged user's."""
    path = place / "shared"
    path.mkdir()
    os.chown(path, NOBODY, NOBODY)
    return path


@pytest.fixture
def sticky(place):
    """A root-owned, world-writable directory, like /tmp or, in some containers, /run."""
    path = place / "sticky"
    path.mkdir()
    path.chmod(0o1777)
    return path


@pytest.fixture
def reading():
    """Return a function that reads from a FIFO, without waiting for a writer."""
    with contextlib.ExitStack() as stack:

        def read(path: Path) -> int:
            fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            stack.callback(os.close, fd)
            return fd

        yield read


def plan_for(path: Path, *argv: str, **fields):
    fds = (NULL, FdSource(1, LOG_FD), FdSource(2, LOG_FD))
    return make_plan(*(argv or ("/bin/true",)), log=os.fsencode(path), fds=fds, **fields)


def run_writer(spawner, path: Path, **fields):
    """Run a program that writes to stdout and stderr; return the outcome of its start."""
    plan = plan_for(path, "/bin/sh", "-c", "echo out; echo err >&2", **fields)
    with SpawnedChild(spawner, plan) as run:
        outcome = run.outcome()
        run.wait()
        return outcome


def refusal_of(spawner, path: Path, **fields) -> str:
    outcome = outcome_of(spawner, plan_for(path, **fields))
    assert outcome.step == "log"
    return outcome.refusal


def test_missing_log_is_created_with_its_owner_and_group(spawner, place):
    path = place / "new.log"
    before = os.umask(0o022)
    try:
        assert run_writer(spawner, path) == ExecOk()
    finally:
        os.umask(before)
    assert path.read_text() == "out\nerr\n"
    assert stat.S_IMODE(path.stat().st_mode) == 0o640
    assert path.stat().st_uid == 0


def test_existing_log_is_appended_to_and_keeps_owner_and_mode(spawner, place):
    path = place / "old.log"
    path.write_text("old\n")
    path.chmod(0o604)
    os.chown(path, OTHER, OTHER)
    assert run_writer(spawner, path) == ExecOk()
    assert path.read_text() == "old\nout\nerr\n"
    assert (stat.S_IMODE(path.stat().st_mode), path.stat().st_uid) == (0o604, OTHER)


def test_log_is_opened_by_root_and_written_by_the_user(spawner, place):
    path = place / "web.log"
    user = {"uid": NOBODY, "gid": NOBODY, "groups": ()}
    assert run_writer(spawner, path, **user) == ExecOk()
    assert path.read_text() == "out\nerr\n"
    assert path.stat().st_uid == 0


def test_log_appends_whatever_another_writer_does(spawner, place):
    path = place / "web.log"
    with SpawnedChild(
        spawner, plan_for(path, "/bin/sh", "-c", "echo one; read x; echo two")
    ) as run:
        run.wait()
    with path.open("r+b") as file:
        file.truncate(0)  # copytruncate of logrotate(8)
    assert run_writer(spawner, path) == ExecOk()
    assert path.read_text() == "out\nerr\n"


def test_log_in_a_trusted_place_follows_links(spawner, place):
    (place / "real").mkdir()
    (place / "dir").symlink_to("real")
    (place / "real" / "current").symlink_to(place / "real" / "web.log")
    assert run_writer(spawner, place / "dir" / "current") == ExecOk()
    assert (place / "real" / "web.log").read_text() == "out\nerr\n"


def test_log_with_a_symlink_loop_fails(spawner, place):
    (place / "a").symlink_to("b")
    (place / "b").symlink_to("a")
    assert outcome_of(spawner, plan_for(place / "a")) == StepFailed("log", ELOOP, 0)


def test_log_with_a_missing_directory_fails(spawner, place):
    assert outcome_of(spawner, plan_for(place / "no" / "x")) == StepFailed("log", ENOENT, 0)


def test_log_that_is_a_link_of_a_user_is_refused(spawner, place, shared):
    secret = place / "secret"
    secret.write_text("secret\n")
    (shared / "web.log").symlink_to(secret)
    assert "symbolic link" in refusal_of(spawner, shared / "web.log")
    assert secret.read_text() == "secret\n"


def test_log_below_a_link_of_a_user_is_refused(spawner, place, shared):
    (shared / "logs").symlink_to(place)
    assert "symbolic link" in refusal_of(spawner, shared / "logs" / "web.log")
    assert not (place / "web.log").exists()


def test_log_below_a_directory_of_a_user_stays_shared(spawner, shared):
    # The user can replace this root-owned directory with their own.
    (shared / "root").mkdir()
    (shared / "root" / "web.log").symlink_to("/etc/hostname")
    assert "symbolic link" in refusal_of(spawner, shared / "root" / "web.log")


def test_log_is_created_in_a_user_owned_directory(spawner, shared):
    path = shared / "web.log"
    for _ in range(2):
        assert run_writer(spawner, path) == ExecOk()
    assert path.read_text() == "out\nerr\n" * 2
    assert path.stat().st_uid == 0


def test_log_of_another_user_is_refused_unless_it_is_the_daemons_user(spawner, shared):
    path = shared / "web.log"
    path.write_text("")
    os.chown(path, OTHER, OTHER)
    assert "is owned by" in refusal_of(spawner, path)
    user = {"uid": OTHER, "gid": OTHER, "groups": ()}
    assert run_writer(spawner, path, **user) == ExecOk()
    assert path.read_text() == "out\nerr\n"


def test_log_with_a_second_hard_link_is_refused(spawner, place, shared):
    secret = place / "secret"
    secret.write_text("")
    os.link(secret, shared / "web.log")
    assert "hard link" in refusal_of(spawner, shared / "web.log")


@pytest.mark.parametrize("mode", [0o775, 0o777])
def test_log_in_a_group_or_world_writable_directory_is_shared(spawner, place, mode):
    place.chmod(mode)
    (place / "web.log").symlink_to("/etc/hostname")
    assert "symbolic link" in refusal_of(spawner, place / "web.log")


def test_log_below_a_directory_of_root_in_a_sticky_one_is_trusted(spawner, sticky):
    (sticky / "root").mkdir()
    (sticky / "root" / "web.log").symlink_to("real.log")
    (sticky / "root" / "real.log").touch()
    os.chown(sticky / "root" / "real.log", OTHER, OTHER)
    assert run_writer(spawner, sticky / "root" / "web.log") == ExecOk()
    assert (sticky / "root" / "real.log").read_text() == "out\nerr\n"


@pytest.mark.parametrize(("owner", "mode"), [(NOBODY, 0o755), (0, 0o777)])
def test_log_below_a_directory_of_others_in_a_sticky_one_is_shared(spawner, sticky, owner, mode):
    place = sticky / "user"
    place.mkdir()
    place.chmod(mode)
    os.chown(place, owner, owner)
    (place / "web.log").symlink_to("/etc/hostname")
    assert "symbolic link" in refusal_of(spawner, place / "web.log")


def test_log_in_a_sticky_directory_below_one_of_a_user_is_shared(spawner, shared):
    for path in (shared / "sticky", shared / "sticky" / "root"):
        path.mkdir()
    (shared / "sticky").chmod(0o1777)
    (shared / "sticky" / "root" / "web.log").symlink_to("/etc/hostname")
    path = shared / "sticky" / "root" / "web.log"
    assert "symbolic link" in refusal_of(spawner, path)


def test_log_below_a_mount_in_a_sticky_directory_is_shared(sticky):
    """Users can mount arbitrary content on directories that they own; see fuse(4)."""
    (sticky / "mount").mkdir()
    script = f"""
import os
from lowsuper.linux import mount
from lowsuper.linux.paths import pathpolicy

mount.unshare(mount.NEWNS)
mount.make_private("/")
tree_fd = mount.create_filesystem("tmpfs", options=(("mode", "755"),))
mount.attach(tree_fd, os.open({str(sticky / "mount")!r}, os.O_PATH), "mount")
path = {str(sticky / "mount" / "web.log")!r}
os.symlink("/etc/hostname", path)
try:
    pathpolicy.open_log(path, "log", 0)
except pathpolicy.PathRefusedError:
    print("refused")
"""
    command = [sys.executable, "-c", script]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=30).stdout
    assert output.split() == [b"refused"]


def test_log_that_is_a_fifo_of_a_user_is_refused_immediately(spawner, shared, reading):
    os.mkfifo(shared / "fifo")
    reading(shared / "fifo")
    assert "regular file" in refusal_of(spawner, shared / "fifo")


def test_fifo_in_a_sticky_directory_is_accepted_depending_on_its_owner(spawner, sticky, reading):
    path = sticky / "fifo"
    os.mkfifo(path)
    reader = reading(path)
    assert run_writer(spawner, path) == ExecOk()
    assert os.read(reader, 100) == b"out\nerr\n"
    os.link(path, sticky / "other")
    assert "hard link" in refusal_of(spawner, path)
    (sticky / "other").unlink()
    os.chown(path, OTHER, OTHER)
    assert "regular file" in refusal_of(spawner, path, uid=OTHER, gid=OTHER, groups=())


def test_root_owned_fifo_is_written_once_it_has_a_reader(spawner, place, reading):
    path = place / "fifo"
    os.mkfifo(path)
    assert "no reader" in refusal_of(spawner, path)
    reader = reading(path)
    assert run_writer(spawner, path) == ExecOk()
    assert os.read(reader, 100) == b"out\nerr\n"


def test_log_on_a_device_is_written(spawner, place):
    assert outcome_of(spawner, plan_for(Path("/dev/null"))) == ExecOk()


def test_log_that_is_a_directory_fails(spawner, place):
    failed = outcome_of(spawner, plan_for(place))
    assert (failed.step, os.strerror(failed.errno)) == ("log", "Is a directory")


def test_log_descriptor_replaces_the_descriptor_with_its_number(spawner, place):
    """The file is opened under a low number, which may be a target of the plan."""
    path = place / "web.log"
    fds = (NULL, *(FdSource(target, LOG_FD) for target in (1, 2, 3, 4, 5, 6, 7, 8, 9, 10)))
    script = "for fd in 1 2 3 4 5 6 7 8 9; do echo $fd >&$fd; done"
    plan = make_plan("/bin/sh", "-c", script, log=os.fsencode(path), fds=fds)
    with SpawnedChild(spawner, plan) as run:
        assert run.outcome() == ExecOk()
        assert run.wait() == 0
    assert path.read_text().split() == [str(fd) for fd in range(1, 10)]
