"""The master's state machine: reloads, `apply`, touched files and overlapping restarts."""

from __future__ import annotations

import pytest

from lowsuper.core import events
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Down, Finished, Starting, Up
from lowsuper.core.events import (
    AnnounceReady,
    Boot,
    Broadcast,
    CancelLoad,
    ConfigRejected,
    ConfigReloaded,
    ControlCommand,
    DaemonDown,
    DaemonFileTouched,
    DaemonFinished,
    DaemonStateChanged,
    Dispatch,
    ExitMaster,
    FifoCommand,
    Kill,
    LoadConfig,
    Log,
    Reload,
    ReloadFileTouched,
    RemoveDaemon,
    RenameOldInstance,
    ResetFailures,
    Restart,
    SetTimer,
    SignalReceived,
    Start,
    StartOutcome,
    Terminate,
    TimerExpired,
)
from lowsuper.core.master import BOOTING, RELOADING, RUNNING, MasterState, find_waiting
from lowsuper.core.master.reloading import add_waits
from lowsuper.core.master.watched_files import MAX_DEBOUNCE
from lowsuper.core.reload.succession import Wait
from lowsuper.core.report import log_events
from lowsuper.core.report.log_events import (
    DependencyUnavailable,
    ReloadCompleted,
    ReloadStarted,
    RequestIgnored,
    StartupCompleted,
)
from lowsuper.core.spec.backoff import BURST, INTERVAL
from tests.support.pure.actions import acts, logged, notes
from tests.support.pure.master_play import (
    HUP,
    SMART,
    TERM,
    UP,
    Play,
    applied,
    ask,
    config,
    daemon,
    going,
)

WEB = daemon("web", overlap=True)
RESTART = ControlCommand("restart", ("web",))


def test_apply_that_removes_a_daemon_does_not_await_its_pending_restart():
    play = Play(config(daemon("a"), daemon("b", requires=("a",)))).boot()
    play.step(ControlCommand("restart", ("a",), "uid 0"))
    assert set(play.state.order.restarting) == {"a", "b"}
    play.spec = config(daemon("a"))
    play.step(applied((), ("b",), ()))
    play.down("b", "a")
    play.settle("a")
    assert (play.state.order.restarting, play.state.pending_starts, play.state.active_count) == (
        set(),
        0,
        1,
    )


@pytest.mark.parametrize("applies", [False, True])
def test_successor_starts_after_its_predecessor_exits(applies):
    play = Play(config(daemon("old"), daemon("c"))).boot()
    play.spec = config(daemon("new"), daemon("c"), daemon("other"))
    play.daemons = {"new": Down(), "other": Down()} | play.daemons
    waits = (Wait(("old",), ("new",)),)
    event = applied(("new", "other"), ("old",), (), waits) if applies else ConfigReloaded(waits)
    done = play.step(event)
    assert Dispatch("other", Start()) in done
    assert Dispatch("new", Start()) not in done
    play.settle("other")
    assert find_waiting(play.spec, play.state, play.daemons) >= {"new"}
    assert Dispatch("new", Start()) in play.down("old")
    play.settle("new")
    assert (play.state.order.waits, play.state.order.waiting) == ((), set())


def test_daemons_that_swap_resources_start_after_both_have_exited():
    play = Play(config(daemon("a"), daemon("b"))).boot()
    waits = (Wait(("a",), ("b",)), Wait(("b",), ("a",)))
    assert acts(play.step(applied((), (), ("a", "b"), waits))) == [
        Dispatch("b", Terminate()),
        Dispatch("a", Terminate()),
    ]
    assert acts(play.down("a")) == []
    assert acts(play.down("b")) == [Dispatch("b", Start()), Dispatch("a", Start())]


def test_apply_that_restores_a_stopping_daemon_starts_it_after_its_exit():
    play = Play(config(daemon("a"), daemon("b"))).boot()
    play.spec = config(daemon("a"))
    play.step(applied((), ("b",), ()))
    play.daemons["b"] = going()
    play.spec = config(daemon("a"), daemon("b"))
    assert Dispatch("b", Start()) not in play.step(applied(("b",), (), ()))
    assert Dispatch("b", Start()) in play.down("b")
    play.settle("b")
    assert (play.state.order.restarting, play.state.pending_starts, play.state.active_count) == (
        set(),
        0,
        2,
    )


