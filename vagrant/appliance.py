"""Makes an appliance of a configuration, and starts it in QEMU: see appliance.sh.

An appliance is a kernel and an initramfs: lowsuper-init, Python and lowsuper, busybox, dropbear,
and the programs that the configuration names, with the libraries that they need.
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

EXAMPLE = Path(__file__).resolve().parent.parent / "lowsuper/examples/appliance.ini"
CONFIG = "etc/lowsuper/init.ini"
MODULES = ("virtio_pci", "virtio_net", "virtio_blk", "button", "evdev", "i6300esb")
"""Of the kernel, besides those that the configuration names: of a machine that QEMU emulates."""

COMMAND_LINE = "console=ttyS0 quiet panic=-1 no_timer_check"
"""Of the kernel. On a busy host the check takes the timer for broken, and the boot hangs."""

PACKAGES = {"chronyd": "chrony"}
"""Debian's packages of programs that need not be installed here: this one ousts other clients."""

DATA_SIZE = "64M"
ROOTS = ("root.record", "root.a", "root.b")
"""Disks of an appliance with two root file systems: which one is good, and these."""

UPDATE = Path(__file__).with_name("update-root.sh")

ENCODINGS = ("utf_8", "ascii", "latin_1")
PYTHON_ROOTS = (
    *("lowsuper.cli", "lowsuper.network.dhcp", "_cffi_backend"),
    "runpy",  # for python -m, as which lowsuper starts some of its processes
    *(f"encodings.{name}" for name in ENCODINGS),
)
"""What of Python is needed, with all that it imports."""

LAUNCHER = f"""#!/usr/bin/python3 -IS
import sys
sys.path.insert(0, {SITE!r})
from lowsuper.cli import main
sys.exit(main())
"""
LEGION_PACKAGES = ("cryptography", "etcd3gw", "requests")
"""What only a legion needs; pyroute2, which makes the links of a jail, and a legion need ssl."""

START_TIMEOUT_S = 300.0
STOP_TIMEOUT_S = 120.0


# What is in it.


