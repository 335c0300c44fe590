"""Let a job in a jail run `lowsuper is-healthy` and `status`; the control socket is outside.

The socket is in the jail's private /dev, and so leaves no file behind. It answers no request that
changes anything, because root in a jail has fewer privileges than the master.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress

from lowsuper.control.discovery import PARENT_VARIABLE
from lowsuper.core.base.errors import SpawnPlanError
from lowsuper.linux import unix
from lowsuper.linux.loop import READ
from lowsuper.linux.native import move_high
from lowsuper.linux.primitives import _socket
from lowsuper.process.user import resolve_master
lazy from lowsuper.control.permissions import ClientIdentity
lazy from lowsuper.control.server import ControlServer
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.linux.acceptor import ACCEPT_RETRY_DELAY
lazy from lowsuper.linux.loop import EventLoop

PATH = "/dev/.lowsuper.sock"
TIMER = "status socket"
_REQUESTS = frozenset(("hello", "status"))


def export_if_needed() -> bool:
    """Name the socket to the daemons, unless there is no control socket or the jail mounts it."""
    _, _, control_socket = os.environ.get(PARENT_VARIABLE, "").partition(":")
    if not control_socket or os.path.exists(control_socket):
        return False
    os.environ[PARENT_VARIABLE] = f"{os.getpid()}:{PATH}"
    return True


class StatusSocket:
    """Serves root and the master's user."""

    def __init__(
        self, loop: EventLoop, spec: MasterSpec, get_server: Callable[[], ControlServer]
    ) -> None:
        """Begin to listen, or raise OSError."""
        self._loop = loop
        self._get_server = get_server
        self._socket = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM | _socket.SOCK_NONBLOCK)
        self._socket.bind(PATH)
        os.chmod(PATH, 0o600)
        with suppress(SpawnPlanError):  # a hook may create the user
            if (identity := resolve_master(spec)) is not None:
                os.chown(PATH, identity.uid, -1)
        self._socket.listen()
        self._resume()

    def stop(self) -> None:
        """Accept no further client. The master is exiting, which closes the socket."""
        self._loop.cancel_timer(TIMER)
        self._loop.unwatch(self._socket.fileno())

    def _resume(self) -> None:
        self._loop.watch(self._socket.fileno(), READ, self._accept)

    def _accept(self) -> None:
        try:
            fd, _ = self._socket._accept()  # type: ignore[attr-defined]
        except BlockingIOError, ConnectionAbortedError:
            return
        except OSError:  # out of descriptors
            self._loop.unwatch(self._socket.fileno())
            self._loop.set_timer(TIMER, self._loop.now() + ACCEPT_RETRY_DELAY, self._resume)
            return
        client = _socket.socket(fileno=move_high(fd))
        client.setblocking(False)
        pid, uid, _ = unix.peer_credentials(client)
        self._get_server().admit(client, ClientIdentity(pid, uid, _REQUESTS))
