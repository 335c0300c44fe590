"""Run a private master and its daemons for the duration of a `with` block.

    with lowsuper.launch("services.ini") as master:
        print(master.status()["web"].pid)

An intermediate process (`session.attached`) is the parent of the master. When the calling process
closes its socket or dies, the intermediate process stops the master and every remaining process.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from contextlib import contextmanager, nullcontext, suppress
from shlex import join
from shutil import rmtree
from time import monotonic

from lowsuper.client.connection import ClientError
from lowsuper.client.master import Client
from lowsuper.client.overrides import Overrides
from lowsuper.client.program import build_command
from lowsuper.core.base import jsonline
from lowsuper.core.base.errors import escape_output
from lowsuper.core.base.output_text import bound, split_lines
from lowsuper.linux import unix

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path
    from typing import TypeAlias, TypedDict

    from lowsuper.client.crashes import CrashMonitor
    from lowsuper.client.daemon import Daemon, Fields
    from lowsuper.client.master import Names

    Text: TypeAlias = str | os.PathLike[str]
    Value: TypeAlias = Text | int | float | Sequence[Text] | Mapping[str, Text]
    """The value of a configuration key.

    A sequence is the argument list for `command`, and repeats any other key. A mapping repeats the
    key with NAME=value entries.
    """
    Sections: TypeAlias = Mapping[str, Text | Sequence[Text] | Mapping[str, Value]]
    """Maps each daemon name to its settings or just its command.

    The `lowsuper` entry holds the master's options.
    """
    Configuration: TypeAlias = Text | Sections

    class RunState(TypedDict, total=False):
        """What a launch takes over from the one before a reboot."""

        parent: str  # of a new run directory
        directory: str
        owner: int  # of that directory
        address: str
        ports: list[tuple[str, str, int]]  # see `linux.ports.list_ports`
        overrides: str  # the text of their file


MAX_PACKET_SIZE = 8192
COMMAND_KEYS = ("command", "cmd")
MASTER_SECTIONS = ("lowsuper", "uwsgi", "machine")  # sections that do not define a daemon
LOG_BYTES = 6000  # amount of the master's log to include in an error
KEEP_FAILED = "--keep-failed"
REBOOT_TIMEOUT = 600.0  # seconds; an emulated machine can need minutes
MARK = "--- the test begins here ---"
MARK_CONTEXT = 200  # lines that are compared to find the position of the mark
FAILED_STATES = ("failed", "backoff")
EXCLUDED_VARIABLES = (
    *("LOWSUPER_RUNTIME_DIR", "LOWSUPER_INSTANCE", "LOWSUPER_SOCKET", "LOWSUPER_STATE_DIR"),
    *("LOWSUPER_CONTROL_SOCKET", "NOTIFY_SOCKET"),
)
"""Variables that refer to another master or service manager and must not be inherited."""


class LaunchError(ClientError):
    """The daemons of `launch` could not be started or could not be stopped.

    Attributes:
        code: `bad-configuration`, `not-ready` or `left-behind`.
        message: Human-readable description, including all available diagnostics.
        daemons: The failure reason and last output of each failed daemon, keyed by name.
    """

    def __init__(self, code: str, message: str, daemons: dict[str, str] | None = None) -> None:
        """Store the error code, the message and the per-daemon failures."""
        super().__init__(code, message)
        self.daemons = daemons or {}


class Launched(Client):
    """A client connected to a master that was started by `launch`."""

    address: str = ""
    """A loopback address unique to this launch: `%(run-address)` in the configuration."""
    directory: str = ""
    """A temporary directory that is removed on exit: `%(run-dir)` in the configuration."""
    environ: Mapping[str, str] = {}
    """The variables that the configuration exports with `run-env = NAME=value`."""
    warnings: Sequence[str] = ()
    """The warnings that the master printed at startup, as for an unknown section."""
    keep_directory: bool = False
    """Set this to keep `directory` after the exit."""
    project: str = ""
    """The directory at which the relative paths of `fetch` start."""
    monitor: CrashMonitor | None = None
    """Set by the pytest plugin, so that requested exits do not count as crashes."""
    launcher: LauncherProcess
    """The owner of a local master. Only for use within lowsuper."""
    needs_recovery = False
    """A reboot has failed, and `recover` has not been tried. Only for use within lowsuper."""
    _overrides: Overrides
    _marks: Mapping[str, list[str]] = {}  # each daemon's last lines at the time of `mark_output`
    _marked_at = 0.0  # on the master's monotonic clock

    def _send(
        self, do: str, fields: Fields, timeout: float | None, *, is_last: bool = False
    ) -> None:
        """Reconnect after an interrupted request or `close`, since many tests share this client."""
        if self._connection.is_pending or self.fileno() < 0:
            with self.open_another() as other:
                self._connection, other._connection = other._connection, self._connection
        super()._send(do, fields, timeout, is_last=is_last)

    def signal(self, names: Names, signal: str | int) -> None:
        """Send a signal to daemons. If they exit, their restart delay does not grow."""
        names = [names] if isinstance(names, str) else list(names)
        self.request("signal", names=names, signal=signal, reset_delay=True)

    def override(
        self, name: str, *, restart_dependents: bool = True, **keys: Value
    ) -> AbstractContextManager[None]:
        """Return a context manager that runs a daemon with further keys at the end of its section.

        The values are those of a dictionary for `launch`. Entering and leaving the block both
        `apply` the configuration and wait until the daemon is ready. If that interrupts the daemon,
        those that require it are stopped first, and started again afterwards, unless
        `restart_dependents` is false.

        Raises:
            ClientError: The daemon cannot start with these keys. It runs without them again.
            ValueError: A key or value cannot be represented.
        """
        section = write_sections({f"daemon:{name}": keys})
        return self._overrides.hold(
            self, self.monitor, name, section, keys, restart_dependents=restart_dependents
        )

    def expose(self, port: int) -> AbstractContextManager[None]:
        """Return a context manager in which the daemons reach a TCP port of our 127.0.0.1.

        Local daemons always can.
        """
        if not 0 < port < 65536:
            raise ValueError(f"invalid port {port}")
        return self._expose(port)

    def _expose(self, _port: int) -> AbstractContextManager[None]:
        return nullcontext()

    def fetch(self, path: str | os.PathLike[str]) -> Path:
        """Copy a file or directory of the daemons to a temporary directory, and return the copy.

        A relative path starts at `project`.

        Raises:
            ClientError: The path cannot be read. If it is missing, also a FileNotFoundError.
        """
        from lowsuper.client.fetch import fetch

        name = os.fspath(path)
        return fetch(*self._locate(name), name)

    def _locate(self, path: str) -> tuple[list[str], str]:
        """Return the command that runs Python beside the daemons, and the absolute path there."""
        return [sys.executable], os.path.join(self.project, path)

    def reboot(self, crash: bool = False, timeout: float | None = REBOOT_TIMEOUT) -> None:
        """Stop all daemons, and start them again with the same address, ports and directory.

        If they run in another machine, it is rebooted in between. The host never is.

        Args:
            crash: Kill the daemons, or reset their machine, instead of stopping them in order.
            timeout: Seconds until the daemons must be ready again, or None for no limit.

        Raises:
            LaunchError: The machine may not be rebooted (code `not-possible`), it has not come
                back, or a daemon failed to start.
        """
        __tracebackhide__ = True
        try:
            with self._replacing_master():
                self._reboot(crash, timeout)
        except BaseException as error:  # pytest-timeout, for one, raises no Exception
            is_refused = isinstance(error, ClientError) and error.code == "not-possible"
            if not is_refused:
                self.needs_recovery = True
                self._overrides.has_master = False
            raise

    def recover(self, timeout: float) -> None:
        """Start the daemons after a failed reboot. Only for use within lowsuper.

        Raises:
            LaunchError: They do not start in a new run directory either.
        """
        self.needs_recovery = False
        with self._replacing_master():
            try:
                self._relaunch(timeout, is_fresh=False)
            except LaunchError:
                self._relaunch(timeout, is_fresh=True)

    @contextmanager
    def _replacing_master(self) -> Iterator[None]:
        with nullcontext() if self.monitor is None else self.monitor.replacing_master():
            yield
        self.close()  # the next request connects to the new master
        self._marked_at = 0.0  # the machine's clock has started again
        self.needs_recovery = False
        self._overrides.has_master = True

    def _reboot(self, crash: bool, timeout: float | None) -> None:
        self.launcher.restart(crash, timeout)

    def _relaunch(self, timeout: float, *, is_fresh: bool) -> None:
        self.launcher.restart(False, timeout, is_fresh=is_fresh)

    def mark_output(self) -> None:
        """Make `describe` show where the output from now on begins."""
        self._marks = marks = {}
        with suppress(ClientError, OSError), self.open_another() as connection:
            self._marked_at = connection.request("hello")["monotonic"]
            for name in connection.status():
                with suppress(ClientError):
                    marks[name] = connection.logs(name, MARK_CONTEXT)

    def _read_output(self, connection: Client, name: str, lines: int) -> list[str]:
        if name not in self._marks or not 0 < lines <= MARK_CONTEXT:
            return connection.logs(name, lines)
        texts = connection.logs(name, MARK_CONTEXT)
        old = count_old_lines(self._marks[name], texts)
        if len(texts) - old > lines:
            return [MARK, "...", *texts[-lines:]]
        return [*texts[max(0, len(texts) - lines) : old], MARK, *texts[old:]] if texts else []

    def describe(self, lines: int = 20) -> dict[str, str]:
        """Return each daemon's state and up to `lines` lines of output, keyed by name.

        This method is meant for failure reports, so it does not raise if the master has exited. The
        error is returned under the key "master" instead. Unprintable bytes are escaped.
        """
        reports: dict[str, str] = {}
        try:
            with self.open_another() as connection:
                for name, daemon in connection.status().items():
                    reports[name] = daemon.words
                    try:
                        texts = bound(self._read_output(connection, name, lines))
                    except ClientError as error:
                        texts = [f"({error.message})"]
                    reports[name] = "\n".join([_summarize(daemon), *texts])
        except (ClientError, OSError) as error:
            reports.setdefault("master", str(error))
        return {name: escape_output(text) for name, text in reports.items()}

    def describe_changes(self, lines: int = 20) -> Iterator[tuple[str, str]]:
        """Yield titled reports on the output and events since `mark_output`; see `describe`."""
        try:
            with self.open_another() as connection:
                for name in connection.status():
                    why = connection.why(name)
                    texts = []
                    with suppress(ClientError):  # the output is not stored
                        texts = self._select_new(why, connection.logs(name, MARK_CONTEXT))
                    if texts or why.state in FAILED_STATES or (why.state == "stopped" and why.run):
                        shown = bound(texts[-lines:])
                        if len(texts) > lines:
                            shown = ["...", *shown]
                        yield f"Daemon {name}", escape_output("\n".join([_summarize(why), *shown]))
                    events = [x["line"] for x in why.history if x["monotonic"] > self._marked_at]
                    if events:
                        text = "\n".join([*events, why.decision])
                        yield f"lowsuper why {name}", escape_output(text)
        except (ClientError, OSError) as error:
            yield "Daemon master", escape_output(str(error))

    def _select_new(self, daemon: Daemon, texts: list[str]) -> list[str]:
        """Return the lines since the mark, or all lines after a failed start."""
        before = self._marks.get(daemon.name, [])
        last = daemon.exit
        if daemon.state in FAILED_STATES and last and last.code and (last.after or 0) < 1:
            return texts  # without a `ready` key, the launch has not noticed it
        if texts == before and count_old_lines(before[1:], texts) >= MARK_CONTEXT // 2:
            return texts if len(texts) == MARK_CONTEXT else []  # repeated lines hide the mark
        return texts[count_old_lines(before, texts) :]


def _summarize(daemon: Daemon) -> str:
    status = daemon.exit.status if daemon.exit else ""
    return daemon.words if status in daemon.words else f"{daemon.words}; last exit: {status}"


def count_old_lines(before: list[str], after: list[str]) -> int:
    """Return how many lines at the start of a log's tail were also in an earlier tail."""
    for count in range(min(len(before), len(after)), 0, -1):
        # The last line may have been incomplete.
        if before[-count:-1] == after[: count - 1] and after[count - 1].startswith(before[-1]):
            has_grown = after[count - 1] != before[-1]
            return count - 1 if has_grown else count
    return 0


