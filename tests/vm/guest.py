"""Small virtual machines for tests: a Debian kernel, Python, lowsuper, and what a test adds.

The root file system is an initramfs that is put together from the interpreter and the packages that
the tests themselves run with: vagrant/appliance/image.py does that, and finds the kernel. A guest
has no network. `machine.py` has whole Debian systems.

`boot` in conftest.py runs a script in a guest. The script tells results as JSON lines over a
virtio-serial port (`inside.py`), and they alone count: QEMU's exit status is 0 whatever happens.
"""

from __future__ import annotations

import hashlib
import json
import os
import select
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping
from importlib.util import find_spec
from pathlib import Path

from image import (
    SITE,
    Archive,
    MissingError,
    append_plan,
    find_kernel,
    list_libraries,
    unpack,
    unpack_kernel,
)
from once import make_once
from qemu import QUICK, Qemu

HERE = Path(__file__).resolve().parent

SCALE = 10.0
"""How much longer things may take in an emulated guest; scripts find it in `inside.SCALE`."""

CLOCK = ("-icount", "shift=1")
"""For `options`: a busy guest's time is a number of instructions, 2 ns each, so that its watchdog
does not run out because this machine has other things to do."""

Content = str | bytes | Path
"""A file of the guest: a text, bytes, or a file or whole directory of this machine."""


# The root file system.

_WORDS_LEFT_OUT = """
test tests idlelib tkinter lib2to3 pydoc_data ensurepip turtledemo turtle.py distutils sqlite3 dbm
curses wsgiref xmlrpc venv site-packages __pycache__ pydoc.py doctest.py LICENSE.txt Makefile
"""
LARGE = 1 << 20  # of files in which symbols are worth being left out: each boot unpacks them
_LEFT_OUT = frozenset(_WORDS_LEFT_OUT.split())
_LEFT_OUT_BEGINNINGS = (
    "config-",
    "_test",
    "xx",
    "_tkinter",
    "_sqlite3",
    "_codecs_",
    "_curses",
    "nis.",
    "audioop.",
    "readline.",
    "_xx",
    "_dbm",
    "_gdbm",
)


def list_base() -> dict[str, Path]:
    """Return the files that every guest has: their names in it, and where they are here."""
    found: dict[str, Path] = {}
    interpreter = Path(os.path.realpath(sys.executable))
    library = Path(os.path.dirname(os.path.realpath(os.__file__)))
    found[str(interpreter)[1:]] = interpreter
    for path in list_python(library):
        found[str(path)[1:]] = path
    package = Path(find_spec("lowsuper").submodule_search_locations[0])
    for path in list_python(package):
        found[f"{SITE[1:]}/lowsuper/{path.relative_to(package)}"] = path
    for name in ("_cffi_backend", "prctl", "_prctl"):
        path = Path(find_spec(name).origin)
        found[f"{SITE[1:]}/{path.name}"] = path
    for name in ("cronsim", "pyroute2"):
        directory = Path(find_spec(name).submodule_search_locations[0])
        for path in list_python(directory):
            found[f"{SITE[1:]}/{name}/{path.relative_to(directory)}"] = path
    found[f"{SITE[1:]}/inside.py"] = HERE / "inside.py"
    found["init"] = HERE / "init.py"
    busybox = shutil.which("busybox")
    if busybox is None:
        raise MissingError("busybox-static: sh vagrant/provision.sh setup installs it")
    found["bin/busybox"] = Path(busybox)
    binaries = [path for path in found.values() if ".so" in path.name or path == interpreter]
    for path in list_libraries(binaries):
        found.setdefault(str(path)[1:], path)
    return found


def list_python(directory: Path) -> Iterable[Path]:
    """Yield the files of a package or library that guests get."""
    for entry in sorted(directory.iterdir()):
        if entry.name in _LEFT_OUT or entry.name.startswith(_LEFT_OUT_BEGINNINGS):
            continue
        if entry.is_dir():
            yield from list_python(entry)
        elif entry.suffix in (".py", ".so", ".ini", ".typed", "") or ".so." in entry.name:
            yield entry


def build_base(cache: Path) -> Path:
    """Return the archive with what every guest has; made once for all that share `cache`."""
    files = list_base()
    digest = hashlib.sha256()
    for name, path in sorted(files.items()):
        status = path.stat()
        digest.update(f"{name} {path} {status.st_size} {status.st_mtime_ns}\n".encode())
    made = cache / f"base-{digest.hexdigest()[:24]}.cpio"
    return make_once(made, lambda path: write_base(files, path))


