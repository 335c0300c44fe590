"""Signal handling in a running master."""

import os
import signal
import time

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.linux.native import SignalInfo
from lowsuper.master.signals import SignalReceiver
from tests.support.events import NONZERO, killed
from tests.support.masters import is_alive, wait_gone

TWO = """
attach-daemon2 = cmd=sleep 1000,name=one
attach-daemon2 = cmd=sleep 1000,name=two
"""


def test_start_logs_pid_and_nondefault_settings(masters):
    master = masters.begin("attach-daemon2 = cmd=sleep 1000,name=one\nkill-domain = shim")
    line = master.wait_event("DaemonStarted", name="one", domain_type="shim")
    assert is_alive(int(line["pid"]))
    assert line.string.startswith("lowsuper: one: ")
    master.wait_event("StartupCompleted", count=1, failed=0)


@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT", "SIGQUIT"])
def test_stop_signal_exits_with_0(masters, name):
    master = masters.start(TWO)
    pids = [master.pid_of("one"), master.pid_of("two")]
    master.signal(getattr(signal, name))
    assert master.wait() == 0
    assert not master.family()
    master.wait_event("ShutdownStarted", reason=name, count=2)
    for daemon, pid in zip(("two", "one"), reversed(pids), strict=True):
        master.wait_event(
            "DaemonStopping",
            name=daemon,
            reason="stop",
            signal=signal.SIGTERM,
            pid=pid,
            timeout=8 * SECOND,
        )
    assert master.has_event("DaemonStopped", name="one", status=killed(signal.SIGTERM))
    assert master.lines[-1] == "lowsuper: shutdown complete; exit status 0"


def test_duplicate_signal_from_timeout_counts_once(monkeypatch):
    """timeout(1) leads the process group, and signals first its child and then that group."""
    monkeypatch.setattr(os, "getpgrp", lambda: 77)
    posted = []
    monkeypatch.setattr("lowsuper.master.signals.DUPLICATE_WINDOW", 3600 * SECOND)
    receiver = SignalReceiver(posted.append, pytest.fail)
    signals = signal.SIGTERM, signal.SIGTERM, signal.SIGHUP, signal.SIGHUP
    for number in signals:
        receiver._on_signal(SignalInfo(number, 77, 0, 0))
    receiver._on_signal(SignalInfo(signal.SIGTERM, 78, 0, 0))
    assert [each.signal for each in posted] == [*signals[1:], signal.SIGTERM]


def test_master_without_daemons_exits_with_0(masters):
    assert masters.start("master = true").stop() == 0


def test_hup_reloads_in_the_same_process(masters):
    master = masters.start(TWO)
    old = {name: master.pid_of(name) for name in ("one", "two")}
    master.signal(signal.SIGHUP)
    master.wait_event("ReloadStarted", reason="SIGHUP")
    master.wait_event("ReloadCompleted")
    for name, pid in old.items():
        assert master.pid_of(name) != pid
        assert not is_alive(pid)
        assert is_alive(master.pid_of(name))
    assert master.stop() == 0


def test_usr1_logs_daemon_states(masters):
    master = masters.start(TWO + "attach-daemon2 = cmd={D}/exits.sh 5,name=three")
    master.wait_event("DaemonDied", name="three", retry_delay=NONZERO)
    master.signal(signal.SIGUSR1)
    master.wait_line(rf"one: up, pid {master.pid_of('one')}, for \d+")
    master.wait_line(rf"two: up, pid {master.pid_of('two')}, for \d+")
    master.wait_line("three: (waiting to restart in|starting, for|up, )")


def test_usr2_changes_nothing(masters):
    master = masters.start(TWO)
    master.signal(signal.SIGUSR2)
    master.signal(signal.SIGUSR1)
    master.wait_line("one: up")
    assert master.stop() == 0


@pytest.mark.parametrize("second", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.timing
def test_second_signal_kills_immediately(masters, second):
    master = masters.start("attach-daemon2 = cmd={D}/ignore_term.sh,name=one,stop_timeout=600")
    master.wait_output("settled")
    master.signal(signal.SIGTERM)
    master.wait_event(
        "DaemonStopping", name="one", reason="stop", signal=signal.SIGTERM, timeout=10 * 60 * SECOND
    )
    start = time.monotonic()
    master.signal(second)
    assert master.wait() == 0
    assert time.monotonic() - start < 5
    assert master.has_event("ShutdownForced", reason=second.name)
    assert master.has_event("DaemonKilled", name="one", waited=NONZERO)
    assert not master.family()


def test_term_reloads_brutally_when_die_on_term_is_false(masters):
    master = masters.start(
        "die-on-term = false\nattach-daemon2 = cmd={D}/ignore_term.sh,name=one,stop_timeout=600"
    )
    master.wait_output("settled")
    old = master.pid_of("one")
    master.signal(signal.SIGTERM)
    master.wait_event("ReloadStarted", reason="SIGTERM with die-on-term = false", brutal=True)
    assert master.wait_started("one") != old
    wait_gone(old)
    master.wait_event("ReloadCompleted")
    master.signal(signal.SIGINT)
    master.wait_event("ShutdownStarted")
    master.signal(signal.SIGINT)
    assert master.wait() == 0


def test_exit_on_reload(masters):
    master = masters.start("exit-on-reload = true\n" + TWO)
    master.signal(signal.SIGHUP)
    assert master.wait() == 0
    assert master.has_event("ShutdownStarted", reason="SIGHUP with exit-on-reload", count=2)


def test_stop_during_reload_exits(masters):
    master = masters.start("attach-daemon2 = cmd={D}/ignore_term.sh,name=one,stop_timeout=3")
    master.wait_output("settled")
    master.signal(signal.SIGHUP)
    master.wait_event("DaemonStopping", name="one", reason="reload", signal=signal.SIGTERM)
    assert master.stop() == 0
    assert not master.family()
    assert len(master.find_events("DaemonStarted", name="one")) == 1


def test_terminal_interrupt_reaches_the_master_only(masters):
    """A ^C goes to the foreground process group: the daemons are not in it."""
    master = masters.start("attach-daemon2 = cmd={D}/say_signals.py TERM,name=one")
    master.wait_output("settled")
    assert os.getpgid(master.pid_of("one")) != os.getpgid(master.pid)
    os.killpg(os.getpgid(master.pid), signal.SIGINT)
    master.wait_output("got SIGTERM")
    assert master.wait() == 0
    master.expect_silence("got SIGINT")
