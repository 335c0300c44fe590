"""Daemons for as long as a `with` lasts.

    with lowsuper.launch("services.ini") as master:
        print(master.status()["web"].pid)

Another process (`run.attached`) is the parent of the master and of all that it starts. It stops
everything when this one lets go of it or dies, whatever the reason, and sees that nothing is left.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from contextlib import contextmanager

from lowsuper.client.line import ClientError
from lowsuper.client.master import Client
from lowsuper.linux import unix

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from typing import TypeAlias

    Value: TypeAlias = str | int | float | Sequence[str] | Mapping[str, str]
    """Of one key. A sequence is the words of a command, else the key several times; a mapping is
    the key several times, with NAME=value."""
    Sections: TypeAlias = Mapping[str, str | Sequence[str] | Mapping[str, Value]]
    """Daemons by their names, each with its keys, or only with its command; `lowsuper` has the
    options of the master."""
    Configuration: TypeAlias = str | os.PathLike[str] | Sections

PACKET = 8192
COMMANDS = ("command", "cmd")
OPTIONS = ("lowsuper", "uwsgi", "machine")  # sections that are no daemons
PROGRAM = "import sys; sys.path.append(sys.argv.pop()); from lowsuper import __main__"
"""The same lowsuper, also where it is found by way of the working directory, which `-P` forbids."""
LOG_BYTES = 6000  # of the master's log, in an error
OTHERS = (
    *("LOWSUPER_RUNTIME_DIR", "LOWSUPER_INSTANCE", "LOWSUPER_SOCKET", "LOWSUPER_STATE_DIR"),
    *("LOWSUPER_CONTROL_SOCKET", "NOTIFY_SOCKET"),
)
"""Variables that speak of another master, or of who waits for this process."""


class LaunchError(ClientError):
    """Daemons did not come up, or something of them is left: the message has all that is known.

    Args:
        code: `bad-configuration`, `not-ready` or `left-behind`.
        message: for people.
        daemons: for each that has failed why, with the last lines that it wrote.
    """

    def __init__(self, code: str, message: str, daemons: dict[str, str] | None = None) -> None:
        """Keep all of it."""
        super().__init__(code, message)
        self.daemons = daemons or {}


class Launched(Client):
    """The client of a master that was launched here, with what the run has for itself."""

    address: str = ""
    """A loopback address that no other run has: `%(run-address)` in the configuration."""
    directory: str = ""
    """A directory that is gone afterwards: `%(run-dir)`."""
    environ: Mapping[str, str] = {}
    """What the configuration has for who uses its daemons: `run-env = NAME=value`."""

    def describe(self, lines: int = 20) -> dict[str, str]:
        """Return for each daemon its state in words, and the last lines that it wrote.

        Nothing is raised for a master that is gone: a report of a failure must not fail.

        Args:
            lines: how many of them, at most.
        """
        found: dict[str, str] = {}
        try:
            with self.open_another() as second:
                for name, daemon in second.status().items():
                    found[name] = daemon.words
                    status = daemon.exit.status if daemon.exit else ""
                    last = "" if status in daemon.words else f"; last exit: {status}"
                    try:
                        texts = second.logs(name, lines)
                    except ClientError as error:
                        texts = [f"({error.message})"]
                    found[name] = "\n".join([daemon.words + last, *texts])
        except (ClientError, OSError) as error:
            found.setdefault("master", str(error))
        return found


@contextmanager
def launch(
    configuration: Configuration, *, timeout: float | None = 60.0, options: Sequence[str] = ()
) -> Iterator[Launched]:
    """Start a master of one's own, and stop it at the end of the `with`.

    Args:
        configuration: the path of a file; or its text, which has more than one line; or a
            dictionary, such as `{"web": {"command": ["./web", "-p", "80"], "uid": "www-data"}}`.
        timeout: seconds until all daemons are ready; None: any time.
        options: more of them, as on the command line: `["--kill-domain=shim"]`.

    Yields:
        The client of the master, once all daemons are ready.

    Raises:
        LaunchError: the configuration is wrong, or a daemon does not come up. At the end: something
            could not be ended.
        ValueError: the dictionary cannot be written as a configuration.
    """
    __tracebackhide__ = True  # from pytest, which would print all of this before the error
    front = _Front(configuration, timeout, options)
    try:
        with front.wait_ready() as front.master:
            yield front.master
    except BaseException as error:
        problem = front.end()
        if problem and not isinstance(error, LaunchError):
            error.add_note(problem)
        raise
    problem = front.end()
    if problem:
        raise LaunchError("left-behind", problem, front.failed)


def list_launched() -> list[Launched]:
    """Return the masters that this process has launched, and that have not ended."""
    return [front.master for front in _fronts if front.master is not None]


class _Front:
    """The process in front of a master, seen from here."""

    def __init__(
        self, configuration: Configuration, timeout: float | None, options: Sequence[str]
    ) -> None:
        """Start it."""
        text = None
        if isinstance(configuration, str) and "\n" in configuration:
            text = configuration
        elif isinstance(configuration, str | os.PathLike):
            path = os.fspath(configuration)
            path = path if path.startswith("/") else f"./{path}"  # no option, whatever it is called
        else:
            text = write_sections(configuration)
        self.failed: dict[str, str] = {}
        self.master: Launched | None = None
        self._pid = os.getpid()
        self._log = tempfile.TemporaryFile(prefix="lowsuper-")  # noqa: SIM115  # closed by `end`
        self._link, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        words = [sys.executable, "-P", "-c", PROGRAM, "run", f"--attached={theirs.fileno()}"]
        words += [] if timeout is None else [f"--timeout={max(1, round(timeout * 1000))}ms"]
        words += [*options, "-" if text is not None else path, "--", _find_package()]
        try:
            with theirs:
                self._process = subprocess.Popen(
                    words,
                    stdin=subprocess.DEVNULL if text is None else subprocess.PIPE,
                    stdout=self._log,
                    stderr=self._log,
                    pass_fds=(theirs.fileno(),),
                    env={name: each for name, each in os.environ.items() if name not in OTHERS},
                    start_new_session=True,  # ^C is for us, and not for the daemons
                )
        except BaseException:
            self.let_go()
            raise
        _fronts.append(self)
        if text is not None:
            self._give(text)

    def _give(self, text: str) -> None:
        assert self._process.stdin is not None
        try:
            with self._process.stdin as pipe:
                pipe.write(text.encode("utf-8", "surrogateescape"))
        except BrokenPipeError:
            return  # it has ended, and says why

    def wait_ready(self) -> Launched:
        """Return a client when all daemons are ready."""
        __tracebackhide__ = True
        address = directory = ""
        environ: dict[str, str] = {}
        while packet := self._link.recv(PACKET):
            match unix.decode_fields(packet):
                case ["own", address, directory]:
                    pass
                case ["failed", name, why]:
                    self.failed[name] = why
                case ["export", name, value]:
                    environ[name] = value
                case ["ready", path]:
                    master = Launched(path)
                    master.address, master.directory = address, directory
                    master.environ = environ
                    return master
        code = self._process.wait()
        if self.failed:
            text = "\n".join(f"{name} is not ready: {why}" for name, why in self.failed.items())
            raise LaunchError("not-ready", text, self.failed)
        kind = "bad-configuration" if code == 78 else "not-ready"
        raise LaunchError(kind, self.read_log() or f"lowsuper has ended with {code}")

    def read_log(self) -> str:
        """Return the end of what the master has said."""
        size = os.fstat(self._log.fileno()).st_size
        data = os.pread(self._log.fileno(), LOG_BYTES, max(0, size - LOG_BYTES))
        return data.decode("utf-8", "replace").strip()

    def end(self) -> str:
        """Stop everything, and return when nothing is left; otherwise return what is wrong."""
        if os.getpid() != self._pid:
            return ""  # a child of a fork has no part in this
        _fronts.remove(self)
        self._link.close()
        try:
            code = self._process.wait()
            return f"lowsuper has ended with {code}:\n{self.read_log()}" if code else ""
        finally:
            self.let_go()

    def let_go(self) -> None:
        """Close what is open here."""
        self._link.close()
        self._log.close()


_fronts: list[_Front] = []


def _find_package() -> str:
    """Return the directory that this package is in."""
    return os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


def _forget() -> None:
    """Let go of everything in a child: who lives on must not keep the daemons alive."""
    for front in _fronts:
        front.let_go()
    _fronts.clear()


os.register_at_fork(after_in_child=_forget)


# Dictionaries.


def write_sections(sections: Sections) -> str:
    """Return a dictionary as the text of a configuration.

    Raises:
        ValueError: it cannot be written.
    """
    lines: list[str] = []
    for name, keys in sections.items():
        is_daemon = name not in OPTIONS and not name.startswith("daemon:")
        if not name.strip() or "]" in name or "\n" in name:
            raise ValueError(f"{name!r} cannot be the name of a daemon")
        lines.append(f"[daemon:{name}]" if is_daemon else f"[{name}]")
        values = keys if hasattr(keys, "items") else {"command": keys}
        for key, value in values.items():
            lines += (f"{key} = {each}" for each in _write_values(name, key, value))
    return "\n".join([*lines, ""])


def _write_values(name: str, key: str, value: Value) -> Iterator[str]:
    """Return the values of a key as they are written, one a line."""
    if "=" in key or key[:1] in ("", "[", ";", "#") or not key.isprintable():
        raise ValueError(f"{name}: {key!r} cannot be a key")
    if isinstance(value, bool):
        texts = ["true" if value else "false"]
    elif isinstance(value, str | int | float):
        texts = [str(value)]
    elif hasattr(value, "items"):
        texts = [f"{inner}={each}" for inner, each in value.items()]
    elif key in COMMANDS:
        from shlex import join

        texts = [join(value)]
    else:
        texts = list(value)
    for text in texts:
        if "\n" in text or "\0" in text:
            raise ValueError(f"{name}: {key}: a value of a configuration has one line")
        # A per cent sign is one, but for placeholders, which are why one writes one here.
        yield text.replace("%", "%%").replace("%%(", "%(")
