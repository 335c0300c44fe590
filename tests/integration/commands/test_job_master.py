"""Which master the commands of a job reach."""

from __future__ import annotations

import pytest

from tests.support.masters import RUNTIME, Master, quote


@pytest.mark.slow
def test_job_reaches_its_own_master_if_that_has_the_daemon(masters):
    web = "[daemon:web]\ncommand = sleep 1000\n"
    other = masters.start(f"{web}[daemon:db]\ncommand = sleep 1000\n", name="other.ini")
    program = f"{RUNTIME}=./.run/ {quote(*Master.program)}"
    job = f"{program} restart web; {program} restart db; {program} stop -n other web"
    own = masters.begin(f"{web}[daemon:job]\ntype = oneshot\nafter = web\ncommand = {job}\n")
    own.wait_event("DaemonStopping", name="web", reason="restart")
    other.wait_event("DaemonStopping", name="db")
    other.wait_event("DaemonStopping", name="web")
    own.wait_event("DaemonCompleted", name="job")
    assert len(other.find_events("DaemonStarted", name="web")) == 1


def test_runtime_directory_of_a_job_overrides_its_own_master(masters):
    web, runtime = "[daemon:web]\ncommand = sleep 1000\n", masters.directory / "other"
    other = masters.start(web, name="other.ini", env={RUNTIME: str(runtime)})
    stop = f"{quote(*Master.program)} stop web"
    job = f"{RUNTIME}={runtime} {stop} && ! {RUNTIME}={runtime}-empty {stop}"
    own = masters.begin(f"{web}[daemon:job]\ntype = oneshot\nafter = web\ncommand = {job}\n")
    other.wait_event("DaemonStopping", name="web")
    own.wait_event("DaemonCompleted", name="job")
    own.expect_no_event("DaemonStopping", name="web")
