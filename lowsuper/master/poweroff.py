"""Finds out whether the master's exit would kill the smart daemons, which must then be stopped.

That is so in a container, and in a shutdown of the system. systemd sends the same signal for that
as for a stop of the unit, which smart daemons must survive, so the master has to ask it.

With a pod's shareProcessNamespace, the master cannot tell that its exit ends the container. It
leaves smart daemons to be killed, and takes the SIGTERM after a hook's shutdown as a request to
kill all others.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.units import SECOND, format_duration
from lowsuper.core.events import SmartFateChanged
from lowsuper.core.master.decode import ReloadRequest, decode_request
from lowsuper.core.master.states import LEAVE, STOP, UNDECIDED
from lowsuper.core.spec.model import outlives_master
from lowsuper.linux import proc
lazy from lowsuper.core.events import MasterEvent
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.linux import systemd
lazy from lowsuper.linux.fork import CHANNEL_FD
lazy from lowsuper.master.runtime import ProcessRuntime
lazy from lowsuper.process import worker

TIMER = "system state"
RETRY_TIMER = "system state retry"
SIGNAL_DELAY = 20 * SECOND  # leaves most of the default TimeoutStopSec, 90 s, to the daemons
TIMEOUT = 300 * SECOND
RETRY_PERIOD = 3 * SECOND
RETRY_DELAY = SECOND // 4

# Downloaded programs often keep a suffix, as in tini-static and dumb-init_1.2.5_x86_64.
CONTAINER_INITS = ("tini", "docker-init", "dumb-init", "catatonit", "podman-init")
SYSTEM_OPTIONS = (  # of lowsuper-init; see `parse_system_option`
    *("--on-crash=", "--start-timeout=", "--deadline=", "--console="),
    *("--roots=", "--root=", "--busybox-signals"),
)
INITIAL_PID_NAMESPACE = 0xEFFFFFFC  # PROC_PID_INIT_INO


def ends_pid_namespace() -> bool:
    """Return whether this process is PID 1, or the command of a container's init."""
    if os.getpid() == 1:
        return True
    with suppress(OSError):
        # Below two inits, or in a pod's shared namespace, this does not detect the container's end.
        return os.getppid() == 1 and _is_container_init() and _find_oldest_child() == os.getpid()
    return False


def _is_container_init() -> bool:
    name = proc.stat(1).comm
    if name != "lowsuper-init":
        return name.startswith(CONTAINER_INITS)
    first = proc.read_file("/proc/1/cmdline").partition("\0")[2]
    is_host = os.stat("/proc/self/ns/pid").st_ino == INITIAL_PID_NAMESPACE
    return bool(first) and not first.startswith(SYSTEM_OPTIONS) and not is_host


def _find_oldest_child() -> int:
    """Return the process that PID 1 has started. Its other children are adopted orphans."""
    children = []
    for pid in proc.list_pids():
        with suppress(OSError):
            if (status := proc.stat(pid)).ppid == 1:
                children.append((status.starttime, pid))
    return min(children, default=(0, 0))[1]


class PowerOffDetector:
    """Holds back the first stop signal, and then the exit, while the system's state is unknown."""

    _signal: MasterEvent | None = None  # while it is held back
    _query: worker.Worker | None = None
    _retries_until = 0  # set by the first failure
    _is_undecided = False  # the master waits for a fate, which an earlier signal may have caused

    def __init__(
        self,
        runtime: ProcessRuntime,
        get_spec: Callable[[], MasterSpec],
        post_fate: Callable[[SmartFateChanged], object],
    ) -> None:
        """Take over the stop signals. `post_fate` returns False if the event is undeliverable."""
        self._runtime = runtime
        self._get_spec = get_spec
        self._post_fate = post_fate
        self._loop = runtime.loop
        runtime.signals.on_stop_signal = self._on_first_signal

    def _on_first_signal(self, signal: MasterEvent) -> None:
        self._runtime.signals.on_stop_signal = self._on_later_signal
        self._signal = signal
        if systemd.is_booted() and any(map(outlives_master, self._get_spec().daemons)):
            self._retries_until = 0
            self._loop.set_timer(TIMER, self._loop.now() + SIGNAL_DELAY, self._on_overdue)
            self._ask()
        else:
            self._release_signal()

    def _on_later_signal(self, signal: MasterEvent) -> None:
        if self._loop.timer_deadline(TIMER):
            self._finish()
        self._runtime.post_master(signal)

    def _ask(self) -> None:
        self._close_query()  # that of an earlier signal may be overdue
        try:
            self._query = worker.Worker(
                self._loop, worker.fork(_print_state), on_message=self._on_answer
            )
        except KernelError:
            self._on_answer(b"")

    def _on_answer(self, output: bytes) -> None:
        self._close_query()
        state = output.strip()
        retry_at = self._loop.now() + RETRY_DELAY
        if state not in (b"", b"unknown"):
            self._finish(state)
            return
        self._retries_until = self._retries_until or self._loop.now() + RETRY_PERIOD
        if retry_at < self._retries_until:
            self._loop.set_timer(RETRY_TIMER, retry_at, self._ask)
        else:
            self._finish()

    def _on_overdue(self) -> None:
        self._runtime.log_line(
            "systemctl has not reported the state of the system yet; stopping plain daemons, and "
            f"waiting up to {format_duration(TIMEOUT)} before deciding on smart daemons"
        )
        self._loop.set_timer(TIMER, self._loop.now() + TIMEOUT - SIGNAL_DELAY, self._finish)
        self._is_undecided = True
        self._post_fate(SmartFateChanged(UNDECIDED))
        self._release_signal()

    def _finish(self, state: bytes = b"") -> None:
        self._loop.cancel_timer(TIMER)
        self._loop.cancel_timer(RETRY_TIMER)
        self._close_query()
        if state == b"stopping":
            self._runtime.log.inform("the system is shutting down: stopping all daemons")
            if self._post_fate(SmartFateChanged(STOP, "shutdown (system)")) is not False:
                return
        elif not state:
            self._runtime.log_line(
                "cannot get the state of the system from systemctl; leaving smart daemons running"
            )
        if self._is_undecided:
            self._is_undecided = False
            self._post_fate(SmartFateChanged(LEAVE))
        self._release_signal()

    def _release_signal(self) -> None:
        signal = self._signal
        self._signal = None
        if signal is None:
            return
        if isinstance(decode_request(self._get_spec(), signal), ReloadRequest):
            self._runtime.signals.on_stop_signal = self._on_first_signal  # the stop is yet to come
        self._runtime.post_master(signal)

    def _close_query(self) -> None:
        if self._query is not None:
            self._query.close()
            self._query = None


def _print_state() -> int:
    os.dup2(CHANNEL_FD, 1)
    with suppress(OSError):
        path = f"{os.environ.get('PATH', os.defpath)}:{os.defpath}"
        os.execvpe("systemctl", ("systemctl", "is-system-running"), {"PATH": path})  # noqa: S606
    return 1
