"""Master state machine: phases, ordering, reload, shutdown and exit code."""

from __future__ import annotations

import signal
from typing import get_args

import pytest

from lowsuper.core import events
from lowsuper.core.base.signals import exit_code
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Backoff, CheckingPidfile, Down, Finished, Starting, Stopping
from lowsuper.core.events import (
    AnnounceReady,
    AwaitDependencies,
    Boot,
    Broadcast,
    CancelLoad,
    ConfigApplied,
    ConfigRejected,
    ConfigReloaded,
    ConfigRestored,
    ControlCommand,
    ControlDaemonExited,
    DaemonDown,
    DaemonFileTouched,
    DaemonFinished,
    DaemonStateChanged,
    DependenciesReady,
    DeviceChanged,
    DisabledChanged,
    Dispatch,
    DropPrivileges,
    ExitMaster,
    FifoCommand,
    HookFileTouched,
    HookFinished,
    Kill,
    KillHook,
    LoadConfig,
    Log,
    LogStats,
    LordChanged,
    Reload,
    ReloadFileTouched,
    RemoveDaemon,
    RenameOldInstance,
    ReopenLogs,
    ResetFailures,
    Restart,
    RunFailed,
    RunHook,
    SelectFifo,
    SetTimer,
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
from lowsuper.core.master import (
    BOOTING,
    ENDED,
    RELOADING,
    RUNNING,
    STOPPING,
    MasterState,
    find_waiting,
)
from lowsuper.core.reload.changes import Removal, Replacement
from lowsuper.core.reload.succession import Wait
from lowsuper.core.report.log_events import (
    DependencyUnavailable,
    HookFailed,
    HookOutput,
    HookStarted,
    ReloadCompleted,
    ReloadStarted,
    RequestIgnored,
    ScheduledRunSkipped,
    ShutdownCompleted,
    ShutdownForced,
    ShutdownStarted,
    StartupCompleted,
)
from lowsuper.core.spec.hook import Exec, Exit, Hook, MakeDirectory, Print
from lowsuper.core.spec.values import Command, ConfigOrigin
from tests.support.master_play import UP, Play, config, daemon

HUP, INT, QUIT, USR1, TERM = 1, 2, 3, 10, 15


def hook(phase, text="true", action=None, **fields):
    action = action or Exec(Command(text, (text,)))
    return Hook(phase, action, ConfigOrigin("f.ini", 1, f"exec-{phase}", text), **fields)


def applied(added, removed, changed, waits=()):
    """Return the event for a plan in which no daemon waits for a dependency."""
    methods = {"add": added, "stop-first": changed}
    plan = tuple(Replacement(name, method) for method, names in methods.items() for name in names)
    return ConfigApplied(plan, tuple(map(Removal, removed)), waits, added)


def going(then="down"):
    """A daemon that is stopping."""
    return Stopping(1, 0, 0, 0, 1, 7, then)


def notes(actions):
    return [action.event for action in actions if isinstance(action, Log)]


def acts(actions):
    """Return the actions other than log messages."""
    return [action for action in actions if not isinstance(action, Log)]


# Boot.


def test_boot_runs_everything_in_order():
    hooks = [
        hook(phase, phase)
        for phase in ("as-user-atexit", "as-user", "as-root", "in-jail", "pre-jail", "asap")
    ]
    play = Play(config(daemon("a"), daemon("b"), hooks=tuple(hooks), user="www"))
    done = acts(play.step(Boot()))
    for index in (5, 4, 3, 2, 1):
        assert done[-1] == RunHook(play.spec.hooks[index])
        done += acts(play.step(HookFinished(0)))
    done += acts(play.settle("a", "b"))
    assert done == [
        RunHook(play.spec.hooks[5]),
        RunHook(play.spec.hooks[4]),
        RunHook(play.spec.hooks[3]),
        WritePidfiles(dropped=False),
        RunHook(play.spec.hooks[2]),
        DropPrivileges(),
        WritePidfiles(dropped=True),
        RunHook(play.spec.hooks[1]),
        Dispatch("a", Start()),
        Dispatch("b", Start()),
        AnnounceReady(),
    ]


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
    assert find_waiting(play.spec, play.state) >= {"new"}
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


def test_reset_failed_keeps_the_outcome_of_a_completed_daemon():
    play = Play(config(daemon("a"), daemon("b"))).boot()
    play.daemons.update(a=Finished(1, "done", 0), b=Finished(2, "failed", 256))
    done = play.step(ControlCommand("reset-failed", ("a", "b"), "uid 0"))
    assert acts(done) == [Dispatch("b", ResetFailures())]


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


def test_start_during_backoff_replaces_the_pending_restart():
    play = Play(config(daemon("a"), daemon("b"))).boot()
    play.daemons["a"] = Backoff(1, 1, 9)
    assert acts(play.step(ControlCommand("start", ("a", "b"), "uid 0"))) == [
        Dispatch("a", Restart())
    ]


def test_pending_start_waits_from_the_beginning():
    play = Play(config(daemon("a"), daemon("b"), daemon("c"), hooks=(hook("as-root"),)))
    play.step(Boot())
    assert find_waiting(play.spec, play.state) == {"a", "b", "c"}
    play.step(ControlCommand("stop", ("b",), "uid 0"))
    assert find_waiting(play.spec, play.state) == {"a", "c"}
    play.step(HookFinished(0))
    play.settle("a", "c")
    assert play.state.phase == RUNNING
    assert find_waiting(play.spec, play.state) == frozenset()


def test_hooks_of_a_phase_run_in_file_order():
    play = Play(config(hooks=(hook("asap", "x"), hook("asap", "y"))))
    assert notes(play.step(Boot())) == [HookStarted("exec-asap", "x")]
    assert notes(play.step(HookFinished(0)))[0] == HookStarted("exec-asap", "y")


@pytest.mark.parametrize(
    ("fields", "drops"),
    [
        ({}, False),
        ({"user": "www"}, True),
        ({"group": "www"}, True),
        ({"user": "www", "master_as_root": True}, False),
    ],
)
def test_boot_drops_privileges_only_if_configured(fields, drops):
    play = Play(config(**fields))
    assert (DropPrivileges() in play.step(Boot())) == drops
    assert play.state.dropped == drops


def test_boot_logs_the_number_of_failed_starts():
    play = Play(config(daemon("a"), daemon("b")))
    play.step(Boot())
    play.now = 5
    assert play.settle("a", ok=False) == []
    assert notes(play.settle("b")) == [StartupCompleted(2, 1, 5)]


def test_only_the_first_start_outcome_counts():
    play = Play(config(daemon("a"), daemon("b")))
    play.step(Boot())
    play.step(StartOutcome("a", ok=True, first=True))
    assert play.step(StartOutcome("a", ok=True, first=False)) == []
    assert play.state.phase == BOOTING


# Hooks that fail.


@pytest.mark.parametrize("status", [256, 9, -1])
@pytest.mark.parametrize("phase", ["asap", "pre-jail", "in-jail", "as-root", "as-user"])
def test_failed_hook_exits_with_1(phase, status):
    play = Play(config(daemon("a"), hooks=(hook(phase, "bad"),)))
    play.step(Boot())
    done = play.step(HookFinished(status))
    assert notes(done)[0] == HookFailed(f"exec-{phase}", "bad", status, fatal=True)
    assert done[-1] == ExitMaster(1)
    assert Dispatch("a", Start()) not in done


def test_failed_exit_hook_is_only_logged():
    play = Play(config(hooks=(hook("as-user-atexit", "bad"),))).boot()
    play.step(SignalReceived(TERM))
    done = play.step(HookFinished(256))
    assert notes(done) == [
        HookFailed("exec-as-user-atexit", "bad", 256, fatal=False),
        ShutdownCompleted(0),
    ]
    assert done[-1] == ExitMaster(0)


def test_stop_during_a_hook_kills_it_and_starts_nothing():
    play = Play(config(daemon("a"), hooks=(hook("as-root"), hook("as-user"))))
    play.step(Boot())
    done = play.step(SignalReceived(TERM))
    assert KillHook() in done
    assert ExitMaster(0) not in done
    assert acts(play.step(HookFinished(9))) == [ExitMaster(0)]


@pytest.mark.parametrize(("phase", "cleans"), [("as-root", False), ("as-user", True)])
def test_stop_before_the_drop_runs_no_exit_hook(phase, cleans):
    """A hook meant for the unprivileged user must not run as root."""
    play = Play(config(hooks=(hook(phase), hook("as-user-atexit")), user="www"))
    play.step(Boot())
    play.step(SignalReceived(TERM))
    done = play.step(HookFinished(9))
    assert (RunHook(play.spec.hooks[1]) in done) == cleans
    assert (ExitMaster(0) in done) == (not cleans)


def test_running_hook_blocks_the_next_hook():
    play = Play(config(daemon("a"), hooks=(hook("as-user-atexit"), hook("as-user-atexit")))).boot()
    play.step(SignalReceived(TERM))
    assert RunHook(play.spec.hooks[0]) in play.down("a")
    assert play.step(StartOutcome("a", ok=False, first=True)) == []


@pytest.mark.parametrize(
    ("fields", "cleans"), [({}, True), ({"user": "www", "master_as_root": True}, True)]
)
def test_exit_hooks_follow_a_failed_hook_if_no_privileges_are_dropped(fields, cleans):
    play = Play(config(hooks=(hook("asap"), hook("as-user-atexit", "clean")), **fields))
    play.step(Boot())
    assert (RunHook(play.spec.hooks[1]) in play.step(HookFinished(256))) == cleans


def test_failed_safe_hook_is_only_logged():
    safe = Exec(Command("x", ("x",)), safe=True)
    play = Play(config(hooks=(hook("asap", "x", safe), hook("asap", "y"))))
    play.step(Boot())
    done = play.step(HookFinished(256))
    assert notes(done)[0] == HookFailed("exec-asap", "x", 256, fatal=False)
    assert acts(done) == [RunHook(play.spec.hooks[1])]


def test_private_hook_text_is_not_logged():
    play = Play(config(hooks=(hook("asap", "secret", MakeDirectory("/secret"), private=True),)))
    assert notes(play.step(Boot())) == [HookStarted("exec-asap", "(private)")]
    failed = notes(play.step(HookFinished(256, "mkdir /x: refused")))[0]
    assert failed == HookFailed("exec-asap", "(private)", 256, True, "mkdir /x: refused")


def test_print_hook_is_logged_without_waiting():
    play = Play(config(hooks=(hook("asap", "p", Print("hello")), hook("asap", "x"))))
    done = play.step(Boot())
    assert notes(done) == [
        HookStarted("exec-asap", "p"),
        HookOutput("hello"),
        HookStarted("exec-asap", "x"),
    ]
    assert acts(done) == [RunHook(play.spec.hooks[1])]


@pytest.mark.parametrize("phase", ["asap", "as-root", "as-user"])
def test_exit_hook_during_startup_sets_the_exit_code(phase):
    play = Play(config(daemon("a"), hooks=(hook(phase, "e", Exit(5)), hook("as-user", "x"))))
    done = play.step(Boot())
    assert done[-1] == ExitMaster(5)
    assert Dispatch("a", Start()) not in done
    assert not [action for action in done if isinstance(action, RunHook)]


def test_exit_hook_during_shutdown_skips_later_hooks():
    hooks = (hook("as-user-atexit", "e", Exit(42)), hook("as-user-atexit", "x"))
    play = Play(config(daemon("a"), hooks=hooks)).boot()
    play.step(SignalReceived(TERM))
    assert acts(play.down("a")) == [ExitMaster(42)]


def test_master_does_not_run_post_jail_hooks():
    play = Play(config(hooks=(hook("post-jail"),)))
    assert not [action for action in play.step(Boot()) if isinstance(action, RunHook)]


# Hooks triggered by a file.


def test_touch_hook_runs_when_its_file_changes():
    play = Play(config(daemon("a"), hooks=(hook("touch", "t"),))).boot()
    touch = play.spec.hooks[0]
    assert acts(play.step(HookFileTouched(touch))) == [RunHook(touch)]
    assert play.step(HookFinished(0)) == []
    assert play.state.phase == RUNNING


def test_failed_touch_hook_is_only_logged():
    play = Play(config(daemon("a"), hooks=(hook("touch", "t"),))).boot()
    play.step(HookFileTouched(play.spec.hooks[0]))
    assert notes(play.step(HookFinished(256))) == [HookFailed("exec-touch", "t", 256, fatal=False)]
    assert play.state.phase == RUNNING


def test_touch_hook_runs_again_if_touched_while_running():
    play = Play(config(daemon("a"), hooks=(hook("touch", "t"), hook("touch", "u")))).boot()
    first, second = play.spec.hooks
    play.step(HookFileTouched(first))
    for event in (HookFileTouched(second), HookFileTouched(first), HookFileTouched(first)):
        assert play.step(event) == []
    assert acts(play.step(HookFinished(0))) == [RunHook(second)]
    assert acts(play.step(HookFinished(0))) == [RunHook(first)]
    assert play.step(HookFinished(0)) == []


def test_touch_hook_is_ignored_during_startup():
    play = Play(config(daemon("a"), hooks=(hook("touch", "t"),)))
    play.step(Boot())
    assert play.step(HookFileTouched(play.spec.hooks[0])) == []
    assert StartupCompleted(1, 0, 0) in notes(play.settle("a"))
    assert play.state.hook is None


def test_running_touch_hook_delays_only_the_starts_of_a_reload():
    play = Play(config(daemon("a"), hooks=(hook("touch", "t"),))).boot()
    play.step(HookFileTouched(play.spec.hooks[0]))
    play.step(SignalReceived(HUP))
    assert acts(play.load(config(daemon("a")))) == [Broadcast(Reload())]
    play.down("a")
    play.settle("a")
    assert notes(play.step(HookFinished(0))) == [ReloadCompleted(0)]
    assert play.state.phase == RUNNING


def test_stop_during_a_touch_hook_kills_it_and_forgets_the_others():
    play = Play(config(daemon("a"), hooks=(hook("touch", "t"), hook("touch", "u")))).boot()
    play.step(HookFileTouched(play.spec.hooks[0]))
    play.step(HookFileTouched(play.spec.hooks[1]))
    assert KillHook() in play.step(SignalReceived(TERM))
    play.down("a")
    assert acts(play.step(HookFinished(9))) == [ExitMaster(0)]


# Reload.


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


@pytest.mark.parametrize(("user", "hooks"), [(None, [1, 2]), ("www", [2])])
def test_reload_hooks_run_between_the_last_exit_and_the_first_start(user, hooks):
    phases = ("asap", "as-root", "as-user", "as-user-atexit")
    play = Play(config(daemon("a"), daemon("b"), user=user)).boot()
    play.step(SignalReceived(HUP))
    new = config(daemon("a"), daemon("b"), user=user, hooks=tuple(map(hook, phases)))
    assert acts(play.load(new)) == [Broadcast(Reload())]
    assert play.down("a") == []
    done = acts(play.down("b"))
    for index in hooks:
        assert done == [RunHook(play.spec.hooks[index])]
        done = acts(play.step(HookFinished(0)))
    assert done == [Dispatch("a", Start()), Dispatch("b", Start())]
    assert notes(play.settle("a", "b")) == [ReloadCompleted(0)]


def test_failed_hook_during_a_reload_restores_the_configuration():
    play = Play(config()).boot()
    play.step(SignalReceived(HUP))
    play.load(config(hooks=(hook("as-user"),)))
    assert isinstance(play.step(HookFinished(256))[-1], events.RestoreConfig)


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


@pytest.mark.parametrize("mends", [True, False])
def test_apply_does_not_wait_for_a_daemon_that_is_never_ready(mends):
    play = Play(config(daemon("a"), daemon("b")))
    play.step(Boot())
    play.settle("a")
    assert play.step(ControlCommand("apply")) == [], "b may come up yet"
    play.daemons["b"] = UP.replace(ready=False, first_attempt=True)
    assert play.step(DaemonStateChanged()) == [LoadConfig(incremental=True)]
    assert play.step(ControlCommand("apply")) == [], "once is enough"
    if not mends:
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


def test_exited_daemon_waits_for_its_dependencies():
    needs = daemon("c", requires=("a",), wants=("b",))
    play = Play(config(daemon("a"), daemon("b"), needs)).boot()
    waits = Backoff(1, 0, 0, awaits_dependencies=True)
    play.daemons |= {"a": Backoff(1, 1, 9), "c": waits}
    assert play.step(AwaitDependencies("c")) == []
    play.daemons |= {"a": UP, "b": UP.replace(ready=False)}
    assert play.step(DaemonStateChanged()) == []
    play.daemons["b"] = Backoff(1, 1, 9)  # one failed attempt ends the wait
    assert play.step(DaemonStateChanged()) == [Dispatch("c", DependenciesReady())]
    assert play.step(DaemonStateChanged()) == []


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


# Order.


@pytest.mark.parametrize("key", ["after", "requires"])
def test_dependent_starts_when_its_dependency_is_ready(key):
    play = Play(config(daemon("b", **{key: ("a",)}), daemon("a"), daemon("c", after=("b",))))
    assert [action.name for action in play.step(Boot()) if isinstance(action, Dispatch)] == ["a"]
    assert play.settle("a") == [Dispatch("b", Start())]
    assert play.settle("b") == [Dispatch("c", Start())]
    assert notes(play.settle("c")) == [StartupCompleted(3, 0, 0)]
    assert play.state.active_count == 3


def test_dependent_waits_until_a_failed_dependency_recovers():
    play = Play(config(daemon("a"), daemon("b", requires=("a",)), daemon("c", after=("b",))))
    play.step(Boot())
    assert notes(play.settle("a", ok=False)) == []  # c has to wait for the outcome of b
    play.daemons["a"] = UP
    assert play.step(StartOutcome("a", ok=True, first=False)) == [Dispatch("b", Start())]


def test_ready_does_not_wait_for_dependents_of_a_daemon_that_failed():
    play = Play(config(daemon("a"), daemon("b", requires=("a",))))
    play.step(Boot())
    assert notes(play.settle("a", ok=False)) == [StartupCompleted(2, 2, 0)]
    play.daemons["a"] = UP
    assert play.step(StartOutcome("a", ok=True, first=False)) == [Dispatch("b", Start())]
    assert (play.state.pending_starts, play.state.order.blocked) == (1, set())


@pytest.mark.parametrize("key", ["after", "wants"])
def test_dependent_starts_if_an_optional_dependency_fails(key):
    play = Play(config(daemon("a"), daemon("b", **{key: ("a",)})))
    play.step(Boot())
    assert play.settle("a", ok=False) == [Dispatch("b", Start())]


@pytest.mark.parametrize("state", [UP.replace(ready=False), Starting(1, 0, 1), Down(1)])
def test_dependent_waits_for_all_dependencies(state):
    play = Play(config(daemon("a"), daemon("x"), daemon("b", requires=("a", "x"))))
    play.step(Boot())
    play.daemons["x"] = state
    assert play.settle("a") == []


def test_ordered_reload_stops_in_reverse_and_starts_again():
    play = Play(config(daemon("a"), daemon("b", after=("a",)))).boot()
    play.step(SignalReceived(HUP))
    assert play.load(play.spec) == [Dispatch("b", Reload())]
    assert play.down("b") == [Dispatch("a", Reload())]
    assert play.down("a") == [Dispatch("a", Start())]
    assert play.settle("a") == [Dispatch("b", Start())]
    assert play.state.active_count == 2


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


def test_dependents_of_a_failed_daemon_are_stopped_or_not_started():
    chain = (daemon("a"), daemon("b", requires=("a",)), daemon("c", requires=("b",)))
    play = Play(config(*chain)).boot()
    play.daemons["a"] = Finished(1, "failed", 256)
    done = play.step(DaemonFinished("a", failed=True, status=256))
    assert notes(done) == [
        DependencyUnavailable("b", "a", True),
        DependencyUnavailable("c", "a", True),
    ]
    assert acts(done) == [Dispatch("c", Terminate())]
    assert play.down("c") == [Dispatch("b", Terminate())]
    wait = [DependencyUnavailable("b", "a", False), DependencyUnavailable("c", "b", False)]
    assert play.down("b") == [Log(note) for note in wait]
    assert play.state.active_count == 0
    assert play.state.phase == RUNNING
    # The dependents start again with the daemon.
    assert ask(play, "start", "a") == [Dispatch("a", Start())]
    assert play.settle("a") == [Dispatch("b", Start())]
    assert play.settle("b") == [Dispatch("c", Start())]
    assert play.settle("c") == []
    assert play.state == Play(play.spec).boot().state


def test_failure_before_readiness_blocks_dependents():
    play = Play(config(daemon("a"), daemon("b", requires=("a",))))
    play.step(Boot())
    assert notes(play.settle("a", ok=False)) == [StartupCompleted(2, 2, 0)]
    play.daemons["a"] = Finished(1, "failed", None)
    done = play.step(DaemonFinished("a", failed=True, status=None))
    assert notes(done) == [DependencyUnavailable("b", "a", False)]
    assert (play.state.order.waiting, play.state.active_count) == ({"b"}, 0)
    assert ask(play, "start", "a") == [Dispatch("a", Start())]
    assert play.settle("a") == [Dispatch("b", Start())]


@pytest.mark.parametrize(("status", "code"), [(3 << 8, 3), (9, 137), (None, 1), (0, 1)])
def test_on_give_up_exit_stops_the_master_with_the_daemons_code(status, code):
    play = Play(config(daemon("a", on_give_up="exit"), daemon("b"))).boot()
    play.daemons["a"] = Finished(1, "failed", status)
    done = play.step(DaemonFinished("a", failed=True, status=status))
    assert Broadcast(Stop()) in done
    assert play.down("b")[-1] == ExitMaster(code)


def test_completed_oneshot_starts_its_dependents():
    play = Play(config(daemon("a", kind="oneshot"), daemon("b", requires=("a",))))
    play.step(Boot())
    play.daemons["a"] = Finished(1, "done", 0)
    assert play.step(StartOutcome("a", ok=True, first=True)) == [Dispatch("b", Start())]
    assert play.step(DaemonFinished("a", failed=False, status=0)) == []
    assert play.state.active_count == 1


# Operator requests for individual daemons.


def ask(play, verb, *names):
    return acts(play.step(ControlCommand(verb, names)))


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


def test_shutdown_cancels_a_pending_start():
    play = Play(config(daemon("a"), daemon("b", after=("a",))))
    play.step(Boot())
    play.step(SignalReceived(TERM))
    play.daemons["a"] = UP
    assert play.step(StartOutcome("a", ok=True, first=True)) == []
    assert play.down("a")[-1] == ExitMaster(0)


# Smart daemons.


SMART = daemon("s", pidfile="/s")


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


@pytest.mark.parametrize(("state", "alive"), [(Backoff(1, 1, 9), 1), (Down(1), 0)])
def test_inactive_smart_daemon_is_not_counted_as_left_running(state, alive):
    play = Play(config(daemon("a"), SMART, daemon("t", pidfile="/t"))).boot()
    play.daemons |= {"a": UP, "s": UP, "t": state}
    play.state = play.state.replace(active_count=2 + alive)
    assert notes(play.step(SignalReceived(TERM))) == [ShutdownStarted("SIGTERM", 1 + alive, 1)]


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


def test_ready_waits_for_the_pidfile_of_a_smart_daemon():
    play = Play(config(daemon("a"), SMART, daemon("b", after=("s",))))
    play.step(Boot())
    assert acts(play.settle("a")) == []
    assert play.state.phase == BOOTING
    assert acts(play.settle("s")) == [Dispatch("b", Start())]
    assert AnnounceReady() in play.settle("b")


def test_ready_does_not_wait_for_a_locked_pidfile():
    play = Play(config(SMART))
    play.step(Boot())
    play.daemons["s"] = CheckingPidfile(1, 0, locked=True)
    done = play.step(StartOutcome("s", ok=False, first=True))
    assert notes(done) == [StartupCompleted(1, 1, 0)]


# Stop and exit code.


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


# Signals and the FIFO.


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


# Scheduled daemons.

BACKUP = daemon("backup", kind="oneshot", restart="never", at=("30 4 * * *",))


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
    assert find_waiting(play.spec, play.state) == {"web"}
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
    play = Play(config(daemon("web"), BACKUP), web=UP, backup=UP.replace(ready=False)).boot()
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


def test_master_with_a_scheduled_daemon_is_never_done():
    finished = daemon("once", kind="oneshot")
    for daemons, phase in (((finished,), STOPPING), ((finished, BACKUP), RUNNING)):
        play = Play(config(*daemons, exit_when_done=True))
        play.step(Boot())
        play.daemons["once"] = Finished(1, "done", 0)
        play.step(StartOutcome("once", True, True))
        play.step(DaemonFinished("once", False, 0))
        assert play.state.phase in (phase, ENDED if phase == STOPPING else phase)


# Totality.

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


def test_reload_runs_the_old_exit_hooks_before_the_next_start():
    old, new = hook("as-user-atexit", "old"), hook("as-user-atexit", "new")
    smart = daemon("s", pidfile="/s")
    play = Play(config(smart, daemon("a"), hooks=(old,))).boot()
    play.step(SignalReceived(HUP))
    assert acts(play.load(config(smart, daemon("a"), hooks=(new,)))) == [Broadcast(Reload())]
    play.down("s")
    assert acts(play.down("a")) == [RunHook(old)]
    assert acts(play.step(HookFinished(256))) == [Dispatch("s", Start()), Dispatch("a", Start())]
    play.settle("s", "a")
    assert play.state.phase == RUNNING
    play.step(SignalReceived(TERM))
    play.down("s")
    assert acts(play.down("a")) == [RunHook(new)]


# Daemons that are started on demand, or by hand.

TOOL = daemon("tool", start="on-demand", restart="on-failure")
CHORE = daemon("chore", start="manual")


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
    assert find_waiting(play.spec, play.state) == set()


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


# Overlapping restarts: the new instance is ready before the old one stops.

WEB = daemon("web", overlap=True)


def serve(*others, **fields):
    """Return a master with a daemon that is serving in its second run."""
    play = Play(config(WEB, *others, **fields), web=UP.replace(run=2))
    play.state = MasterState(phase=RUNNING, active_count=1)
    return play


def set_aside(play):
    """Do what a supervisor does at SetAside."""
    play.daemons["web~2"], play.daemons["web"] = play.daemons["web"], Down(2)


RESTART = ControlCommand("restart", ("web",))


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
    play.daemons["web"] = Starting(3, 0, 1, first_attempt=True)
    told = {
        each.name
        for each in play.step(ControlCommand("stop", ("web",)))
        if isinstance(each, Dispatch)
    }
    assert told == {"web", "web~2"}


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
    play.daemons["web"] = Starting(3, 0, 1, first_attempt=True)
    play.spec = config()
    actions = play.step(applied((), ("web", "web~2"), ()))
    assert {each.name for each in actions if isinstance(each, Dispatch)} == {"web", "web~2"}
