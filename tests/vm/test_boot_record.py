"""The boot record, shared between today's root and today's or an earlier release's initramfs.

The roots contain only lowsuper-init, BusyBox and a script as the master. QEMU skips idle time, so
the real timeouts apply. test_appliance_recovery.py repeats the main cases with a whole appliance.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
from builder import write_first_stage
from emulator import ROOTS, disk_options, roots_option
from image import Archive, find_kernel
from machine import ROOT, on_demand
from qemu import MINIMAL, Qemu
from target import PACKAGE

from tests.support.releases import RELEASES, read_release

PREVIOUS = RELEASES["0.3.0"]
MASTER = r"""#!/bin/sh
export PATH=/bin
busybox mount -t proc proc /proc  # needed to run the other applets
mount -t tmpfs run /run
echo "booted $(grep -ao 'root=[ab]' /proc/1/cmdline)"
up() { printf '\1\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0' >&3; }  # LOWSUPER_INIT_ALIVE
extend() { printf '\7\0\0\0\0\0\0\0\0\0\2\0\0\0\0\0' >&3; }  # LOWSUPER_INIT_EXTEND, by 131 s
eval "$script"
sleep 1
kill -PWR 1
"""
FAIL = "exit 1"
CONFIRM = "up; update-root confirm"
INSTALL = "up; echo image | update-root install -"


@pytest.fixture(scope="session")
def old_programs(tmp_path_factory):
    """The directory with the previous release's lowsuper-init."""
    source = read_release(PREVIOUS, tmp_path_factory.mktemp("release") / "source")
    for arguments in (
        ("-S", "csrc", "-B", "build", "-DLOWSUPER_PROGRAM_ONLY=ON"),
        ("--build", "build", "--target", "lowsuper-init"),
    ):
        subprocess.run(("cmake", *arguments), cwd=source, check=True, stdout=subprocess.DEVNULL)
    return source / "build"


class Device:
    """Two identical roots and a boot record."""

    def __init__(
        self, images, directory: Path, first_stage: Path, record: str, *, init=PACKAGE, failures=""
    ):
        self._kernel, self._directory = images.kernel, directory
        write_first_stage(
            SimpleNamespace(compiled=first_stage, modules=find_kernel()[1]), directory
        )
        archive = Archive()
        archive.skeleton()
        archive.copy(init / "lowsuper-init", "sbin/lowsuper-init")
        archive.copy(Path("/bin/busybox"), "bin/busybox")
        archive.link("bin/sh", "busybox")
        archive.copy(ROOT / "vagrant/update-root.sh", "bin/update-root.sh")
        archive.file("bin/update-root", b'#!/bin/sh\n. /bin/update-root.sh "$@"\n', 0o755)
        archive.file("bin/lowsuper", b"#!/bin/sh\n", 0o755)  # every daemon is stable
        archive.file("master", MASTER.encode(), 0o755)
        (tree := directory / "tree").mkdir()
        archive.extract(tree)
        self._record, first, second = (directory / name for name in ROOTS)
        subprocess.run(("/sbin/mke2fs", "-qt", "ext4", "-d", tree, first, "16M"), check=True)
        shutil.copyfile(first, second)
        self._record.write_bytes(f"{record:511}\n{failures}".encode().ljust(4096, b"\0"))

    @property
    def record(self) -> str:
        """The words of the first two sectors, with a semicolon between lines."""
        lines = self._record.read_text()[:1024].replace("\0", "").split("\n")
        return "; ".join(" ".join(line.split()) for line in lines if line.strip())

    def replace_init(self, text: str) -> None:
        """Replace the lowsuper-init of root b with a shell script."""
        (program := self._directory / "program").write_text(f"#!/bin/sh\n{text}\n")
        program.chmod(0o755)
        path = "/usr/sbin/lowsuper-init"  # debugfs does not follow the link /sbin
        for request in (f"rm {path}", f"write {program} {path}"):
            command = ("/sbin/debugfs", "-wR", request, self._directory / ROOTS[2])
            subprocess.run(command, check=True, capture_output=True)

    def boot(self, script: str) -> str:
        """Run a script as the master; return the root, how the boot ended, and the record."""
        directory = self._directory
        line = f'console=ttyS0 quiet panic=-1 no_timer_check {MINIMAL} script="{script}"'
        line += f" -- {roots_option(directory)} --on-crash=reboot /master"
        options = ["-m", "128", "-icount", "shift=3,sleep=off", "-append", line]
        options += ("-kernel", str(self._kernel), "-initrd", str(directory / "initrd"))
        options += (word for name in ROOTS for word in disk_options(directory / name, name))
        qemu = Qemu(directory, options)
        try:
            root = qemu.wait_text("booted root=([ab])")[1]
            end = {"guest-reset": "reboot", "guest-shutdown": "off"}[qemu.wait_off()]
        finally:
            print(qemu.text)  # noqa: T201  # shown if the test fails
            qemu.close()
        return f"{root} {end}: {self.record}"


