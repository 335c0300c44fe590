"""Building blocks of bootable images: a Debian kernel, its modules, and an initramfs with Python.

Used by appliance.py and tests/vm/guest.py. The kernel comes from a package that provision.sh
unpacked into the virtual environment. Everything else is copied from the host.
"""

from __future__ import annotations

import ast
import lzma
import os
import py_compile
import re
import shutil
import stat
import struct
import subprocess
import sys
import tempfile
from importlib.util import cache_from_source, find_spec, resolve_name
from pathlib import Path

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

SITE = "/opt/lowsuper"
"""The directory of lowsuper and its dependencies in the guest."""

PLAN = "etc/lowsuper/init.plan"
"""The output of `lowsuper boot --plan`."""

QEMU = "qemu-system-x86_64"


class MissingError(Exception):
    """A prerequisite is unavailable."""


class BuildError(Exception):
    """The configuration cannot be built into an image."""


# The kernel.


def find_kernel() -> tuple[Path, Path]:
    """Return the kernel's image and the directory of its modules.

    Raises:
        MissingError: the kernel or QEMU is unavailable.
    """
    if os.uname().machine != "x86_64":
        raise MissingError("virtual machines require an x86-64 host")
    if shutil.which(QEMU) is None:
        raise MissingError(f"{QEMU} not found; run sh vagrant/provision.sh setup")
    location = Path(os.environ.get("LOWSUPER_VM_KERNEL", f"{sys.prefix}/vm"))
    images = sorted(location.glob("boot/vmlinuz-*"))
    if not images:
        raise MissingError(f"no kernel in {location}/boot; run sh vagrant/provision.sh setup")
    version = images[-1].name.removeprefix("vmlinuz-")
    for modules in (location / "lib/modules" / version, location / "usr/lib/modules" / version):
        if modules.is_dir():
            return images[-1], modules
    raise MissingError(f"no modules for {images[-1]}; unpack the whole package")


def unpack_kernel(image: Path) -> bytes:
    """Extract the ELF kernel, which boots faster, from a bzImage; fall back to the bzImage.

    The setup header locates the payload: see Linux's Documentation/arch/x86/boot.rst.
    """
    data = image.read_bytes()
    setup = (data[0x1F1] or 4) * 512 + 512
    offset, size = struct.unpack_from("<II", data, 0x248)
    payload = data[setup + offset : setup + offset + size]
    if payload.startswith(b"\xfd7zXZ"):
        return lzma.LZMADecompressor().decompress(payload)
    if payload.startswith(b"\x28\xb5\x2f\xfd") and shutil.which("zstd"):
        # The last four bytes are the unpacked size.
        command = ("zstd", "--decompress", "--quiet", "--stdout")
        return subprocess.run(command, input=payload[:-4], capture_output=True, check=True).stdout
    return data


def find_modules(modules: Path, names: Iterable[str]) -> dict[Path, list[Path]]:
    """Map the files of the named modules and their dependencies to the files they depend on.

    Keys and values are in load order. Built-in modules are omitted.

    Raises:
        MissingError: the kernel has no such module.
    """
    files = {module_name(path): path for path in modules.rglob("*.ko*")}
    built_in = set(map(module_name, map(Path, (modules / "modules.builtin").read_text().split())))
    found: dict[Path, list[Path]] = {}

    def add(name: str) -> list[Path]:
        """Return the files of a module's dependencies, followed by its own."""
        if name in built_in:
            return []
        path = files.get(name)
        if path is None:
            raise MissingError(f"kernel module {name} not found in {modules.name}")
        if path not in found:
            # The .modinfo section contains a NUL-terminated "depends=a,b".
            match = re.search(rb"\0depends=([^\0]*)\0", read_module(path))
            others = filter(None, (match[1] if match else b"").decode().split(","))
            needed = [needed for other in others for needed in add(other.replace("-", "_"))]
            found[path] = list(dict.fromkeys(needed))
        return [*found[path], path]

    for name in names:
        add(name.replace("-", "_"))
    return found


