"""Errors name the cause of mistakes that are common after a move from another supervisor."""

from __future__ import annotations

import json
import sys

import pytest

from tests.support.masters import wait_file
from tests.support.polling import wait_until
from tests.support.ports import free_port

HEAD = "[lowsuper]\nedition = 2\n[daemon:web]\nmin_uptime = 0\n"
SLEEPER = f"{HEAD}command = sleep 1000\n"


def why(masters):
    return json.loads(masters.run("why", "--json", "web").stdout)


def test_failed_curl_is_reported_with_its_error(masters):
    probe = f"exec:curl --noproxy '*' -f http://127.0.0.1:{free_port()}/"
    master = masters.begin(f"{SLEEPER}ready = {probe}\nstart_timeout = 2s\nrestart = never")
    master.wait_event("DaemonFailed")
    reasons = why(masters)
    assert "curl: (7)" in reasons["failure"]
    assert "ready key" in reasons["advice"]


@pytest.mark.slow
def test_never_ran_is_said_only_until_the_first_run(masters, tmp_path):
    masters.begin(f"{SLEEPER}pre_start = test -e ok\nrestart = never").wait_event("DaemonFailed")
    assert why(masters)["words"] == "failed, never ran"
    (tmp_path / "ok").touch()
    assert masters.run("start", "web").returncode == 0
    (tmp_path / "ok").unlink()
    assert masters.run("restart", "web").returncode == 1
    wait_until(lambda: why(masters)["state"] == "failed")
    for command in ("why web", "wait web", "signal HUP web"):
        done = masters.run(*command.split())
        assert "failed, " in done.stdout + done.stderr
        assert "never ran" not in done.stdout + done.stderr


@pytest.mark.slow
def test_refused_pidfile_is_explained_and_kept(masters, tmp_path):
    pidfile = tmp_path / "web.pid"
    pidfile.write_text("4194303\n")
    keys = f"command = test ! -e web.pid\npidfile = {pidfile}\nrestart = never"
    masters.allow_survivors()
    masters.begin(HEAD + keys).wait_event("DaemonFailed")
    assert "help pidfile" in why(masters)["failure"]
    assert pidfile.exists()


@pytest.mark.slow
def test_group_syntax_of_supervisorctl_is_explained_but_refused(masters):
    masters.start(f"{SLEEPER}replicas = 2\ngroups = backend")
    for name, has_advice in {
        "backend:*": True,
        "backend:web-1": True,
        "web:*": True,
        "web:1": False,
        "mount:/data": False,
    }.items():
        done = masters.run("stop", name)
        assert done.returncode != 0
        assert ("supervisorctl" in done.stderr) == has_advice, done.stderr
        if name == "web:1":
            assert "web-1" in done.stderr
    assert masters.run("is-active", "web").returncode == 0


def test_advice_for_a_refused_setpgid_works(masters, tmp_path):
    (tmp_path / "cron.py").write_text(
        "import os, signal\n"
        "os.setpgrp()\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n"
        "open('up', 'w')\n"
        "signal.sigwait([signal.SIGTERM])\n"
        "open('stopped', 'w')\n"
    )
    program = f"{sys.executable} -IS cron.py"
    master = masters.begin(f"{HEAD}command = {program}\nrestart = never")
    master.wait_event("DaemonFailed")
    recipe = why(masters)["advice"].partition("write ")[2].partition(" (")[0]
    masters.write(HEAD + recipe.replace("PROGRAM", program))
    reloaded = masters.run("reload", "-q")
    assert (reloaded.returncode, reloaded.stderr) == (0, "")
    wait_file(tmp_path / "up")
    assert master.stop() == 0
    assert (tmp_path / "stopped").exists()
