"""Make paths absolute, and open the master's private directories, which no other user may redirect.

The latter is stricter than `pathpolicy`, which applies to all other paths.

A path is resolved one component at a time through descriptors. It is trusted if every directory
involved, including those that contain symbolic links, is owned by root or our user and is not
writable by others. Checking only the resolved path is not enough: a user's link `run -> /run`
points to a root-owned directory, but the user can change it.
The links of a container also belong to root, so `pathpolicy` decides about those.

Write permission for a user's private group counts as that user's; see `csrc/common/accounts.h`.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from errno import ELOOP, ENOTDIR

from lowsuper.core.base.errors import LowsuperError
from lowsuper.linux.files import closing_fd
from lowsuper.linux.native import lib
from lowsuper.linux.paths.walk import MAX_LINKS
lazy from lowsuper.linux.paths import pathpolicy

PATH_FLAGS = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
CREATE_MODE = 0o755
ANY_USER = 0xFFFFFFFF
ON_A_SHARE = ", or copy it to a local directory if it is on a share that ignores this"
OTHER_WRITERS = "must not be writable by group or others; run chmod go-w on it" + ON_A_SHARE
_WRITER_PREFIXES = ("trusted.lowsuper.writer.", "user.lowsuper.writer.")
_has_containers = False  # otherwise `pathpolicy` is not loaded, for fast startup


class UntrustedPathError(LowsuperError):
    """Another user could modify or redirect a path."""


def advise_other_directory(advice: str) -> str:
    """Return the advice to use another directory, unless none can be trusted."""
    with suppress(OSError), open("/proc/self/uid_map", encoding="ascii") as file:
        maps_all_users = file.read().split() == ["0", "0", str(ANY_USER)]
        if not maps_all_users and os.stat("/").st_uid not in (0, os.geteuid()):
            return (
                "this user namespace hides the owner of /, so no directory is trusted; run "
                "lowsuper outside it, with %(run-address) for private ports"
            )
    return advice


def expect_containers() -> None:
    """Make `open_trusted` obey the guard of the path policy from now on."""
    global _has_containers  # noqa: PLW0603  # like the guard, it belongs to the process
    _has_containers = True


def absolute_path(path: str, directory: str = "") -> str:
    """Make a path absolute, by default in the working directory.

    Unlike `os.path.abspath`, this keeps "..", whose meaning depends on the links before it.
    """
    if not path.startswith("/"):
        path = f"{directory or os.getcwd()}/{path}"
    return "/" + "/".join(name for name in path.split("/") if name not in ("", "."))


def locate_file(path: str) -> str:
    """Return the absolute path of a log, pidfile or input file.

    ".." is removed as text if the resulting directory exists, so that "../app.env" lies beside a
    link in `chdir`. Stored logs and records are found by that name. Otherwise the path has the
    meaning of path_resolution(7). `config.parent_references` refuses the ambiguous values.
    """
    collapsed = os.path.abspath(path)
    if ".." not in path or os.path.isdir(os.path.dirname(collapsed)):
        return collapsed
    literal = absolute_path(path)
    return literal if os.path.isdir(os.path.dirname(literal)) else collapsed


def canonical_path(path: str) -> str:
    """Return an absolute name without symbolic links for a path, which need not exist.

    A user with write access can create a chain of links that exhausts Python's stack, or replace
    a link while it is read. Such a path is returned unresolved, as with a loop of links, so the
    result does not prove that a path is safe to open.
    """
    try:
        return os.path.realpath(path)  # noqa: TID251
    except RecursionError, OSError:
        return os.path.abspath(path)


def has_other_writers(fd: int, status: os.stat_result, uid: int = 0) -> bool:
    """Return whether a file's mode lets anyone but its owner, our user and `uid` write to it."""
    return has_writers_besides(fd, status, (os.geteuid(), uid))


def has_writers_besides(fd: int, status: os.stat_result, uids: Iterable[int]) -> bool:
    """Return whether a file's mode lets anyone but its owner and these users write to it."""
    if not status.st_mode & stat.S_IWGRP or status.st_mode & stat.S_IWOTH:
        return bool(status.st_mode & stat.S_IWOTH)
    return not any(lib.lowsuper_has_private_group(fd, user) for user in {status.st_uid, *uids})


def list_log_writers(fd: int) -> set[int]:
    """Return the users whose output lowsuper has written to a file; see `logfile.c`."""
    try:
        names = os.listxattr(f"/proc/self/fd/{fd}")  # `fd` may be an O_PATH descriptor
    except OSError:
        return set()  # the file system has no extended attributes
    numbers = (name.rpartition(".")[2] for name in names if name.startswith(_WRITER_PREFIXES))
    return {int(each) for each in numbers if each.isdecimal()}


def is_owned(fd: int, status: os.stat_result) -> bool:
    """Return whether a file is owned by root or our user, and no other user can write to it."""
    return status.st_uid in (0, os.geteuid()) and not has_other_writers(fd, status)


def is_named(fd: int, name: str, dir_fd: int) -> bool:
    """Return whether `name` still refers to an open file, as a lock file must."""
    try:
        return os.path.samestat(os.stat(name, dir_fd=dir_fd, follow_symlinks=False), os.fstat(fd))
    except FileNotFoundError:
        return False


def is_trusted(path: str, dir_fd: int) -> bool:
    """Return whether `path` resolves to `dir_fd` and other users cannot redirect it."""
    try:
        fd = open_trusted(path)
    except OSError, UntrustedPathError:
        return False
    with closing_fd(fd):
        return os.path.samestat(os.fstat(fd), os.fstat(dir_fd))


