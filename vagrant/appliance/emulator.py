"""Run an appliance in QEMU and connect to it."""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
lazy import argparse

from image import MissingError, report, run_quietly
from target import ARCHITECTURES, HOST
lazy from target import Architecture

COMMAND_LINE = "quiet panic=-1 no_timer_check"
"""The kernel command line. On a busy host, the timer check fails and the boot hangs."""

SCRIPT = Path(__file__).resolve().parents[1] / "appliance.sh"
DATA_SIZE = "64M"
ROOTS = ("root.record", "root.a", "root.b")
"""The disks for A/B updates: the boot record and the two root file systems."""

BY_SERIAL = "/dev/disk/by-id/virtio-"
NO_DISK = Path(os.devnull)

ROOT_GROWTH = 4
"""The size of each (sparse) root disk as a multiple of the first image, to fit larger updates."""

START_TIMEOUT_S = 600.0
STOP_TIMEOUT_S = 120.0
DISK_MODE = 0o600  # read access to an image or a disk reveals every file in it


def read_architecture(output: Path) -> Architecture:
    """Return the architecture of an image. Images from earlier releases do not record it."""
    path = output / "architecture"
    return ARCHITECTURES[path.read_text().strip()] if path.exists() else HOST


def join_command_line(extra: str, *words: str) -> str:
    """Return the kernel command line, with the arguments of lowsuper-init after "--".

    busybox's shell runs its built-in poweroff regardless of PATH, hence --busybox-signals.
    """
    dash = "" if "--" in extra.split() else " --"
    return f"{COMMAND_LINE} {extra}{dash} {' '.join((*words, '--busybox-signals'))}"


def roots_option(output: Path) -> str:
    """Return the --roots option, with serial numbers if the image's lowsuper-init supports them."""
    if BY_SERIAL.encode() not in (output / "initrd").read_bytes():
        return "--roots=/dev/vdb,/dev/vdc,/dev/vdd"
    return "--roots=" + ",".join(BY_SERIAL + name for name in ROOTS)


def escape_path(path: Path) -> str:
    """Return a path as the value of a QEMU option, in which a comma is a separator."""
    return str(path).replace(",", ",,")


def disk_options(path: Path, serial: str) -> tuple[str, ...]:
    """Return the QEMU options for a virtio disk with a serial number."""
    return (
        *("-drive", f"file={escape_path(path)},if=none,format=raw,id=disk.{serial}"),
        *("-device", f"virtio-blk-pci,drive=disk.{serial},serial={serial}"),
    )


