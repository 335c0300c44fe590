"""User-visible scenarios, run with the real supervisor on a simulated system."""

from __future__ import annotations

import gc
from time import process_time

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Backoff, Down, SpawnAborted, Starting, Stopping, Up
from lowsuper.core.events import Boot, ControlCommand, SignalReceived, SpawnFailed
from lowsuper.core.master import RUNNING, STOPPING
from lowsuper.core.report.log_events import (
    DaemonDied,
    DaemonKilled,
    DaemonStarted,
    DaemonStopped,
    DaemonStopping,
    DaemonStuck,
    HealthCheckFailed,
    HookFailed,
    ReloadCompleted,
    ReloadStarted,
    RequestIgnored,
    ShutdownForced,
    ShutdownStarted,
    SpawnStalled,
    StartFailed,
    StartupCompleted,
)
from lowsuper.core.spec.values import ProbeSpec
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon, hook

SEEDS = range(8)
EAGAIN, ENOENT, SIGTERM = 11, 2, 15

IGNORES_TERM = Behaviour(stops_after=None)
LEAVES_STUBBORN_CHILD = Behaviour(leaves=1, leaves_stop_after=None)
DIES_NEVER = Behaviour(stops_after=None, dies_after=None)


@pytest.fixture(params=SEEDS)
def seed(request):
    return request.param


def start(*daemons, seed=0, scripts=None, hooks=None, duration=SECOND, **fields):
    world = SimulatedMaster(config(*daemons, **fields), seed, scripts or {}, hooks or {})
    return world.boot().run(duration)


def stop(world, duration=100 * SECOND):
    world.terminate()
    return world.run(duration)


# Start and stop.


def test_successful_boot_announces_readiness_once(seed):
    world = start(daemon("a"), daemon("b"), seed=seed)
    assert world.logged(StartupCompleted) == [StartupCompleted(2, 0, 0)]
    assert [entry[0] for entry in world.done] == ["pidfiles", "pidfiles", "announce"]
    assert {type(world.state(name)) for name in "ab"} == {Up}


def test_boot_without_daemons_is_ready_and_stops(seed):
    world = start(seed=seed)
    assert world.logged(StartupCompleted) == [StartupCompleted(0, 0, 0)]
    assert stop(world).code == 0


def test_boot_starts_in_file_order(seed):
    names = [f"d{number}" for number in range(20)]
    world = start(*map(daemon, names), seed=seed)
    spawns = [line.split()[1] for line in world.trace if line.endswith(": spawn")]
    assert spawns == [f"{name}.1:" for name in names]


def test_shutdown_signals_daemons_in_reverse_order(seed):
    world = stop(start(daemon("a"), daemon("b"), daemon("c"), seed=seed))
    assert [note.name for note in world.logged(DaemonStopping)] == ["c", "b", "a"]
    assert world.code == 0


def test_daemons_that_ignore_sigterm_are_killed_at_their_own_deadlines(seed):
    names = {"a": 2, "b": 5, "c": 3}
    world = start(
        *(daemon(name, stop_timeout=time * SECOND) for name, time in names.items()),
        seed=seed,
        scripts={name: [IGNORES_TERM] for name in names},
    )
    begin = world.time
    assert stop(world).code == 0
    assert {note.name: note.waited for note in world.logged(DaemonKilled)} == {
        name: time * SECOND for name, time in names.items()
    }
    assert world.finished_at - begin == 5 * SECOND


def test_remaining_child_that_ignores_sigterm_is_killed(seed):
    world = start(
        daemon("a", stop_timeout=3 * SECOND), seed=seed, scripts={"a": [LEAVES_STUBBORN_CHILD]}
    )
    begin = world.time
    assert stop(world).code == 0
    assert world.finished_at - begin == 3 * SECOND
    assert [note.waited for note in world.logged(DaemonKilled)] == [3 * SECOND]


def test_stop_kills_a_daemon_that_forks_on_each_signal(seed):
    storm = Behaviour(storms=True, leaves=3, leaves_stop_after=None)
    world = start(daemon("a", stop_timeout=SECOND), seed=seed, scripts={"a": [storm]})
    assert stop(world).code == 0
    assert world.logged(DaemonKilled)


