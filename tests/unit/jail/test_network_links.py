"""Naming and ownership of a jail's network interfaces."""

from __future__ import annotations

import os

import pytest

from lowsuper.config.instance.network import parse_link_name, parse_mac
from lowsuper.core.spec.values import NetworkLink
from lowsuper.linux import native
from lowsuper.network import link_helper
from lowsuper.network.links import open_netns, ownership_alias, with_defaults


@pytest.mark.parametrize("instance", ["web-0123abcd", "x" * 70, "-.@:+", "a", "cmdline-17"])
def test_link_names_are_valid_stable_and_unique(instance):
    seen = set()
    for name in ("eth0", "eth1", "x" * 15):
        link = with_defaults(NetworkLink("veth", name), instance)
        assert link == with_defaults(NetworkLink("veth", name), instance)
        assert parse_link_name(link.host_name) == link.host_name
        assert parse_mac(link.mac) == link.mac
        assert link_helper.host_mac(link.mac) != link.mac
        other = with_defaults(NetworkLink("veth", name), f"{instance}2")
        seen |= {link.host_name, link.mac, other.host_name, other.mac}
    assert len(seen) == 12


def test_explicit_values_are_kept():
    link = NetworkLink("veth", "eth0", mac="02:00:00:00:00:01", host_name="web")
    assert with_defaults(link, "x") == link
    assert with_defaults(NetworkLink("macvlan", "eth0", parent="x"), "x").host_name is None


def conflict(*, instance="web-1", **changes):
    """Return why a link may not be removed if its alias differs from ours in these parts."""
    own = ownership_alias("web-1")
    owner = dict(zip(("pid", "start", "namespace"), own.rpartition(":")[2].split("."), strict=True))
    alias = f"lowsuper:{instance}:{'.'.join((owner | changes).values())}"
    return link_helper.ownership_conflict(alias, own)


def test_own_link_may_be_removed():
    assert conflict() == ""


def test_link_of_an_exited_master_may_be_removed_even_if_its_pid_is_reused():
    assert conflict(start="1") == ""


def test_link_of_another_program_is_kept():
    own = ownership_alias("web-1")
    assert "not created by lowsuper" in link_helper.ownership_conflict("somebody", own)


def test_link_of_another_instance_is_kept():
    assert conflict(instance="other") == "belongs to lowsuper:other"


def test_link_from_another_pid_namespace_is_kept():
    assert "another pid namespace" in conflict(namespace="1")


def test_link_of_a_running_master_is_kept():
    with open(f"/proc/{os.getppid()}/stat", "rb") as file:
        start = file.read().rpartition(b")")[2].split()[19].decode()
    assert "running master" in conflict(pid=str(os.getppid()), start=start)


def test_exited_process_has_no_network():
    pid = os.fork()
    if pid == 0:
        os._exit(0)
    pidfd = native.pidfd_open(pid)
    try:
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        with pytest.raises(OSError, match="No such"):
            open_netns(pid, pidfd)
    finally:
        os.waitpid(pid, 0)
        os.close(pidfd)


def test_own_network_is_not_taken_for_that_of_a_jail():
    pidfd = native.pidfd_open(os.getpid())
    try:
        with pytest.raises(AssertionError):
            open_netns(os.getpid(), pidfd)
    finally:
        os.close(pidfd)
