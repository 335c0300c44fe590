"""The conversion of a Procfile points out what would surprise a user of Foreman."""

from __future__ import annotations

import subprocess

import pytest

from lowsuper.convert.command import main
from tests.support.pure.config_world import load_text


@pytest.fixture
def convert(tmp_path, capfd):
    """Return a function that converts without a loss, and returns the output and the messages."""

    def run(files):
        for name, text in {"Procfile": "web: sleep 1\n", **files}.items():
            (tmp_path / name).write_text(text)
        assert main(["--strict", "--edition", "2", str(tmp_path / "Procfile")]) == 0
        return capfd.readouterr()

    return run


def test_port_offset_is_explained_only_in_the_sections_that_have_one(convert):
    text, errors = convert({"Procfile": "css: sleep 1\nrelease: true\nweb: sleep 1\n"})
    sections = text.split("[daemon:")[1:]
    assert ["adds 100 to PORT" in each for each in sections] == [False, False, True]
    assert errors == ""


def test_foreman_file_is_named(convert):
    text, errors = convert({".foreman": "port: 3001\n"})
    assert ".foreman" in text
    assert "/.foreman: note: " in errors


@pytest.mark.parametrize("value", ["hush#1", r"hush\x", "hush'x'", "#hush"])
def test_changed_value_is_located_but_not_shown(convert, value):
    text, errors = convert({".env": f"A=1\nKEY={value}\n"})
    assert "/.env:2: note: " in errors
    assert "hush" not in text + errors


@pytest.mark.parametrize(
    "line", ["A=1 # one", 'A="x#y"', "A='x#y'", "A=http://h/?a=b&c", "A= # none", "# A=x#y"]
)
def test_ordinary_value_gets_no_note(convert, line):
    assert convert({".env": f"{line}\n"}).err == ""


@pytest.mark.parametrize(
    "script", ["echo $PORT | cat", "echo \"it's\" '%(a)s #' $(echo b) `echo c` | cat; exit 3"]
)
def test_pipeline_gets_an_explicit_shell_and_a_note(convert, script):
    text, errors = convert({"Procfile": f"web: a\nworker: {script}\n"})
    assert "/Procfile:2: note: " in errors
    command = load_text(text).daemons[1].command
    assert not command.shell
    actual = subprocess.run(command.argv, env={"PORT": "1"}, capture_output=True, check=False)
    expected = subprocess.run(
        ["/bin/sh", "-c", script], env={"PORT": "101"}, capture_output=True, check=False
    )
    assert (actual.stdout, actual.returncode) == (expected.stdout, expected.returncode)
