"""Users, groups and programs of the running system."""

import os
import pwd
import tempfile

import pytest

from lowsuper.check.command import read_and_check
from lowsuper.check.conditions import StartConditions, require_output
from lowsuper.check.file_tree import FileTree, UnusableError
from lowsuper.check.jail import check_jail
from lowsuper.check.problems import check_settings
from lowsuper.check.programs import Launcher
from lowsuper.check.smart import (
    check_state_directory,
    describe_untrusted_writers,
    explain_rejection,
)
from lowsuper.core.base.errors import SpawnPlanError
from lowsuper.core.spec.values import ConfigOrigin
from lowsuper.process.plan import Environment, UserIdentity
from lowsuper.process.user import read_own_identity, resolve_identity
from tests.support.pure.config_world import load_text

ORIGIN = ConfigOrigin("a.ini", 3, "attach-daemon2", "cmd=x")
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs: root")


def refuse(user, group=None):
    with pytest.raises(SpawnPlanError) as caught:
        resolve_identity(user, group, ORIGIN, "web")
    return caught.value.problem


def test_identity_is_unchanged_without_user_or_group():
    assert resolve_identity(None, None, ORIGIN) is None


@needs_root
def test_user_name_sets_group_supplementary_groups_and_home():
    entry = pwd.getpwnam("nobody")
    identity = resolve_identity("nobody", None, ORIGIN)
    assert (identity.uid, identity.gid) == (entry.pw_uid, entry.pw_gid)
    assert set(identity.groups) == set(os.getgrouplist("nobody", entry.pw_gid))
    assert (identity.name, identity.home) == ("nobody", entry.pw_dir)


@needs_root
@pytest.mark.parametrize("group", [None, "7"])
def test_numeric_uid_sets_home_and_group_but_no_supplementary_groups(group):
    entry = pwd.getpwnam("nobody")
    identity = resolve_identity(str(entry.pw_uid), group, ORIGIN)
    gid = int(group or entry.pw_gid)
    assert identity == UserIdentity(entry.pw_uid, gid, (), "nobody", entry.pw_dir)


def test_invalid_user_and_invalid_group_are_both_reported():
    with pytest.raises(SpawnPlanError) as caught:
        resolve_identity("nosuchuser", "nosuchgroup", ORIGIN, "web")
    assert [(each.origin.key, each.origin.value) for each in caught.value.problems] == [
        ("uid", "nosuchuser"),
        ("gid", "nosuchgroup"),
    ]


@needs_root
def test_numeric_uid_without_a_passwd_entry_needs_a_group():
    assert "set gid as well" in refuse("4000000001").advice
    identity = resolve_identity("4000000001", "4000000002", ORIGIN)
    assert (identity.uid, identity.gid, identity.groups) == (4000000001, 4000000002, ())


@needs_root
def test_group_alone_keeps_the_user():
    identity = resolve_identity(None, "4000000002", ORIGIN, add_groups=("7",))
    assert (identity.uid, identity.gid, identity.groups) == (0, 4000000002, (7,))


@pytest.mark.parametrize(
    ("user", "group", "key", "advice"),
    [
        ("nobodyy", None, "uid", "did you mean nobody?"),
        (None, "roott", "gid", "did you mean root?"),
        ("no\0body", None, "uid", ""),
    ],
)
def test_unknown_name_is_refused_with_its_location(user, group, key, advice):
    problem = refuse(user, group)
    assert problem.origin == ConfigOrigin("a.ini", 3, key, user or group)
    assert problem.daemon == "web"
    assert "unknown" in problem.reason
    assert advice in problem.advice


@pytest.mark.parametrize("number", ["4294967295", "99999999999"])
def test_id_beyond_kernel_limits_is_refused(number):
    assert "must be at most 4294967294" in refuse(number, number).reason


def test_other_user_is_refused_without_root(not_root):
    not_root()
    assert "as root" in refuse("0", "0").advice
    own = read_own_identity()
    assert resolve_identity(str(own.uid), str(own.gid), ORIGIN) is None


def explain(function, *arguments, **keywords):
    try:
        function(*arguments, **keywords)
    except UnusableError as error:
        return error.reason
    return ""


def judge(program, user=None, directory="/", path=os.defpath, **keywords):
    launcher = Launcher(FileTree(), directory, user, Environment({"PATH": path}))
    return explain(launcher.check, program, **keywords)


@pytest.fixture
def make(tmp_path):
    def _make(name, text, mode=0o755):
        path = tmp_path / name
        path.write_bytes(text)
        path.chmod(mode)
        return str(path)

    return _make


