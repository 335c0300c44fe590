"""An idle master never wakes up, regardless of the state of its smart daemons."""

from __future__ import annotations

import pytest

from tests.support.events import Event
from tests.support.live.readiness import expect_idle
from tests.support.live.smart_daemons import SELFD, SOLE
from tests.support.masters import DOMAIN_TYPES, domain_type_options


@pytest.mark.slow_matrix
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
