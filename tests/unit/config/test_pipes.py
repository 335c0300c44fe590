"""In edition 2, a command with a pipe outside quotes is an error."""

from __future__ import annotations

import pytest

from lowsuper.config.read.ini import LITERAL_MARK, OVERRIDES_HEADER
from lowsuper.core.base.errors import ConfigError
from tests.support.pure.config_world import MAIN, FakeEnvironment, load_text

HEAD = "[lowsuper]\nedition = 2\n"
SSH = "\n[daemon:ssh]\ncommand = sshd\n"
WEB = "[daemon:web]\ncommand = web\n"


def check(text):
    """Return the errors of `lowsuper check` for a file."""
    try:
        FakeEnvironment({MAIN: text}).load("main.ini", is_check=True)
    except ConfigError as error:
        return [each for each in error.problems if each.is_error]
    return []


def list_failing(text):
    return [each.name for each in load_text(text).daemons if each.refusal]


@pytest.mark.parametrize(
    ("lines", "number", "failing"),
    [
        ("[daemon:db]\ncommand = db | tee log", 4, ["db"]),
        ("[daemon:db]\ncommand = db\n  | tee log\nreplicas = 2", 4, ["db-1", "db-2"]),
        ("attach-daemon = db | tee log", 3, ["db"]),
        ("attach-daemon2 = cmd=db,post_stop=a | b", 3, ["db"]),
        ("smart-attach-daemon = /run/db.pid db | tee log", 3, ["db"]),
        ("cron = 0 4 -1 -1 -1 dump | gzip >file", 3, ["dump"]),
        (f"{WEB}pre_start = +a | b\npre_start = c", 5, ["web"]),
        (f"{WEB}stop_command = a | b", 5, ["web"]),
        (f"{WEB}reload_command = a | b", 5, ["web"]),
        (f"{WEB}on_failure = a | b\nexpand_command = systemd", 5, ["web"]),
        (f"[daemon:web, db]\npost_stop = a | b\n{WEB}[daemon:db]\ncmd = db", 4, ["web", "db"]),
        ("on-failure = a | b", 3, []),
    ],
)
def test_pipe_fails_check_and_at_boot_only_its_daemon(lines, number, failing):
    text = HEAD + lines + SSH
    assert [each.origin.line for each in check(text)] == [number]
    assert list_failing(text) == failing


@pytest.mark.parametrize(
    "lines",
    [
        "command = bash -o pipefail -c 'a | b'",
        'command = sh -c "a | b"',
        "command = a $(b | c) || d",
        "command = a # b | c",
        "command = a | b\nexpand_command = words",
        "command = a\npre_start = b | c\nexpand_command = systemd",
        "command = a\npre_start = -b | c\npost_stop = +-b | c",
        "command = a\nready = exec:b | c\nhealth = exec:b | c",
    ],
)
def test_exempt_pipes(lines):
    assert not check(f"{HEAD}[daemon:a]\n{lines}\n")


@pytest.mark.parametrize("head", ["[uwsgi]\n", "[lowsuper]\nedition = 1\n", "[lowsuper]\n"])
def test_edition_1_accepts_a_pipe(head):
    assert not check(f"{head}attach-daemon = a | b\n[daemon:c]\ncommand = c | d\n")


@pytest.mark.parametrize(("kind", "names_log"), [("type = simple", True), ("every = 1h", False)])
def test_advice(kind, names_log):
    [error] = check(f"{HEAD}[daemon:a]\ncommand = a | b\n{kind}\n")
    assert "bash -o pipefail -c" in error.advice
    assert " sh -c" in error.advice
    assert ("log" in error.advice.split()) == names_log


@pytest.mark.parametrize(("head", "failing"), [(HEAD, ["web"]), ("[uwsgi]\n", [])])
def test_literal_override_follows_its_daemon(head, failing):
    override = f"{OVERRIDES_HEADER}\n[daemon:web]\n{LITERAL_MARK}\ncommand = a | b\n"
    world = FakeEnvironment({MAIN: head + WEB, "/overrides.ini": override})
    spec = world.load("--ini", "main.ini", "--ini", "/overrides.ini")
    assert [each.name for each in spec.daemons if each.refusal] == failing
