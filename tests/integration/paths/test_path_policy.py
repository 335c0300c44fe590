"""The path policy, for layouts of links, owners and modes."""

from __future__ import annotations

import os
import struct
import subprocess
import sys
import threading
from errno import EACCES, ELOOP
from pathlib import Path

import pytest

from lowsuper.linux.paths import pathpolicy, safepath
from lowsuper.linux.paths.pathpolicy import PathRefusedError, ResolvedPath
from tests.support.masters import needs_root
from tests.support.spawn.spawning import in_child

pytestmark = needs_root

USER, OTHER, TEAM = 4321, 4322, 4400
CHANGING = ("write", "modify", "own", "entry", "replace", "log", "rotated-log", "master-log")
USES = (*CHANGING, "owned-log", "read", "input")
PASSWD = f"alice:x:{USER}:{USER}:A,,,:/:\nbob:x:{OTHER}:{OTHER}::/:\n"
GROUP = f"alice:x:{USER}:\nbob:x:{OTHER}:\nteam:x:{TEAM}:bob,alice\n"


class Tree:
    """A root directory with the users alice and bob, and alice's home."""

    def __init__(self, path: Path):
        self.path = path
        path.chmod(0o755)
        self.add("etc/")
        self.add("etc/passwd").write_text(PASSWD)
        self.add("etc/group").write_text(GROUP)
        self.add("home/", USER)
        self.add("vault/", mode=0o700)
        self.add("vault/file", mode=0o666)

    def add(self, name, uid=0, gid=0, mode=None) -> Path:
        path = self.path / name
        path.mkdir() if name.endswith("/") else path.touch()
        os.chown(path, uid, gid)
        path.chmod(mode or (0o755 if name.endswith("/") else 0o644))
        return path

    def link(self, name, target, uid=USER):
        (self.path / name).symlink_to(target)
        os.lchown(self.path / name, uid, 0)

    def refusal(self, path, use) -> str:
        root_fd = os.open(self.path, os.O_PATH)
        try:
            with ResolvedPath(path, use, root_fd=root_fd):
                return ""
        except PathRefusedError as error:
            return error.strerror
        finally:
            os.close(root_fd)


@pytest.fixture
def tree(tmp_path):
    return Tree(tmp_path)


def set_acl(path, mode, tag, number, permissions):
    """Give a file an ACL with one named user (tag 2) or group (tag 8)."""
    entries = [(1, mode >> 6, 0), (4, mode >> 3 & 7, 0), (16, 7, 0), (32, mode & 7, 0)]
    data = b"".join(
        struct.pack("<HHI", *each) for each in sorted([*entries, (tag, permissions, number)])
    )
    os.setxattr(path, "system.posix_acl_access", struct.pack("<I", 2) + data)


@pytest.mark.parametrize("use", [*USES, "enter", "inspect"])
@pytest.mark.parametrize("target", ["/vault", "../vault", "own/../../vault"])
def test_link_into_a_closed_directory_is_refused(tree, use, target):
    tree.add("home/own/", USER)
    tree.link("home/link", target)
    for name in ("file", "missing", "missing/below"):
        refusal = tree.refusal(f"/home/link/{name}", use)
        assert f"{tree.path}/home/link " in refusal
        assert f"alice (uid {USER})" in refusal


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("owner", [0, USER, OTHER])
@pytest.mark.parametrize("target", ["releases/1", "/home/releases/1"])
def test_release_link_is_followed_to_files_of_root(tree, use, owner, target):
    tree.add("home/releases/", USER)
    tree.add("home/releases/1/", owner)
    tree.add("home/releases/1/file", mode=0o600)
    tree.link("home/current", target)
    assert not tree.refusal("/home/current/file", use)
    assert not tree.refusal("/home/current/new", use)


@pytest.mark.parametrize(
    ("mode", "allowed"),
    [(0o600, set()), (0o644, {"read", "input"}), (0o602, {"write", "log", "master-log"})],
)
def test_link_to_a_file_allows_what_its_mode_allows(tree, mode, allowed):
    tree.add("etc/file", mode=mode)
    tree.link("home/link", "/etc/file")
    assert {use for use in USES if not tree.refusal("/home/link", use)} == allowed | {"entry"}


def test_link_to_a_public_directory_allows_no_change_in_it(tree):
    tree.link("home/link", "/etc")
    assert not tree.refusal("/home/link", "enter")
    assert not tree.refusal("/home/link", "read")
    assert tree.refusal("/home/link", "modify")
    assert all(tree.refusal("/home/link/new", use) for use in CHANGING)


