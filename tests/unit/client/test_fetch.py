"""Nothing in a fetched archive can land outside its directory."""

from __future__ import annotations

import io
import os
import tarfile

import pytest

from lowsuper.client.fetch import unpack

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
