"""The master's decisions in situations that a scenario cannot arrange, such as two close events."""

from __future__ import annotations

import pytest

from lowsuper.core import events
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Down, Finished, Starting, Stopping, Up
from lowsuper.core.daemon.states import DOWN
from lowsuper.core.master import (
    RELOADING,
    RUNNING,
    STOPPING,
    MasterState,
    conditions,
    legion_jobs,
    plan,
    published_ports,
    trials,
    watch_loops,
)
from lowsuper.core.master.states import Trial
from lowsuper.core.master.watched_files import MAX_DEBOUNCE
from lowsuper.core.report import log_events
from lowsuper.core.spec.backoff import BURST, INTERVAL
from lowsuper.core.spec.hook import Exec, Hook
from lowsuper.core.spec.values import Command
from tests.support.config_world import load_text
from tests.support.master_play import ORIGIN, UP, Play, config, daemon

HOUR = 3600 * SECOND
RELOAD = events.FifoCommand("r")
SHUTDOWN = events.FifoCommand("q")
ONESHOT = daemon("setup", kind="oneshot")
JOB = daemon("job", kind="oneshot", every=HOUR, legion="l")
STOPPING_RUN = Stopping(1, 0, 0, 0, 1, 77, DOWN)
MEMBERS = """
[daemon:web]
command = web
network = shop
publish = 8080:80
[daemon:db]
command = db
network = shop
"""


def logged(actions, kind):
    messages = (each.event for each in actions if isinstance(each, events.Log))
    return [each for each in messages if isinstance(each, kind)]


def elect(*daemons):
    """Return a master that has no daemon running, and leads the legions of these daemons."""
    play = Play(config(*daemons))
    play.step(events.Boot())
    for each in daemons:
        play.step(events.LordChanged(each.legion, lord=True))
    return play


def test_reload_that_overtakes_a_throttled_one_satisfies_it():
    play = Play(config(daemon("web"))).boot()
    for _ in range(BURST):
        play.step(RELOAD)
        play.step(events.ConfigRejected())
    assert logged(play.step(events.FifoCommand("R")), log_events.ActionThrottled)
    play.now += INTERVAL
    assert events.LoadConfig() in play.step(RELOAD)
    assert play.state.reload.forced
    play.now += HOUR
    assert play.step(events.ConfigRejected()) == []


def test_restarts_by_watch_are_throttled():
    play = Play(config(daemon("web", watch=("/src",)), touch_settle=0)).boot()
    actions = []
    for _ in range(BURST + 1):
        actions += play.step(events.DaemonFileTouched("/src", ("web",)))
        actions += play.step(events.TimerExpired(0))
    assert len(logged(actions, log_events.ActionThrottled)) == 1


@pytest.mark.parametrize(
    "change", [events.DaemonFileTouched("/src", ("web",)), events.ReloadFileTouched("/src")]
)
def test_file_that_keeps_changing_does_not_postpone_its_effect_forever(change):
    play = Play(config(daemon("web"), touch_settle=2 * SECOND)).boot()
    for play.now in range(0, MAX_DEBOUNCE, SECOND):
        actions = play.step(change)
    assert actions == [events.SetTimer(0, MAX_DEBOUNCE)]


def test_touch_hook_of_an_earlier_configuration_is_not_run():
    play = Play(config(daemon("web"))).boot()
    hook = Hook("touch", Exec(Command("true", ("true",))), ORIGIN)
    assert play.step(events.HookFileTouched(hook)) == []


def test_exit_when_done_waits_for_a_configuration_that_is_being_read():
    play = Play(config(daemon("web", restart="never"), exit_when_done=True)).boot()
    play.step(events.ControlCommand("apply", (), "uid 0"))
    play.daemons["web"] = Finished(1, "exited", 0)
    play.step(events.DaemonFinished("web", False, 0))
    assert play.state.phase == RUNNING
    assert events.ExitMaster(0) in play.step(events.ConfigRejected())


def test_answer_about_smart_daemons_stops_nothing_without_a_shutdown():
    play = Play(config(daemon("db", pidfile="/db.pid"))).boot()
    play.step(events.SmartFateChanged("undecided"))
    assert play.step(events.SmartFateChanged("stop")) == []


def test_poweroff_during_a_shutdown_is_no_second_request():
    play = Play(config(daemon("web"), daemon("db", pidfile="/db.pid"))).boot()
    play.step(SHUTDOWN)
    assert play.step(events.SmartFateChanged("stop", "poweroff")) == []
    assert play.state.phase == STOPPING


