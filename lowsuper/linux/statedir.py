"""Locate, create and securely open the state directory.

All access goes through one descriptor, so the directory stays in use even if it is renamed.
"""

from __future__ import annotations

import os
from errno import EINVAL, EPERM

from lowsuper.core.base.errors import KernelError
from lowsuper.linux import safepath

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

DEFAULT_DIRECTORY = "/run/lowsuper/state"
DIRECTORY_MODE = 0o700
DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def user_directory(environ: Mapping[str, str] = os.environ) -> str:
    """Return lowsuper's XDG state directory, or "" if this user does not own HOME.

    Unlike XDG_RUNTIME_DIR, this directory does not depend on a login session.
    """
    home = environ.get("HOME", "").rstrip("/")
    try:
        if not home.startswith("/") or os.stat(home).st_uid != os.geteuid():
            return ""  # for example after su or setpriv
    except OSError:
        return ""
    base = environ.get("XDG_STATE_HOME", "").rstrip("/")
    return f"{base if base.startswith('/') else f'{home}/.local/state'}/lowsuper"


def user_directories(environ: Mapping[str, str] = os.environ) -> list[str]:
    """Return the runtime directories of a non-root user; a new master uses the first that works.

    Clients search all of them, because XDG_RUNTIME_DIR is not set under cron or su.
    """
    runtime_dir = environ.get("XDG_RUNTIME_DIR", "")
    directories = [f"{runtime_dir.rstrip('/')}/lowsuper"] if runtime_dir.startswith("/") else []
    return [*directories, *filter(None, (user_directory(environ),))]


def default_directory(uid: int) -> str:
    """Return the default state directory for a master that runs as `uid`."""
    if uid == 0:
        return DEFAULT_DIRECTORY
    system_directory = f"{DEFAULT_DIRECTORY}-{uid}"
    # Root creates this directory for a master that drops privileges.
    if os.geteuid() != uid or os.path.isdir(system_directory):
        return system_directory
    if home := user_directory():
        return f"{home}/state"
    parent = os.path.dirname(system_directory)
    while not os.path.exists(parent):
        parent = os.path.dirname(parent)
    if os.access(parent, os.W_OK, effective_ids=True):
        return system_directory
    return f"/tmp/lowsuper-state-{uid}"  # noqa: S108  # `open_directory` checks the owner


def prepare_for(directory: str, uid: int, gid: int) -> None:
    """As root, create the state directory for a master that will switch to `uid`.

    If other users could redirect the path, nothing is created. The master then tries after dropping
    privileges.

    Raises:
        KernelError: The directory cannot be created or belongs to another user.
    """
    directory, name = split(directory)
    path = f"{directory.rstrip('/')}/{name}"
    try:
        parent_fd = safepath.open_trusted(directory, sticky=True, create=True)
    except safepath.UntrustedPathError:
        return
    except OSError as error:
        raise unusable_error(path, error) from error
    try:
        fd = _open_or_create(name, parent_fd)
        try:
            _transfer_ownership(fd, uid, gid)
        finally:
            os.close(fd)
    except (OSError, safepath.UntrustedPathError) as error:
        raise unusable_error(path, error) from error
    finally:
        os.close(parent_fd)


def split(directory: str) -> tuple[str, str]:
    """Validate a state directory path and split it into parent and name."""
    parent, _, name = directory.rstrip("/").rpartition("/")
    if not directory.startswith("/") or name in ("", ".", "..") or "\0" in directory:
        advice = "state-dir must be the absolute path of a directory"
        raise KernelError("state-dir", EINVAL, directory, advice)
    return parent or "/", name


def open_directory(path: str) -> tuple[str, int]:
    """Open a state directory, creating it if necessary; return its path and a descriptor.

    Only root and our user may control its ancestors. The directory must be owned and writable only
    by our user, and must not be a symbolic link. It is created with mode 0700, its parents with
    0755.

    Raises:
        KernelError: The directory is unavailable. The message refers to `state-dir`.
    """
    parent, name = split(path)
    path = f"{parent.rstrip('/')}/{name}"
    try:
        parent_fd = safepath.open_trusted(parent, sticky=True, create=True)
        try:
            return path, open_private(name, parent_fd)
        finally:
            os.close(parent_fd)
    except (OSError, safepath.UntrustedPathError) as error:
        raise unusable_error(path, error) from error


def _open_or_create(name: str, parent_fd: int) -> int:
    try:
        return safepath.make_directory(name, parent_fd, DIRECTORY_MODE)
    except FileExistsError:
        return os.open(name, DIRECTORY, dir_fd=parent_fd)


def open_private(name: str, parent_fd: int) -> int:
    """Open a private directory, creating it if necessary; the caller closes it.

    Raises:
        UntrustedPathError: Another user owns the directory or can write to it.
    """
    fd = _open_or_create(name, parent_fd)
    status = os.fstat(fd)
    reason = ""
    if status.st_uid != os.geteuid():
        reason = f"the directory belongs to uid {status.st_uid}"
    elif safepath.has_other_writers(fd, status):
        reason = "the directory is writable by other users"
    if reason:
        os.close(fd)
        raise safepath.UntrustedPathError(reason)
    return fd


def _transfer_ownership(fd: int, uid: int, gid: int) -> None:
    """Transfer an empty, root-owned directory to `uid`."""
    owner = os.fstat(fd).st_uid
    if owner == uid:
        return
    if owner != os.geteuid():
        raise safepath.UntrustedPathError(f"the directory belongs to uid {owner}")
    if os.listdir(fd):
        raise safepath.UntrustedPathError(f"the directory belongs to uid {owner} and is not empty")
    os.fchmod(fd, DIRECTORY_MODE)
    os.fchown(fd, uid, gid)


def unusable_error(path: str, error: OSError | safepath.UntrustedPathError) -> KernelError:
    """Build the error for an unusable state directory."""
    advice = "set state-dir to a directory that only root and this user can write to"
    if isinstance(error, OSError):
        return KernelError("state-dir", error.errno or 0, path, advice)
    return KernelError("state-dir", EPERM, path, f"{error}; {advice}")


def close_all(fds: list[int]) -> None:
    """Close every descriptor in `fds`."""
    for fd in fds:
        os.close(fd)