def test_apply_starts_a_new_required_daemon_once():
    play = Play(config(daemon("b"))).boot()
    play.daemons["b"] = Finished(1, "done", 0)
    play.step(DaemonFinished("b", failed=False, status=0))
    play.spec = config(daemon("a"), daemon("b", requires=("a",)))
    done = play.step(applied(("a",), (), ("b",)))
    assert acts(done) == [Dispatch("a", Start()), Dispatch("b", ResetFailures())]
    assert (play.state.active_count, play.state.pending_starts, play.state.order.waiting) == (
        1,
        2,
        {"b"},
    )


def test_apply_does_not_start_a_manually_stopped_dependency():
    play = Play(config(daemon("a"), daemon("b"))).boot()
    play.step(ControlCommand("stop", ("a",), "uid 0"))
    play.down("a")
    play.daemons["b"] = Finished(1, "done", 0)
    play.step(DaemonFinished("b", failed=False, status=0))
    play.spec = config(daemon("a"), daemon("b", requires=("a",)))
    done = play.step(applied((), (), ("b",)))
    assert notes(done)[1:] == [DependencyUnavailable("b", "a", started=False)]
    assert (acts(done), play.state.manually_stopped) == ([Dispatch("b", ResetFailures())], ("a",))


def test_reload_discards_a_stopped_daemon_that_was_removed():
    play = Play(config(daemon("a"), daemon("b"))).boot()
    play.step(ControlCommand("stop", ("b",), "uid 0"))
    play.down("b")
    play.step(SignalReceived(HUP))
    assert RemoveDaemon("b") in play.load(config(daemon("a")))


@pytest.mark.parametrize(
    ("event", "why"),
    [
        (SignalReceived(HUP), "SIGHUP"),
        (FifoCommand("r"), "master-fifo r"),
    ],
)
def test_reload_reads_the_files_before_anything_else(event, why):
    play = Play(config(daemon("a"))).boot()
    assert play.step(event) == [Log(ReloadStarted(why, brutal=False)), LoadConfig()]
    assert play.state.phase == RUNNING


def test_rejected_reload_changes_nothing():
    play = Play(config(daemon("a"))).boot()
    before = play.state
    play.step(SignalReceived(HUP))
    assert play.step(ConfigRejected()) == []
    assert play.state.replace(buckets=()) == before


def test_reload_starts_each_daemon_after_its_previous_run_exits():
    play = Play(config(daemon("a"), daemon("b"))).boot()
    play.step(SignalReceived(HUP))
    assert acts(play.load(play.spec)) == [Broadcast(Reload())]
    assert play.state.phase == RELOADING
    assert play.down("b") == [Dispatch("b", Start())]
    assert play.settle("b") == []
    assert play.down("a") == [Dispatch("a", Start())]
    play.now = 7
    assert play.settle("a") == [Log(ReloadCompleted(7))]
    assert play.state.phase == RUNNING
    assert play.state.active_count == 2


def test_reload_starts_added_and_discards_removed_daemons():
    play = Play(config(daemon("a"), daemon("old"))).boot()
    play.step(SignalReceived(HUP))
    assert acts(play.load(config(daemon("new"), daemon("a")))) == [
        Broadcast(Reload()),
        Dispatch("new", Start()),
    ]
    assert play.down("old") == [RemoveDaemon("old")]
    assert play.state.active_count == 2
    play.down("a")
    play.settle("new")
    assert notes(play.settle("a")) == [ReloadCompleted(0)]


def test_reload_does_not_wait_for_removed_daemons():
    play = Play(config(daemon("a"), daemon("old"))).boot()
    play.step(SignalReceived(HUP))
    play.load(config(daemon("a")))
    play.down("a")
    play.settle("a")
    assert play.state.phase == RUNNING
    assert play.down("old") == [RemoveDaemon("old")]


def test_reload_without_daemons_completes_immediately():
    play = Play(config(daemon("a"))).boot()
    play.step(SignalReceived(HUP))
    assert notes(play.load(config())) == [ReloadCompleted(0)]
    assert play.down("a") == [RemoveDaemon("a")]
    assert play.step(SignalReceived(TERM))[-1] == ExitMaster(0)


