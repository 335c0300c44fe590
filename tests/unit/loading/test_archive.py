"""The archive only saves time: a process runs what the sources said when it began."""

from __future__ import annotations

import os
import shutil
import time

import pytest

from lowsuper.archive import FILE_NAME, Archive, compile_package, pack
from lowsuper.importer import Finder
from lowsuper.linux.loading.shared_check import SharedCheck

NAME = "lowsuper.one"


@pytest.fixture
def package(tmp_path):
    package = tmp_path / "lowsuper"
    (package / "inner").mkdir(parents=True)
    (package / "inner/__init__.py").write_text("")
    (package / "one.py").write_text('"""Text."""\ndef get(x: int = 1): return x\n')
    (package / FILE_NAME).write_bytes(compile_package(str(package)))
    return package


def open_archive(package):
    """Open it, and wait until the coarse clock of file times has passed that moment."""
    archive = Archive(str(package))
    opened = time.time_ns()
    clock = package.parent / "clock"
    clock.touch()
    while clock.stat().st_ctime_ns <= opened:
        clock.touch()
    return archive


def edit(package):
    """Change neither the size nor the time."""
    source = package / "one.py"
    before = source.stat()
    source.write_text(source.read_text().replace("1", "2"))
    os.utime(source, ns=(before.st_atime_ns, before.st_mtime_ns))


def remove_source(package):
    (package / "one.py").unlink()


def replace_package(package):
    shutil.copytree(package, package.with_name("new"))
    edit(package.with_name("new"))
    shutil.rmtree(package)
    package.with_name("new").rename(package)


def test_modules_are_those_of_the_sources(package):
    finder = Finder()
    finder.archive = Archive(str(package))
    names = {}
    exec(finder.find_spec(NAME).loader.get_code(NAME), names)
    assert (names["__doc__"], names["get"].__annotations__) == ("Text.", {"x": int})
    assert names["get"].__code__.co_filename == f"{package}/one.py"
    assert finder.find_spec("lowsuper.inner").submodule_search_locations == [f"{package}/inner"]


@pytest.mark.parametrize("change", [edit, remove_source, replace_package])
def test_earlier_change_takes_effect(package, change):
    change(package)
    archive = Archive(str(package))
    assert not archive.read(NAME)
    assert archive.read("lowsuper.inner")


@pytest.mark.parametrize("change", [edit, remove_source, replace_package, shutil.rmtree])
def test_later_change_does_not_affect_the_process(package, change):
    archive = open_archive(package)
    change(package)
    assert archive.read(NAME)


def test_child_vouches_only_for_intact_modules(package, monkeypatch):
    pids = []
    fork = os.fork
    monkeypatch.setattr(os, "fork", lambda: pids.append(fork()) or pids[0])
    edit(package)
    archive = Archive(str(package))
    shared = SharedCheck(archive, archive.index)
    os.waitpid(pids[0], 0)
    read = []
    monkeypatch.setattr(archive, "read", read.append)
    for name in archive.index:
        shared.check(name)
    assert read == [NAME]


def test_archive_without_sources_needs_none(package):
    (package / FILE_NAME).write_bytes(pack([("two.py", b"code", None)]))
    assert Archive(str(package)).read("lowsuper.two") == b"code"


def test_damaged_code_is_never_used(package):
    path = package / FILE_NAME
    data = path.read_bytes()
    code = Archive(str(package)).read(NAME)
    flipped = [data[:n] + bytes([data[n] ^ 1]) + data[n + 1 :] for n in range(len(data))]
    for damaged in (*flipped, *(data[:n] for n in range(len(data)))):
        path.write_bytes(damaged)
        try:
            archive = Archive(str(package))
        except ValueError:
            continue
        assert archive.read(NAME) in (b"", code)


def test_overwritten_archive_is_replaced_only_by_the_same_source(package):
    archive = Archive(str(package))
    assert archive.read(NAME)
    assert archive.read("lowsuper.inner")
    with (package / FILE_NAME).open("r+b") as file:
        file.write(bytes(os.fstat(file.fileno()).st_size))
    edit(package)
    assert not archive.read("lowsuper.inner")
    with pytest.raises(ImportError):
        archive.read(NAME)
