"""Fork a worker: a copy of the master that runs a function that might block the event loop.

A worker executes no program, so it also works in a jail. It has its own session, keeps only the
standard streams and one channel, and is killed when the master exits, even if it is stopped.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from errno import EAGAIN
lazy from typing import NoReturn

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.signals import SIGKILL
from lowsuper.linux import native
from lowsuper.linux.loading.pinning import can_postpone, pin_modules, release_descriptor
from lowsuper.linux.loop import format_traceback

CHANNEL_FD = 3


def fork_worker(work: Callable[[], int], channel_fd: int) -> tuple[int, int]:
    """Start a worker; return its pid and a pidfd that the caller closes.

    Args:
        work: runs in the worker and returns its exit status.
        channel_fd: becomes CHANNEL_FD in the worker. It is closed here, even on failure.

    Raises:
        KernelError: the worker could not be started; no process is left behind.
    """
    if not (os.geteuid() and can_postpone()):
        pin_modules()  # root's worker may change its user
    parent = os.getpid()
    try:
        pid = os.fork()
    except OSError as error:
        os.close(channel_fd)
        raise KernelError("fork", error.errno or EAGAIN) from None
    if pid == 0:
        _run(work, channel_fd, parent)
    os.close(channel_fd)
    try:
        return pid, native.move_high(native.pidfd_open(pid))
    except OSError as error:
        os.kill(pid, SIGKILL)  # the pid cannot be reused until the event loop reaps it
        raise KernelError("pidfd_open", error.errno or EAGAIN) from None


def die_with(parent: int) -> None:
    """Request SIGKILL when the parent exits. Call this again after a change of user."""
    native.lib.lowsuper_set_pdeathsig(SIGKILL)
    if os.getppid() != parent:  # the parent exited before the request
        os._exit(1)


def set_name(name: str) -> None:
    """Set the process name, by which `process.auxiliary` recognises a worker."""
    try:
        # Unlike /proc/self/comm, this file stays writable after a change of user.
        with open("/proc/thread-self/comm", "wb") as file:
            file.write(name.encode())
    except OSError:
        pass  # a chroot without /proc


def _run(work: Callable[[], int], channel_fd: int, parent: int) -> NoReturn:
    """Run the worker. No exception may unwind into the master's stack frames."""
    status = 1
    try:
        die_with(parent)
        release_descriptor()
        gc.freeze()  # a collection would touch, and so copy, all of the master's objects
        gc.enable()
        if channel_fd != CHANNEL_FD:
            os.dup2(channel_fd, CHANNEL_FD, inheritable=False)
        native.close_range(CHANNEL_FD + 1)
        os.setsid()
        set_name("lowsuper-worker")
        status = work()
    except ConnectionError:
        pass  # the master closed the channel and no longer wants the result
    except Exception as error:
        os.write(2, f"lowsuper: worker failed: {format_traceback(error)}\n".encode())
    finally:
        os._exit(status)
