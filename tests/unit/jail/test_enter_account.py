"""The account that `enter` takes from a jail's passwd, depending on who can modify that file."""

from __future__ import annotations

import os
import struct
from errno import ENOTSUP
from types import SimpleNamespace

import pytest

from lowsuper.jail.enter import prepare
from lowsuper.jail.target import NoJailError
from lowsuper.linux.files import closing_fd
from tests.support.masters import need, needs_root

pytestmark = needs_root

PASSWD = "root:x:0:0::/srv:/srv/shell\ntoor:x:0:0::/:/bin/sh\nweb:x:9:9::/srv:/srv/shell\n"
CHOSEN, DEFAULT = ("/srv", "/srv/shell"), ("/", "/bin/sh")
ROOT_ONLY = (0, 0, 0o755)


def make_tree(root, top, file, text=PASSWD):
    """Create a jail's root and passwd, each with an owner, a group and a mode."""
    (root / "etc").mkdir()
    (root / "etc/passwd").write_text(text)
    for path, (uid, gid, mode) in ((root, top), (root / "etc/passwd", file)):
        os.chown(path, uid, gid)
        path.chmod(mode)


def login(root, user=""):
    """Return the home directory and the shell with which `enter` would start."""
    with closing_fd(os.open(root, os.O_PATH)) as fd:
        command = prepare(SimpleNamespace(root_fd=fd, owner=None), (), user, {})
    assert command.programs[0] == command.environment["SHELL"]
    return command.environment["HOME"], command.programs[0]


@pytest.mark.parametrize("user", ["", "root", "0", "0:0"])
@pytest.mark.parametrize(
    ("top", "file", "expected"),
    [
        (ROOT_ONLY, (0, 0, 0o644), CHOSEN),
        ((7, 7, 0o775), (7, 7, 0o664), CHOSEN),  # a deployer could as well replace /bin
        (ROOT_ONLY, (0, 0, 0o664), DEFAULT),
        (ROOT_ONLY, (0, 0, 0o646), DEFAULT),
        (ROOT_ONLY, (9, 0, 0o444), DEFAULT),
        ((7, 7, 0o775), (9, 7, 0o644), DEFAULT),
        ((0, 7, 0o775), (0, 9, 0o664), DEFAULT),
        ((0, 0, 0o1777), (0, 0, 0o666), DEFAULT),  # the root of a tmpfs
    ],
)
def test_writer_of_only_passwd_chooses_nothing_for_root(tmp_path, user, top, file, expected):
    make_tree(tmp_path, top, file)
    assert login(tmp_path, user) == expected


def test_writer_by_an_acl_is_not_taken_for_the_group(tmp_path):
    make_tree(tmp_path, (0, 7, 0o775), (0, 7, 0o644))
    entries = ((1, 6, -1), (2, 6, 9), (4, 4, -1), (16, 6, -1), (32, 4, -1))  # see acl(5)
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)
    try:
        os.setxattr(tmp_path / "etc/passwd", "system.posix_acl_access", acl)
    except OSError as error:
        need(error.errno != ENOTSUP, "ACLs")
        raise
    assert login(tmp_path) == DEFAULT


def test_usual_home_and_shell_of_root_stay(tmp_path):
    make_tree(tmp_path, ROOT_ONLY, (0, 0, 0o664), "root:x:0:0::/root:/bin/bash\n")
    assert login(tmp_path) == ("/root", "/bin/bash")


@pytest.mark.parametrize("user", ["toor", "toor:9"])
def test_other_name_has_uid_0_only_if_root_alone_can_give_it(tmp_path, user):
    make_tree(tmp_path, (0, 0, 0o775), (0, 0, 0o644), PASSWD.partition("\n")[2])
    assert login(tmp_path, user) == DEFAULT
    (tmp_path / "etc/passwd").chmod(0o664)
    with pytest.raises(NoJailError, match="toor"):
        login(tmp_path, user)
    assert login(tmp_path, "web") == CHOSEN
