"""A fetched copy is complete, and nothing in its archive can land outside its directory."""

from __future__ import annotations

import io
import os
import py_compile
import sys
import tarfile
from pathlib import Path

import pytest

from lowsuper.client import pack
from lowsuper.client.fetch import fetch, unpack

FILE, LINK, HARD = tarfile.REGTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE


def build(*members):
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        for name, kind, link in members:
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname, entry.mode = kind, link, 0o6777
            archive.addfile(entry)
    file.seek(0)
    return file


@pytest.mark.parametrize(
    "members",
    [
        [("top/../new", FILE, "")],
        [("new", FILE, "")],
        [("{}/new", FILE, "")],
        [("top/link", LINK, ".."), ("top/link/new", FILE, "")],
        [("top/link", LINK, ".."), ("top/link/new", LINK, "x")],
        [("top/link", LINK, "../victim"), ("top/link", FILE, "")],
        [("top/link", HARD, "{}/victim"), ("top/link", FILE, "")],
        [("top", LINK, "{}"), ("top/new", FILE, "")],
    ],
)
def test_escape_is_refused(tmp_path, members):
    (tmp_path / "victim").write_text("intact")
    archive = build(*((a.format(tmp_path), b, c.format(tmp_path)) for a, b, c in members))
    with pytest.raises((tarfile.TarError, OSError)):
        unpack(archive, tmp_path / "copy")
    assert {*os.listdir(tmp_path)} <= {"victim", "copy"}
    assert (tmp_path / "victim").read_text() == "intact"


def test_only_plain_files_and_inner_links_are_kept(tmp_path):
    archive = build(
        ("top/a", FILE, ""),
        ("top/hard", HARD, "top/a"),
        ("top/here", LINK, "."),
        ("top/up", LINK, "here/.."),
        ("top/absolute", LINK, "/etc"),
        ("top/fifo", tarfile.FIFOTYPE, ""),
    )
    unpack(archive, tmp_path / "copy")
    assert sorted(os.listdir(tmp_path / "copy")) == ["a", "hard", "here"]
    assert (tmp_path / "copy/a").stat().st_mode & 0o7777 == 0o755


def copy_tree(source, target):
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        pack.Packer(archive, str(source)).add(str(source), pack.TOP)
    file.seek(0)
    unpack(file, target)
    return target


def test_files_may_vanish_or_shrink_during_the_copy(tmp_path, monkeypatch):
    source = tmp_path / "data"
    (source / "gone-directory").mkdir(parents=True)
    (source / "gone").touch()
    (source / "kept").touch()
    data = os.urandom(pack.BLOCK_SIZE + 100_000)
    (source / "a.log").write_bytes(data * 2)
    add_member = tarfile.TarFile.addfile

    def add_and_change(archive, member, *rest):
        add_member(archive, member, *rest)
        if member.size == pack.BLOCK_SIZE:
            os.truncate(source / "a.log", len(data))
            (source / "gone").unlink()
            (source / "gone-directory").rmdir()

    monkeypatch.setattr(tarfile.TarFile, "addfile", add_and_change)
    copy = copy_tree(source, tmp_path / "copy")
    assert {x.name: x.read_bytes() for x in copy.iterdir()} == {"a.log": data, "kept": b""}


def test_absolute_link_into_the_tree_leads_into_the_copy(tmp_path):
    (tmp_path / "logs/links").mkdir(parents=True)
    (tmp_path / "logs/1.log").touch()
    (tmp_path / "alias").symlink_to("logs")
    for name in ("logs", "alias", "logs-outside"):
        (tmp_path / "logs/links" / name).symlink_to(tmp_path / name / "1.log")
    copy = copy_tree(tmp_path / "alias", tmp_path / "copy")
    targets = {each.name: each.resolve() for each in (copy / "links").iterdir()}
    assert targets == {"logs": copy / "1.log", "alias": copy / "1.log"}


def test_file_that_reports_no_size_is_read_to_its_end():
    path = f"/proc/{os.getpid()}/cmdline"
    assert fetch([sys.executable], path, path).read_bytes() == Path(path).read_bytes()


def test_local_fetch_needs_no_source_code(tmp_path, monkeypatch):
    bytecode = py_compile.compile(pack.__file__, str(tmp_path / "pack.pyc"))
    monkeypatch.setattr(pack, "__file__", bytecode)
    assert fetch([sys.executable], __file__, "test").read_text() == Path(__file__).read_text()
