"""Add programs to an image together with their shared libraries and interpreters."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from elf import MAGIC, parse_elf
from image import BuildError, Entry, MissingError, run_quietly
from requirements import is_python
from target import HOST, PYTHON, SEARCH_PATH
lazy from image import Archive
lazy from target import Target

POWER_COMMANDS = ("halt", "poweroff", "reboot")
"""Commands whose busybox versions work only with busybox's own init."""

PYTHON_COMMANDS = ("python", "python3", PYTHON)
"""The names under which the image's own Python can replace the host's."""

Directory = tuple[str, Path | None]
"""A library directory in the image, and its location on the host if it is relative to $ORIGIN."""


class Programs:
    """Copies files into an archive and resolves their dependencies.

    Methods raise BuildError if a program in the image would be unable to start.
    """

    def __init__(self, archive: Archive, target: Target) -> None:
        """Add to `archive`, taking programs and libraries from `target`."""
        self._archive, self._target = archive, target
        self._applets: set[str] = set()
        self._sources: dict[str, Path] = {}  # the host path of each copied file
        self._resolved: set[str] = set()
        self.library_path: list[str] = []  # the configured values of LD_LIBRARY_PATH
        self.python_scripts: list[str] = []
        self.leaves_out: Callable[[Path], bool] = lambda _: False  # for the entries of a tree

    def add_busybox(self) -> None:
        """Add busybox and a link for each applet."""
        busybox = self._target.find_file("/bin/busybox")
        if busybox is None:
            raise MissingError("busybox not found; run sh vagrant/provision.sh appliance")
        emulator = filter(None, [self._target.emulator])
        self._applets = set(run_quietly(*emulator, busybox, "--list").split())
        self._applets -= {*POWER_COMMANDS, "init"}
        self.add_binary(busybox, "/bin/busybox")
        for name in POWER_COMMANDS:
            self._archive.file(f"sbin/{name}", f"#!/bin/sh\nexec lowsuper {name}\n".encode(), 0o755)
        for name in sorted(self._applets):
            self._archive.link(f"bin/{name}", "busybox")
        self._archive.link("sbin/modprobe", "/bin/busybox")  # the kernel runs this path

    def copy(self, source: Path, name: str) -> list[str]:
        """Copy an --add argument without its dependencies; return the regular files copied.

        A directory keeps its symbolic links, owners and modes. Root owns a single file.
        """
        base, source = source.name, source.resolve(strict=True)
        if source.is_dir():
            return list(self._copy_tree(source, name))
        if self._archive.is_directory(name):
            name = os.path.join(name, base)
        entry = _read_entry(source)
        if entry.uid or entry.gid:  # do not turn it into a set-user-ID-root program
            entry = entry._replace(uid=0, gid=0, mode=entry.mode & ~(stat.S_ISUID | stat.S_ISGID))
        self._archive.add(name, entry, replace=True)
        self._sources[self._archive.resolve(name)] = source
        return [name]

    def _copy_tree(self, source: Path, name: str) -> Iterator[str]:
        self._archive.add(name, entry := _read_entry(source), replace=True)
        if stat.S_ISREG(entry.mode):
            self._sources[self._archive.resolve(name)] = source
            yield name
        elif stat.S_ISDIR(entry.mode):
            for child in sorted(source.iterdir()):
                if child.name != "__pycache__" and not self.leaves_out(child):
                    yield from self._copy_tree(child, os.path.join(name, child.name))

    def add_binary(self, source: Path, name: str, inherited: Sequence[Directory] = ()) -> None:
        """Add a program or library with its dependencies; see `add_dependencies`."""
        name = self._archive.resolve(name)
        if name not in self._archive.entries:
            self._archive.copy(source, name)
            self._sources[name] = source.resolve()
        self.add_dependencies(name, inherited)

    @contextlib.contextmanager
    def atomically(self) -> Iterator[None]:
        """Remove what the block has added if it raises an exception."""
        entries = dict(self._archive.entries)
        state = (dict(self._sources), set(self._resolved), list(self.python_scripts))
        try:
            yield
        except BaseException:
            self._archive.entries = entries
            self._sources, self._resolved, self.python_scripts = state
            raise

    def find(self, word: str, search_path: str = SEARCH_PATH) -> str | None:
        """Return the path of a program that the image already has."""
        for directory in search_path.split(":"):
            entry = self._archive.find(path := os.path.join(directory, word))
            if entry is not None and stat.S_ISREG(entry.mode):
                return path
        return None

    def add_program(self, word: str, search_path: str = SEARCH_PATH) -> bool:
        """Add a program, given by name or absolute path; return False if it is not found."""
        if path := self.find(word, search_path):
            self.add_dependencies(path)
            return True
        directory, name = os.path.split(word)
        # Elsewhere, as in /etc/passwd, the name of an applet is a coincidence.
        if name in self._applets and os.path.basename(directory) in ("bin", "sbin"):
            self._archive.link(word, "/bin/busybox")
            return True
        found = self._target.find_program(word)
        if found is None:
            return False
        source, path = found
        # The host's interpreter would lack its standard library. A script that is named by its
        # path is the user's wrapper, but one in PATH can be a shim of pyenv.
        if name in PYTHON_COMMANDS and not (directory and source.read_bytes().startswith(b"#!")):
            self._archive.link(self._archive.resolve(path), f"/usr/bin/{PYTHON}")
        else:
            self.add_binary(source, path)
        return True

    def list_sources(self) -> dict[str, Path]:
        """Return the host's path of each copied file, by its name in the archive."""
        return dict(self._sources)

    def is_applet(self, name: str) -> bool:
        """Return whether BusyBox has a command of this name."""
        return name in self._applets

    def add_real_program(self, name: str) -> bool:
        """Add a program so that it precedes the applet in PATH; return False if it is not found."""
        busybox = self._archive.find("/bin/busybox")
        paths = (f"{directory}/{name}" for directory in SEARCH_PATH.split(":"))
        if next(filter(None, map(self._archive.find, paths)), busybox) is not busybox:
            return self.add_program(name)  # it came with --add
        if found := self._target.find_program(name):
            self.add_binary(found[0], f"/usr/sbin/{name}")
        return found is not None

    def add_dependencies(self, name: str, inherited: Sequence[Directory] = ()) -> None:
        """Add the interpreter and libraries of a file in the image.

        Args:
            name: the path in the image.
            inherited: the library search path of the program that loads this file.
        """
        name = self._archive.resolve(name)
        if name in self._resolved:
            return
        self._resolved.add(name)  # libraries may depend on each other
        entry = self._archive.entries[name]
        try:
            if entry.data.startswith(MAGIC):
                self._add_libraries(name, entry.data, inherited)
            elif entry.data.startswith(b"#!") and entry.mode & 0o111:
                self._add_interpreter(name, os.fsdecode(entry.data[2:256].partition(b"\n")[0]))
        except (BuildError, ValueError) as error:
            self._resolved.remove(name)
            raise BuildError(f"/{name}: {error}") from None

    def _add_interpreter(self, name: str, line: str) -> None:
        if line.endswith("\r") or not line.strip():
            raise BuildError(f"invalid #! line {line!r}")
        interpreter, *arguments = line.split()
        programs = [interpreter]
        if os.path.basename(interpreter) == "env":
            programs += [word for word in arguments if word[0] != "-" and "=" not in word][:1]
        for program in programs:
            if not self.add_program(program):
                raise BuildError(f"interpreter {program} not found")
        if is_python(programs[-1]) and name in self._sources:
            self.python_scripts.append(name)

    def _add_libraries(self, name: str, data: bytes, inherited: Sequence[Directory]) -> None:
        elf, architecture = parse_elf(data), self._target.architecture
        if elf.machine != architecture.elf_machine:
            problem = f"not compiled for {architecture.name}"
            if elf.machine == HOST.elf_machine and (source := self._sources.get(name)):
                problem += f"; {self._target.advise_on_host_file(source, f'/{name}')}"
            raise BuildError(problem)
        if elf.interpreter and not self.add_program(elf.interpreter):
            raise BuildError(f"dynamic linker {elf.interpreter} not found")
        directories: list[Directory] = []
        for path in elf.search_path:
            source = self._sources.get(name) if "$ORIGIN" in path else None
            on_host = source and Path(path.replace("$ORIGIN", str(source.parent)))
            directories.append((path.replace("$ORIGIN", f"/{os.path.dirname(name)}"), on_host))
        for library in elf.needed:
            self._add_library(library, [*directories, *inherited])

    def _add_library(self, library: str, directories: Sequence[Directory]) -> None:
        standard = f"/usr/lib/{self._target.architecture.triplet}"
        others = [(path, None) for path in (*self.library_path, standard, "/usr/lib")]
        for directory, on_host in (*directories, *others):
            if self._add_library_from(os.path.join(directory, library), on_host, directories):
                return
        # The image has no ld.so.cache, so the dynamic linker needs a link to these libraries.
        for directory in ("/usr/local/lib", *self._target.list_library_directories()):
            if self._add_library_from(path := f"{directory}/{library}", None, directories):
                self._archive.link(f"{standard}/{library}", path)
                return
        raise BuildError(f"library {library} not found; use --add FILE:/usr/lib/{library}")

    def _add_library_from(
        self, path: str, on_host: Path | None, inherited: Sequence[Directory]
    ) -> bool:
        if self._archive.find(path):
            self.add_dependencies(path, inherited)
            return True
        source = on_host / os.path.basename(path) if on_host else self._target.find_file(path)
        if source is None or not source.is_file():
            return False
        self.add_binary(source, path, inherited)
        return True


def _read_entry(path: Path) -> Entry:
    """Read a file and its metadata without following a symbolic link."""
    status, data = path.lstat(), b""
    if stat.S_ISLNK(status.st_mode):
        data = os.fsencode(os.readlink(path))
    elif stat.S_ISREG(status.st_mode):
        data = path.read_bytes()
    mtime = max(0, int(status.st_mtime))
    return Entry(status.st_mode, data, mtime, status.st_uid, status.st_gid, status.st_rdev)
