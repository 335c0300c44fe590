"""Warnings about variables that do not come from where they appear to."""

from __future__ import annotations

import tracemalloc
from contextlib import suppress

import pytest

from lowsuper.check.command import read_and_check
from lowsuper.config.advice.diagnostics import format_problem
from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import ConfigError
from tests.support.pure.config_world import CWD, load_text, problems_of

DOTENV = f"{CWD}/.env"
HEAD = "[lowsuper]\nedition = 2\ninclude-env = .env\n"
WEB = "[daemon:web]\ncommand = web"
ENVFILE = "envfile = .env\nenvfile_syntax = compose"


def messages(lines, dotenv="PORT=8123\nKEY=hunter2", **environ):
    files = {DOTENV: dotenv, f"{CWD}/other": "OTHER=1"}
    found = problems_of(f"{HEAD}{lines}\n", files, environ=environ)
    texts = [format_problem(each) for each in found]
    assert not any(value in text for text in texts for value in ("8123", "9000", "hunter2"))
    return texts


@pytest.mark.parametrize(
    ("dotenv", "environ", "lines"),
    [
        ("A='1\n2'\nV=hunter2$x9abc", {}, [3]),
        ('V="hunter2${x9abc}"', {}, [1]),
        ("A=hunter2$x9abc\nB=$A\nA=1\nV=$B", {}, [1]),
        ("V=$x9abc\nV=$V$x9abc", {}, [1, 2]),
        ("A=hunter2$x9abc\nV=1", {}, []),
        ("V=$x9abc\nV=1", {}, []),
        ("V=$x9abc", {"V": "1"}, []),
        ("A=$x9abc\nV=$A", {"A": "1"}, []),
        ("V=$x9abc", {"x9abc": ""}, []),
        ("V='$x9abc'", {}, []),
        ("V=${x9abc:-}$$x9abc", {}, []),
    ],
)
def test_unset_reference_is_located_if_its_value_is_used(dotenv, environ, lines):
    found = messages(f"{WEB} $(V)", dotenv, **environ)
    assert [each.split(": ")[0] for each in found] == [f"{DOTENV}:{line}" for line in lines]
    assert "x9abc" not in str(found)


@pytest.mark.parametrize(
    "lines",
    [
        f"{WEB} $(KEY) ${{PORT}}",
        f"{WEB} $PORT\nenvfile = other\nreplicas = 2",
        f"{WEB}\npre_start = env PORT=${{PORT:-1}} prepare",
        f"{WEB}\nhealth = exec:ping $PORT",
        "attach-daemon = web $PORT",
    ],
)
def test_command_is_advised_to_use_envfile(lines):
    (warning,) = messages(lines)
    assert "envfile" in warning
    assert "$(PORT)" not in warning


@pytest.mark.parametrize(
    "lines",
    [
        f"{WEB}\nenv = V=${{PORT:-1}}",
        f"{WEB}\nenv = PORT=${{PORT:-1}}",
        f"{WEB}\nimage = docker://web\nenv = V=${{PORT:-1}}",
        f"{WEB}\nenv_expand = V=${{PORT}}",
        f"{WEB}\nready = tcp:${{PORT}}\n{ENVFILE}",
        f"{WEB}\nready = unix:/run/${{PORT}}\n{ENVFILE}",
        f"{WEB}\nchdir = /srv/${{PORT}}",
        f"env = V=${{PORT:-1}}\n{WEB}",
        f"exec-as-user = echo $PORT\n{WEB}",
    ],
)
def test_other_settings_are_advised_to_use_parentheses(lines):
    (problem,) = messages(lines)
    assert "$(PORT)" in problem


@pytest.mark.parametrize(
    "lines",
    [
        f"{WEB} $PORT\nenv = V=${{PORT}}\n{ENVFILE}",
        f"{WEB} $PORT\nenv = PORT=$(PORT)\nenv = WEB_PORT=$PORT",
        f"env = PORT=$(PORT)\nexec-as-user = echo $PORT\n{WEB} $PORT",
        f"set-ph = flag=--port $PORT\n{WEB} %(flag)\n{ENVFILE}",
        f"{WEB} $OTHER\nenv = A='$PORT'\nenv = B=$$PORT",
        f"{WEB}; . ./.env; web $PORT",
        f"{WEB} $PORT\nimage = docker://web",
        f"{WEB}; PORT=1; web $PORT",
        f"{WEB}; for PORT in 1 2; do web $PORT; done",
    ],
)
def test_reference_that_finds_a_value_is_accepted(lines):
    assert messages(lines) == []