def test_forced_reload_kills_and_restarts():
    play = Play(config(daemon("a"))).boot()
    assert ReloadStarted("master-fifo R", brutal=True) in notes(play.step(FifoCommand("R")))
    assert acts(play.load(play.spec)) == [Broadcast(Kill()), Broadcast(Reload())]
    play.down("a")
    play.settle("a")
    play.step(FifoCommand("r"))
    assert acts(play.load(play.spec)) == [Broadcast(Reload())]


def test_reload_during_startup_is_deferred():
    play = Play(config(daemon("a")))
    play.step(Boot())
    assert play.step(SignalReceived(HUP)) == []
    assert play.settle("a")[-2:] == [
        Log(ReloadStarted("asked for meanwhile", brutal=False)),
        LoadConfig(),
    ]
    assert not play.state.reload.pending


def test_reload_does_not_wait_for_a_daemon_that_is_never_ready():
    play = Play(config(daemon("a"), daemon("b")))
    play.step(Boot())
    play.settle("a")
    play.daemons["b"] = UP.replace(ready=False, first_attempt=True)
    assert LoadConfig() in play.step(SignalReceived(HUP))
    assert acts(play.load(play.spec)) == [Broadcast(Reload())]
    play.settle("b", ok=False)
    play.down("a")
    play.down("b")
    assert play.settle("a") == []
    assert play.settle("b") == [AnnounceReady(), Log(ReloadCompleted(0))]


@pytest.mark.parametrize("is_repaired", [True, False])
def test_apply_does_not_wait_for_a_daemon_that_is_never_ready(is_repaired):
    play = Play(config(daemon("a"), daemon("b")))
    play.step(Boot())
    play.settle("a")
    assert play.step(ControlCommand("apply")) == [], "b may come up yet"
    play.daemons["b"] = UP.replace(ready=False, first_attempt=True)
    assert play.step(DaemonStateChanged()) == [LoadConfig(incremental=True)]
    assert play.step(ControlCommand("apply")) == [], "once is enough"
    if not is_repaired:
        assert acts(play.step(applied((), (), ()))) == [LoadConfig(incremental=True)]
        return
    assert acts(play.step(applied((), (), ("b",)))) == [Dispatch("b", Terminate())], (
        "first it is told that"
    )
    assert play.step(DaemonStateChanged()) == [LoadConfig(incremental=True)]
    play.step(StartOutcome("b", ok=False, first=True))
    assert play.state.phase == BOOTING
    assert play.down("b") == [Dispatch("b", Start())]
    assert play.settle("b") == [AnnounceReady(), Log(StartupCompleted(2, 0, 0))]


def test_files_that_change_together_cause_one_restart():
    touched = daemon("a", touch=("/x", "/y")), daemon("b", touch=("/y",)), daemon("c")
    play = Play(config(*touched)).boot()
    assert play.step(DaemonFileTouched("/y")) == [SetTimer(0, SECOND)]
    play.now = SECOND - 1
    assert play.step(DaemonFileTouched("/x")) == [SetTimer(0, 2 * SECOND - 1)]
    play.now = SECOND
    assert play.step(TimerExpired(0)) == [SetTimer(0, play.state.files.deadline)], (
        "an earlier timer expired"
    )
    play.now = 2 * SECOND - 1
    restarts = [Dispatch("a", Restart("touch /y")), Dispatch("b", Restart("touch /y"))]
    assert play.step(TimerExpired(0)) == restarts
    assert play.step(TimerExpired(0)) == []


