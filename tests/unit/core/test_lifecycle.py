"""The decisions about lifecycle commands, signal escalation and failure alerts."""

from __future__ import annotations

import random
import signal

import pytest

from lowsuper.core import events
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Down, Up, commands, step
from lowsuper.core.daemon.commands import FailureHistory, decide_alert
from lowsuper.core.report.log_events import DaemonDied, DaemonStopping, HealthCheckFailed
from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.lifecycle import parse_lifecycle_command
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import ConfigOrigin, ProbeSpec
from tests.support.pure.daemon_steps import NOW, READY, RUN, daemon

SPEC = DaemonSpec("d", parse_command("d"), ConfigOrigin("", 0, "", ""), stop_timeout=10)
UP = Up(run=1, since=0, spawns=1, pid=7)


@pytest.mark.parametrize("text", ["", "+", "--x", "@/bin/x", "-!/bin/x", "x 'y"])
def test_invalid_command(text):
    with pytest.raises(ValueError, match=r"\w"):
        parse_lifecycle_command(text)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, [(0, 15), (10, 9)]),
        ({"reload_signal": 1}, [(0, 1), (10, 15), (20, 9)]),
        ({"reload_signal": 1, "legion": "l"}, [(0, 1), (10, 9)]),
        ({"reload_signal": 1, "stop_signal": 0}, [(0, 1), (10, 9)]),
        ({"stop_command": ("x",)}, [(10, 15), (20, 9)]),
        ({"stop_command": ("x",), "legion": "l"}, [(5, 15), (10, 9)]),
    ],
)
def test_signals_for_a_daemon_that_ignores_a_reload(fields, expected):
    state, event, now, signals = UP, events.Reload(), 0, []
    for _ in range(3):
        state, actions = step(SPEC.replace(**fields), state, event, now)
        for action in actions:
            match action:
                case events.SendSignal() | events.KillProcesses():
                    signals.append((now, getattr(action, "signal", 9)))
                case events.SetTimer(at=now):
                    event = events.TimerExpired(1)
                case events.RunCommands(deadline=now):
                    event = events.CommandsFinished(1, action.key, "timed out")
    assert signals == expected


@pytest.mark.parametrize("kind", ["simple", "oneshot"])
def test_every_run_is_enclosed_by_pre_start_and_post_stop(kind):
    spec = SPEC.replace(kind=kind, pre_start=("x",), stop_command=("x",), post_stop=("x",))
    requests = [events.Start(), events.Stop(), events.Restart(), events.Reload()]
    rng, state, process, command, keys = random.Random(1), Down(), [], [], []
    for now in range(3000):
        queue = rng.choice([each for each in (process, command, [rng.choice(requests)]) if each])
        state, actions = step(spec, state, queue.pop(0), now)
        for action in actions:
            match action:
                case events.Spawn(run=run):
                    assert (keys[-1], process, command) == ("pre_start", [], [])
                    process += [events.ExecOk(run, 7, 0, 0, "shim"), events.Exited(run, 0, False)]
                case events.RunCommands(run=run, key=key):
                    assert not command
                    assert bool(process) == (key == "stop_command")
                    command.append(events.CommandsFinished(run, key, rng.choice(["", "", "error"])))
                    keys += [key] * (key != "stop_command")
    assert len(keys) > 200
    assert (set(keys[::2]), set(keys[1::2])) == ({"pre_start"}, {"post_stop"})


CRASH = events.Log(DaemonDied("d", 7, 256, 0, False, 0, False))
FAILED = events.DaemonFinished("d", True, 256)
UNHEALTHY = events.Log(HealthCheckFailed("d", 7, 3, ""))


@pytest.mark.parametrize(
    ("spec", "action", "times", "expected"),
    [
        (SPEC, CRASH, [*range(200), *range(300, 310)], {2: "crash-loop"}),
        (SPEC, CRASH, range(0, 200, 16), {32: "crash-loop"}),
        (SPEC, CRASH, range(0, 2000, 300), {600: "crash-loop"}),
        (SPEC, FAILED, [0, 1], {0: "failed", 1: "failed"}),
        (SPEC, UNHEALTHY, [0, 30, 60], {0: "unhealthy", 60: "crash-loop"}),
        (SPEC.replace(every=SECOND), FAILED, range(70), {0: "job-failed", 60: "job-failed"}),
    ],
)
def test_alerts_are_rate_limited(spec, action, times, expected):
    history, alerts = FailureHistory(), {}
    for time in times:
        history, alert = decide_alert(spec, history, [action], time * SECOND)
        if alert is not None:
            alerts[time] = alert.reason
    assert alerts == expected


