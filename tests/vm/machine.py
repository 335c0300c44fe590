"""Whole Debian 12 machines for tests: systemd, sshd, and lowsuper as provision.sh installs it.

vagrant/machines/disk.sh makes their disk, which all of them start from and none of them changes. A
test talks to a `Host`, and does not see whether that is one of these or one that Vagrant has made.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import shlex
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

import pytest
from image import MissingError, find_kernel, unpack_kernel
from qemu import QUICK, Qemu

ROOT = Path(__file__).resolve().parents[2]

on_demand = pytest.mark.skipif(
    os.environ.get("LOWSUPER_TIER") != "vm", reason="on demand: sh vagrant/machines.sh test"
)
"""Marks what takes minutes; the others are tests of every day."""

PATIENCE = 120.0
"""Seconds that anything may take in a machine that is emulated, on a host that is busy."""


DEBIANS_PYTHON = (3, 11)
UNAVAILABLE = 69  # disk.sh: there is no mirror

LIFE = 3600.0
"""Seconds for which a machine may be up."""


class Disk:
    """The disk, the key and the kernel that machines start from."""

    def __init__(self, directory: Path, *packages: str) -> None:
        """Make them.

        Args:
            directory: where; what is there already is taken.
            *packages: of Debian, that the machines have besides what lowsuper needs.

        Raises:
            MissingError: it cannot be had here.
        """
        image, _ = find_kernel()
        for program in ("mmdebstrap", "ssh", "mke2fs", "qemu-img"):
            if not any(os.access(f"{path}/{program}", os.X_OK) for path in os.get_exec_path()):
                raise MissingError(f"{program}: sh vagrant/provision.sh setup installs it")
        if not (directory / "disk.img").exists():
            self._build(directory, image, packages)
        self.path = directory / "disk.img"
        self.key = directory / "key"
        self.kernel = directory / "kernel"
        self.kernel.write_bytes(unpack_kernel(image))

    def _build(self, directory: Path, kernel: Path, packages: Iterable[str]) -> None:
        if sys.version_info[:2] != DEBIANS_PYTHON:
            raise MissingError("Python 3.11, that of Debian 12, for which wheels are made here")
        command = ["sh", str(ROOT / "vagrant/machines/disk.sh"), str(directory), *packages]
        done = subprocess.run(
            command,
            env={
                **os.environ,
                "LOWSUPER_VM_KERNEL": str(kernel.parents[1]),
                "LOWSUPER_VENV": sys.prefix,
                "PYTHON": sys.executable,
            },
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode == UNAVAILABLE:
            raise MissingError(f"a Debian mirror; {done.stderr[-1000:]}")
        assert done.returncode == 0, done.stderr[-5000:]


class Host:
    """A machine that is reached by ssh, all commands over one connection."""

    def __init__(self, name: str, config: str | Path, directory: Path) -> None:
        """Name it.

        Args:
            name: in the configuration.
            config: a file as `vagrant ssh-config` writes it. Who logs in is root, or may sudo.
            directory: for the connection's socket.
        """
        self.name = name
        self._socket = directory / f"{name}.ssh"
        self._command = ("ssh", "-q", "-F", str(config), "-S", str(self._socket), name)
        self._master: subprocess.Popen | None = None

    def connect(self, timeout: float = 3 * PATIENCE) -> None:
        """Wait until it can be logged into: it may have to boot first."""
        ends = time.monotonic() + timeout
        # It says a word once it has logged in, and none if it cannot.
        says = ("-o", "PermitLocalCommand=yes", "-o", "LocalCommand=echo in")
        command = [*self._command[:-1], "-M", "-N", "-o", "ConnectTimeout=20", *says, self.name]
        while True:
            self.disconnect()
            self._master = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *command],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
            )
            out = self._master.stdout
            ready, _, _ = select.select([out], [], [], max(0.0, ends - time.monotonic()))
            if ready and out.readline():
                return
            assert time.monotonic() < ends, f"{self.name}: no login\n{self.text}"
            time.sleep(0.2)  # nothing tells when it begins to listen

    def disconnect(self) -> None:
        """Give the connection up."""
        if self._master is not None:
            self._master.kill()
            self._master.wait()
            self._master.stdout.close()
            self._master = None
        self._socket.unlink(missing_ok=True)

    @property
    def text(self) -> str:
        """Return what is known of it, for messages."""
        return ""

    def run(self, script: str, *, check: bool = True, timeout: float = PATIENCE) -> str:
        """Run a shell script as root and return all that it writes.

        Raises:
            AssertionError: it failed, unless that is not checked.
        """
        done = subprocess.run(
            [*self._command, f"[ -w / ] || s='sudo -n'; $s sh -euc {shlex.quote(script)} 2>&1"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            timeout=timeout,
            check=False,
        )
        failed = done.returncode and (check or done.returncode == 255)
        assert not failed, f"{self.name}: {script}\n{done.stdout}status {done.returncode}"
        return done.stdout

    def write(self, path: str, text: str) -> None:
        """Write a file."""
        self.run(f"printf %s {shlex.quote(text)} >{shlex.quote(path)}")

    def wait(self, script: str, timeout: float = PATIENCE) -> str:
        """Run a script in the machine until it succeeds; return what it writes then."""
        tries = f"n=0; until out=$({script}); do n=$((n + 1)); [ $n -lt {timeout * 4:.0f} ] || "
        return self.run(f'{tries}{{ echo "never: $out"; exit 1; }}; sleep 0.25; done; echo "$out"')

    def pause(self) -> None:
        """Stop its processors, if that can be done from here: idle ones take time, too."""

    def resume(self) -> None:
        """Let them go on; its clock has stood still meanwhile."""

    def reboot(self) -> None:
        """Reboot it in order, and wait until it is up again."""
        assert self._master is not None
        subprocess.run([*self._command, "sudo systemctl reboot"], check=False, timeout=PATIENCE)
        self._master.wait(PATIENCE)
        self.connect()


class Machine(Host):
    """A machine in QEMU."""

    def __init__(
        self,
        disk: Disk,
        directory: Path,
        name: str = "machine",
        *,
        options: Iterable[str] = (),
        pass_fds: tuple[int, ...] = (),
        append: str = "",
        memory: int = 640,
    ) -> None:
        """Switch it on.

        Args:
            disk: what it starts from; changes go to a temporary file.
            directory: for its files.
            name: its host name.
            options: more arguments for QEMU.
            pass_fds: descriptors that these name.
            append: more words for the kernel's command line.
            memory: in megabytes.
        """
        self._disk = disk
        command_line = (
            f"root=/dev/nvme0n1 rw console=ttyS0 quiet panic=-1 net.ifnames=0 {QUICK} "
            # On a busy host the check takes the timer for broken, and the boot hangs.
            "no_timer_check "
            f"systemd.hostname={name} {append}"
        )
        directory.mkdir(exist_ok=True)
        changes = directory / "changes.qcow2"
        command = ["qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b"]
        subprocess.run([*command, str(disk.path), str(changes)], check=True)
        self._words = [
            *("-m", str(memory), "-kernel", str(disk.kernel), "-append", command_line),
            *("-drive", f"file={changes},format=qcow2,if=none,id=disk,cache=unsafe"),
            *("-device", "nvme,drive=disk,serial=disk"),
            # Its sshd is all that can be reached from here, and it reaches nothing.
            *("-netdev", "user,id=ssh,restrict=on,hostfwd=tcp:127.0.0.1:0-:22"),
            *("-device", "virtio-net-pci,netdev=ssh,romfile="),
            *options,
        ]
        super().__init__(name, directory / "ssh-config", directory)
        self._directory, self._pass_fds = directory, pass_fds
        self._switch_on()

    def _switch_on(self) -> None:
        fds = self._pass_fds
        self.qemu = Qemu(self._directory, self._words, pass_fds=fds, deadline=LIFE)
        (self._directory / "ssh-config").write_text(
            f"Host {self.name}\n  HostName 127.0.0.1\n  Port {self._find_port()}\n  User root\n"
            f"  IdentityFile {self._disk.key}\n  IdentitiesOnly yes\n  StrictHostKeyChecking no\n"
            "  UserKnownHostsFile /dev/null\n  PasswordAuthentication no\n"
        )

    def reboot(self) -> None:
        """Reboot it in order, and wait until it is up again."""
        subprocess.run([*self._command, "systemctl reboot"], check=False, timeout=PATIENCE)
        self.qemu.wait_off()
        self.qemu.close()
        self._switch_on()
        self.connect()

    def pause(self) -> None:
        self.qemu.command("stop")

    def resume(self) -> None:
        self.qemu.command("cont")

    def _find_port(self) -> int:
        text = str(self.qemu.command("human-monitor-command", **{"command-line": "info usernet"}))
        match = re.search(r"HOST_FORWARD\]\s+\d+\s+127\.0\.0\.1\s+(\d+)", text)
        assert match, text
        return int(match[1])

    @property
    def text(self) -> str:
        return self.qemu.text

    def close(self) -> None:
        """Cut its power, if it is on."""
        self.disconnect()
        self.qemu.close()


@contextlib.contextmanager
def open_machine(disk: Disk, directory: Path, name: str = "machine", **keywords):
    """Yield a machine that can be logged into, and cut its power at the end."""
    machine = Machine(disk, directory, name, **keywords)
    try:
        machine.connect()
        yield machine
    finally:
        machine.close()


@contextlib.contextmanager
def open_hosts(names: Iterable[str], directory: Path):
    """Yield machines that Vagrant has made, logged into; skip the test if one is not up.

    LOWSUPER_MACHINES names a file of `vagrant ssh-config` with those that are.
    """
    config = os.environ["LOWSUPER_MACHINES"]
    there = Path(config).read_text()
    with contextlib.ExitStack() as stack:
        hosts = []
        for name in names:
            if f"Host {name}\n" not in there:
                pytest.skip(f"the machine {name} is not up")
            hosts.append(Host(name, config, directory))
            stack.callback(hosts[-1].disconnect)
            hosts[-1].connect()
        yield hosts
