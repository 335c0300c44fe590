"""The master's state machine: control requests, signals and the FIFO, in every phase."""

from __future__ import annotations

from typing import get_args

import pytest

from lowsuper.core import events
from lowsuper.core.daemon import Finished, Stopping
from lowsuper.core.events import (
    AwaitDependencies,
    Boot,
    Broadcast,
    ConfigRejected,
    ConfigReloaded,
    ConfigRestored,
    ControlCommand,
    ControlDaemonExited,
    DaemonDown,
    DaemonFileTouched,
    DaemonFinished,
    DaemonStateChanged,
    DeviceChanged,
    DisabledChanged,
    Dispatch,
    ExitMaster,
    FifoCommand,
    HookFileTouched,
    HookFinished,
    Kill,
    LoadConfig,
    Log,
    LogStats,
    LordChanged,
    Reload,
    ReloadFileTouched,
    ReopenLogs,
    ResetFailures,
    Restart,
    RunFailed,
    SelectFifo,
    SignalReceived,
    SmartFateChanged,
    Start,
    StartOutcome,
    StartTriggered,
    Stop,
    Terminate,
    TimerExpired,
    WritePidfiles,
)
from lowsuper.core.master import BOOTING, ENDED, RELOADING, RUNNING, STOPPING, MasterState
from lowsuper.core.report.log_events import (
    ReloadCompleted,
    ReloadStarted,
    RequestIgnored,
    StartupCompleted,
)
from tests.support.pure.actions import acts, notes
from tests.support.pure.master_play import (
    BACKOFF,
    HUP,
    TERM,
    UP,
    USR1,
    Play,
    applied,
    ask,
    config,
    daemon,
    going,
    hook,
)


def test_reset_failed_keeps_the_outcome_of_a_completed_daemon():
    play = Play(config(daemon("a"), daemon("b"))).boot()
    play.daemons.update(a=Finished(1, "done", 0), b=Finished(2, "failed", 256))
    done = play.step(ControlCommand("reset-failed", ("a", "b"), "uid 0"))
    assert acts(done) == [Dispatch("b", ResetFailures())]


def test_start_during_backoff_replaces_the_pending_restart():
    play = Play(config(daemon("a"), daemon("b"))).boot()
    play.daemons["a"] = BACKOFF
    assert acts(play.step(ControlCommand("start", ("a", "b"), "uid 0"))) == [
        Dispatch("a", Restart())
    ]


def test_start_during_the_cleanup_after_a_final_exit_is_not_lost():
    play = Play(config(daemon("a").replace(restart="never"))).boot()
    play.daemons["a"] = Stopping(1, 0, 9, 0, 1, 0, "crashed", command="post_stop")
    assert acts(play.step(ControlCommand("start", ("a",), "uid 0"))) == [Dispatch("a", Restart())]


def test_stop_request_persists_across_reload_until_start():
    play = Play(config(daemon("a"), daemon("b"))).boot()
    assert ask(play, "stop", "a") == [Dispatch("a", Terminate())]
    assert play.down("a") == []
    play.step(SignalReceived(HUP))
    assert play.load(play.spec) == [Broadcast(Reload())]
    assert play.down("b") == [Dispatch("b", Start())]
    assert notes(play.settle("b")) == [ReloadCompleted(0)]
    assert ask(play, "start", "a") == [Dispatch("a", Start())]
    assert play.settle("a") == []
    assert (play.state.active_count, play.state.manually_stopped) == (2, ())


def test_start_request_for_a_running_daemon_changes_nothing():
    play = Play(config(daemon("a"))).boot()
    before = play.state
    assert ask(play, "start", "a") == []
    assert play.state == before


def test_start_request_revives_a_stopping_daemon():
    play = Play(config(daemon("a"))).boot()
    ask(play, "stop", "a")
    play.daemons["a"] = going()
    assert ask(play, "start", "a") == []
    assert play.down("a") == [Dispatch("a", Start())]
    assert play.state.active_count == 1


def test_start_request_for_a_recovered_daemon_blocks_nothing():
    play = Play(config(daemon("a"), daemon("b", after=("a",)))).boot()
    ask(play, "stop", "b")
    play.daemons["b"] = going()
    assert ask(play, "start", "b") == []
    assert play.down("b") == [Dispatch("b", Start())]
    play.settle("b")
    assert ask(play, "stop", "a") == [Dispatch("a", Terminate())]


def test_start_request_keeps_a_daemon_queued_to_stop():
    play = Play(config(daemon("a"), daemon("b", after=("a",)))).boot()
    assert ask(play, "stop", "a", "b") == [Dispatch("b", Terminate())]
    assert ask(play, "start", "a") == []
    assert play.down("b") == []


def test_restart_request_revives_a_daemon_queued_to_stop():
    play = Play(config(daemon("a"), daemon("b", after=("a",)))).boot()
    assert ask(play, "stop", "a", "b") == [Dispatch("b", Terminate())]
    assert ask(play, "restart", "a") == []
    assert play.down("b") == [Dispatch("a", Terminate())]
    assert play.down("a") == [Dispatch("a", Start())]


