"""The advice for a program that binds its own `listen` port, or tries to leave its session."""

from __future__ import annotations

import pytest

from lowsuper.control.explanations import explain_session_error
from lowsuper.master.handlers.bind_errors import explain_own_bind
from tests.support.pure.config_world import load_text


def advise(port, *lines):
    spec = load_text(f"[lowsuper]\n[daemon:web]\ncommand = web\nlisten = 127.0.0.1:{port}\n")
    return explain_own_bind(spec.daemons[0], lines)


@pytest.mark.parametrize(
    "line",
    [
        "Error: listen EADDRINUSE: address already in use :::3000",
        "Error: listen EADDRINUSE: address already in use 127.0.0.1:\x1b[33m3000\x1b[0m",
        "2026/01/02 10:22:53 listen tcp :3000: bind: address already in use",
        "error while attempting to bind on address ('127.0.0.1', 3000): address already in use",
        'Address already in use - bind(2) for "0.0.0.0" port 3000 (Errno::EADDRINUSE)',
        "bind() to 0.0.0.0:3000 failed (98: Address in use)",
        "Port 3000 is already in use.",
    ],
)
def test_only_an_error_that_names_the_port_gets_advice(line):
    advice = advise(3000, line, "  code: 'EADDRINUSE',")
    assert "example node" in advice
    assert "example pm2" in advice
    assert not advise(300, line)
    assert not advise(30000, line)


@pytest.mark.parametrize(
    ("port", "lines"),
    [
        (98, ["OSError: [Errno 98] Address already in use"]),
        (22, ["2026-01-02T10:22:53.000Z Address already in use"]),
        (80, ["main.go:80: listen tcp :9464: bind: address already in use"]),
        (80, ["listening on :80", "Address already in use"]),
        (80, ["Port 80 is in use", "Port 9464 is in use"]),
    ],
)
def test_other_numbers_and_errors_get_none(port, lines):
    assert not advise(port, *lines)


@pytest.mark.parametrize(
    ("command", "lines", "is_advised"),
    [
        ("crond -f", ["setpgid: Operation not permitted"], True),
        ("app", ["    os.setsid()", "PermissionError: [Errno 1] Operation not permitted"], True),
        ("cd /; exec app", ["setpgrp failed: operation not permitted"], True),
        ("crond -f; exit $?", ["setpgid: Operation not permitted"], False),
        ("app", ["setuid: Operation not permitted"], False),
        ("app", ["setpgid: No such process"], False),
    ],
)
def test_only_a_session_leader_gets_advice_on_a_refused_group(command, lines, is_advised):
    spec = load_text(f"[lowsuper]\n[daemon:cron]\ncommand = {command}\n")
    assert bool(explain_session_error(spec.daemons[0], lines)) == is_advised
