"""A master stops its smart daemons if the system or the container ends with it."""

from __future__ import annotations

import pytest

from tests.support.guides import Step
from tests.support.hosts.init_process import NAMESPACE
from tests.support.live.bash_masters import HEADER, SLEEP, start_master
from tests.support.masters import ROOT, needs_root

pytestmark = needs_root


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
def test_only_a_certain_system_shutdown_stops_smart_daemons(bash, systemctl, stopped):
    bash.run(
        "mkdir -p /run/systemd/system /run/bin; cd /run; touch stopped\n"
        f"printf '#!/bin/sh\n{systemctl}\n' >bin/systemctl; chmod +x bin/systemctl"
    )
    text = "".join(
        f"[daemon:{name}]\ncommand = sleep 1000\npidfile = /run/{name}.pid\ndaemonize = true\n"
        f"post_stop = echo {name} >>stopped\n"
        for name in ("db", "web")
    )
    start_master(
        bash, f"kill-domain = shim\n{text}requires = db\n", "INVOCATION_ID=1 PATH=/run/bin:$PATH"
    )
    bash.check(Step("kill $!; wait $! && cat stopped", stopped), timeout=150)
    assert (bash.run("kill -0 $(cat db.pid)")[0] == 0) == (not stopped)


def test_system_shutdown_is_noticed_after_a_reload_by_sigterm(bash):
    bash.run(
        "mkdir -p /run/systemd/system /run/bin; cd /run; touch stopped; echo running >system\n"
        "printf '#!/bin/sh\ncat /run/system\n' >bin/systemctl; chmod +x bin/systemctl"
    )
    text = (
        "kill-domain = shim\ndie-on-term = false\n[daemon:db]\ncommand = sleep 1000\n"
        "pidfile = /run/db.pid\ndaemonize = true\npost_stop = echo db >>stopped\n"
    )
    start_master(bash, text, "INVOCATION_ID=1 PATH=/run/bin:$PATH")
    bash.run("kill $!")
    bash.check(Step("grep -q reloaded log", retry=True))
    bash.check(Step("echo stopping >system; kill -INT $!; wait $! && cat stopped", "db"))


@pytest.mark.slow
def test_stop_ends_the_master_after_a_reload_that_got_no_answer(bash):
    bash.run(
        "mkdir -p /run/systemd/system /run/bin; cd /run\n"
        "printf '#!/bin/sh\ncat /run/system || exec sleep 1000\n' >bin/systemctl\n"
        "chmod +x bin/systemctl"
    )
    text = (
        "kill-domain = shim\ndie-on-term = false\n[daemon:db]\ncommand = sleep 1000\n"
        "pidfile = /run/db.pid\ndaemonize = true\n"
    )
    start_master(bash, text, "INVOCATION_ID=1 PATH=/run/bin:$PATH")
    bash.check(Step("kill $!; until grep -q reloaded log; do sleep 0.2; done"), timeout=150)
    bash.check(Step("echo running >system; kill -INT $!; wait $! && kill -0 $(cat db.pid)"))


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
def test_master_whose_exit_ends_the_container_stops_smart_daemons(bash, wrapper, stopped):
    text = "[daemon:db]\ncommand = sleep 1000\npidfile = /run/db.pid\ndaemonize = true\n"
    container = f"touch stopped; {' '.join(NAMESPACE)} {wrapper}"
    start_master(bash, f"kill-domain = shim\n{text}post_stop = echo db >>stopped\n", container)
    inside = "nsenter --pid=/proc/$!/ns/pid_for_children --mount=/proc/$!/ns/mnt lowsuper"
    bash.check(Step(f"{inside} reload -q && {inside} reexec -q && cat stopped", ""))
    bash.run(f"{inside} shutdown")
    bash.check(Step("grep -q 'shutdown complete' log", retry=True))
    assert bash.run("cat stopped")[1].strip() == stopped


def test_run_that_ends_the_container_stops_smart_daemons_last(bash):
    text = (
        f"{HEADER}kill-domain = shim\n{SLEEP}post_stop = sleep 0.5; echo a >>stopped\n"
        "[daemon:db]\ncommand = sleep 1000\npidfile = /run/db.pid\ndaemonize = true\n"
        "post_stop = echo db >>stopped\n"
    )
    bash.run(f"cd /run; cat >app.ini <<'END'\n{text}END")
    run = "unshare --pid --fork --mount-proc --kill-child lowsuper run app.ini -- true"
    bash.check(Step(f"{run} 2>log && cat stopped", "a db"))


@pytest.mark.slow
def test_master_that_has_entered_a_container_leaves_its_smart_daemons(bash):
    """As after `kubectl exec`, its parent is outside the namespace, like that of PID 1."""
    bash.run("cd /run; unshare --pid --fork --mount-proc sh -c 'touch up; exec sleep 1000' &")
    bash.check(Step("test -e up", retry=True))
    bash.run('inside="nsenter --pid=/proc/$!/ns/pid_for_children --mount=/proc/$!/ns/mnt --wd=."')
    text = "[daemon:db]\ncommand = sleep 1000\npidfile = /run/db.pid\ndaemonize = true\n"
    start_master(bash, f"kill-domain = shim\n{text}", "$inside")
    bash.check(Step("$inside lowsuper shutdown -q && wait $!", "..."))
    bash.check(Step("$inside sh -c 'grep -c State:.S /proc/$(cat db.pid)/status'", "1"))
