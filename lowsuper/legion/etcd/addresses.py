"""Connects to an etcd server by name, even while a name server is dead.

The host that has failed may have been both the lord and a name server. Each lookup then takes
longer than a whole request may, just when another node has to take over.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from threading import Lock, Thread, local
from time import monotonic
from urllib.parse import urlsplit
lazy from typing import Any

type Address = tuple[socket.AddressFamily, tuple[Any, ...]]


class ServerAddresses:
    """The last known addresses of one server. All of a legion's threads share them."""

    def __init__(self, url: str, patience: float) -> None:
        """Look the server up, which may block.

        This also makes the C library load its resolver modules, which the sandbox prevents later.

        Args:
            url: The server's URL.
            patience: The seconds for which a connection waits for a new lookup.
        """
        self._url = url
        self._patience = patience
        self._lock = Lock()
        self._lookup: Thread | None = None
        self._lookup_deadline = 0.0
        self._known: list[Address] = []
        self._working: Address | None = None
        self._failed_at: dict[Address, float] = {}
        self._thread = local()  # its `address` is the one that the thread has tried last
        self._failure = (0, "")  # the error of the last lookup, if no address is known
        self._look_up()

    def connect(self, timeout: float | None) -> socket.socket:
        """Return a connection to the first address that accepts one.

        Raises:
            OSError: No address is known, or the last one has failed.
        """
        self._refresh()
        addresses = sorted(self._known, key=self._rank)
        if not addresses:
            raise socket.gaierror(*self._failure)
        for address in addresses[:-1]:
            with suppress(OSError):
                return self._connect_to(address, timeout)
        return self._connect_to(addresses[-1], timeout)

    def report_failure(self) -> None:
        """Try the address of this thread's latest connection last from now on.

        A name can stand for all members of a cluster, and one that is cut off from the majority
        still accepts connections.
        """
        address = getattr(self._thread, "address", None)
        if address is not None:
            self._failed_at[address] = monotonic()

    def _rank(self, address: Address) -> tuple[float, bool]:
        """Sort the most promising address first, because a dead one uses up a request's time."""
        return self._failed_at.get(address, 0), address != self._working

    def _connect_to(self, address: Address, timeout: float | None) -> socket.socket:
        self._thread.address = address
        family, target = address
        connection = socket.socket(family, socket.SOCK_STREAM)
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.settimeout(timeout)
            connection.connect(target)
        except OSError:
            connection.close()
            self.report_failure()
            raise
        self._working = address
        return connection

    def _refresh(self) -> None:
        """Wait briefly for a new lookup. If it is slow, it serves a later connection."""
        with self._lock:
            lookup = self._lookup
            if lookup is None or not lookup.is_alive():
                lookup = Thread(target=self._look_up, daemon=True)
                try:
                    lookup.start()
                except RuntimeError:
                    return  # the user has too many threads
                self._lookup = lookup
                self._lookup_deadline = monotonic() + self._patience
        lookup.join(max(0, self._lookup_deadline - monotonic()))

    def _look_up(self) -> None:
        try:
            url = urlsplit(self._url)
            found = socket.getaddrinfo(url.hostname, url.port, type=socket.SOCK_STREAM)
        except ValueError:  # a master starts despite such a URL, for its other legions
            self._failure = (socket.EAI_NONAME, "invalid name")
        except OSError as error:
            self._failure = (error.errno or socket.EAI_FAIL, error.strerror or "")
            if error.errno == socket.EAI_NONAME:
                self._known = []  # the name is gone, so its address may belong to another host
        else:
            self._known = [(family, target) for family, _, _, _, target in found]