def test_stop_waits_for_a_daemon_that_dies_late(seed):
    world = start(
        daemon("a", stop_timeout=SECOND),
        seed=seed,
        scripts={"a": [Behaviour(stops_after=None, dies_after=15 * SECOND)]},
    )
    begin = world.time
    assert stop(world).code == 0
    assert world.finished_at - begin == 16 * SECOND
    assert [note.abandoned for note in world.logged(DaemonStuck)] == [False]


def test_stop_abandons_an_unkillable_daemon_with_125(seed):
    world = start(
        daemon("a", stop_timeout=SECOND), daemon("b"), seed=seed, scripts={"a": [DIES_NEVER]}
    )
    begin = world.time
    assert stop(world).code == 125
    assert world.finished_at - begin == 21 * SECOND
    assert [note.abandoned for note in world.logged(DaemonStuck)] == [False, True]


def test_second_sigterm_kills_immediately(seed):
    world = start(daemon("a"), daemon("b"), seed=seed, scripts={"a": [IGNORES_TERM]})
    world.terminate()
    world.run(SECOND)
    assert isinstance(world.state("a"), Stopping)
    begin = world.time
    assert stop(world).code == 0
    assert world.finished_at == begin
    assert world.logged(ShutdownForced)


def test_second_sigterm_kills_a_helper_that_hangs_after_failing(seed):
    """A helper that reports its failure and then hangs has no separate deadline."""
    world = start(daemon("a"), seed=seed, scripts={"a": [Behaviour(exec_after=None)]})
    world.supervisor.post_daemon("a", SpawnFailed(1, "chdir", ENOENT, "/x", cloned=True))
    world.run()
    assert isinstance(world.state("a"), SpawnAborted)
    begin = world.time
    assert stop(world).code == 0
    assert world.finished_at == begin


def test_stop_kills_a_stalled_spawn_immediately(seed):
    world = start(daemon("a"), seed=seed, scripts={"a": [Behaviour(exec_after=None)]})
    begin = world.time
    assert stop(world).code == 0
    assert world.finished_at == begin


def test_stop_in_the_same_iteration_as_boot_exits_cleanly(seed):
    world = SimulatedMaster(
        config(daemon("a"), daemon("b")), seed, {"a": [Behaviour(clone_errno=EAGAIN)]}
    )
    world.supervisor.post(Boot())
    world.terminate()
    assert world.run(SECOND).code == 0


def test_shutdown_cancels_the_remaining_starts(seed):
    world = SimulatedMaster(config(*(daemon(f"d{number}") for number in range(100))), seed)
    spawn = world.spawn

    def spawn_and_signal(spec, run):
        if spec.name == "d9":
            world.supervisor.post(SignalReceived(SIGTERM))  # between two loop iterations
        return spawn(spec, run)

    world.spawn = spawn_and_signal
    world.boot().run(SECOND)
    assert list(world.spawned) == [f"d{number}" for number in range(10)]
    assert world.code == 0


def test_unexpected_start_error_affects_only_that_daemon(seed):
    world = SimulatedMaster(config(daemon("a"), daemon("b")), seed)
    spawn, failures = world.spawn, []

    def spawn_or_fail(spec, run):
        if spec.name == "a" and run == 1:
            raise RuntimeError("out of luck")
        return spawn(spec, run)

    world.spawn = spawn_or_fail
    world.on_action_failed = lambda name, action, error: failures.append((name, str(error)))
    world.boot().run(5 * SECOND)
    assert failures == [("a", "out of luck")]
    assert {name: len(times) for name, times in world.spawned.items()} == {"a": 1, "b": 1}
    assert stop(world).code == 0


def test_touch_during_shutdown_does_not_restart(seed):
    world = start(daemon("a", stop_timeout=3 * SECOND), seed=seed, scripts={"a": [IGNORES_TERM]})
    begin = world.time
    world.terminate()
    world.run(SECOND)
    world.touch("a")
    assert world.run(100 * SECOND).code == 0
    assert world.finished_at - begin == 3 * SECOND
    assert len(world.spawned["a"]) == 1