class Image:
    """The root file system of an appliance, while it is put together."""

    def __init__(self, busybox: Path, *, has_early: bool) -> None:
        """Begin with what every appliance has.

        Args:
            busybox: the program, linked statically.
            has_early: its lowsuper-init starts some daemons by itself.
        """
        self.archive, self._has_early = Archive(), has_early
        self.archive.skeleton()
        self._binaries: list[Path] = []
        self._busybox = busybox
        done = subprocess.run([busybox, "--list"], check=True, capture_output=True, text=True)
        self._applets = set(done.stdout.split())
        self.archive.copy(busybox, "bin/busybox")
        # Those of busybox are for its own init.
        ends = {"halt", "poweroff", "reboot"}
        for name in sorted(ends):
            self.archive.file(f"sbin/{name}", f"#!/bin/sh\nexec lowsuper {name}\n".encode(), 0o755)
        for name in sorted(self._applets - ends - {"busybox", "init"}):
            self.archive.link(f"bin/{name}", "busybox")

    def add_python(self, *roots: str, without: Iterable[str] = ()) -> int:
        """Add the interpreter, lowsuper and what it needs, compiled; return the size in bytes.

        Args:
            *roots: modules that are needed besides `PYTHON_ROOTS`.
            without: packages of which lowsuper has no use here.
        """
        interpreter = Path(os.path.realpath(sys.executable))
        library = Path(os.path.realpath(os.__file__)).parent
        package = Path(str(find_spec("lowsuper").origin)).parent  # type: ignore[union-attr]
        self._add_binary(interpreter, str(interpreter))
        self.archive.link("usr/bin/python3", str(interpreter))
        size = interpreter.stat().st_size
        # By this file the interpreter finds its library; the module itself is built into it.
        self.archive.file(f"{library}/os.pyc"[1:], compile_python(library / "os.py", "os.py"))
        for name, path in list_needed(*PYTHON_ROOTS, *roots, without=without).items():
            is_standard = path.is_relative_to(library) and "site-packages" not in path.parts
            place = path.relative_to(library) if is_standard else Path(place_of(name, path))
            target = f"{library if is_standard else SITE}/{place}"
            if path.suffix == ".py":
                # Python takes it in place of a source that is not there.
                data = compile_python(path, target)
                self.archive.file(f"{target[1:]}c", data)
                size += len(data)
            else:
                self._add_binary(path, target)
                size += path.stat().st_size
        command = (interpreter, "-I", "-c", "import site; print(site.getsitepackages()[-1])")
        # For the processes of lowsuper that are started with -m.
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
        """Add a program of this machine, or let busybox be it; False: there is none."""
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
                say(f"{name}: the appliance has none: {error}")
        return path is not None or name in ("lowsuper", *PACKAGES)

    def add_accounts(self, users: Iterable[str], groups: Iterable[str]) -> None:
        """Add the users and groups of this machine that have these names."""
        lines, members = ["root:x:0:0:root:/root:/bin/sh\n"], {"root": "root:x:0:\n"}
        for name in users:
            with contextlib.suppress(KeyError):  # a number, or made by the appliance itself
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
        """Add the libraries and write it all, packed; return its size before that."""
        self.write(plain := target.with_suffix(".part"))
        if self._has_early:
            append_plan(plain)
        size = plain.stat().st_size
        command = ("zstd", "--quiet", "--force", "-10", "--rm", str(plain), "-o", str(target))
        subprocess.run(command, check=True)
        return size

    def write(self, target: Path) -> int:
        """Add the libraries and write it all; return its size."""
        for path in sorted(list_libraries(self._binaries)):
            self.archive.binary(path, str(path)[1:])
        self.archive.write(target)
        return target.stat().st_size

    def finish_disk(self, target: Path) -> int:
        """Do the same as a file system for a disk; return its size."""
        size = self.write(plain := target.with_suffix(".part"))
        with tempfile.TemporaryDirectory(dir=target.parent) as tree:
            unpack(plain, Path(tree))
            plain.unlink()
            if self._has_early:
                plan_early(Path(tree))
            target.unlink(missing_ok=True)
            blocks = f"{size * 13 // 10 >> 20}M"
            os.chmod(tree, 0o755)  # noqa: S103  # it becomes the root
            options = ("-q", "-t", "ext4", "-O", "^has_journal", "-m", "0")
            run_quietly("/sbin/mke2fs", *options, "-d", tree, target, blocks)
        return target.stat().st_size


def write_first_stage(target: Path, modules: Path) -> None:
    """Write what chooses between two roots: lowsuper-init, and what it needs to see the disks."""
    archive = Archive()
    archive.directory("dev")
    package = Path(str(find_spec("lowsuper").origin)).parent  # type: ignore[union-attr]
    archive.copy(package / "lowsuper-init", "init")
    names = archive.modules(modules, ["virtio_pci", "virtio_blk"])
    archive.file("modules", "".join(f"{name}\n" for name in names).encode())
    archive.write(target)


def unpack_program(name: str, package: str) -> Path:
    """Return the program of a Debian package that is not installed for it."""
    place = Path(sys.prefix) / "appliance-packages" / package
    program = place / "usr/sbin" / name
    if not program.exists():
        with tempfile.TemporaryDirectory(dir=sys.prefix) as work:
            command = ("apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download", package)
            run_quietly(*command, cwd=work)
            (archive,) = Path(work).glob("*.deb")
            place.mkdir(parents=True, exist_ok=True)
            run_quietly("dpkg-deb", "-x", archive, place)
    return program


def place_of(name: str, path: Path) -> str:
    """Return where a module goes below a directory of modules."""
    parts = name.split(".")
    return "/".join((*parts, path.name) if path.stem == "__init__" else (*parts[:-1], path.name))


def list_programs(spec: MasterSpec) -> Iterable[str]:
    """Yield the programs that a configuration's daemons run, and those that only may be some."""
    for daemon in spec.daemons:
        words = find_words(daemon.command)
        yield from words[:1] or re.findall(r"[^\s;|&()<>\"'$`]+", daemon.command.text)


