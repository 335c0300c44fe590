"""State machine decisions about creating and removing a jail's network interfaces."""

from __future__ import annotations

import pytest

from lowsuper.config.instance.publish import parse_port
from lowsuper.core.base.units import SECOND
from lowsuper.core.events import (
    Boot,
    ConfigReloaded,
    ExitMaster,
    HookFinished,
    KillHook,
    LoadConfig,
    RunHook,
    SignalReceived,
)
from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.hook import Exec, Hook
from lowsuper.core.spec.jail import JailSpec
from lowsuper.core.spec.model import MasterSpec
from lowsuper.core.spec.values import ConfigOrigin, NetworkLink
from lowsuper.jail.lifecycle import (
    AbortNetworkSetup,
    CreateJail,
    CreateNetwork,
    JailEntered,
    JailExited,
    JailReady,
    JailState,
    JailTimerExpired,
    KillJail,
    LogLine,
    NetworkCreated,
    NetworkRemoved,
    RemoveNetwork,
    SetJailTimer,
    SignalJail,
    StartJailedMaster,
    step,
)

SIGHUP, SIGINT, SIGTERM = 1, 2, 15
SPEC = MasterSpec(name="test", jail=JailSpec("/x", net=True, links=(NetworkLink("veth", "eth0"),)))
HOOK = Hook(
    "post-jail", Exec(parse_command("true")), ConfigOrigin("f", 1, "exec-post-jail", "true")
)
KILLED = JailExited(9)


class Play:
    """Runs steps against a clock and records the log messages."""

    def __init__(self, spec=SPEC):
        self.spec, self.state, self.now = spec, JailState(), 0
        self.logged = []

    def do(self, *events, after=0.0):
        self.now += int(after * SECOND)
        done = []
        for event in events:
            self.state, actions = step(self.spec, self.state, event, self.now)
            self.logged += [action.text for action in actions if isinstance(action, LogLine)]
            done += [action for action in actions if not isinstance(action, LogLine)]
        return done

    def start(self):
        self.do(Boot(), JailEntered(), NetworkCreated(), JailReady())
        return self


def test_network_is_created_before_post_jail_hooks_and_the_master():
    play = Play(SPEC.replace(hooks=(HOOK,)))
    play.do(Boot())
    assert play.do(JailEntered()) == [CreateNetwork()]
    assert play.do(NetworkCreated()) == [RunHook(HOOK)]
    assert play.do(HookFinished(0)) == [StartJailedMaster()]


def test_jail_without_links_creates_no_network():
    play = Play(SPEC.replace(jail=JailSpec("/x", net=True)))
    play.do(Boot())
    assert play.do(JailEntered()) == [StartJailedMaster()]


def test_jail_with_only_published_ports_creates_a_network():
    play = Play(SPEC.replace(jail=JailSpec("/x", net=True, published=(parse_port("8080:80"),))))
    play.do(Boot())
    assert play.do(JailEntered()) == [CreateNetwork()]


def test_failed_network_is_fatal_at_the_start():
    play = Play()
    play.do(Boot(), JailEntered())
    assert play.do(NetworkCreated("eth0: no")) == [KillJail()]
    assert play.do(KILLED) == [SetJailTimer(None), RemoveNetwork()]
    assert play.do(NetworkRemoved())[-1] == ExitMaster(125)
    assert play.logged[-1] == "jail: eth0: no"


def test_network_failure_of_a_recreated_jail_is_retried():
    play = Play().start()
    play.do(KILLED, NetworkRemoved(), JailTimerExpired(), JailEntered(), NetworkCreated("no"))
    done = play.do(KILLED, NetworkRemoved())
    assert isinstance(done[-1], SetJailTimer)
    assert done[-1].at is not None
    assert any("setup failed" in line for line in play.logged)
    assert play.do(JailTimerExpired(), after=60) == [CreateJail()]
    assert play.do(JailEntered(), NetworkCreated()) == [CreateNetwork(), StartJailedMaster()]


def test_network_is_removed_before_the_jail_is_recreated():
    play = Play().start()
    assert play.do(KILLED, after=60) == [SetJailTimer(None), RemoveNetwork()]
    assert play.do(NetworkRemoved()) == [SetJailTimer(None), CreateJail()]


