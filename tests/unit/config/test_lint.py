"""The warnings that only `lowsuper check` shows, and those about the syntax of .env files."""

from __future__ import annotations

import pytest

from lowsuper.config.advice.diagnostics import format_problem
from tests.support.pure.config_world import CWD, MAIN, FakeEnvironment

HEAD = "[lowsuper]\nedition = 2\n"
WEB = "[daemon:web]\ncommand = web\n"
DOTENV = f"{HEAD}dotenv = -.env\n"


def load(text, files=None, command="check", environ=None):
    files = {MAIN: text} | {f"{CWD}/{name}": each for name, each in (files or {}).items()}
    world = FakeEnvironment(
        files, environ, facts=dict.fromkeys(("reload", "quiet"), "01"[command == "apply"])
    )
    return world.load("main.ini", is_check=command == "check")


def list_warnings(*arguments, **keywords):
    notices = load(*arguments, **keywords).notices
    assert not any(each.is_error or "hush" in format_problem(each) for each in notices)
    return [(each.origin.file.removeprefix(f"{CWD}/"), each.origin.line) for each in notices]


@pytest.mark.parametrize(
    ("line", "value", "commands"),
    [
        ("A= # hush", "# hush", ("check", "run")),
        ("A=hush\t# x", "hush\t# x", ("check", "run")),
        ("A=`hush`", "`hush`", ("check", "run")),
        ("A=hush$$1", "hush$1", ("check",)),
        ('A="hush$$1"', "hush$1", ("check",)),
        ("A='hush$$1'", "hush$$1", ()),
        ("A=#fff", "#fff", ()),
        ("A='' # none", "", ()),
        ("A=1 # costs $$", "1", ()),
        (r'A="\$${B:-1}"', "$1", ()),
        ("A=old$$\nA=new", "new", ()),
    ],
)
@pytest.mark.parametrize("command", ["check", "run", "apply"])
def test_value_that_libraries_read_differently_is_kept(line, value, commands, command):
    arguments = (DOTENV + WEB, {".env": line}, command)
    assert [each.value for each in load(*arguments).dotenv] == [value]
    assert list_warnings(*arguments) == ([(".env", 1)] if command in commands else [])


def test_line_that_no_daemon_inherits_causes_no_warning():
    files = {".env": "A= # hush\nB=hush$$1"}
    assert list_warnings(f"{HEAD}include-env = .env\n{WEB}", files) == []
    assert list_warnings(DOTENV + WEB, files, environ={"A": "1", "B": "2"}) == []


@pytest.mark.parametrize(
    ("value", "command", "is_reported"),
    [
        ("-.env, -.env.local", "run", True),
        ("-.env, -.env.local", "apply", False),
        ("-my files/.env", "check", False),
    ],
)
def test_optional_path_that_lists_several_files(value, command, is_reported):
    assert bool(list_warnings(f"{HEAD}dotenv = {value}\n{WEB}", {}, command)) == is_reported


LAYERS = {".env": "A=hush", ".env.local": "A=hush2", ".env.testing": "A=hush3"}


def test_only_check_names_a_local_file_that_loses():
    assert list_warnings(DOTENV + WEB, LAYERS) == [(".env.local", 0)]
    assert list_warnings(DOTENV + WEB, LAYERS, "run") == []


@pytest.mark.parametrize(
    "text",
    [
        f"{DOTENV}dotenv = -.env.local\n{WEB}",
        f"{DOTENV}dotenv = -.env.testing\n{WEB}",
        f"{DOTENV}env = A=chosen\n{WEB}",
        f"{DOTENV}{WEB}envfile = -.env.local\n",
        f"{HEAD}include-env = .env\n{WEB}",
    ],
)
def test_local_file_that_is_provided_for_causes_no_warning(text):
    assert list_warnings(text, LAYERS) == []


@pytest.mark.parametrize("local", ["A=hush", "B=1", "not a definition!"])
def test_local_file_without_another_value_causes_no_warning(local):
    assert list_warnings(DOTENV + WEB, LAYERS | {".env.local": local}) == []


@pytest.mark.parametrize("key", ["ready", "health"])
@pytest.mark.parametrize("header", ["[daemon:web]", "[daemon:*]"])
def test_only_check_names_a_probe_that_replaces_another_in_edition_1(key, header):
    probes = f"{key} = exec:a\n; if\nuid = 1\n{key} = exec:hush\n"
    text = f"[uwsgi]\n{WEB}replicas = 2\n{header}\n{probes}"
    assert list_warnings(text) == [("main.ini", 9)]
    assert list_warnings(text, {}, "run") == []


@pytest.mark.parametrize(
    "lines",
    [
        "health = exec:a",
        "ready = exec:b",
        "[daemon:web]\nhealth = exec:b",
        "[daemon:*]\nhealth = exec:b",
        "if-uid = 0\nhealth = exec:b\nendif =",
        "for = b c\nhealth = exec:%(_)\nendfor =",
        "[lowsuper]\ninclude = other.ini",
    ],
)
def test_probe_that_is_overridden_on_purpose_causes_no_warning(lines):
    other = {"other.ini": "\n" * 9 + "[daemon:web]\nhealth = exec:b\n"}
    assert list_warnings(f"{HEAD}{WEB}health = exec:a\n{lines}\n", other) == []


@pytest.mark.parametrize("command", ["su -s /bin/sh app -c web", "runuser -u app -- web"])
def test_command_that_switches_its_user_causes_no_warning(command):
    assert list_warnings(f"{HEAD}[daemon:web]\ncommand = {command}\n") == []
