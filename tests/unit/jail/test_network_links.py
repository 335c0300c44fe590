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


def test_alias_identifies_the_owner_of_a_link():
    own = ownership_alias("web-1")
    rest = own.rpartition(":")[2]
    pid, start, namespace = rest.split(".")
    assert link_helper.ownership_conflict(own, own) == ""
    assert (
        link_helper.ownership_conflict(f"lowsuper:web-1:{pid}.1.{namespace}", own) == ""
    )  # the number's last
    assert "not created by lowsuper" in link_helper.ownership_conflict("somebody", own)
    assert (
        link_helper.ownership_conflict(f"lowsuper:other:{rest}", own) == "belongs to lowsuper:other"
    )
    assert "another pid namespace" in link_helper.ownership_conflict(
        f"lowsuper:web-1:{pid}.{start}.1", own
    )
    with open(f"/proc/{os.getppid()}/stat", "rb") as file:
        parent = file.read().rpartition(b")")[2].split()[19].decode()
    alias = f"lowsuper:web-1:{os.getppid()}.{parent}.{namespace}"
    assert "running master" in link_helper.ownership_conflict(alias, own)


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
