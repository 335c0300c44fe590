"""Kernel module load order and parsing of device attributes."""

from __future__ import annotations

import errno
import gzip
import lzma
import os
from types import SimpleNamespace

import pytest

from lowsuper.core.base.errors import LowsuperError
from lowsuper.init import kmod
from lowsuper.init.devices import KEY_POWER, has_key
from lowsuper.init.kmod import find_files, load

DEPENDENCIES = """\
kernel/net/virtio_net.ko.xz: kernel/net/net_failover.ko.xz kernel/net/failover.ko.xz
kernel/net/net_failover.ko.xz: kernel/net/failover.ko.xz
kernel/net/failover.ko.xz:
kernel/drivers/i2c-dev.ko:
"""
BUILTIN = "kernel/fs/ext4/ext4.ko\n"


def test_module_dependencies_are_loaded_first_and_once():
    names = ["virtio-net", "nosuch", "failover", "ext4", "i2c_dev"]
    files, missing = find_files(names, DEPENDENCIES, BUILTIN)
    assert files == [
        "kernel/net/failover.ko.xz",
        "kernel/net/net_failover.ko.xz",
        "kernel/net/virtio_net.ko.xz",
        "kernel/drivers/i2c-dev.ko",
    ]
    assert missing == ["nosuch"]


def test_missing_module_is_reported(tmp_path):
    (tmp_path / "modules.dep").write_text("a.ko:\n")
    with pytest.raises(LowsuperError) as caught:
        load(["nosuch", "a"], str(tmp_path))
    assert str(caught.value) == (
        f"nosuch is neither in {tmp_path}/modules.dep nor built in; "
        f"open {tmp_path}/a.ko: No such file or directory"
    )


@pytest.mark.parametrize("refusal", [errno.EINVAL, errno.EOPNOTSUPP])
@pytest.mark.parametrize(("suffix", "compress"), [("xz", lzma.compress), ("gz", gzip.compress)])
def test_module_is_unpacked_if_the_kernel_cannot(monkeypatch, tmp_path, refusal, suffix, compress):
    loaded = []

    def finit_module(fd, _parameters, flags):
        if flags:
            return -refusal
        loaded.append(os.pread(fd, 100, 0))
        return 0

    monkeypatch.setattr(kmod, "lib", SimpleNamespace(lowsuper_finit_module=finit_module))
    (tmp_path / "modules.dep").write_text(f"cut.ko.{suffix}:\na.ko.{suffix}:\n")
    (tmp_path / f"cut.ko.{suffix}").write_bytes(compress(b"module")[:-9])
    (tmp_path / f"a.ko.{suffix}").write_bytes(compress(b"module"))
    with pytest.raises(LowsuperError, match=r"cut\.ko"):
        load(["cut", "a"], str(tmp_path))
    assert loaded == [b"module"]


def test_power_button_is_found_by_its_key():
    assert has_key("10000000000000 0", KEY_POWER)
    assert not has_key("402000000 3803078f800d001 feffffdfffefffff fffffffffffffffe", 255)
    assert has_key("402000000 3803078f800d001 feffffdfffefffff fffffffffffffffe", 1)
    assert not has_key("0", KEY_POWER)