def test_constantly_changing_file_still_causes_a_restart():
    play = Play(config(daemon("a", touch=("/x",)))).boot()
    for play.now in range(0, 10 * SECOND, SECOND // 2):
        (timer,) = play.step(DaemonFileTouched("/x"))
    assert timer == SetTimer(0, 10 * SECOND)
    play.now = timer.at
    assert play.step(TimerExpired(0)) == [Dispatch("a", Restart("touch /x"))]


def test_touch_reload_absorbs_simultaneous_daemon_touches():
    smart = daemon("s", touch=("/x",), pidfile="/s")
    play = Play(config(daemon("a", touch=("/x",)), smart)).boot()
    play.step(DaemonFileTouched("/x"))
    play.step(ReloadFileTouched("/r"))
    play.step(ReloadFileTouched("/q"))
    play.now = SECOND
    note = Log(ReloadStarted("touch-reload /r", brutal=False))
    assert play.step(TimerExpired(0)) == [Dispatch("s", Restart("touch /x")), note, LoadConfig()]


def test_touch_follows_the_rules_of_restart():
    play = Play(config(daemon("a", touch=("/x",)), daemon("b", requires=("a",)))).boot()
    play.step(DaemonFileTouched("/x"))
    play.now = SECOND
    assert play.step(TimerExpired(0)) == [Dispatch("b", Terminate("touch /x"))]
    assert play.down("b") == [Dispatch("a", Terminate("touch /x"))]
    assert play.down("a") == [Dispatch("a", Start())]
    assert play.settle("a") == [Dispatch("b", Start())]
    ask(play, "stop", "a")
    play.down("a", "b")
    play.step(DaemonFileTouched("/x"))
    play.now *= 2
    assert play.step(TimerExpired(0)) == [], "what was stopped stays so"


def test_deferred_forced_reload_stays_forced():
    play = Play(config(daemon("a")))
    play.step(Boot())
    assert play.step(FifoCommand("R")) == play.step(SignalReceived(HUP)) == []
    note = ReloadStarted("asked for meanwhile", brutal=True)
    assert play.settle("a")[-2:] == [Log(note), LoadConfig()]
    assert play.load(play.spec)[:1] == [Broadcast(Kill())]


def test_reloads_during_a_reload_are_deferred_as_one():
    play = Play(config(daemon("a"))).boot()
    play.step(SignalReceived(HUP))
    play.load(play.spec)
    assert play.step(SignalReceived(HUP)) == play.step(FifoCommand("r")) == []
    play.down("a")
    assert LoadConfig() in play.settle("a")
    play.load(play.spec)
    play.down("a")
    assert LoadConfig() not in play.settle("a")


def test_reload_during_loading_reads_the_files_again():
    """The operator may have corrected the files just before the second request."""
    play = Play(config(daemon("a"))).boot()
    play.step(SignalReceived(HUP))
    assert play.step(SignalReceived(HUP)) == play.step(FifoCommand("r")) == []
    note = ReloadStarted("asked for meanwhile", brutal=False)
    assert play.step(ConfigRejected()) == [Log(note), LoadConfig()]
    assert play.step(ConfigRejected()) == []


def test_apply_during_loading_reads_the_files_again():
    play = Play(config(daemon("a"))).boot()
    play.step(ControlCommand("apply"))
    assert play.step(ControlCommand("apply")) == []
    assert play.step(ConfigRejected()) == [LoadConfig(incremental=True)]
    assert play.step(ConfigRejected()) == []


@pytest.mark.parametrize(
    "event", [SignalReceived(TERM), FifoCommand("Q"), ControlCommand("shutdown")]
)
def test_shutdown_does_not_wait_for_loading(event):
    play = Play(config(daemon("a"))).boot()
    play.step(SignalReceived(HUP))
    assert CancelLoad() in play.step(event)
    assert not play.state.reload.loading


@pytest.mark.parametrize(
    "event", [SignalReceived(HUP), FifoCommand("r"), FifoCommand("R"), ControlCommand("reload")]
)
def test_reload_with_exit_on_reload_shuts_down(event):
    play = Play(config(exit_on_reload=True)).boot()
    assert play.step(event)[-1] == ExitMaster(0)


def test_reload_during_shutdown_is_ignored_and_logged():
    play = Play(config(daemon("a"))).boot()
    play.step(SignalReceived(TERM))
    assert play.step(SignalReceived(HUP)) == [
        Log(RequestIgnored("reload (SIGHUP)", "the master is shutting down"))
    ]


def test_configuration_loaded_during_shutdown_starts_nothing():
    play = Play(config(daemon("a"))).boot()
    play.step(SignalReceived(HUP))
    play.step(SignalReceived(TERM))
    assert play.load(config(daemon("a"), daemon("new"))) == []


def test_ordered_reload_stops_in_reverse_and_starts_again():
    play = Play(config(daemon("a"), daemon("b", after=("a",)))).boot()
    play.step(SignalReceived(HUP))
    assert play.load(play.spec) == [Dispatch("b", Reload())]
    assert play.down("b") == [Dispatch("a", Reload())]
    assert play.down("a") == [Dispatch("a", Start())]
    assert play.settle("a") == [Dispatch("b", Start())]
    assert play.state.active_count == 2


def test_reload_repeats_the_lookup_of_an_immediately_released_smart_daemon():
    play = Play(config(daemon("a"), SMART)).boot()
    assert acts(play.step(SignalReceived(HUP))) == [LoadConfig()]
    assert acts(play.load(play.spec)) == [Broadcast(Reload())]
    assert play.down("s") == [Dispatch("s", Start())]
    assert play.settle("s") == []
    assert play.down("a") == [Dispatch("a", Start())]
    assert [type(note) for note in notes(play.settle("a"))] == [ReloadCompleted]


def test_reload_without_a_smart_daemon_forgets_it():
    play = Play(config(daemon("a"), SMART)).boot()
    play.step(SignalReceived(HUP))
    play.load(config(daemon("a")))
    assert RemoveDaemon("s") in play.down("s")


def serve(*others, **fields):
    """Return a master with a daemon that is serving in its second run."""
    play = Play(config(WEB, *others, **fields), web=UP.replace(run=2))
    play.state = MasterState(phase=RUNNING, active_count=1)
    return play


def set_aside(play):
    """Do what a supervisor does at SetAside."""
    play.daemons["web~2"], play.daemons["web"] = play.daemons["web"], Down(2)


@pytest.mark.parametrize("event", [RESTART, applied((), (), ("web",)), ConfigReloaded()])
def test_old_instance_stops_once_the_new_instance_is_ready(event):
    play = serve()
    actions = play.step(event)
    assert [each for each in actions if not isinstance(each, Log)] == [
        RenameOldInstance("web", "web~2"),
        Dispatch("web", Start()),
    ]
    set_aside(play)
    assert not any(
        isinstance(each, Dispatch) for each in play.step(StartOutcome("web", False, True))
    )
    play.daemons["web"] = UP.replace(confirm_at=5)  # a later attempt
    assert play.step(DaemonStateChanged()) == []
    play.daemons["web"] = UP
    actions = play.step(DaemonStateChanged())
    assert Dispatch("web~2", Terminate("the next one is ready")) in actions
    play.daemons["web~2"] = Down(2)
    assert play.step(DaemonDown("web~2")) == [RemoveDaemon("web~2")]
    assert (play.state.deployment.old_instances, play.state.active_count) == ((), 1)


def test_stop_also_stops_the_old_instance():
    play = serve()
    play.step(RESTART)
    set_aside(play)
    play.daemons["web"] = Starting(run=3, since=0, spawns=1, first_attempt=True)
    stopped = {
        each.name
        for each in play.step(ControlCommand("stop", ("web",)))
        if isinstance(each, Dispatch)
    }
    assert stopped == {"web", "web~2"}


def test_ordered_reload_stops_all_before_starting_any():
    play = serve(daemon("other", after=("web",)))
    assert not any(isinstance(each, RenameOldInstance) for each in play.step(ConfigReloaded()))


def test_unready_overlap_daemon_restarts_normally():
    play = serve()
    play.daemons["web"] = UP.replace(ready=False)
    assert play.step(RESTART) == [Dispatch("web", Restart("restart"))]


def test_apply_that_removes_a_daemon_also_stops_its_old_instance():
    play = serve()
    play.step(RESTART)
    set_aside(play)
    play.daemons["web"] = Starting(run=3, since=0, spawns=1, first_attempt=True)
    play.spec = config()
    actions = play.step(applied((), ("web", "web~2"), ()))
    assert {each.name for each in actions if isinstance(each, Dispatch)} == {"web", "web~2"}


def test_reload_that_overtakes_a_throttled_one_satisfies_it():
    play = Play(config(daemon("web"))).boot()
    for _ in range(BURST):
        play.step(FifoCommand("r"))
        play.step(events.ConfigRejected())
    assert logged(play.step(FifoCommand("R")), log_events.ActionThrottled)
    play.now += INTERVAL
    assert events.LoadConfig() in play.step(FifoCommand("r"))
    assert play.state.reload.forced
    play.now += 3600 * SECOND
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


def test_no_daemon_waits_for_the_exit_of_a_process_that_the_reload_keeps():
    daemons = dict.fromkeys(("kept", "old"), Up(run=1, since=0, spawns=1, pid=7))
    state = add_waits(MasterState(), (Wait(("kept", "old"), ("new",)),), daemons, {"kept"})
    assert state.order.waits == (Wait(("old",), ("new",)),)