def test_sticky_directory_is_not_the_users(tree):
    tree.add("tmp/", mode=0o1777)
    tree.add("tmp/file")
    tree.link("home/link", "/tmp")
    tree.add("tmp/own", USER)
    for use in CHANGING:
        assert tree.refusal("/home/link/file", use)
        assert not tree.refusal("/home/link/new", use)
        assert not tree.refusal("/home/link/own", use)


def test_sticky_directory_of_the_users_group(tree):
    tree.add("team/", 0, TEAM, 0o3775)
    tree.add("team/file")
    tree.link("home/directory", "/team")
    tree.link("home/file", "/team/file")
    assert not tree.refusal("/home/directory/file", "write")
    assert tree.refusal("/home/file", "write")
    assert not tree.refusal("/home/directory", "enter")
    assert all(tree.refusal(f"/home/directory{end}", "own") for end in ("", "/"))


@pytest.mark.parametrize("owner", [0, OTHER])
def test_private_file_in_a_sticky_directory_of_the_group_is_only_written(tree, owner):
    tree.add("team/", 0, TEAM, 0o1775)
    tree.add("team/file", owner, mode=0o600)
    tree.add("team/closed/", owner, mode=0o700)
    tree.link("home/link", "/team")
    refused = {use for use in USES if tree.refusal("/home/link/file", use)}
    assert refused == {"read", "input", "modify", "own", "owned-log"}
    assert all(tree.refusal("/home/link/closed/file", use) for use in USES)
    assert not any(tree.refusal("/home/link/new", use) for use in USES)


@pytest.mark.parametrize(
    ("owner", "mode", "is_allowed"), [(OTHER, 0o700, True), (0, 0o750, True), (0, 0o700, False)]
)
def test_release_that_the_deploying_user_cannot_enter(tree, owner, mode, is_allowed):
    tree.add("home/1/", owner, OTHER, mode)
    tree.link("home/current", "1")
    assert (not tree.refusal("/home/current", "enter")) == is_allowed
    assert (not tree.refusal("/home/current", "own")) == is_allowed


def test_link_into_proc_is_refused(tree):
    tree.link("home/link", f"/proc/{os.getpid()}/maps")
    with pytest.raises(PathRefusedError):
        pathpolicy.open_path(f"{tree.path}/home/link", "read", os.O_RDONLY)


def test_parent_component_after_a_link_does_not_escape(tree):
    tree.link("home/current", "/home")
    assert tree.refusal("/home/current/../etc/passwd", "write")


def test_second_link_does_not_hide_the_first(tree):
    tree.link("etc/alias", "/home/../vault", 0)
    tree.link("home/link", "/etc/alias")
    assert tree.refusal("/home/link/file", "read")
    assert not tree.refusal("/etc/alias/file", "read")


def test_each_user_in_a_chain_must_have_access(tree):
    tree.add("bob/", OTHER, mode=0o711)
    tree.link("home/link", "/bob/link")
    tree.link("bob/link", "/bob", OTHER)
    assert "alice" in tree.refusal("/home/link/new", "write")


@pytest.mark.parametrize(("gid", "is_allowed"), [(TEAM, True), (USER, True), (OTHER, False)])
def test_groups_of_the_user_count(tree, gid, is_allowed):
    tree.add("shared/", 0, gid, 0o2770)
    tree.link("home/link", "/shared")
    assert (not tree.refusal("/home/link/new", "write")) == is_allowed


@pytest.mark.parametrize(
    ("owner", "gid", "mode", "is_allowed"),
    [
        (0, TEAM, 0o2770, True),
        (0, TEAM, 0o2750, False),
        (0, TEAM, 0o2777, False),
        (0, 0, 0o2770, False),
        (OTHER, TEAM, 0o2770, False),
    ],
)
def test_unlisted_user_has_the_group_that_the_link_required(tree, owner, gid, mode, is_allowed):
    tree.add("site/", owner, gid, mode)
    tree.add("shared/", 0, gid, 0o2770)
    tree.link("site/link", "/shared", 4999)
    tree.link("site/escape", "/vault", 4999)
    assert (not tree.refusal("/site/link/new", "write")) == is_allowed
    assert tree.refusal("/site/escape/new", "write")