def list_masters(spec: MasterSpec, added: Iterable[str]) -> Iterator[MasterSpec]:
    """Yield the configurations of daemons that are a lowsuper, such as one with a jail.

    Args:
        spec: of the machine.
        added: SOURCE or SOURCE:TARGET, what else the image gets.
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
    """Make the image, and say how large it is."""
    spec = load_config([str(arguments.config)], {})
    kernel, modules = find_kernel()
    busybox = shutil.which("busybox")
    if busybox is None:
        raise MissingError("busybox: sh vagrant/provision.sh appliance installs it")
    output: Path = arguments.output
    output.mkdir(parents=True, exist_ok=True)
    has_early = any(daemon.start == EARLY for daemon in spec.daemons)
    image = Image(Path(busybox), has_early=has_early)
    for item in arguments.add:
        source, _, target = item.partition(":")
        image.archive.copy(Path(source), (target or os.path.abspath(source)).strip("/"))
    image.archive.file("srv/www/index.html", b"This machine is looked after by lowsuper.\n")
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
            say(f"{program}: there is none here, so the appliance has none: see --add")
    users = [daemon.user for daemon in spec.daemons if daemon.user]
    groups = [daemon.group for daemon in spec.daemons if daemon.group]
    image.add_accounts(("nobody", *users), groups)
    for mount in spec.machine.mounts if spec.machine else ():
        image.archive.directory(mount.target.strip("/"))  # it may be read-only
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
    say(f"{output}/kernel: {show_size((output / 'kernel').stat().st_size)}")
    packed = (output / "initrd").stat().st_size
    place = "on each of two disks" if arguments.roots else "in memory"
    say(f"{output}/initrd: {show_size(packed)}, {show_size(size)} {place}", end="")
    say(f", of which Python and lowsuper {show_size(python_bytes)}")


def add_keys(archive: Archive, output: Path) -> None:
    """Let the owner of a key in, which is made if it is not there yet; the machine makes its own.

    A host key in the image would be that of every machine that starts from it.
    """
    key = output / "key"
    if not key.exists():
        run_quietly("dropbearkey", "-t", "ed25519", "-f", str(key))
    run_quietly("dropbearconvert", "dropbear", "openssh", str(key), str(output / "key.openssh"))
    archive.directory("etc/dropbear", 0o700)
    archive.directory("root/.ssh", 0o700)
    archive.file("root/.ssh/authorized_keys", f"{read_public_key(key)}\n".encode(), 0o600)


def read_public_key(path: Path) -> str:
    """Return the type and the text of a key."""
    text = run_quietly("dropbearkey", "-y", "-f", str(path))
    match = re.search(r"^ssh-ed25519 \S+", text, re.MULTILINE)
    assert match is not None
    return match[0]


def run_quietly(*command: str | Path, cwd: str | None = None) -> str:
    """Run a program; return what it said, or fail with it."""
    done = subprocess.run(command, check=False, capture_output=True, text=True, cwd=cwd)
    if done.returncode:
        raise MissingError(f"{' '.join(map(str, command))}: {done.stderr.strip()}")
    return done.stdout


def show_size(size: int) -> str:
    """Return a size for people."""
    return f"{size / 1e6:.1f} MB"


def say(text: str, end: str = "\n") -> None:
    """Tell the operator something."""
    sys.stderr.write(text + end)


# The running machine.


def join_command_line(more: str, *words: str) -> str:
    """Return the kernel's command line, with what is for lowsuper-init behind a --.

    busybox's shell runs its own poweroff, whatever the PATH has, and that sends busybox's signals.
    """
    dash = "" if "--" in more.split() else " --"
    return f"{COMMAND_LINE} {more}{dash} {' '.join((*words, '--busybox-signals'))}"


class Machine:
    """A virtual machine that runs an appliance. It ends with this process."""

    def __init__(self, output: Path, arguments: argparse.Namespace, *, is_quiet: bool) -> None:
        """Start it.

        Args:
            output: where the image is.
            arguments: of the command line.
            is_quiet: its console goes to a file, not here.
        """
        self.console = output / "console"
        self._monitor, theirs = socket.socketpair()
        fd = theirs.fileno()
        serial = f"file:{self.console}" if is_quiet else "mon:stdio"
        forwards = ",".join(
            f"hostfwd=tcp:127.0.0.1:{host}-:{guest}"
            for host, guest in (("0", "22"), *arguments.port)
        )
        words, disks = [], ["-no-reboot"]
        if (output / "root").exists():
            make_roots(output)
            words = ["--roots=/dev/vdb,/dev/vdc,/dev/vdd", "--on-crash=reboot"]
            disks = [
                word
                for name in ROOTS
                for word in ("-drive", f"file={output / name},if=virtio,format=raw")
            ]
        # Emulated, it would be reset by its watchdog when this machine is too busy to let it run.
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
        theirs.close()
        self._qmp = self._monitor.makefile("rwb")
        self._qmp.readline()
        self.command("qmp_capabilities")
        network = str(self.command("human-monitor-command", **{"command-line": "info usernet"}))
        match = re.search(r"TCP\[HOST_FORWARD\]\s+\d+\s+127\.0\.0\.1\s+(\d+)\s+\S+\s+22\s", network)
        assert match is not None, network
        self.port = int(match[1])

    def command(self, name: str, **arguments: object) -> object:
        """Give QEMU a command and return its answer: see the QMP reference."""
        self._qmp.write(json.dumps({"execute": name, "arguments": arguments}).encode() + b"\n")
        self._qmp.flush()
        while line := self._qmp.readline():
            answer = json.loads(line)
            if "error" in answer:
                raise MissingError(f"QEMU: {name}: {answer['error']['desc']}")
            if "return" in answer:
                return answer["return"]
        raise MissingError("QEMU has ended: see above")

    def wait_ssh(self) -> None:
        """Wait until its sshd says who it is."""
        ends = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < ends and self.process.poll() is None:
            # QEMU itself accepts every connection, and closes it where nobody listens behind it.
            with (
                contextlib.suppress(OSError),
                socket.create_connection(("127.0.0.1", self.port), timeout=10) as connection,
            ):
                if connection.recv(4) == b"SSH-":
                    return
            select.select([], [], [], 0.2)
        raise MissingError(f"the appliance does not answer; {self.console} says why")

    def power_off(self) -> None:
        """Press the power button, and wait until it is off."""
        self.command("system_powerdown")
        try:
            self.process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise MissingError("the appliance does not heed its power button") from None


def make_roots(output: Path) -> None:
    """Make the disks of two root file systems, unless there are: the first is what was built."""
    record, first, second = (output / name for name in ROOTS)
    if not first.exists():
        shutil.copyfile(output / "root", first)
        for path, size in ((record, 1 << 20), (second, first.stat().st_size)):
            with path.open("wb") as file:
                file.truncate(size)


def make_disk(path: Path) -> None:
    """Make the disk that keeps what is to outlast a reboot, if there is none."""
    if not path.exists():
        partial = path.with_name(f"{path.name}.part")
        partial.unlink(missing_ok=True)
        run_quietly("/sbin/mke2fs", "-q", "-t", "ext4", partial, DATA_SIZE)
        partial.rename(path)


def run(arguments: argparse.Namespace) -> int:
    """Start the appliance with its console here, or run one command in it."""
    output: Path = arguments.output
    if not (output / "initrd").exists():
        raise MissingError(f"an appliance in {output}: sh vagrant/appliance.sh build makes one")
    make_disk(arguments.data or output / "data")
    machine = Machine(output, arguments, is_quiet=bool(arguments.command))
    config = output / "ssh_config"
    # Each start has another host key. Who listens at the port is known nevertheless: QEMU has it,
    # and this file is gone when it has not any more.
    config.write_text(
        f"Host appliance\n  HostName 127.0.0.1\n  Port {machine.port}\n  User root\n"
        f"  IdentityFile {output}/key.openssh\n  UserKnownHostsFile /dev/null\n"
        "  StrictHostKeyChecking no\n  LogLevel ERROR\n"
    )
    try:
        if not arguments.command:
            say(
                f"port {machine.port} is its sshd; in another terminal: sh vagrant/appliance.sh ssh"
            )
            say(f"or: ssh -F {config} appliance")
            say("Ctrl-A X ends QEMU; poweroff, in it, the machine")
            return machine.process.wait()
        machine.wait_ssh()
        status = subprocess.run(ssh_command(output, arguments.command), check=False).returncode
        machine.power_off()
        return status
    finally:
        config.unlink(missing_ok=True)


def ssh(arguments: argparse.Namespace) -> int:
    """Log into the appliance that runs, or run a command there."""
    output: Path = arguments.output
    if not (output / "ssh_config").exists():
        raise MissingError("an appliance that runs: sh vagrant/appliance.sh run starts one")
    command = ssh_command(output, arguments.command)
    os.execvp(command[0], command)  # noqa: S606  # no shell is meant


def ssh_command(output: Path, command: Sequence[str]) -> list[str]:
    """Return what runs a command in the appliance, or a shell."""
    port = re.search(r"Port (\d+)", (output / "ssh_config").read_text())
    assert port is not None
    # -y twice: any host key will do, see `run`.
    client = ["dbclient", "-y", "-y", "-i", str(output / "key"), "-p", port[1], "root@127.0.0.1"]
    return [*client, *command]


def main() -> int:
    """Do what the command line says; return the exit status."""
    parser = argparse.ArgumentParser(prog="appliance.sh")
    default = Path(sys.prefix) / "appliance"
    every = argparse.ArgumentParser(add_help=False)
    every.add_argument(
        "--output", type=Path, default=default, help=f"the image's place ({default})"
    )
    verbs = parser.add_subparsers(required=True)
    verb = verbs.add_parser("build", parents=[every], help="make the image")
    verb.add_argument("config", type=Path, nargs="?", default=EXAMPLE)
    verb.add_argument(
        "--roots", action="store_true", help="on disks, of which an update replaces the unused one"
    )
    verb.add_argument("--add", action="append", default=[], metavar="PATH[:TARGET]")
    verb.set_defaults(do=build)
    verb = verbs.add_parser(
        "run", parents=[every], help="start it, for one command if there is one"
    )
    verb.add_argument("--accel", choices=("tcg", "kvm"), default="tcg", help="kvm: hardware's help")
    verb.add_argument("--memory", type=int, default=256, help="in MB (256)")
    verb.add_argument("--port", action="append", default=[], type=parse_port, metavar="HOST:GUEST")
    verb.add_argument("--data", type=Path, help="its disk, made if it is missing (data)")
    verb.add_argument("--append", default="", help="more of the kernel's command line")
    verb.add_argument("--qemu", action="append", default=[], help="one more argument for QEMU")
    verb.add_argument("command", nargs="*")
    verb.set_defaults(do=run)
    verb = verbs.add_parser("ssh", parents=[every], help="log into it, or run a command there")
    verb.add_argument("command", nargs=argparse.REMAINDER)
    verb.set_defaults(do=ssh)
    arguments = parser.parse_args()
    try:
        return arguments.do(arguments) or 0
    except (MissingError, BuildError) as error:
        say(f"appliance: {error}")
        return 1
    except ConfigError as error:
        say("\n".join(map(format_problem, error.problems)))
        return EXIT_CONFIG


def parse_port(text: str) -> tuple[str, str]:
    """Return the ports of HOST:GUEST."""
    host, colon, guest = text.partition(":")
    if not (colon and host.isdigit() and guest.isdigit()):
        raise argparse.ArgumentTypeError("is not HOST:GUEST, such as 8080:80")
    return host, guest


if __name__ == "__main__":
    sys.exit(main())