def module_name(module: Path) -> str:
    """Return the name of the module in a file."""
    return module.name.partition(".")[0].replace("-", "_")


def read_module(path: Path) -> bytes:
    """Return the decompressed contents of a kernel module."""
    data = path.read_bytes()
    return lzma.decompress(data) if path.suffix == ".xz" else data


# The root file system.


class Archive:
    """An initramfs cpio archive; see the kernel's buffer-format.rst.

    Names have no leading slash. If a name is added twice, the first entry wins.
    """

    def __init__(self) -> None:
        """Create an empty archive."""
        self._parts: list[bytes] = []
        self._names: set[str] = set()
        self._size = 0
        # With a merged /usr, /bin, /sbin, /lib and /lib64 are symbolic links.
        self._is_merged = Path("/lib").is_symlink()

    def _append_padded(self, data: bytes) -> None:
        padding = -(self._size + len(data)) % 4
        self._parts += [data, bytes(padding)]
        self._size += len(data) + padding

    def _entry(self, name: str, mode: int, data: bytes = b"", *, mtime: int = 0) -> None:
        self._names.add(name)
        encoded = os.fsencode(name)
        number = 0 if name == "TRAILER!!!" else len(self._names)
        fields = (number, mode, 0, 0, 1, mtime, len(data), 0, 0, 0, 0, len(encoded) + 1, 0)
        self._append_padded(
            b"070701" + b"".join(b"%08X" % field for field in fields) + encoded + b"\0"
        )
        self._append_padded(data)

    def _resolve(self, name: str) -> str:
        """Resolve the symbolic links of a merged /usr in a name."""
        top, slash, _ = name.partition("/")
        is_linked = self._is_merged and slash and top in ("bin", "sbin", "lib", "lib64")
        return f"usr/{name}" if is_linked else name

    def skeleton(self) -> None:
        """Add the standard directories and the symbolic links of a merged /usr."""
        for name in ("proc", "sys", "dev", "run", "root", "etc", "var/log", "var/tmp"):
            self.directory(name)
        self.directory("tmp", 0o1777)
        for name in ("bin", "sbin", "lib", "lib64") if self._is_merged else ():
            self.directory(f"usr/{name}")
            self.link(name, f"usr/{name}")

    def directory(self, name: str, mode: int = 0o755) -> None:
        """Add a directory and its parents."""
        name = self._resolve(name)
        if name and name not in self._names:
            self.directory(name.rpartition("/")[0])
            self._entry(name, stat.S_IFDIR | mode)

    def file(self, name: str, data: bytes, mode: int = 0o644, *, mtime: int = 0) -> None:
        """Add a regular file."""
        name = self._resolve(name)
        if name not in self._names:
            self.directory(name.rpartition("/")[0])
            self._entry(name, stat.S_IFREG | mode, data, mtime=mtime)

    def link(self, name: str, target: str) -> None:
        """Add a symbolic link."""
        name = self._resolve(name)
        if name not in self._names:
            self.directory(name.rpartition("/")[0])
            self._entry(name, stat.S_IFLNK | 0o777, os.fsencode(target))

    def copy(self, source: Path, name: str) -> None:
        """Copy a file or directory tree from the host."""
        if source.is_dir():
            self.directory(name)
            for entry in sorted(source.iterdir()):
                if entry.name != "__pycache__":
                    self.copy(entry, f"{name}/{entry.name}")
        else:
            status = source.stat()
            mode, mtime = status.st_mode & 0o777, int(status.st_mtime)
            self.file(name, source.read_bytes(), mode, mtime=mtime)

    def binary(self, source: Path, name: str) -> None:
        """Copy a program or library, stripped if strip(1) is available."""
        with tempfile.TemporaryDirectory() as location:
            temporary = Path(location) / source.name
            shutil.copy(source, temporary)
            if shutil.which("strip"):
                # strip fails harmlessly on files that are not ELF.
                command = ("strip", "--strip-unneeded", temporary)
                subprocess.run(command, check=False, capture_output=True)
            self.copy(temporary, name)

    def python(self, source: Path, name: str) -> None:
        """Copy a Python file with its bytecode, since compiling is slow in a guest."""
        status = source.stat()
        self.file(name, source.read_bytes(), 0o644, mtime=int(status.st_mtime))
        self.file(cache_from_source(name), compile_python(source, f"/{name}"))

    def modules(self, directory: Path, names: Iterable[str]) -> list[str]:
        """Add decompressed kernel modules; return their paths in load order.

        Args:
            directory: the kernel's module directory, named after its version.
            names: the modules to add, along with their dependencies.
        """
        location = f"usr/lib/modules/{directory.name}"
        lines, paths = [], []
        for path, needed in find_modules(directory, names).items():
            words = [f"{module_name(module)}.ko" for module in (*needed, path)]
            self.file(f"{location}/{words[-1]}", read_module(path))
            paths.append(f"/{location}/{words[-1]}")
            # modules.dep(5) lists dependencies in reverse load order.
            lines.append(f"{words[-1]}: {' '.join(reversed(words[:-1]))}\n")
        self.file(f"{location}/modules.dep", "".join(lines).encode())
        self.file(f"{location}/modules.builtin", (directory / "modules.builtin").read_bytes())
        return paths

    def write(self, path: Path) -> None:
        """Write the archive to a file."""
        self._entry("TRAILER!!!", 0)
        # The padding keeps an appended archive aligned to 4 bytes.
        path.write_bytes(b"".join(self._parts))


