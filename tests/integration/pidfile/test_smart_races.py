"""Races with the exit of a smart daemon or its master."""

from __future__ import annotations

import signal
import sys

import pytest

from tests.support.control import Client, socket_of
from tests.support.live.busy_master import BUSY_MASTER
from tests.support.masters import (
    DOMAIN_TYPES,
    Master,
    children_of,
    domain_type_options,
    is_alive,
    needs_root,
    send,
    wait_gone,
    wait_text,
)
from tests.support.polling import wait_until

LEAVES = "for i in {children}; do sleep 1001 & done; echo settled; exec sleep 1000"
WAYS = {
    "lowsuper": ("daemonize = true", LEAVES),
    "itself": ("freq = 60", f"echo $$ > {{T}}/web.pid; {LEAVES}"),
}

# The worker counts its stop signals. Real-time signals are queued, so two cannot merge.
COUNTER = """
import os, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])
if os.fork():
    print(os.getpid(), file=open("web.pid", "w"), flush=True)
    time.sleep(1000)
signal.sigwaitinfo([signal.SIGRTMIN])
print("twice" if signal.sigtimedwait([signal.SIGRTMIN], 0.5) else "once", file=open("count", "w"))
"""

FULL = """
set -e
mkdir {T}/full
mount -t tmpfs -o size={size}k none {T}/full
cp -a {T}/state/. {T}/full/
mount --move {T}/full {T}/state
{before}
cat /dev/zero > {T}/state/zeros 2>/dev/null || true
exec "$@"
"""


def start(masters, way, children, domain_type="cgroup", **keywords):
    key, command = WAYS[way]
    if domain_type == "pidns":
        key = f"{key}\nns_pid = true"
    script = masters.directory / "web.sh"
    script.write_text(command.format(children=children, T=masters.directory))
    text = f"[daemon:web]\ncommand = sh {script}\npidfile = {{T}}/web.pid\n{key}\n"
    return masters.start(domain_type_options(domain_type) + text, **keywords)


@pytest.mark.slow_matrix
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("domain_type", DOMAIN_TYPES)
@pytest.mark.parametrize("children", ["1", "1 2"])
def test_leftover_process_is_not_mistaken_for_the_daemon(masters, domain_type, way, children):
    masters.allow_survivors()
    master = start(masters, way, children, domain_type)
    master.wait_output("settled")
    first = master.pid_of("web")
    left = children_of(first)
    assert len(left) == len(children.split())
    assert master.stop() == 0
    send(first, signal.SIGKILL)
    wait_gone(first)
    assert all(map(is_alive, left))
    master = start(masters, way, children, domain_type)
    wait_until(lambda: master.has_event("DaemonStarted", name="web"))  # before or after "ready"
    assert not any(map(is_alive, left))
    assert master.has_line("web: .*stopping leftover processes")


@pytest.mark.slow_matrix
@pytest.mark.parametrize("children", ["1", "1 2"])
@pytest.mark.parametrize("adopted", [False, True])
def test_daemon_that_dies_during_reload_is_restarted(masters, adopted, children):
    masters.allow_survivors()
    master = start(masters, "lowsuper", children)
    master.wait_output("settled")
    if adopted:
        assert master.stop() == 0
        master = start(masters, "lowsuper", children)
    first = master.pid_of("web")
    left = children_of(first)
    master.signal(signal.SIGSTOP)
    send(first, signal.SIGKILL)
    master.signal(signal.SIGHUP)
    master.signal(signal.SIGCONT)
    assert master.wait_started("web") != first
    assert not any(map(is_alive, left))


@pytest.mark.slow_matrix
@needs_root
@pytest.mark.parametrize(
    ("domain_type", "before"),
    [*((domain_type, "") for domain_type in DOMAIN_TYPES), ("cgroup", "rm {T}/state/*")],
)
def test_full_state_directory_does_not_prevent_supervision(masters, domain_type, before):
    masters.allow_survivors()
    master = start(masters, "itself", "", domain_type)
    first = master.pid_of("web")
    assert master.stop() == 0
    script = FULL.format(T=masters.directory, size=64, before=before.format(T=masters.directory))
    prefix = ("unshare", "-m", "--propagation", "private", "sh", "-c", script, "sh")
    master = start(masters, "itself", "", domain_type, prefix=prefix)
    assert master.pid_of("web") == first
    send(first, signal.SIGKILL)
    second = master.wait_started("web")
    assert second != first
    assert master.stop() == 0
    assert is_alive(second)


@pytest.mark.parametrize("domain_type", ["cgroup", "shim"])
def test_daemon_that_exits_before_its_pidfile_is_written_is_logged_with_its_pid(
    masters, domain_type
):
    masters.allow_survivors()
    keys = "daemonize = true\nbackoff = 1ms\nmax_restarts = 1000/1s\n"
    text = f"[daemon:web]\ncommand = false\npidfile = {{T}}/web.pid\n{keys}"
    master = masters.start(domain_type_options(domain_type) + text)
    wait_until(
        lambda: len(master.find_events("DaemonStarted", name="web")) >= 20, "starts", master=master
    )
    assert "pid 0" not in master.text


@pytest.mark.slow_matrix
@pytest.mark.parametrize("wrapper", ["{} &", "{}; sleep 1000", "{} & exec sleep 1000"])
@pytest.mark.parametrize("domain_type", ["cgroup", "shim"])
def test_stop_that_coincides_with_a_crash_signals_a_worker_once(masters, domain_type, wrapper):
    (masters.directory / "counter.py").write_text(COUNTER)
    (masters.directory / "web.sh").write_text(wrapper.format("python3 counter.py"))
    text = "[daemon:web]\ncommand = sh web.sh\nchdir = {T}\npidfile = {T}/web.pid\n"
    master = masters.start(
        f"{domain_type_options(domain_type)}{text}stopsignal = {signal.SIGRTMIN:d}\n"
    )
    with Client(socket_of(masters)) as client:
        (daemon,) = client.wait("ready", "web")
        master.signal(signal.SIGSTOP)
        send(daemon["pid"], signal.SIGKILL)
        wait_gone(daemon["pid"])
        client.send(b'{"do": "stop", "names": ["web"]}\n')
        master.signal(signal.SIGCONT)
        assert client.next()["ok"]
        client.wait("stopped", "web")
    wait_text(masters.directory / "count", "\\Aonce\n")
    assert master.stop() == 0


def test_late_exit_of_the_launcher_is_not_taken_for_the_daemons(masters, monkeypatch):
    masters.allow_survivors()
    monkeypatch.setattr(Master, "program", (sys.executable, "-c", BUSY_MASTER))
    section = "[daemon:web]\ncommand = sleep 1000 & echo $! >pid\npidfile = pid\nfreq = 1h\n"
    master = masters.start(domain_type_options("cgroup") + section)
    master.signal(signal.SIGTERM)
    master.wait_event("DaemonLeftRunning", name="web", pid=master.pid_of("web"))
    master.expect_no_event("WaitingForPidfile")
    assert master.wait() == 0
