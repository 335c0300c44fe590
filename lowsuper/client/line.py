"""Lines to a master and back, and what can go wrong with it."""

from __future__ import annotations

from errno import EACCES, ECONNREFUSED, ECONNRESET, ENOENT, EPERM, EPIPE
from time import monotonic

from lowsuper.core import jsonline
from lowsuper.core.errors import LowsuperError
from lowsuper.linux import unix

TYPE_CHECKING = False
if TYPE_CHECKING:
    import _socket
    from collections.abc import Callable, Iterator

    from lowsuper.client.daemon import Fields

_CHUNK = 1 << 18
SECOND = 1.0
"""After so long, and each time again, it is told on whom is waited."""
_GONE = (ECONNRESET, EPIPE)


class ClientError(LowsuperError):
    """A request that failed.

    Args:
        code: a word for programs: those of lowsuper-control(7), or `no-master` (none runs, or it
            is not to be reached), `several-masters`, `gone` (it ended while it was asked), `silent`
            (it does not answer), `bad-answer`.
        message: a line for people.
        answer: what the master said, if it did.
    """

    exit_code = 1

    def __init__(self, code: str, message: str, answer: Fields | None = None) -> None:
        """Keep all of it."""
        super().__init__(message)
        self.code, self.message, self.answer = code, message, answer or {}


class NoMasterError(ClientError):
    """There is no master to ask: code `no-master` or `several-masters`."""


class UnknownNameError(ClientError):
    """The master has no such daemon: code `unknown-name`."""


class NotPermittedError(ClientError):
    """The master does not take that from this user: code `not-permitted`."""


class WaitTimeoutError(ClientError, TimeoutError):
    """What was waited for has not come in time: code `timeout`."""


_ERRORS: dict[str, type[ClientError]] = {
    "unknown-name": UnknownNameError,
    "not-permitted": NotPermittedError,
    "timeout": WaitTimeoutError,
}


class Line:
    """A connection to the control socket of a master. It knows nothing of what is said."""

    def __init__(self, path: str, name: str, end: float | None) -> None:
        """Connect; arguments and errors are those of `Client`."""
        from lowsuper.control import running

        self._rest = b""
        self._is_last = False  # nothing else can be asked
        self._patience: float | None = None
        self._end = end
        try:
            self.socket: _socket.socket = running.connect(path)
        except OSError as error:
            raise _explain(error, path, name) from None
        self.pid = unix.peer_credentials(self.socket)[0]
        self._who = f"the master {name}" + (f" (pid {self.pid})" if self.pid else "")

    def send(
        self, do: str, fields: Fields, patience: float | None, *, is_last: bool = False
    ) -> None:
        """Send a request.

        Args:
            do: its verb.
            fields: its other members; those that are None are left out.
            patience: seconds that this, and each part of what comes back, may take; None: for ever.
            is_last: of this connection: what comes back is a stream.
        """
        assert not self._is_last, "a stream is the last request of its connection"
        self._is_last = is_last
        wanted = {name: value for name, value in fields.items() if value is not None}
        data = jsonline.encode({"do": do, **wanted}).encode() + b"\n"
        if self._end is not None:
            rest = max(0.001, self._end - monotonic())
            patience = rest if patience is None else min(rest, patience)
        self._patience = patience
        self.socket.settimeout(patience)
        try:
            self.socket.sendall(data)
        except TimeoutError:
            raise self._silent() from None
        except OSError as error:
            if error.errno not in _GONE:
                raise
            # It may have said why before it went: too-many, not-permitted.

    def read(self) -> str | None:
        """Return the next line without its end; None: there is none any more."""
        parts = [self._rest]
        while b"\n" not in parts[-1]:
            try:
                data = self._receive()
            except TimeoutError:
                self._is_last = True  # an answer that comes late is not one to what is asked next
                raise self._silent() from None
            if not data:
                return None
            parts.append(data)
        last, _, self._rest = parts.pop().partition(b"\n")
        return b"".join((*parts, last)).decode("utf-8", "surrogateescape")

    def read_answer(self, meanwhile: Callable[[], None] | None = None) -> str:
        """Return the next line, which must come.

        Args:
            meanwhile: called each second until it does.
        """
        if meanwhile is not None and not self._rest:
            end = None if self._patience is None else monotonic() + self._patience
            while not self.has_come(SECOND):
                if end is not None and monotonic() >= end:
                    raise self._silent()
                meanwhile()
        line = self.read()
        if line is None:
            text = f"{self._who} has ended the connection without an answer"
            raise ClientError("gone", text)
        return line

    def has_come(self, patience: float) -> bool:
        """Return whether something comes within so many seconds."""
        from select import POLLIN, poll

        poller = poll()
        poller.register(self.socket, POLLIN)
        return bool(poller.poll(max(0.0, patience) * 1000))

    def read_until(self, end: float | None) -> Iterator[str]:
        """Return the lines that come, until the master ends.

        Args:
            end: on the clock of `time.monotonic`; None: never.

        Raises:
            WaitTimeoutError: it is `end`.
        """
        while True:
            self.socket.settimeout(None if end is None else max(0.001, end - monotonic()))
            try:
                line = self.read()
            except ClientError:
                if end is None or monotonic() < end:
                    raise
                raise WaitTimeoutError("timeout", "it took too long") from None
            if line is None:
                return
            yield line

    def take(self) -> list[str] | None:
        """Return the lines that have come by now; None: there will be no more."""
        self.socket.settimeout(0)
        try:
            data = self._receive()
        except BlockingIOError:
            return []
        *lines, self._rest = (self._rest + data).split(b"\n")
        return [line.decode("utf-8", "surrogateescape") for line in lines] if data else None

    def drain(self) -> tuple[bool, bool]:
        """Throw away what has come; return whether there was any, and more will come."""
        self.socket.settimeout(0)
        some = bool(self._rest)
        self._rest = b""
        while True:
            try:
                data = self._receive()
            except BlockingIOError:
                return some, True
            if not data:
                return some, False
            some = True

    def _receive(self) -> bytes:
        """Return what has come; nothing: the master has gone."""
        try:
            return self.socket.recv(_CHUNK)
        except OSError as error:
            if error.errno not in _GONE:
                raise
            return b""

    def parse(self, line: str) -> Fields:
        """Return what a line says.

        Raises:
            ClientError: the request has failed.
        """
        try:
            answer = jsonline.decode(line)
        except (ValueError, RecursionError) as error:
            raise ClientError("bad-answer", f"{self._who} answers nonsense: {error}") from None
        if not isinstance(answer, dict):
            raise ClientError("bad-answer", f"{self._who} answers nonsense: no object")
        if answer.get("ok", True) is not True:
            code, message = str(answer.get("error")), str(answer.get("message"))
            if code == "unknown-verb":
                message += f"; if a newer release has it, restart {self._who}"
            raise _ERRORS.get(code, ClientError)(code, message, answer)
        return answer

    def _silent(self) -> ClientError:
        text = f"{self._who} has not answered for {self._patience or 0:.3g} s"
        if self._end is not None and monotonic() >= self._end:
            return WaitTimeoutError("timeout", text)
        return ClientError("silent", text)


def _explain(error: OSError, path: str, name: str) -> ClientError:
    if error.errno in (ENOENT, ECONNREFUSED):
        return NoMasterError("no-master", f"no master {name} runs: nobody listens to {path}")
    if error.errno in (EACCES, EPERM):
        text = f"{path}: {error.strerror}; be root or the master's user (see control-allow)"
        return NotPermittedError("not-permitted", text)
    return NoMasterError("no-master", f"{path}: {error.strerror}")