def unpack(path: Path, tree: Path, *offsets: int) -> None:
    """Unpack an initramfs into a directory; `offsets` locate any appended archives."""
    for offset in (0, *offsets):
        with path.open("rb", buffering=0) as archive:
            archive.seek(offset)
            command = ("busybox", "cpio", "-i", "-d", "-m", "-u")
            subprocess.run(command, stdin=archive, cwd=tree, capture_output=True, check=True)


def plan_early(tree: Path) -> None:
    """Write the plan for starting early daemons into a root file system.

    Raises:
        BuildError: `lowsuper boot --plan` rejected the configuration.
    """
    script = (
        'mount --rbind /dev "$1/dev"; mount -t proc proc "$1/proc"; '
        'exec chroot "$1" /usr/bin/lowsuper boot --plan'
    )
    command = ("unshare", "--mount", "sh", "-euc", script, "sh", tree)
    result = subprocess.run(command, check=False, capture_output=True, text=True)
    if result.returncode:
        raise BuildError(f"lowsuper boot --plan: {result.stderr.strip()}")


def append_plan(path: Path, *offsets: int) -> None:
    """Append the plan for starting early daemons to an initramfs; see `unpack` for `offsets`."""
    with tempfile.TemporaryDirectory(dir=path.parent) as tree:
        unpack(path, Path(tree), *offsets)
        plan_early(Path(tree))
        archive = Archive()
        archive.copy(Path(tree) / PLAN, PLAN)
    archive.write(plan_archive := path.with_suffix(".plan"))
    with path.open("ab") as file:
        file.write(plan_archive.read_bytes())
    plan_archive.unlink()


def list_libraries(binaries: Iterable[Path]) -> set[Path]:
    """Return the shared libraries that binaries need; see ldd(1)."""
    result = subprocess.run(["ldd", *binaries], check=False, capture_output=True, text=True)
    found = re.findall(r"(?:=> |^\t)(/\S+) \(0x", result.stdout, re.MULTILINE)
    return {Path(path) for path in found}


# Python.


def compile_python(source: Path, name: str) -> bytes:
    """Return the .pyc contents for a source file whose path in the guest is `name`."""
    status = source.stat()
    compiled = Path(cache_from_source(str(source)))
    head = struct.pack("<II", int(status.st_mtime) & 0xFFFFFFFF, status.st_size & 0xFFFFFFFF)
    if compiled.is_file() and (data := compiled.read_bytes())[4:16] == bytes(4) + head:
        return data
    with tempfile.NamedTemporaryFile(suffix=".pyc") as temporary:
        py_compile.compile(str(source), temporary.name, dfile=name, doraise=True)
        return Path(temporary.name).read_bytes()


