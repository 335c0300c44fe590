"""An idle master never wakes up, regardless of the state of its smart daemons."""

from __future__ import annotations

import time

import pytest

from tests.support.events import Event
from tests.support.masters import DOMAIN_TYPES, domain_type_options, status_of
from tests.support.smart_daemons import SELFD, SOLE

SWITCHES = ("voluntary_ctxt_switches", "nonvoluntary_ctxt_switches")


def expect_idle(master):
    master.wait_idle()
    before = status_of(master.pid)
    time.sleep(1.0)  # this wait is the measurement
    after = status_of(master.pid)
    assert [after[kind] for kind in SWITCHES] == [before[kind] for kind in SWITCHES]


@pytest.mark.parametrize("domain_type", DOMAIN_TYPES)
def test_master_of_smart_daemons_does_not_wake_up(masters, domain_type):
    """Covers launched, adopted, foreground and background daemons, and a plain daemon."""
    masters.allow_survivors()
    place = masters.directory
    keys = f",{DOMAIN_TYPES[domain_type]}" if DOMAIN_TYPES[domain_type] else ""
    text = (
        domain_type_options(domain_type)
        + "state-dir = {T}/state\n"
        + f"attach-daemon2 = name=self,cmd={SELFD} {place}/self.pid,pidfile={place}/self.pid"
        + f"{keys}\n"
        + f"attach-daemon2 = name=fore,cmd={SOLE} {place}/fore,pidfile={place}/fore.pid,daemonize"
        + f"{keys}\nattach-daemon2 = cmd={{D}}/daemonizes.sh,name=plain{keys}\n"
    )
    master = masters.begin(text)
    master.wait_all(Event("DaemonInBackground"), Event("StartupCompleted"))
    master.wait_output("settled daemonizes")
    expect_idle(master)
    assert master.stop() == 0
    master = masters.start(text)
    assert master.has_event("DaemonAdopted", name="self")
    assert master.has_event("DaemonAdopted", name="fore")
    master.wait_output("settled daemonizes")
    expect_idle(master)
    assert master.stop() == 0
