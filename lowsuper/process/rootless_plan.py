"""Adapt a spawn plan to the namespaces of `linux.rootless`.

The helper would judge the host's paths by the owners that it sees in there. The master therefore
opens the logs and the sources of the mounts, and the helper receives descriptors.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from stat import S_ISFIFO, S_ISVTX

from lowsuper.linux import mount, subordinate_ids
from lowsuper.linux.files import close_with, closing_fd
from lowsuper.linux.host_paths import HostPath
from lowsuper.linux.native import lib
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.process.plan import LOG_FD, OPEN_AS_LOG, FdSource
lazy from lowsuper.core.spec.paths import PathUse
lazy from lowsuper.linux.paths import pathpolicy
lazy from lowsuper.process.plan import SpawnMount, SpawnPlan

_NOT_BIND = lib.LOWSUPER_MOUNT_NEW | lib.LOWSUPER_MOUNT_PROTECT | lib.LOWSUPER_MOUNT_SYMLINK


def prepare(plan: SpawnPlan, stack: ExitStack) -> Callable[[], SpawnPlan]:
    """Open a plan's paths, or raise OSError. Return the function that completes it inside.

    `stack` receives the descriptors. The helper starts in the plan's network namespace.
    """
    sources = _resolve_sources(plan, stack)
    fds = _open_files(plan, stack)
    streams = _list_streams(plan, fds)
    root = plan.root
    if root is not None:  # the cache is private, but a link of root's may lead to it
        root = os.fsencode(canonical_path(os.fsdecode(root)))

    def complete() -> SpawnPlan:
        for fd in streams:
            with suppress(OSError):
                _share_stream(fd, plan)
        mounts = tuple(x if y is None else _clone(plan, x, y) for x, y in sources)
        return plan.replace(fds=fds, log=None, mounts=mounts, root=root, netns=None)

    return complete


def _list_streams(plan: SpawnPlan, opened: tuple[FdSource, ...]) -> list[int]:
    """Return the pipes and terminals that the daemon's user must be able to open as /dev/fd/N.

    The master's own streams are left alone, as are the paths that the user has configured. Any
    other terminal is one that the master has created.
    """
    fds = {
        each.fd
        for source, each in zip(plan.fds, opened, strict=True)
        if plan.uid and (source.fd >= 0 or _is_logger_fifo(source, each.fd))
    }
    own = []
    for fd in (0, 1, 2):
        with suppress(OSError):
            own.append(os.fstat(fd))
    streams = []
    for fd in fds:
        with suppress(OSError):
            status = os.fstat(fd)
            is_stream = S_ISFIFO(status.st_mode) or os.isatty(fd)
            if is_stream and not any(os.path.samestat(status, each) for each in own):
                if os.isatty(fd) and status.st_uid == os.geteuid():
                    os.fchmod(fd, 0o600)
                    os.fchown(fd, -1, os.getegid())  # the namespace does not map the group tty
                streams.append(fd)
    return streams


def _is_logger_fifo(source: FdSource, fd: int) -> bool:
    """A path for the output is opened as a log, unless it is in the master's state directory."""
    is_internal = source.target in (1, 2) and source.fd != LOG_FD and source.flags != OPEN_AS_LOG
    return is_internal and S_ISFIFO(os.fstat(fd).st_mode)


def _share_stream(fd: int, plan: SpawnPlan) -> None:
    """Let the daemon's user open a stream.

    Root gives it to that user. Here it gets the user's group, because the master must stay the
    owner to open a FIFO again. But group 0 is the master's own, which other users may share.
    """
    if os.isatty(fd) and not plan.gid:
        os.fchmod(fd, 0o600)
        os.fchown(fd, plan.uid or 0, -1)
    else:
        os.fchown(fd, -1, plan.gid or 0)
        os.fchmod(fd, 0o660 | os.fstat(fd).st_mode & S_ISVTX)  # the logger's mark; see fifo.c


def _open_files(plan: SpawnPlan, stack: ExitStack) -> tuple[FdSource, ...]:
    """Return a plan's descriptors with its logs and its terminal opened, as descriptors.c would."""
    uid = subordinate_ids.to_host(plan.uid or 0)

    def open_source(source: FdSource) -> FdSource:
        path = (plan.log or b"") if source.fd == LOG_FD else source.path
        is_log = source.fd == LOG_FD or source.flags == OPEN_AS_LOG
        name = os.fsdecode(path)
        try:
            if is_log:
                fd = pathpolicy.open_log(name, "log", uid)
            else:
                flags = source.flags | os.O_NOCTTY
                fd = pathpolicy.open_path(name, "modify", flags, source.mode, exposed=plan.exposed)
        except OSError as error:
            raise pathpolicy.wrap("log" if is_log else "open", name, error) from None
        return FdSource(source.target, close_with(stack, fd))

    return tuple(each if each.fd >= 0 else open_source(each) for each in plan.fds)


def _resolve_sources(plan: SpawnPlan, stack: ExitStack) -> list[tuple[SpawnMount, HostPath | None]]:
    """Return each mount with its source, if that is a path; see `step_sources` in mounts.c."""
    # The master opens the sources, so one that does not respond blocks it.
    has_caps = (plan.caps or 0) & lib.LOWSUPER_FILE_CAPS and not plan.caps_are_limit
    is_unprivileged = bool(plan.uid) and not has_caps
    found: list[tuple[SpawnMount, HostPath | None]] = []
    for each in plan.mounts:
        if each.fd >= 0 or each.flags & _NOT_BIND:
            found.append((each, None))
            continue
        path = os.fsdecode(each.source)
        is_standard = each.flags & lib.LOWSUPER_MOUNT_OPTIONAL
        use: PathUse = "read" if is_unprivileged or each.read_only else "modify"
        try:
            source = HostPath(path, use, b"" if is_standard else plan.exposed)
        except OSError as error:
            if is_standard and isinstance(error, FileNotFoundError):
                continue
            raise pathpolicy.wrap("mounts", path, error) from None
        stack.callback(source.close)
        found.append((each, source))
    return found


def _clone(plan: SpawnPlan, bind: SpawnMount, source: HostPath) -> SpawnMount:
    """Return a bind mount with a detached copy of its source, which the next child inherits."""
    subject = os.fsdecode(bind.source)
    try:
        with closing_fd(source.open_for_mount()) as fd:
            tree_fd = mount.clone_tree(f"/proc/self/fd/{fd}")
    except OSError as error:
        raise pathpolicy.wrap("mounts", subject, error) from None
    attributes = mount.ATTR_RDONLY if bind.read_only else 0
    mount.set_attributes(tree_fd, attributes, subject, is_private=not plan.follows_mounts)
    os.set_inheritable(tree_fd, True)
    return bind.replace(fd=tree_fd)