@pytest.mark.slow
def test_hanging_trial_is_rolled_back(images, tmp_path):
    device = Device(images, tmp_path, PACKAGE, "a b new")
    assert device.boot("sleep 200") == "b reboot: a b tried"
    assert device.boot("sleep 200") == "a off: a b failed"  # other boots have no deadline
    assert "timed out" in (tmp_path / ROOTS[0]).read_text()[1024:]


@on_demand
def test_earlier_initramfs_switches_to_the_other_confirmed_root(images, tmp_path, old_programs):
    device = Device(images, tmp_path, old_programs, "a b new")
    assert device.boot(f"extend; sleep 200; up; sleep 200; {CONFIRM}") == "b off: b; confirmed a"
    assert device.boot(FAIL) == "b reboot: b; confirmed a; b 1"
    assert device.boot(FAIL) == "b reboot: b; confirmed a; b 2"
    assert device.boot(FAIL) == "b reboot: b a new; b 3"
    assert device.boot("sleep 200") == "a off: b a tried; b 3"  # no deadline, no confirmation
    assert device.boot(FAIL) == "b reboot: b a new; b 3"
    assert device.boot(CONFIRM) == "a off: a; b 3"
    assert device.boot(FAIL) == "a reboot: a; b 3"


@on_demand
def test_damaged_lowsuper_init_leads_to_the_other_root(images, tmp_path):
    device = Device(images, tmp_path, PACKAGE, "b\nconfirmed a", failures="b 2")
    device.replace_init("kill -SEGV $$")
    assert device.boot("up") == "a off: b; confirmed a; b 2"
    device.replace_init("[ $$ != 1 ] || echo booted root=b")  # only PID 1 fails
    assert device.boot("up") == "b reboot: b; confirmed a; b 2 starting"
    assert device.boot("up") == "a off: b a tried; b 3"
    assert device.boot("up") == "b reboot: b; confirmed a; b 3 starting"


@on_demand
def test_boot_that_reaches_the_master_does_not_count(images, tmp_path):
    device = Device(images, tmp_path, PACKAGE, "b\nconfirmed a", failures="b 2")
    assert device.boot("reboot -f") == "b reboot: b; confirmed a; b 2"  # like a power cut


@on_demand
def test_only_failed_starts_in_a_row_count(images, tmp_path):
    device = Device(images, tmp_path, PACKAGE, "b\nconfirmed a")
    assert device.boot(FAIL) == "b reboot: b; confirmed a; b 1"
    assert device.boot("kill -TERM 1; exit") == "b reboot: b; confirmed a; b 1"
    assert device.boot("up") == "b off: b; confirmed a"
    for _ in range(3):
        device.boot(FAIL)
    assert device.boot(FAIL) == "a reboot: b a tried; b 3"
    assert device.boot("up") == "b off: b; confirmed a"
    assert device.boot(INSTALL) == "b off: b a new"


@on_demand
def test_earlier_root_runs_with_todays_initramfs_and_record(images, tmp_path, old_programs):
    device = Device(images, tmp_path, PACKAGE, "b\nconfirmed a", init=old_programs)
    assert device.boot(FAIL) == "b reboot: b; confirmed a"
