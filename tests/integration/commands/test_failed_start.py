"""What a failed `start` or `restart` prints."""

import json

import pytest

from tests.support.masters import RUNTIME, wait_gone
from tests.support.polling import wait_until
from tests.support.shell import Shell

DAEMON = """[daemon:web]
command = test -e {T}/broken && { echo 'no such module'; exit 3; }; echo listening; exec sleep 1000
ready = log:listening
min_uptime = 0
"""


@pytest.fixture
def shell(masters, monkeypatch):
    monkeypatch.setenv(RUNTIME, str(masters.runtime))
    return Shell(masters.runtime)


@pytest.mark.slow_matrix
@pytest.mark.parametrize("log", ["", "log = {T}/log"])
@pytest.mark.parametrize(
    ("keys", "will_retry"), [("backoff = 1h", True), ("restart = never", False)]
)
def test_failed_restart_shows_output_and_retry(masters, shell, log, keys, will_retry):
    masters.start(f"{DAEMON}{keys}\n{log}\n")
    (masters.directory / "broken").touch()
    done = shell.pipe("restart", "web")
    assert done.returncode == 1
    assert done.stderr.endswith("  no such module\n")
    assert "no old process" in done.stderr
    assert ("will retry" if will_retry else "will not retry") in done.stderr


def test_failed_overlapping_restart_names_the_old_process(masters, shell):
    master = masters.start(f"{DAEMON}overlap = true\nbackoff = 1h\n")
    pid = master.pid_of("web")
    (masters.directory / "broken").touch()
    done = shell.pipe("restart", "web")
    assert done.returncode == 1
    assert f"(pid {pid}) is still serving" in done.stderr


def test_failed_overlapping_restart_of_a_forked_daemon_names_no_pid(masters, shell):
    command = "command = test -e {T}/broken && exit 1; sleep 1000 &"
    master = masters.start(f"[daemon:web]\n{command}\noverlap = true\nbackoff = 1h\n")
    master.wait_event("DaemonInBackground")
    (masters.directory / "broken").touch()
    done = shell.pipe("restart", "web")
    assert "(in the background) is still serving" in done.stderr


@pytest.mark.parametrize(("keys", "words"), [("", "then retry"), ("restart = never", "not retry")])
def test_retry_is_announced_while_the_failed_run_is_stopping(masters, shell, keys, words):
    masters.start(
        "[daemon:web]\ncommand = sleep 1000\nstart = manual\nready = file:{T}/never\n"
        f"start_timeout = 50ms\nstopsignal = none\nstop_timeout = 1h\n{keys}\n"
    )
    assert words in shell.pipe("start", "web").stderr


def test_failed_first_start_names_its_cause_once_and_no_old_process(masters, shell):
    masters.start(f"{DAEMON}start = manual\nrestart = never\n")
    (masters.directory / "broken").touch()
    done = shell.pipe("start", "web")
    assert done.stderr.count("exited with 3") == 1
    assert "old process" not in done.stderr


def test_successful_exit_is_not_counted_as_a_failed_start(masters):
    job = "[daemon:job]\ncommand = true\nrestart = never\nready = log:never\n"
    master = masters.begin(DAEMON + job)
    master.wait_event("StartupCompleted")
    assert not master.has_line("could not be started")


@pytest.mark.slow
def test_reload_does_not_count_a_surplus_smart_replica(masters, shell):
    masters.allow_survivors()
    smart = "[daemon:s]\ncommand = sleep 1000\npidfile = {T}/s%(replica).pid\ndaemonize = true\n"
    masters.start(f"{DAEMON}{smart}replicas = 3\n")
    masters.write(f"{DAEMON}{smart}replicas = 2\n")
    assert "leaving 2 smart" in shell.pipe("reload").stdout
    assert shell.pipe("stop", "--all").returncode == 0


def stack(name, command, keys=""):
    trial = "1h" if command == "false" else "0.1s"  # a failure must not come after its trial
    return f"[daemon:{name}]\ncommand = {command}\nreplicas = 2\nmin_uptime = {trial}\n{keys}\n"


