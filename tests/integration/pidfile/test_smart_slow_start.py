"""A smart daemon may take any time to write its pidfile, unless start_timeout is set."""

from __future__ import annotations

import signal

import pytest

from tests.support.control import Client, socket_of, wait_listening
from tests.support.live.readiness import LINUX
from tests.support.masters import DOMAIN_TYPES, domain_type_options, need, replace_file, wait_text
from tests.support.polling import wait_until

DOMAINS = {name: (name, keys) for name, keys in DOMAIN_TYPES.items()}
DOMAINS["bare-pidns"] = ("pidns", "ns_pid = true\nns_init = false")
SCRIPT = """\
echo start >> starts
until [ -e go ]; do
    if [ -e fail ]; then rm fail; exit 3; fi
    sleep 0.1
done
echo $$ > app.pid
exec sleep 1000
"""
# Only the first launch crashes, and it leaves a worker behind.
CRASH = "if mkdir crashed; then sleep 1000 & {}; echo start >> starts; {}; fi\n" + SCRIPT
WORKER = "trap 'echo TERM > received; exit' TERM; echo ready > worker; while :; do sleep 0.1; done"
DEAD_PIDFILE = "sh -c 'echo $$' > new; mv new app.pid"
each_domain = pytest.mark.parametrize("domain", DOMAINS)


class SlowDaemon:
    """A master whose daemon `app` writes its pidfile once the file `go` exists."""

    def __init__(self, masters, domain, *lines, script=SCRIPT, timeout="200ms"):
        masters.allow_survivors()
        self.masters, self.starts = masters, masters.directory / "starts"
        replace_file(masters.directory / "app.sh", script)
        domain_type, keys = DOMAINS[domain]
        self.config = domain_type_options(domain_type) + (
            "[daemon:app]\ncommand = /bin/sh app.sh\nchdir = {T}\npidfile = {T}/app.pid\n"
            f"max_throttle = 20ms\nstop_timeout = {timeout}\n" + "\n".join((keys, *lines, ""))
        )
        self.master = masters.begin(self.config)
        self.wait_starts(1)

    def request(self, verb, *names, **fields):
        wait_listening(socket_of(self.masters))
        with Client(socket_of(self.masters)) as client:
            return client.done(verb, *names, **fields)

    def state(self):
        return self.request("status", "app")["daemons"][0]["state"]

    def wait_starts(self, count):
        wait_text(self.starts, "start\n" * count)

    def finish_start(self):
        """Let the pidfile appear, wait until it is accepted, and return the number of starts."""
        replace_file(self.masters.directory / "go", "")
        wait_until(lambda: self.state() == "running", "pidfile not accepted", 20, self.master)
        return self.starts.read_text().count("\n")


@pytest.mark.slow
@each_domain
def test_one_launch_survives_freq_reload_and_master_restarts(masters, domain):
    app = SlowDaemon(masters, domain, "freq = 100ms")
    app.master.wait_ready()
    assert app.state() == "starting"
    app.request("reload")
    for number in (signal.SIGTERM, signal.SIGKILL):
        app.master.signal(number)
        app.master.wait()
        app.master = masters.start(app.config)
        assert app.state() == "starting"
    assert app.finish_start() == 1


@pytest.mark.slow_matrix
@each_domain
def test_overdue_launch_can_exit_and_be_stopped(masters, domain):
    app = SlowDaemon(masters, domain, "freq = 100ms")
    app.master.wait_ready()
    app.request("reload")
    replace_file(masters.directory / "fail", "")
    app.wait_starts(2)
    app.request("reload")
    app.request("stop", "app")
    wait_until(lambda: app.state() == "stopped", "not stopped")


@pytest.mark.slow
@each_domain
@pytest.mark.parametrize("name", ["TERM", "HUP"])
@pytest.mark.parametrize("launcher", ["exec sh server.sh", "sh server.sh; exit $?"])
def test_next_master_stops_a_launch_with_its_stop_signal(masters, domain, name, launcher):
    trap = f"trap 'echo {name} > received; exit' {name}\n"
    replace_file(masters.directory / "server.sh", trap + SCRIPT)
    app = SlowDaemon(
        masters, domain, "freq = 100ms", f"stopsignal = {name}", script=launcher, timeout="1h"
    )
    app.master.wait_ready()
    app.master.signal(signal.SIGTERM)
    app.master.wait()
    app.master = masters.start(app.config)
    app.request("stop", "app")
    wait_text(masters.directory / "received", f"{name}\n")
    wait_until(lambda: app.state() == "stopped", "not stopped")


@pytest.mark.slow_matrix
@each_domain
@pytest.mark.parametrize("stop_group", ["true", "false"])
def test_stop_reaches_a_detached_worker_while_the_launcher_runs(masters, domain, stop_group):
    replace_file(masters.directory / "worker.sh", WORKER)
    server = "setsid sh worker.sh &\n" + SCRIPT
    replace_file(masters.directory / "server.sh", server)
    launcher = "trap : TERM; sh server.sh; until [ -s received ]; do sleep 0.1; done"
    app = SlowDaemon(masters, domain, f"stop_group = {stop_group}", script=launcher, timeout="1h")
    wait_text(masters.directory / "worker", "ready\n")
    app.finish_start()
    app.request("stop", "app")
    wait_text(masters.directory / "received", "TERM\n")
    wait_until(lambda: app.state() == "stopped", "not stopped")


@pytest.mark.parametrize("freq", ["50ms", "1h"])
def test_start_timeout_restarts_a_slow_launch(masters, freq):
    SlowDaemon(masters, "shim", f"freq = {freq}", "start_timeout = 300ms").wait_starts(2)