@pytest.mark.parametrize(
    ("mode", "entry", "is_allowed"),
    [(0o700, (2, USER, 7), True), (0o700, (8, TEAM, 7), True), (0o777, (2, USER, 5), False)],
)
def test_acl_counts(tree, mode, entry, is_allowed):
    set_acl(tree.add("shared/"), mode, *entry)
    tree.link("home/link", "/shared")
    assert (not tree.refusal("/home/link/new", "write")) == is_allowed


def test_link_of_root_that_a_user_can_move_leads_only_within_that_users_tree(tree):
    tree.add("home/releases/")
    tree.add("home/releases/1/", mode=0o700)
    tree.link("home/current", "/home/releases/1", 0)
    tree.link("home/moved", "/vault", 0)
    assert not tree.refusal("/home/current/new", "write")
    assert "alice" in tree.refusal("/home/moved/file", "write")


def test_link_of_root_in_a_directory_of_an_administrative_group(tree):
    tree.add("log/", 0, TEAM, 0o775)
    tree.link("log/app", "/vault", 0)
    assert not tree.refusal("/log/app/new", "master-log")
    assert f"gid {TEAM}" in tree.refusal("/log/app/new", "log")


@pytest.mark.parametrize("use", ["read", "write", "own", "master-log"])
def test_hard_link_counts_as_a_link(tree, use):
    file = tree.add("home/file", mode=0o600)
    assert not tree.refusal("/home/file", use)
    os.link(file, tree.path / "vault/other-name")
    assert "alice" in tree.refusal("/home/file", use)
    os.chown(file, USER, 0)
    assert not tree.refusal("/home/file", use)


def test_loop_of_links_fails(tree):
    tree.link("etc/a", "a", 0)
    with pytest.raises(OSError, match=os.strerror(ELOOP)):
        tree.refusal("/etc/a", "read")


def test_link_to_standard_output_is_a_valid_log_but_cannot_change_owner(tree):
    tree.link("home/link", "/dev/stdout")
    path = f"{tree.path}/home/link"
    os.close(pathpolicy.open_path(path, "master-log", os.O_WRONLY | os.O_APPEND))
    for use in ("owned-log", "write"):
        with pytest.raises(PathRefusedError):
            pathpolicy.open_path(path, use, os.O_WRONLY | os.O_APPEND)


def test_fifo_of_a_user_does_not_block_a_log(tree):
    os.mkfifo(tree.path / "home/log")
    with pytest.raises(OSError, match="No such device"):
        pathpolicy.open_path(f"{tree.path}/home/log", "master-log", os.O_WRONLY)


def test_exchanging_a_link_never_redirects_an_open(tree):
    secret, name = tree.add("etc/secret", mode=0o600), tree.path / "home/file"
    secret.write_text("secret")
    done = threading.Event()

    def exchange():
        while not done.is_set():
            tree.link("home/new", secret)
            os.rename(tree.path / "home/new", name)
            os.rename(tree.add("home/new", USER), name)

    thread = threading.Thread(target=exchange)
    thread.start()
    outcomes = {True: 0, False: 0}
    try:
        while min(outcomes.values()) < 100:
            try:
                os.close(pathpolicy.open_path(str(name), "write", os.O_WRONLY | os.O_TRUNC))
                outcomes[True] += 1
            except OSError:
                outcomes[False] += 1
    finally:
        done.set()
        thread.join()
    assert secret.read_text() == "secret"


@pytest.mark.parametrize(
    ("passwd", "group", "gid", "has_acl", "is_private"),
    [
        (PASSWD, GROUP, USER, False, True),
        (PASSWD, f"alice:x:{USER}:alice", USER, False, True),
        (PASSWD, GROUP, USER, True, False),
        (PASSWD, GROUP, TEAM, False, False),
        (PASSWD, GROUP, 0, False, False),
        (PASSWD, f"alice:x:{USER}:bob\n", USER, False, False),
        (PASSWD, f"users:x:{USER}:\n", USER, False, False),
        (f"{PASSWD}eve:x:9:{USER}::/:\n", GROUP, USER, False, False),
        (f"{PASSWD}#eve:x:9:{USER}::/:\n", GROUP, USER, False, True),
    ],
)
def test_private_group_counts_as_its_user(tree, passwd, group, gid, has_acl, is_private):
    (tree.path / "etc/passwd").write_text(passwd)
    (tree.path / "etc/group").write_text(group)
    file = tree.add("home/file", USER, gid, 0o664)
    if has_acl:
        set_acl(file, 0o664, 2, OTHER, 6)
    script = f"""
import os, subprocess
from {safepath.__name__} import has_other_writers
for name in ("passwd", "group"):
    subprocess.run(["mount", "--bind", f"{tree.path}/etc/{{name}}", f"/etc/{{name}}"], check=True)
fd = os.open("{file}", os.O_PATH)
print(has_other_writers(fd, os.fstat(fd)))
"""
    output = subprocess.check_output(["unshare", "-m", sys.executable, "-c", script], text=True)
    assert output.strip() == str(not is_private)


