"""Test vagrant/lowsuper@.service under systemd."""

from __future__ import annotations

import re

import pytest
from machine import on_demand

pytestmark = pytest.mark.xdist_group("machine")

UNIT = "lowsuper@test"
FILE = "/etc/lowsuper/test.ini"
DROP_IN = f"/run/systemd/system/{UNIT}.service.d"
LEAVES = f"/sys/fs/cgroup/system.slice/system-lowsuper.slice/{UNIT}.service/*"
SCOPE = "systemd-run --scope --quiet -p Delegate=yes -p Before=%n lowsuper /etc/lowsuper/%i.ini"
PLAIN = """[daemon:plain]
command = sleep 1000
[daemon:kept]
command = sleep 2000
pidfile = /run/kept.pid
daemonize = true
"""


class Service:
    """The unit under test."""

    def __init__(self, machine):
        self.machine = machine
        self.run = machine.run
        self._settings = None

    def start(self, text, *settings):
        """Run the service with a configuration and additional unit settings.

        Do nothing if it is already running with them.
        """
        self.machine.write(FILE + ".new", text)
        if settings != self._settings:
            lines = "\n".join(("[Service]", *settings, ""))
            self.run(f"systemctl stop {UNIT}; mkdir -p {DROP_IN}")
            self.machine.write(f"{DROP_IN}/test.conf", lines)
            self.run("systemctl daemon-reload")
            self._settings = settings
        self.run(
            f"cmp -s {FILE}.new {FILE} || {{ systemctl stop {UNIT}; mv {FILE}.new {FILE}; }}\n"
            f"systemctl reset-failed {UNIT} 2>/dev/null || :; systemctl start {UNIT}"
        )

    def show(self, *names):
        """Return properties of the unit."""
        found = self.run(f"systemctl show --property={','.join(names)} {UNIT}")
        values = dict(line.split("=", 1) for line in found.splitlines())
        return [values[name] for name in names]

    def find(self, *names):
        """Return the pids of daemons, 0 for one that does not run."""
        one = f"cat {LEAVES}/*/$name.*/cgroup.procs 2>/dev/null | head -n 1"
        found = self.run(f"for name in {' '.join(names)}; do echo $({one}); done")
        return [int(line or 0) for line in found.splitlines()]

    def wait_restarted(self):
        """Wait until systemd has started it again."""
        self.machine.wait(f"systemctl show --property=NRestarts {UNIT} | grep =1")
        self.machine.wait(f"systemctl is-active {UNIT}")


@pytest.fixture(scope="module")
def service(machine):
    """Return the unit. Each test starts it as it needs it."""
    yield Service(machine)
    machine.run(
        f"systemctl stop {UNIT}; systemctl kill --signal=KILL {UNIT} 2>/dev/null || :\n"
        f"rm -rf {FILE} {FILE}.new {DROP_IN}; systemctl daemon-reload; systemctl reset-failed"
    )


@pytest.fixture
def memory(service):
    """Require memory limits, which in a container depend on the host."""
    if "memory" not in service.run("cat /sys/fs/cgroup/cgroup.controllers"):
        pytest.skip("needs: a memory controller; sh vagrant/machines.sh test has one")


def test_service_is_up_when_its_daemons_are_ready(service):
    command = "until [ -e /run/go ]; do sleep 0.5; done; touch /run/ready; exec sleep 1000"
    text = f"[daemon:slow]\ncommand = sh -c '{command}'\nready = file:/run/ready\n"
    service.machine.write(FILE, text)
    service.run(f"rm -f /run/go /run/ready; systemctl start --no-block {UNIT}")
    service.machine.wait(f"journalctl -o cat -u {UNIT} | grep 'slow: started'")
    assert service.show("ActiveState") == ["activating"]
    service.run(f"touch /run/go; systemctl start {UNIT}")
    state, status = service.show("ActiveState", "StatusText")
    assert (state, status) == ("active", "ready: 1 daemon")


