"""The control socket of a master that lives in a jail: what the process outside does about it.

It lets clients in, as it owns the socket and knows the users of the host, and answers what concerns
itself. A client that asks for anything else is handed to the master in the jail for good: with its
connection, what it has sent, and the word about who it is; `jail.channel` is the other end of that.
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
        """The process outside of a jail: see `master.jailer`."""

        offered: MasterSpec | None  # to the master in the jail, which may take its daemons

        @property
        def spec(self) -> MasterSpec:
            """The configuration."""

        @property
        def phase(self) -> str:
            """What the process outside is about to do."""

        @property
        def is_open(self) -> bool:
            """Whether there is a master in the jail to whom clients can be passed."""

        def preview(self) -> MasterSpec:
            """Read the configuration again, and change nothing; or raise what is wrong with it."""

        def post_master(self, event: Signalled) -> None:
            """Queue an event for the machine."""

        def send(self, words: list[str], fds: tuple[int, ...] = ()) -> None:
            """Send words, and descriptors, to the master in the jail."""


def _needs_more(before: MasterSpec, after: MasterSpec) -> bool:
    """Return whether the master of a jail lacks something that it cannot load or be given there."""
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
    """Return the configuration as the files are now, and what is new in it."""
    running = {daemon.name: daemon for daemon in before.daemons}
    new = keep_names(before, running, preview(lambda: changes.require_text(before, read())))
    return new, changes.compare(before, running, new)


def _find_offer(read: Callable[[], MasterSpec], before: MasterSpec) -> Iterator[bytes]:
    """Give the daemons for the master in the jail, and the configuration that they are of.

    Raises:
        RequestError: it is wrong, or differs in more than its daemons.
    """
    new, differ = _compare(read, before)
    if differ.master:
        what = ", ".join(differ.master)
        raise RequestError(NOT_POSSIBLE, f"{what}: only a reload changes that, and the jail")
    if _needs_more(before, new):
        why = "the jail was made without what the new daemons need of lowsuper; use reload"
        raise RequestError(NOT_POSSIBLE, why)
    yield reading.dump(encode_daemons(new.daemons))
    yield from reading.pack(new, {daemon.name: daemon for daemon in before.daemons})


class OuterAnswers:
    """Answers what concerns the process outside, and has the rest passed on."""

    def __init__(self, loop: Loop, jailer: Jailer, name: str) -> None:
        """Begin.

        Args:
            loop: of the process outside.
            jailer: the process outside.
            name: of the instance.
        """
        self._jailer, self._name = jailer, name
        self._asides = Asides(loop)
        self._loadings = Loadings()

    @property
    def is_settled(self) -> bool:
        """Return whether all is done that was posted: it is at the end of each turn."""
        return True

    def begin(self, request: Request, connection: Connection) -> Job:
        """Return the job that answers a request, or passes its client on."""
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
        """Hand a client to the master in the jail.

        Raises:
            RequestError: it does not take it.
        """
        verbs = "*" if peer.verbs is None else ",".join(sorted(peer.verbs))
        words = ["client", str(peer.pid), str(peer.uid), verbs]
        self._send(words, data, connection.fileno())

    def _send(self, words: list[str], data: bytes, *fds: int) -> None:
        """Send a packet to the master in the jail, whose last descriptor is a file with data."""
        data_fd = native.memfd_create(words[0])
        try:
            with open(data_fd, "wb", closefd=False) as file:
                file.write(data)
            self._jailer.send(words, (*fds, data_fd))
        except OSError as error:
            text = f"the jail does not take this now: {error.strerror}"
            raise RequestError(NOT_POSSIBLE, text) from None
        finally:
            os.close(data_fd)

    def loading(self) -> None:
        """Take note that the configuration is being read again."""
        self._loadings.begin()

    def loaded(
        self, spec: MasterSpec | None, _differ: changes.Changes | None, lines: list[str]
    ) -> None:
        """Take note that it was, and of what was said; None: it is wrong."""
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
            raise RequestError(NOT_POSSIBLE, f"there is no jail to ask now: {self._jailer.phase}")
        yield PASS

    def _diff(self, connection: Connection) -> Job:
        def compare() -> bytes:
            _, differ = _compare(self._jailer.preview, self._jailer.spec)
            return answer(changes=describe_changes(differ))

        yield from self._asides.answer(connection, lambda _: iter((compare(),)))

    def _apply(self, connection: Connection) -> Job:
        """Send the new daemons in, and the client after them: who runs there does the rest."""
        jailer = self._jailer
        if not jailer.is_open:
            raise RequestError(NOT_POSSIBLE, f"there is no jail to ask now: {jailer.phase}")
        known = {daemon.name: daemon for daemon in jailer.spec.daemons}
        data = yield from self._asides.gather(
            connection, lambda _: _find_offer(jailer.preview, jailer.spec), reading.PATIENCE
        )
        if not data:
            raise RequestError(FAILED, f"the configuration: {late(reading.PATIENCE)}")
        if data.startswith(b"{"):  # it is refused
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
        # One that is asked for while there is no time for it comes later.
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
        yield answer(waiting=[])  # as the jail may be gone before it says anything
        if self._jailer.is_open:
            # It was told to stop; what is waited for is known inside.
            connection.line = b'{"do":"shutdown","wait":true,"watch":true}\n'
            yield PASS
        yield PARK
