"""The master's state machine: hooks, and what their failure means."""

from __future__ import annotations

import pytest

from lowsuper.core import events
from lowsuper.core.events import (
    Boot,
    Broadcast,
    Dispatch,
    ExitMaster,
    HookFileTouched,
    HookFinished,
    KillHook,
    Reload,
    RunHook,
    SignalReceived,
    Start,
    StartOutcome,
)
from lowsuper.core.master import RUNNING, may_revert
from lowsuper.core.report.log_events import (
    HookFailed,
    HookOutput,
    HookStarted,
    ReloadCompleted,
    ShutdownCompleted,
    StartupCompleted,
)
from lowsuper.core.spec.hook import Exec, Exit, Hook, MakeDirectory, Print
from lowsuper.core.spec.values import Command
from tests.support.pure.actions import acts, notes
from tests.support.pure.master_play import HUP, ORIGIN, TERM, Play, config, daemon, hook


def test_hooks_of_a_phase_run_in_file_order():
    play = Play(config(hooks=(hook("asap", "x"), hook("asap", "y"))))
    assert notes(play.step(Boot())) == [HookStarted("exec-asap", "x")]
    assert notes(play.step(HookFinished(0)))[0] == HookStarted("exec-asap", "y")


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


def test_running_touch_hook_does_not_delay_a_reload():
    play = Play(config(daemon("a"), hooks=(hook("touch", "t"),))).boot()
    play.step(HookFileTouched(play.spec.hooks[0]))
    play.step(SignalReceived(HUP))
    assert acts(play.load(config(daemon("a")))) == [Broadcast(Reload())]
    assert not may_revert(play.state)
    play.down("a")
    assert notes(play.settle("a")) == [ReloadCompleted(0)]
    assert play.step(HookFinished(0)) == []
    assert play.state.phase == RUNNING


def test_running_touch_hook_does_not_keep_ordered_daemons_down():
    daemons = daemon("a"), daemon("b", requires=("a",))
    play = Play(config(*daemons, hooks=(hook("touch", "t"),)))
    play.step(Boot())
    play.settle("a", "b")
    play.step(HookFileTouched(play.spec.hooks[0]))
    play.step(SignalReceived(HUP))
    play.load(config(*daemons))
    play.down("b")
    assert acts(play.down("a")) == [Dispatch("a", Start())]


def test_stop_during_a_touch_hook_kills_it_and_forgets_the_others():
    play = Play(config(daemon("a"), hooks=(hook("touch", "t"), hook("touch", "u")))).boot()
    play.step(HookFileTouched(play.spec.hooks[0]))
    play.step(HookFileTouched(play.spec.hooks[1]))
    assert KillHook() in play.step(SignalReceived(TERM))
    play.down("a")
    assert acts(play.step(HookFinished(9))) == [ExitMaster(0)]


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


def test_touch_hook_of_an_earlier_configuration_is_not_run():
    play = Play(config(daemon("web"))).boot()
    hook = Hook("touch", Exec(Command("true", ("true",))), ORIGIN)
    assert play.step(events.HookFileTouched(hook)) == []
