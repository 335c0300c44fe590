"""Find the output streams that a daemon could not, or must not, open as /dev/stdout or /dev/stderr.

A descriptor gives root control of its file: reading, truncating, and changing the owner and mode.
A process with a separate root therefore gets only pipes that carry nothing but its own output.
"""

from __future__ import annotations

import os
from stat import S_IMODE, S_ISSOCK, S_IWOTH

from lowsuper.process.plan import LOG_FD, OPEN_AS_LOG

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.core.spec.values import OutputTarget
    from lowsuper.process.plan import FdSource, SpawnPlan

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


def select_streams(spec: DaemonSpec, plan: SpawnPlan, *, is_jailed: bool) -> list[int]:
    """Return the daemon's descriptors that need a relay; see `master.relays`.

    The master's own output pipes are shared instead, where possible. In a jail, the outer process
    has already replaced the master's log file; see `master.jail.output`.
    """
    uid = os.geteuid() if plan.uid is None else plan.uid
    may_relay = _may_relay(spec)
    has_terminal = _reads_terminal(plan)
    targets = []
    for source, log in _list_outputs(spec, plan):
        if is_confined(spec):
            is_shared = source.fd in (1, 2) and not (has_terminal and os.isatty(source.fd))
            needs_relay = is_shared or _is_host_file(source, log)
        elif source.fd in (1, 2):
            if not _can_reopen(source.fd, uid):
                share_pipe(source.fd)
            needs_relay = may_relay and not has_terminal and not _can_reopen(source.fd, uid)
        elif log is not None and log.piped:
            needs_relay = source.fd in (LOG_FD, log.fd) and not source.path
        elif source.fd == LOG_FD or source.flags == OPEN_AS_LOG:
            is_foreign = is_jailed or uid != os.geteuid()
            needs_relay = may_relay and is_foreign and not _is_device(source, plan)
        else:
            needs_relay = False
        if needs_relay:
            targets.append(source.target)
    return targets


def _list_outputs(spec: DaemonSpec, plan: SpawnPlan) -> list[tuple[FdSource, OutputTarget | None]]:
    """Return stdout and stderr, each with its log, except for files under `log_direct`."""
    outputs = []
    for source in plan.fds:
        if source.target in (1, 2):
            log = (spec.log_stderr if source.target == 2 else None) or spec.log
            if not (spec.log_direct and log is not None and log.kind == "file" and not log.piped):
                outputs.append((source, log))
    return outputs


def _reads_terminal(plan: SpawnPlan) -> bool:
    return any(each.target == each.fd == 0 for each in plan.fds) and os.isatty(0)


def _is_device(source: FdSource, plan: SpawnPlan) -> bool:
    return os.path.dirname(source.path or plan.log or b"") in DEVICE_DIRECTORIES


def is_confined(spec: DaemonSpec) -> bool:
    """Return whether a daemon must not start with a descriptor of the host as its output."""
    return spec.root is not None and _may_relay(spec)  # always true with an image


def _may_relay(spec: DaemonSpec) -> bool:
    outlives_master = spec.pidfile is not None and os.getpid() != 1
    return not outlives_master and not spec.quick_restart  # a spare predates its run's pipes


def _is_host_file(source: FdSource, log: OutputTarget | None) -> bool:
    """Return whether a source is a log file or /dev/null, rather than a pipe of lowsuper."""
    if source.path:
        return source.flags == OPEN_AS_LOG
    return source.fd == LOG_FD or (log is not None and (log.kind == "null" or source.fd == log.fd))


def _can_reopen(fd: int, uid: int) -> bool:
    status = os.fstat(fd)
    if S_ISSOCK(status.st_mode):
        return False
    if uid != os.geteuid():
        return status.st_uid == uid or bool(status.st_mode & S_IWOTH)
    path = f"/proc/self/fd/{fd}"
    return os.access(path, os.W_OK) or not os.path.lexists(path)  # no relay helps without /proc