class Machine:
    """A virtual machine that runs an appliance. It is killed when this process exits."""

    def __init__(self, output: Path, arguments: argparse.Namespace, *, is_quiet: bool) -> None:
        """Start QEMU.

        Args:
            output: the image directory.
            arguments: the parsed command line.
            is_quiet: write the console to a file instead of the terminal.
        """
        self.console = output / "console"
        architecture = read_architecture(output)
        qemu = f"qemu-system-{architecture.processor}"
        if shutil.which(qemu) is None:
            advice = f"run sh vagrant/provision.sh appliance {architecture.name}"
            raise MissingError(f"{qemu} not found; {advice}")
        cpu = "host" if arguments.accel == "kvm" else architecture.cpu
        parameters = f"console={architecture.console} {arguments.append}"
        self._monitor, qemu_end = socket.socketpair()
        fd = qemu_end.fileno()
        serial = f"file:{self.console}" if is_quiet else "mon:stdio"
        forwards = ",".join(
            f"hostfwd=tcp:127.0.0.1:{host}-:{guest}"
            for host, guest in (("0", "22"), *arguments.port)
        )
        data = arguments.data or output / "data"
        data_disks = [] if data == NO_DISK else [data]
        if (output / "root").exists():
            create_root_disks(output)
            words = [roots_option(output), "--on-crash=reboot"]
            disks = [word for path in data_disks for word in disk_options(path, "data")]
            disks += [word for name in ROOTS for word in disk_options(output / name, name)]
        else:
            words, disks = [], ["-no-reboot"]
            for path in data_disks:
                disks += ("-drive", f"file={escape_path(path)},if=virtio,format=raw")
        # Tie guest time to instructions, or the watchdog would fire when the host is busy.
        clock = () if arguments.accel == "kvm" else ("-icount", "shift=1")
        command = [
            *("setpriv", "--pdeathsig", "KILL", qemu, "-nodefaults", "-display", "none"),
            *("-machine", f"{architecture.board},accel={arguments.accel}"),
            *("-cpu", cpu, "-m", str(arguments.memory)),
            *("-kernel", str(output / "kernel"), "-initrd", str(output / "initrd")),
            *("-append", join_command_line(parameters, *words), "-serial", serial),
            *("-netdev", f"user,id=net,restrict=on,{forwards}"),
            *("-device", "virtio-net-pci,netdev=net,romfile="),
            *("-chardev", f"socket,id=monitor,fd={fd}", "-mon", "monitor,mode=control"),
            *("-device", "i6300esb", "-watchdog-action", "reset"),
            *disks,
            *clock,
            *arguments.qemu,
        ]
        self.process = subprocess.Popen(command, pass_fds=[fd])
        qemu_end.close()
        self._qmp = self._monitor.makefile("rwb")
        self._qmp.readline()
        self.command("qmp_capabilities")
        network = str(self.command("human-monitor-command", **{"command-line": "info usernet"}))
        match = re.search(r"TCP\[HOST_FORWARD\]\s+\d+\s+127\.0\.0\.1\s+(\d+)\s+\S+\s+22\s", network)
        assert match is not None, network
        self.port = int(match[1])

    def command(self, name: str, **arguments: object) -> object:
        """Send a QMP command to QEMU and return the result."""
        self._qmp.write(json.dumps({"execute": name, "arguments": arguments}).encode() + b"\n")
        self._qmp.flush()
        while line := self._qmp.readline():
            response = json.loads(line)
            if "error" in response:
                raise MissingError(f"QEMU: {name}: {response['error']['desc']}")
            if "return" in response:
                return response["return"]
        raise MissingError("QEMU exited; see its output above")

    def wait_ssh(self) -> None:
        """Wait for the banner of the guest's SSH server."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline and self.process.poll() is None:
            # QEMU accepts every connection, then closes it if the guest is not listening.
            with (
                contextlib.suppress(OSError),
                socket.create_connection(("127.0.0.1", self.port), timeout=10) as connection,
            ):
                if connection.recv(4) == b"SSH-":
                    return
            select.select([], [], [], 0.2)
        raise MissingError(f"cannot reach the appliance's SSH server; see {self.console}")

    def kill(self) -> None:
        """Cut the power."""
        self.process.kill()
        self.process.wait()
        self._qmp.close()
        self._monitor.close()

    def power_off(self) -> None:
        """Press the power button and wait for QEMU to exit."""
        # To do this by hand in a background run, create the FIFOs monitor.in and monitor.out, pass
        # `--qemu=-monitor --qemu=pipe:monitor`, and write this command to monitor.in.
        self.command("system_powerdown")
        try:
            self.process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise MissingError(
                "timed out waiting for the appliance to power off; its power button needs the "
                "modules evdev and button (on ARM, gpio_keys)"
            ) from None


def create_root_disks(output: Path) -> None:
    """Create the A/B disks if they are missing, with the built image as root A."""
    record, first, second = (output / name for name in ROOTS)
    if not first.exists():
        for path in (first, second):
            path.touch(DISK_MODE)
        shutil.copyfile(output / "root", first)
        size = first.stat().st_size * ROOT_GROWTH
        os.truncate(first, size)
        for path, length in ((record, 1 << 20), (second, size)):
            with path.open("wb") as file:
                file.truncate(length)


def create_data_disk(path: Path) -> None:
    """Create the persistent data disk if it is missing."""
    if not path.exists():
        partial = path.with_name(f"{path.name}.part")
        partial.unlink(missing_ok=True)
        partial.touch(DISK_MODE)
        run_quietly("/sbin/mke2fs", "-q", "-t", "ext4", partial, DATA_SIZE)
        partial.rename(path)


def format_command(subcommand: str, output: Path) -> str:
    """Return an appliance.sh command line for this image that works in any directory."""
    return shlex.join(("sh", str(SCRIPT), subcommand, "--output", str(output.absolute())))


def run(arguments: argparse.Namespace) -> int:
    """Run the appliance with its console on the terminal, or run one command in it."""
    output: Path = arguments.output
    if not (output / "initrd").exists():
        build = format_command("build", output)
        raise MissingError(f"no image in {output}; select one with --output, or run {build}")
    create_data_disk(arguments.data or output / "data")
    machine = Machine(output, arguments, is_quiet=bool(arguments.command))
    config = output / "ssh_config"
    for number in (signal.SIGTERM, signal.SIGHUP):  # exit through `finally`, except under nohup
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, lambda received, _: sys.exit(128 + received))
    # The host key cannot be known in advance. Skipping the check is safe because QEMU owns the
    # port for as long as this file exists.
    text = (
        f"Host appliance\n  HostName 127.0.0.1\n  Port {machine.port}\n  User root\n"
        f'  IdentityFile "{output.absolute()}/key.openssh"\n  UserKnownHostsFile /dev/null\n'
        "  StrictHostKeyChecking no\n  LogLevel ERROR\n"
    )
    try:
        config.write_text(text)
        if not arguments.command:
            report(f"SSH port: {machine.port}; to log in: {format_command('ssh', output)}")
            report(f"or, with OpenSSH: ssh -F {shlex.quote(str(config.absolute()))} appliance")
            report("to exit, run poweroff in the appliance or press Ctrl-A X")
            return machine.process.wait()
        machine.wait_ssh()
        status = subprocess.run(ssh_command(output, arguments.command), check=False).returncode
        machine.power_off()
        return status
    finally:
        config.unlink(missing_ok=True)


def ssh(arguments: argparse.Namespace) -> int:
    """Log in to the running appliance, or run a command in it."""
    output: Path = arguments.output
    if not (output / "ssh_config").exists():
        raise MissingError(
            f"the appliance in {output} is not running or is still starting; "
            f"to start it, run {format_command('run', output)}"
        )
    command = ssh_command(output, arguments.command)
    os.execvp(command[0], command)  # noqa: S606  # no shell is needed


def ssh_command(output: Path, command: Sequence[str]) -> list[str]:
    """Return the SSH command line that runs `command`, or a shell if it is empty."""
    port = re.search(r"Port (\d+)", (output / "ssh_config").read_text())
    assert port is not None
    # -y -y disables the host key check; see `run`.
    client = ["dbclient", "-y", "-y", "-i", str(output / "key"), "-p", port[1], "root@127.0.0.1"]
    return [*client, *command]