@contextmanager
def launch(
    configuration: Configuration,
    *,
    timeout: float | None = 60.0,
    options: Sequence[Text] = (),
    keep_failed: bool = False,
    _state: RunState | None = None,
) -> Iterator[Launched]:
    """Start a private master, and stop it when the `with` block exits.

    Args:
        configuration: A file path, configuration text (any string that contains a newline), or a
            dictionary such as `{"web": {"command": ["./web", "-p", "80"], "uid": "www-data"}}`.
        timeout: Seconds to wait for all daemons to become ready, or None for no limit.
        options: Additional command-line options, such as `["--kill-domain=shim"]`.
        keep_failed: Keep the run directory if the daemons cannot be started or stopped.
        _state: Only for the agent in another machine.

    Yields:
        A client connected to the master, once all daemons are ready.

    Raises:
        LaunchError: The configuration is invalid, a daemon failed to start, or a process could not
            be stopped on exit.
        ValueError: The dictionary cannot be represented as a configuration file.
    """
    __tracebackhide__ = True  # omit this frame from pytest tracebacks
    arguments = [_to_text(each) for each in options]
    if keep_failed:
        arguments.append(KEEP_FAILED)
    launcher = LauncherProcess(configuration, arguments)
    launcher.start(_state or {}, timeout)
    _launchers.append(launcher)
    try:
        with Launched(launcher.wait_ready()) as launcher.master:
            launcher.describe_run()
            launcher.master._overrides = Overrides(launcher.write_overrides, timeout)
            yield launcher.master
    except BaseException as error:
        problem = launcher.stop()
        if problem and not isinstance(error, LaunchError):
            error.add_note(problem)
        raise
    problem = launcher.stop()
    if problem:
        raise LaunchError("left-behind", problem, launcher.failed)


