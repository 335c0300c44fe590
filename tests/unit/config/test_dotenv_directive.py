"""The `dotenv` directive: who gets the variables, and what an edit changes."""

from __future__ import annotations

from pathlib import Path

import pytest

import lowsuper
from lowsuper.config.advice.diagnostics import format_problem
from lowsuper.config.read.requests import ReadFile, RequestFailure
from lowsuper.control.describe_changes import describe_changes
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.base.units import SECOND
from lowsuper.core.reload.changes import compare
from lowsuper.core.spec.dotenv import parse_dotenv
from lowsuper.core.spec.fingerprints import find_ignored
from lowsuper.process.plan import Environment, with_dotenv
from tests.support.pure.config_world import CWD, MAIN, FakeEnvironment, load_text, problems_of

DOTENV = f"{CWD}/.env"
HEAD = "[lowsuper]\nedition = 2\ndotenv = -.env\n"
WEB = "[daemon:web]\ncommand = web\n"
RELOAD = {"reload": "1"}


def load(lines, dotenv="KEY=hunter2", **world):
    return load_text(HEAD + lines, {DOTENV: dotenv}, **world)


def values_of(holder):
    return {each.name: each.value for each in holder.dotenv}


def compare_files(lines, before, after):
    old = load(lines, before)
    return compare(old, {each.name: each for each in old.daemons}, load(lines, after))


def test_settings_replicas_and_the_command_of_run_get_the_variables():
    spec = load(f"{WEB}replicas = $(COUNT)", "COUNT=2\nKEY='$(a)%(b)'")
    expected = {"COUNT": "2", "KEY": "$(a)%(b)"}
    assert [values_of(each) for each in (spec, *spec.daemons)] == [expected] * 3
    assert spec.notices == ()


@pytest.mark.parametrize(
    "lines",
    [
        f"{WEB}clean_env = true",
        f"{WEB}image = docker://example/web",
        f"{WEB}start = early",
        f"namespace-image = docker://example/web\n{WEB}",
    ],
)
def test_daemon_without_the_masters_environment_gets_nothing(lines):
    (daemon,) = load(lines).daemons
    assert "hunter2" not in repr(daemon)


@pytest.mark.parametrize("directive", ["include-env = .env", "set-placeholder = dotenv=.env"])
def test_other_lines_export_nothing(directive):
    spec = load_text(f"[lowsuper]\nedition = 2\n{directive}\n{WEB}", {DOTENV: "KEY=hunter2"})
    assert "hunter2" not in repr(spec)


def test_name_stays_a_placeholder_in_edition_1():
    spec = load_text("[uwsgi]\ndotenv = .env\nattach-daemon = web %(dotenv)", {DOTENV: "A=1"})
    assert (spec.daemons[0].command.text, spec.dotenv, spec.notices) == ("web .env", (), ())


def test_placeholder_may_have_the_name_of_the_directive():
    text = "[lowsuper]\nedition = 2\nset-placeholder = dotenv=.env\n"
    spec = load_text(f"{text}[daemon:web]\ncommand = web %(dotenv)", {DOTENV: "A=1"})
    assert (spec.daemons[0].command.text, spec.dotenv, spec.notices) == ("web .env", (), ())


def test_later_file_wins_but_include_env_adds_no_name():
    files = {DOTENV: "A=1\nB=1", f"{CWD}/local": "B=2\nC=2", f"{CWD}/private": "C=3\nD=3"}
    spec = load_text(f"{HEAD}dotenv = local\ninclude-env = private\n{WEB}", files)
    assert values_of(spec.daemons[0]) == {"A": "1", "B": "2", "C": "3"}


def test_environment_overrides_the_file_and_is_noted():
    spec = load(WEB, "A=file\nB=file", environ={"A": "shell"}, facts=RELOAD)
    assert (values_of(spec), spec.overridden) == ({"B": "file"}, (("A", DOTENV),))


def test_command_of_run_agrees_with_the_env_options():
    spec = load(f"env = DB=${{DB}}_test\nunenv = KEY\nenv = OTHER=1\n{WEB}", "DB=app\nKEY=hunter2")
    assert (values_of(spec), spec.daemons[0].dotenv, spec.notices) == ({"DB": "app_test"}, (), ())


