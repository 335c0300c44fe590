"""What a failed probe reports, and when the probe itself is questioned."""

from __future__ import annotations

import pytest

from lowsuper.control.probe_advice import explain_unproven
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Down, Up
from lowsuper.core.report.history import DaemonHistory
from lowsuper.core.report.log_events import DaemonDied, DaemonReady, StartFailed, StartTimedOut
from lowsuper.probes.cause import MAX_LENGTH, find_cause, is_command_not_found
from tests.support.pure.config_world import load_text

HEADING = (
    "  % Total    % Received % Xferd  Average Speed   Time    Time     Time  Current\n"
    "                                 Dload  Upload   Total   Spent    Left  Speed\n"
)
ROW = "\r 12 1024k    0     0    0     0      0      0 --:--:--  0:00:01 --:--:--     0"
TIMEOUT = StartTimedOut("a", 7, SECOND, "127.0.0.1:80: connection refused")


@pytest.mark.parametrize(
    ("stderr", "cause"),
    [
        (f"{HEADING}{ROW * 99}\ncurl: (22) error: 503\nmore\n", "curl: (22) error: 503"),
        (f"{HEADING}{ROW}curl: (7) port 80 after 12 ms: refused\n", "curl: (7) port 80: refused"),
        (f"{HEADING}{ROW}\n{HEADING}{ROW}\nTraceback:\nhunter2\n", "Traceback:"),
        (f"{HEADING}{ROW}\n", ""),
        ("Traceback:\ncurl: (7) hunter2\n", "Traceback:"),
        ("503\nmore\n", "503"),
        ("\n\x1ba\tb\r\n", "?a b"),
        ("x" * 999, "x" * MAX_LENGTH),
    ],
)
def test_cause_is_the_first_line_after_a_progress_meter(stderr, cause):
    assert find_cause(stderr.encode()) == cause


@pytest.mark.parametrize("meter", ["", f"{HEADING}{ROW}\n"], ids=["silent", "meter"])
@pytest.mark.parametrize(
    ("error", "cause"),
    [
        ("timed out after 301 milliseconds with 0 bytes", "timed out with 0 bytes"),
        ("Connection timed out after 1002 milliseconds", "Connection timed out"),
        ("port 80 after 300 ms: Timeout was reached", "port 80: Timeout was reached"),
        ("closed after 3 redirects", "closed after 3 redirects"),
    ],
)
def test_duration_is_no_part_of_the_cause_of_curl(meter, error, cause):
    assert find_cause(f"{meter}curl: (28) {error}\n".encode()) == f"curl: (28) {cause}"


@pytest.mark.parametrize(
    ("stderr", "expected"),
    [
        (b"/bin/sh: 1: redis-cli: not found\n", True),
        (b"sh: curl: not found\n", True),
        (b"bash: line 1: curl: command not found\n", True),
        (b"error: table users: not found\n", False),
        (b"/bin/sh: 1: cannot open state: No such file\n", False),
        (b"", False),
    ],
)
def test_only_a_shell_reports_a_missing_command(stderr, expected):
    assert is_command_not_found(stderr) is expected


def advise(probe, state, *events, now=9 * SECOND):
    [spec] = load_text(f"[daemon:a]\ncommand = a\nready = {probe}\n").daemons
    history = DaemonHistory()
    for event in events:
        history.record(event, 1)
    return explain_unproven(spec, state, history, now)


@pytest.mark.parametrize(
    ("probe", "word"), [("tcp:80", "::1"), ("notify", "notify_access"), ("log:up", "ready key")]
)
def test_probe_that_has_never_passed_is_questioned(probe, word):
    waiting = Up(1, 0, 0, 7, ready=False, detail=TIMEOUT.detail)
    assert word in advise(probe, waiting)
    assert word in advise(probe, Down(), TIMEOUT)
    assert not advise(probe, waiting, now=SECOND)


def test_probe_is_not_questioned_after_a_pass_or_another_failure():
    assert not advise("tcp:80", Down(), DaemonReady("a", 7, 0), TIMEOUT)
    assert not advise("tcp:80", Down(), TIMEOUT, StartFailed("a", "pre_start", 0, "", None))
    crash = DaemonDied("a", 7, 1 << 8, 0, False, None, False)
    assert not advise("tcp:80", Down(), TIMEOUT, crash)
