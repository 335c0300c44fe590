"""`check` knows whether the `envfile` of a daemon has the variable of an unset `$(NAME)`."""

from __future__ import annotations

import pytest

from lowsuper.check.command import read_and_check


@pytest.mark.parametrize(
    "lines",
    [
        "command = sleep $(DELAY_TIME)",
        "command = sh -c 'sleep $(DELAY_TIME)'",
        "command = true\nstop_command = sleep $(DELAY_TIME)",
        "command = true\nhealth = exec:sleep $(DELAY_TIME)",
        "command = true\nenv = A=$(DELAY_TIME)",
    ],
)
@pytest.mark.parametrize(("variables", "count"), [("DELAY_TIME=1\n", 0), ("OTHER=1\n", 1)])
def test_variable_must_be_in_the_envfile(tmp_path, lines, variables, count):
    (tmp_path / "vars").write_text(variables)
    path = tmp_path / "a.ini"
    path.write_text(f"[lowsuper]\nedition = 2\n[daemon:a]\nenvfile = vars\n{lines}\n")
    _, problems = read_and_check([str(path)], runs_commands=False, is_check=True)
    assert [each.is_error for each in problems if "DELAY_TIME" in each.reason] == [True] * count


def test_variable_without_any_source_is_reported_once(tmp_path):
    path = tmp_path / "a.ini"
    path.write_text("[lowsuper]\nedition = 2\n[daemon:a]\ncommand = sleep $(DELAY_TIME)\n")
    _, problems = read_and_check([str(path)], runs_commands=False, is_check=True)
    assert [(each.origin.line, each.is_error) for each in problems] == [(4, True)]


def list_error_lines(directory, lines):
    path = directory / "a.ini"
    path.write_text(f"[lowsuper]\nedition = 2\n[daemon:a]\n{lines}\n")
    _, problems = read_and_check([str(path)], runs_commands=False, is_check=True)
    return [each.origin.line for each in problems if each.is_error]


def test_env_line_without_any_source_is_reported_once(tmp_path):
    assert list_error_lines(tmp_path, "command = true\nenv = A=$(NO_A)") == [5]


def test_one_check_names_every_line_whose_variable_the_envfile_lacks(tmp_path):
    (tmp_path / "vars").write_text("OTHER=1\n")
    lines = "command = sleep $(NO_C)\nenv = A=$(NO_A)\nenv = B=$(NO_B)\nenvfile = vars"
    assert list_error_lines(tmp_path, lines) == [4, 5, 6]
