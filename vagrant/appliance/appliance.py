"""Build an appliance from a configuration file and run it in QEMU; see appliance.sh.

An appliance is a kernel and an initramfs. The initramfs contains lowsuper-init, Python, lowsuper,
busybox, dropbear, and the configured daemons with their shared libraries.
"""

from __future__ import annotations

import argparse
import contextlib
import grp
import json
import os
import pwd
import re
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path

from image import (
    QEMU,
    SITE,
    Archive,
    BuildError,
    MissingError,
    append_plan,
    compile_python,
    find_kernel,
    list_libraries,
    list_needed,
    plan_early,
    unpack,
)

from lowsuper.config.files import load_config
from lowsuper.config.wording import format_problem
from lowsuper.core.command import find_words
from lowsuper.core.errors import EXIT_CONFIG, ConfigError
from lowsuper.core.model import EARLY

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from lowsuper.core.model import MasterSpec

EXAMPLE = Path(__file__).resolve().parents[2] / "lowsuper/examples/appliance.ini"
CONFIG = "etc/lowsuper/init.ini"
MODULES = ("virtio_pci", "virtio_net", "virtio_blk", "button", "evdev", "i6300esb")
"""Kernel modules for QEMU's devices, included in addition to the configured ones."""

COMMAND_LINE = "console=ttyS0 quiet panic=-1 no_timer_check"
"""The kernel command line. On a busy host, the timer check fails and the boot hangs."""

PACKAGES = {"chronyd": "chrony"}
"""Packages to unpack rather than install, by program. chrony would remove other NTP clients."""

DATA_SIZE = "64M"
ROOTS = ("root.record", "root.a", "root.b")
"""The disks for A/B updates: the boot record and the two root file systems."""

UPDATE = Path(__file__).resolve().parents[1] / "update-root.sh"

ENCODINGS = ("utf_8", "ascii", "latin_1")
PYTHON_ROOTS = (
    *("lowsuper.cli", "lowsuper.network.dhcp", "_cffi_backend"),
    "runpy",  # lowsuper starts some auxiliary processes with python -m
    *(f"encodings.{name}" for name in ENCODINGS),
)
"""The modules that every appliance includes, along with their imports."""

LAUNCHER = f"""#!/usr/bin/python3 -IS
import sys
sys.path.insert(0, {SITE!r})
from lowsuper.cli import main
sys.exit(main())
"""
LEGION_PACKAGES = ("cryptography", "etcd3gw", "requests")
"""Packages that only a legion needs."""

START_TIMEOUT_S = 300.0
STOP_TIMEOUT_S = 120.0


# Building the image.


