"""`run -d` from cron or a deployment script, whose output is mailed or lost."""

from __future__ import annotations

import os

import pytest

from lowsuper.linux.files import closing_fd
from tests.support.masters import wait_text

pytestmark = pytest.mark.slow

HEAD = "[lowsuper]\nedition = 2\n[daemon:db]\n"
SERVER = f"{HEAD}command = sleep 1000\n"


def test_repeated_start_under_flock_is_silent(masters):
    arguments = "run", "-d", "log", str(masters.write(SERVER))
    callers = []
    for code in (0, 99):  # the master keeps the lock
        callers.append(masters.launch(*arguments, prefix=("flock", "-n", "-E", "99", "lock")))
        assert callers[-1].wait() == code
        wait_text(masters.directory / "log", "db: started")
    assert masters.run("shutdown").returncode == 0
    for caller in callers:
        caller.wait_family_gone()
        caller.wait_end_of_output()
        assert caller.text == ""


@pytest.mark.parametrize("redirection", ["", "2>&-"], ids=["broken pipe", "closed"])
def test_master_starts_although_its_caller_cannot_be_warned(masters, redirection):
    path = masters.write(f"{HEAD}type = oneshot\ncommand = true %(run-dir)")
    reader, writer = os.pipe()
    os.close(reader)
    arguments = "run", "-d", "log", "--exit-when-done", str(path)
    prefix = "sh", "-c", f'exec "$@" {redirection}', "sh"
    with closing_fd(writer):
        caller = masters.launch(*arguments, prefix=prefix, wrap_output=False, stderr=writer)
    assert caller.wait() == 0
    wait_text(masters.directory / "log", r"(?s)warning: %\(run-dir\).*db: started")
    caller.wait_family_gone()
