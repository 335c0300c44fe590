"""Use configured paths so that a user who controls part of one gains nothing through it.

`csrc/common/pathpolicy.c` implements the policy, for the master as well as for the helper. Every
function takes one of the uses that `core.spec.paths` defines. `process.exposure` uses `guard` to
name the exposed directories, in which a link of root's may be that of a container's root.

A mount point behind a link must be in a directory that the link's user can modify, and so must the
source of a mount that root can write to. In a directory such as /tmp, a link cannot lead to a file
that root has created. Permissions include ACLs.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from errno import EINVAL, ENOENT
from stat import S_IFIFO, S_IFMT, S_IFSOCK

from lowsuper.core.base.errors import KernelError
from lowsuper.linux.files import close_all, closing_fd
from lowsuper.linux.native import ffi, lib
lazy from lowsuper._native import Path, Refusal
lazy from lowsuper.core.spec.paths import PathUse

_READ = lib.LOWSUPER_PATH_READ
_WRITE = lib.LOWSUPER_PATH_WRITE
_ENTRY = lib.LOWSUPER_PATH_ENTRY
_STRICT = lib.LOWSUPER_PATH_STRICT
_USES: dict[PathUse, int] = {
    "enter": lib.LOWSUPER_PATH_SEARCH,
    "read": _READ,
    "write": _WRITE,
    "modify": _READ | _WRITE,
    "own": lib.LOWSUPER_PATH_OWN,
    "entry": _ENTRY | lib.LOWSUPER_PATH_NOFOLLOW,
    "replace": _ENTRY,
    "create": lib.LOWSUPER_PATH_CREATE,
    "inspect": lib.LOWSUPER_PATH_NOFOLLOW,
    "stat": 0,
    "input": _READ | _STRICT,
    "log": _WRITE | _STRICT,
    "rotated-log": _ENTRY | _STRICT,
    "master-log": _WRITE | lib.LOWSUPER_PATH_OUTPUT,
    "owned-log": lib.LOWSUPER_PATH_OWN | lib.LOWSUPER_PATH_OUTPUT,
}
_LOG_ACCESS: dict[PathUse, int] = {
    "input": lib.LOWSUPER_LOG_READ,
    "log": lib.LOWSUPER_LOG_APPEND,
    "rotated-log": lib.LOWSUPER_LOG_RDWR,
}

_NO_ID = 0xFFFFFFFF
_LINK_REMEDY = "{lacks}; specify the link's target in the configuration"
_LACKS = {
    lib.LOWSUPER_LACKS_SEARCH: ", who cannot enter a directory to which it leads",
    lib.LOWSUPER_LACKS_READ: ", who cannot read the file to which it leads",
    lib.LOWSUPER_LACKS_WRITE: ", who cannot write to the file to which it leads",
    lib.LOWSUPER_LACKS_OWNERSHIP: ", who does not own the file to which it leads",
    lib.LOWSUPER_LACKS_CREATION: ", who cannot create files where it leads",
    lib.LOWSUPER_LACKS_REPLACEMENT: ", who cannot replace files where it leads",
}
LEADS_OUT = "a link leads out of {path}, which root in a container can modify"
LEADS_OUT_ADVICE = "remove the link, or specify its target"
STREAM_ADVICE = "leads to a stream, not a file; use log = stdout or log_stderr = stderr"
NO_READER = "the FIFO has no reader"
_SHARED = "in a directory that other users can modify"
_REFUSALS = {
    lib.LOWSUPER_REFUSED_LINK: f"{{path}} is a symbolic link owned by {{user}}{_LINK_REMEDY}",
    lib.LOWSUPER_REFUSED_MOVABLE_LINK: (
        f"the symbolic link {{path}} can be replaced by {{user}}{_LINK_REMEDY}"
    ),
    lib.LOWSUPER_REFUSED_HARD_LINK: (
        f"{{path}} is a hard link {_SHARED} ({{user}}); replace it with a copy"
    ),
    lib.LOWSUPER_REFUSED_TYPE: (
        "{path}, owned by {user}, must be a regular file; a FIFO or device is accepted only for "
        "output, in a directory that only root can modify"
    ),
    lib.LOWSUPER_REFUSED_OWNER: (
        f"{{path}} is owned by {{user}}, {_SHARED}; give it to root or to the daemon's user"
    ),
    lib.LOWSUPER_REFUSED_NO_READER: NO_READER,
    lib.LOWSUPER_REFUSED_EXPOSED: f"{LEADS_OUT}; {LEADS_OUT_ADVICE}",
}


class PathRefusedError(PermissionError):
    """The policy refuses a path. `strerror` names the component, its user and the remedy."""


_guards: dict[str, Callable[[str], bytes] | None] = {"active": None, "pending": None}


def pack_exposed(directories: Iterable[str]) -> bytes:
    """Return the `exposed` argument for some directories. It is empty if there are none."""
    packed = b"".join(os.fsencode(each) + b"\0" for each in sorted(directories) if each)
    return packed and packed + b"\0"


def guard(find: Callable[[str], bytes] | None) -> None:
    """Set the function that implements `find_exposed` in this process."""
    _guards.update(active=find, pending=None)


def guard_pending(find: Callable[[str], bytes] | None) -> None:
    """Add the function of a configuration that is being prepared, until the next `guard`."""
    _guards["pending"] = find


def find_exposed(path: str) -> bytes:
    """Return the packed exposed directories that apply to a path by default."""
    for find in _guards.values():
        if find is not None and (exposed := find(path)):
            return exposed
    return b""


def is_exposed(path: str, exposed: bytes) -> bool:
    """Return whether a path has a component that root in a container can replace."""
    return bool(exposed and _probe(path, lib.LOWSUPER_PATH_UNEXPOSED, exposed))


def is_in_container(path: str, exposed: bytes) -> bool:
    """Return whether a path passes through an exposed directory, or is itself such a mount."""
    for source in filter(None, exposed.split(b"\0")):
        with suppress(OSError):
            if os.path.samefile(source, path) and os.path.isfile(path):
                return True
    return is_exposed(path, exposed)


def find_left(path: str, use: PathUse, exposed: bytes) -> str:
    """Return the exposed directory because of which a path is refused now, or ""."""
    found = _probe(path, _USES[use], exposed) if exposed else None
    return "" if found is None else os.fsdecode(ffi.string(found.refusal.component))


def _probe(path: str, bits: int, exposed: bytes) -> Path | None:
    """Resolve a path, and return the result only if an exposed directory causes a refusal."""
    found = ffi.new("struct lowsuper_path *")
    directories = ffi.new("char[]", exposed)
    found.root_fd = -1
    found.exposed = directories
    with suppress(OSError):
        lib.lowsuper_path_resolve(_encode(path), bits, found)
        close_all({found.fd, found.dir_fd} - {-1})
    return found if found.refusal.reason == lib.LOWSUPER_REFUSED_EXPOSED else None


class ResolvedPath:
    """A path that has passed the policy, held by descriptor. Use it in a `with` statement."""

    __slots__ = ("_exposed", "_found", "_path", "_use", "dir_fd", "fd", "name", "trust")

    def __init__(
        self,
        path: str,
        use: PathUse,
        *,
        parents: bool = False,
        confined: bool = False,
        is_image: bool = False,
        root_fd: int = -1,
        trusted_uid: int = 0,
        exposed: bytes | None = None,
    ) -> None:
        """Resolve a path whose last component need not exist.

        Args:
            parents: Create missing parent directories.
            confined: Do not follow the links in /proc/PID, which can lead out of the root.
            is_image: The root is a new copy of an image, in which no user has placed a link.
            root_fd: A directory to treat as the root.
            trusted_uid: A user to trust besides root and our own.
            exposed: A result of `pack_exposed`. Default: `find_exposed`, for a path of the host.

        Raises:
            OSError: The path is refused, or its directory cannot be opened.
        """
        if exposed is None:
            exposed = b"" if confined or root_fd >= 0 else find_exposed(path)
        self._exposed = exposed
        found = self._found = ffi.new("struct lowsuper_path *")
        found.root_fd = root_fd
        found.trusted_uid = trusted_uid
        if exposed:
            found.exposed = directories = ffi.new("char[]", exposed)  # noqa: F841  # keeps it alive
        bits = _USES[use] | (lib.LOWSUPER_PATH_PARENTS if parents else 0)
        bits |= lib.LOWSUPER_PATH_NO_MAGIC if confined else 0
        bits |= lib.LOWSUPER_PATH_FRESH_ROOT if is_image else 0
        _check(lib.lowsuper_path_resolve(_encode(path), bits, found), path, found.refusal)
        self._path = path
        self._use = use
        self.trust = found.trust
        self.dir_fd = found.dir_fd
        self.name = os.fsdecode(ffi.string(found.name))
        self.fd = found.fd  # opened with O_PATH; -1 if the file does not exist

    def __enter__(self) -> ResolvedPath:
        return self

    def __exit__(self, *_: object) -> None:
        if self.fd >= 0:
            os.close(self.fd)
        os.close(self.dir_fd)

    @property
    def path(self) -> str:
        """A name of the file that no other user can redirect, for calls that take no descriptor.

        Raises:
            FileNotFoundError: The file does not exist.
        """
        if self.fd < 0:
            raise FileNotFoundError(ENOENT, os.strerror(ENOENT), self._path)
        if self.is_fixed or not os.path.exists("/proc/self/fd"):  # at boot, before any other user
            return self._path
        return f"/proc/self/fd/{self.fd}"

    @property
    def entry(self) -> str:
        """Like `path`, for a call that does not follow a link in the last component."""
        return f"/proc/self/fd/{self.dir_fd}/{self.name}"

    @property
    def is_fixed(self) -> bool:
        """Whether no other user or container can make the original path name another file."""
        return bool(self._found.is_fixed) and not is_exposed(self._path, self._exposed)

    def check_log(self, uid: int) -> None:
        """Raise OSError if the further checks of `logfile.c` apply and would refuse the file."""
        if self._use in _LOG_ACCESS:
            refusal = ffi.new("struct lowsuper_refusal *")
            access = _LOG_ACCESS[self._use]
            _check(lib.lowsuper_log_check(self._found, uid, access, refusal), self._path, refusal)

    def open_log(self, uid: int) -> int:
        """Open the file as the function `open_log` does."""
        refusal = ffi.new("struct lowsuper_refusal *")
        access = _LOG_ACCESS[self._use]
        fd = lib.lowsuper_log_file(self.dir_fd, self._found.name, self.trust, uid, access, refusal)
        return _check(fd, self._path, refusal)


def pin(call: str, path: str, use: PathUse, *, exposed: bytes | None = None) -> ResolvedPath:
    """Resolve the path of a file that must exist, or raise a KernelError that names `call`."""
    try:
        resolved = ResolvedPath(path, use, exposed=exposed)
    except OSError as error:
        raise wrap(call, path, error) from None
    if resolved.fd < 0:
        os.close(resolved.dir_fd)
        raise KernelError(call, ENOENT, path)
    return resolved


def open_path(
    path: str, use: PathUse, flags: int, mode: int = 0, *, exposed: bytes | None = None
) -> int:
    """Open a file as `os.open` does. The caller closes the descriptor."""
    exposed = find_exposed(path) if exposed is None else exposed
    refusal = ffi.new("struct lowsuper_refusal *")
    fd = lib.lowsuper_path_open(_encode(path), exposed, _USES[use], flags, mode, refusal)
    return _check(fd, path, refusal)


def stat(path: str) -> os.stat_result:
    """Return the status of a file as `os.stat` does."""
    with closing_fd(open_path(path, "stat", os.O_PATH)) as fd:
        return os.fstat(fd)


def open_parent(path: str, use: PathUse, *, exposed: bytes | None = None) -> tuple[int, str]:
    """Return a descriptor of a file's directory, which the caller closes, and the file's name."""
    found = ResolvedPath(path, use, exposed=exposed)
    if found.fd >= 0:
        os.close(found.fd)
    return found.dir_fd, found.name


def open_log(path: str, use: PathUse, uid: int) -> int:
    """Open a file for the daemon that runs as `uid`, with the further checks of `logfile.c`."""
    refusal = ffi.new("struct lowsuper_refusal *")
    fd = lib.lowsuper_log_open(_encode(path), find_exposed(path), uid, _LOG_ACCESS[use], refusal)
    return _check(fd, path, refusal)


def change_directory(path: str, use: PathUse) -> None:
    """Change the working directory."""
    with ResolvedPath(path, use) as directory:
        os.chdir(directory.path)


def wrap(call: str, path: str, error: OSError) -> KernelError:
    """Return the error to report for a failed operation on `path`, keeping any explanation."""
    if call == "log" and is_linked_to_stream(path, error.errno or 0):
        return KernelError(call, 0, path, STREAM_ADVICE)
    advice = error.strerror if isinstance(error, PathRefusedError) else getattr(error, "advice", "")
    return KernelError(call, error.errno or 0, path, advice or "")


def is_linked_to_stream(path: str, errno: int) -> bool:
    """Return whether a log only seemed to be missing, because it leads to a nameless pipe.

    Many images link their logs to /dev/stdout, which is a pipe or a socket in a container.
    """
    with suppress(OSError):
        return errno == ENOENT and S_IFMT(os.stat(path).st_mode) in (S_IFIFO, S_IFSOCK)
    return False


def describe_refusal(record: bytes) -> str:
    """Explain a `struct lowsuper_refusal` that the helper has sent."""
    refusal = ffi.new("struct lowsuper_refusal *")
    ffi.buffer(refusal)[:] = record
    return _describe(refusal)


def _describe(refusal: Refusal) -> str:
    user = f"uid {refusal.id}"
    name = os.fsdecode(ffi.string(refusal.user))
    if refusal.is_group:
        user = "any user" if refusal.id == _NO_ID else f"any member of gid {refusal.id}"
    elif name:
        user = f"{name} ({user})"
    path = os.fsdecode(ffi.string(refusal.component))
    lacks = _LACKS.get(refusal.lacks, "")
    return _REFUSALS[refusal.reason].format(path=path, user=user, lacks=lacks)


def _check(result: int, path: str, refusal: Refusal) -> int:
    if result >= 0:
        return result
    if refusal.reason:
        raise PathRefusedError(-result, _describe(refusal), path)
    raise OSError(-result, os.strerror(-result), path)


def _encode(path: str) -> bytes:
    try:
        encoded = os.fsencode(path)
    except UnicodeEncodeError:
        encoded = b"\0"
    if b"\0" in encoded:  # C would truncate the path
        raise OSError(EINVAL, os.strerror(EINVAL), path)
    return encoded
