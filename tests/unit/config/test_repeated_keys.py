"""A command or a probe that replaces another one by mistake is an error in edition 2."""

from __future__ import annotations

import pytest

from lowsuper.client.sections import write_sections
from lowsuper.config.read.ini import OVERRIDES_HEADER
from tests.support.pure.config_world import CWD, MAIN, FakeEnvironment, problems_of

HEAD = "[lowsuper]\nedition = 2\n"
WEB = "[daemon:web]\ncommand = web\nready = log:up\nhealth = exec:true\n"
RELOAD = {"reload": "1"}


@pytest.mark.parametrize(
    ("lines", "numbers"),
    [
        ("command = other", [7]),
        ("cmd = web", [7]),
        ("ready = log:other", [7]),
        ("health = exec:other", [7]),
        ("[daemon:web]\ncommand = other", [8]),
        (WEB, []),
        (f"{WEB}env = PORT=2", [8]),
        ("if-env = A\nnice = 1\nendif =\nready = log:other", [10]),
        ("if-not-env = A\nready = log:a\nready = log:b\nendif =", [9]),
        ("if-not-env = A\ncommand = a\nelse =\ncommand = b\nendif =", []),
        ("[daemon:web]\nready = log:other", []),
        ("[daemon:*]\ncommand = other\nhealth = exec:other", []),
    ],
)
def test_second_line(lines, numbers):
    problems = problems_of(HEAD + WEB + lines, facts=RELOAD)
    assert [each.origin.line for each in problems if each.is_error] == numbers


def test_edition_1_only_warns():
    (problem,) = problems_of(f"[uwsgi]\n{WEB}command = other", facts=RELOAD)
    assert not problem.is_error


def test_other_files_and_nested_overrides_replace_a_command():
    sections = (write_sections({"web": {"command": each}}) for each in ("b", "c"))
    files = {
        MAIN: f"{HEAD}{WEB}[lowsuper]\nini = local.ini",
        f"{CWD}/local.ini": "[daemon:web]\ncommand = a",
        "/run/overrides.ini": OVERRIDES_HEADER + "".join(sections),
    }
    spec = FakeEnvironment(files, facts=RELOAD).load(MAIN, "/run/overrides.ini")
    assert spec.daemons[0].command.text == "c"


def test_sections_on_one_line_of_json_are_apart():
    text = (
        '{"lowsuper": {"edition": 2}, "daemon:*": {"health": "exec:a"}, '
        '"daemon:web": {"command": "web", "health": "exec:b"}}'
    )
    spec = FakeEnvironment({f"{CWD}/a.json": text}, facts=RELOAD).load("a.json")
    assert spec.notices == ()
