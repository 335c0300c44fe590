"""The master's state machine: the shutdown, the fate of smart daemons, and the exit code."""

from __future__ import annotations

import signal

import pytest

from lowsuper.core import events
from lowsuper.core.base.signals import exit_code
from lowsuper.core.daemon import Down, Finished
from lowsuper.core.events import (
    Boot,
    Broadcast,
    ConfigRejected,
    ControlDaemonExited,
    DaemonDown,
    DaemonFinished,
    Dispatch,
    ExitMaster,
    FifoCommand,
    HookFinished,
    Kill,
    KillHook,
    LoadConfig,
    Log,
    RunHook,
    SignalReceived,
    StartOutcome,
    Stop,
)
from lowsuper.core.master import ENDED, RUNNING, STOPPING
from lowsuper.core.report import log_events
from lowsuper.core.report.log_events import (
    RequestIgnored,
    ShutdownCompleted,
    ShutdownForced,
    ShutdownStarted,
)
from tests.support.pure.actions import acts, logged, notes
from tests.support.pure.master_play import (
    BACKOFF,
    INT,
    QUIT,
    SMART,
    TERM,
    UP,
    Play,
    config,
    daemon,
    hook,
)

SHUTDOWN = FifoCommand("q")


def test_ordered_shutdown_stops_in_reverse():
    chain = (daemon("a"), daemon("b", requires=("a",)), daemon("x"), daemon("c", wants=("b",)))
    play = Play(config(*chain)).boot()
    assert acts(play.step(SignalReceived(TERM))) == [Dispatch("c", Stop()), Dispatch("x", Stop())]
    assert play.down("x") == []
    assert play.down("c") == [Dispatch("b", Stop())]
    assert play.down("b") == [Dispatch("a", Stop())]
    assert play.down("a")[-1] == ExitMaster(0)


def test_second_request_kills_ordered_daemons_simultaneously():
    play = Play(config(daemon("a"), daemon("b", after=("a",)))).boot()
    play.step(SignalReceived(TERM))
    assert acts(play.step(SignalReceived(TERM))) == [Broadcast(Stop()), Broadcast(Kill())]
    assert play.down("b") == []
    assert play.down("a")[-1] == ExitMaster(0)


@pytest.mark.parametrize(("status", "code"), [(3 << 8, 3), (9, 137), (None, 1), (0, 1)])
def test_on_give_up_exit_stops_the_master_with_the_daemons_code(status, code):
    play = Play(config(daemon("a", on_give_up="exit"), daemon("b"))).boot()
    play.daemons["a"] = Finished(1, "failed", status)
    done = play.step(DaemonFinished("a", failed=True, status=status))
    assert Broadcast(Stop()) in done
    assert play.down("b")[-1] == ExitMaster(code)


def test_shutdown_cancels_a_pending_start():
    play = Play(config(daemon("a"), daemon("b", after=("a",))))
    play.step(Boot())
    play.step(SignalReceived(TERM))
    play.daemons["a"] = UP
    assert play.step(StartOutcome("a", ok=True, first=True)) == []
    assert play.down("a")[-1] == ExitMaster(0)


def test_stop_counts_smart_daemons_as_left_running():
    play = Play(config(daemon("a"), SMART, daemon("t", pidfile="/t"))).boot()
    play.daemons |= {"a": UP, "s": UP, "t": UP}
    done = play.step(SignalReceived(TERM))
    assert done == [Log(ShutdownStarted("SIGTERM", 1, 2)), Broadcast(Stop())]
    assert acts(play.down("s", "t")) == []  # at once
    assert acts(play.down("a")) == [ExitMaster(0)]


def test_master_with_only_smart_daemons_exits_after_releasing_them():
    play = Play(config(SMART), s=UP).boot()
    assert notes(play.step(SignalReceived(TERM))) == [ShutdownStarted("SIGTERM", 0, 1)]
    assert acts(play.down("s")) == [ExitMaster(0)]


@pytest.mark.parametrize(("state", "alive"), [(BACKOFF, 1), (Down(1), 0)])
def test_inactive_smart_daemon_is_not_counted_as_left_running(state, alive):
    play = Play(config(daemon("a"), SMART, daemon("t", pidfile="/t"))).boot()
    play.daemons |= {"a": UP, "s": UP, "t": state}
    play.state = play.state.replace(active_count=2 + alive)
    assert notes(play.step(SignalReceived(TERM))) == [ShutdownStarted("SIGTERM", 1 + alive, 1)]


@pytest.mark.parametrize("number", [TERM, INT, QUIT])
def test_shutdown_waits_for_all_daemons_and_exits_with_0(number):
    play = Play(config(daemon("a"), daemon("b"), hooks=(hook("as-user-atexit"),))).boot()
    done = play.step(SignalReceived(number))
    assert done == [Log(ShutdownStarted(signal.Signals(number).name, 2)), Broadcast(Stop())]
    assert play.state.phase == STOPPING
    assert play.down("b") == []
    assert acts(play.down("a")) == [RunHook(play.spec.hooks[0])]
    assert play.step(HookFinished(0)) == [Log(ShutdownCompleted(0)), ExitMaster(0)]
    assert play.state.phase == ENDED


