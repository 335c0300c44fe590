"""Scheduled daemons in a real master."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import time

import pytest

import lowsuper
from tests.support.control import Client, socket_of
from tests.support.events import exited, killed
from tests.support.masters import DEADLINE
from tests.support.polling import wait_until

BEAT = "[daemon:beat]\nevery = 1s\ncommand = "


def test_periodic_daemon_runs_and_is_reported(masters):
    master = masters.start(BEAT + "sh -c 'echo beat'\n[daemon:web]\ncommand = sleep 1000\n")
    first, second = master.wait_started("beat"), master.wait_started("beat")
    assert first != second
    with Client(socket_of(masters)) as client:
        beat = client.daemon("beat")
        assert abs(beat["next_run"] - time.time()) < 60
        client.done("stop", "beat")
        wait_until(lambda: client.daemon("beat")["state"] == "stopped", "beat did not stop")
        assert client.done("start", "*")["names"] == ["web"]
    master.wait_started("beat")
    assert master.stop() == 0


def test_uwsgi_cron_runs_in_the_minute_in_which_the_master_starts(masters):
    text = "[uwsgi]\nattach-daemon = sleep 1000\ncron = -1 -1 -1 -1 -1 echo tick; exit 3\n"
    master = masters.start(text)
    master.wait_output("^tick$")
    master.wait_event("DaemonDied", status=exited(3))
    master.expect_no_event("DaemonFailed")
    assert master.stop() == 0


def test_job_succeeds_when_its_background_task_has_finished(masters):
    gate = masters.directory / "gate"
    os.mkfifo(gate)
    master = masters.start(f"[daemon:job]\nevery = 1h\ncommand = sh -c 'cat {gate} &'\n")
    master.wait_event("DaemonInBackground", name="job")
    gate.write_text("finished\n")
    master.wait_output("^finished$")
    master.wait_event("DaemonCompleted", name="job")
    assert masters.run("is-healthy").returncode == 0


def test_job_fails_if_its_background_task_is_stopped(masters):
    master = masters.start(BEAT + "sh -c 'sleep 1000 &'\n")
    master.wait_event("StartTimedOut", name="beat", has_leftovers=True)
    master.wait_started("beat")
    assert masters.run("is-healthy").returncode == 3
    assert "left behind" in masters.run("why").stdout


@pytest.mark.parametrize("kind", ["at = 0 0 29 2 *", "type = oneshot\nstart = manual"])
def test_helper_is_named_in_each_report_until_the_job_stops_it(masters, kind):
    shutil.copy(shutil.which("sleep"), masters.directory / "agent")
    command = "trap '' TERM; ./agent 1000 & until grep -qx agent /proc/$!/comm; do :; done"
    text = f"[uwsgi]\n[daemon:job]\ncommand = {command}\n{kind}\nrestart = never\n"
    text += "start_timeout = 2s\nstop_timeout = 100ms\non_failure = sed 's/^/alert /'\n"
    master = masters.start(text)
    failed = masters.run("start", "job")
    assert failed.returncode == 1
    assert "(agent)" in failed.stderr
    master.wait_line(r"still ran .*\(agent\)")
    master.wait_line(r"^alert .*\(agent\)")
    assert "(agent)" in masters.run("is-healthy").stdout
    assert "(agent)" in masters.run("why", "job").stdout

    masters.write(text + "stop_leftovers = true\n")
    assert masters.run("apply").returncode == 0
    assert masters.run("start", "job").returncode == 0
    assert masters.run("is-healthy").returncode == 0
    assert master.stop() == 0


def test_active_run_skips_schedule_until_harakiri(masters):
    text = BEAT + "sleep 1000\nstart_timeout = 2500ms\n"
    master = masters.start(text)
    pid = master.wait_started("beat")
    master.wait_event("ScheduledRunSkipped", name="beat")
    waited = master.wait_event("StartTimedOut", name="beat")["waited"]
    assert float(waited.removesuffix(" s")) >= 2.5
    assert master.wait_started("beat") != pid
    assert master.stop() == 0


def test_job_whose_dependency_is_stopped_raises_one_alert_per_outage(masters):
    job = f"{BEAT}true\nrequires = db\non_failure = echo alert $FAILED_REASON\n"
    master = masters.start(f"[daemon:db]\ncommand = sleep 1000\n{job}")
    with Client(socket_of(masters)) as client:
        client.done("stop", "db")
        for _ in range(2):
            master.wait_event("ScheduledRunBlocked", name="beat", dependencies="db")
        master.wait_output("^alert job-missed$")
        client.done("start", "db")
        master.wait_event("DaemonCompleted", name="beat")
        assert master.text.count("alert job-missed") == 1
        client.done("stop", "db")
        master.wait_output("^alert job-missed$")
    assert master.stop() == 0


def test_overlap_allows_concurrent_runs(masters):
    text = f"[uwsgi]\nmetrics = {masters.directory}/m\n{BEAT}sleep 1000\noverlap = true\n"
    text += "start_timeout = 3500ms\n"
    master = masters.begin(text)
    first, second = master.wait_started("beat"), master.wait_started("beat")
    os.kill(second, 0)
    os.kill(first, signal.SIGUSR1)  # fails the run, which has been renamed by now
    master.wait_event("DaemonDied", name="beat~1", pid=first, status=killed(signal.SIGUSR1))
    waited = master.wait_event("StartTimedOut", name="beat~2")["waited"]
    assert float(waited.removesuffix(" s")) >= 3.5  # the timeout was carried over
    with socket.socket(socket.AF_UNIX) as stats:
        stats.connect(f"{masters.directory}/m")
        stats.sendall(b"GET / HTTP/1.0\r\n\r\n")
        metrics = b"".join(iter(lambda: stats.recv(1 << 16), b""))
    failures = re.findall(rb'lowsuper_daemon_failures_total{daemon="beat.*"} (\d+)', metrics)
    assert sum(map(int, failures)) >= 2
    with Client(socket_of(masters)) as client:
        client.done("stop", "beat")
        client.done("wait", "beat", **{"for": "stopped"})
        assert [each["name"] for each in client.ask("status")["daemons"]] == ["beat"]
    assert master.stop() == 0


BACKUP = "[daemon:backup]\ncommand = false\nat = 30 4 * * *\n"
WEB = "[daemon:web]\ncommand = sleep 1000\n"


def test_wait_ignores_scheduled_daemons(masters):
    """Starting all daemons, `apply` and `wait` do not wait for a scheduled daemon."""
    master = masters.start(WEB + BACKUP)
    file = masters.directory / "test.ini"
    with Client(socket_of(masters)) as client:
        backup = client.daemon("backup")
        assert (backup["state"], backup["run"]) == ("scheduled", 0)
        assert [each["name"] for each in client.wait("ready", "*")] == ["web"]
        assert client.done("restart", "*")["names"] == ["web"]
        file.write_text(file.read_text() + BACKUP.replace("backup", "other"))
        found = client.done("apply")
        assert (found["names"], found["runs"]) == (["other"], {})
        when = time.localtime(client.daemon("other")["next_run"])
        assert time.strftime("%H:%M %Z", when) in client.done("why", name="other")["decision"]
    assert master.stop() == 0


def test_command_runs_while_a_scheduled_daemon_waits(masters):
    file = masters.directory / "run.ini"
    cron = "[uwsgi]\ncron = -1 -1 -1 -1 -1 false\n"  # its failure must not stop the command
    file.write_text(cron + WEB + BACKUP)
    master = masters.launch("run", str(file), "--strict", "--", "sh", "-c", "sleep 0.3; echo done")
    master.wait_output("^done$")
    assert master.wait() == 0


def test_wait_for_running_outlasts_the_result_of_an_earlier_run(masters):
    master = masters.start(BEAT + "sleep 0.1\n")
    master.wait_event("DaemonCompleted", name="beat")
    with lowsuper.connect(socket_of(masters)) as client:
        assert client.wait("beat", "running", timeout=DEADLINE)["beat"].run > 1
    assert master.stop() == 0