def test_variable_of_the_master_is_not_ignored():
    assert messages(f"{WEB} $PORT", PORT="9000") == []


@pytest.mark.parametrize(
    "lines",
    [
        f"{WEB}\n{ENVFILE}\nready = tcp:$(PORT)\nreplicas = 2",
        f"{WEB}\n{ENVFILE}\nhealth = exec:ping $(PORT:-1)",
        f"set-ph = a=$(PORT)\nset-ph = b=%(a)\n{WEB}\n{ENVFILE}\nready = tcp:%(b)",
        "attach-daemon2 = cmd=web,envfile=.env,ready=tcp:$(PORT)",
    ],
)
def test_probe_and_daemon_must_have_the_same_value(lines):
    (warning,) = messages(lines, PORT="9000")
    assert "PORT" in warning
    assert messages(lines) == messages(lines, PORT="8123") == []


@pytest.mark.parametrize(
    "lines",
    [
        f"{ENVFILE}\nready = tcp:$(PORT)\nenv = PORT=$(PORT)",
        f"{ENVFILE}\nready = tcp:$(PORT)\n[daemon:web]\nready = tcp:1",
        "envfile = other\nready = tcp:$(PORT)",
    ],
)
def test_only_the_final_probe_and_environment_count(lines):
    assert messages(f"{WEB}\n{lines}", PORT="9000") == []


@pytest.mark.parametrize(
    ("environ", "names"),
    [({"V": "2"}, ["V"]), ({"BASE": "2"}, ["BASE"]), ({"V": "1", "UNUSED": "2"}, [])],
)
def test_used_variables_with_another_value_are_overridden(environ, names):
    files = {DOTENV: "BASE=1\nV=$BASE\nUNUSED=1"}
    spec = load_text(f"{HEAD}{WEB} $(V)", files, environ=environ, facts={"reload": "1"})
    assert (spec.overridden, spec.notices) == (tuple((each, DOTENV) for each in names), ())


@pytest.mark.parametrize(("name", "is_shown"), [("REDIS_PORT", True), ("X9ABC", False)])
def test_unset_name_in_a_secret_is_shown_only_with_an_underscore(name, is_shown):
    (warning,) = messages(f"{WEB}\nenv = URL=redis://host:$({name})")
    assert (name in warning) == is_shown


def check(directory, lines):
    (directory / "a.ini").write_text(f"[lowsuper]\nedition = 2\n{lines}\n")
    _, problems = read_and_check([f"{directory}/a.ini"], runs_commands=False)
    return [each for each in problems if each.origin.key in ("envfile", "ready")]


def test_check_reads_the_envfile_in_the_directory_of_the_daemon(tmp_path):
    (tmp_path / "web").mkdir()
    (tmp_path / "web/.env").write_text("WEB_PORT=2\n")
    (tmp_path / "web/.env").chmod(0o600)
    lines = (
        "[daemon:web]\ncommand = true\nchdir = web\nenvfile = -.env\nready = tcp:$(WEB_PORT:-%d)"
    )
    assert [each.is_error for each in check(tmp_path, lines % 1)] == [False]
    assert check(tmp_path, lines % 2) == []


@pytest.mark.parametrize(("path", "errors"), [("-.env", []), (".env", [True])])
def test_optional_envfile_may_be_a_directory(tmp_path, path, errors):
    (tmp_path / ".env").mkdir()
    found = check(tmp_path, f"[daemon:web]\ncommand = true\nenvfile = {path}")
    assert [each.is_error for each in found] == errors


@pytest.mark.parametrize("piece", ["B=1\n", "ab\\n\\x\n", "$UNSET\n"])
@pytest.mark.parametrize(("opening", "closing"), [('"', '"'), ("'", "'"), ('"', "")])
def test_long_quoted_value_needs_little_memory(tmp_path, piece, opening, closing):
    text = f"A={opening}{piece * 30_000}{closing}\n"
    (tmp_path / "a.ini").write_text(f"{HEAD}{WEB}\n")
    (tmp_path / ".env").write_text("")
    load_config([f"{tmp_path}/a.ini"], {})  # imports the modules
    (tmp_path / ".env").write_text(text)
    tracemalloc.start()
    try:
        with suppress(ConfigError):
            load_config([f"{tmp_path}/a.ini"], {})
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 10 * len(text)