def test_second_stop_kills_and_third_logs_nothing():
    play = Play(config(daemon("a"))).boot()
    play.step(SignalReceived(TERM))
    assert play.step(SignalReceived(INT)) == [Log(ShutdownForced("SIGINT")), Broadcast(Kill())]
    assert play.step(SignalReceived(INT)) == []
    assert play.down("a")[-1] == ExitMaster(0)


def test_further_stops_kill_each_hook_that_hangs():
    play = Play(config(hooks=(hook("as-user-atexit"), hook("as-user-atexit")))).boot()
    play.step(SignalReceived(TERM))
    assert KillHook() in play.step(SignalReceived(TERM))
    assert acts(play.step(HookFinished(9))) == [RunHook(play.spec.hooks[1])]
    assert play.step(SignalReceived(TERM)) == [KillHook()]
    assert play.step(HookFinished(9))[-1] == ExitMaster(0)


def test_sigterm_without_die_on_term_forces_a_reload_except_during_shutdown():
    play = Play(config(daemon("a"), die_on_term=False)).boot()
    assert LoadConfig() in play.step(SignalReceived(TERM))
    assert play.state.reload.forced
    play.step(ConfigRejected())
    play.step(SignalReceived(INT))
    assert Broadcast(Kill()) in play.step(SignalReceived(TERM))


@pytest.mark.parametrize(
    ("status", "code"), [(0, 0), (256, 1), (255 << 8, 255), (9, 137), (11 | 0x80, 139)]
)
def test_control_daemon_determines_the_exit_code(status, code):
    assert exit_code(status) == code
    play = Play(config(daemon("c", control=True), daemon("a"))).boot()
    done = play.step(ControlDaemonExited("c", status))
    assert done == [Log(ShutdownStarted("c exited", 1)), Broadcast(Stop())]
    play.down("c")
    assert play.down("a")[-1] == ExitMaster(code)


def test_successful_control_daemon_does_not_hide_an_unkillable_daemon():
    play = Play(config(daemon("c", control=True), daemon("a"))).boot()
    play.step(DaemonDown("a", abandoned=True))
    play.step(ControlDaemonExited("c", 0))
    assert play.down("c")[-1] == ExitMaster(125)


def test_two_control_exits_use_the_first_code_and_kill_nothing():
    play = Play(config(daemon("c"), daemon("d"), daemon("a"))).boot()
    play.step(ControlDaemonExited("c", 256))
    play.down("c")
    assert play.step(ControlDaemonExited("d", 512)) == []
    play.down("d")
    assert play.down("a")[-1] == ExitMaster(1)


def test_control_exit_during_a_requested_shutdown_keeps_the_exit_code():
    play = Play(config(daemon("c"))).boot()
    play.step(SignalReceived(TERM))
    assert play.step(ControlDaemonExited("c", 256)) == []
    assert play.down("c")[-1] == ExitMaster(0)


def test_first_request_after_a_control_exit_keeps_the_stop_timeout():
    play = Play(config(daemon("c"), daemon("a"))).boot()
    play.step(ControlDaemonExited("c", 0))
    assert notes(play.step(SignalReceived(TERM))) == [
        RequestIgnored("SIGTERM", "the master is already shutting down")
    ]
    assert Broadcast(Kill()) in play.step(SignalReceived(TERM))


def test_second_stop_signal_counts_after_the_last_daemon_has_stopped():
    play = Play(config()).boot()
    play.step(SignalReceived(TERM))
    assert (play.state.phase, play.state.forced_stop) == ("ended", False)
    assert play.step(SignalReceived(TERM)) == []
    assert play.state.forced_stop


def test_abandoned_daemon_sets_exit_code_125():
    play = Play(config(daemon("a"))).boot()
    play.step(SignalReceived(TERM))
    assert play.down("a", abandoned=True)[-1] == ExitMaster(125)


def test_abandoned_daemon_does_not_hide_the_code_of_a_control_daemon():
    play = Play(config(daemon("c"), daemon("a"))).boot()
    play.step(ControlDaemonExited("c", 3 << 8))
    play.down("c")
    assert play.down("a", abandoned=True)[-1] == ExitMaster(3)


@pytest.mark.parametrize(
    "event", [SignalReceived(TERM), ControlDaemonExited("a", 256), FifoCommand("Q")]
)
def test_exited_master_ignores_further_requests(event):
    play = Play(config(daemon("a"))).boot()
    play.step(SignalReceived(TERM))
    play.down("a")
    before = play.state
    assert play.step(event) == []
    assert play.state.replace(forced_stop=False) == before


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
