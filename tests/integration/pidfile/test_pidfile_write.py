"""Pidfiles are written atomically and removed only by their owner."""

from __future__ import annotations

import contextlib
import os
import resource
import time
from errno import ENOSPC

import pytest

from lowsuper.core.base.errors import KernelError
from lowsuper.pidfile.file import read_pidfile, remove_pidfile, write_pidfile
from tests.support.live.hostile_clients import (
    NOBODY,
    deadline,
    mount,
    needs_root,
    other,
    root_only_directory,
    unshare_mounts,
)
from tests.support.spawn.spawning import in_child


@pytest.fixture(autouse=True)
def never_blocks():
    with deadline(10):
        yield


@pytest.fixture
def path(tmp_path):
    return tmp_path / "some.pid"


@pytest.fixture
def open_directory():
    with root_only_directory() as directory:
        yield directory


@pytest.mark.parametrize("umask", [0o000, 0o022, 0o077, 0o777])
def test_pidfile_is_world_readable_regardless_of_umask(path, umask):
    before = os.umask(umask)
    try:
        write_pidfile(str(path), 4194304)
    finally:
        os.umask(before)
    assert path.read_text() == "4194304\n"
    assert path.stat().st_mode & 0o7777 == 0o644
    assert os.listdir(path.parent) == ["some.pid"]


def test_relative_path_is_relative_to_the_current_directory(path, monkeypatch):
    monkeypatch.chdir(path.parent)
    write_pidfile("some.pid", 123)
    assert path.read_text() == "123\n"
    remove_pidfile("some.pid", 123)
    assert not path.exists()


def test_name_of_maximum_length_is_written(tmp_path):
    path = tmp_path / ("\u00e4" * 127)
    write_pidfile(str(path), 123)
    assert path.read_text() == "123\n"


def test_existing_file_is_replaced_not_overwritten(path):
    victim = path.with_name("victim")
    victim.write_text("precious")
    for make in (path.symlink_to, path.hardlink_to):
        make(victim)
        write_pidfile(str(path), 123)
        assert victim.read_text() == "precious"
        assert path.read_text() == "123\n"
        assert not path.is_symlink()
        path.unlink()
    os.mkfifo(path)
    write_pidfile(str(path), 123)
    assert read_pidfile(str(path)).pid == 123


def test_directory_at_the_pidfile_path_is_an_error_and_is_kept(path):
    path.mkdir()
    with pytest.raises(KernelError, match=r"^pidfile /.*/some\.pid: Is a directory$"):
        write_pidfile(str(path), 123)
    with pytest.raises(KernelError, match=r"^pidfile /.*/: Is a directory$"):
        write_pidfile(f"{path}/", 123)
    assert os.listdir(path.parent) == ["some.pid"]


def test_missing_directory_is_an_error(path):
    with pytest.raises(KernelError, match=r"^pidfile /.*/some\.pid/x: No such file or directory$"):
        write_pidfile(f"{path}/x", 123)


def test_existing_temporary_files_are_not_overwritten(path):
    mine = [path.with_name(f".some.pid.{os.getpid()}.{number}") for number in range(100)]
    victim = path.with_name("victim")
    victim.write_text("precious")
    mine[0].write_text("theirs")
    mine[1].symlink_to(victim)
    os.mkfifo(mine[2])
    write_pidfile(str(path), 123)
    assert path.read_text() == "123\n"
    for name in mine[3:]:
        name.touch()
    with pytest.raises(KernelError, match="File exists; all temporary file names are in use"):
        write_pidfile(str(path), 456)
    assert path.read_text() == "123\n"
    assert all(name.is_symlink() or name.exists() for name in mine)
    assert mine[0].read_text() == "theirs"
    assert victim.read_text() == "precious"


@pytest.mark.parametrize("room", [0, 3])
def test_file_that_does_not_fit_leaves_the_old_one(path, room):
    """With room for 3 bytes the first write(2) is a short one."""
    write_pidfile(str(path), 123)

    def act():
        try:
            write_pidfile(str(path), 456789)
        except KernelError as error:
            return str(error)

    text = in_child(act, limits={resource.RLIMIT_FSIZE: room})
    assert text == f"pidfile {path}: File too large"
    assert path.read_text() == "123\n"
    assert os.listdir(path.parent) == ["some.pid"]