def open_trusted(path: str, *, sticky: bool = False, create: bool = False) -> int:
    """Open a trusted directory with O_PATH; the caller closes it.

    Args:
        path: The directory to open.
        sticky: Accept shared directories with the sticky bit, in which users cannot replace each
            other's entries.
        create: Create missing directories with mode 0755.

    Raises:
        UntrustedPathError: Another user could redirect the path.
        OSError: The directory cannot be opened or created.
    """
    path = path if path.startswith("/") else f"{os.getcwd()}/{path}"
    exposed = pathpolicy.find_exposed(path) if _has_containers else b""
    is_exposed = bool(exposed) and pathpolicy.is_exposed(path, exposed)
    resolver = _PathResolver(sticky, create and not is_exposed)
    try:
        if is_exposed:
            _follow_exposed(resolver, path, exposed, create=create)
        else:
            resolver.follow(path)
    except BaseException:
        os.close(resolver.fd)
        raise
    return resolver.fd


def _follow_exposed(resolver: _PathResolver, path: str, exposed: bytes, *, create: bool) -> None:
    """Resolve a path in which a container can create links, as far as the path policy agrees."""
    prefix = ""
    for name in filter(None, path.split("/")):
        if create:
            with suppress(FileExistsError):
                os.close(make_directory(name, resolver.fd, CREATE_MODE))
        prefix += f"/{name}"
        try:
            with pathpolicy.ResolvedPath(prefix, "stat", exposed=exposed) as checked:
                resolver.follow(name)
                if checked.fd < 0 or not os.path.sameopenfile(checked.fd, resolver.fd):
                    raise UntrustedPathError(f"{prefix} was replaced while it was opened")
        except pathpolicy.PathRefusedError as error:
            raise UntrustedPathError(str(error.strerror)) from None


class _PathResolver:
    """Resolves a path from the root. `fd` is the current directory; the caller closes it."""

    __slots__ = ("_create", "_is_shared", "_links", "_sticky", "fd")

    def __init__(self, sticky: bool, create: bool) -> None:
        self._sticky = sticky
        self._create = create
        self._is_shared = False  # other users can create entries in the current directory
        self._links = 0
        self.fd = os.open("/", PATH_FLAGS)

    def follow(self, path: str) -> None:
        """Resolve `path` from the current directory, following symbolic links."""
        if path.startswith("/"):
            self._enter(os.open("/", PATH_FLAGS))
        names = path.split("/")
        for index, name in enumerate(names):
            if name in ("", "."):
                continue
            fd = self._open(name)
            if not stat.S_ISLNK(os.fstat(fd).st_mode):
                self._enter(fd)
                continue
            with closing_fd(fd):
                target = self._read_link(fd)
            self.follow("/".join((target, *names[index + 1 :])))
            return

    def _open(self, name: str) -> int:
        try:
            return os.open(name, PATH_FLAGS, dir_fd=self.fd)
        except FileNotFoundError:
            if not self._create:
                raise
        with suppress(FileExistsError):  # another process was faster; `follow` checks its entry
            os.close(make_directory(name, self.fd, CREATE_MODE))
        return os.open(name, PATH_FLAGS, dir_fd=self.fd)

    def _enter(self, fd: int) -> None:
        """Take ownership of `fd` as the current directory and verify that it is trusted."""
        os.close(self.fd)
        self.fd = fd
        status = os.fstat(fd)
        if not stat.S_ISDIR(status.st_mode):
            raise NotADirectoryError(ENOTDIR, os.strerror(ENOTDIR), describe_fd(fd))
        self._is_shared = has_other_writers(fd, status)
        if status.st_uid not in (0, os.geteuid()):
            raise UntrustedPathError(f"{describe_fd(fd)} belongs to uid {status.st_uid}")
        if self._is_shared and not (self._sticky and status.st_mode & stat.S_ISVTX):
            raise UntrustedPathError(
                f"{describe_fd(fd)} is writable by users other than uid {status.st_uid}"
            )

    def _read_link(self, fd: int) -> str:
        status = os.fstat(fd)
        # In a shared directory, trust depends on the symlink's owner. Reject multiple links too:
        # another user could have hard-linked a symlink that root created elsewhere.
        if self._is_shared and (status.st_uid not in (0, os.geteuid()) or status.st_nlink > 1):
            raise UntrustedPathError(
                f"{describe_fd(fd)} is an untrusted symbolic link (uid {status.st_uid})"
            )
        self._links += 1
        if self._links > MAX_LINKS:
            raise OSError(ELOOP, os.strerror(ELOOP), describe_fd(fd))
        return os.readlink("", dir_fd=fd)


def make_directory(name: str, dir_fd: int, mode: int) -> int:
    """Create a directory with exactly `mode`; return a descriptor that the caller closes.

    Raises:
        OSError: The directory exists, cannot be created, or was replaced before it was opened.
    """
    os.mkdir(name, mode, dir_fd=dir_fd)
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    fd = os.open(name, flags, dir_fd=dir_fd)
    try:
        os.fchmod(fd, mode)  # override the umask; EPERM if another user replaced the directory
    except OSError:
        os.close(fd)
        raise
    return fd


def describe_fd(fd: int) -> str:
    """Return the current path of an open file, for use in messages."""
    try:
        return os.readlink(f"/proc/self/fd/{fd}")
    except OSError:
        return "a directory in the path"
