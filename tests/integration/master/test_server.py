"""What an administrator meets on a server, as far as it shows without systemd."""

from __future__ import annotations

import pytest

from tests.support.guides import Shell, Step
from tests.support.masters import ROOT, needs_root

pytestmark = needs_root

HEADER = "[lowsuper]\nedition = 2\n"
SLEEP = "[daemon:a]\ncommand = sleep 1000\n"
USER = "setpriv --reuid=54321 --regid=54321 --clear-groups env -i PATH=$PATH"
STUBBORN = (
    "command = trap '' TERM; touch up; exec sleep 1000\nready = file:up\nstop_timeout = 0.1s\n"
)


@pytest.fixture
def shell(tmp_path):
    with Shell(tmp_path) as shell:
        yield shell


def start(shell, text, prefix=""):
    shell.run(
        f"cd /run; cat >app.ini <<'END'\n{HEADER}{text}END\n{prefix} lowsuper app.ini 2>log &"
    )
    shell.check(Step("cat log; grep -q ready: log", "...", retry=True))


@pytest.mark.parametrize(
    ("systemctl", "stopped"),
    [
        ("echo stopping", "web db"),
        ("echo running", ""),
        ("exit 1", ""),
        ("test -e /run/asked && echo stopping; touch /run/asked", "web db"),
        pytest.param("sleep 22; echo running", "", marks=pytest.mark.slow),
        pytest.param("sleep 22; echo stopping", "web db", marks=pytest.mark.slow),
    ],
)
def test_only_a_certain_system_shutdown_stops_smart_daemons(shell, systemctl, stopped):
    shell.run(
        "mkdir -p /run/systemd/system /run/bin; cd /run; touch stopped\n"
        f"printf '#!/bin/sh\n{systemctl}\n' >bin/systemctl; chmod +x bin/systemctl"
    )
    text = "".join(
        f"[daemon:{name}]\ncommand = sleep 1000\npidfile = /run/{name}.pid\ndaemonize = true\n"
        f"post_stop = echo {name} >>stopped\n"
        for name in ("db", "web")
    )
    start(
        shell, f"kill-domain = shim\n{text}requires = db\n", "INVOCATION_ID=1 PATH=/run/bin:$PATH"
    )
    shell.check(Step("kill $!; wait $! && cat stopped", stopped), timeout=150)
    assert (shell.run("kill -0 $(cat db.pid)")[0] == 0) == (not stopped)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrapper", "stopped"),
    [
        ("", "db"),
        (f"{ROOT}/lowsuper/lowsuper-init --", "db"),
        (f"{ROOT}/lowsuper/lowsuper-init -- sh -c '(\"$@\" &); exec sleep 1000' -", ""),
    ],
    ids=["pid 1", "command of an init", "orphan"],
)
def test_master_whose_exit_ends_the_container_stops_smart_daemons(shell, wrapper, stopped):
    text = "[daemon:db]\ncommand = sleep 1000\npidfile = /run/db.pid\ndaemonize = true\n"
    container = f"touch stopped; unshare --pid --fork --mount-proc --kill-child {wrapper}"
    start(shell, f"kill-domain = shim\n{text}post_stop = echo db >>stopped\n", container)
    inside = "nsenter --pid=/proc/$!/ns/pid_for_children --mount=/proc/$!/ns/mnt lowsuper"
    shell.check(Step(f"{inside} reload -q && {inside} reexec -q && cat stopped", ""))
    shell.run(f"{inside} shutdown")
    shell.check(Step("grep -q 'shutdown complete' log", retry=True))
    assert shell.run("cat stopped")[1].strip() == stopped


def test_run_that_ends_the_container_stops_smart_daemons_last(shell):
    text = (
        f"{HEADER}kill-domain = shim\n{SLEEP}post_stop = sleep 0.5; echo a >>stopped\n"
        "[daemon:db]\ncommand = sleep 1000\npidfile = /run/db.pid\ndaemonize = true\n"
        "post_stop = echo db >>stopped\n"
    )
    shell.run(f"cd /run; cat >app.ini <<'END'\n{text}END")
    run = "unshare --pid --fork --mount-proc --kill-child lowsuper run app.ini -- true"
    shell.check(Step(f"{run} 2>log && cat stopped", "a db"))


