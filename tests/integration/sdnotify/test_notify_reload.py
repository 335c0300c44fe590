"""A reload keeps the watchdog and the reported state of a smart daemon that it adopts again."""

from __future__ import annotations

import signal
import time

import pytest

from tests.support.control import Client, socket_of
from tests.support.live.puppets import Puppet
from tests.support.masters import is_alive

SMART = "pidfile={T}/puppet.pid,daemonize,ready=notify,stop_timeout=1s"


@pytest.fixture
def puppet(masters):
    masters.allow_survivors()
    puppet = Puppet(masters.directory)
    yield puppet
    puppet.close()


def start(masters, puppet, watchdog: str):
    master = masters.begin(puppet.line(f"{SMART},watchdog={watchdog}"))
    master.wait_output("puppet at work")
    puppet.do(master, "barrier", "READY=1")
    return master


def reload(master) -> int:
    """Reload, and return the pid of the adopted daemon."""
    master.signal(signal.SIGHUP)
    return master.wait_found("puppet")


@pytest.mark.slow
def test_daemon_that_hangs_before_a_reload_is_restarted(masters, puppet):
    master = start(masters, puppet, "1h")
    puppet.do(master, "barrier", "WATCHDOG_USEC=3000000")
    pid = reload(master)
    assert master.wait_started("puppet") != pid
    assert not is_alive(pid)


@pytest.mark.slow
def test_status_text_survives_a_reload(masters, puppet):
    master = start(masters, puppet, "1h")
    puppet.do(master, "barrier", "STATUS=serving 3 clients")
    reload(master)
    with Client(socket_of(masters)) as client:
        assert "serving 3 clients" in client.done("status")["daemons"][0].values()


@pytest.mark.slow
def test_shorter_watchdog_does_not_start_before_the_next_ping(masters, puppet):
    master = start(masters, puppet, "1h")
    masters.write(puppet.line(f"{SMART},watchdog=100ms"))
    pid = reload(master)
    time.sleep(0.5)  # nothing may happen during this time
    assert is_alive(pid)
    puppet.send("notify WATCHDOG=1")
    assert master.wait_started("puppet") != pid


@pytest.mark.timing
def test_watchdog_does_not_start_if_the_sender_may_no_longer_be_accepted(masters, puppet):
    master = start(masters, puppet, "1h,notify_access=all")
    puppet.do(master, "barrier", "WATCHDOG_USEC=1500000")
    masters.write(puppet.line(f"{SMART},watchdog=1h"))
    pid = reload(master)
    time.sleep(2.5)  # the interval must pass without an effect
    assert is_alive(pid)
    puppet.send("notify WATCHDOG=1")
    assert master.wait_started("puppet") != pid


def test_reloading_daemon_has_its_start_timeout_instead_of_the_watchdog(masters, puppet):
    master = masters.begin(puppet.line("ready=notify,watchdog=1h,start_timeout=1h"))
    master.wait_output("puppet at work")
    puppet.do(master, "barrier", "READY=1")
    puppet.do(master, "barrier", "RELOADING=1")
    puppet.do(master, "barrier", "WATCHDOG_USEC=100000")
    time.sleep(0.4)  # nothing may happen during this time
    master.expect_no_event("WatchdogExpired")
    puppet.send("notify READY=1")
    master.wait_event("WatchdogExpired")
