"""Which run counts as the winner of a race for a probed port."""

from __future__ import annotations

import os
import socket

import pytest

from lowsuper.linux import process_identity
from lowsuper.probes import twins

OWN = -1  # the master that asks; the test's process stands for the other one


@pytest.fixture
def find_holder(monkeypatch):
    """Return a function that describes the other run, if that has taken a socket from this one."""
    other = os.getpid()
    key = f"/{os.urandom(8).hex()}"
    other_run = twins.TwinRuns()
    other_run.announce(key)

    def find(inode, *, lineage=None, suffix=""):
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", lambda: OWN)
            patch.setattr(twins, "list_descendants", lambda _: [])
            pair = {"nested": (other, OWN), "enclosing": (OWN, other)}.get(lineage)
            patch.setattr(process_identity, "is_descendant", lambda *pids: pids == pair)
            return twins.TwinRuns().describe_holder(key + suffix, [inode])

    yield find
    for fd in other_run._announced.values():
        os.close(fd)


@pytest.fixture
def inode():
    with socket.socket() as sock:
        yield os.fstat(sock.fileno()).st_ino


def test_only_a_run_that_probes_the_same_port_is_a_twin(find_holder, inode):
    assert find_holder(inode)
    assert not find_holder(inode, suffix="0")


@pytest.mark.parametrize("lineage", ["nested", "enclosing"])
def test_related_run_may_open_the_port(find_holder, inode, lineage):
    assert not find_holder(inode, lineage=lineage)


def test_twin_on_an_address_of_its_own_is_no_conflict(find_holder):
    with socket.socket() as sock:
        not_held = os.fstat(sock.fileno()).st_ino
    assert not find_holder(not_held)
