"""The requests for which a jailed master waits on the outer process; see `master.jail.runner`."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import closing, suppress

from lowsuper.jail.channel import receive, send
from lowsuper.linux.native import move_high
from lowsuper.linux.primitives import _socket
lazy from lowsuper.core.report.evidence import Fault
lazy from lowsuper.jail.channel import InnerChannel
lazy from lowsuper.process.plan import SpawnPlan

TIMEOUT = 2.0  # seconds; the outer process may be stopped


class OuterProcess:
    """Sends each request with a socket for its response."""

    def __init__(self, channel: InnerChannel, log_line: Callable[[str], None]) -> None:
        self._channel = channel
        self._log_line = log_line
        self._pid = os.getpid()
        self._has_warned = False

    @property
    def loss(self) -> Fault | None:
        """Why the outer process is dropping the jail's output, as it has last reported."""
        return self._channel.loss

    def has_same_files(self) -> bool:
        """Like the function in `master.file_versions`."""
        fields, _ = self._request("files")
        return fields[:1] == ["1"]

    def list_changed_files(self) -> list[str]:
        """Return the changed configuration files, unless one of them is on a file server."""
        fields, _ = self._request("files")
        return fields[1:]

    def confirm_offer(self) -> str:
        """Make the outer process switch to the offered configuration too; return any error.

        There is no time limit, because a late response could still be either outcome.
        """
        fields, _ = self._request("applied", self._channel.taken_offer, is_timed=False)
        return fields[1] if fields else "the master outside the jail has not confirmed the change"

    def start_writer(self, role: int, plan: SpawnPlan, name: str) -> int:
        """Return the channel of a new writer outside the jail, or -1; see `jail.writers`."""
        details = (str(role), name, *map(os.fsdecode, plan.programs))
        _, fds = self._request("writer", details=details, fds=tuple(x.fd for x in plan.fds))
        if fds:
            return move_high(fds[0])
        if not self._has_warned:
            self._has_warned = True
            self._log_line(
                "cannot start a process that writes logs outside the jail; "
                "if the jail is killed, the last lines of output can be lost"
            )
        return -1

    def _request(
        self,
        *message: str,
        details: Sequence[str] = (),
        fds: tuple[int, ...] = (),
        is_timed: bool = True,
    ) -> tuple[list[str], list[int]]:
        """Return the fields and descriptors of the response, which are empty after a failure."""
        if os.getpid() != self._pid:
            return [], []  # a worker has closed the channel
        with suppress(OSError):
            own, other = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
            with closing(own):
                with closing(other):
                    if details:
                        send(own, *details, fds=fds)
                    self._channel.send(*message, fds=(other.fileno(),))
                own.settimeout(TIMEOUT if is_timed else None)
                response = receive(own)
                own.settimeout(TIMEOUT)
                with suppress(OSError):
                    own.recv(1)  # end of file: the outer process has finished
                return response
        return [], []
