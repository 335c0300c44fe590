"""State machine of the process that stays outside a jail."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import (
    AnnounceReady,
    Boot,
    ConfigRejected,
    ConfigReloaded,
    ConfigRestored,
    ControlCommand,
    ExitMaster,
    FifoCommand,
    HookFinished,
    KillHook,
    LoadConfig,
    RestoreConfig,
    RunHook,
    SignalReceived,
    WritePidfiles,
)
from lowsuper.core.spec.backoff import BURST
from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.hook import ChangeDirectory, Exec, Exit, Hook, Print
from lowsuper.core.spec.jail import JailSpec
from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from lowsuper.core.spec.values import ConfigOrigin
from lowsuper.jail.lifecycle import (
    CreateJail,
    JailAccepted,
    JailEntered,
    JailExited,
    JailExiting,
    JailReady,
    JailReloadRequested,
    JailState,
    JailTimerExpired,
    KillJail,
    LogLine,
    ReviewSetup,
    SetJailTimer,
    SetupObsolete,
    SignalJail,
    StartJailedMaster,
    StopWatching,
    build_inner_spec,
    is_crash,
    is_setup_obsolete,
    step,
)

SIGHUP, SIGINT, SIGUSR1, SIGTERM = 1, 2, 10, 15
SPEC = MasterSpec(name="test", jail=JailSpec("/x"))
KILLED = JailExited(9)


def hook(phase, action=None):
    action = action or Exec(parse_command("true"))
    return Hook(phase, action, ConfigOrigin("f", 1, f"exec-{phase}", "true"))


class Play:
    """Runs steps against a clock and records the actions."""

    def __init__(self, spec=SPEC):
        self.spec, self.state, self.now = spec, JailState(), 0
        self.logged = []

    def do(self, *events, after=0.0):
        """Return the actions for these events, excluding log messages."""
        self.now += int(after * SECOND)
        done = []
        for event in events:
            self.state, actions = step(self.spec, self.state, event, self.now)
            self.logged += [action.text for action in actions if isinstance(action, LogLine)]
            done += [action for action in actions if not isinstance(action, LogLine)]
        return done

    def start(self):
        self.do(Boot(), JailEntered(), JailReady())
        return self


def test_start_creates_releases_and_announces_the_jail_once():
    play = Play()
    assert play.do(Boot()) == [WritePidfiles(dropped=False), CreateJail()]
    assert play.do(JailEntered()) == [StartJailedMaster()]
    assert play.do(JailReady()) == [AnnounceReady()]
    assert play.do(JailReady()) == []


def test_jail_is_not_recreated_after_the_watches_are_removed():
    play = Play().start()
    assert play.do(SignalReceived(SIGHUP), JailExiting(3)) == [LoadConfig(), StopWatching()]
    assert play.do(ConfigReloaded(), JailExited(3 << 8, 3)) == [SetJailTimer(None), ExitMaster(3)]


def test_watches_are_kept_if_the_jail_will_be_recreated():
    play = Play().start()
    assert play.do(JailExiting(0, shared=True)) == []
    play.do(SignalReceived(SIGHUP), ConfigReloaded())
    assert play.do(JailExiting(0)) == []
    assert play.do(JailExited(0, 0))[-1] == CreateJail()


def test_hooks_run_outside_before_and_after_jail_creation():
    hooks = tuple(map(hook, ("post-jail", "pre-jail", "asap", "in-jail", "as-root")))
    play = Play(SPEC.replace(hooks=hooks))
    assert play.do(Boot())[1:] == [RunHook(hooks[2])]
    assert play.do(HookFinished(0)) == [RunHook(hooks[1])]
    assert play.do(HookFinished(0)) == [CreateJail()]
    assert play.do(JailEntered()) == [RunHook(hooks[0])]
    assert play.do(HookFinished(0)) == [StartJailedMaster()]
    assert build_inner_spec(play.spec).hooks == hooks[3:]


def test_failed_hook_outside_is_fatal():
    play = Play(SPEC.replace(hooks=(hook("asap"), hook("pre-jail"))))
    play.do(Boot())
    assert play.do(HookFinished(3 << 8)) == [SetJailTimer(None), ExitMaster(1)]
    assert play.logged[-1] == "exec-asap: true: exited with 3; stopping"


def test_failed_post_jail_hook_kills_the_jail():
    play = Play(SPEC.replace(hooks=(hook("post-jail"),)))
    play.do(Boot(), JailEntered())
    assert play.do(HookFinished(256)) == [KillJail()]
    assert play.do(KILLED)[-1] == ExitMaster(1)


def test_failed_safe_hook_is_not_fatal():
    play = Play(SPEC.replace(hooks=(hook("asap", Exec(parse_command("x"), safe=True)),)))
    play.do(Boot())
    assert play.do(HookFinished(256)) == [CreateJail()]


def test_hooks_that_print_and_exit():
    hooks = (hook("asap", Print("hello")), hook("pre-jail", Exit(4)))
    play = Play(SPEC.replace(hooks=hooks))
    assert play.do(Boot())[-1] == ExitMaster(4)
    assert play.logged[0] == "hello"


@pytest.mark.parametrize("code", [0, 1, 7])
def test_exit_of_the_jailed_master_stops_the_supervisor(code):
    assert Play().start().do(JailExited(code << 8, code))[-1] == ExitMaster(code)


def test_failure_of_the_first_creation_is_fatal():
    play = Play()
    play.do(Boot())
    assert play.do(JailExited(125 << 8, 125, "no"))[-1] == ExitMaster(125)
    assert play.logged[-1] == "no"


def test_dead_jail_is_recreated_with_increasing_delays():
    play = Play().start()
    pauses = []
    for _ in range(4):
        (_, timer) = play.do(KILLED, after=1)
        pauses.append((timer.at - play.now) / SECOND)
        assert play.do(JailTimerExpired(), after=pauses[-1]) == [CreateJail()]
        play.do(JailEntered(), JailReady())
    assert pauses == [1, 1, 2, 3]
    # A jail that has run for a long time is recreated immediately.
    assert play.do(KILLED, after=40) == [SetJailTimer(None), CreateJail()]


def test_failed_recreation_is_retried():
    play = Play().start()
    play.do(KILLED, JailTimerExpired())
    assert isinstance(play.do(JailExited(125 << 8, 125, "no"))[-1], SetJailTimer)
    assert play.do(JailTimerExpired()) == [CreateJail()]


def test_second_stop_is_forwarded_as_another_signal_with_a_deadline():
    play = Play().start()
    assert play.do(SignalReceived(SIGTERM)) == [SignalJail(SIGTERM)]
    assert play.do(SignalReceived(SIGTERM)) == [SignalJail(SIGINT), SetJailTimer(10 * SECOND)]
    assert play.do(JailTimerExpired()) == [KillJail()]
    assert play.do(SignalReceived(SIGTERM)) == [KillJail()]
    assert play.do(KILLED)[-1] == ExitMaster(137)


def test_stop_while_the_jail_is_entered_kills_it():
    play = Play()
    play.do(Boot())
    assert play.do(SignalReceived(SIGTERM)) == [KillJail()]
    assert play.do(KILLED)[-1] == ExitMaster(0)


def test_stop_during_recreation_exits_cleanly():
    play = Play().start()
    play.do(SignalReceived(SIGHUP), ConfigReloaded(), JailExited(0, 0))
    assert play.do(SignalReceived(SIGTERM)) == [KillJail()]
    assert play.do(KILLED)[-1] == ExitMaster(0)


def test_stop_does_not_hide_that_a_hook_of_the_jail_has_failed():
    play = Play(SPEC.replace(hooks=(hook("post-jail"),)))
    play.do(Boot(), JailEntered())
    assert play.do(HookFinished(3 << 8))[-1] == KillJail()
    play.do(SignalReceived(SIGTERM))
    assert play.do(KILLED)[-1] == ExitMaster(1)


def test_stop_during_backoff_exits_immediately():
    play = Play().start()
    play.do(KILLED)
    assert play.do(SignalReceived(SIGINT)) == [SetJailTimer(None), ExitMaster(0)]
    assert play.do(JailTimerExpired(), SignalReceived(SIGINT)) == []


def test_stop_during_a_hook_waits_for_its_exit():
    play = Play(SPEC.replace(hooks=(hook("asap"),)))
    play.do(Boot())
    assert play.do(SignalReceived(SIGTERM)) == [KillHook()]
    assert play.do(HookFinished(9))[-1] == ExitMaster(0)


def test_reload_reads_the_configuration_and_recreates_the_jail():
    play = Play().start()
    assert play.do(SignalReceived(SIGHUP)) == [LoadConfig()]
    assert play.do(ConfigReloaded()) == [SignalJail(SIGTERM)]
    assert play.do(JailExited(0, 0)) == [SetJailTimer(None), CreateJail()]
    play.do(JailEntered(), JailReady())
    assert play.do(JailExited(0, 0))[-1] == ExitMaster(0)


def test_refused_reload_changes_nothing():
    play = Play().start()
    play.do(SignalReceived(SIGHUP))
    before = play.state
    assert play.do(ConfigRejected()) == []
    assert play.state == before
    assert play.do(SignalReceived(SIGHUP)) == [LoadConfig()]


def test_stop_during_a_reload_does_not_signal_again():
    play = Play().start()
    play.do(SignalReceived(SIGHUP), ConfigReloaded())
    assert play.do(SignalReceived(SIGTERM)) == []
    assert play.do(JailExited(0, 0))[-1] == ExitMaster(0)


def test_reload_is_deferred_during_startup():
    play = Play()
    play.do(Boot())
    assert play.do(SignalReceived(SIGHUP)) == [ReviewSetup()]
    assert play.do(JailEntered(), JailReady()) == [
        StartJailedMaster(),
        AnnounceReady(),
        LoadConfig(),
    ]


def test_reload_during_backoff_creates_the_jail_immediately():
    play = Play().start()
    play.do(KILLED)
    assert play.do(SignalReceived(SIGHUP), ConfigReloaded()) == [
        LoadConfig(),
        SetJailTimer(None),
        CreateJail(),
    ]


def test_reload_requested_inside_the_jail():
    assert Play().start().do(JailReloadRequested()) == [LoadConfig()]


def test_forced_reload_kills_the_jail():
    play = Play(SPEC.replace(die_on_term=False)).start()
    assert play.do(SignalReceived(SIGTERM), ConfigReloaded()) == [LoadConfig(), KillJail()]
    assert play.do(KILLED) == [SetJailTimer(None), CreateJail()]
    play.do(JailEntered(), JailReady())
    assert play.do(FifoCommand("R"), ConfigReloaded()) == [LoadConfig(), KillJail()]


def test_deferred_reload_after_a_forced_one_is_graceful():
    play = Play().start()
    play.do(FifoCommand("R"), ConfigReloaded(), KILLED, SignalReceived(SIGHUP), JailEntered())
    assert play.do(JailReady(), ConfigReloaded()) == [LoadConfig(), SignalJail(SIGTERM)]


def test_reload_with_exit_on_reload_stops():
    play = Play(SPEC.replace(exit_on_reload=True)).start()
    assert play.do(SignalReceived(SIGHUP)) == [SignalJail(SIGTERM)]


def test_fifo_commands():
    play = Play().start()
    assert play.do(FifoCommand("s")) == [SignalJail(SIGUSR1)]
    assert play.do(FifoCommand("x"), FifoCommand("p")) == []
    assert play.do(FifoCommand("r")) == [LoadConfig()]
    assert Play().start().do(FifoCommand("q")) == [SignalJail(SIGTERM)]
    assert Play().start().do(FifoCommand("Q")) == [
        SignalJail(SIGTERM),
        SignalJail(SIGINT, forced=True),
        SetJailTimer(10 * SECOND),
    ]


def test_jail_that_dies_during_an_outer_hook_is_recreated_after_the_hook_exits():
    play = Play(SPEC.replace(hooks=(hook("post-jail"),)))
    play.do(Boot(), JailEntered())
    done = play.do(KILLED, after=60)
    assert KillHook() in done
    assert CreateJail() not in done
    assert CreateJail() not in play.do(JailTimerExpired())
    assert play.do(HookFinished(9)) == []
    assert play.do(JailTimerExpired()) == [CreateJail()]


def test_inner_configuration_omits_host_settings():
    spec = SPEC.replace(
        chdir="srv",
        pidfile="/p",
        logto="/l",
        touch_reload=("/t",),
        master_fifo=("/f",),
        die_on_term=False,
    )
    inner = build_inner_spec(spec)
    assert (inner.chdir, inner.pidfile, inner.logto) == ("/srv", None, None)
    assert (inner.touch_reload, inner.master_fifo, inner.die_on_term) == ((), (), True)


def test_jail_is_recreated_when_the_joined_pid_namespace_exits():
    play = Play().start()
    assert play.do(JailExited(0, 0, shared=True), after=10) == [SetJailTimer(None), CreateJail()]
    assert "lost its shared PID namespace" in play.logged[-1]
    assert Play().start().do(JailExited(0, 0), after=10)[-1] == ExitMaster(0)
    assert Play().start().do(JailExited(256, 1, shared=True), after=10)[-1] == ExitMaster(1)
    control = DaemonSpec("a", parse_command("x"), ConfigOrigin("f", 1, "", ""), control=True)
    play = Play(SPEC.replace(daemons=(control,))).start()
    assert play.do(JailExited(0, 0, shared=True), after=10)[-1] == ExitMaster(0)


def test_stop_of_a_jail_with_a_shared_pid_namespace_exits():
    play = Play().start()
    play.do(SignalReceived(SIGTERM))
    assert play.do(JailExited(0, 0, shared=True), after=10)[-1] == ExitMaster(0)


def test_post_jail_hooks_run_outside_only_if_configured():
    hooks = (hook("post-jail"),)
    for where, wanted in (
        ("outside", RunHook(hooks[0])),
        ("inside", StartJailedMaster()),
        ("", StartJailedMaster()),
    ):
        jail = JailSpec(None, way="unshare", namespaces=(), post_jail=where)
        play = Play(SPEC.replace(hooks=hooks, jail=jail))
        play.do(Boot())
        assert play.do(JailEntered())[-1] == wanted


def test_inner_configuration_of_a_jail_without_a_root_keeps_directory_and_cgroups():
    spec = SPEC.replace(chdir="srv", jail=JailSpec(None, way="unshare", namespaces=("uts",)))
    inner = build_inner_spec(spec)
    assert (inner.chdir, inner.kill_domain) == ("srv", "auto")
    inner = build_inner_spec(spec.replace(jail=JailSpec("/x", way="chroot", namespaces=())))
    assert (inner.chdir, inner.kill_domain) == ("/srv", "shim")


@pytest.mark.parametrize("stops", [False, True])
def test_reload_over_the_rate_limit_is_delayed(stops):
    play = Play().start()
    for _ in range(BURST):
        assert play.do(JailReloadRequested()) == [LoadConfig()]
        play.do(ConfigReloaded(), JailExited(0), JailEntered(), JailReady())
    assert play.do(JailReloadRequested()) == [SetJailTimer(SECOND)]
    if stops:
        play.do(SignalReceived(SIGTERM))
    assert play.do(JailTimerExpired(), after=1) == ([] if stops else [LoadConfig()])


def test_deferred_reload_runs_after_a_failed_setup():
    play = Play().start()
    play.do(SignalReceived(SIGHUP), ConfigReloaded(), JailExited(0, 0))
    assert play.do(SignalReceived(SIGHUP)) == [ReviewSetup()]
    failed = JailExited(125 << 8, 125, "jail: missing mount source")
    assert isinstance(play.do(failed)[-1], RestoreConfig)
    assert play.do(ConfigRestored()) == [SetJailTimer(None), CreateJail()]
    assert play.do(failed)[-1] == LoadConfig()
    assert play.do(ConfigReloaded()) == [SetJailTimer(None), CreateJail()]
    assert LoadConfig() not in play.do(failed)


@pytest.mark.parametrize(
    ("state", "event", "expected"),
    [
        (JailState(), KILLED, True),
        (JailState(), JailExited(0, 0), False),
        (JailState(goal="reload"), KILLED, False),
        (JailState(goal="stop"), KILLED, False),
        (JailState(failure="a hook failed"), KILLED, False),
    ],
)
def test_only_an_unrequested_death_is_a_crash(state, event, expected):
    assert is_crash(state, event) == expected


@pytest.mark.parametrize("ends_container", [False, True])
def test_only_a_container_ignores_one_sigterm_after_a_shutdown_command(ends_container):
    play = Play()
    play.state = play.state.replace(ends_container=ends_container)
    play.do(Boot(), JailEntered(), JailReady(), ControlCommand("shutdown", (), "uid 0"))
    play.spec = SPEC.replace(die_on_term=True)
    if ends_container:
        assert play.do(SignalReceived(SIGTERM)) == []
    assert SignalJail(SIGINT) in play.do(SignalReceived(SIGTERM))


def test_configuration_that_arrives_during_a_recreation_gets_its_own_hooks():
    play = Play(SPEC.replace(hooks=(hook("pre-jail"),)))
    play.do(Boot(), HookFinished(0), JailEntered(), JailReady(), SignalReceived(SIGHUP))
    play.do(KILLED, after=60)
    new = hook("pre-jail", Exec(parse_command("new")))
    play.spec = SPEC.replace(hooks=(new,))
    assert play.do(ConfigReloaded())[0] == KillHook()
    assert play.do(HookFinished(9), JailTimerExpired()) == [RunHook(new)]
    assert play.do(HookFinished(0)) == [CreateJail()]


def test_obsolete_setup_is_replaced_but_a_jail_with_daemons_is_not():
    play = Play()
    play.do(Boot(), SignalReceived(SIGHUP))
    assert play.do(SetupObsolete(), ConfigReloaded()) == [LoadConfig(), KillJail()]
    assert play.do(KILLED)[-1] == CreateJail()
    play.do(JailEntered(), SignalReceived(SIGHUP), JailAccepted())
    assert play.do(SetupObsolete()) == []


def test_running_hook_is_obsolete_only_if_the_file_has_lost_it():
    running = SPEC.replace(hooks=(hook("pre-jail"),))
    state = JailState(hook=running.hooks[0])
    assert is_setup_obsolete(state, running, SPEC)
    assert not is_setup_obsolete(state, running, running.replace(jail=JailSpec("/y")))


def test_sighup_keeps_no_revert_if_it_joins_a_deferred_reload():
    play = Play()
    play.do(Boot(), SignalReceived(SIGHUP))
    assert play.state.is_sighup
    play.do(ControlCommand("reload"), SignalReceived(SIGHUP))
    assert not play.state.is_sighup


@pytest.mark.parametrize(("root", "chdir"), [(None, None), ("/x", "/srv")])
def test_directory_of_an_earlier_hook_stays_unless_the_jail_has_a_root(root, chdir):
    jail = JailSpec(root, way="chroot" if root else "unshare", namespaces=("uts",))
    hooks = (hook("pre-jail", ChangeDirectory("/app")),)
    assert build_inner_spec(SPEC.replace(chdir="/srv", jail=jail, hooks=hooks)).chdir == chdir


def test_explicit_chdir_applies_in_the_jail_despite_an_earlier_hook():
    jail = JailSpec(None, way="unshare", namespaces=("uts",))
    hooks = (hook("pre-jail", ChangeDirectory("/build")),)
    origins = (ConfigOrigin("f", 2, "chdir", "/srv"),)
    spec = SPEC.replace(chdir="/srv", jail=jail, hooks=hooks, origins=origins)
    assert build_inner_spec(spec).chdir == "/srv"
