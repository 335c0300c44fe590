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