def test_variables_that_address_a_master_are_not_inherited():
    (daemon,) = load(WEB, "LOWSUPER_SOCKET=/a\nNOTIFY_SOCKET=/b\nA=1\nB=1").daemons
    assert with_dotenv(daemon, Environment({"B": "hook"})).variables == {"A": "1", "B": "hook"}


@pytest.mark.parametrize(
    ("line", "is_error"),
    [("PATH=/hunter2", False), ("A=hunter2$x", False), ("A=" + "hunter2" * 20_000, True)],
    ids=["overridden", "unset", "long"],
)
def test_line_that_cannot_take_effect_is_located_without_its_value(line, is_error):
    (problem,) = problems_of(HEAD + WEB, {DOTENV: f"B=1\n{line}"}, environ={"PATH": "/bin"})
    assert (problem.origin.file, problem.origin.line, problem.is_error) == (DOTENV, 2, is_error)
    assert "hunter2" not in format_problem(problem)


def test_nul_byte_is_an_error():
    (problem,) = problems_of(HEAD + WEB, {DOTENV: "B=1\nA='a\0b'\n"})
    assert (problem.origin.line, problem.is_error) == (2, True)


def test_shell_variable_is_reported_only_where_nothing_is_inherited():
    command = "[daemon:web]\ncommand = web $KEY\n"
    assert load(command).notices == ()
    (warning,) = load(f"{command}clean_env = true").notices
    assert "env = KEY=$(KEY)" in warning.advice


def test_edit_restarts_only_the_daemons_that_inherit_and_shows_no_value():
    lines = f"{WEB}[daemon:db]\ncommand = db\nclean_env = true"
    changes = compare_files(lines, "A=1\nKEY=hunter1", "A=1\nKEY=hunter2")
    assert (changes.restarted, changes.master) == (("web",), ())
    description = describe_changes(changes)
    assert [each["variable"] for each in description["values"]] == ["KEY"]
    assert "hunter" not in repr(description)


def test_moving_a_line_changes_nothing():
    assert compare_files(WEB, "A=1\nB=2", "# comment\nB=2\nA=1").changed == ()


def test_caller_with_the_files_value_is_not_warned():
    used = dict(load("[daemon:web]\ncommand = web $KEY", facts=RELOAD).variables)
    assert find_ignored(used, {"KEY": "hunter2"}) == []
    assert find_ignored(used, {"KEY": "other"}) == ["KEY"]


def test_development_example_retries_its_migration_soon_but_not_on_a_save():
    text = (Path(lowsuper.__file__).parent / "examples/development.ini").read_text()
    daemons = {each.name: each for each in load_text(text, {DOTENV: "KEY=1"}).daemons}
    assert {name for name, each in daemons.items() if each.dotenv} == {"migrate", "web", "worker"}
    assert daemons["migrate"].watch == ()
    assert max(daemons["migrate"].backoff) <= 5 * SECOND


def test_unreadable_file_gets_advice_that_root_accepts_at_the_next_start():
    class Denying(FakeEnvironment):
        def answer(self, request):
            if isinstance(request, ReadFile) and request.path == DOTENV:
                return RequestFailure("Permission denied", is_denied=True)
            return super().answer(request)

    with pytest.raises(ConfigError) as raised:
        Denying({MAIN: HEAD + WEB}).load("main.ini")
    assert "chgrp" in raised.value.problems[0].advice


DERIVED = "BASE=development\nURL=${BASE}/1"


def test_derived_value_follows_run_env_only_for_the_command():
    spec = load(f"run-env = BASE=test\n{WEB}", DERIVED)
    assert values_of(spec)["URL"] == "test/1"
    assert values_of(spec.daemons[0])["URL"] == "development/1"


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("BASE=%(run-address) V=$(URL)?x", "127.0.0.1/1?x"),
        ("V=$(URL)?x BASE=%(run-address)", "127.0.0.1/1?x"),
        ("BASE=test V=$(BASE):$(BASE)", "test:test"),
        ("BASE=test A=$(URL)/a V=$(A)/v", "test/1/a/v"),
        ("NEW=test V=$(NEW)", "test"),
        ("NEW=test V=$(NEW:-default)", "test"),
        ("BASE=$(BASE)_test V=$(URL)", "development_test/1"),
        ("BASE=%%(a) V=$(URL)", "%(a)/1"),
        ("V=$(BASE) BASE=test", "development"),
    ],
)
def test_run_env_follows_what_other_lines_replace(lines, expected):
    text = "".join(f"run-env = {each}\n" for each in lines.split())
    spec = load(f"{text}{WEB}replicas = 2", DERIVED)
    assert f"V={expected}" in spec.exports
    assert spec.notices == ()