def test_reload_applies_only_the_differences(service):
    service.start(PLAIN)
    before = service.find("plain", "kept")
    service.machine.write(FILE, f"{PLAIN}[daemon:new]\ncommand = sleep 3000\n")
    service.run(f"systemctl reload {UNIT}")
    assert service.find("plain", "kept") == before
    assert service.find("new") != [0]


def test_reload_with_a_bad_file_fails_and_changes_nothing(service):
    service.start(PLAIN)
    before = service.find("plain", "kept")
    service.machine.write(FILE, PLAIN.replace("sleep 1000", "sleep 1000\nuid = nobodi"))
    said = service.run(f"systemctl reload {UNIT} && exit 1; journalctl -o cat -u {UNIT} -n 9")
    assert "unknown user; did you mean nobody?" in said
    assert service.show("ActiveState") == ["active"]
    assert service.find("plain", "kept") == before


def test_smart_daemons_survive_stop_and_restart_of_the_unit(service):
    service.start(PLAIN)
    plain, kept = service.find("plain", "kept")
    service.run(f"systemctl stop {UNIT}")
    assert service.show("ActiveState", "Result") == ["inactive", "success"]
    assert service.find("plain", "kept") == [0, kept]
    service.run(f"systemctl start {UNIT}; systemctl restart {UNIT}")
    new, still = service.find("plain", "kept")
    assert still == kept
    assert new not in (0, plain)


def test_master_that_is_killed_is_restarted(service):
    service.start(PLAIN)
    plain, kept = service.find("plain", "kept")
    service.run(f"systemctl kill --kill-who=main --signal=KILL {UNIT}")
    service.wait_restarted()
    new, still = service.find("plain", "kept")
    assert still == kept
    assert new not in (0, plain)


@on_demand
def test_master_that_hangs_is_killed_by_its_watchdog(service):
    service.start(PLAIN, "WatchdogSec=15", "WatchdogSignal=SIGKILL")
    plain, kept = service.find("plain", "kept")
    service.run(f"systemctl kill --kill-who=main --signal=STOP {UNIT}")
    service.wait_restarted()
    new, still = service.find("plain", "kept")
    assert still == kept
    assert new not in (0, plain)


@on_demand
@pytest.mark.parametrize("mode", ["mixed", "control-group"])
def test_other_kill_modes_kill_smart_daemons(service, mode):
    service.start(PLAIN, f"KillMode={mode}")
    assert 0 not in service.find("plain", "kept")
    service.run(f"systemctl stop {UNIT}")
    assert service.find("plain", "kept") == [0, 0]


def test_invalid_configuration_is_not_retried(service):
    with pytest.raises(AssertionError, match="systemctl start"):
        service.start("[daemon:web]\ncomand = sleep 1000\n")
    assert service.show("ActiveState", "ExecMainStatus", "NRestarts") == ["failed", "78", "0"]


@pytest.mark.usefixtures("memory")
def test_oom_kills_only_the_hog_and_why_reports_it(service):
    hog = "import sys; sys.stdin.readline(); kept = [bytes([1]) * 1048576 for _ in range(1000)]"
    service.start(
        f"[daemon:hog]\ncommand = python3 -c '{hog}' </run/hog\ncgroup_memory_max = 32M\n"
        "restart = never\n[daemon:calm]\ncommand = sleep 1000\n"
        "[uwsgi]\nexec-asap = mkfifo /run/hog\n"
    )
    calm = service.find("calm")
    service.run("echo grow >/run/hog")
    question = f"lowsuper -n {FILE}"
    said = service.run(f"{question} wait hog --exited --timeout 60; {question} why hog")
    assert "out of memory" in said
    assert service.show("ActiveState") == ["active"]
    assert service.find("calm") == calm


