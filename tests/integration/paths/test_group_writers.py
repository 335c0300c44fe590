"""Inputs of root's configuration that a group can write, above all a user's private group."""

from __future__ import annotations

import os
import pwd
import struct

import pytest

from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import ConfigError
from lowsuper.linux import passwd
from tests.support.masters import needs_root

pytestmark = needs_root

DEPLOYER = pwd.getpwnam("bin").pw_uid  # has a private group with the same number
COLLEAGUE = pwd.getpwnam("daemon").pw_uid  # likewise
WEB = 54321
IN_GROUP = f"uid = {WEB}\ngid = {DEPLOYER}"
APART = f"uid = {WEB}\ngid = {WEB}"


@pytest.fixture
def project(tmp_path):
    def create(keys, options="dotenv = .env", writable=".env"):
        text = f"[lowsuper]\nedition = 2\n{options}\n[daemon:web]\ncommand = sleep 1000\n{keys}\n"
        (tmp_path / "dir").mkdir(exist_ok=True)
        for name in ("a.ini", ".env", ".env.local", "dir/A"):
            (tmp_path / name).write_text(text if name == "a.ini" else "A=1")
            os.chown(tmp_path / name, DEPLOYER, DEPLOYER)
            (tmp_path / name).chmod(0o664 if name == writable else 0o644)
        os.chown(tmp_path, DEPLOYER, DEPLOYER)
        return [f"{tmp_path}/a.ini"]

    return create


def set_acl(path, uid, permissions, group=6, others=0):
    entries = ((1, 6, 0), (2, permissions, uid), (4, group, 0), (16, 6, 0), (32, others, 0))
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *each) for each in entries)
    os.setxattr(path, "system.posix_acl_access", acl)


def find_error(arguments, **keywords):
    with pytest.raises(ConfigError) as caught:
        load_config(arguments, {}, **keywords)
    (problem,) = caught.value.problems
    assert problem.origin.line == 3
    return f"{problem.reason}; {problem.advice}"


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ("", "a.ini"),
        ("dotenv = .env", ".env"),
        ("include-env = .env", ".env"),
        ("env = B=@(.env)", ".env"),
        ("envdir = dir", "dir/A"),
    ],
)
def test_daemon_in_the_group_of_an_input_gets_one_warning(project, tmp_path, options, name):
    arguments = project(f"{IN_GROUP}\nreplicas = 2", options, name)
    (warning,) = load_config(arguments, {}).notices
    assert (warning.daemon, warning.is_error) == ("web", False)
    assert name in warning.reason
    assert "chmod g-w" in warning.advice
    assert load_config(arguments, {}, is_quiet=True).notices == ()
    (tmp_path / name).chmod(0o644)
    assert load_config(arguments, {}).notices == ()


@pytest.mark.parametrize(
    "options", [IN_GROUP, f"{IN_GROUP}\nmaster-as-root = true", f"{APART}\nadd-gid = {DEPLOYER}"]
)
def test_groups_from_the_masters_options_count(project, options):
    assert len(load_config(project("", f"dotenv = .env\n{options}"), {}).notices) == 1


def test_supplementary_group_counts(project, monkeypatch):
    monkeypatch.setattr(passwd, "list_groups_of", lambda _, gid: [gid, DEPLOYER])
    assert len(load_config(project("uid = nobody", "", "a.ini"), {}).notices) == 1


@pytest.mark.parametrize(
    "layout",
    [
        (APART,),
        (f"uid = {DEPLOYER}",),
        (f"gid = {DEPLOYER}",),
        (f"{IN_GROUP}\nenv = B=@(.env)", ""),
        (IN_GROUP, "dotenv = .env", ".env.local"),
    ],
    ids=["other group", "owner", "root", "own value", "no input"],
)
def test_daemon_that_gains_nothing_gets_no_warning(project, layout):
    assert load_config(project(*layout), {}, is_check=True).notices == ()


def test_warning_stops_neither_a_strict_check_nor_a_start(masters, project):
    arguments = project(IN_GROUP)
    for command in (("check", "--strict", *arguments), ("run", *arguments, "--", "true")):
        done = masters.run(*command)
        assert done.returncode == 0, done.stderr
        assert "chmod g-w" in done.stdout + done.stderr
    done = masters.run("run", "-q", *arguments, "--", "true")
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@pytest.mark.parametrize("permissions", [4, 6], ids=["reader", "second deployer"])
@pytest.mark.parametrize("is_quiet", [False, True])
def test_private_group_in_an_acl_is_refused_only_if_a_daemon_has_it(
    project, tmp_path, permissions, is_quiet
):
    def prepare(keys, group=6):
        arguments = project(keys)
        set_acl(tmp_path / "a.ini", COLLEAGUE, permissions, group=4)
        set_acl(tmp_path / ".env", COLLEAGUE, permissions, group)
        return arguments

    assert load_config(prepare(APART), {}).notices == ()
    assert "setfacl -m g::r " in find_error(prepare(IN_GROUP), is_quiet=is_quiet)
    assert load_config(prepare(IN_GROUP, group=4), {}).notices == ()


def test_group_in_the_acl_of_both_files_gets_only_warnings(project, tmp_path):
    arguments = project(IN_GROUP)
    for name in ("a.ini", ".env"):
        set_acl(tmp_path / name, COLLEAGUE, 6)
    assert ["setfacl -m g::r " in x.advice for x in load_config(arguments, {}).notices] == [
        True
    ] * 2


def test_entry_for_the_daemons_user_overrides_its_group(project, tmp_path):
    arguments = project(IN_GROUP)
    set_acl(tmp_path / ".env", WEB, 4)
    assert load_config(arguments, {}).notices == ()


@pytest.mark.parametrize(
    ("gid", "acl", "remedy"),
    [
        (DEPLOYER, (WEB, 6), f"setfacl -m u:{WEB}:r "),
        (WEB, (COLLEAGUE, 4), "setfacl -m g::r "),
        (COLLEAGUE, (WEB, 4), "setfacl -m g::r "),
        (0, (WEB, 6), f"setfacl -m u:{WEB}:r,g::r "),
        (DEPLOYER, (WEB, 4, 6, 6), "chmod o-w "),
    ],
)
def test_remedy_for_an_acl_touches_only_the_further_writers(project, tmp_path, gid, acl, remedy):
    arguments = project(APART)
    os.chown(tmp_path / ".env", DEPLOYER, gid)
    set_acl(tmp_path / ".env", *acl)
    assert remedy in find_error(arguments)