def test_simultaneous_start_timer_does_not_shorten_the_stop_timeout(seed):
    """The timer of the start must not be taken for the deadline of the stop."""
    world = start(
        daemon("a", stop_timeout=5 * SECOND),
        seed=seed,
        scripts={"a": [Behaviour(exec_after=10 * SECOND, stops_after=2 * SECOND)]},
        duration=0,
    )
    began = world.time
    world.at(10 * SECOND, world.terminate)
    world.run(100 * SECOND)
    assert world.code == 0
    killed_before_exec = not world.logged(DaemonStarted)
    assert bool(world.logged(DaemonKilled)) is False
    assert killed_before_exec or world.finished_at == began + 12 * SECOND


# Crashes and failures.


def test_quick_crashes_increase_the_restart_delay(seed):
    world = start(daemon("a"), seed=seed, scripts={"a": [Behaviour(lives=0)]}, duration=12 * SECOND)
    begin = world.spawned["a"][0]
    assert [(time - begin) // SECOND for time in world.spawned["a"]] == [0, 1, 3, 6, 10]


def test_max_throttle_limits_the_restart_delay(seed):
    world = start(
        daemon("a", max_throttle=2 * SECOND),
        seed=seed,
        scripts={"a": [Behaviour(lives=0)]},
        duration=8 * SECOND,
    )
    begin = world.spawned["a"][0]
    assert [(time - begin) // SECOND for time in world.spawned["a"]] == [0, 1, 3, 5, 7]


def test_crash_after_a_stable_run_resets_the_count(seed):
    script = [Behaviour(lives=0)] * 4 + [Behaviour(lives=40 * SECOND), Behaviour(lives=0)]
    world = start(daemon("a"), seed=seed, scripts={"a": script}, duration=55 * SECOND)
    times = [(time - world.spawned["a"][0]) // SECOND for time in world.spawned["a"]]
    assert times == [0, 1, 3, 6, 10, 50, 51, 53]


def test_crash_after_four_seconds_restarts_immediately(seed):
    world = start(
        daemon("a"), seed=seed, scripts={"a": [Behaviour(lives=4 * SECOND)]}, duration=9 * SECOND
    )
    times = [(time - world.spawned["a"][0]) // SECOND for time in world.spawned["a"]]
    assert times == [0, 4, 8]
    assert [note.retry_delay for note in world.logged(DaemonDied)] == [0, 0]


def test_leftover_children_are_stopped_before_a_crash_restart(seed):
    first = Behaviour(lives=5 * SECOND, leaves=2, leaves_stop_after=None)
    world = start(
        daemon("a", stop_timeout=4 * SECOND),
        seed=seed,
        scripts={"a": [first, Behaviour()]},
        duration=30 * SECOND,
    )
    assert isinstance(world.state("a"), Up)
    times = [(time - world.spawned["a"][0]) // SECOND for time in world.spawned["a"]]
    assert times == [0, 9]


def test_daemon_recovers_from_failed_clones(seed):
    script = [Behaviour(clone_errno=EAGAIN)] * 3 + [Behaviour()]
    world = start(daemon("a"), seed=seed, scripts={"a": script}, duration=20 * SECOND)
    assert isinstance(world.state("a"), Up)
    assert [note.step for note in world.logged(StartFailed)] == ["clone"] * 3
    assert len(world.spawned["a"]) == 4
    assert world.logged(StartupCompleted) == [StartupCompleted(1, 1, 0)]


def test_failed_setup_step_is_logged_once_per_attempt(seed):
    script = [Behaviour(fails=("chdir", ENOENT))]
    world = start(daemon("a"), seed=seed, scripts={"a": script}, duration=9 * SECOND)
    notes = world.logged(StartFailed)
    assert {(note.step, note.errno, note.subject) for note in notes} == {("chdir", ENOENT, "/x")}
    assert len(notes) == len(world.spawned["a"]) == 4
    assert stop(world).code == 0


def test_stalled_spawn_does_not_delay_other_daemons(seed):
    world = start(
        daemon("a"),
        daemon("b"),
        seed=seed,
        scripts={"a": [Behaviour(exec_after=None)]},
        duration=20 * SECOND,
    )
    assert isinstance(world.state("a"), Starting)
    assert isinstance(world.state("b"), Up)
    assert world.logged(SpawnStalled) == [SpawnStalled("a", 10 * SECOND)]
    assert world.logged(StartupCompleted) == [StartupCompleted(2, 1, 10 * SECOND)]
    world.reload(world.spec)
    world.run(SECOND)
    assert len(world.spawned["b"]) == 2


# Touch.


def test_touch_restarts_after_the_previous_run_exits(seed):
    slow = Behaviour(stops_after=2 * SECOND)
    world = start(daemon("a"), seed=seed, scripts={"a": [slow]})
    world.touch("a")
    world.run(SECOND)
    world.touch("a")
    world.run(SECOND)
    assert [time - world.spawned["a"][0] for time in world.spawned["a"]] == [0, 3 * SECOND]


def test_touch_does_not_duplicate_an_unkillable_daemon(seed):
    world = start(daemon("a", stop_timeout=SECOND), seed=seed, scripts={"a": [DIES_NEVER]})
    world.touch("a")
    world.run(200 * SECOND)
    assert len(world.spawned["a"]) == 1
    assert len(world.logged(DaemonStuck)) == 1
    begin = world.time
    assert stop(world).code == 125
    assert world.finished_at - begin == 10 * SECOND


def test_touch_during_backoff_starts_immediately(seed):
    world = start(daemon("a"), seed=seed, scripts={"a": [Behaviour(lives=0)]}, duration=8 * SECOND)
    assert isinstance(world.state("a"), Backoff)
    world.touch("a")
    world.run()
    assert world.spawned["a"][-1] == world.time


# Reload.


def test_slow_daemon_does_not_delay_the_reload_of_others(seed):
    world = start(
        daemon("a", stop_timeout=9 * SECOND),
        daemon("b"),
        seed=seed,
        scripts={"a": [IGNORES_TERM]},
    )
    world.reload(world.spec)
    world.run(SECOND)
    assert isinstance(world.state("b"), Up)
    assert isinstance(world.state("a"), Stopping)
    world.run(20 * SECOND)
    assert isinstance(world.state("a"), Up)
    assert world.logged(ReloadCompleted) == [ReloadCompleted(9 * SECOND)]
    assert stop(world).code == 0


def test_reload_of_an_invalid_file_changes_nothing(seed):
    world = start(daemon("a"), seed=seed)
    before = world.state("a")
    world.reload(None)
    world.run(SECOND)
    assert world.state("a") == before
    assert not world.logged(DaemonStopping)
    world.reload(world.spec)
    world.run(SECOND)
    assert len(world.spawned["a"]) == 2


def test_reload_with_added_removed_and_changed_daemons_follows_the_file(seed):
    old = config(daemon("kept"), daemon("gone"), daemon("changed", stop_signal=2))
    new = config(daemon("added"), daemon("kept"), daemon("changed", stop_signal=3))
    world = SimulatedMaster(old, seed).boot().run(SECOND)
    world.reload(new)
    world.run(SECOND)
    assert list(world.supervisor.states) == ["added", "kept", "changed"]
    assert {name: len(times) for name, times in world.spawned.items()} == {
        "kept": 2,
        "gone": 1,
        "changed": 2,
        "added": 1,
    }
    # The daemon stops with its old settings and starts with the new ones.
    assert [note.signal for note in world.logged(DaemonStopping) if note.name == "changed"] == [2]
    stop(world)
    assert [note.signal for note in world.logged(DaemonStopping) if note.name == "changed"] == [
        2,
        3,
    ]
    assert world.code == 0


def test_reload_signal_is_used_for_reload_only(seed):
    world = start(daemon("a", reload_signal=12, stop_signal=3), seed=seed)
    world.reload(world.spec)
    world.run(SECOND)
    stop(world)
    assert [note.signal for note in world.logged(DaemonStopping)] == [12, 3]


def test_reload_does_not_duplicate_an_unkillable_daemon(seed):
    world = start(
        daemon("a", stop_timeout=SECOND), daemon("b"), seed=seed, scripts={"a": [DIES_NEVER]}
    )
    world.fifo("R")
    world.run(200 * SECOND)
    assert len(world.spawned["a"]) == 1
    assert len(world.spawned["b"]) == 2
    begin = world.time
    assert stop(world).code == 125
    assert world.finished_at - begin == 10 * SECOND


def test_forced_reload_kills_and_restarts(seed):
    world = start(daemon("a"), seed=seed, scripts={"a": [IGNORES_TERM]})
    world.fifo("R")
    world.run()
    assert len(world.spawned["a"]) == 2
    assert [note.waited for note in world.logged(DaemonKilled)] == [0]


def test_reload_while_reloading_happens_afterwards(seed):
    world = start(daemon("a"), seed=seed, scripts={"a": [Behaviour(stops_after=2 * SECOND)]})
    world.reload(world.spec)
    world.run(SECOND)
    world.reload(world.spec)
    world.reload(world.spec)
    world.run(20 * SECOND)
    assert len(world.spawned["a"]) == 3
    assert len(world.logged(ReloadStarted)) == 2


def test_touch_during_a_reload_starts_the_new_configuration(seed):
    old, new = config(daemon("a", stop_signal=2)), config(daemon("a", stop_signal=3))
    world = (
        SimulatedMaster(old, seed, {"a": [Behaviour(stops_after=2 * SECOND)]}).boot().run(SECOND)
    )
    world.reload(new)
    world.run(SECOND)
    world.touch("a")
    world.run(10 * SECOND)
    assert world.supervisor.master.phase == RUNNING
    stop(world)
    assert [note.signal for note in world.logged(DaemonStopping)] == [2, 3]


def test_reload_hooks_run_between_all_exits_and_all_starts(seed):
    world = start(
        daemon("a"),
        daemon("b"),
        hooks={"x": (SECOND, 0)},
        seed=seed,
        scripts={"a": [Behaviour(stops_after=3 * SECOND)]},
    )
    spec = config(daemon("a"), daemon("b")).replace(hooks=(hook("as-user", "x"),))
    begin = world.time
    world.reload(spec)
    world.run(20 * SECOND)
    assert [world.spawned[name][-1] - begin for name in "ab"] == [4 * SECOND] * 2
    assert stop(world).code == 0


def test_reload_restores_a_removed_daemon_that_is_still_stopping(seed):
    both, one = config(daemon("a"), daemon("b")), config(daemon("b"))
    world = (
        SimulatedMaster(both, seed, {"a": [Behaviour(stops_after=3 * SECOND)]}).boot().run(SECOND)
    )
    world.reload(one)
    world.run(3 * SECOND - 1)
    assert world.supervisor.master.phase == RUNNING
    world.at(1, world.reload, both)
    world.run(20 * SECOND)
    assert isinstance(world.state("a"), Up)
    assert stop(world).code == 0


# Order.


def test_after_waits_until_the_dependency_is_ready(seed):
    world = start(
        daemon("b", after=("a",)),
        daemon("a"),
        seed=seed,
        scripts={"a": [Behaviour(exec_after=2 * SECOND)]},
        duration=5 * SECOND,
    )
    assert world.spawned["b"][0] - world.spawned["a"][0] == 2 * SECOND
    assert stop(world).code == 0


@pytest.mark.parametrize("slow", ["a", "b"])
def test_reload_restarts_daemons_ordered_by_after(seed, slow):
    world = start(
        daemon("a"),
        daemon("b", after=("a",)),
        seed=seed,
        scripts={slow: [Behaviour(stops_after=2 * SECOND)]},
    )
    world.reload(world.spec)
    world.run(10 * SECOND)
    assert world.supervisor.master.phase == RUNNING
    assert {name: len(world.spawned[name]) for name in "ab"} == {"a": 2, "b": 2}
    assert stop(world).code == 0


# Control daemons.


@pytest.mark.parametrize(("status", "code"), [(0, 0), (3 << 8, 3), (9, 137), (15 | 0x80, 143)])
def test_master_exits_with_the_code_of_the_control_daemon(seed, status, code):
    world = start(
        daemon("c", control=True),
        daemon("a"),
        seed=seed,
        scripts={"c": [Behaviour(lives=5 * SECOND, status=status)]},
        duration=10 * SECOND,
    )
    assert world.code == code
    assert world.logged(ShutdownStarted) == [ShutdownStarted("c exited", 1)]


def test_child_left_by_control_daemon_is_stopped_first(seed):
    script = Behaviour(lives=5 * SECOND, status=7 << 8, leaves=1, leaves_stop_after=None)
    world = start(
        daemon("c", control=True, stop_timeout=SECOND),
        seed=seed,
        scripts={"c": [script]},
        duration=30 * SECOND,
    )
    assert world.code == 7


def test_control_exit_with_simultaneous_sigterm_preserves_stop_timeouts(seed):
    world = start(
        daemon("c", control=True),
        daemon("a"),
        seed=seed,
        scripts={"c": [Behaviour(lives=5 * SECOND)], "a": [Behaviour(stops_after=2 * SECOND)]},
        duration=0,
    )
    world.at(5 * SECOND, world.terminate)
    world.run(60 * SECOND)
    assert world.code == 0
    assert not world.logged(DaemonKilled)


def test_simultaneous_control_exits_preserve_stop_timeouts(seed):
    world = start(
        daemon("c", control=True),
        daemon("d", control=True),
        daemon("a"),
        seed=seed,
        scripts={
            "c": [Behaviour(lives=5 * SECOND, status=1 << 8)],
            "d": [Behaviour(lives=5 * SECOND, status=1 << 8)],
            "a": [Behaviour(stops_after=2 * SECOND)],
        },
        duration=60 * SECOND,
    )
    assert world.code == 1
    assert not world.logged(DaemonKilled)


def test_requested_shutdown_with_a_control_daemon_exits_with_0(seed):
    world = start(
        daemon("c", control=True), seed=seed, scripts={"c": [Behaviour(stops_after=SECOND)]}
    )
    assert stop(world).code == 0


# Hooks.


def test_failed_hook_prevents_all_starts(seed):
    world = start(daemon("a"), seed=seed, hooks={"bad": (SECOND, 2 << 8)}, duration=0)
    world = SimulatedMaster(
        config(
            daemon("a"),
            hooks=(hook("as-root", "bad"), hook("as-user-atexit", "clean")),
            user="nobody",
        ),
        seed,
        {},
        {"bad": (SECOND, 2 << 8)},
    )
    world.boot().run(5 * SECOND)
    assert world.code == 1
    assert world.spawned == {}
    assert ("hook", "as-user-atexit") not in world.done
    assert [(note.status, note.fatal) for note in world.logged(HookFailed)] == [(2 << 8, True)]


def test_failed_hook_in_a_reload_restarts_the_previous_daemons_without_hooks(seed):
    before = config(daemon("a"), daemon("b"), daemon("held"), hooks=(hook("as-user", "old"),))
    world = SimulatedMaster(before, seed, {}, {"bad": (SECOND, 1 << 8)}).boot().run(SECOND)
    world.ask(ControlCommand("stop", ("held",)))
    world.run(SECOND)
    hooks = hook("as-root", "bad"), hook("as-user", "skipped")
    world.reload(config(daemon("a", nice=1), daemon("new"), hooks=hooks))
    world.run(20 * SECOND)
    supervisor = world.supervisor
    assert (world.code, supervisor.master.phase, supervisor.spec) == (None, RUNNING, before)
    assert dict(supervisor.specs) == {each.name: each for each in before.daemons}
    assert {name: len(times) for name, times in world.spawned.items()} == {
        "a": 2,
        "b": 2,
        "held": 1,
    }
    assert [each[1] for each in world.done if each[0] == "hook"] == ["as-user", "as-root"]
    assert stop(world).code == 0


def test_hook_that_cannot_start_is_fatal(seed):
    world = SimulatedMaster(
        config(daemon("a"), hooks=(hook("asap", "bad"),)), seed, {}, {"bad": (0, -1)}
    )
    assert world.boot().run(SECOND).code == 1


@pytest.mark.parametrize("phase", ["asap", "as-root", "as-user"])
def test_shutdown_kills_a_hung_hook(seed, phase):
    world = SimulatedMaster(
        config(daemon("a"), hooks=(hook(phase, "h"),)), seed, {}, {"h": (None, 0)}
    )
    world.boot().run(5 * SECOND)
    assert stop(world).code == 0
    assert world.spawned == {}


def test_each_further_sigterm_kills_one_hung_exit_hook(seed):
    hooks = (hook("as-user-atexit", "h"), hook("as-user-atexit", "i"))
    world = SimulatedMaster(
        config(daemon("a"), hooks=hooks), seed, {}, {"h": (None, 0), "i": (None, 0)}
    )
    world.boot().run(5 * SECOND)
    for _ in range(3):
        assert world.code is None
        world.terminate()
        world.run(5 * SECOND)
    assert world.code == 0


# Signals and the FIFO.


def test_sigterm_without_die_on_term_reloads(seed):
    world = start(daemon("a"), seed=seed, die_on_term=False, scripts={"a": [IGNORES_TERM]})
    world.terminate()
    world.run(SECOND)
    assert len(world.spawned["a"]) == 2
    world.terminate(2)
    assert world.run(60 * SECOND).code == 0


def test_sighup_with_exit_on_reload_shuts_down(seed):
    world = start(daemon("a"), seed=seed, exit_on_reload=True)
    world.reload(world.spec)
    assert world.run(SECOND).code == 0
    assert len(world.spawned["a"]) == 1


def test_sighup_during_shutdown_is_ignored_and_logged(seed):
    world = start(daemon("a"), seed=seed, scripts={"a": [IGNORES_TERM]})
    world.terminate()
    world.reload(world.spec)
    world.run(SECOND)
    assert world.supervisor.master.phase == STOPPING
    assert [note.reason for note in world.logged(RequestIgnored)] == ["the master is shutting down"]


def test_fifo_force_quit_kills_without_stop_timeout(seed):
    world = start(daemon("a"), seed=seed, scripts={"a": [IGNORES_TERM]})
    begin = world.time
    world.fifo("Q")
    world.run(SECOND)
    assert world.code == 0
    assert world.finished_at == begin


# Many daemons.


@pytest.mark.slow
def test_thousand_daemons_of_all_kinds_stop_within_the_longest_stop_timeout():
    kinds = [
        Behaviour(),
        IGNORES_TERM,
        LEAVES_STUBBORN_CHILD,
        Behaviour(lives=0),
        Behaviour(fails=("execve", ENOENT)),
        Behaviour(clone_errno=EAGAIN),
        Behaviour(exec_after=None),
        Behaviour(lives=5 * SECOND, leaves=1),
    ]
    names = [f"d{number}" for number in range(1000)]
    world = start(
        *(daemon(name, stop_timeout=3 * SECOND) for name in names),
        scripts={name: [kinds[number % len(kinds)]] for number, name in enumerate(names)},
        duration=0,
    )
    world.audited = False
    world.run(20 * SECOND)
    begin = world.time
    assert stop(world).code == 0
    assert world.finished_at - begin <= 3 * SECOND
    assert all(isinstance(state, Down) for state in world.supervisor.states.values())
    assert len(world.logged(DaemonStopped)) >= 500


@pytest.mark.parametrize("seed", SEEDS)
def test_client_that_exits_with_its_database_waits_for_it(seed):
    scripts = {
        "db": [Behaviour(lives=40 * SECOND), Behaviour(fails=("chdir", 2)), Behaviour()],
        "app": [Behaviour(lives=40 * SECOND + SECOND // 2, status=256), Behaviour()],
    }
    pair = daemon("db"), daemon("app", requires=("db",), max_restarts=(1, 60 * SECOND))
    world = start(*pair, seed=seed, scripts=scripts, duration=40 * SECOND)
    world.run(3 * SECOND // 4)
    assert isinstance(world.state("app"), Backoff)
    world.run(10 * SECOND)
    assert len(world.spawned["db"]) == 3
    assert len(world.spawned["app"]) == 2
    assert world.spawned["app"][1] >= world.spawned["db"][2]
    world.steer("stop", ("db",))
    world.run(SECOND)
    assert isinstance(world.state("app"), Down)
    world.steer("start", ("db",))
    world.run(SECOND)
    assert isinstance(world.state("app"), Up)


# Health.


def test_unhealthy_daemon_is_restarted_until_healthy(seed):
    script = {"a": [Behaviour(sick_after=30 * SECOND), Behaviour()]}
    spec = daemon("a", health=ProbeSpec("tcp", "localhost:1"), health_every=5 * SECOND)
    world = start(spec, daemon("b", after=("a",)), seed=seed, scripts=script, duration=39 * SECOND)
    assert (world.state("a").failed_checks, world.state("a").detail) == (2, "sick")
    world.run(300 * SECOND)
    (note,) = world.logged(HealthCheckFailed)
    assert (note.count, note.detail) == (3, "sick")
    assert (world.state("a").run, world.state("a").failed_checks, world.state("b").run) == (2, 0, 1)
    assert stop(world).code == 0


def test_checks_change_while_the_daemon_runs(seed):
    """The daemon is not restarted, and new checks begin immediately."""
    script = {"a": [Behaviour(sick_after=0), Behaviour()]}
    world = start(daemon("a"), seed=seed, scripts=script, duration=60 * SECOND)
    spec = config(daemon("a", health=ProbeSpec("tcp", "localhost:1"), health_fails=2))
    world.apply(spec)
    world.run(15 * SECOND)
    assert (world.state("a").run, world.state("a").failed_checks) == (1, 1)
    world.apply(config(daemon("a")))
    world.run(60 * SECOND)
    assert (world.state("a").run, world.state("a").failed_checks, world.checks) == (1, 0, {})
    world.apply(spec)
    world.run(60 * SECOND)
    assert world.state("a").run == 2
    assert stop(world).code == 0


def test_default_uptime_delays_no_start_and_shortens_no_trial():
    def timeline(uptime):
        keys = {"default_uptime": uptime, "exponential_backoff": True, "auto_revert": True}
        db, web = daemon("db", **keys), daemon("web", requires=("db",), **keys)
        runs = [Behaviour(lives=x, status=256) for x in (SECOND // 2, 20 * SECOND, 3 * SECOND)]
        world = SimulatedMaster(config(db, web), 0, {"web": [*runs, Behaviour()]}).boot()
        world.requested["web"] = 100 * SECOND  # permits an immediate restart
        world.run(10 * SECOND).apply(config(db, web.replace(nice=1)))
        world.run(10 * SECOND)
        assert world.supervisor.specs["web"].nice is None
        return world.spawned, [at for at, x in world.notes if isinstance(x, StartupCompleted)]

    assert timeline(SECOND) == timeline(None)


def measure(count, *, reload):
    """Return the least processor time of a boot, a reload if wanted, and a stop."""
    best = 1e9
    for seed in range(3):
        world = SimulatedMaster(config(*(daemon(f"d{number}") for number in range(count))), seed)
        world.audited = False
        gc.collect()
        gc.disable()  # exclude the cost of scanning the growing trace
        begin = process_time()
        world.boot().run(SECOND)
        if reload:
            world.reload(world.spec)
            world.run(SECOND)
        world.terminate()
        world.run(SECOND)
        best = min(best, process_time() - begin)
        gc.enable()
        assert world.code == 0
    return best


@pytest.mark.slow
@pytest.mark.parametrize("reload", [False, True])
def test_four_times_the_daemons_take_less_than_eight_times_as_long(reload):
    """The decisions stay roughly linear in the number of daemons."""
    assert measure(1000, reload=reload) < 8 * measure(250, reload=reload)
