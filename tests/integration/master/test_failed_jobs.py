"""The failure of a job is still a problem for the next master."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.masters import needs_root
from tests.support.polling import wait_until

CONFIG = """\
[uwsgi]
state-dir = {T}/state
[daemon:backup]
command = test -e {T}/orders
at = 0 0 29 2 *
"""


def fail_job(masters):
    master = masters.start(CONFIG)
    masters.run("start", "backup")
    master.wait_event("DaemonDied", name="backup")
    assert masters.run("is-healthy").returncode == 3
    return master


def is_next_healthy(masters, master):
    assert master.stop() == 0
    successor = masters.launch(str(masters.directory / "test.ini")).wait_ready()
    status = masters.run("is-healthy").returncode
    assert successor.stop() == 0
    return status == 0


def test_failure_is_stored(masters):
    assert not is_next_healthy(masters, fail_job(masters))
    (record,) = masters.directory.glob("state/*.failed")
    assert record.read_text() == "lowsuper-disabled 1\nbackup\nend\n"


@pytest.mark.parametrize("subcommand", ["start", "reset-failed"])
@pytest.mark.parametrize("between", ["restart", "reexec"])
def test_success_or_reset_clears_the_record(masters, between, subcommand):
    master = fail_job(masters)
    if between == "reexec":
        assert masters.run("reexec").returncode == 0
    else:
        assert master.stop() == 0
        master = masters.launch(str(masters.directory / "test.ini")).wait_ready()
    (masters.directory / "orders").touch()
    assert masters.run(subcommand, "backup").returncode == 0
    assert is_next_healthy(masters, master)


def test_record_follows_a_new_state_directory(masters):
    master = fail_job(masters)
    masters.write(CONFIG.replace("/state", "/other"))
    assert masters.run("apply").returncode == 0
    assert not is_next_healthy(masters, master)
    assert not list(masters.directory.glob("state/*.failed"))


def test_master_without_the_job_clears_the_record(masters):
    """Otherwise the failure would return with the job, even after a success."""
    assert fail_job(masters).stop() == 0
    masters.start("state-dir = {T}/state\nattach-daemon = sleep 1000\n")
    wait_until(lambda: not list(masters.directory.glob("state/*.failed")), "the record stays")


@needs_root
@pytest.mark.usefixtures("own_mounts")
def test_record_that_no_success_could_clear_is_ignored(masters):
    master = fail_job(masters)
    state = masters.directory / "state"
    subprocess.run(["mount", "--bind", "-o", "ro", state, state], check=True)
    try:
        assert is_next_healthy(masters, master)
    finally:
        subprocess.run(["umount", state], check=True)


@needs_root
def test_container_stores_nothing(masters):
    container = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
    text = CONFIG.replace("at = 0 0 29 2 *", "every = 1s")
    master = masters.begin(text, "--kill-domain", "shim", prefix=container)
    for _ in range(2):
        master.wait_event("DaemonDied", name="backup")
    assert not list(masters.directory.glob("state/*.failed"))


@pytest.mark.parametrize("is_inherited", [False, True])
def test_every_query_reports_the_failure_without_a_terminal(masters, is_inherited):
    master = fail_job(masters)
    if is_inherited:
        assert master.stop() == 0
        master = masters.launch(str(masters.directory / "test.ini")).wait_ready()
    status = masters.run("status")
    _header, row = status.stdout.splitlines()
    assert "failed" in row
    assert status.stderr == ""
    failed = masters.run("is-failed", "backup")
    assert (failed.returncode, failed.stdout) == (0, "failed\n")

    assert masters.run("reset-failed", "backup").returncode == 0
    status = masters.run("status")
    assert "failed" not in status.stdout
    assert status.stderr == ""
    assert masters.run("is-failed", "backup").returncode == 3
    assert master.stop() == 0


def test_piped_status_reports_a_problem_without_a_row_on_standard_error(masters):
    master = masters.start("[daemon:web]\ncommand = sleep 1000\n")
    masters.write("[daemon:web]\ncommand = sleep 1000\nrestart = sometimes\n")
    assert masters.run("apply").returncode != 0
    status = masters.run("status")
    assert "(master)" in status.stderr
    assert masters.run("status", "--quiet").stderr == ""
    assert master.stop() == 0
