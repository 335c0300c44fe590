"""Users and groups that are added to a running jail, or deleted from it."""

from __future__ import annotations

import json
import os

import pytest

from tests.support.jails import make_root
from tests.support.masters import needs_root

pytestmark = needs_root

APP = "[daemon:app]\ncommand = sleep 1000\nuid = web\n"
JOB = "[daemon:job]\ncommand = sleep 1000\nuid = bob\n"


@pytest.fixture
def root(tmp_path):
    root = make_root(tmp_path / "root")
    for path in (root, root / "etc"):
        path.chmod(0o755)
    for name in ("passwd", "group"):
        (root / "etc" / name).chmod(0o644)
    return root


def append(path, text):
    with path.open("a") as file:
        file.write(text)


def add_bob(root):
    append(root / "etc/passwd", "bob:x:1001:1002::/tmp:/bin/sh\n")
    append(root / "etc/group", "bob:x:1002:\nstaff:x:50:bob\n")


def read_ids(masters, *arguments):
    """Return the uid and the groups of a command that `exec` runs."""
    done = masters.run("exec", *arguments, "--", "sh", "-c", "id -u; id -G")
    assert done.returncode == 0, done.stderr
    uid, *groups = map(int, done.stdout.split())
    return uid, set(groups)


def test_apply_starts_a_daemon_as_a_new_user(masters, root):
    master = masters.start(f"namespace = {root}\n{APP}")
    add_bob(root)
    masters.write(f"namespace = {root}\n{APP}{JOB}")
    done = masters.run("apply")
    assert done.returncode == 0, done.stderr
    assert read_ids(masters, "job") == (1001, {1002, 50})
    assert not master.has_event("DaemonStopping", name="app")


def test_diff_accepts_a_new_user_for_a_running_daemon(masters, root):
    masters.start(f"namespace = {root}\n{APP}")
    add_bob(root)
    masters.write(f"namespace = {root}\n{APP.replace('web', 'bob')}")
    done = masters.run("diff", "--json")
    changes = json.loads(done.stdout)["changes"]
    assert "app" in changes["changed"]
    assert "problems" not in changes


def test_deleted_user_keeps_its_ids_when_a_new_one_is_learned(masters, root):
    masters.start(f"namespace = {root}\nexec-pre-jail = true\n{APP}")
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\nlogs:x:77:\n")
    add_bob(root)
    assert read_ids(masters, "--user", "bob", "app")[0] == 1001
    masters.write(f"namespace = {root}\nexec-pre-jail = true\n{APP}{JOB}")
    for arguments in (("apply",), ("restart", "app")):
        done = masters.run(*arguments)
        assert done.returncode == 0, done.stderr
    assert read_ids(masters, "app") == (1234, {1235, 77})


def test_deleted_group_is_gone_from_the_next_run_after_an_unrelated_apply(masters, root):
    master = masters.start(f"namespace = {root}\n{APP}")
    assert read_ids(masters, "app") == (1234, {1235, 77})
    (root / "etc/group").write_text("root:x:0:\nweb:x:1235:\n")
    add_bob(root)
    masters.write(f"namespace = {root}\n{APP}{JOB}")
    done = masters.run("apply")
    assert done.returncode == 0, done.stderr
    master.wait_started("job")
    assert not master.has_event("DaemonStopping", name="app")
    assert masters.run("restart", "app").returncode == 0
    assert read_ids(masters, "app") == (1234, {1235})


def share_through_link(root):
    (root / "tmp").chmod(0o777)
    (root / "etc/passwd").rename(root / "tmp/passwd")
    (root / "etc/passwd").symlink_to("../tmp/passwd")


WEAKNESSES = {
    "writable passwd": lambda root: (root / "etc/passwd").chmod(0o664),
    "foreign group file": lambda root: os.chown(root / "etc/group", 1234, 0),
    "writable directory": lambda root: (root / "etc").chmod(0o775),
    "link to a shared directory": share_through_link,
}


@pytest.mark.parametrize("weakness", WEAKNESSES)
def test_files_that_others_can_modify_are_not_read_again(masters, root, weakness):
    WEAKNESSES[weakness](root)
    masters.start(f"namespace = {root}\n[daemon:app]\ncommand = sleep 1000\n")
    path = root / "etc/passwd"
    path.write_text(path.read_text().replace(":1234:", ":0:"))
    assert read_ids(masters, "--user", "web", "app")[0] == 1234