def list_launched() -> list[Launched]:
    """Return the clients of all active `launch` blocks in this process."""
    return [launcher.master for launcher in _launchers if launcher.master is not None]


class LauncherProcess:
    """Handle for the `lowsuper run --attached` subprocess that owns a launched master."""

    def __init__(self, configuration: Configuration, options: Sequence[str]) -> None:
        """Record what every start needs, since a test may change its directory and variables."""
        self._text = None
        self._path = "-"
        if isinstance(configuration, str) and "\n" in configuration:
            self._text = configuration
        elif isinstance(configuration, str | os.PathLike):
            path = os.fspath(configuration)
            self._path = path if path.startswith("/") else f"./{path}"  # may start with a dash
        else:
            self._text = write_sections(configuration)
        self._options = options
        self._cwd = None
        with suppress(FileNotFoundError):  # the master reports that
            self._cwd = os.getcwd()
        self._project = os.path.normpath(os.path.join(self._cwd or "/", self._path, ".."))
        self._environ = {k: v for k, v in os.environ.items() if k not in EXCLUDED_VARIABLES}
        self.failed: dict[str, str] = {}
        self.master: Launched | None = None
        self._pid = os.getpid()
        self._state: RunState = {}
        self._exports: dict[str, str] = {}
        self._overrides_file = ""
        self._is_between_runs = False  # no subprocess is responsible for the run directory

    def start(self, state: RunState, timeout: float | None) -> None:
        """Start the subprocess."""
        self._state = {"ports": [], **state}
        self.failed = {}
        self._log = tempfile.TemporaryFile(prefix="lowsuper-")  # noqa: SIM115  # see close()
        self._socket, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.settimeout(None)  # override socket.setdefaulttimeout()
        argv = ["run", f"--attached={child_socket.fileno()}"]
        argv += [] if timeout is None else [f"--timeout={max(1, round(timeout * 1000))}ms"]
        argv += [KEEP_FAILED] if "directory" in state else []
        argv += [*self._options, self._path, "--"]
        try:
            with child_socket:
                self._socket.send(jsonline.encode(state).encode())
                self._process = subprocess.Popen(
                    build_command(*argv),
                    stdin=subprocess.DEVNULL if self._text is None else subprocess.PIPE,
                    stdout=self._log,
                    stderr=self._log,
                    pass_fds=(child_socket.fileno(),),
                    cwd=self._cwd if self.master else None,
                    env=self._environ,
                    start_new_session=True,  # keep Ctrl-C from reaching the daemons
                )
        except BaseException:
            self.close()
            raise
        if self._text is not None:
            self._send_config(self._text)

    def _send_config(self, text: str) -> None:
        assert self._process.stdin is not None
        try:
            with self._process.stdin as pipe:
                pipe.write(text.encode("utf-8", "surrogateescape"))
        except BrokenPipeError:
            return  # the subprocess has exited; its log has the reason

    def _receive(self, flags: int = 0) -> str:
        """Handle messages until `ready`, and return its socket path; return "" at end of file."""
        while packet := self._socket.recv(MAX_PACKET_SIZE, flags):
            match unix.decode_fields(packet):
                case ["own", address, directory, overrides_file]:
                    self._overrides_file = overrides_file
                    self._state |= {"address": address, "directory": directory}
                case ["port", key, endpoint]:
                    host, _, port = endpoint.rpartition(":")
                    self._state["ports"].append((key, host, int(port)))
                case ["failed", name, reason]:
                    self.failed[name] = escape_output(reason)
                case ["export", name, value]:
                    self._exports[name] = value
                case ["ready", path]:
                    return path
        return ""

    def wait_ready(self) -> str:
        """Wait until all daemons are ready and return the path of the control socket."""
        __tracebackhide__ = True
        self._exports = {}
        with suppress(ConnectionResetError):  # the subprocess has exited without reading
            if path := self._receive():
                return path
        code = self._process.wait()
        directory = self._state.get("directory", "")
        kept = f"\nrun directory kept: {directory}" if os.path.isdir(directory) else ""
        kept = kept if KEEP_FAILED in self._options else ""
        if self.failed:
            text = "\n".join(
                f"{name} is not ready: {reason}" for name, reason in self.failed.items()
            )
            raise LaunchError("not-ready", text + kept, self.failed)
        kind = "bad-configuration" if code == 78 else "not-ready"
        raise LaunchError(kind, (self.read_log() or f"lowsuper exited with status {code}") + kept)

    def describe_run(self) -> None:
        """Set the attributes of `master` after a start."""
        master = self.master
        assert master is not None
        master.address, master.directory = self._state["address"], self._state["directory"]
        master.environ, master.warnings = self._exports, self._read_warnings()
        master.launcher, master.project = self, master.project or self._project

    def write_overrides(self, text: str) -> None:
        """Replace the sections that the master reads after the configuration."""
        if text and self._text is None:  # they are in edition 1, which lacks this placeholder
            here = {"set-placeholder": f"default:here={self._project}"}
            text = (write_sections({"lowsuper": here}) if "%(here)" in text else "") + text
        self._state["overrides"] = text
        with suppress(FileNotFoundError):  # the master has exited
            fd = os.open(self._overrides_file, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW)
            with open(fd, "w", encoding="utf-8", errors="surrogateescape") as file:
                file.write(text)

    def save_state(self) -> RunState:
        """Return what the launch after a reboot needs."""
        with suppress(OSError):
            while self._receive(socket.MSG_DONTWAIT):  # `apply` may have selected more ports
                pass
        with suppress(FileNotFoundError):
            self._state["owner"] = os.lstat(self._state.get("directory", "")).st_uid
        return self._state.copy()

    def restart(self, crash: bool, timeout: float | None, *, is_fresh: bool = False) -> None:
        """Replace the subprocess and, with `is_fresh`, the run directory; see `Launched.reboot`."""
        assert self.master is not None
        began = monotonic()
        state = self.save_state()
        self._is_between_runs = True
        self._finish(b"crash" if crash else b"keep")  # what is left behind fails the next start
        if is_fresh:
            state.pop("owner", None)
            directory = state.pop("directory", "")
            if not self.master.keep_directory:
                rmtree(directory, ignore_errors=True)
        self.start(state, timeout and timeout - (monotonic() - began))
        with Client(self.wait_ready()) as client:
            self.master.pid = client.pid
            self.master.path = client.path
            self.master.name = client.name
        self._is_between_runs = False
        self.describe_run()

    def _read_warnings(self) -> list[str]:
        return [
            escape_output(line.decode("utf-8", "surrogateescape"))
            for line in os.pread(self._log.fileno(), LOG_BYTES, 0).splitlines()
            if line.startswith(b"lowsuper: ") and b": warning: " in line
        ]

    def read_log(self) -> str:
        """Return the tail of the master's log."""
        size = os.fstat(self._log.fileno()).st_size
        data = os.pread(self._log.fileno(), LOG_BYTES, max(0, size - LOG_BYTES))
        return escape_output("\n".join(bound(split_lines(data))).strip())

    def stop(self) -> str:
        """Stop all processes and wait for them; return an error message, or "" on success."""
        if os.getpid() != self._pid:
            return ""  # a forked child does not own the subprocess
        _launchers.remove(self)
        is_kept = self.master is not None and self.master.keep_directory
        problem = self._finish(b"keep" if is_kept else b"")
        # After a reboot, the subprocess leaves the directory whenever it fails.
        is_left = self._is_between_runs or (problem and KEEP_FAILED not in self._options)
        if is_left and self.master is not None and not is_kept:
            rmtree(self._state.get("directory", ""), ignore_errors=True)
        return "" if self._is_between_runs else problem  # `restart` has reported its failure

    def _finish(self, message: bytes) -> str:
        """End the subprocess with a message or end of file, and return its error or ""."""
        if self._log.closed:
            return ""
        if message:
            with suppress(OSError):
                self._socket.send(message)  # closing the socket with unread input would hide this
        else:
            self._socket.close()
        try:
            code = self._process.wait()
            return f"lowsuper exited with status {code}:\n{self.read_log()}" if code else ""
        finally:
            self.close()

    def close(self) -> None:
        """Close the socket and the log file."""
        self._socket.close()
        self._log.close()