def test_network_is_removed_before_exit():
    play = Play().start()
    assert play.do(SignalReceived(SIGTERM)) == [SignalJail(SIGTERM)]
    assert play.do(JailExited(7 << 8, 7)) == [SetJailTimer(None), RemoveNetwork()]
    assert play.do(NetworkRemoved("a link is left"))[-1] == ExitMaster(7)
    assert "a link is left" in play.logged


def test_stop_during_network_setup_kills_the_helper_and_cleans_up():
    play = Play()
    play.do(Boot(), JailEntered())
    assert play.do(SignalReceived(SIGTERM)) == [KillJail()]
    assert play.do(KILLED) == [SetJailTimer(None), AbortNetworkSetup()]
    assert play.do(NetworkCreated("killed")) == [RemoveNetwork()]
    assert play.do(NetworkRemoved())[-1] == ExitMaster(0)


def test_network_created_after_a_stop_does_not_start_the_jail():
    play = Play(SPEC.replace(hooks=(HOOK,)))
    play.do(Boot(), JailEntered(), SignalReceived(SIGTERM))
    assert play.do(NetworkCreated()) == []
    assert play.do(KILLED) == [SetJailTimer(None), RemoveNetwork()]
    assert play.do(NetworkRemoved())[-1] == ExitMaster(0)


def test_jail_that_dies_during_network_setup_is_recreated_after_cleanup():
    play = Play()
    play.do(Boot(), JailEntered())
    assert play.do(KILLED, after=60) == [SetJailTimer(None), AbortNetworkSetup()]
    assert play.do(NetworkCreated()) == [RemoveNetwork()]
    assert play.do(NetworkRemoved()) == [SetJailTimer(None), CreateJail()]


@pytest.mark.parametrize("signal", [SIGTERM, SIGINT])
def test_stop_waits_for_network_removal(signal):
    play = Play().start()
    play.do(KILLED)
    assert play.do(SignalReceived(signal), SignalReceived(signal), JailTimerExpired()) == []
    assert play.do(NetworkRemoved())[-1] == ExitMaster(0)


def test_reload_recreates_the_network():
    play = Play().start()
    assert play.do(SignalReceived(SIGHUP), ConfigReloaded()) == [LoadConfig(), SignalJail(SIGTERM)]
    assert play.do(JailExited(0, 0)) == [SetJailTimer(None), RemoveNetwork()]
    assert play.do(NetworkRemoved()) == [SetJailTimer(None), CreateJail()]
    assert play.do(JailEntered()) == [CreateNetwork()]


def test_reload_is_deferred_during_network_removal():
    play = Play().start()
    play.do(KILLED, after=60)
    assert play.do(SignalReceived(SIGHUP)) == []
    assert play.do(NetworkRemoved()) == [SetJailTimer(None), CreateJail()]
    done = play.do(JailEntered(), NetworkCreated(), JailReady())
    assert done == [CreateNetwork(), StartJailedMaster(), LoadConfig()]


def test_recreated_jail_uses_the_pending_configuration():
    play = Play().start()
    play.do(SignalReceived(SIGHUP), KILLED)
    assert play.do(ConfigReloaded()) == []
    assert play.do(NetworkRemoved()) == [SetJailTimer(None), CreateJail()]


def test_links_missing_from_a_new_configuration_are_removed():
    play = Play().start()
    play.spec = SPEC.replace(jail=JailSpec("/x", net=True))
    play.do(SignalReceived(SIGHUP), ConfigReloaded())
    assert RemoveNetwork() in play.do(JailExited(0, 0))
    play.do(NetworkRemoved())
    assert play.do(JailEntered()) == [StartJailedMaster()]


def test_hook_that_runs_when_the_jail_dies_is_killed_and_waited_for():
    play = Play(SPEC.replace(hooks=(HOOK,)))
    play.do(Boot(), JailEntered(), NetworkCreated())
    assert play.do(KILLED, after=60) == [SetJailTimer(None), KillHook(), RemoveNetwork()]
    assert play.do(HookFinished(9)) == []
    assert play.do(NetworkRemoved()) == [SetJailTimer(None), CreateJail()]