def test_program_is_examined_once_for_each_layout(make, tmp_path):
    program = make("program", b"#!/bin/sh\n")
    files = FileTree()
    Launcher(files.copy(), "/", None, None).check(program)
    os.unlink(program)
    assert not explain(Launcher(files.copy(), "/", None, None).check, program)
    files.provide(f"{tmp_path}/new")
    assert "does not exist" in explain(Launcher(files, "/", None, None).check, program)


@pytest.mark.parametrize(
    ("text", "mode", "reason"),
    [
        (b"#!/bin/sh\n", 0o755, ""),
        (b"\x7fELF", 0o755, ""),
        (b"#!/bin/sh\n", 0o644, "not executable"),
        (b"echo hi\n", 0o755, "neither an ELF executable nor a script with a #! line"),
        (b"", 0o755, "neither an ELF executable nor a script with a #! line"),
        (b"#!/nope/python\n", 0o755, "/nope/python does not exist"),
        (b"#! \n", 0o755, "missing interpreter after #!"),
        (b"#!/bin/sh\r\n", 0o755, "carriage return"),
        (b"#!/bin/sh -e\r\n", 0o755, "carriage return"),
        (b"#!/nope/perl\r\n", 0o755, "carriage return"),
        (b"#!/nope/perl -w\r\n", 0o755, "/nope/perl does not exist"),
        (b"#!/bin/sh\0\0\0", 0o755, ""),
        (b"#!/usr/bin/env nope-lang\n", 0o755, "nope-lang not found in PATH"),
        (b"#!/usr/bin/env sh\n", 0o755, ""),
        (b"#!/usr/bin/env -S sh -e\n", 0o755, ""),
    ],
)
def test_program_is_validated_by_mode_and_first_line(make, text, mode, reason):
    judged = judge(make("x", text, mode))
    assert reason in judged
    assert bool(reason) == bool(judged)


@pytest.mark.parametrize(
    ("program", "advice"),
    [
        ("/bin/sh -e", "quotes"),
        ("sh bin/serve", "quotes"),
        ("/bin/sh\xa0-e", "no-break space"),
        ("/nope/My App/serve", ""),
        ("/bin /serve", ""),
        ("My App/serve", ""),
        ("/nope/serve", ""),
    ],
)
def test_only_a_program_with_arguments_is_taken_for_a_quoted_command(program, advice):
    launcher = Launcher(FileTree(), "/", None, Environment({"PATH": os.defpath}))
    with pytest.raises(UnusableError) as caught:
        launcher.check(program)
    assert advice in caught.value.advice
    assert bool(advice) == bool(caught.value.advice)


def test_shell_treats_a_file_without_an_interpreter_line_as_a_script(make):
    assert judge(make("x", b"echo hi\n"), by_shell=True) == ""


@needs_root
def test_program_is_checked_as_the_daemons_user(make, tmp_path):
    nobody = resolve_identity("nobody", None, ORIGIN)
    tmp_path.chmod(0o755)
    path = make("x", b"#!/bin/sh\n", 0o700)
    assert "not executable by user nobody" in judge("./x", nobody, str(tmp_path))
    os.chmod(path, 0o711)
    assert "not readable" in judge("./x", nobody, str(tmp_path))
    os.chmod(path, 0o755)
    assert judge("./x", nobody, str(tmp_path)) == ""  # even if a parent is closed
    tmp_path.chmod(0o700)
    assert f"cannot access directory {tmp_path}" in judge("./x", nobody, str(tmp_path))
    assert (os.geteuid(), os.getegid()) == (0, 0)


# Pidfiles.


def test_untrusted_pidfile_is_reported(make, tmp_path):
    assert explain_rejection(f"{tmp_path}/nope") == ""
    path = make("x.pid", b"1\n", 0o644)
    assert explain_rejection(path) == ""
    os.symlink("x.pid", tmp_path / "link")
    assert explain_rejection(f"{tmp_path}/link") == "the pidfile is a symbolic link"
    os.mkfifo(tmp_path / "fifo")
    assert explain_rejection(f"{tmp_path}/fifo") == "the pidfile is not a regular file"
    os.link(path, tmp_path / "other")
    assert explain_rejection(path) == "the pidfile has multiple hard links"


WWW = UserIdentity(4000000001, 4000000002, (4000000003,), "www")


@needs_root
@pytest.mark.parametrize(
    ("owner", "mode", "is_allowed"),
    [
        ((0, 0), 0o755, False),
        ((0, 0), 0o777, True),
        ((0, 0), 0o776, False),
        ((4000000001, 0), 0o700, True),
        ((4000000001, 0), 0o077, False),
        ((0, 4000000002), 0o730, True),
        ((0, 4000000003), 0o730, True),
        ((0, 4000000003), 0o707, False),
    ],
)
def test_directory_write_permission(open_directory, owner, mode, is_allowed):
    os.chmod(open_directory, mode)
    os.chown(open_directory, *owner)
    path = f"{open_directory}/x.pid"
    assert (explain(require_output, FileTree(), path, WWW) == "") == is_allowed
    assert explain(require_output, FileTree(), path, None) == ""