def test_restart_request_starts_stopped_dependents_in_order():
    play = Play(config(daemon("a"), daemon("b", requires=("a",)))).boot()
    ask(play, "stop", "b")
    play.down("b")
    assert ask(play, "restart", "a", "b") == [Dispatch("a", Terminate("restart"))]
    assert play.down("a") == [Dispatch("a", Start())]
    assert play.settle("a") == [Dispatch("b", Start())]


def test_restart_request_revives_a_daemon_stopping_before_it_was_up():
    play = Play(config(daemon("a"), daemon("b", after=("a",))))
    play.step(Boot())
    assert ask(play, "stop", "a") == [Dispatch("a", Terminate())]
    play.daemons["a"] = going()
    assert ask(play, "restart", "a") == []
    assert play.down("a") == [Dispatch("a", Start())]


def test_restart_request_does_not_wait_for_a_manually_stopped_daemon():
    play = Play(config(daemon("a"), daemon("b", requires=("a",)))).boot()
    ask(play, "stop", "b")
    play.daemons["b"] = going()
    ask(play, "restart", "a")
    assert play.down("b") == [Dispatch("a", Terminate("restart"))]
    assert play.down("a") == [Dispatch("a", Start())]
    assert play.settle("a") == []
    assert play.state.pending_starts == 0


@pytest.mark.parametrize("verb", ["start", "restart"])
@pytest.mark.parametrize("over", [True, False])
def test_start_request_revives_a_daemon_that_a_reload_only_stops(verb, over):
    play = Play(config(daemon("a"), daemon("b"))).boot()
    ask(play, "stop", "a")
    play.daemons["a"] = going()
    play.step(SignalReceived(HUP))
    play.load(play.spec)
    play.daemons |= {"a": going("reloaded"), "b": going("reloaded")}
    assert play.down("b") == [Dispatch("b", Start())]
    if over:
        play.settle("b")
    assert ask(play, verb, "a") == []
    assert play.down("a") == [Dispatch("a", Start())]
    play.settle("a")
    if not over:
        assert play.state.phase == RELOADING
        play.settle("b")
    assert (play.state.phase, play.state.pending_starts) == (RUNNING, 0)


def test_lord_restarts_a_legion_daemon_stopped_by_a_reload():
    play = Play(config(daemon("a", legion="l"), daemon("b")))
    play.step(Boot())
    play.settle("b")
    play.daemons["a"] = going("reloaded")
    play.state = play.state.replace(active_count=2)
    assert play.step(LordChanged("l", lord=True)) == []
    assert play.down("a") == [Dispatch("a", Start())]
    play.settle("a")
    assert play.state.pending_starts == 0


def test_start_request_starts_dependencies_first():
    play = Play(config(daemon("a"), daemon("b", requires=("a",)))).boot()
    ask(play, "stop", "a")
    assert play.down("b") == [Dispatch("a", Terminate())]
    play.down("a")
    assert ask(play, "start", "b") == [Dispatch("a", Start())]
    assert play.settle("a") == [Dispatch("b", Start())]
    assert play.settle("b") == []
    assert play.state.active_count == 2


def test_restart_request_restarts_dependents_in_order():
    play = Play(config(daemon("a"), daemon("b", requires=("a",)), daemon("c"))).boot()
    assert ask(play, "restart", "a") == [Dispatch("b", Terminate("restart"))]
    assert play.down("b") == [Dispatch("a", Terminate("restart"))]
    assert play.down("a") == [Dispatch("a", Start())]
    assert play.settle("a") == [Dispatch("b", Start())]
    assert play.settle("b") == []
    assert play.state == Play(play.spec).boot().state


def test_restart_request_for_a_single_or_stopped_daemon():
    play = Play(config(daemon("a"), daemon("b"))).boot()
    assert ask(play, "restart", "a") == [Dispatch("a", Restart())]
    ask(play, "stop", "b")
    play.down("b")
    assert ask(play, "try-restart", "b") == []
    assert ask(play, "restart", "b") == [Dispatch("b", Start())]
    assert play.state.manually_stopped == ()


def test_start_request_starts_a_failed_or_finished_daemon():
    play = Play(config(daemon("a"))).boot()
    play.daemons["a"] = Finished(1, "failed", 256)
    play.step(DaemonFinished("a", failed=True, status=256))
    assert play.state.active_count == 0
    assert ask(play, "reset-failed", "a") == [Dispatch("a", ResetFailures())]
    assert ask(play, "start", "a") == [Dispatch("a", Start())]
    assert play.state.active_count == 1


def test_stop_request_cancels_a_pending_start():
    play = Play(config(daemon("a"), daemon("b", requires=("a",))))
    play.step(Boot())
    assert ask(play, "stop", "b") == []
    assert notes(play.settle("a")) == [StartupCompleted(1, 0, 0)]


@pytest.mark.parametrize("verb", ["start", "stop", "restart", "reset-failed"])
def test_request_during_shutdown_is_ignored_and_logged(verb):
    play = Play(config(daemon("a"))).boot()
    play.step(SignalReceived(TERM))
    done = play.step(ControlCommand(verb, ("a",)))
    assert notes(done) == [RequestIgnored(f"{verb} a (control)", "the master is shutting down")]
    assert acts(done) == []


