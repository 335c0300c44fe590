"""The order and format in which `check` reports problems."""

import json

import pytest

from lowsuper.check.command import sort_problems
from lowsuper.config.advice.diagnostics import format_json, format_problem
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
from lowsuper.image import platform
from lowsuper.image.settings import ImageSettings
from tests.support.pure.config_world import load_text


def test_problems_are_sorted_by_file_and_line():
    places = [("b", 2), ("a", 3), ("b", 1), ("a", 1)]
    problems = [ConfigProblem(ConfigOrigin(file, line, "", ""), "x") for file, line in places]
    found = [(each.origin.file, each.origin.line) for each in sort_problems(problems)]
    assert found == [("b", 1), ("b", 2), ("a", 1), ("a", 3)]


@pytest.mark.parametrize(
    ("problem", "line"),
    [
        (ConfigProblem(ConfigOrigin("a.ini", 3, "uid", "x"), "is bad", "web", "do so"),
         "a.ini:3: error: web: uid=x: is bad; do so"),
        (ConfigProblem(ConfigOrigin("a.ini", 3, "x", ""), "is bad", is_error=False),
         "a.ini:3: warning: x: is bad"),
        (ConfigProblem(ConfigOrigin("command line", 0, "", "a.ini"), "is bad"),
         "command line: error: a.ini: is bad"),
        (ConfigProblem(ConfigOrigin("a\n", 1, "uid", "\033[1m\udcff"), "is\nbad"),
         "a\\n:1: error: uid=\\x1b[1m\\udcff: is\\nbad"),
        (ConfigProblem(ConfigOrigin("a", 1, "uid", "x" * 500), "r"),
         "a:1: error: uid=" + "x" * 156 + "...: r"),
    ],
)  # fmt: skip
def test_wording(problem, line):
    assert format_problem(problem) == line


def test_json():
    spec = load_text("[uwsgi]\nattach-daemon = a 'b c'\n")
    report = json.loads(format_json([ConfigProblem(ConfigOrigin("f", 1, "uid", "v"), "r")], spec))
    assert report == {
        "schema": 1,
        "problems": [
            {
                "severity": "error",
                "file": "f",
                "line": 1,
                "daemon": "",
                "key": "uid",
                "value": "v",
                "reason": "r",
                "advice": "",
            }
        ],
        "daemons": [
            {
                "name": "a",
                "file": "main.ini",
                "line": 2,
                "command": "a 'b c'",
                "argv": ["a", "b c"],
                "shell": False,
                "compound": False,
                "user": None,
                "group": None,
                "control": False,
                "pidfile": None,
                "daemonize": False,
            }
        ],
    }
    assert json.loads(format_json([], None))["daemons"] == []


@pytest.mark.parametrize("entry", ["qemu-x86_64", "FEX-x86_64", "rosetta"])
def test_emulator_counts_only_for_its_architecture(tmp_path, monkeypatch, entry):
    """Which images of another architecture a host can run."""
    monkeypatch.setattr(platform, "BINFMT", str(tmp_path))
    (tmp_path / entry).touch()
    image = ImageSettings((), (), (), "", "/", 15, (), (), "linux", "amd64")
    assert platform.is_emulated(image)
    assert not platform.is_emulated(image.replace(architecture="riscv64"))
