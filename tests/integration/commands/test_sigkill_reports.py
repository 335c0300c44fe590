"""Commands report a stop that needed SIGKILL, and still succeed."""

from __future__ import annotations

import pytest

from tests.support.guides import Step
from tests.support.live.bash_masters import start_master
from tests.support.masters import needs_root

pytestmark = needs_root

STUBBORN = (
    "command = trap '' TERM; touch up; exec sleep 1000\nready = file:up\nstop_timeout = 0.1s\n"
)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["stop a", "restart a", "apply"])
def test_stop_that_needs_sigkill_is_reported_and_succeeds(bash, command):
    start_master(bash, f"[daemon:a]\n{STUBBORN}")
    bash.check(Step(f"echo 'env = A=1' >>app.ini; lowsuper {command}", "...a:...needed SIGKILL..."))
    bash.check(Step("lowsuper reexec -q && lowsuper why", "a:...SIGKILL..."))
    bash.check(Step("lowsuper start -q a && lowsuper reset-failed a && lowsuper why --json", ""))
    bash.check(Step("lowsuper reexec -q && lowsuper why", "no problems found..."))


def test_shutdown_that_needs_sigkill_is_reported_and_succeeds(bash):
    start_master(bash, f"[daemon:a]\n{STUBBORN}[daemon:b]\ncommand = sleep 1000\n")
    bash.check(Step("lowsuper shutdown 2>&1 >/dev/null", "lowsuper: warning: a: ...SIGKILL..."))


@pytest.mark.slow
def test_advice_suits_either_value_of_stop_group(bash):
    start_master(bash, f"[daemon:a]\n{STUBBORN}stop_group = false\n")
    bash.check(Step("lowsuper stop a 2>&1 >/dev/null", "...stop_group...false...true..."))


@pytest.mark.slow
def test_shutdown_succeeds_if_it_cannot_report_a_sigkill(bash):
    start_master(bash, f"[daemon:a]\n{STUBBORN}")
    bash.check(Step("lowsuper shutdown >/dev/null 2>/dev/full; echo $?", "0"))


@pytest.mark.slow
def test_sigkill_of_an_old_instance_is_still_reported_after_a_reexec(bash):
    start_master(bash, f"[daemon:a]\n{STUBBORN}overlap = true\nmin_uptime = 0.1s\n")
    bash.run("lowsuper restart a")
    bash.check(Step("lowsuper why", "a:...SIGKILL...", retry=True))
    bash.check(Step("lowsuper reexec -q && lowsuper why", "a:...SIGKILL..."))