class Image:
    """The root file system of an appliance under construction."""

    def __init__(self, busybox: Path, *, has_early: bool) -> None:
        """Add the base directories and busybox.

        Args:
            busybox: the path of a statically linked busybox.
            has_early: whether lowsuper-init starts any daemon before the master.
        """
        self.archive, self._has_early = Archive(), has_early
        self.archive.skeleton()
        self._binaries: list[Path] = []
        result = subprocess.run([busybox, "--list"], check=True, capture_output=True, text=True)
        self._applets = set(result.stdout.split())
        self.archive.copy(busybox, "bin/busybox")
        # busybox's versions of these commands work only with its own init.
        power_commands = {"halt", "poweroff", "reboot"}
        for name in sorted(power_commands):
            self.archive.file(f"sbin/{name}", f"#!/bin/sh\nexec lowsuper {name}\n".encode(), 0o755)
        for name in sorted(self._applets - power_commands - {"busybox", "init"}):
            self.archive.link(f"bin/{name}", "busybox")

    def add_python(self, *roots: str, without: Iterable[str] = ()) -> int:
        """Add the interpreter, lowsuper and its dependencies; return their size in bytes.

        Args:
            *roots: modules to include in addition to `PYTHON_ROOTS`.
            without: packages to exclude.
        """
        interpreter = Path(os.path.realpath(sys.executable))
        library = Path(os.path.realpath(os.__file__)).parent
        package = Path(str(find_spec("lowsuper").origin)).parent  # type: ignore[union-attr]
        self._add_binary(interpreter, str(interpreter))
        self.archive.link("usr/bin/python3", str(interpreter))
        size = interpreter.stat().st_size
        # The os module is frozen, but the interpreter locates its library by this file.
        self.archive.file(f"{library}/os.pyc"[1:], compile_python(library / "os.py", "os.py"))
        for name, path in list_needed(*PYTHON_ROOTS, *roots, without=without).items():
            is_standard = path.is_relative_to(library) and "site-packages" not in path.parts
            location = path.relative_to(library) if is_standard else Path(module_path(name, path))
            target = f"{library if is_standard else SITE}/{location}"
            if path.suffix == ".py":
                # A .pyc file outside __pycache__ is imported without its source.
                data = compile_python(path, target)
                self.archive.file(f"{target[1:]}c", data)
                size += len(data)
            else:
                self._add_binary(path, target)
                size += path.stat().st_size
        command = (interpreter, "-I", "-c", "import site; print(site.getsitepackages()[-1])")
        # Auxiliary processes started with -m do not go through the launcher.
        self.archive.file(f"{run_quietly(*command).strip()[1:]}/lowsuper.pth", f"{SITE}\n".encode())
        for program in ("lowsuper-helper", "lowsuper-init"):
            self.archive.copy(package / program, f"{SITE[1:]}/lowsuper/{program}")
        self.archive.copy(package / "ctl/help.json", f"{SITE[1:]}/lowsuper/ctl/help.json")
        self.archive.link("sbin/lowsuper-init", f"{SITE}/lowsuper/lowsuper-init")
        self.archive.link("init", "sbin/lowsuper-init")
        self.archive.file("usr/bin/lowsuper", LAUNCHER.encode(), 0o755)
        return size

    def _add_binary(self, source: Path, target: str) -> None:
        self.archive.binary(source, target[1:])
        self._binaries.append(source)

    def add_program(self, word: str) -> bool:
        """Add a host program or the busybox applet of that name; return False if not found."""
        name = os.path.basename(word)
        if name in self._applets:
            if "/" in word:
                self.archive.link(word[1:], "/bin/busybox")
            return True
        path = shutil.which(word, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
        if path is not None:
            self._add_binary(Path(path), path)
        elif name in PACKAGES:
            try:
                self._add_binary(unpack_program(name, PACKAGES[name]), f"/usr/sbin/{name}")
            except MissingError as error:
                report(f"{name}: not included in the image: {error}")
        return path is not None or name in ("lowsuper", *PACKAGES)

    def add_accounts(self, users: Iterable[str], groups: Iterable[str]) -> None:
        """Copy the named users and groups from the host."""
        lines, members = ["root:x:0:0:root:/root:/bin/sh\n"], {"root": "root:x:0:\n"}
        for name in users:
            with contextlib.suppress(KeyError):  # a numeric ID, or created at run time
                user = pwd.getpwnam(name)
                lines.append(f"{name}:x:{user.pw_uid}:{user.pw_gid}::{user.pw_dir}:/bin/false\n")
                groups = (*groups, grp.getgrgid(user.pw_gid).gr_name)
        for name in groups:
            with contextlib.suppress(KeyError):
                members[name] = f"{name}:x:{grp.getgrnam(name).gr_gid}:\n"
        self.archive.file("etc/passwd", "".join(dict.fromkeys(lines)).encode())
        self.archive.file("etc/group", "".join(members.values()).encode())
        self.archive.file("etc/hosts", b"127.0.0.1 localhost\n::1 localhost\n")

    def finish(self, target: Path) -> int:
        """Write the image as a compressed initramfs; return its uncompressed size."""
        self.write(plain := target.with_suffix(".part"))
        if self._has_early:
            append_plan(plain)
        size = plain.stat().st_size
        command = ("zstd", "--quiet", "--force", "-10", "--rm", str(plain), "-o", str(target))
        subprocess.run(command, check=True)
        return size

    def write(self, target: Path) -> int:
        """Add the shared libraries and write a cpio archive; return its size."""
        for path in sorted(list_libraries(self._binaries)):
            self.archive.binary(path, str(path)[1:])
        self.archive.write(target)
        return target.stat().st_size

    def finish_disk(self, target: Path) -> int:
        """Write the image as an ext4 file system; return its size."""
        size = self.write(plain := target.with_suffix(".part"))
        with tempfile.TemporaryDirectory(dir=target.parent) as tree:
            unpack(plain, Path(tree))
            plain.unlink()
            if self._has_early:
                plan_early(Path(tree))
            target.unlink(missing_ok=True)
            blocks = f"{size * 13 // 10 >> 20}M"
            os.chmod(tree, 0o755)  # noqa: S103  # the image's root directory
            options = ("-q", "-t", "ext4", "-O", "^has_journal", "-m", "0")
            run_quietly("/sbin/mke2fs", *options, "-d", tree, target, blocks)
        return target.stat().st_size


def write_first_stage(target: Path, modules: Path) -> None:
    """Write the initramfs that selects root A or B: lowsuper-init and the disk drivers."""
    archive = Archive()
    archive.directory("dev")
    package = Path(str(find_spec("lowsuper").origin)).parent  # type: ignore[union-attr]
    archive.copy(package / "lowsuper-init", "init")
    names = archive.modules(modules, ["virtio_pci", "virtio_blk"])
    archive.file("modules", "".join(f"{name}\n" for name in names).encode())
    archive.write(target)


def unpack_program(name: str, package: str) -> Path:
    """Extract a Debian package without installing it; return the path of its program."""
    location = Path(sys.prefix) / "appliance-packages" / package
    program = location / "usr/sbin" / name
    if not program.exists():
        with tempfile.TemporaryDirectory(dir=sys.prefix) as work:
            command = ("apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download", package)
            run_quietly(*command, cwd=work)
            (archive,) = Path(work).glob("*.deb")
            location.mkdir(parents=True, exist_ok=True)
            run_quietly("dpkg-deb", "-x", archive, location)
    return program


def module_path(name: str, path: Path) -> str:
    """Return the path of a module relative to its sys.path entry."""
    parts = name.split(".")
    return "/".join((*parts, path.name) if path.stem == "__init__" else (*parts[:-1], path.name))


def list_programs(spec: MasterSpec) -> Iterable[str]:
    """Yield each daemon's program, or every word of a command that only a shell can resolve."""
    for daemon in spec.daemons:
        words = find_words(daemon.command)
        yield from words[:1] or re.findall(r"[^\s;|&()<>\"'$`]+", daemon.command.text)


def list_masters(spec: MasterSpec, added: Iterable[str]) -> Iterator[MasterSpec]:
    """Yield the configurations of nested masters, such as one that runs a jail.

    Args:
        spec: the appliance's configuration.
        added: the --add arguments, each SOURCE or SOURCE:TARGET.
    """
    sources = {}
    for item in added:
        source, _, target = item.partition(":")
        sources[target or os.path.abspath(source)] = source
    for daemon in spec.daemons:
        program, *words = find_words(daemon.command) or ("",)
        if os.path.basename(program) == "lowsuper":
            for word in words:
                if word in sources:
                    yield load_config([sources[word]], {})


def build(arguments: argparse.Namespace) -> None:
    """Build the image and print its size."""
    spec = load_config([str(arguments.config)], {})
    kernel, modules = find_kernel()
    busybox = shutil.which("busybox")
    if busybox is None:
        raise MissingError("busybox not found; run sh vagrant/provision.sh appliance")
    output: Path = arguments.output
    output.mkdir(parents=True, exist_ok=True)
    has_early = any(daemon.start == EARLY for daemon in spec.daemons)
    image = Image(Path(busybox), has_early=has_early)
    for item in arguments.add:
        source, _, target = item.partition(":")
        image.archive.copy(Path(source), (target or os.path.abspath(source)).strip("/"))
    image.archive.file("srv/www/index.html", b"This machine is managed by lowsuper.\n")
    image.archive.file(CONFIG, arguments.config.read_bytes())
    masters = [spec, *list_masters(spec, arguments.add)]
    has_links = any(each.jail and each.jail.links for each in masters)
    has_legions = any(each.legions for each in masters)
    python_bytes = image.add_python(
        *(("lowsuper.network.link_helper",) if has_links else ()),
        *(("lowsuper.legion.agent",) if has_legions else ()),
        without=(
            "yaml",
            *(() if has_legions else LEGION_PACKAGES),
            *(() if has_legions or has_links else ("ssl",)),
        ),
    )
    for program in dict.fromkeys(("dropbear", *list_programs(spec))):
        if not image.add_program(program) and "/" in program:
            report(f"{program}: not found on the host; use --add to include it")
    users = [daemon.user for daemon in spec.daemons if daemon.user]
    groups = [daemon.group for daemon in spec.daemons if daemon.group]
    image.add_accounts(("nobody", *users), groups)
    for mount in spec.machine.mounts if spec.machine else ():
        image.archive.directory(mount.target.strip("/"))  # the root may be read-only
    add_keys(image.archive, output)
    names = (*MODULES, *(spec.machine.modules if spec.machine else ()))
    image.archive.modules(modules, names)
    shutil.copyfile(kernel, output / "kernel")
    for name in ("root", *ROOTS):
        (output / name).unlink(missing_ok=True)
    if arguments.roots:
        image.archive.file("usr/sbin/update-root", UPDATE.read_bytes(), 0o755)
        size = image.finish_disk(output / "root")
        write_first_stage(output / "initrd", modules)
    else:
        size = image.finish(output / "initrd")
    report(f"{output}/kernel: {format_size((output / 'kernel').stat().st_size)}")
    packed = (output / "initrd").stat().st_size
    location = "on each of two disks" if arguments.roots else "in memory"
    report(f"{output}/initrd: {format_size(packed)}, {format_size(size)} {location}", end="")
    report(f", of which Python and lowsuper {format_size(python_bytes)}")


def add_keys(archive: Archive, output: Path) -> None:
    """Authorize a client key for root, creating the key if necessary.

    The host key is generated at boot. Otherwise all copies of the image would share it.
    """
    key = output / "key"
    if not key.exists():
        run_quietly("dropbearkey", "-t", "ed25519", "-f", str(key))
    run_quietly("dropbearconvert", "dropbear", "openssh", str(key), str(output / "key.openssh"))
    archive.directory("etc/dropbear", 0o700)
    archive.directory("root/.ssh", 0o700)
    archive.file("root/.ssh/authorized_keys", f"{read_public_key(key)}\n".encode(), 0o600)


def read_public_key(path: Path) -> str:
    """Return the public key in authorized_keys format."""
    text = run_quietly("dropbearkey", "-y", "-f", str(path))
    match = re.search(r"^ssh-ed25519 \S+", text, re.MULTILINE)
    assert match is not None
    return match[0]


def run_quietly(*command: str | Path, cwd: str | None = None) -> str:
    """Run a program and return its stdout; raise MissingError with its stderr if it fails."""
    result = subprocess.run(command, check=False, capture_output=True, text=True, cwd=cwd)
    if result.returncode:
        raise MissingError(f"{' '.join(map(str, command))}: {result.stderr.strip()}")
    return result.stdout


def format_size(size: int) -> str:
    """Format a size in megabytes."""
    return f"{size / 1e6:.1f} MB"


def report(text: str, end: str = "\n") -> None:
    """Write a message to stderr."""
    sys.stderr.write(text + end)


# Running the image.


def join_command_line(extra: str, *words: str) -> str:
    """Return the kernel command line, with the arguments of lowsuper-init after "--".

    busybox's shell runs its built-in poweroff regardless of PATH, hence --busybox-signals.
    """
    dash = "" if "--" in extra.split() else " --"
    return f"{COMMAND_LINE} {extra}{dash} {' '.join((*words, '--busybox-signals'))}"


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
        self._monitor, qemu_end = socket.socketpair()
        fd = qemu_end.fileno()
        serial = f"file:{self.console}" if is_quiet else "mon:stdio"
        forwards = ",".join(
            f"hostfwd=tcp:127.0.0.1:{host}-:{guest}"
            for host, guest in (("0", "22"), *arguments.port)
        )
        words, disks = [], ["-no-reboot"]
        if (output / "root").exists():
            create_root_disks(output)
            words = ["--roots=/dev/vdb,/dev/vdc,/dev/vdd", "--on-crash=reboot"]
            disks = [
                word
                for name in ROOTS
                for word in ("-drive", f"file={output / name},if=virtio,format=raw")
            ]
        # Tie guest time to instructions, or the watchdog would fire when the host is busy.
        clock = () if arguments.accel == "kvm" else ("-icount", "shift=1")
        command = [
            *("setpriv", "--pdeathsig", "KILL", QEMU, "-nodefaults", "-display", "none"),
            *("-machine", f"q35,accel={arguments.accel}"),
            *("-cpu", "host" if arguments.accel == "kvm" else "max", "-m", str(arguments.memory)),
            *("-kernel", str(output / "kernel"), "-initrd", str(output / "initrd")),
            *("-append", join_command_line(arguments.append, *words), "-serial", serial),
            *("-netdev", f"user,id=net,restrict=on,{forwards}"),
            *("-device", "virtio-net-pci,netdev=net,romfile="),
            *("-chardev", f"socket,id=monitor,fd={fd}", "-mon", "monitor,mode=control"),
            *("-device", "i6300esb", "-watchdog-action", "reset"),
            *("-drive", f"file={arguments.data or output / 'data'},if=virtio,format=raw"),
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

    def power_off(self) -> None:
        """Press the power button and wait for QEMU to exit."""
        self.command("system_powerdown")
        try:
            self.process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise MissingError("timed out waiting for the appliance to power off") from None


def create_root_disks(output: Path) -> None:
    """Create the A/B disks if they are missing, with the built image as root A."""
    record, first, second = (output / name for name in ROOTS)
    if not first.exists():
        shutil.copyfile(output / "root", first)
        for path, size in ((record, 1 << 20), (second, first.stat().st_size)):
            with path.open("wb") as file:
                file.truncate(size)


def create_data_disk(path: Path) -> None:
    """Create the persistent data disk if it is missing."""
    if not path.exists():
        partial = path.with_name(f"{path.name}.part")
        partial.unlink(missing_ok=True)
        run_quietly("/sbin/mke2fs", "-q", "-t", "ext4", partial, DATA_SIZE)
        partial.rename(path)


def run(arguments: argparse.Namespace) -> int:
    """Run the appliance with its console on the terminal, or run one command in it."""
    output: Path = arguments.output
    if not (output / "initrd").exists():
        raise MissingError(f"no image in {output}; run sh vagrant/appliance.sh build")
    create_data_disk(arguments.data or output / "data")
    machine = Machine(output, arguments, is_quiet=bool(arguments.command))
    config = output / "ssh_config"
    # The host key cannot be known in advance. Skipping the check is safe because QEMU owns the
    # port for as long as this file exists.
    config.write_text(
        f"Host appliance\n  HostName 127.0.0.1\n  Port {machine.port}\n  User root\n"
        f"  IdentityFile {output}/key.openssh\n  UserKnownHostsFile /dev/null\n"
        "  StrictHostKeyChecking no\n  LogLevel ERROR\n"
    )
    try:
        if not arguments.command:
            report(f"SSH port: {machine.port}; to log in: sh vagrant/appliance.sh ssh")
            report(f"or: ssh -F {config} appliance")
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
        raise MissingError("the appliance is not running; run sh vagrant/appliance.sh run")
    command = ssh_command(output, arguments.command)
    os.execvp(command[0], command)  # noqa: S606  # no shell is needed


def ssh_command(output: Path, command: Sequence[str]) -> list[str]:
    """Return the SSH command line that runs `command`, or a shell if it is empty."""
    port = re.search(r"Port (\d+)", (output / "ssh_config").read_text())
    assert port is not None
    # -y -y disables the host key check; see `run`.
    client = ["dbclient", "-y", "-y", "-i", str(output / "key"), "-p", port[1], "root@127.0.0.1"]
    return [*client, *command]


def main() -> int:
    """Run the requested subcommand and return the exit status."""
    parser = argparse.ArgumentParser(prog="appliance.sh")
    default = Path(sys.prefix) / "appliance"
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument(
        "--output", type=Path, default=default, help=f"image directory (default: {default})"
    )
    subparsers = parser.add_subparsers(required=True)
    subparser = subparsers.add_parser("build", parents=[common], help="build the image")
    subparser.add_argument("config", type=Path, nargs="?", default=EXAMPLE)
    subparser.add_argument(
        "--roots", action="store_true", help="use two root disks, for A/B updates"
    )
    subparser.add_argument("--add", action="append", default=[], metavar="PATH[:TARGET]")
    subparser.set_defaults(handler=build)
    subparser = subparsers.add_parser(
        "run", parents=[common], help="boot the image, optionally to run one command"
    )
    subparser.add_argument(
        "--accel", choices=("tcg", "kvm"), default="tcg", help="QEMU accelerator (default: tcg)"
    )
    subparser.add_argument("--memory", type=int, default=256, help="memory in MB (default: 256)")
    subparser.add_argument(
        "--port", action="append", default=[], type=parse_port, metavar="HOST:GUEST"
    )
    subparser.add_argument(
        "--data", type=Path, help="data disk, created if missing (default: OUTPUT/data)"
    )
    subparser.add_argument("--append", default="", help="extra kernel parameters")
    subparser.add_argument("--qemu", action="append", default=[], help="extra argument for QEMU")
    subparser.add_argument("command", nargs="*")
    subparser.set_defaults(handler=run)
    subparser = subparsers.add_parser("ssh", parents=[common], help="log in, or run a command")
    subparser.add_argument("command", nargs=argparse.REMAINDER)
    subparser.set_defaults(handler=ssh)
    arguments = parser.parse_args()
    try:
        return arguments.handler(arguments) or 0
    except (MissingError, BuildError) as error:
        report(f"appliance: {error}")
        return 1
    except ConfigError as error:
        report("\n".join(map(format_problem, error.problems)))
        return EXIT_CONFIG


def parse_port(text: str) -> tuple[str, str]:
    """Return the ports of HOST:GUEST."""
    host, colon, guest = text.partition(":")
    if not (colon and host.isdigit() and guest.isdigit()):
        raise argparse.ArgumentTypeError("must be HOST:GUEST, such as 8080:80")
    return host, guest


if __name__ == "__main__":
    sys.exit(main())