def list_needed(*roots: str, without: Iterable[str] = ()) -> dict[str, Path]:
    """Return the files of the given modules and their transitive imports, by module name.

    Imports inside functions are followed only in lowsuper itself. Built-in modules are omitted.

    Args:
        *roots: the modules to start from.
        without: packages to exclude; their imports are not followed.

    Raises:
        MissingError: one of `roots` is not installed.
    """
    finder = _ModuleFinder(without)
    for root in roots:
        if not finder.add(root):
            raise MissingError(f"Python module {root} not found")
    return {name: path for name, path in finder.found.items() if path is not None}


_OPTIONAL_MODULES = frozenset(("_hashlib", "bz2", "lzma"))
"""Optional parts of the standard library that would add 5 MB of shared libraries."""

_HASHES = ("_blake2", "_md5", "_sha1", "_sha256", "_sha3", "_sha512")
"""The fallbacks that hashlib uses without _hashlib."""


class _ModuleFinder:
    """Collects modules and their files by following imports."""

    def __init__(self, without: Iterable[str]) -> None:
        self.found: dict[str, Path | None] = {}
        self._without = frozenset(without)

    def add(self, name: str) -> bool:
        """Add a module and its imports; return False if it is missing or excluded."""
        if name in self.found:
            return True
        package = name.rpartition(".")[0]
        if name in self._without or (package and not self.add(package)):
            return False
        try:
            spec = find_spec(name)
        except (ImportError, ValueError):
            spec = None
        if spec is None:
            return False
        path = Path(spec.origin) if spec.has_location and spec.origin else None
        self.found[name] = path
        # A frozen module may import modules that are not frozen.
        frozen = getattr(spec.loader_state, "filename", None)
        source = Path(frozen) if frozen else path
        if source is not None and source.suffix == ".py":
            self._add_imports(name, name if source.name == "__init__.py" else package, source)
        return True

    def _add_imports(self, name: str, package: str, path: Path) -> None:
        is_own = name.partition(".")[0] == "lowsuper"
        for other in _HASHES if name == "hashlib" else ():
            self.add(other)
        for module, words in list_imports(ast.parse(path.read_bytes()), package, deep=is_own):
            if module in _OPTIONAL_MODULES and not is_own:
                continue
            if self.add(module) and (origin := self.found[module]) and origin.stem == "__init__":
                for word in words:
                    self.add(f"{module}.{word}")


def list_imports(tree: ast.AST, package: str, *, deep: bool) -> Iterator[tuple[str, list[str]]]:
    """Yield each imported module with the names imported from it.

    Args:
        tree: the syntax tree to search.
        package: the base of relative imports.
        deep: whether to search function bodies too.
    """
    for node in ast.iter_child_nodes(tree):
        match node:
            case ast.Import():
                yield from ((alias.name, []) for alias in node.names)
            case ast.ImportFrom():
                name = "." * node.level + (node.module or "")
                yield resolve_name(name, package), [alias.name for alias in node.names]
            case ast.FunctionDef() | ast.AsyncFunctionDef() if not deep:
                pass
            case ast.If(test=test) if not _NEVER_TRUE.isdisjoint(_list_words(test)):
                yield from list_imports(ast.Module(node.orelse, []), package, deep=deep)
            case _:
                yield from list_imports(node, package, deep=deep)


_NEVER_TRUE = frozenset(("TYPE_CHECKING", "__main__", "win32"))
"""Conditions that mention these names are assumed to be false for an import on Linux."""


def _list_words(test: ast.AST) -> Iterator[object]:
    for node in ast.walk(test):
        if isinstance(node, ast.Name):
            yield node.id
        elif isinstance(node, ast.Constant):
            yield node.value