@pytest.mark.parametrize(
    ("runs", "expected"),
    [
        ([(16, 1)] * 6, [2]),
        ([(61, 1)] * 6, []),
        ([(16, 0)] * 6, []),  # successful exits
        ([(4, 0)] * 20, []),
        ([(3, 0)] * 6, [4]),
        ([(1, 0)] * 6, [4]),
        ([(30, 1), (30, 1), (90, 1), (30, 1), (30, 1)], []),
        ([(30, 1), (30, 1), (30, None), (30, 1), (30, 1)], []),  # a requested restart
        ([(30, 1)] * 4 + [(90, 1)] + [(30, 1)] * 3, [2, 7]),
    ],
)
def test_three_short_failed_runs_in_a_row_are_a_crash_loop(runs, expected):
    history, now, alerts = FailureHistory(), 0, []
    for index, (seconds, code) in enumerate(runs):
        history, _ = decide_alert(SPEC, history, [events.StartOutcome("d", True, False)], now)
        now += seconds * SECOND
        if code is None:
            end = DaemonStopping("d", 7, 15, 10, "restart")
        else:
            end = DaemonDied("d", 7, code << 8, seconds * SECOND, False, 0, False)
        history, alert = decide_alert(SPEC, history, [events.Log(end)], now)
        alerts += [index] if alert else []
    assert alerts == expected


@pytest.mark.parametrize(
    ("seconds", "has_timed_out", "expected"),
    [(10, False, False), (59, False, False), (60, False, True), (10, True, True)],
)
def test_stalled_start_raises_an_alert_unless_it_may_be_slow(seconds, has_timed_out, expected):
    assert commands.is_stuck_alert_due(seconds * SECOND, has_timed_out=has_timed_out) == expected


def test_each_stuck_start_raises_its_alert():
    """The second one may last for days, and nothing else would report it."""
    history, _ = commands.decide_stuck_alert(FailureHistory(), 100 * SECOND)
    assert commands.decide_stuck_alert(history, 120 * SECOND)[1].reason == "stuck"


def alert_batch(text):
    """Return an alert for a reason, with the prefix "*" for that of the master."""
    variables = commands.alert_variables("d", commands.FailureAlert(text.lstrip("*"), None, 0))
    batch = commands.CommandBatch(SPEC, 0, "on_failure", ("a",), 0, variables=variables)
    return batch.replace(is_global=text.startswith("*"))


@pytest.mark.parametrize(
    ("running", "admitted"),
    [
        (["failed"] * 7, {"failed", "stuck", "*stuck"}),
        (["failed"] * 8, set()),
        (["stuck"] * 2 + ["*stuck"], {"failed", "stuck", "*stuck"}),
        (["stuck"] * 3, {"failed", "*stuck"}),
        (["*stuck"] * 4 + ["failed"] * 3, {"failed"}),
    ],
)
def test_alerts_for_stuck_starts_leave_places_for_others(running, admitted):
    batches = [alert_batch(each) for each in running]
    texts = "failed", "stuck", "*stuck"
    assert {x for x in texts if commands.may_start_alert(alert_batch(x), batches)} == admitted


def test_alert_for_a_stuck_start_never_runs_with_fewer_settings():
    assert commands.has_fallback(alert_batch("failed"))
    assert not commands.has_fallback(alert_batch("failed").replace(is_fallback=True))
    assert not commands.has_fallback(alert_batch("stuck"))


@pytest.mark.parametrize(
    ("keys", "paths"),
    [
        ("log = /nas/log", ["."]),
        ("chdir = /a\nenvfile = -/b\nexpand_file = /c", ["/a", "/b", "/c"]),
        ("credential = key:/a\nmounts = /b:/c", [".", "/a", "/b"]),
        ("root = /a", ["/a/"]),
    ],
)
def test_paths_that_an_alert_needs(keys, paths):
    assert commands.list_alert_paths(daemon(keys)) == paths


@pytest.mark.parametrize(
    ("key", "texts", "error", "options", "outcome"),
    [
        ("pre_start", "a b", "", {}, "next"),
        ("pre_start", "a b", "exit 1", {}, "failed"),
        ("pre_start", "-a b", "exit 1", {}, "next"),
        ("pre_start", "-a", "no such user", {"is_set_up": False}, "done"),
        ("pre_start", "a b", "killed", {"is_late": True}, "failed"),
        ("stop_command", "-a", "exit 1", {}, "done"),
        ("stop_command", "-a b", "no such user", {"is_set_up": False}, "next"),
        ("stop_command", "-a", "no such user", {"is_set_up": False}, "failed"),
        ("post_stop", "a b", "exit 1", {}, "failed"),
        ("post_stop", "a b", "killed", {"is_late": True}, "next"),
        ("post_stop", "a", "killed", {"is_late": True}, "failed"),
    ],
)
def test_commands_run_in_order_until_one_fails(key, texts, error, options, outcome):
    batch = commands.CommandBatch(SPEC, 1, key, tuple(texts.split()), 0)
    rest, failure = commands.advance(batch, error, **options)
    assert ("next" if rest else "failed" if failure else "done") == outcome