@needs_root
def test_full_disk_preserves_the_old_pidfile(tmp_path):
    def act():
        unshare_mounts()
        mount("tmpfs", tmp_path, "tmpfs", data="size=8k")
        path = tmp_path / "some.pid"
        write_pidfile(str(path), 123)
        (tmp_path / "filler").write_bytes(b"x" * 4096)
        try:
            write_pidfile(str(path), 456)
        except KernelError as error:
            return error.errno, path.read_text(), sorted(os.listdir(tmp_path))

    assert in_child(act) == (ENOSPC, "123\n", ["filler", "some.pid"])


@needs_root
def test_owner_of_the_directory_cannot_make_it_write_elsewhere(open_directory):
    """The user nobody races to replace new entries in its directory with links."""
    victim = open_directory / "victim"
    victim.write_text("precious")
    victim.chmod(0o600)
    theirs = open_directory / "theirs"
    theirs.mkdir()
    os.chown(theirs, NOBODY, NOBODY)
    path = theirs / "some.pid"

    def fight(ready):
        os.chdir(theirs)
        ready()
        while True:
            for name in os.listdir("."):
                with contextlib.suppress(OSError):
                    if name.startswith(".some"):
                        os.rename(name, "moved")
                        os.symlink(victim, name)
                    else:
                        os.unlink(name)
            with contextlib.suppress(OSError):
                os.symlink(victim, "some.pid")

    errors, count = set(), 0
    with other(fight, uid=NOBODY):
        end = time.monotonic() + 0.5
        while time.monotonic() < end or count <= 100:
            count += 1
            try:
                write_pidfile(str(path), 123)
            except KernelError as error:
                errors.add(error.strerror)
    assert errors <= {"No such file or directory", "File exists"}
    status = victim.stat()
    assert victim.read_text() == "precious"
    assert (status.st_mode & 0o7777, status.st_uid, status.st_nlink) == (0o600, 0, 1)


# Removal.


def test_pidfile_with_the_expected_pid_is_removed(path):
    write_pidfile(str(path), 123)
    remove_pidfile(str(path), 123)
    assert os.listdir(path.parent) == []


def test_removing_a_missing_file_succeeds(path):
    remove_pidfile(str(path), 123)
    remove_pidfile(str(path))
    remove_pidfile(f"{path}/none", 123)
    assert os.listdir(path.parent) == []


def test_pidfile_with_another_pid_is_kept(path):
    for text in ("124\n", "1234\n", "12\n", "", "123 4\n", "garbage"):
        path.write_text(text)
        remove_pidfile(str(path), 123)
        assert path.read_text() == text


def test_special_file_is_not_removed(path):
    own = path.with_name("own")
    write_pidfile(str(own), 123)
    path.symlink_to(own)
    remove_pidfile(str(path), 123)
    assert path.is_symlink()
    path.unlink()
    path.hardlink_to(own)
    remove_pidfile(str(path), 123)
    assert path.exists()
    path.unlink()
    os.mkfifo(path)
    remove_pidfile(str(path), 123)
    assert path.is_fifo()


def test_removal_without_a_pid_is_unconditional(path):
    path.write_text("garbage")
    remove_pidfile(str(path))
    assert not path.exists()


@needs_root
def test_file_that_cannot_be_removed_is_reported(open_directory, not_root):
    path = open_directory / "some.pid"
    write_pidfile(str(path), 123)
    not_root()
    with pytest.raises(KernelError, match=r"^unlink /.*/some\.pid: Permission denied$"):
        remove_pidfile(str(path), 123)


@needs_root
def test_link_such_as_dev_stdout_is_neither_replaced_nor_removed(tmp_path):
    link = tmp_path / "stdout"
    link.symlink_to("/proc/self/fd/1")
    write_pidfile(str(link), 123)
    assert not remove_pidfile(str(link), 123)
    assert link.is_symlink()


@needs_root
@pytest.mark.parametrize("kind", ["own", "of another user", "hard link", "symbolic link"])
def test_only_a_prepared_file_of_the_user_is_overwritten(open_directory, kind):
    path = open_directory / "some.pid"
    file = open_directory / "other" if kind.endswith("link") else path
    file.write_text("1234567\n")
    file.chmod(0o666 if kind == "of another user" else 0o644)
    os.chown(file, 0 if kind == "of another user" else NOBODY, -1)
    if kind == "hard link":
        path.hardlink_to(file)
    elif kind == "symbolic link":
        path.symlink_to(file)

    def act():
        with contextlib.suppress(KernelError):
            write_pidfile(str(path), 5)
        written = file.read_text()
        with contextlib.suppress(KernelError):
            remove_pidfile(str(path))
        return written, file.read_text()

    assert in_child(act, uid=NOBODY) == (("5\n", "") if kind == "own" else ("1234567\n",) * 2)
