"""The master's state machine: daemons that start on a schedule, on demand or by hand."""

from __future__ import annotations

import pytest

from lowsuper.core import events
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Down, Finished
from lowsuper.core.events import (
    Boot,
    ConfigReloaded,
    ControlCommand,
    DaemonDown,
    DaemonFinished,
    Dispatch,
    ExitMaster,
    Log,
    LordChanged,
    RemoveDaemon,
    RenameOldInstance,
    Start,
    StartOutcome,
    StartTriggered,
    Terminate,
)
from lowsuper.core.master import ENDED, RUNNING, STOPPING, MasterState, find_waiting, legion_jobs
from lowsuper.core.report.log_events import ScheduledRunSkipped
from tests.support.pure.master_play import UP, Play, applied, config, daemon, going

HOUR = 3600 * SECOND
BACKUP = daemon("backup", kind="oneshot", restart="never", at=("30 4 * * *",))
TOOL = daemon("tool", start="on-demand", restart="on-failure")
CHORE = daemon("chore", start="manual")
JOB = daemon("job", kind="oneshot", every=HOUR, legion="l")


def begin(*daemons):
    """Return a master that has started, and has nothing to run yet."""
    play = Play(config(*daemons))
    play.step(Boot())
    assert play.state.phase == RUNNING
    return play


def test_scheduled_daemon_starts_only_when_due():
    play = Play(config(daemon("web"), BACKUP))
    actions = play.step(Boot())
    assert [each for each in actions if isinstance(each, Dispatch)] == [Dispatch("web", Start())]
    assert find_waiting(play.spec, play.state, play.daemons) == {"web"}
    assert play.step(StartTriggered(("backup",))) == []  # the others come first
    actions = play.step(StartOutcome("web", True, True))
    assert Dispatch("backup", Start()) in actions
    assert play.state.phase == RUNNING


def test_scheduled_daemon_does_not_wait_for_an_unready_daemon():
    play = Play(config(daemon("web"), BACKUP))
    play.step(Boot())
    play.daemons["web"] = UP.replace(ready=False)
    assert play.step(StartTriggered(("backup",))) == [Dispatch("backup", Start())]


def test_scheduled_run_is_skipped_while_the_previous_run_is_active():
    play = begin(BACKUP)
    play.step(StartTriggered(("backup",)))
    play.daemons["backup"] = UP.replace(ready=False)
    assert play.step(StartTriggered(("backup",))) == [Log(ScheduledRunSkipped("backup"))]


def test_scheduled_daemon_with_overlap_runs_concurrently():
    play = begin(BACKUP.replace(overlap=True))
    assert play.step(StartTriggered(("backup",))) == [Dispatch("backup", Start())]
    play.daemons["backup"] = run = UP.replace(ready=False)
    aside = f"backup~{run.run}"
    assert play.step(StartTriggered(("backup",))) == [
        RenameOldInstance("backup", aside),
        Dispatch("backup", Start()),
    ]
    play.daemons |= {aside: run, "backup": run.replace(run=run.run + 1)}
    # This outcome is not attributed to the other run.
    assert play.step(StartOutcome("backup", True, True)) == []
    assert play.step(DaemonFinished(aside, False, 0)) == [RemoveDaemon(aside)]
    assert play.state.active_count == 1
    play.state = play.state.with_deployment(
        old_instances=tuple(("backup", f"backup~{n}") for n in range(99))
    )
    assert play.step(StartTriggered(("backup",))) == [Log(ScheduledRunSkipped("backup"))]


def test_manually_stopped_scheduled_daemon_runs_only_after_allow():
    play = begin(BACKUP)
    play.step(ControlCommand("stop", ("backup",)))
    assert play.step(StartTriggered(("backup",))) == []
    assert play.step(ControlCommand("allow", ("backup",))) == []
    assert play.step(StartTriggered(("backup",))) == [Dispatch("backup", Start())]


def test_scheduled_legion_daemon_runs_only_on_the_lord():
    play = begin(BACKUP.replace(legion="l"))
    assert play.step(StartTriggered(("backup",))) == [events.RunLost("backup", "not-started")]
    assert play.step(LordChanged("l", True)) == []
    assert play.step(StartTriggered(("backup",))) == [Dispatch("backup", Start())]


