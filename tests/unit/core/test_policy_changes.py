"""A time that changes in place moves the deadline of each state that depends on it."""

import pytest

from lowsuper.core import events
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Down, step
from lowsuper.core.spec.model import POLICY_FIELDS, DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin, ProbeSpec

NOW = 1000 * SECOND
SHORT, USUAL, LONG = SECOND // 2, 20 * SECOND, 50 * SECOND
TIMES = [name for name in POLICY_FIELDS if "Ns" in DaemonSpec.__annotations__[name]]
PROBE = ProbeSpec("tcp", "localhost:1")
SPEC = DaemonSpec("d", Command("d", ("d",)), ConfigOrigin("f", 1, "", ""), stop_timeout=USUAL)

START, RUN, STOP = events.Start(), events.ExecOk(1, 7, 0, 0, "cgroup"), events.Stop()
CRASH = events.Exited(1, 256, has_processes=False)
NOT_FOUND = events.ProcessNotFound(1, "no pidfile", has_processes=False, should_log=False)
STATES = {
    "pre_start": ({"pre_start": ("x",)}, [START]),
    "spawning": ({}, [START]),
    "awaiting pidfile": ({"pidfile": "/p", "freq": USUAL}, [START, NOT_FOUND, RUN]),
    "not ready": ({"ready": PROBE}, [START, RUN]),
    "oneshot": ({"kind": "oneshot"}, [START, RUN]),
    "unconfirmed": ({"min_uptime": None, "default_uptime": USUAL}, [START, RUN]),
    "checked": ({"health": PROBE}, [START, RUN]),
    "stopping": ({}, [START, RUN, STOP]),
    "stopping pre_start": ({"pre_start": ("x",)}, [START, STOP]),
    "stop_command": ({"stop_command": ("x",)}, [START, RUN, STOP]),
    "post_stop": ({"post_stop": ("x",)}, [START, RUN, STOP, CRASH]),
    "backoff": ({}, [START, RUN, CRASH]),
}


def with_time(spec, field, time):
    pairs = {"backoff": (time, time), "max_restarts": (5, time)}
    return spec.replace(**{field: pairs.get(field, time)})


def play(spec, state, history, deadlines):
    """Return the last state, and record when its timer, commands and health check are due."""
    for event in history:
        state, actions = step(spec, state, event, NOW)
        for action in actions:
            match action:
                case events.SetTimer(at=at):
                    deadlines["timer"] = at
                case events.CancelTimer():
                    deadlines.pop("timer", None)
                case events.RunCommands(deadline=at) | events.MoveDeadline(deadline=at):
                    deadlines["commands"] = at
                case events.ScheduleHealthCheck(at=at):
                    deadlines["check"] = at
                case events.SendSignal():
                    deadlines.clear()
    return state


@pytest.mark.parametrize("field", TIMES)
@pytest.mark.parametrize("name", STATES)
def test_state_ends_as_if_it_had_begun_with_the_new_time(name, field):
    settings, history = STATES[name]
    before = with_time(SPEC.replace(**settings), field, USUAL)
    for time in (SHORT, LONG):
        after = with_time(before, field, time)
        expected, found = {}, {}
        fresh = play(after, Down(), history, expected)
        state = play(before, Down(), history, found)
        assert play(after, state, [events.PolicyChanged(before)], found) == fresh
        assert found == expected


@pytest.mark.parametrize("name", STATES)
def test_other_change_restarts_no_clock(name):
    settings, history = STATES[name]
    before = SPEC.replace(start_timeout=USUAL, **settings)
    state = play(before, Down(), history, {})
    changed = events.PolicyChanged(before)
    assert step(before.replace(groups=("g",)), state, changed, NOW + SECOND) == (state, ())


def test_time_that_has_already_passed_ends_the_state_now():
    before = SPEC.replace(min_uptime=LONG)
    state = play(before, Down(), [START, RUN], {})
    now = NOW + USUAL
    _, actions = step(before.replace(min_uptime=SHORT), state, events.PolicyChanged(before), now)
    assert actions == (events.SetTimer(1, now),)