@needs_root
@pytest.mark.parametrize(
    ("owner", "mode", "writers"),
    [
        ((0, 0), 0o755, ""),
        ((0, 0), 0o775, ""),
        ((0, 0), 0o1777, ""),
        ((0, 0), 0o777, "any user can write to"),
        ((0, 7), 0o775, "gid 7 can write to"),
        ((0, 7), 0o1775, ""),
        ((0, 4000000002), 0o775, ""),
        ((4000000001, 0), 0o755, ""),
        ((7, 0), 0o755, "uid 7 can write to"),
        ((7, 0), 0o1777, "uid 7 can write to"),
    ],
)
def test_replaceable_file_is_reported(open_directory, owner, mode, writers):
    os.chmod(open_directory, mode)
    os.chown(open_directory, *owner)
    assert describe_untrusted_writers(open_directory, WWW) == writers


@needs_root
@pytest.mark.parametrize(
    ("owner", "mode", "holds", "reason"),
    [
        (0, 0o700, "", ""),
        (0, 0o755, "x.record", ""),
        (0, 0o775, "", "directory is writable by other users"),
        (0, 0o1777, "", "directory is writable by other users"),
        (7, 0o700, "", "directory is owned by uid 7"),
    ],
)
def test_directory_for_records(open_directory, owner, mode, holds, reason):
    path = f"{open_directory}/state"
    os.mkdir(path)
    os.chmod(path, mode)
    os.chown(path, owner, owner)
    if holds:
        os.mkdir(f"{path}/{holds}")
    assert explain(check_state_directory, path, os.geteuid()) == reason
    assert explain(check_state_directory, f"{path}/", os.geteuid()) == reason
    # An empty root-owned directory is chowned to the user that the master switches to.
    for_www = f"directory is owned by uid {owner}" if holds else reason
    assert explain(check_state_directory, path, WWW.uid) == for_www


@needs_root
def test_state_directory_that_does_not_exist_yet(open_directory, not_root):
    assert explain(check_state_directory, f"{open_directory}/a/b/c", os.geteuid()) == ""
    assert explain(check_state_directory, "/lowsuper-none/a", os.geteuid()) == ""
    os.symlink("/run", f"{open_directory}/link")
    assert (
        explain(check_state_directory, f"{open_directory}/link", os.geteuid()) == "not a directory"
    )
    os.mkdir(f"{open_directory}/shared")
    os.chmod(f"{open_directory}/shared", 0o777)
    reason = explain(check_state_directory, f"{open_directory}/shared/a", os.geteuid())
    assert reason == f"unsafe path: {open_directory}/shared is writable by users other than uid 0"
    os.mkdir(f"{open_directory}/own")
    os.chown(f"{open_directory}/own", WWW.uid, WWW.gid)
    assert explain(check_state_directory, f"{open_directory}/own/a", WWW.uid) == ""
    not_root()
    uid = os.geteuid()
    reason = explain(check_state_directory, "/lowsuper-none/a", os.geteuid())
    assert reason == f"cannot create the directory: user {uid} cannot write to /"


@pytest.fixture
def open_directory():
    """Provide a directory that all users can access."""
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        os.chmod(path, 0o755)
        yield path
        os.chown(path, os.geteuid(), os.getegid())


def test_directory_is_not_a_program(tmp_path):
    assert "is a directory" in judge(str(tmp_path))


def test_program_is_found_in_path(make, tmp_path):
    make("plain", b"", 0o644)
    make("tool", b"#!/bin/sh\n")
    path = f"/nope:{tmp_path}"
    assert judge("tool", path=path) == judge("./tool", directory=str(tmp_path)) == ""
    assert "not executable" in judge("plain", path=path)
    assert "not found" in judge("nope", path=path)


@pytest.mark.parametrize("lines", ["logto = logs/new/out.log\n{}", "{}log = logs/new/out.log"])
def test_log_directory_may_appear_during_the_check(tmp_path, monkeypatch, lines):
    find_created = StartConditions.find_created

    def let_the_master_win(*arguments):
        first = find_created(*arguments)
        (tmp_path / "logs").mkdir(exist_ok=True)
        return first

    monkeypatch.setattr(StartConditions, "find_created", let_the_master_win)
    text = "[lowsuper]\nedition = 2\n" + lines.format("[daemon:web]\ncommand = sleep 1000\n")
    (tmp_path / "a.ini").write_text(text)
    _, problems = read_and_check([f"{tmp_path}/a.ini"], runs_commands=False)
    assert (list(problems), (tmp_path / "logs").is_dir()) == ([], True)


