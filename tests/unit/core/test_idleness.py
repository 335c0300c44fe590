"""When an on-demand daemon may be stopped."""

from __future__ import annotations

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import idleness
from tests.support.pure.daemon_steps import BORN, NOW

TIMEOUT = 80


def play(arrivals=(), connected=(), checks=(), *, checks_connect=True):
    """Return when a daemon that started at 0 is stopped, and when it was checked."""
    state, last, checked = idleness.initial_state(0, TIMEOUT), 0, []
    for now in range(1, 2000):
        if now < state.at and now not in checks and not state.is_checking:
            continue
        arrived = any(last <= at < now for at in arrivals) or (checks_connect and last in checked)
        state = idleness.sample(
            state, now, TIMEOUT, has_arrived=arrived, is_connected=now in connected
        )
        if idleness.is_idle(state, now, TIMEOUT):
            return now, checked
        last, runs = now, now in checks and idleness.allows_check(state, now, TIMEOUT)
        state = state.replace(is_checking=runs)
        checked += [now] * runs
    raise AssertionError("never stopped")


def test_unused_daemon_stops_after_the_timeout():
    assert play()[0] == TIMEOUT


def test_timeout_counts_from_the_last_connection():
    assert 323 <= play(connected=range(243))[0] <= 343
    assert 141 <= play(arrivals=[61])[0] <= 161


def test_overdue_sample_restarts_the_timeout():
    state = idleness.initial_state(0, TIMEOUT)
    for now in range(2 * TIMEOUT, 3 * TIMEOUT + 1, TIMEOUT // idleness.SAMPLES):
        state = idleness.sample(state, now, TIMEOUT, has_arrived=False, is_connected=False)
        assert idleness.is_idle(state, now, TIMEOUT) == (now == 3 * TIMEOUT)


def test_health_checks_do_not_keep_a_daemon_running():
    assert play(checks=range(5, 2000, 5))[0] <= 1.5 * TIMEOUT


def test_clients_that_coincide_with_checks_keep_it_running():
    stop, checked = play(arrivals=range(0, 1001, 25), checks=range(5, 2000, 5))
    assert stop >= 1000 + TIMEOUT
    assert checked[-1] > 900


def test_checks_that_do_not_connect_are_never_skipped():
    assert play(checks=range(5, 2000, 5), checks_connect=False) == (80, [*range(5, 80, 5)])


def test_open_connection_ends_the_idle_time():
    state = idleness.IdleState(BORN, NOW, used=BORN)
    after = idleness.sample(state, NOW, 4 * SECOND, has_arrived=False, is_connected=True)
    assert not idleness.is_idle(after, NOW, 4 * SECOND)


def test_health_checks_may_postpone_an_idle_stop_by_half_of_its_time():
    state = idleness.IdleState(BORN + SECOND, NOW, used=BORN)
    assert idleness.allows_check(state, NOW, 10 * SECOND)
    assert not idleness.allows_check(state, NOW + SECOND, 10 * SECOND)
