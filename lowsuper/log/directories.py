"""Create the missing directories of log files, for `log-mkdir`."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from errno import ENOENT

from lowsuper.core.base.errors import KernelError, LowsuperError
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.protection import is_below
from lowsuper.linux.paths.safepath import canonical_path, locate_file
from lowsuper.process.user import resolve_master
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.linux.paths import pathpolicy
lazy from lowsuper.process.plan import UserIdentity

type FindUser = Callable[[DaemonSpec], UserIdentity | None]

RESERVED_ADVICE = "log-mkdir does not create the working directory of a daemon"


def list_log_files(spec: MasterSpec, daemon: DaemonSpec | None) -> list[str]:
    """Return the paths of a daemon's log files, or with None those of the master."""
    if daemon is None:
        return [*filter(None, (spec.logto, spec.logto2, spec.daemonize, spec.daemonize2))]
    return [x.path for x in (daemon.log, daemon.log_stderr) if x and x.kind == "file"]


def is_in_run_dir(spec: MasterSpec, path: str) -> bool:
    """Return whether a path is below `%(run-dir)`, where no release link can be meant."""
    return bool(spec.run_dir) and is_below(path, [spec.run_dir, canonical_path(spec.run_dir)])


def find_reserved(
    spec: MasterSpec,
    writer: DaemonSpec | None,
    missing: list[str],
    resolve: Callable[[str], str],
) -> str:
    """Return a missing `chdir` that the directories of a log must not create, or "".

    A directory in its place would block a release link. A dependency may be meant to create it,
    however, and must be able to log. So must the master, or no daemon would start.

    Args:
        writer: The daemon whose log it is, or None for the master.
        missing: The directories that the log lacks, outermost first.
        resolve: Returns the canonical form of a path that starts at the master's directory.
    """
    if writer is None or is_in_run_dir(spec, missing[0]):
        return ""
    own = resolve(writer.chdir) if writer.chdir and writer.root is None else "/"
    if is_below(own, [resolve(missing[0])]):
        return own
    index = index_of(spec)
    for path in map(resolve, missing):
        for each in index.by_directory_name.get(os.path.basename(path), ()):
            awaited = index.expand((*each.requires, *each.wants, *each.after))
            if resolve(each.chdir or "") == path and writer.name not in awaited:
                return path
    return ""


def create_for_master(spec: MasterSpec, path: str) -> None:
    """Create the directories of the master's log, or raise KernelError."""
    if missing := _find_missing(path):
        # The user that the master switches to must be able to rotate the log. A jail has its own.
        with suppress(OSError, LowsuperError):
            if spec.user and spec.jail is None and (user := resolve_master(spec)):
                _create_as(user, missing)
        _create(path)


def create_for_daemon(spec: MasterSpec, daemon: DaemonSpec, find_user: FindUser) -> None:
    """Create the directories of a daemon's logs, or raise KernelError."""
    for each in list_log_files(spec, daemon):
        if os.access(each[: each.rfind("/") + 1], os.F_OK):
            continue  # fast path: this runs for every start
        path = locate_file(each)
        if missing := _find_missing(path):
            if reserved := find_reserved(spec, daemon, missing, canonical_path):
                raise KernelError("chdir", ENOENT, reserved, RESERVED_ADVICE)
            with suppress(OSError):
                if (user := find_user(daemon)) and _belongs_to(user, missing[0], spec, find_user):
                    _create_as(user, missing)
            _create(path)


def _find_missing(path: str) -> list[str]:
    """Return the directories to create for a log, outermost first."""
    missing: list[str] = []
    while (path := os.path.dirname(path)).strip("/") and not os.path.isdir(path):
        missing.insert(0, path)
    return missing


def _belongs_to(user: UserIdentity, directory: str, spec: MasterSpec, find_user: FindUser) -> bool:
    """Return whether a new directory is inside one of a user's, and has only that user's logs."""
    if os.stat(os.path.dirname(directory)).st_uid != user.uid:
        return False
    others = [x for x in spec.daemons if (other := find_user(x)) is None or other.uid != user.uid]
    parents = {os.path.dirname(log) for x in (None, *others) for log in list_log_files(spec, x)}
    directory = canonical_path(directory)
    return not any(is_below(canonical_path(each), [directory]) for each in parents)


def _create_as(user: UserIdentity, missing: list[str]) -> None:
    """Let a user create nested directories, as far as that user's permissions allow."""
    with pathpolicy.ResolvedPath(missing[0], "entry") as first:
        if pid := os.fork():
            os.waitpid(pid, 0)
            return
        try:
            os.umask(0o022)
            os.setgroups(user.groups)
            os.setegid(user.gid)
            os.seteuid(user.uid)  # with the real UID, the user could stop this process
            dir_fd = first.dir_fd
            for name in map(os.path.basename, missing):
                with suppress(FileExistsError):  # or root would create the rest
                    os.mkdir(name, 0o755, dir_fd=dir_fd)
                dir_fd = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=dir_fd)
        finally:
            os._exit(0)


def _create(path: str) -> None:
    """Create the directories that a log still lacks as the master's user, with mode 0755."""
    umask = os.umask(0o022)
    try:
        with pathpolicy.ResolvedPath(path, "inspect", parents=True):
            pass
    except OSError as error:
        if not os.path.isdir(directory := os.path.dirname(path)):  # else the open reports it
            raise pathpolicy.wrap("mkdir", directory, error) from None
    finally:
        os.umask(umask)
