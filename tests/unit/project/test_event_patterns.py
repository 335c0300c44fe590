"""The patterns with which integration tests recognize events in a master's output."""

from __future__ import annotations

import re
import signal

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.report import log_events
from lowsuper.core.report.messages import format_log_event
from tests.support.events import NONZERO, PREFIX, Event, exited, killed
from tests.support.pure.sample_events import LINES

EXAMPLES = [event for event, _ in LINES]
FREE_TEXT = {
    *("DaemonCommandFailed", "DeviceStateChanged", "HookFailed", "HookOutput", "HookStarted"),
    *("LegionLogLine", "PidfileProblem", "ShutdownStarted", "StartFailed"),
}
"""Events whose text fields can absorb the message of another event, unless they are specified."""


def line_of(event) -> str:
    return PREFIX + format_log_event(event)


@pytest.mark.parametrize("kind", sorted({type(event).__name__ for event in EXAMPLES}))
def test_pattern_matches_every_form_of_its_event_and_no_other_event(kind):
    pattern = Event(kind)
    for event in EXAMPLES:
        if type(event).__name__ == kind:
            assert pattern.search(line_of(event)), event
        elif kind not in FREE_TEXT:
            assert not pattern.search(line_of(event)), event


DIED = log_events.DaemonDied("web", 213, signal.SIGKILL, 5 * SECOND, False, SECOND, False)


@pytest.mark.parametrize(
    ("field", "right", "wrong"),
    [
        ("name", "web", "eb"),
        ("name", re.compile("w.*"), re.compile("w")),
        ("pid", 213, 21),
        ("status", killed(signal.SIGKILL), exited(9)),
        ("retry_delay", SECOND, 2 * SECOND),
        ("retry_delay", NONZERO, None),
        ("has_processes", False, True),
    ],
)
def test_specified_field_must_match(field, right, wrong):
    assert Event("DaemonDied", **{field: right}).search(line_of(DIED))
    assert not Event("DaemonDied", **{field: wrong}).search(line_of(DIED))


def test_message_that_omits_a_specified_field_does_not_match():
    line = line_of(DIED.replace(has_processes=True))
    assert not Event("DaemonDied", retry_delay=SECOND).search(line)


def test_other_fields_are_captured():
    assert Event("DaemonDied", name="web").search(line_of(DIED))["pid"] == "213"
