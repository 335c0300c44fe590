"""Stopped auxiliary processes are continued; stopped daemons stay stopped."""

from __future__ import annotations

import signal

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import (
    DOMAIN_TYPES,
    NOBODY,
    children_of,
    domain_type_options,
    name_of,
    needs_root,
    send,
    status_of,
    wait_gone,
)
from tests.support.polling import wait_until

ROLES = {"cgroup": ("guard", "spare"), "shim": ("shim",), "pidns": ("nsinit",)}


def start(masters, domain_type):
    """Start a master; return it and the pids of its auxiliary processes."""
    master = masters.start(
        f"{domain_type_options(domain_type)}"
        "[daemon:web]\ncommand = sleep 1000\nquick_restart = true\n"
        f"{DOMAIN_TYPES[domain_type]}\n[daemon:db]\ncommand = sleep 1000\nlog = "
        f"{{T}}/db.log\nlog_maxsize = 1M\n"
    )
    return master, [find(master, role) for role in ("tee", "logger", *ROLES[domain_type])]


def find(master, role):
    def matching():
        return [pid for pid in children_of(master.pid) if name_of(pid) == f"lowsuper-{role}"]

    return wait_until(matching, f"no {role}")[0]


def is_stopped(pid):
    return status_of(pid)["State"].startswith("T")


def stop(pid):
    send(pid, signal.SIGSTOP)
    wait_until(lambda: is_stopped(pid), "not stopped")


def expect_continued(master, pids):
    stop(master.pid)  # otherwise the stops would be too short to observe
    for pid in pids:
        stop(pid)
    master.signal(signal.SIGCONT)
    wait_until(lambda: not any(map(is_stopped, pids)), "still stopped", 20, master)


@pytest.mark.slow_matrix
@pytest.mark.parametrize("domain_type", DOMAIN_TYPES)
def test_only_auxiliary_processes_are_continued(masters, domain_type):
    master, pids = start(masters, domain_type)
    daemon = master.pid_of("web")
    stop(daemon)
    expect_continued(master, pids)
    with Client(socket_of(masters)) as client:
        client.done("reexec")
    expect_continued(master, pids[:3])  # a reexec replaces the spare
    assert is_stopped(daemon)
    assert master.stop() == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize("domain_type", DOMAIN_TYPES)
def test_stopped_processes_do_not_outlive_a_killed_master(masters, domain_type):
    master, pids = start(masters, domain_type)
    for pid in (master.pid, *pids):
        stop(pid)
    master.kill()
    for pid in (*pids, master.pid_of("web")):
        wait_gone(pid)


@needs_root
def test_privileged_guard_of_an_unprivileged_master(masters):
    master = masters.start(
        f"{domain_type_options('cgroup')}uid = {NOBODY}\ngid = "
        f"{NOBODY}\nattach-daemon = sleep 1000\n"
    )
    guard = find(master, "guard")
    expect_continued(master, [guard, find(master, "tee")])
    stop(master.pid)
    stop(guard)
    master.kill()
    wait_gone(guard)


def test_forked_worker_is_continued(masters):
    master = masters.start("attach-daemon = sleep 1000\n")
    # The command must exit on SIGPIPE, because it is not killed together with the worker.
    masters.write("env = A=@(exec://while echo; do sleep 0.1; done)\nattach-daemon = sleep 1000\n")
    master.signal(signal.SIGHUP)  # a worker reads the file and waits for the command
    expect_continued(master, [find(master, "worker")])
    assert master.stop() == 0