_launchers: list[LauncherProcess] = []


def _close_after_fork() -> None:
    """Close inherited sockets after fork, so that the child cannot keep the daemons alive."""
    for launcher in _launchers:
        launcher.close()
    _launchers.clear()


os.register_at_fork(after_in_child=_close_after_fork)


# Conversion of dictionaries to INI text.


def write_sections(sections: Sections) -> str:
    """Convert a configuration dictionary to INI text.

    Raises:
        ValueError: A name, key or value cannot be represented.
    """
    lines: list[str] = []
    for name, keys in sections.items():
        is_daemon = name not in MASTER_SECTIONS and not name.startswith("daemon:")
        if not name.strip() or "]" in name or "\n" in name:
            raise ValueError(f"invalid daemon name {name!r}")
        lines.append(f"[daemon:{name}]" if is_daemon else f"[{name}]")
        values = keys if hasattr(keys, "items") else {"command": keys}
        for key, value in values.items():
            lines += (f"{key} = {each}" for each in _write_values(name, key, value))
    return "\n".join([*lines, ""])


def _write_values(name: str, key: str, value: Value) -> Iterator[str]:
    """Yield the escaped INI value for each occurrence of a key."""
    if "=" in key or key[:1] in ("", "[", ";", "#") or not key.isprintable():
        raise ValueError(f"{name}: invalid key {key!r}")
    if isinstance(value, os.PathLike):
        value = [value]  # as a command, it is one argument
    if isinstance(value, bool):
        texts = ["true" if value else "false"]
    elif isinstance(value, str | int | float):
        texts = [str(value)]
    elif hasattr(value, "items"):
        texts = [f"{inner}={_to_text(each)}" for inner, each in value.items()]
    elif key in COMMAND_KEYS:
        texts = [join(map(_to_text, value))]
    else:
        texts = [_to_text(each) for each in value]
    for text in texts:
        if "\n" in text or "\0" in text:
            raise ValueError(f"{name}: {key}: value must not contain a newline or NUL character")
        # Percent signs are literal, except in %(name) placeholders.
        yield text.replace("%", "%%").replace("%%(", "%(")


def _to_text(value: Text) -> str:
    return os.fsdecode(value) if isinstance(value, os.PathLike) else value