def test_control_commands_for_the_master_match_its_signals():
    play = Play(config(daemon("a"))).boot()
    assert play.step(ControlCommand("reload")) == [
        Log(ReloadStarted("reload (control)", False)),
        LoadConfig(),
    ]
    play.step(ConfigRejected())
    assert play.step(ControlCommand("shutdown"))[-1] == Broadcast(Stop())
    assert play.step(ControlCommand("kill"))[-1] == Broadcast(Kill())


@pytest.mark.parametrize(
    ("command", "actions"),
    [
        ("s", [LogStats()]),
        ("l", [ReopenLogs(rotate=False)]),
        ("L", [ReopenLogs(rotate=True)]),
        ("p", [Log(RequestIgnored("master-fifo p", "there are no workers to pause"))]),
        *((str(slot), [SelectFifo(slot)]) for slot in range(10)),
        *((byte, []) for byte in "xzAC \n\0é²"),
    ],
)
def test_fifo_byte_behaves_as_in_uwsgi(command, actions):
    play = Play(config(daemon("a"))).boot()
    before = play.state
    assert play.step(FifoCommand(command)) == actions
    assert play.state == before


@pytest.mark.parametrize("user", [None, "www"])
def test_fifo_pidfile_command_writes_the_writable_pidfiles(user):
    play = Play(config(user=user)).boot()
    assert play.step(FifoCommand("P")) == [WritePidfiles(dropped=user is not None)]


def test_fifo_quit_stops_and_force_quit_kills():
    play = Play(config(daemon("a"))).boot()
    assert acts(play.step(FifoCommand("q"))) == [Broadcast(Stop())]
    assert acts(play.step(FifoCommand("Q"))) == [Broadcast(Kill())]
    play = Play(config(daemon("a"))).boot()
    assert acts(play.step(FifoCommand("Q"))) == [Broadcast(Stop()), Broadcast(Kill())]
    play = Play(config()).boot()
    assert acts(play.step(FifoCommand("Q")))[-1] == ExitMaster(0)


def test_fifo_force_quit_after_a_control_exit_kills():
    play = Play(config(daemon("c"), daemon("a"))).boot()
    play.step(ControlDaemonExited("c", 0))
    assert Broadcast(Kill()) in play.step(FifoCommand("Q"))


@pytest.mark.parametrize(("number", "actions"), [(USR1, [LogStats()]), (12, []), (64, [])])
def test_other_signals_leave_the_state_unchanged(number, actions):
    play = Play(config(daemon("a"))).boot()
    before = play.state
    assert play.step(SignalReceived(number)) == actions
    assert play.state == before


EVENTS = (
    events.RunLost("a", "cut-off"),
    DisabledChanged(("a",)),
    SmartFateChanged("stop"),
    Boot(),
    SignalReceived(TERM),
    SignalReceived(HUP),
    FifoCommand("Q"),
    ReloadFileTouched("/"),
    DaemonFileTouched("/"),
    TimerExpired(0),
    DaemonStateChanged(),
    AwaitDependencies("a"),
    StartTriggered(("a",)),
    ConfigReloaded(),
    ConfigRestored(),
    ConfigRejected(),
    HookFinished(0),
    HookFinished(9),
    HookFileTouched(hook("touch")),
    StartOutcome("a", ok=True, first=True),
    DaemonDown("a"),
    DaemonDown("a", abandoned=True),
    ControlDaemonExited("a", 256),
    DaemonFinished("a", failed=True, status=256),
    DaemonFinished("a", failed=False, status=0),
    DeviceChanged("link:eth0", is_available=True),
    LordChanged("l", lord=True),
    LordChanged("l", lord=False, reason="why"),
    ControlCommand("start", ("a", "gone")),
    ControlCommand("stop", ("a",)),
    ControlCommand("stop", ("a",), kill=True),
    events.RunKept("a", 1, 15, 1),
    events.KeptRunEnded("a", 1),
    ControlCommand("restart", ("a",)),
    ControlCommand("try-restart", ("a",)),
    ControlCommand("reset-failed", ("a",)),
    ControlCommand("reload"),
    ControlCommand("shutdown"),
    ControlCommand("kill"),
    ControlCommand("apply"),
    RunFailed("a"),
    applied(("a",), (), ()),
    applied((), ("a", "gone"), ()),
    applied((), (), ("a",)),
)


def test_events_has_every_class():
    assert {type(event) for event in EVENTS} == set(get_args(events.MasterEvent))


@pytest.mark.parametrize("phase", [BOOTING, RUNNING, RELOADING, STOPPING, ENDED])
@pytest.mark.parametrize("event", EVENTS, ids=repr)
def test_every_event_is_accepted_in_every_phase(phase, event):
    play = Play(config(daemon("a"), hooks=(hook("as-user"),)), a=UP)
    running = hook("as-user") if isinstance(event, HookFinished) else None
    play.state = MasterState(phase=phase, active_count=1, pending_starts=1, hook=running)
    for action in play.step(event):
        assert isinstance(action, get_args(events.MasterAction))