@pytest.mark.usefixtures("memory")
def test_smart_daemon_with_limits_survives_in_a_scope(service):
    """Before version 254, systemd cannot start a process in a cgroup with subtree controllers."""
    service.run("kill $(cat /run/kept.pid) 2>/dev/null || :")  # it has no limits
    service.start(f"{PLAIN}cgroup_memory_max = 32M\n", "ExecStart=", f"ExecStart={SCOPE}")
    find = "pid=$(cat /run/kept.pid); place=$(cut -d : -f 3 /proc/$pid/cgroup)"
    find += "; cat /sys/fs/cgroup$place/memory.max"
    before = service.run(f"{find}; echo $pid")
    assert before.startswith("33554432\n")
    service.run(f"systemctl restart {UNIT}")
    assert service.run(f"{find}; echo $pid") == before
    service.run(f"systemctl stop {UNIT}; kill $(cat /run/kept.pid)")


@pytest.mark.usefixtures("memory")
@pytest.mark.parametrize("settings", [(), ("DelegateSubgroup=",)], ids=["supplied", "no-subgroup"])
def test_unit_restarts_with_a_limit_beside_a_smart_daemon(service, settings):
    service.start(f"{PLAIN}log = /run/kept.log\nlog_timestamps = true\n", *settings)
    kept = service.find("kept")
    service.run(f"sed -i '/sleep 1000/a cgroup_memory_max = 32M' {FILE}")
    service.run(f"for verb in restart reload restart; do systemctl $verb {UNIT}; done")
    service.run(f"systemctl kill --kill-who=main --signal=KILL {UNIT}")
    service.wait_restarted()
    assert service.find("kept") == kept
    assert service.show("StatusText") == ["ready: 2 daemons"]
    service.run(f"lowsuper -n {FILE} stop kept; systemctl stop {UNIT}")


@pytest.mark.usefixtures("memory")
def test_check_warns_of_a_smart_daemon_with_limits_in_a_unit_without_a_subgroup(service):
    service.start(PLAIN, "DelegateSubgroup=")
    service.machine.write(FILE, f"{PLAIN}cgroup_memory_max = 32M\n")
    assert "DelegateSubgroup" in service.run(f"lowsuper check {FILE}")


def test_unit_stops_a_master_that_daemonizes(service):
    service.start(f"[uwsgi]\ndaemonize = /run/test.log\n{PLAIN}")
    assert service.find("plain") != [0]
    service.run(f"systemctl stop {UNIT}")
    assert service.find("plain") == [0]


def test_doctor_finds_no_problem_in_the_unit(service):
    service.start(PLAIN, "ExecStartPre=-/usr/local/bin/lowsuper doctor")
    found = service.run(f"journalctl -u {UNIT} -o cat | grep 'systemd unit' | tail -n 1")
    seen = f"{UNIT}.service: KillMode=process, Delegate=yes"
    assert re.match(rf"\s+ok\s+systemd unit\s+{re.escape(seen)}$", found.rstrip())


def test_output_reaches_the_journal_and_is_kept_in_memory(service):
    command = "sh -c 'echo 4712 >/dev/stderr; exec sleep 1000'"
    service.start(f"[daemon:web]\ncommand = {command}\nuid = nobody\n")
    service.machine.wait(f"journalctl -o cat -u {UNIT} | grep -x 4712")
    assert service.run(f"lowsuper --instance {FILE} logs web").split() == ["4712"]


def test_kept_output_of_a_smart_daemon_survives_stop_and_restart_of_the_unit(service):
    command = "sh -c 'while :; do cat /run/say || touch /run/broken; done'"
    keys = "pidfile = /run/echo.pid\ndaemonize = true\n"
    service.run("mkfifo /run/say")
    service.start(f"[lowsuper]\nedition = 2\n[daemon:echo]\ncommand = {command}\n{keys}")
    pid = service.run("cat /run/echo.pid")
    for verb in ("restart", "stop", "start"):
        service.run(f"systemctl {verb} {UNIT}; echo after-{verb} >/run/say")
        service.machine.wait(f"journalctl -o cat | grep -x after-{verb}")
    service.machine.wait(f"lowsuper --instance {FILE} logs echo | grep -c after- | grep -x 3")
    assert service.run("test ! -e /run/broken && cat /run/echo.pid") == pid
    service.run(f"lowsuper --instance {FILE} stop echo; rm /run/say")
