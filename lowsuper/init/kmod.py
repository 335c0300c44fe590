"""Loads kernel modules on systems without modprobe(8).

Modules are found through /lib/modules/RELEASE/modules.dep, as written by depmod(8). Aliases and the
options in /etc/modprobe.d require modprobe.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from errno import EEXIST, EINVAL, ENOEXEC, EOPNOTSUPP
lazy import lzma
lazy import zlib

from lowsuper.core.base.errors import KernelError, LowsuperError
from lowsuper.linux import native, proc
from lowsuper.linux.files import closing_fd, kernel_errors
from lowsuper.linux.native import lib

IS_COMPRESSED = 4  # MODULE_INIT_COMPRESSED_FILE, Linux 5.17
_CANNOT_UNPACK = (EINVAL, ENOEXEC, EOPNOTSUPP)  # the last without CONFIG_MODULE_DECOMPRESS


def module_name(path: str) -> str:
    """Return the module name for a file; the kernel treats "-" and "_" as equivalent."""
    return path.rpartition("/")[2].partition(".ko")[0].replace("-", "_")


def find_files(
    names: Iterable[str], dependencies: str, builtin: str
) -> tuple[list[str], list[str]]:
    """Resolve module names to their files and those of their dependencies.

    Args:
        names: Module names.
        dependencies: Contents of modules.dep.
        builtin: Contents of modules.builtin; these modules need no file.

    Returns:
        The files in load order, and the names that were not found.
    """
    needed = {}
    for line in dependencies.splitlines():
        path, colon, rest = line.partition(":")
        if colon:
            needed[module_name(path)] = [path, *rest.split()]
    builtin_names = {module_name(path) for path in builtin.split()}
    files: dict[str, None] = {}
    missing: list[str] = []
    for name in names:
        normalized = name.replace("-", "_")
        if normalized in builtin_names:
            continue
        if normalized not in needed:
            missing.append(name)
            continue
        # Dependencies are listed after their users; see modules.dep(5).
        files |= dict.fromkeys(reversed(needed[normalized]))
    return list(files), missing


def load(names: Sequence[str], directory: str = "") -> str:
    """Load modules and their dependencies; return a summary for the log.

    `directory` defaults to the module directory of the running kernel.

    Raises:
        LowsuperError: Some modules failed to load. The others are still loaded.
    """
    directory = directory or f"/lib/modules/{os.uname().release}"
    files, missing = find_files(
        names,
        proc.read_optional(f"{directory}/modules.dep"),
        proc.read_optional(f"{directory}/modules.builtin"),
    )
    problems = [f"{name} is neither in {directory}/modules.dep nor built in" for name in missing]
    count = 0
    for path in files:
        try:
            count += _insert(f"{directory}/{path}")
        except OSError as error:
            problems.append(str(error))
    if problems:
        raise LowsuperError("; ".join(problems))
    return f"{count} loaded by lowsuper"


def _insert(path: str) -> bool:
    """Load one module; return False if it was loaded already."""
    with kernel_errors("open", path):
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    with closing_fd(fd):
        flags = 0 if path.endswith(".ko") else IS_COMPRESSED
        result = lib.lowsuper_finit_module(fd, b"", flags)
        if -result in _CANNOT_UNPACK and path.endswith((".gz", ".xz")):
            result = _insert_unpacked(path)
    if result < 0 and result != -EEXIST:
        raise KernelError("finit_module", -result, path)
    return result == 0


def _insert_unpacked(path: str) -> int:
    """Decompress a module in user space and return the result of finit_module(2)."""
    with open(path, "rb") as file:
        packed = file.read()
    module = _unpack_gzip(packed) if path.endswith(".gz") else _unpack_xz(packed)
    if module is None:
        return -ENOEXEC
    with open(native.memfd_create("module"), "wb") as output:
        output.write(module)
        output.flush()
        return lib.lowsuper_finit_module(output.fileno(), b"", 0)


def _unpack_gzip(data: bytes) -> bytes | None:
    try:
        return zlib.decompress(data, wbits=16 + zlib.MAX_WBITS)  # 16 selects the gzip format
    except zlib.error:
        return None


def _unpack_xz(data: bytes) -> bytes | None:
    try:
        return lzma.decompress(data)
    except lzma.LZMAError:
        return None
