"""Test a jail on a system whose root is an initramfs. See scenarios/initramfs_jail.py."""

from __future__ import annotations


def test_jail_on_an_initramfs_has_its_own_root_and_changes_no_mount(results):
    assert results["root"] == "rootfs"
    assert results["same_mounts"] is True
    assert sorted(results["seen"])[:3] == ["bin", "dev", "proc"]
    assert "srv" not in results["seen"]
    assert results["host"] == "cell"
    assert results["cell_code"] == 0
    # The confinement adds mounts below /proc and /dev.
    assert {point.split("/")[1] for point in results["points"]} <= {"", "proc", "dev"}


def test_doctor_accepts_a_jail_on_an_initramfs_but_not_the_root_key(results):
    assert not any(results["lacking"].values()), results["lacking"]
    assert "root of a daemon" in results["lacking"]