def write_base(files: Mapping[str, Path], target: Path) -> None:
    archive = Archive()
    archive.skeleton()
    for name, path in files.items():
        if name == "init":
            archive.file(name, path.read_bytes(), 0o755)
        elif path.suffix == ".py":
            archive.python(path, name)
        elif path.stat().st_size > LARGE:
            archive.binary(path, name)
        else:
            archive.copy(path, name)
    archive.link("usr/bin/python3", os.path.realpath(sys.executable))
    words = "sh mount umount swapon insmod sleep ls cat ps reboot dmesg"
    for word in words.split():
        archive.link(f"usr/bin/{word}", "/bin/busybox")
    archive.file("etc/passwd", b"root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n")
    archive.file("etc/group", b"root:x:0:\nnogroup:x:65534:\n")
    program = f"""#!/usr/bin/python3 -IS
import sys
sys.path.insert(0, {SITE!r})
from lowsuper.cli import main
sys.exit(main())
"""
    archive.file("usr/bin/lowsuper", program.encode(), 0o755)
    archive.write(target)


# The machine.

PORT_MODULES = ("virtio_pci", "virtio_console")
"""Of the port for results; newer kernels have them built in."""


class Images:
    """Kernel and root file system, prepared once for all guests of a test run."""

    def __init__(self, cache: Path) -> None:
        """Make what is not there yet.

        Args:
            cache: a directory for it that test processes may share.

        Raises:
            MissingError: guests cannot be run here.
        """
        image, self._modules = find_kernel()
        cache.mkdir(exist_ok=True)
        self.kernel = make_once(
            cache / "kernel", lambda path: path.write_bytes(unpack_kernel(image))
        )
        self.base = build_base(cache)

    def write(self, target: Path, files: Mapping[str, Content], modules: Iterable[str]) -> None:
        """Write an initramfs: the base, these files, and these modules, which init loads."""
        archive = Archive()
        load = archive.modules(self._modules, (*PORT_MODULES, *modules))
        archive.file("usr/lib/modules/load", "".join(f"{path}\n" for path in load).encode())
        for name, content in files.items():
            place = name.strip("/")
            if isinstance(content, Path):
                archive.copy(content, place)
            else:
                data = content.encode() if isinstance(content, str) else content
                archive.file(place, data, 0o755 if data.startswith(b"#!") else 0o644)
        archive.write(target)
        with self.base.open("rb") as base, target.open("rb+") as out:
            added = out.read()
            out.seek(0)
            shutil.copyfileobj(base, out, 1 << 20)
            out.write(added)


def append_files(initrd: Path, files: Mapping[str, Content]) -> None:
    """Let files of an initramfs be others."""
    archive = Archive()
    for name, content in files.items():
        assert isinstance(content, str)
        archive.file(name.strip("/"), content.encode())
    archive.write(more := initrd.with_suffix(".more"))
    with initrd.open("ab") as file:
        file.write(more.read_bytes())


def write_disk(initrd: Path, base: Path, target: Path, size: str = "160M") -> None:
    """Write a disk with the files of an initramfs that begins with `base`: one ext4 file system."""
    tree = target.with_suffix(".tree")
    tree.mkdir()
    unpack(initrd, tree, base.stat().st_size)
    command = ("mke2fs", "-q", "-t", "ext4", "-d", tree, target, size)
    subprocess.run(command, check=True, capture_output=True)
    shutil.rmtree(tree)


