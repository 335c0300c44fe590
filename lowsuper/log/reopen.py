"""Find the output streams that a daemon could not open as /dev/stdout or /dev/stderr."""

from __future__ import annotations

import os
from stat import S_IMODE, S_ISSOCK, S_IWOTH

from lowsuper.process.plan import LOG_FD, OPEN_AS_LOG

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.process.plan import SpawnPlan

DEVICE_DIRECTORIES = (b"/dev", b"/dev/pts")


def share_pipe(fd: int) -> None:
    """If `fd` is an anonymous pipe, try to allow all users to reopen it for writing.

    This is safe, because such a pipe is reachable only through a process that has it open.
    """
    try:
        if os.readlink(f"/proc/self/fd/{fd}").startswith("pipe:["):
            os.fchmod(fd, S_IMODE(os.fstat(fd).st_mode) | 0o022)
    except OSError:
        return  # another user owns the pipe


def select_streams(spec: DaemonSpec, plan: SpawnPlan) -> list[int]:
    """Return the daemon's descriptors that need a relay; see `master.relays`.

    The master's own output pipes are shared instead, where possible.
    """
    uid = os.geteuid() if plan.uid is None else plan.uid
    outlives_master = spec.pidfile is not None and os.getpid() != 1
    may_relay = not outlives_master and not spec.quick_restart  # a spare predates its run's pipes
    has_terminal = any(each.target == each.fd == 0 for each in plan.fds) and os.isatty(0)
    targets = []
    for source in plan.fds:
        if source.target not in (1, 2):
            continue
        log = (spec.log_stderr if source.target == 2 else None) or spec.log
        if source.fd in (1, 2):
            if not _can_reopen(source.fd, uid):
                share_pipe(source.fd)
            needs_relay = may_relay and not has_terminal and not _can_reopen(source.fd, uid)
        elif log is not None and log.piped:
            needs_relay = source.fd in (LOG_FD, log.fd) and not source.path
        elif source.fd == LOG_FD or source.flags == OPEN_AS_LOG:
            is_device = os.path.dirname(source.path or plan.log or b"") in DEVICE_DIRECTORIES
            needs_relay = may_relay and uid != os.geteuid() and not is_device
        else:
            needs_relay = False
        if needs_relay:
            targets.append(source.target)
    return targets


def _can_reopen(fd: int, uid: int) -> bool:
    status = os.fstat(fd)
    if S_ISSOCK(status.st_mode):
        return False
    if uid != os.geteuid():
        return status.st_uid == uid or bool(status.st_mode & S_IWOTH)
    path = f"/proc/self/fd/{fd}"
    return os.access(path, os.W_OK) or not os.path.lexists(path)  # no relay helps without /proc
