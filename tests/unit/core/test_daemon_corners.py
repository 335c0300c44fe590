"""A daemon's decisions in states that a scenario cannot reach, such as after a late event."""

from __future__ import annotations

import signal

import pytest

from lowsuper.core import events
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import (
    AwaitingPidfile,
    CheckingPidfile,
    Down,
    Starting,
    Stopping,
    Up,
    idleness,
    step,
)
from lowsuper.core.daemon.early_start import refusal_reason
from lowsuper.core.daemon.spare_policy import supports_spare
from lowsuper.core.daemon.states import DOWN
from lowsuper.core.report import log_events
from lowsuper.core.spec.model import MasterSpec, apply_defaults
from tests.support.config_world import load_text

RUN = 3
PID = 77
BORN = 100 * SECOND
NOW = 104 * SECOND
FREQ = 10 * SECOND
FAILURE = 1 << 8

LAUNCHING = AwaitingPidfile(RUN, BORN, BORN + FREQ, BORN, 1, PID)
LAUNCHED = LAUNCHING.replace(exited=True, status=0)
CRASHED = LAUNCHING.replace(exited=True, status=FAILURE, main_lost=True)
NOT_FOUND = events.ProcessNotFound(RUN, "no pidfile", has_processes=True, should_log=False)
LOOKUP_FAILED = events.LookupFailed(RUN, "no memory")
READY = Up(RUN, BORN, 1, PID)
UNREADY = READY.replace(ready=False)


def daemon(*keys):
    lines = ("[lowsuper]", "edition = 2", "[daemon:db]", "cmd = db", *keys)
    return apply_defaults(load_text("\n".join(lines))).daemons[0]


def smart(*keys):
    return daemon("pidfile = /db.pid", *keys)


def logged(actions, kind):
    messages = (each.event for each in actions if isinstance(each, events.Log))
    return [each for each in messages if isinstance(each, kind)]


def signals(actions):
    return [each for each in actions if isinstance(each, events.SendSignal)]


# Waiting for a pidfile.


@pytest.mark.parametrize("state", [LAUNCHED, CRASHED.replace(exited=False)])
def test_late_status_counts_only_for_a_main_process_that_has_exited(state):
    assert step(smart(), state, events.Reaped(RUN, signal.SIGKILL), NOW) == (state, ())


def test_status_of_the_start_command_does_not_replace_that_of_the_main_process():
    after, _ = step(smart(), CRASHED, NOT_FOUND.replace(launcher_status=0), NOW)
    assert after.status == FAILURE


@pytest.mark.parametrize(
    "state", [LAUNCHING.replace(main_lost=True), LAUNCHING.replace(overdue=True)]
)
def test_only_a_timely_start_command_may_have_called_on_another_service(state):
    after, _ = step(smart(), state, events.Exited(RUN, 0, has_processes=False), NOW)
    assert not after.delegated


def test_dead_process_in_the_pidfile_does_not_fail_a_start_command_that_still_runs():
    state = LAUNCHING.replace(expired=True)
    after, _ = step(smart(), state, NOT_FOUND.replace(main_exited=True), BORN + FREQ)
    assert isinstance(after, AwaitingPidfile)


def test_dead_process_in_the_pidfile_fails_a_start_only_after_freq():
    event = NOT_FOUND.replace(main_exited=True)
    early, _ = step(smart(), LAUNCHED, event, NOW)
    late, _ = step(smart(), LAUNCHED.replace(expired=True), event, BORN + FREQ)
    assert isinstance(early, AwaitingPidfile)
    assert isinstance(late, Stopping)


def test_failed_start_command_does_not_shorten_the_wait_for_another_service():
    state = LAUNCHED.replace(status=FAILURE, empty=True, delegated=True)
    after, _ = step(smart(), state, NOT_FOUND.replace(has_processes=False), NOW)
    assert after.deadline == state.deadline


def test_failed_lookup_of_an_overdue_pidfile_is_repeated_after_freq():
    state = LAUNCHING.replace(overdue=True, deadline=BORN + 100 * FREQ)
    after, _ = step(smart(), state, LOOKUP_FAILED, NOW)
    assert after.deadline == NOW + FREQ
    assert step(smart(), state, NOT_FOUND, NOW)[0].deadline == state.deadline


