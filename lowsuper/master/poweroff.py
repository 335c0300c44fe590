"""Tells a shutdown of the system from a stop of the unit, which smart daemons must survive.

systemd sends the same signal for both, so the master asks it before acting on the signal.
"""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.model import outlives_master
from lowsuper.linux import systemd
from lowsuper.linux.fork import CHANNEL_FD
from lowsuper.process import worker

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from lowsuper.core.events import MasterEvent
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.master.runtime import ProcessRuntime

TIMER = "system state"
TIMEOUT = 20 * SECOND  # leaves most of the default TimeoutStopSec, 90 s, to the daemons


class PowerOffDetector:
    """Holds back the first stop signal until the state of the system is known."""

    _signal: MasterEvent
    _query: worker.Worker | None = None

    def __init__(
        self,
        runtime: ProcessRuntime,
        list_daemons: Callable[[], Iterable[DaemonSpec]],
        stop_all: Callable[[], bool],
    ) -> None:
        """Take over the stop signals. `stop_all` returns whether it has begun a full shutdown."""
        self._runtime, self._list_daemons, self._stop_all = runtime, list_daemons, stop_all
        runtime.signals.post_stop = self._on_first_signal

    def _on_first_signal(self, signal: MasterEvent) -> None:
        runtime, loop, self._signal = self._runtime, self._runtime.loop, signal
        runtime.signals.post_stop = self._on_later_signal
        if not (systemd.is_booted() and any(map(outlives_master, self._list_daemons()))):
            runtime.post_master(signal)
            return
        loop.set_timer(TIMER, loop.now() + TIMEOUT, self._finish)
        with suppress(KernelError):  # the timer expires
            self._query = worker.Worker(loop, worker.fork(_print_state), on_message=self._finish)

    def _on_later_signal(self, signal: MasterEvent) -> None:
        if self._runtime.loop.timer_deadline(TIMER):
            self._finish()
        self._runtime.post_master(signal)

    def _finish(self, output: bytes = b"") -> None:
        self._runtime.loop.cancel_timer(TIMER)
        if self._query is not None:
            self._query.close()
        state = output.strip()
        if state in (b"", b"unknown"):
            self._runtime.log_line(
                "cannot get the state of the system from systemctl; leaving smart daemons running"
            )
        if state != b"stopping" or not self._stop_all():
            self._runtime.post_master(self._signal)


def _print_state() -> int:
    os.dup2(CHANNEL_FD, 1)
    with suppress(OSError):
        path = f"{os.environ.get('PATH', os.defpath)}:{os.defpath}"
        os.execvpe("systemctl", ("systemctl", "is-system-running"), {"PATH": path})  # noqa: S606
    return 1