def test_run_env_does_not_follow_itself():
    assert load(f"run-env = BASE=$(URL)\n{WEB}", DERIVED).exports == ("BASE=development/1",)


def test_unset_variable_in_run_env_is_reported():
    (notice,) = load(f"run-env = V=$(NO_SUCH)\n{WEB}").notices
    assert "NO_SUCH" in notice.reason


@pytest.mark.parametrize(
    ("text", "value", "has_warning"),
    [
        ("KEY=k3$xq9Lm", "k3$xq9Lm", True),
        ('KEY="k3$xq9 $SET"', "k3$xq9 1", True),
        ("KEY=${NONE:-k3$xq9}", "k3$xq9", True),
        ("KEY=${SET:-k3$xq9}", "1", False),
        ("KEY='k3$xq9'", "k3$xq9", False),
        ("KEY=k3${xq9:-}", "k3", False),
        ("KEY=k3$$xq9", "k3$xq9", False),
        ("KEY=k3${xq9}", "k3", True),
        ("KEY=$KEY:a", ":a", True),
    ],
)
def test_unset_bare_name_stays_text(text, value, has_warning):
    spec = load(WEB, f"SET=1\n{text}")
    assert values_of(spec)["KEY"] == value
    assert [each.origin.line for each in spec.notices] == [2] * has_warning
    assert not any("xq9" in format_problem(each) for each in spec.notices)


def test_files_of_compose_lose_an_unset_name_as_there():
    assert parse_dotenv("KEY=k3$xq9", "", {}) == {"KEY": "k3"}


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("# top\rA=1\rB=2\r", "2"),
        ("# top\rA=1\rC=3\nB=2\n", "2"),
        ("A=1\rB='x\ry'\r", "x\ny"),
        ("A=1\nB='x\ry'\n", "x\ry"),
    ],
)
def test_carriage_return_ends_a_line(text, value):
    values = values_of(load(WEB, text))
    assert (values["A"], values["B"]) == ("1", value)


@pytest.mark.parametrize("end", ["\n", ""])
def test_quotes_keep_a_carriage_return_in_the_only_line(end):
    assert values_of(load(WEB, f"B='x\ry'{end}"))["B"] == "x\ry"


@pytest.mark.parametrize(
    ("lines", "is_refused"),
    [
        ("dotenv = -.env", True),
        ("include-env = -.env", True),
        ("dotenv = -%(here)/.env", False),
        ("dotenv = -.env.local", False),
        ("dotenv = -.env\ndotenv = app/.env", False),
    ],
)
def test_optional_file_that_exists_only_below_chdir_is_an_error(lines, is_refused):
    text = f"[lowsuper]\nedition = 2\nchdir = app\n{lines}\n{WEB}"
    files = {f"{CWD}/app/.env": "KEY=1"}
    spec = load_text(text, files)
    assert not any(each.refusal for each in spec.daemons)
    assert len(spec.notices) == is_refused
    if is_refused:
        with pytest.raises(ConfigError) as caught:
            load_text(text, files, facts=RELOAD)
        (problem,) = caught.value.problems
        assert DOTENV in problem.reason
        assert f"{CWD}/app/.env" in problem.reason


def test_file_below_chdir_is_named_beside_an_error_that_stops_the_boot():
    text = f"[lowsuper]\nedition = 2\nchdir = app\ndotenv = -.env\nstate-dir = /$(NO_DIR)\n{WEB}"
    with pytest.raises(ConfigError) as caught:
        load_text(text, {f"{CWD}/app/.env": "KEY=1"}, facts=RELOAD)
    assert {each.origin.line for each in caught.value.problems if each.is_error} == {4, 5}