def test_shutdown_counts_a_smart_daemon_that_it_stops_like_a_plain_one():
    plain = Play(config(daemon("db"))).boot()
    smart = Play(config(daemon("db", pidfile="/db.pid"))).boot()
    smart.step(events.SmartFateChanged("stop"))
    expected = logged(plain.step(SHUTDOWN), log_events.ShutdownStarted)
    assert logged(smart.step(SHUTDOWN), log_events.ShutdownStarted) == expected


def test_shutdown_leaves_smart_daemons_alone_until_their_fate_is_known():
    play = Play(config(daemon("web"), daemon("db", pidfile="/db.pid"))).boot()
    play.step(events.SmartFateChanged("undecided"))
    actions = play.step(SHUTDOWN)
    assert events.Dispatch("web", events.Stop()) in actions
    assert events.Broadcast(events.Stop()) not in actions


def test_loss_of_one_lease_cuts_off_no_job_of_another_legion():
    play = elect(JOB, JOB.replace(name="other", legion="m"))
    play.daemons.update(job=UP, other=UP)
    actions = play.step(events.LordChanged("l", lord=False))
    assert [each.name for each in actions if isinstance(each, events.RunLost)] == ["job"]


def test_lost_run_of_a_removed_job_is_ignored():
    assert elect(JOB).step(events.RunLost("removed", "cut-off")) == []


def test_lost_run_without_a_next_time_is_a_problem_until_its_job_is_removed():
    play = elect(JOB)
    play.step(events.RunLost("job", "cut-off"))
    (lost,) = legion_jobs.find_unresolved(play.state, play.daemons, 1000 * HOUR)
    assert lost.name == "job"
    assert legion_jobs.find_unresolved(play.state, {}, 0) == []


def test_only_the_first_run_of_an_interval_waits_for_an_election():
    play = Play(config(daemon("tool", start="manual", legion="l")))
    play.step(events.Boot())
    play.step(events.StartTriggered(("tool",)))
    assert play.step(events.LordChanged("l", lord=True)) == []


@pytest.mark.parametrize(
    ("before", "after", "result"),
    [
        (UP, STOPPING_RUN, True),  # its remaining processes are being stopped
        (STOPPING_RUN, STOPPING_RUN, None),  # it has exited on request
        (UP, Down(1), None),
    ],
)
def test_exit_with_success_is_a_result_only_if_a_oneshot_was_not_interrupted(before, after, result):
    exited = events.Exited(1, 0, has_processes=True)
    assert conditions.judge_attempt(ONESHOT, before, exited, after) is result


@pytest.mark.parametrize(("spawns", "has_failed"), [(1, False), (2, True)])
def test_retry_of_a_oneshot_shows_that_an_attempt_has_failed(spawns, has_failed):
    assert conditions.shows_failed_attempt(Starting(2, 0, spawns)) == has_failed
    assert conditions.shows_failed_attempt(Up(2, 0, spawns, 77)) == has_failed


def test_daemon_without_a_health_check_shares_none():
    assert not conditions.can_share_check(daemon("web", listen=("socket",)))


@pytest.mark.parametrize(
    "trial", [Trial("other", is_checked=True, final_at=SECOND), Trial("web", final_at=SECOND)]
)
def test_429_is_excused_only_in_the_final_check_of_its_own_daemon(trial):
    spec = config(daemon("web"), daemon("other"))
    state = MasterState().with_deployment(trials=(trial,))
    refused = events.HealthCheckResult(1, "status 429", cause=events.RATE_LIMITED)
    _, result = trials.review_probe(spec, state, "web", 0, refused, now=SECOND)
    assert result == refused


def test_only_a_start_makes_a_change_of_a_watched_file_early():
    stopping = log_events.DaemonStopping("web", 77, 15, SECOND, "stop")
    assert not watch_loops.is_early(STOPPING_RUN, [(0, stopping)], SECOND)


def test_image_with_a_writable_mount_cannot_be_reverted():
    spec = load_text("[daemon:db]\ncommand = db\nauto_revert = true\nmounts = /data:/mnt\n")
    (db,) = spec.daemons
    assert plan.can_revert(db, spec)
    assert not plan.can_revert(db.replace(image="postgres"), spec)


def test_ports_of_a_removed_member_close_with_its_process():
    spec = load_text(MEMBERS)
    without = spec.replace(daemons=tuple(each for each in spec.daemons if each.name != "web"))
    state = MasterState(phase=RUNNING)
    running = published_ports.list_publishers(without, state, spec.daemons, {"web": UP})
    assert [each.name for each in running] == ["web"]
    assert published_ports.list_publishers(without, state, spec.daemons, {"web": Down(1)}) == []


def test_network_keeps_its_ports_while_a_reload_runs_its_hooks():
    state = MasterState(phase=RELOADING)
    assert published_ports.is_connected(load_text(MEMBERS), state, "net-shop", {})
