"""Control socket handling in the outer process of a jail.

The outer process owns the socket and can resolve host users, so it authenticates clients. It
handles the requests that concern itself. For any other request, it permanently transfers the
connection, the buffered input and the client's credentials to the jailed master through
`jail.channel`.
"""

from __future__ import annotations

import os
from _io import BytesIO
from time import monotonic_ns

import lowsuper
from lowsuper.control import reading
from lowsuper.control.difference import describe_changes
from lowsuper.control.protocol import FAILED, NOT_POSSIBLE, RequestError, answer
from lowsuper.control.server import LATER, PARK, PASS, stamp
from lowsuper.control.worker import Asides, Loading, Loadings, late, preview
from lowsuper.core import changes
from lowsuper.core.events import Signalled
from lowsuper.core.names import keep_names
from lowsuper.core.units import SIGHUP, SIGINT
from lowsuper.jail.handover import encode_daemons
from lowsuper.jail.preload import list_modules
from lowsuper.linux import native

TYPE_CHECKING = False
if TYPE_CHECKING:
    import _socket
    from collections.abc import Callable, Iterator
    from typing import Protocol

    from lowsuper.control.protocol import Request
    from lowsuper.control.rights import Peer
    from lowsuper.control.server import Connection, Job
    from lowsuper.core.model import MasterSpec
    from lowsuper.linux.loop import Loop

    class Jailer(Protocol):
        """The interface of a jail's outer process that the request handler uses."""

        offered: MasterSpec | None  # sent to the jailed master but not yet applied

        @property
        def spec(self) -> MasterSpec:
            """The current configuration."""

        @property
        def phase(self) -> str:
            """The lifecycle phase, such as "running" or "stopping"."""

        @property
        def is_open(self) -> bool:
            """Whether a jailed master is available to accept forwarded clients."""

        def preview(self) -> MasterSpec:
            """Load the configuration without applying it; raise an error if it is invalid."""

        def post_master(self, event: Signalled) -> None:
            """Queue an event for the jail's state machine."""

        def send(self, words: list[str], fds: tuple[int, ...] = ()) -> None:
            """Send a message and descriptors to the jailed master."""


def _needs_more(before: MasterSpec, after: MasterSpec) -> bool:
    """Return whether new daemons need modules, ports or log files that the jail lacks."""
    is_sealed = before.jail is not None and before.jail.is_elsewhere
    if is_sealed and set(list_modules(after)) - set(list_modules(before)):
        return True
    if before.jail is not None and before.jail.users is not None and not before.jail.net:
        from lowsuper.process.listen import list_low_ports

        if list_low_ports(after.daemons) - list_low_ports(before.daemons):
            return True
    return any(each.log is not None and each.log.fd >= 0 for each in after.daemons)


def _compare(
    read: Callable[[], MasterSpec], before: MasterSpec
) -> tuple[MasterSpec, changes.Changes]:
    """Load the configuration and return it with its differences from `before`."""
    running = {daemon.name: daemon for daemon in before.daemons}
    new = keep_names(before, running, preview(lambda: changes.require_text(before, read())))
    return new, changes.compare(before, running, new)


def _find_offer(read: Callable[[], MasterSpec], before: MasterSpec) -> Iterator[bytes]:
    """Yield the encoded daemons for the jailed master, then the new configuration.

    Raises:
        RequestError: The configuration is invalid or its changes require a reload.
    """
    new, differ = _compare(read, before)
    if differ.master:
        what = ", ".join(differ.master)
        raise RequestError(
            NOT_POSSIBLE, f"cannot apply changes to {what}; use reload, which recreates the jail"
        )
    if _needs_more(before, new):
        why = "the new daemons need features that the running jail was created without; use reload"
        raise RequestError(NOT_POSSIBLE, why)
    yield reading.dump(encode_daemons(new.daemons))
    yield from reading.pack(new, {daemon.name: daemon for daemon in before.daemons})