def test_failed_start_command_without_start_timeout_has_freq():
    state = LAUNCHED.replace(status=FAILURE, expired=True)
    after, _ = step(smart(), state, NOT_FOUND, BORN + FREQ)
    assert isinstance(after, Stopping)


def test_overdue_pidfile_of_a_restart_is_no_outcome_of_a_first_attempt():
    _, actions = step(smart(), LAUNCHING.replace(expired=True), NOT_FOUND, BORN + FREQ)
    assert logged(actions, log_events.PidfileOverdue)
    assert not any(isinstance(each, events.StartOutcome) for each in actions)


def test_successor_of_a_process_that_this_master_never_saw_is_adopted():
    state = CRASHED.replace(pid=0, logged=True)
    found = events.ProcessFound(RUN, PID, 0, 0, domain_type="cgroup", started_at=BORN, reason="")
    _, actions = step(smart(), state, found, NOW)
    assert logged(actions, log_events.DaemonAdopted)


def test_exit_with_an_unknown_status_after_the_reload_signal_is_due_to_it():
    state = CRASHED.replace(status=None, empty=True)
    state = state.replace(notified_until=NOW, notified_with=signal.SIGHUP)
    after, _ = step(smart("restart = never"), state, NOT_FOUND.replace(has_processes=False), NOW)
    assert isinstance(after, CheckingPidfile)


def test_stale_pidfile_without_processes_does_not_delay_a_start():
    stale = NOT_FOUND.replace(has_processes=False, should_log=True, main_exited=True)
    after, _ = step(smart(), CheckingPidfile(RUN, 0), stale, NOW)
    assert isinstance(after, Starting)


def test_leftovers_are_not_awaited_to_write_a_pidfile_that_lowsuper_writes():
    event = NOT_FOUND.replace(main_exited=True)
    after, _ = step(smart("daemonize = true"), CheckingPidfile(RUN, 0), event, NOW)
    assert isinstance(after, Stopping)


def test_exit_of_a_smart_daemon_before_min_uptime_counts_as_no_uptime():
    state = CRASHED.replace(empty=False, expired=True)
    after, _ = step(smart("min_uptime = 60"), state, NOT_FOUND, NOW)
    assert after.started_at == NOW


# Readiness and health.


@pytest.mark.parametrize("event", [events.CheckHealth(BORN), events.HealthCheckResult(RUN, "down")])
def test_health_is_not_checked_before_readiness(event):
    spec = daemon("ready = notify", "health = tcp:80")
    assert step(spec, UNREADY, event, NOW) == (UNREADY, ())


@pytest.mark.parametrize(("detail", "is_excused"), [("", True), ("status 429", False)])
def test_only_an_excused_429_is_recorded_as_a_rate_limit(detail, is_excused):
    event = events.HealthCheckResult(RUN, detail, cause=events.RATE_LIMITED)
    after, _ = step(daemon("health = tcp:80"), READY, event, NOW)
    assert after.is_rate_limited == is_excused


def test_start_timeout_reports_why_the_last_probe_failed():
    spec = daemon("ready = tcp:80", "start_timeout = 4")
    state, _ = step(spec, UNREADY, events.NotReady(RUN, "refused"), NOW)
    _, actions = step(spec, state, events.TimerExpired(RUN), NOW)
    assert [each.detail for each in logged(actions, log_events.StartTimedOut)] == ["refused"]


def test_start_timeout_has_a_reason_even_without_a_probe_result():
    spec = daemon("ready = notify", "start_timeout = 4")
    _, actions = step(spec, UNREADY, events.TimerExpired(RUN), NOW)
    (timeout,) = logged(actions, log_events.StartTimedOut)
    assert timeout.detail


def test_run_that_was_never_ready_has_no_uptime():
    spec = daemon("ready = notify", "start_timeout = 4")
    after, _ = step(spec, UNREADY, events.TimerExpired(RUN), NOW)
    assert after.started_at == NOW


