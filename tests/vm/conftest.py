"""Fixtures for tests that run in virtual machines."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from container import Container
from guest import HERE, Guest, Images, MissingError
from machine import FULL_VMS, Disk, open_hosts, open_machine
from once import find_shared

from tests.support.masters import IS_ROOT, need, needs_root

os.environ.setdefault("ZSTD_CLEVEL", "1")  # the size of an appliance does not matter here

DISK_PACKAGES = ("busybox-static", "dropbear-bin", "dbus", "dbus-user-session", "redis-server")
SHARED_SCENARIOS = ("initramfs_jail.py", "limits.py", "timers.py")
"""These run in one guest, in this order, since a boot takes longer than most scenarios."""


def pytest_itemcollected(item):
    """Anyone can boot a plain guest, but building any other system takes mounts and owners."""
    if {"boot", "results"}.isdisjoint(item.fixturenames):
        item.add_marker(needs_root)
    if not {"images", "disk"}.isdisjoint(item.fixturenames):
        item.add_marker(pytest.mark.slow)  # only then are QEMU and a kernel installed
    if "results" in item.fixturenames:
        item.add_marker(pytest.mark.xdist_group("results"))
    if "machine" in item.fixturenames:
        item.add_marker(pytest.mark.systemd)
    if item.get_closest_marker("on_demand") and not FULL_VMS:
        item.add_marker(pytest.mark.skip(reason="on demand: sh vagrant/machines.sh test"))


@pytest.fixture(scope="session")
def images(tmp_path_factory):
    """The guest kernel and root file system. Skips the test if they are unavailable."""
    try:
        return Images(find_shared(tmp_path_factory) / "vm")
    except MissingError as missing:
        give_up(missing)


def give_up(missing):
    """Skip the test for a missing prerequisite, or fail it if LOWSUPER_TIER is "vm"."""
    if FULL_VMS:
        pytest.fail(f"needs: {missing}")
    pytest.skip(f"needs: {missing}")


@pytest.fixture(scope="session")
def disk(tmp_path_factory):
    """The base disk image of the Debian VMs. Skips the test if it cannot be built.

    LOWSUPER_VM_DISK names a cache directory, which is not refreshed when lowsuper changes.
    """
    place = os.environ.get("LOWSUPER_VM_DISK") or tmp_path_factory.mktemp("disk")
    try:
        return Disk(Path(place), *DISK_PACKAGES)
    except MissingError as missing:
        give_up(missing)


@pytest.fixture(scope="session")
def whole_machine(request, tmp_path_factory):
    """A host with systemd: a container by default, or a VM if LOWSUPER_TIER is "vm".

    To use existing VMs instead, point LOWSUPER_MACHINES at the output of `vagrant ssh-config`.
    """
    directory = tmp_path_factory.mktemp("machine")
    if "LOWSUPER_MACHINES" in os.environ:
        with open_hosts(["lowsuper"], directory) as (host,):
            yield host
        return
    if not FULL_VMS:
        try:
            container = Container()
        except MissingError as missing:
            give_up(missing)
        yield container
        container.close()
        return
    with open_machine(request.getfixturevalue("disk"), directory, "lowsuper") as machine:
        yield machine


@pytest.fixture(scope="module")
def machine(whole_machine):
    """The shared systemd host, paused between modules. Tests must undo their changes."""
    whole_machine.resume()
    yield whole_machine
    whole_machine.pause()


@pytest.fixture
def boot(images, tmp_path):
    """Yield a function that boots a `Guest`. Guests are killed after the test."""
    guests = []

    def start(script, *arguments, **keywords):
        need(IS_ROOT or keywords.get("early") is None, "root")  # the plan is made in a chroot
        place = tmp_path / f"guest-{len(guests)}"
        try:
            guests.append(Guest(images, place, script, *arguments, **keywords))
        except MissingError as missing:  # this kernel lacks a required module
            pytest.skip(f"needs: {missing}")
        return guests[-1]

    yield start
    for guest in guests:
        guest.close()


@pytest.fixture(scope="session")
def results(images, tmp_path_factory):
    """The results of `SHARED_SCENARIOS`, whose keys must be distinct."""
    files = {f"/scenarios/{name}": HERE / "scenarios" / name for name in SHARED_SCENARIOS}
    script = "import runpy, sys\nfor path in sys.argv[1:]: runpy.run_path(path)\n"
    directory = tmp_path_factory.mktemp("vm")
    deadline = 900  # all scenarios, beside the other tests
    guest = Guest(
        images, directory, script, *files, files=files, append="cgroup_no_v1=all", deadline=deadline
    )
    try:
        return guest.finish()
    finally:
        guest.close()
