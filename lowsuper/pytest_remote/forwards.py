"""Mirror the listening sockets of launched daemons at the same addresses on the host.

ssh accepts a connection before it contacts the guest, so a permanent forwarding would make a dead
daemon look reachable. Each forwarding therefore exists only while the daemon is listening.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from errno import EACCES, EADDRINUSE, EADDRNOTAVAIL, EAFNOSUPPORT, ECONNREFUSED
from ipaddress import ip_address
from pathlib import Path
from threading import Event, Lock, Thread

from lowsuper.client.launch import LaunchError
from lowsuper.core.spec.values import bracket_ipv6
from lowsuper.linux.holders import describe_tcp_holder
from lowsuper.linux.removal import remove_tree
from lowsuper.pytest_remote.agent import Listener
from lowsuper.pytest_remote.channel import MachineError
lazy from lowsuper.pytest_remote.ssh import Connection

POLL_INTERVAL = 0.2
FIRST_EPHEMERAL_PORT = 32768
ADVICE = {
    EADDRINUSE: "; stop the program that uses it, or listen on %(run-address) or in %(run-dir)",
    EACCES: "; use a port above 1023",
}


class EphemeralPortError(MachineError):
    """A port that the guest probably chose at random is in use on the host."""


def expand_address(address: str, run_address: str) -> list[str]:
    """Return the loopback addresses to forward for a socket that is bound to `address`."""
    parsed = ip_address(address)
    if parsed.is_unspecified:
        return [run_address, "127.0.0.1", *(["::1"] if ":" in address else [])]
    return [address] if parsed.is_loopback else []


def _format(listener: Listener) -> str:
    address = bracket_ipv6(listener.address)
    return f"{address}:{listener.port}" if listener.port else address


def _prepare_port(listener: Listener) -> bool:
    """Return whether the host has the address. Raise OSError if the port is unavailable."""
    family = socket.AF_INET6 if ":" in listener.address else socket.AF_INET
    try:
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(listener)
    except OSError as error:
        if error.errno in (EADDRNOTAVAIL, EAFNOSUPPORT):
            return False
        raise
    return True


def _prepare_path(path: Path, run_directory: str) -> bool:
    """Return whether the host can have a socket at `path`. Raise OSError if it is in use."""
    if path.is_relative_to(run_directory) or path.is_relative_to("/tmp"):  # noqa: S108
        path.parent.mkdir(parents=True, exist_ok=True)
    if os.path.lexists(path):
        with socket.socket(socket.AF_UNIX) as probe:
            if not path.is_socket() or probe.connect_ex(str(path)) != ECONNREFUSED:
                raise OSError(EADDRINUSE, os.strerror(EADDRINUSE))
        path.unlink()
    return os.access(path.parent, os.W_OK)


class Forwards:
    """The forwardings of one launch. A thread updates them until `close` is called."""

    def __init__(
        self, connection: Connection, root: str, address: str, directory: str, *, tcp: bool
    ) -> None:
        """Create the run directory on the host and start the thread.

        Args:
            root: The guest directory that contains the copy of the host's files.
            address: The value of %(run-address).
            directory: The value of %(run-dir).
            tcp: False if the guest shares the host's network, as some containers do.
        """
        self._connection = connection
        self._root = root
        self._tcp = tcp
        self._address = address
        self._directory = directory
        self._shares_files = os.path.exists(directory)
        os.makedirs(directory, mode=0o700, exist_ok=self._shares_files)
        self._active: dict[Listener, str] = {}
        self._lock = Lock()
        self._closing = Event()
        self._error: LaunchError | None = None
        self._thread = Thread(target=self._poll, name="lowsuper-forwards", daemon=True)
        self._thread.start()

    def update(self) -> None:
        """Add and remove forwardings to match the guest, or raise LaunchError."""
        with self._lock:
            try:
                self._update()
            except LaunchError as error:
                self._error = error
                raise

    def check(self) -> None:
        """Raise LaunchError if an update fails now or has failed since the previous check."""
        with self._lock:
            error = self._error
            self._error = None
            self._update()
        if error is not None:
            raise error

    def _poll(self) -> None:
        while not self._closing.wait(POLL_INTERVAL):
            with suppress(LaunchError):
                self.update()

    def _update(self) -> None:
        targets: dict[Listener, str] = {}
        for address, port, relay in self._connection.call("listeners"):
            if port and self._tcp:
                for each in expand_address(address, self._address):
                    targets[Listener(each, port)] = _format(Listener(each, port))
            elif not port:
                targets[self.locate(address)] = relay
        for listener in self._active.keys() - targets.keys():
            self._remove(listener)
        for listener in sorted(targets.keys() - self._active.keys()):
            self._add(listener, targets[listener])

    def locate(self, path: str) -> Listener:
        """Return the host's end of the forwarding for a Unix socket in the guest."""
        if self._shares_files and not path.startswith(self._root):
            # The socket itself occupies the path, but it may be accessible only to root.
            return Listener(f"{self._connection.directory}/{hash(path):x}.sock")
        return Listener(path.removeprefix(self._root))

    def _add(self, listener: Listener, target: str) -> None:
        problem = f"cannot forward {_format(listener)} to machine {self._connection.host}"
        try:
            if listener.port:
                is_possible = _prepare_port(listener)
            else:
                is_possible = _prepare_path(Path(listener.address), self._directory)
        except OSError as error:
            kind = EphemeralPortError if listener.port >= FIRST_EPHEMERAL_PORT else MachineError
            holder = describe_tcp_holder(*listener) if listener.port else ""
            holder = holder and f", held by {holder}"
            advice = ADVICE.get(error.errno or 0, "")
            raise kind(
                f"{problem}: {error.strerror or error} on this host{holder}{advice}"
            ) from None
        if not is_possible:
            return
        try:
            with self._bind_as(listener) as address:
                forwarding = f"{address}:{target}"
                if reason := self._connection.control("forward", forwarding):
                    raise MachineError(f"{problem}: {reason}")
                self._active[listener] = forwarding
        except OSError as error:
            raise MachineError(f"{problem}: {error.strerror}") from None

    @contextmanager
    def _bind_as(self, listener: Listener) -> Iterator[str]:
        """Yield the address for ssh to bind.

        ssh interprets `%`, `:` and `$` in a path. It therefore binds a plain name, through a link
        to the directory, and the socket is then renamed.
        """
        if listener.port:
            yield _format(listener)
            return
        link = Path(self._connection.directory, "parent")
        link.symlink_to(Path(listener.address).parent)
        try:
            path = link / f".lowsuper-{os.urandom(6).hex()}"
            yield str(path)
            path.rename(listener.address)
        finally:
            link.unlink()

    def _remove(self, listener: Listener) -> None:
        if not listener.port:
            with suppress(FileNotFoundError):
                os.unlink(listener.address)
        if reason := self._connection.control("cancel", self._active[listener]):
            host = self._connection.host
            raise MachineError(
                f"cannot stop forwarding {_format(listener)} to machine {host}: {reason}"
            )
        del self._active[listener]

    def close(self) -> None:
        """Remove the forwardings and the run directory on the host, or raise LaunchError."""
        self._closing.set()
        self._thread.join()
        with ExitStack() as cleanup:  # continues after an error
            if not self._shares_files:
                cleanup.callback(remove_tree, self._directory, ignore_errors=True)
            for listener in self._active:
                cleanup.callback(self._remove, listener)