@pytest.mark.slow
@pytest.mark.parametrize("others", [(), ("web-2",)])
def test_failed_apply_names_the_command_that_stops_a_kept_dependency(masters, shell, others):
    db = "[daemon:db]\ncommand = sleep 1001\n"
    master = masters.start(db + stack("web", "sleep 1000", "requires = db"))
    assert shell.pipe("wait", "--all").returncode == 0
    pid = master.pid_of("db")
    masters.write(stack("web", "false"))
    done = shell.pipe("apply")
    assert done.returncode == 1
    assert "lowsuper stop db\n" in done.stderr
    done = shell.pipe("stop", "--json", "db", *others)
    assert done.returncode == 0
    assert {*others} <= {each["name"] for each in json.loads(done.stdout)["daemons"]}
    wait_gone(pid)
    assert shell.pipe("stop", "db").returncode == 5
    assert "lowsuper stop" not in shell.pipe("apply").stderr


@pytest.mark.slow
@pytest.mark.parametrize("names", [("web",), ("web-1", "web-2")])
def test_renamed_set_that_is_kept_can_be_stopped(masters, shell, names):
    listen = "listen = {T}/socket\n"
    master = masters.start(stack("web", "sleep 1000", listen))
    assert shell.pipe("wait", "--all").returncode == 0
    pids = [master.pid_of("web-1"), master.pid_of("web-2")]
    masters.write(stack("app", "false", listen))
    assert "lowsuper stop web-1 web-2\n" in shell.pipe("apply").stderr
    assert shell.pipe("stop", *names).returncode == 0
    for pid in pids:
        wait_gone(pid)
    masters.write(stack("app", "sleep 1000", listen))
    assert shell.pipe("apply").returncode == 0


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize("log", ["", "log = {T}/log"])
def test_output_that_a_hung_release_flushes_at_its_stop_is_shown(masters, shell, log):
    script = masters.directory / "app"
    script.write_text("echo listening; exec sleep 1000")
    master = masters.start(
        "[lowsuper]\nedition = 2\n[daemon:web]\ncommand = sh app\nready = log:listening\n"
        f"overlap = true\nmin_uptime = 0\nstart_timeout = 3s\nbackoff = 1h\n{log}\n"
    )
    script.write_text("trap 'sleep 0.1; seq 15; echo no database; exit' TERM; sleep 1000 & wait")
    done = shell.pipe("restart", "web")
    assert done.returncode == 1
    master.wait_event("DaemonStopped", name="web")
    wait_until(lambda: "no database" in shell.pipe("why", "web").stdout)
    assert "no database" in done.stderr


@pytest.mark.slow
def test_why_shows_the_output_of_a_retry_after_the_error(masters, shell):
    script = masters.directory / "app"
    script.write_text("echo listening; exec sleep 1000")
    masters.start(
        "[lowsuper]\nedition = 2\n[daemon:web]\ncommand = sh app\nready = log:listening\n"
        "replicas = 2\nmin_uptime = 0\nbackoff = 1s\nlog = log\n"
    )
    script.write_text("mkdir once && echo typo && exit 1; seq 40; echo no database; sleep 1000")
    assert shell.pipe("restart", "--rolling", "web").returncode == 1
    wait_until(lambda: "no database" in shell.pipe("why", "web-1").stdout)
    report = json.loads(shell.pipe("why", "--json", "web-1").stdout)
    assert any("typo" in each for each in report["lines"])
    assert "restart --rolling web," in report["deployment"]


@pytest.mark.slow
def test_long_farewell_of_a_reverted_release_does_not_bury_its_error(masters, shell):
    text = "[lowsuper]\nedition = 2\n[daemon:web]\nready = log:listening\nmin_uptime = 0\n"
    masters.start(f"{text}command = echo listening; exec sleep 1000\n")
    command = "sleep 1000 & trap 'seq 60; exit' TERM; echo no database; wait"
    masters.write(f"{text}command = {command}\nstart_timeout = 2s\n")
    assert shell.pipe("apply").returncode == 1
    lines = json.loads(shell.pipe("why", "--json", "web").stdout)["lines"]
    assert {"no database", "60"} <= set(lines)
