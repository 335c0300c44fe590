"""Restart backoff, and how it differs from uWSGI's throttling."""

from __future__ import annotations

import pytest

from lowsuper.check.timing import timing_warnings
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Backoff, Finished, Up, step
from lowsuper.core.daemon.spare_policy import supports_spare
from lowsuper.core.events import ExecOk, Exited, HealthCheckResult, TimerExpired
from lowsuper.core.spec.backoff import (
    DEFAULT_MAX_DELAY,
    QUICK_EXIT,
    STABLE_UPTIME,
    count_spawns,
    default_restart_delay,
    is_completed_batch,
)
from lowsuper.core.spec.model import has_restart_policy
from tests.support.pure.config_world import load_text


@pytest.mark.parametrize(
    ("spawns", "age", "pause"),
    [
        (1, 0, 1),
        (2, 0, 2),
        (10, 0, 10),
        (10, SECOND - 1, 10),
        (10, SECOND, 9),
        (10, 3 * SECOND, 7),
        (1, 3 * SECOND, 1),
        (0, 0, 1),
        (10, 3 * SECOND + 1, 0),
        (300, 0, 300),
        (301, 0, 300),
        (10**9, 0, 300),
    ],
)
def test_delay_is_the_start_count_minus_the_uptime(spawns, age, pause):
    assert default_restart_delay(spawns, age, None) == pause * SECOND


@pytest.mark.parametrize(
    ("longest", "pause"),
    [(None, 300), (0, 300), (SECOND, 1), (7 * SECOND, 7), (900 * SECOND, 900)],
)
def test_max_throttle_caps_the_delay(longest, pause):
    assert default_restart_delay(1000, 0, longest) == pause * SECOND


def test_max_throttle_may_be_below_one_second():
    assert default_restart_delay(1, 0, SECOND // 2) == SECOND // 2


@pytest.mark.parametrize(
    ("age", "count"), [(0, 5), (STABLE_UPTIME - 1, 5), (STABLE_UPTIME, 0), (STABLE_UPTIME * 9, 0)]
)
def test_stable_run_resets_the_count(age, count):
    assert count_spawns(5, age) == count


def test_limits_match_the_manual():
    assert (QUICK_EXIT, STABLE_UPTIME, DEFAULT_MAX_DELAY) == (3 * SECOND, 30 * SECOND, 300 * SECOND)


def list_delays(spec, runs):
    """Return the delay after each pair of uptime and exit code, until the daemon has failed."""
    state, now, delays = Up(run=1, since=0, spawns=1, pid=100), 0, []
    for uptime, code in runs:
        now += uptime * SECOND
        state, _ = step(spec, state, Exited(state.run, code << 8, False), now)
        if isinstance(state, Finished):
            break
        until = state.until if isinstance(state, Backoff) else now
        delays.append((until - now) / SECOND)
        if until > now:
            state, _ = step(spec, state, TimerExpired(state.run), now := until)
        state, _ = step(spec, state, ExecOk(state.run, 100, 0, 0, "cgroup"), now)
    return delays


def test_worker_restarts_immediately_after_a_batch():
    text = "[daemon:a]\ncommand = a\nexponential_backoff = true\nmax_restarts = 6"
    runs = [(3, 0)] * 3 + [(4, 0)] * 10 + [(4, 1)] * 2
    assert list_delays(load_text(text).daemons[0], runs) == [0, 0.5, 1, *[0] * 10, 0.5, 1]


@pytest.mark.parametrize("key", ["", "exponential_backoff = true", "backoff = 10s"])
def test_unreachable_restart_limit_causes_a_warning_whose_advice_works(key):
    def load(line):
        return load_text(f"[daemon:a]\ncommand = a\n{key}\n{line}")

    def gives_up(spec, uptime):
        return len(list_delays(spec.daemons[0], [(uptime, 1)] * 50)) < 50

    for limit in range(15):
        spec = load(f"max_restarts = {limit}")
        warnings = list(timing_warnings(spec))
        assert gives_up(spec, 0) == (not warnings)
        for each in warnings:
            assert gives_up(load(each.advice.removeprefix("use ")), 2)


@pytest.mark.parametrize("keys", ["", "max_restarts = 3/1s"])
def test_exponential_delay_starts_over_after_a_stable_run(keys):
    (spec,) = load_text(f"[daemon:a]\ncommand = a\nexponential_backoff = true\n{keys}").daemons
    assert (supports_spare(spec), has_restart_policy(spec)) == (True, bool(keys))
    delays = list_delays(spec, [(uptime, 1) for uptime in (*[5] * 9, 30, 1, 1)])
    assert delays == [0, 0.5, 1, 2, 4, 8, 16, 30, 30, 0, 0.5, 1]


@pytest.mark.parametrize("keys", ["exponential_backoff = true", ""])
def test_long_run_resets_the_delay_even_if_it_was_never_ready(keys):
    (spec,) = load_text(f"[daemon:a]\ncommand = a\nready = notify\n{keys}").daemons
    assert list_delays(spec, [(40, 1)] * 3) == [0, 0, 0]


@pytest.mark.parametrize(
    ("key", "delay"), [("backoff = 1s..1m", 1), ("exponential_backoff = true", 0)]
)
def test_delay_starts_over_after_an_unhealthy_stable_run(key, delay):
    text = f"[daemon:a]\ncommand = a\nhealth = tcp:1\nhealth_fails = 1\nstop_timeout = 1\n{key}"
    (spec,), now = load_text(text).daemons, STABLE_UPTIME
    state, _ = step(
        spec, Up(run=5, since=0, spawns=5, pid=100), HealthCheckResult(5, "refused"), now
    )
    state, _ = step(spec, state, Exited(5, 15, False), now)
    assert (state.until - now if isinstance(state, Backoff) else 0) == delay * SECOND


def test_successful_run_is_a_completed_batch_only_after_min_uptime():
    (spec,) = load_text("[daemon:d]\ncommand = d\nmin_uptime = 10\n").daemons
    assert [is_completed_batch(spec, 0, age * SECOND) for age in (5, 10)] == [False, True]