@pytest.mark.slow
@pytest.mark.parametrize("command", ["stop a", "restart a", "apply"])
def test_stop_that_needs_sigkill_is_reported_and_succeeds(shell, command):
    start(shell, f"[daemon:a]\n{STUBBORN}")
    shell.check(
        Step(f"echo 'env = A=1' >>app.ini; lowsuper {command}", "...a:...needed SIGKILL...")
    )
    shell.check(Step("lowsuper reexec -q && lowsuper why", "a:...SIGKILL..."))
    shell.check(Step("lowsuper start -q a && lowsuper reset-failed a && lowsuper why --json", ""))
    shell.check(Step("lowsuper reexec -q && lowsuper why", "no problems found..."))


def test_shutdown_that_needs_sigkill_is_reported_and_succeeds(shell):
    start(shell, f"[daemon:a]\n{STUBBORN}[daemon:b]\ncommand = sleep 1000\n")
    shell.check(Step("lowsuper shutdown 2>&1 >/dev/null", "lowsuper: warning: a: ...SIGKILL..."))


@pytest.mark.slow
def test_shutdown_succeeds_if_it_cannot_report_a_sigkill(shell):
    start(shell, f"[daemon:a]\n{STUBBORN}")
    shell.check(Step("lowsuper shutdown >/dev/null 2>/dev/full; echo $?", "0"))


def test_only_problems_get_a_priority_and_only_in_the_journal(shell):
    text = f"{SLEEP}[daemon:b]\ncommand = /bin/false\nrestart = never\n"
    start(shell, text, "touch log; JOURNAL_STREAM=$(stat -c %d:%i log)")
    shell.check(Step("grep -q '^<3>.* b: ' log && ! grep '^<.* a: ' log", retry=True))
    shell.run("kill $!; wait $!; rm log")
    start(shell, text, "JOURNAL_STREAM=1:1")
    shell.check(Step("grep -q 'b: .*exited' log && ! grep '^<' log", retry=True))


@pytest.mark.slow
def test_daemon_that_stays_unready_is_logged_with_the_result_of_its_probe(masters):
    master = masters.begin(f"{SLEEP}ready = unix:typo.sock\n")
    assert "typo.sock" in master.wait_event("ReadinessOverdue", within=90, name="a").string


def test_user_finds_the_master_of_a_login_without_its_environment(shell):
    shell.run("install -d -m 700 /run/user/0; install -d -m 700 -o 54321 /run/user/54321 /run/home")
    start(shell, SLEEP, f"{USER} XDG_RUNTIME_DIR=/run/user/54321")
    for variable in ("", "XDG_RUNTIME_DIR=/run/user/0"):
        command = f"{USER} HOME=/run/home {variable} lowsuper"
        shell.check(Step(f"{command} list", "a"))
        assert shell.run(f"{command} app.ini")[0] == 125


def test_user_who_forgot_sudo_is_told_so(shell):
    start(shell, SLEEP)
    for target in ("", "-n app", "-n app.ini"):
        status, output = shell.run(f"{USER} lowsuper status {target}")
        assert (status, "sudo" in output) == (4, True)


def test_reexec_of_all_masters_skips_one_of_root_that_denies_it(shell):
    start(shell, f"control-allow = 54321 read\n{SLEEP}")
    shell.run("install -d -m 700 -o 54321 /run/user/54321; rm log")
    assert shell.run(f"{USER} lowsuper reexec --all")[0] == 1
    start(shell, f"instance = own\n{SLEEP}", f"{USER} XDG_RUNTIME_DIR=/run/user/54321")
    shell.check(Step(f"{USER} lowsuper reexec --all", "own: ..."))


def test_tmp_without_the_sticky_bit_is_avoided(shell):
    shell.run(
        "mount -t tmpfs tmpfs /dev/shm; mount -t tmpfs -o mode=777 tmpfs /tmp\n"
        "mkdir -p $PWD && mount -c --bind . $PWD"
    )
    start(shell, f"{SLEEP}pidfile = /dev/shm/a.pid\ndaemonize = true\n", USER)
    shell.check(Step(f"{USER} lowsuper is-active a && find /tmp -user 54321", "running"))