class Guest(Qemu):
    """A running virtual machine. Its script tells results; `wait` and `finish` collect them."""

    def __init__(
        self,
        images: Images,
        directory: Path,
        script: str,
        *arguments: str,
        files: Mapping[str, Content] | None = None,
        modules: Iterable[str] = (),
        append: str = "",
        init: str = "/init",
        disk: Path | None = None,
        early: Mapping[str, Content] | None = None,
        hears: bool = True,
        memory: int = 320,
        cpus: int = 1,
        options: Iterable[str] = (),
        pass_fds: tuple[int, ...] = (),
        deadline: float = 300.0,
    ) -> None:
        """Boot it.

        Args:
            images: kernel and base.
            directory: for its files; the console's output is `console` in it.
            script: name of a file in scenarios/, or the text of a Python program, which runs in
                the guest as a child of init, with the arguments.
            *arguments: of the script; also of another `init`, as the kernel hands them over.
            files: more files of the guest, by their names in it.
            modules: of the kernel, that init loads before the script.
            append: more words for the kernel's command line.
            init: what is pid 1; another one than ours has to do everything itself.
            disk: it has this one, and its root is there; it is made if it is missing.
            early: its lowsuper-init has a plan of what to start early; these files were written
                after that was made.
            hears: somebody takes what its console says; else the console blocks after 64 kB.
            memory: in megabytes; the unpacked root takes about 90 of them.
            cpus: how many it has.
            options: more arguments for QEMU.
            pass_fds: descriptors that these options name.
            deadline: seconds after which it is killed, whatever it does.
        """
        self.results: list[dict] = []
        self._partial = b""
        directory.mkdir(exist_ok=True)
        source = HERE / "scenarios" / script if "\n" not in script else None
        text = source.read_text() if source is not None else script
        initrd = directory / "initrd"
        added = {"/scenario.py": text, "/scenario.json": json.dumps(arguments), **(files or {})}
        images.write(initrd, added, modules)
        if early is not None:
            append_plan(initrd, images.base.stat().st_size)
            append_files(initrd, early)
        command_line = f"console=ttyS0 quiet panic=-1 no_timer_check {QUICK} rdinit={init} {append}"
        boot = ["-initrd", str(initrd)]
        if disk is not None:
            if not disk.exists():
                write_disk(initrd, images.base, disk)
            command_line += f" root=/dev/nvme0n1 init={init}"
            boot = ["-drive", f"file={disk},if=none,id=root,format=raw"]
            boot += ["-device", "nvme,drive=root,serial=root"]
        if init != "/init" and arguments:
            command_line += f" -- {' '.join(arguments)}"
        self._channel, theirs = socket.socketpair()
        with theirs:
            words = [
                *("-smp", str(cpus), "-m", str(memory), "-kernel", str(images.kernel), *boot),
                *("-append", command_line, "-device", "virtio-serial-pci"),
                *("-chardev", f"socket,id=results,fd={theirs.fileno()}"),
                *("-device", "virtserialport,chardev=results,name=lowsuper.results"),
                *options,
            ]
            fds = (theirs.fileno(), *pass_fds)
            super().__init__(directory, words, pass_fds=fds, hears=hears, deadline=deadline)
        self._channel.setblocking(False)

    # What it says.

    def _read(self, ends: float) -> bool:
        """Take what comes until then; False once the machine has ended and all is read."""
        ends = min(ends, self._ends)
        poll = select.poll()
        poll.register(self._channel, select.POLLIN)
        poll.register(self._pidfd, select.POLLIN)
        ready = poll.poll(max(0.0, ends - time.monotonic()) * 1000)
        if not ready:
            raise AssertionError(f"the guest is too slow; {self.results}\n{self.text}")
        try:
            data = self._channel.recv(65536)
        except BlockingIOError:
            data = b""
        except ConnectionResetError:
            return False
        if not data:
            return False
        *lines, self._partial = (self._partial + data).split(b"\n")
        self.results += map(json.loads, lines)
        return True

    def wait(self, key: str, timeout: float = 180.0) -> dict:
        """Return the first result with this key, once it was told."""
        ends = time.monotonic() + timeout
        seen = 0
        while True:
            for result in self.results[seen:]:
                if key in result:
                    return result
            seen = len(self.results)
            if not self._read(ends):
                raise AssertionError(f"the guest has ended without {key}:\n{self.text}")

    def finish(self, timeout: float = 300.0) -> dict:
        """Return all results in one dictionary once the machine is off.

        Raises:
            AssertionError: its script failed, or the machine did not come to its end.
        """
        ends = time.monotonic() + timeout
        while self._read(ends):
            pass
        self._process.wait(max(0.1, ends - time.monotonic()))
        found = {key: value for result in self.results for key, value in result.items()}
        assert found.get("exit") == 0, f"the script ended with {found.get('exit')}:\n{self.text}"
        return found

    # What is done to it.

    def send(self, **values: object) -> None:
        """Send a line to the script, which reads it by `inside.hear`."""
        self._channel.sendall(json.dumps(values).encode() + b"\n")

    def close(self) -> None:
        """End it, and let go of what is its."""
        super().close()
        self._channel.close()
        (self.directory / "initrd").unlink(missing_ok=True)
