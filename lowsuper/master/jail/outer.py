"""The requests for which a jailed master waits on the outer process; see `master.jail.runner`."""

from __future__ import annotations

import os
from collections.abc import Callable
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
        self._worker: _socket.socket | None = None  # see `prepare_writer`

    @property
    def loss(self) -> Fault | None:
        """Why the outer process is dropping the jail's output, as it has last reported."""
        return self._channel.loss

    def has_same_files(self) -> bool:
        """Like the function in `master.file_versions`."""
        fields = self._request("files")
        return fields[:1] == ["1"]

    def list_changed_files(self) -> list[str]:
        """Return the changed configuration files, unless one of them is on a file server."""
        fields = self._request("files")
        return fields[1:]

    def confirm_offer(self) -> str:
        """Make the outer process switch to the offered configuration too; return any error.

        There is no time limit, because a late response could still be either outcome.
        """
        fields = self._request("applied", self._channel.taken_offer, is_timed=False)
        return fields[1] if fields else "the master outside the jail has not confirmed the change"

    def prepare_writer(self) -> None:
        """Have the worker for the next `start_writer` started now."""
        with suppress(OSError):
            self._worker = self._worker or self._open("writer")

    def start_writer(self, role: int, plan: SpawnPlan, name: str) -> int:
        """Return the channel of a new writer outside the jail, or -1; see `jail.writers`."""
        details = (str(role), name, *map(os.fsdecode, plan.programs))
        fds: list[int] = []
        with suppress(OSError), closing(self._worker or self._open("writer")) as own:
            self._worker = None
            send(own, *details, fds=tuple(each.fd for each in plan.fds))
            _, fds = _await_response(own, TIMEOUT)
        if fds:
            return move_high(fds[0])
        if not self._has_warned:
            self._has_warned = True
            self._log_line(
                "cannot start a process that writes logs outside the jail; "
                "if the jail is killed, the last lines of output can be lost"
            )
        return -1

    def _request(self, *message: str, is_timed: bool = True) -> list[str]:
        """Return the fields of the response, which are empty after a failure."""
        with suppress(OSError), closing(self._open(*message)) as own:
            return _await_response(own, TIMEOUT if is_timed else None)[0]
        return []

    def _open(self, *message: str) -> _socket.socket:
        """Send a request, and return the socket for its response, or raise OSError."""
        if os.getpid() != self._pid:
            raise BrokenPipeError  # a worker has closed the channel
        own, other = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        with closing(other):
            try:
                self._channel.send(*message, fds=(other.fileno(),))
            except OSError:
                own.close()
                raise
        return own


def _await_response(own: _socket.socket, timeout: float | None) -> tuple[list[str], list[int]]:
    own.settimeout(timeout)
    response = receive(own)
    own.settimeout(TIMEOUT)
    with suppress(OSError):
        own.recv(1)  # end of file: the outer process has finished
    return response