class OuterAnswers:
    """Handles control requests for the outer process and forwards the rest to the jail."""

    def __init__(self, loop: Loop, jailer: Jailer, name: str) -> None:
        """Create the handler for the instance `name`."""
        self._jailer, self._name = jailer, name
        self._asides = Asides(loop)
        self._loadings = Loadings()

    @property
    def is_settled(self) -> bool:
        """Always true: the outer process handles all queued events in each loop iteration."""
        return True

    def begin(self, request: Request, connection: Connection) -> Job:
        """Return a job that responds to a request or forwards the client to the jail."""
        match request.verb:
            case "hello":
                return self._hello()
            case "diff":
                return self._diff(connection)
            case "apply":
                return self._apply(connection)
            case "reload" if not request.names:
                return self._reload(connection)
            case "shutdown":
                return self._shutdown(request, connection)
            case _:
                return self._pass(connection)

    def pass_on(self, connection: _socket.socket, peer: Peer, data: bytes) -> None:
        """Transfer a client connection to the jailed master.

        Raises:
            RequestError: The connection cannot be sent.
        """
        verbs = "*" if peer.verbs is None else ",".join(sorted(peer.verbs))
        words = ["client", str(peer.pid), str(peer.uid), verbs]
        self._send(words, data, connection.fileno())

    def _send(self, words: list[str], data: bytes, *fds: int) -> None:
        """Send a message to the jailed master, with `data` in a memfd as the last descriptor."""
        data_fd = native.memfd_create(words[0])
        try:
            with open(data_fd, "wb", closefd=False) as file:
                file.write(data)
            self._jailer.send(words, (*fds, data_fd))
        except OSError as error:
            text = f"cannot forward the request to the jail: {error.strerror}"
            raise RequestError(NOT_POSSIBLE, text) from None
        finally:
            os.close(data_fd)

    def loading(self) -> None:
        """Record that a configuration reload has started."""
        self._loadings.begin()

    def loaded(
        self, spec: MasterSpec | None, _differ: changes.Changes | None, lines: list[str]
    ) -> None:
        """Report a reload's result to waiting clients; `spec` is None if the reload failed."""
        self._loadings.tell(Loading(None if spec is None else changes.Changes(), lines))

    def _hello(self) -> Job:
        jailer = self._jailer
        instance = {
            "name": self._name,
            "pid": os.getpid(),
            "version": lowsuper.__version__,
            "jail": True,
            "files": list(jailer.spec.files),
            "phase": jailer.phase,
        }
        yield answer(instance=instance, **stamp(monotonic_ns()))

    def _pass(self, connection: Connection) -> Job:
        del connection
        if not self._jailer.is_open:
            raise RequestError(NOT_POSSIBLE, f"the jail is unavailable while {self._jailer.phase}")
        yield PASS

    def _diff(self, connection: Connection) -> Job:
        def compare() -> bytes:
            _, differ = _compare(self._jailer.preview, self._jailer.spec)
            return answer(changes=describe_changes(differ))

        yield from self._asides.answer(connection, lambda _: iter((compare(),)))

    def _apply(self, connection: Connection) -> Job:
        """Send the new daemons to the jailed master, then forward the client to apply them."""
        jailer = self._jailer
        if not jailer.is_open:
            raise RequestError(NOT_POSSIBLE, f"the jail is unavailable while {jailer.phase}")
        known = {daemon.name: daemon for daemon in jailer.spec.daemons}
        data = yield from self._asides.gather(
            connection, lambda _: _find_offer(jailer.preview, jailer.spec), reading.PATIENCE
        )
        if not data:
            raise RequestError(FAILED, f"cannot load the configuration: {late(reading.PATIENCE)}")
        if data.startswith(b"{"):  # a JSON error response
            yield data
            return
        file = BytesIO(data)
        daemons = reading.load(file)
        new = yield from reading.unpack(file, known)
        self._send(["daemons"], daemons)
        jailer.offered = new
        yield PASS

    def _reload(self, connection: Connection) -> Job:
        jailer = self._jailer
        # A reload that is requested while the jail is busy is deferred.
        found = yield from self._loadings.wait(
            connection,
            lambda: jailer.post_master(Signalled(SIGHUP)),
            lambda: jailer.phase == "stopping",
        )
        if found is not None:
            yield answer()

    def _shutdown(self, request: Request, connection: Connection) -> Job:
        if not request.watch:
            for _ in range(2 if request.kill else 1):
                self._jailer.post_master(Signalled(SIGINT))
        yield LATER
        if not request.wait:
            yield answer()
            return
        yield answer(waiting=[])  # the jail may exit before it can respond
        if self._jailer.is_open:
            # The jailed master is already stopping; only it knows which daemons remain.
            connection.line = b'{"do":"shutdown","wait":true,"watch":true}\n'
            yield PASS
        yield PARK