@pytest.mark.parametrize(
    ("key", "failed_step", "expected"),
    [
        ("post_stop", "fence", True),
        ("post_stop", "", True),  # killed during its setup
        ("post_stop", "chdir", False),
        ("post_stop", None, False),  # it has begun
        ("pre_start", "", False),
    ],
)
def test_only_a_post_stop_that_never_ran_starts_again_after_the_lease(key, failed_step, expected):
    batch = commands.CommandBatch(SPEC.replace(legion="l"), 1, key, ("a",), 0)
    failure = None if failed_step is None else events.SpawnFailed(1, failed_step, 0, "", True)
    assert commands.must_start_again(batch, failure) == expected


def test_only_post_stop_and_alerts_of_a_legion_daemon_run_without_the_lease():
    batch = commands.CommandBatch(SPEC.replace(legion="l"), 1, "pre_start", ("a",), 0)
    assert commands.needs_lease(batch)
    assert commands.check_lease(batch, is_held=False) is None
    cleanup = commands.check_lease(batch.replace(key="post_stop"), is_held=False)
    assert cleanup.variables == ("LOWSUPER_LEGION_LEASE=lost",)
    exempt = cleanup, batch.replace(key="on_failure"), batch.replace(spec=SPEC)
    assert not any(map(commands.needs_lease, exempt))


@pytest.mark.parametrize(("status", "text"), [(3 << 8, "3"), (9, "137"), (None, "")])
def test_alert_reports_the_exit_status_as_a_shell_does(status, text):
    alert = commands.FailureAlert("failed", status, 0)
    assert f"FAILED_EXIT_STATUS={text}" in commands.alert_variables("d", alert)


@pytest.mark.parametrize(("checked_from", "failed_checks"), [(0, 0), (1, 1)])
def test_check_that_cannot_run_counts_only_in_a_trial(checked_from, failed_checks):
    up, result = UP.replace(checked_from=checked_from), events.HealthCheckResult(1, "x", False)
    state, _ = step(SPEC.replace(health=ProbeSpec("exec", "x")), up, result, SECOND)
    assert state.failed_checks == failed_checks


@pytest.mark.parametrize("event", [events.Stop(), events.Kill()], ids=str)
@pytest.mark.parametrize(
    ("image_env", "is_ready", "is_early"),
    [((1,), False, True), ((1,), True, False), ((), False, False)],
)
def test_only_an_image_that_is_not_ready_may_be_initializing(event, image_env, is_ready, is_early):
    spec = SPEC.replace(image_env=image_env, ready=ProbeSpec("notify"))
    state, _ = step(spec, UP.replace(ready=is_ready), event, SECOND)
    assert state.may_be_initializing == is_early


def test_stop_after_a_forced_shutdown_does_not_bring_post_stop_back():
    spec = daemon("post_stop = true")
    state, _ = step(spec, READY, events.Kill(), NOW)
    state, _ = step(spec, state, events.Stop(), NOW)
    _, actions = step(spec, state, events.Exited(RUN, signal.SIGKILL, has_processes=False), NOW)
    assert not any(isinstance(each, events.RunCommands) for each in actions)


def test_volume_is_filled_before_the_start_even_without_pre_start():
    spec = daemon("mounts = /data:/mnt")
    spec = spec.replace(mounts=(spec.mounts[0].replace(is_volume=True),))
    _, actions = step(spec, Down(), events.Start(), NOW)
    assert any(isinstance(each, events.RunCommands) for each in actions)


@pytest.mark.parametrize("post_stop", [(), ("x",)])
@pytest.mark.parametrize(
    ("interruption", "is_ok"),
    [(events.Start(), True), (events.Stop(), False), (events.TimerExpired(1), False)],
)
def test_oneshot_with_leftovers_has_one_outcome_at_its_end(post_stop, interruption, is_ok):
    spec = SPEC.replace(kind="oneshot", post_stop=post_stop)
    state, outcomes = UP.replace(ready=False, first_attempt=True), []
    ending = events.KillDomainEmpty(1), events.CommandsFinished(1, "post_stop", "")
    for number, event in enumerate((events.Exited(1, 0, True), interruption, *ending)):
        state, actions = step(spec, state, event, number * SECOND)
        outcomes += [each.ok for each in actions if isinstance(each, events.StartOutcome)]
    assert outcomes == [is_ok]
