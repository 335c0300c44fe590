"""Fixtures and leak checks for tests that run real masters."""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

import pytest

from lowsuper.linux import native
from tests.support.guides import IsolatedShell
from tests.support.hosts import jails
from tests.support.leftovers import Snapshot
from tests.support.legion.legions import Legion
from tests.support.legion.virtual_network import VirtualNetwork
from tests.support.masters import Masters

NOBODY = 65534


@pytest.fixture(scope="session", autouse=True)
def check_leftovers(tmp_path_factory):
    """Check that the test session leaks no host resources."""
    before = Snapshot(tmp_path_factory.getbasetemp())
    yield
    problems = before.compare()
    assert not problems, "leaked by the tests:\n" + "\n".join(problems)


@pytest.fixture
def own_mounts():
    """Run the test in a private mount namespace and check that it leaks no mounts."""
    with jails.own_mounts():
        yield


@pytest.fixture
def not_root():
    """Yield a function that drops root privileges, if any, for the rest of the test."""
    uid, gid = os.geteuid(), os.getegid()

    def become_nobody() -> None:
        if uid == 0:
            os.setegid(NOBODY)
            os.seteuid(NOBODY)

    yield become_nobody
    os.seteuid(uid)
    os.setegid(gid)


@pytest.fixture
def masters(tmp_path):
    """Start masters; see `masters.Masters`."""
    yield from run_masters(tmp_path)


@pytest.fixture
def wire():
    """Yield a virtual network that connects three network namespaces."""
    found = VirtualNetwork(3)
    yield found
    found.close()


@pytest.fixture
def legion(wire, masters):
    """Yield a legion whose nodes run on the virtual network."""
    found = Legion(masters, wire)
    yield found
    found.close()


@pytest.fixture
def open_masters():
    """Start masters in a directory that every user can enter and write to."""
    directory = Path(tempfile.mkdtemp(prefix="lowsuper-test-"))
    directory.chmod(0o1777)
    try:
        yield from run_masters(directory)
    finally:
        shutil.rmtree(directory)


def run_masters(directory):
    # Adopt orphans so that the leak checks see them.
    native.set_child_subreaper()
    found = Masters(directory)
    try:
        yield found
    finally:
        found.close()
        native.set_child_subreaper(False)


@pytest.fixture
def bash(tmp_path):
    """Yield a shell in its own pid, network and mount namespaces. It needs root."""
    with IsolatedShell(tmp_path) as found:
        yield found
