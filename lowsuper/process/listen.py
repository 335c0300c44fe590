"""The sockets that daemons find open (`listen`): the master opens each once and keeps it.

So nobody who connects is refused while a daemon is started again: whoever comes waits in the queue
of the socket. See sd_listen_fds(3).
"""

from __future__ import annotations

import contextlib
import os
from select import POLLRDHUP, poll

from lowsuper.core.errors import KernelError
from lowsuper.linux.listener import Listener, close_each, open_ahead

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.values import Endpoint
    from lowsuper.process.plan import Identity

OPTION = "listen"
BACKLOG = 4096
"""What net.core.somaxconn allows at most, as a rule; the kernel takes the lesser."""
FIRST_PORT = 1024  # unless net.ipv4.ip_unprivileged_port_start says otherwise


def open_low_ports(daemons: Iterable[DaemonSpec]) -> None:
    """Open the sockets that take a power, in a process that is about to lose it.

    What cannot be opened is told when its daemon is started.
    """
    for endpoint in list_low_ports(daemons):
        with contextlib.suppress(KernelError):
            open_ahead(OPTION, endpoint, BACKLOG)


def list_low_ports(daemons: Iterable[DaemonSpec]) -> frozenset[Endpoint]:
    """Return the addresses of daemons at which not everybody may listen."""
    found = (each.endpoint for daemon in daemons for each in daemon.listen)
    return frozenset(each for each in found if 0 < each.port < FIRST_PORT)


class Sockets:
    """The sockets of one master, by their addresses. Several daemons may share one."""

    def __init__(self) -> None:
        """Begin without any."""
        self._listeners: dict[Endpoint, Listener] = {}
        self._kept: set[Endpoint] = set()  # of daemons that survive us
        self._mode: int | None = None
        self._identities: Mapping[str, Identity] = {}

    def use(self, spec: MasterSpec, identities: Mapping[str, Identity]) -> None:
        """Take a configuration: open what can be opened now, close what nobody wants any more.

        What cannot be opened is tried again, and told, when the daemon is started. A daemon that
        may run already, or elsewhere, has its sockets opened then, too.

        Args:
            spec: the configuration.
            identities: of its daemons; the file of a socket belongs to its daemon's user.
        """
        self._mode, self._identities = spec.socket_mode, identities
        wanted = {each.endpoint for daemon in spec.daemons for each in daemon.listen}
        close_each(self._close, self._listeners.keys() - wanted)
        for daemon in spec.daemons:
            if daemon.listen and daemon.pidfile is None and daemon.legion is None:
                try:
                    self.open(daemon)
                except KernelError:
                    continue

    def open(self, daemon: DaemonSpec) -> tuple[int, ...]:
        """Return the descriptors of a daemon's sockets, which stay ours.

        Raises:
            KernelError: one cannot be opened.
        """
        return tuple(each.fd for each in self.find(daemon))

    def find(self, daemon: DaemonSpec) -> tuple[Listener, ...]:
        """Return a daemon's sockets, which stay ours; those that are not open yet are opened.

        Raises:
            KernelError: one cannot be opened.
        """
        identity = self._identities.get(daemon.name)
        owner = (-1, -1) if identity is None else (identity.uid, identity.gid)
        for each in daemon.listen:
            endpoint = each.endpoint
            if endpoint not in self._listeners:
                listener = Listener(OPTION, endpoint, self._mode, owner, backlog=BACKLOG)
                os.set_blocking(listener.fd, True)  # as daemons expect it of a new socket
                self._listeners[endpoint] = listener
            if daemon.pidfile is not None:
                self._kept.add(endpoint)
        return tuple(self._listeners[each.endpoint] for each in daemon.listen)

    def repair(self, daemon: DaemonSpec, before_close: Callable[[int], None]) -> None:
        """Repair the daemon's unusable sockets, or close them so that `find` opens new ones.

        Args:
            daemon: is about to be started, or to wait for a connection.
            before_close: called with each descriptor that is going to be closed.

        Raises:
            KernelError: a socket file cannot be removed.
        """
        for each in daemon.listen:
            listener = self._listeners.get(each.endpoint)
            if listener is None:
                continue
            if each.endpoint.port and _is_shut_down(listener):
                # A TCP socket can listen again, without the privilege that bind(2) may need.
                with contextlib.suppress(OSError):
                    listener.socket.listen(BACKLOG)
            if _is_shut_down(listener) or _is_unlinked(listener):
                with contextlib.suppress(OSError):  # `find` reports a missing directory
                    listener.restore_directory()
                before_close(listener.fd)
                self._listeners.pop(each.endpoint).close()

    def close(self) -> None:
        """Close all; the files of those that others still have stay."""
        close_each(self._close, list(self._listeners))

    def _close(self, endpoint: Endpoint) -> None:
        self._listeners.pop(endpoint).close(remove=endpoint not in self._kept)


def _is_shut_down(listener: Listener) -> bool:
    """Return whether a daemon called shutdown(2), which affects every copy of the socket."""
    poller = poll()
    poller.register(listener.fd, POLLRDHUP)
    return bool(poller.poll(0))


def _is_unlinked(listener: Listener) -> bool:
    """Return whether the socket's path is known to no longer lead to it."""
    if listener.file is None:
        return False
    try:
        status = os.lstat(listener.path)
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return (status.st_dev, status.st_ino) != listener.file