def test_reload_restarts_interrupted_daemons_once_all_others_are_up():
    play = Play(config(daemon("web"), BACKUP), web=UP).boot()
    play.daemons["backup"] = UP.replace(ready=False)
    assert Dispatch("backup", Start()) not in play.step(ConfigReloaded(changed=("backup",)))
    play.daemons["backup"] = Down()
    assert play.step(DaemonDown("backup")) == []
    assert play.step(DaemonDown("web")) == [Dispatch("web", Start())]
    assert Dispatch("backup", Start()) in play.step(StartOutcome("web", True, True))


def test_reload_does_not_start_a_scheduled_daemon():
    play = begin(BACKUP)
    actions = play.step(ConfigReloaded())
    assert play.state.phase == RUNNING
    assert Dispatch("backup", Start()) not in actions


def test_service_changed_to_scheduled_stops_and_awaits_its_schedule():
    play = Play(config(BACKUP), backup=UP)
    play.state = MasterState(phase=RUNNING, active_count=1)
    actions = play.step(applied((), (), ("backup",)))
    assert Dispatch("backup", Terminate()) in actions
    play.daemons["backup"] = Down()
    assert play.step(DaemonDown("backup")) == []


def test_first_run_of_a_job_waits_for_the_service_that_it_replaces():
    play = Play(config(daemon("poll", kind="oneshot", every=HOUR)), poll=UP)
    play.state = MasterState(phase=RUNNING, active_count=1)
    assert Dispatch("poll", Terminate()) in play.step(applied((), (), ("poll",)))
    play.daemons["poll"] = going()
    assert play.step(StartTriggered(("poll",))) == []
    play.daemons["poll"] = Down()
    assert Dispatch("poll", Start()) in play.step(DaemonDown("poll"))


def test_master_with_a_scheduled_daemon_is_never_done():
    finished = daemon("once", kind="oneshot")
    for daemons, phase in (((finished,), STOPPING), ((finished, BACKUP), RUNNING)):
        play = Play(config(*daemons, exit_when_done=True))
        play.step(Boot())
        play.daemons["once"] = Finished(1, "done", 0)
        play.step(StartOutcome("once", True, True))
        play.step(DaemonFinished("once", False, 0))
        assert play.state.phase in (phase, ENDED if phase == STOPPING else phase)


def test_triggered_daemon_is_started_once_without_a_log_line():
    play = begin(TOOL, CHORE)
    assert play.step(StartTriggered(("tool",))) == [Dispatch("tool", Start())]
    play.daemons["tool"] = UP
    assert play.step(StartTriggered(("tool",))) == []


def test_startup_does_not_wait_for_an_on_demand_daemon():
    play = Play(config(daemon("web"), TOOL, CHORE))
    actions = play.step(Boot())
    assert [each for each in actions if isinstance(each, Dispatch)] == [Dispatch("web", Start())]
    play.step(StartOutcome("web", True, True))
    assert play.state.phase == RUNNING
    assert find_waiting(play.spec, play.state, play.daemons) == set()


@pytest.mark.parametrize("called", [TOOL, CHORE])
def test_active_on_demand_daemon_restarts_after_a_change(called):
    play = Play(config(called), **{called.name: UP})
    play.state = MasterState(phase=RUNNING, active_count=1)
    assert Dispatch(called.name, Terminate()) in play.step(applied((), (), (called.name,)))
    play.daemons[called.name] = Down()
    assert Dispatch(called.name, Start()) in play.step(DaemonDown(called.name))


@pytest.mark.parametrize("called", [TOOL, CHORE])
def test_active_on_demand_daemon_restarts_after_a_reload(called):
    play = Play(config(called), **{called.name: UP})
    play.state = MasterState(phase=RUNNING, active_count=1)
    play.step(ConfigReloaded())
    play.daemons[called.name] = Down()
    assert Dispatch(called.name, Start()) in play.step(DaemonDown(called.name))


def test_master_is_done_when_only_unrequested_daemons_remain():
    play = Play(config(daemon("job"), CHORE, exit_when_done=True), job=UP).boot()
    play.daemons["job"] = Finished(1, "done", 0)
    assert play.step(DaemonFinished("job", False, 0))[-1] == ExitMaster(0)


def test_master_with_an_on_demand_daemon_is_never_done():
    play = Play(config(daemon("job"), TOOL, exit_when_done=True), job=UP).boot()
    play.daemons["job"] = Finished(1, "done", 0)
    play.step(DaemonFinished("job", False, 0))
    assert play.state.phase == RUNNING


def elect(*daemons):
    """Return a master that has no daemon running, and leads the legions of these daemons."""
    play = Play(config(*daemons))
    play.step(events.Boot())
    for each in daemons:
        play.step(events.LordChanged(each.legion, lord=True))
    return play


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