def test_open_connection_ends_the_idle_time():
    state = idleness.IdleState(BORN, NOW, used=BORN)
    after = idleness.sample(state, NOW, 4 * SECOND, has_arrived=False, is_connected=True)
    assert not idleness.is_idle(after, NOW, 4 * SECOND)


def test_health_checks_may_postpone_an_idle_stop_by_half_of_its_time():
    state = idleness.IdleState(BORN + SECOND, NOW, used=BORN)
    assert idleness.allows_check(state, NOW, 10 * SECOND)
    assert not idleness.allows_check(state, NOW + SECOND, 10 * SECOND)


# Stopping.


def test_stop_after_a_forced_shutdown_does_not_bring_post_stop_back():
    spec = daemon("post_stop = true")
    state, _ = step(spec, READY, events.Kill(), NOW)
    state, _ = step(spec, state, events.Stop(), NOW)
    _, actions = step(spec, state, events.Exited(RUN, signal.SIGKILL, has_processes=False), NOW)
    assert not any(isinstance(each, events.RunCommands) for each in actions)


def test_stuck_daemon_that_is_started_again_is_not_abandoned():
    stuck = Stopping(RUN, BORN, NOW, BORN, 1, PID, DOWN, killed=True, stuck_logged=True)
    state, _ = step(daemon(), stuck, events.Start(), NOW)
    state, _ = step(daemon(), state, events.TimerExpired(RUN), NOW)
    assert isinstance(state, Stopping)


def test_killed_image_without_a_probe_is_not_said_to_be_initializing():
    spec = daemon("type = oneshot").replace(image_env=("PATH=/bin",))
    after, _ = step(spec, UNREADY, events.Kill(), NOW)
    assert not after.may_be_initializing


def test_image_that_is_stopped_before_its_pidfile_exists_is_signaled():
    spec = smart("ready = notify").replace(image_env=("PATH=/bin",))
    _, actions = step(spec, LAUNCHING, events.Terminate(), NOW)
    assert signals(actions)


def test_notifypid_sends_no_signal_with_stopsignal_none():
    _, actions = step(smart("notifypid = true", "stopsignal = none"), READY, events.Stop(), NOW)
    assert signals(actions) == []


def test_stop_signal_reaches_all_processes_of_a_daemon_in_the_background():
    spec = daemon().replace(stop_group=False)
    _, actions = step(spec, READY.replace(background=True), events.Stop(), NOW)
    assert [each.group for each in signals(actions)] == [True]


@pytest.mark.parametrize(
    ("stop_group", "main_exited"), [(False, False), (True, False), (False, True)]
)
def test_signal_after_stop_command_reaches_the_group_if_it_has_to(stop_group, main_exited):
    spec = daemon("stop_command = true").replace(stop_group=stop_group)
    state, _ = step(spec, READY, events.Stop(), NOW)
    if main_exited:
        state, _ = step(spec, state, events.Exited(RUN, 0, has_processes=True), NOW)
    _, actions = step(spec, state, events.CommandsFinished(RUN, "stop_command", ""), NOW)
    assert [each.group for each in signals(actions)] == [stop_group or main_exited]


# Starting.


def test_volume_is_filled_before_the_start_even_without_pre_start():
    spec = daemon("mounts = /data:/mnt")
    spec = spec.replace(mounts=(spec.mounts[0].replace(is_volume=True),))
    _, actions = step(spec, Down(), events.Start(), NOW)
    assert any(isinstance(each, events.RunCommands) for each in actions)


@pytest.mark.parametrize("fields", [{"legion": "l"}, {"every": FREQ}])
def test_legion_daemons_and_jobs_get_no_spare(fields):
    assert supports_spare(daemon())
    assert not supports_spare(daemon().replace(**fields))


@pytest.mark.parametrize(("chdir", "is_refused"), [("/app", False), ("app", True), (None, True)])
def test_chdir_of_the_master_does_not_matter_to_an_early_daemon_with_its_own(chdir, is_refused):
    early = daemon("start = early").replace(chdir=chdir)
    spec = MasterSpec("m", daemons=(early,), chdir="/srv")
    assert bool(refusal_reason(spec)) == is_refused
