"""Lines and values that must not be dropped or altered without a message."""

from __future__ import annotations

import pytest

from lowsuper.process.plan import build_environment
from tests.support.pure.config_world import CWD, load_text, problems_of

HEAD = "[lowsuper]\nedition = 2\n"
WEB = "[daemon:web]\ncommand = web\n"
UNCLOSED = "if-env = UNSET\nenv = A=1\n"
LATER = "uid = web\nif-env = OTHER\nenv = B=1\nendif =\n"


@pytest.mark.parametrize(
    ("text", "line", "is_urgent"),
    [
        (HEAD + UNCLOSED + LATER + WEB, 6, True),
        (HEAD + WEB + UNCLOSED + LATER, 8, True),
        (HEAD + "ini = unclosed.ini\n" + LATER + WEB, 5, True),
        (HEAD + "for-glob = none/*\n" + LATER + WEB, 5, True),
        ("[uwsgi]\n" + UNCLOSED + LATER + WEB, 5, False),
    ],
)
def test_block_inside_a_skipped_one_is_reported(text, line, is_urgent):
    problems = problems_of(text, {f"{CWD}/unclosed.ini": f"[lowsuper]\n{UNCLOSED}"})
    found = [(each.origin.line, each.is_urgent) for each in problems]
    assert found == [(line, is_urgent)]


@pytest.mark.parametrize("value", ["a@(exec://id)", "a@(/etc/key)", "a$(USER)", "a%(n)", "%(1 2)"])
@pytest.mark.parametrize(
    "lines",
    [
        "env = A=$(VALUE)",
        "env = A=$(VALUE:-x)",
        "env = A=%(copy)",
        "if-env = VALUE\nenv = A=%(_)\nendif =",
    ],
)
def test_value_of_a_variable_is_literal(lines, value):
    text = f"{HEAD}set-ph = n=1\nset-ph = copy=$(VALUE)\n{WEB}{lines}\n"
    spec = load_text(text, environ={"VALUE": value, "USER": "anna"})
    assert build_environment({}, spec.daemons[0].env).variables["A"] == value