@pytest.mark.parametrize("log", ["logs/out", "link/logs/out"])
def test_log_that_is_a_directory_or_below_a_dangling_link_is_an_error(tmp_path, log):
    (tmp_path / "logs/out").mkdir(parents=True)
    (tmp_path / "link").symlink_to("missing/directory")
    text = f"[lowsuper]\nedition = 2\n[daemon:web]\ncommand = sleep 1000\nlog = {log}\n"
    (tmp_path / "a.ini").write_text(text)
    _, problems = read_and_check([f"{tmp_path}/a.ini"], runs_commands=False)
    assert [(each.origin.key, each.is_error) for each in problems] == [("log", True)]


def find_problems(directory, options="", keys=""):
    """Return the problems of a configuration with one daemon."""
    text = f"[lowsuper]\nedition = 2\n{options}\n[daemon:web]\ncommand = sleep 1000\n{keys}\n"
    with open(f"{directory}/a.ini", "w") as file:
        file.write(text)
    return read_and_check([f"{directory}/a.ini"], runs_commands=False)[1]


def test_path_in_a_jail_may_begin_with_two_slashes(tmp_path):
    (tmp_path / "root/logs").mkdir(parents=True)
    problems = find_problems(tmp_path, f"namespace = {tmp_path}/root", "log = //logs/out")
    assert "log" not in {each.origin.key for each in problems}


def test_state_directory_without_a_parent_is_judged():
    assert "absolute" in explain(check_state_directory, "relative", os.geteuid())
    assert isinstance(explain(check_state_directory, "/", os.geteuid()), str)


def test_hook_is_checked_in_the_directory_that_it_runs_in(make, tmp_path):
    make("tool", b"#!/bin/sh\n")
    (tmp_path / "sub").mkdir()
    run, enter = "hook-as-user = exec:./tool\n", "hook-as-user = cd:sub\n"
    assert not find_problems(tmp_path, run + enter)
    assert [each.is_error for each in find_problems(tmp_path, enter + run)] == [True]


@pytest.mark.parametrize(
    ("first", "errors"), [("print:x", [True]), ("exec:true", [False]), ("mkdirs:sub", [])]
)
def test_hook_needs_the_directory_that_it_enters(tmp_path, first, errors):
    problems = find_problems(tmp_path, f"hook-as-user = {first}\nhook-as-user = cd:sub")
    assert [each.is_error for each in problems] == errors


@pytest.mark.parametrize("is_master", [False, True])
def test_new_socket_needs_a_writable_directory(not_root, is_master):
    spec = load_text("[daemon:web]\ncommand = sleep 1000\nlisten = /lowsuper-none.sock")
    conditions = StartConditions(spec, FileTree(), "/", Environment({}), ())
    conditions.is_master = is_master
    check_settings(conditions, spec.daemons[0])  # loads the modules while they are readable
    not_root()
    problems = check_settings(conditions, spec.daemons[0])
    assert [each.is_error for each in problems] == [is_master]


@needs_root
def test_jail_root_in_a_private_directory_is_not_checked(open_directory, not_root):
    os.makedirs(f"{open_directory}/private/root")
    os.chmod(f"{open_directory}/private", 0o700)
    spec = load_text(f"[lowsuper]\nnamespace = {open_directory}/private/root\nattach-daemon = a")
    check_jail(spec, "/", bool)  # loads the modules while they are readable
    not_root()
    problems = [each for each in check_jail(spec, "/", bool) if each.origin.key == "namespace"]
    assert [each.is_error for each in problems] == [False]


@pytest.mark.parametrize("key", ["pidfile", "pidfile2", "master-fifo"])
def test_later_hook_does_not_move_a_file_of_the_master(tmp_path, key):
    (tmp_path / "sub").mkdir()
    assert not find_problems(tmp_path, f"{key} = sub/file\nhook-as-user = cd:sub")


def test_directory_that_is_a_loop_of_links_is_an_error(tmp_path):
    (tmp_path / "loop").symlink_to("loop")
    problems = find_problems(tmp_path, "chdir = loop", "pre_start = +true")
    assert "chdir" in {each.origin.key for each in problems if each.is_error}


@needs_root
def test_closed_directory_in_path_leaves_a_program_unchecked(open_directory, not_root, monkeypatch):
    closed = f"{open_directory}/bin"
    os.mkdir(closed, 0o700)
    launcher = Launcher(FileTree(), "/", None, Environment({"PATH": closed}))
    not_root()
    with pytest.raises(PermissionError):
        launcher.check("tool")
    monkeypatch.setenv("PATH", closed)
    with pytest.raises(UnusableError):
        launcher.check("tool")
