"""Check the pidfiles of smart daemons, and the directory of their records."""

from __future__ import annotations

import os
import stat
from contextlib import suppress

from lowsuper.check.conditions import find_directory, require_output
from lowsuper.check.file_tree import FileTree, UnusableError
from lowsuper.check.programs import read_head
from lowsuper.linux.paths import safepath
from lowsuper.linux.process_identity import ELF
lazy from lowsuper.check.conditions import Findings, StartConditions
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.linux.paths import pathpolicy
lazy from lowsuper.process.plan import UserIdentity

_READ_ONLY_ADVICE = (
    "mount a tmpfs there, or set state-dir and runtime-dir to writable directories; in a "
    "container, set LOWSUPER_STATE_DIR and LOWSUPER_RUNTIME_DIR, which clients also read, to "
    "directories below /dev/shm"
)
_PRIVATE_ADVICE = (
    "use a directory that only root and the master's user can modify "
    "(in a container, below /dev/shm)"
)


def check_pidfile(
    conditions: StartConditions, daemon: DaemonSpec, identity: UserIdentity | None, found: Findings
) -> None:
    """Check the pidfile of a daemon that runs as `identity`."""
    assert daemon.pidfile is not None
    files = conditions.files
    path = conditions.locate_output(daemon.pidfile)
    origin = daemon.origin.of_key("pidfile", daemon.pidfile)
    parent = os.path.dirname(path)
    with found.about(origin):
        _require_file_type(files, path)
    repair = conditions.find_late_repair(daemon)
    # Many programs create the directory of their pidfile.
    with found.about(origin, repair or ("" if daemon.daemonize else "the program")):
        host = find_directory(files, parent).host
        if daemon.daemonize:
            require_output(files, path, conditions.restricted)
            if host and (writers := describe_untrusted_writers(host, identity)):
                advice = "use a directory that only root can write to, such as /run"
                found.warn(origin, f"{writers} {parent} and could replace the pidfile", advice)
        elif host and (rejection := explain_rejection(f"{host}/{os.path.basename(path)}")):
            found.warn(origin, f"{rejection} and will be rejected", "remove it")
        else:
            with found.about(origin, is_vital=False):
                require_output(files, path, conditions.limit(identity, daemon.caps))
    is_relative = not os.path.join(conditions.spec.chdir or "", daemon.pidfile).startswith("/")
    if is_relative and daemon.chdir is not None and not daemon.daemonize:
        reason = "the path is relative to the master's working directory, not the daemon's chdir"
        found.warn(origin, reason, "use an absolute path")


def _require_file_type(files: FileTree, path: str) -> None:
    with suppress(OSError):
        file = files.find(path)
        if stat.S_ISDIR(file.mode):
            raise UnusableError("path is a directory", "specify a file")
        # A pidfile may happen to have an execute bit.
        is_executable = stat.S_ISREG(file.mode) and file.mode & 0o111
        if is_executable and (read_head(file) or b"").startswith((ELF, b"#!")):
            reason = "path is a program, not a pidfile"
            raise UnusableError(reason, "put the pidfile before the command")


def explain_rejection(path: str) -> str:
    """Return why `pidfile.file` would reject an existing pidfile, or ""."""
    try:
        status = os.lstat(path)
    except OSError:
        return ""
    if stat.S_ISLNK(status.st_mode):
        return "the pidfile is a symbolic link"
    if not stat.S_ISREG(status.st_mode):
        return "the pidfile is not a regular file"
    return "the pidfile has multiple hard links" if status.st_nlink > 1 else ""


def describe_untrusted_writers(directory: str, identity: UserIdentity | None) -> str:
    """Return a phrase such as "uid 7 can write to" if others can replace files in a directory.

    Root, the current user and `identity` are trusted. A sticky directory that one of them owns is
    safe.
    """
    uid, gid = (os.geteuid(), os.getegid()) if identity is None else (identity.uid, identity.gid)
    status = os.stat(directory)
    if status.st_uid not in (0, os.geteuid(), uid):
        return f"uid {status.st_uid} can write to"
    if status.st_mode & stat.S_ISVTX:
        return ""
    if status.st_mode & stat.S_IWOTH:
        return "any user can write to"
    if status.st_mode & stat.S_IWGRP and status.st_gid not in (0, gid):
        return f"gid {status.st_gid} can write to"
    return ""


def check_state_directory(path: str, uid: int) -> None:
    """Raise UnusableError or OSError unless a master that becomes `uid` can use a state directory.

    A missing directory is acceptable if the master can create it; see `pidfile.records`.
    """
    if not os.path.isabs(path):
        raise UnusableError("must be an absolute path")
    parent = os.path.dirname(path.rstrip("/")) or "/"
    while not os.path.lexists(parent):
        parent, path = os.path.dirname(parent), parent
    try:
        os.close(safepath.open_trusted(parent, sticky=True))
    except safepath.UntrustedPathError as error:
        if uid != os.geteuid():
            return  # trust can be checked only for the current user
        raise UnusableError(f"unsafe path: {error}", _PRIVATE_ADVICE) from None
    exists = os.path.lexists(path)
    if reason := exists and _explain_exposure(path, uid):
        raise UnusableError(reason, _PRIVATE_ADVICE)
    if os.statvfs(path if exists else parent).f_flag & os.ST_RDONLY:
        raise UnusableError("directory is on a read-only file system", _READ_ONLY_ADVICE)
    if not (exists or os.access(parent, os.W_OK | os.X_OK, effective_ids=True)):
        reason = f"cannot create the directory: user {os.geteuid()} cannot write to {parent}"
        raise UnusableError(reason, _PRIVATE_ADVICE)


def _explain_exposure(path: str, uid: int) -> str:
    status = os.lstat(path.rstrip("/") or "/")
    if not stat.S_ISDIR(status.st_mode):
        return "not a directory"
    if status.st_uid != uid and (status.st_uid != os.geteuid() or os.listdir(path)):
        return f"directory is owned by uid {status.st_uid}"
    with pathpolicy.ResolvedPath(path, "inspect") as directory:
        is_shared = safepath.has_other_writers(directory.fd, status, uid)
    return "directory is writable by other users" if is_shared else ""
