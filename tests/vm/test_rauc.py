"""The example in "Updating with RAUC and U-Boot", on one device from U-Boot to the application."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from conftest import give_up
from image import find_kernel
from machine import ROOT, on_demand

pytestmark = on_demand

EXAMPLE = ("sh", str(ROOT / "vagrant/rauc/example.sh"))
TIMEOUT = 1200.0
STATE = "uname -r; cat /etc/release; grep -o 'rauc.slot=.' /proc/cmdline"


def call(*command, **environ):
    environ = os.environ | {"LOWSUPER_VENV": sys.prefix} | environ
    subprocess.run(command, env=environ, stdin=subprocess.DEVNULL, check=True)


def create_key(directory):
    Path(directory).mkdir(exist_ok=True)
    files = ("-keyout", f"{directory}/key.pem", "-out", f"{directory}/cert.pem")
    call("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=example", *files)


@pytest.fixture
def kernels(images, tmp_path, monkeypatch):
    """Build the disks and bundles in the current directory; return both kernel versions."""
    if not (shutil.which("rauc") and Path("/usr/lib/u-boot/qemu-x86").exists()):
        give_up("RAUC and U-Boot: sh vagrant/provision.sh appliance rauc")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("LOWSUPER_VM_KERNEL", raising=False)  # the test needs both kernels
    call("sh", ROOT / "vagrant/provision.sh", "kernel", tmp_path / "old", "linux-image-cloud-amd64")
    create_key(".")
    for name, text in (("steady", "exec sleep 99999"), ("crashing", "sleep 4; kill -ABRT $$")):
        Path(name).write_text(f"#!/bin/sh\n{text}\n")
        Path(name).chmod(0o755)
    call(*EXAMPLE, "build", "1", "steady", LOWSUPER_VM_KERNEL=str(tmp_path / "old"))
    call(*EXAMPLE, "disks", "1")
    Path("damaged").write_bytes(bytes(4096) + find_kernel()[0].read_bytes()[4096:])
    for arguments in (
        ("2", "steady"),
        ("3", "crashing"),
        ("4", "steady", "--add=damaged:/boot/vmlinuz"),
    ):
        call(*EXAMPLE, "build", *arguments)
        call(*EXAMPLE, "bundle", arguments[0])
    create_key("stranger")
    with contextlib.chdir("stranger"):
        Path("5").mkdir()
        Path("5/root").write_bytes(os.urandom(1 << 16))
        call(*EXAMPLE, "bundle", "5")
    return find_kernel(tmp_path / "old")[1].name, find_kernel()[1].name


class Device:
    def __init__(self, port):
        self._port, self._boots = port, 0

    def run(self, script, file=os.devnull):
        with Path(file).open("rb") as stdin:
            command = (*EXAMPLE, "ssh", self._port, script)
            return subprocess.run(
                command, stdin=stdin, capture_output=True, text=True, timeout=TIMEOUT, check=False
            )

    def install(self, bundle):
        return self.run("cat >/data/update.raucb && rauc install /data/update.raucb", bundle)

    def wait_confirmed(self):
        """Wait until a new boot is confirmed; return the slots that U-Boot tried, and the state."""
        deadline = time.monotonic() + TIMEOUT
        while True:
            console = Path("console").read_text(errors="replace")
            slots = re.findall(r"Booting slot ([AB])", console)[self._boots :]
            if slots and re.search("confirm: .*; done", console.rpartition("Booting slot")[2]):
                self._boots += len(slots)
                return "".join(slots), *self.run(STATE).stdout.split()
            assert time.monotonic() < deadline, console[-6000:]
            time.sleep(1)  # the console is a file


@pytest.fixture
def device(kernels):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = str(probe.getsockname()[1])
    command = ("setpriv", "--pdeathsig", "KILL", *EXAMPLE, "run", port)
    with (
        Path("console").open("wb") as console,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=console) as qemu,
    ):
        yield Device(port)
        qemu.kill()


def test_only_a_signed_and_healthy_release_is_kept(kernels, device):
    old_kernel, new_kernel = kernels
    assert old_kernel != new_kernel
    assert device.wait_confirmed() == ("A", old_kernel, "1", "rauc.slot=A")

    before = device.run("fw_printenv; sha256sum </dev/nvme0n1p2").stdout
    refused = device.install("stranger/5.raucb")
    assert refused.returncode == 1
    assert "signature" in refused.stdout + refused.stderr
    assert device.run("fw_printenv; sha256sum </dev/nvme0n1p2").stdout == before

    for bundle, slots in (("2.raucb", "B"), ("3.raucb", "AB"), ("4.raucb", "AAAB")):
        installed = device.install(bundle)
        assert installed.returncode == 0, installed.stdout + installed.stderr
        device.run("lowsuper reboot")
        assert device.wait_confirmed() == (slots, new_kernel, "2", "rauc.slot=B")
        assert device.run("fw_printenv -n BOOT_B_LEFT CONFIRMED").stdout.split() == ["3", "2"]