@pytest.mark.slow_matrix
@pytest.mark.parametrize("domain", ["cgroup", "shim"])
@pytest.mark.parametrize("crash", [(DEAD_PIDFILE, "exit 0"), (":", "kill -KILL $$")])
def test_crashed_launch_with_a_remaining_worker_is_restarted(masters, domain, crash):
    app = SlowDaemon(masters, domain, "freq = 100ms", script=CRASH.format(*crash))
    app.wait_starts(2)
    assert app.finish_start() == 2


def test_next_master_restarts_a_crashed_launch(masters):
    app = SlowDaemon(masters, "cgroup", "freq = 1h", script=CRASH.format(DEAD_PIDFILE, "exit 0"))
    app.master.signal(signal.SIGKILL)
    app.master.wait()
    app.master = masters.start(app.config.replace("1h", "100ms"))
    app.wait_starts(2)
    assert app.finish_start() == 2


@pytest.mark.slow_matrix
@each_domain
@pytest.mark.parametrize("daemonize", ["false", "true"])
def test_failed_launcher_is_retried_without_its_worker(masters, domain, daemonize):
    script = "exec 9> lock; flock -n 9 || echo overlap >> starts\n" + CRASH.format(":", "exit 1")
    app = SlowDaemon(masters, domain, "freq = 100ms", f"daemonize = {daemonize}", script=script)
    app.wait_starts(2)
    assert app.finish_start() == 2


def test_failed_launcher_follows_the_restart_policy_and_raises_an_alert(masters):
    alert = "on_failure = echo $FAILED_REASON $FAILED_EXIT_STATUS > alert"
    script = CRASH.format(":", "exit 7")
    app = SlowDaemon(masters, "shim", "freq = 100ms", "restart = never", alert, script=script)
    wait_text(masters.directory / "alert", "failed 7\n")
    assert app.state() == "failed"


@pytest.mark.slow
@pytest.mark.parametrize("domain", ["cgroup", "shim", "pidns"])
@pytest.mark.parametrize("verb", ["reload", "reexec"])
def test_failure_of_the_launcher_is_remembered(masters, domain, verb):
    app = SlowDaemon(masters, domain, "freq = 1h", script=CRASH.format(":", "exit 1"))
    (record,) = masters.directory.glob("state/*.record")
    wait_until(lambda: "launcher_status" in record.read_text(), "the exit was not recorded")
    app.request(verb)
    masters.write(app.config.replace("1h", "100ms"))
    app.request("reload")
    app.wait_starts(2)
    assert app.finish_start() == 2


@pytest.mark.slow
@pytest.mark.parametrize("domain", ["cgroup", "shim", "pidns"])
@pytest.mark.parametrize("verb", ["reload", "reexec"])
def test_launcher_fails_after_a_reload_or_reexec(masters, domain, verb):
    need(domain == "cgroup" or LINUX >= (6, 15), "Linux 6.15")
    app = SlowDaemon(masters, domain, "freq = 100ms", script="sleep 1000 &\n" + SCRIPT)
    app.master.wait_ready()
    app.request(verb)
    replace_file(masters.directory / "fail", "")
    app.wait_starts(2)
    assert app.finish_start() == 2


@pytest.mark.slow_matrix
@pytest.mark.parametrize("failure", ["", "mkdir tried && exit 1;"], ids=["first", "second"])
def test_stale_pidfile_after_a_successful_launcher_is_not_a_crash(masters, failure):
    replace_file(masters.directory / "app.pid", "4194000\n")
    replace_file(masters.directory / "server.sh", SCRIPT)
    script = f"{failure} touch app.pid; sh server.sh & exit 0"
    app = SlowDaemon(masters, "cgroup", "freq = 500ms", script=script)
    app.master.wait_ready()  # after freq
    app.master.signal(signal.SIGKILL)
    app.master.wait()
    app.master = masters.start(app.config)
    assert app.finish_start() == 1


def test_reload_does_not_wait_for_freq(masters):
    app = SlowDaemon(masters, "shim", "freq = 1h")
    masters.write(app.config + "[daemon:new]\ncommand = sleep 1000\n")
    app.master.signal(signal.SIGHUP)
    app.master.wait_started("new")
    assert app.finish_start() == 1


def test_dependent_starts_when_the_overdue_pidfile_appears(masters):
    dependent = "[daemon:web]\ncommand = sleep 1000\nrequires = app"
    app = SlowDaemon(masters, "shim", "freq = 100ms", dependent)
    app.master.wait_ready()
    assert not app.request("status", "web")["daemons"][0]["pid"]
    assert app.finish_start() == 1
    app.master.wait_started("web")


@pytest.mark.slow
@each_domain
@pytest.mark.parametrize("freq", ["100ms", "1h"])
def test_wait_continues_across_a_reexec(masters, domain, freq):
    app = SlowDaemon(masters, domain, f"freq = {freq}")
    app.request("reexec")
    replace_file(masters.directory / "fail", "")
    app.wait_starts(2)
    app.request("reexec")
    app.request("restart", "app")
    app.wait_starts(3)
    app.request("reexec")
    assert app.finish_start() == 3


def test_next_run_finds_the_pidfile_of_a_crashed_one(masters):
    """PostgreSQL reads the old file to learn whether a start is safe."""
    app = SlowDaemon(masters, "cgroup", script=f"cat app.pid >>found\n{SCRIPT}")
    app.finish_start()
    old = (masters.directory / "app.pid").read_text()
    app.request("signal", "app", signal=signal.SIGKILL)
    app.wait_starts(2)
    assert (masters.directory / "found").read_text() == old
