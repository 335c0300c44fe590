"""Daemons that hand over to a successor."""

from __future__ import annotations

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import (
    domain_type_options,
    is_alive,
)

DOMAIN_TYPES = ("cgroup", "shim", "pidns", "container")
DOMAINS = pytest.mark.parametrize("domain_type", DOMAIN_TYPES)
NAMESPACE_KEYS = {
    "pidns": "ns_pid = true",
    "container": "ns_pid = true\nnamespaces = ipc",  # its commands join the pid namespace
}


def begin_section(masters, domain_type):
    """Return the master's options and the first lines of the daemon `d`."""
    masters.allow_survivors()
    options = domain_type_options("pidns" if domain_type in NAMESPACE_KEYS else domain_type)
    keys = NAMESPACE_KEYS.get(domain_type, "")
    return f"[uwsgi]\n{options}chdir = {masters.directory}\n[daemon:d]\n{keys}"


def ask(masters, verb, *names):
    with Client(socket_of(masters)) as client:
        client.done(verb, *names)


def expect_main(masters, pid):
    with Client(socket_of(masters)) as client:
        client.wait("ready", "d")
        assert client.daemon("d")["pid"] == pid


def stop(masters, master, *pids):
    """Stop the daemon, which must reach all of its generations without SIGKILL."""
    master.expect_no_event("DaemonDied")
    with Client(socket_of(masters)) as client:
        client.done("stop", "d")
        client.wait("stopped", "d")
    assert not any(map(is_alive, pids))
    assert master.stop() == 0
