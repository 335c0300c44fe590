"""The `include-env` directive."""

from __future__ import annotations

import pytest

from lowsuper.config.advice.diagnostics import format_problem
from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import ConfigError
from tests.support.pure.config_world import CWD, MAIN, load_text, problems_of

DOTENV = f"{CWD}/.env"
HEAD = "[lowsuper]\nedition = 2\n"
WEB = "[daemon:web]\ncommand = web\nenv = V=$(VALUE)\n"
TEXT = f"{HEAD}include-env = .env\n{WEB}"


def value_of(spec):
    (change,) = (each for each in spec.daemons[0].env if each.name == "V")
    assert not change.expands
    return change.value


def test_variables_reach_settings_and_conditions_but_no_daemon():
    text = f"{TEXT}if-env = COUNT\nreplicas = $(COUNT)\nendif =\n"
    spec = load_text(text, {DOTENV: 'export COUNT=2 # two\nVALUE="${COUNT} x"\n'})
    assert (len(spec.daemons), value_of(spec)) == (2, "2 x")
    assert {"COUNT", "VALUE"}.isdisjoint(each.name for each in spec.daemons[0].env)
    assert (spec.env, spec.notices, spec.files) == ((), (), (MAIN, DOTENV))


@pytest.mark.parametrize(
    ("environ", "value"), [({}, "a2"), ({"BASE": "b"}, "b2"), ({"VALUE": ""}, "")]
)
def test_environment_overrides_later_file_overrides_earlier(environ, value):
    text = f'{HEAD}include-env = .env\ninclude_env = "-%(here)/$(MORE)"\n{WEB}'
    files = {DOTENV: "BASE=a\nVALUE=1\nMORE=local", f"{CWD}/local": "VALUE=${BASE}2"}
    assert value_of(load_text(text, files, environ=environ)) == value


@pytest.mark.parametrize(
    "value", ["$(VALUE)", "$(X)", "@(.env)", "@(exec://id)", "%(daemon)", "%%(", "$X ${X} $$"]
)
@pytest.mark.parametrize("reference", ["$(VALUE)", "%(copy)"])
def test_values_are_not_expanded_again(value, reference):
    text = f"{HEAD}include-env = .env\nset-ph = copy=$(VALUE)\n"
    text += WEB.replace("$(VALUE)", reference)
    spec = load_text(text, {DOTENV: f"VALUE='{value}'"}, environ={"X": "x"})
    assert (value_of(spec), spec.notices) == (value, ())


@pytest.mark.parametrize(
    ("path", "is_valid"),
    [("-absent", True), ("absent", False), ("-.", True), (".", False), ("-~/.env", False)],
)
def test_only_a_missing_file_or_a_directory_is_optional(tmp_path, path, is_valid):
    (tmp_path / "a.ini").write_text(f"{HEAD}include-env = {path}\n{WEB}")
    try:
        problems = load_config([f"{tmp_path}/a.ini"], {"VALUE": "1"}).notices
    except ConfigError as error:
        problems = error.problems
    assert [(x.origin.line, x.is_error) for x in problems] == ([] if is_valid else [(3, True)])


def test_syntax_error_has_its_line_but_no_value():
    (error,) = (x for x in problems_of(TEXT, {DOTENV: "A=1\nVALUE='hunter2\n"}) if x.is_error)
    assert (error.origin.file, error.origin.line) == (DOTENV, 2)
    assert "hunter2" not in format_problem(error)


def test_name_stays_a_placeholder_in_edition_1():
    spec = load_text("[uwsgi]\ninclude-env = x\nattach-daemon = web %(include-env)\n")
    assert (spec.daemons[0].command.text, spec.notices) == ("web x", ())


@pytest.mark.parametrize("probe", ["tcp:$(VALUE)", "http://127.0.0.1:$(VALUE)/"])
def test_every_message_about_an_unset_variable_names_the_directive(probe):
    problems = problems_of(f"{TEXT}ready = {probe}\n", {DOTENV: ""})
    assert {each.is_error for each in problems} == {False, True}
    assert all("include-env" in format_problem(each) for each in problems)