@pytest.mark.parametrize(
    ("passwd", "members", "is_member"),
    [(f"#alice:x:{USER}:{TEAM}::/:\n{PASSWD}", "bob", False), (PASSWD, "bob, alice", True)],
)
def test_memberships_are_read_as_by_glibc(tree, passwd, members, is_member):
    (tree.path / "etc/passwd").write_text(passwd)
    (tree.path / "etc/group").write_text(f"team:x:{TEAM}:{members}\n")
    tree.add("shared", 0, TEAM, 0o660)
    tree.link("home/link", "/shared")
    assert bool(tree.refusal("/home/link", "write")) != is_member


def test_inaccessible_link_in_a_sticky_directory_of_an_image_blames_no_user(tree):
    tree.add("tmp/", mode=0o1777)
    tree.link("tmp/link", "../vault/file")

    def act():
        os.chroot(tree.path)
        os.setresuid(OTHER, OTHER, OTHER)
        try:
            ResolvedPath("/tmp/link", "replace", exposed=b"", is_image=True)
        except OSError as error:
            return error.errno
        return 0

    assert in_child(act) == EACCES


def test_link_of_root_in_a_directory_that_an_acl_opens(tree):
    set_acl(tree.add("shared/"), 0o755, 2, USER, 7)
    tree.link("shared/moved", "/vault/file", 0)
    assert tree.refusal("/shared/moved", "write")


@pytest.mark.parametrize("path", ["/etc/passwd/", "/etc/link/", "/etc/slash"])
def test_trailing_slash_requires_a_directory(tree, path):
    tree.link("etc/link", "passwd", 0)
    tree.link("etc/slash", "passwd/", 0)
    with pytest.raises(NotADirectoryError):
        tree.refusal(path, "write")


def test_trailing_slash_neither_removes_nor_creates_a_file(tree):
    tree.link("link", "etc", 0)
    assert tree.refusal("/link/", "inspect") == tree.refusal("/link/", "enter") == ""
    with pytest.raises(NotADirectoryError):
        tree.refusal("/etc/passwd/", "entry")
    with pytest.raises(IsADirectoryError):
        pathpolicy.open_path(f"{tree.path}/new/", "write", os.O_WRONLY | os.O_CREAT, 0o600)


@pytest.mark.parametrize(("owner", "is_allowed"), [(OTHER, True), (0, False)])
def test_release_that_was_handed_over_in_a_directory_of_the_group(tree, owner, is_allowed):
    tree.add("app/", 0, TEAM, 0o2775)
    tree.add("app/release/", owner, mode=0o700)
    tree.link("app/current", "release")
    assert (tree.refusal("/app/current", "enter") == "") == is_allowed


@pytest.mark.parametrize(
    ("path", "target", "is_allowed"),
    [("link/file", "/home/shared/log", True), ("link", "/home/shared/log/file", False),
     ("link/file", "/private", False)],
)  # fmt: skip
def test_unprivileged_master_lets_a_link_choose_a_directory_of_its_owners_tree(
    tree, path, target, is_allowed
):
    for name in ("home/shared/", "home/shared/log/", "private/"):
        tree.add(name, OTHER, mode=0o700)
    tree.add("home/shared/log/file", OTHER)
    tree.link("home/link", target)
    root_fd = os.open(tree.path, os.O_PATH)
    tree.path = Path(f"/proc/self/fd/{root_fd}")  # the user cannot enter its parents
    try:
        refusal = in_child(lambda: tree.refusal(f"/home/{path}", "master-log"), uid=OTHER)
        assert (not refusal) == is_allowed
        assert tree.refusal(f"/home/{path}", "master-log")
    finally:
        os.close(root_fd)


@pytest.mark.parametrize(
    ("path", "use", "lack"),
    [("/etc", "replace", "replace"), ("/etc/new", "log", "create"), ("/etc/group", "log", "write"),
     ("/etc/group", "own", "own"), ("/vault/file", "read", "enter")],
)  # fmt: skip
def test_refusal_names_the_access_that_is_lacking(tree, path, use, lack):
    tree.link("home/link", path)
    assert f" {lack} " in tree.refusal("/home/link", use).partition(", who ")[2]
