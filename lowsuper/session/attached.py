"""The front process of a master launched by a Python program: see `client.launch`.

This works like `run FILE -- COMMAND`, with the program in place of the command. The front process
sends messages of NUL-separated fields over a socketpair: `own ADDRESS DIRECTORY`, `failed NAME
REASON` for each daemon that is not ready or has failed, `export NAME VALUE` and `ready SOCKET`.
When the program exits or closes its socket, all daemons are stopped. The message `keep`
has the same effect, but preserves the run directory.
"""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.config.daemon.keys import sanitize_name
from lowsuper.control.discovery import RUN_MASTER_VARIABLE
from lowsuper.linux import unix
from lowsuper.linux.loop import READ
from lowsuper.linux.primitives import _signal, _socket
from lowsuper.session.channel import RunnerChannel
from lowsuper.session.front import CommandRunner
from lowsuper.session.resources import make_world_writable
from lowsuper.session.state_machine import CommandExited, RunCommand, SignalCommand, SignalReceived

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.base.units import Ns
    from lowsuper.session.resources import RunResources
    from lowsuper.session.state_machine import Action

STDIN_NAME = "-"  # as a file name: read the configuration from standard input
_SAVED_NAME = "services.ini"


class AttachedRunner(CommandRunner):
    """Runs daemons for as long as a client holds the other end of a socketpair."""

    def __init__(
        self,
        client_fd: int,
        arguments: list[str],
        serve: Callable[[list[str], RunnerChannel], int],
        *,
        timeout: Ns | None,
        resources: RunResources,
    ) -> None:
        """Create the log directory, and send the run's address and directory to the client.

        Args:
            client_fd: Our end of the socketpair; closed when `run` returns.
            arguments: The master's command line.
            serve: Runs the master in a child process and returns its exit code.
            timeout: Maximum time for the daemons to become ready, or None for no limit.
        """
        directory = f"{resources.directory}/.lowsuper"
        name = f"{_instance_stem(arguments)}-{resources.directory.rpartition('-')[2]}"
        self._control_path = f"{directory}/{name}.sock"
        # Unlike ring buffers, files hold all the output and also work in a jail.
        logs = f"{resources.directory}/.logs"
        os.mkdir(logs)
        make_world_writable(logs)

        def run_master(channel: RunnerChannel) -> int:
            channel = RunnerChannel(channel.fd, timeout, logs)
            if (saved := f"{resources.directory}/{_SAVED_NAME}") in arguments:
                channel.private_config = saved
            channel.overrides = {
                "name": name,
                "runtime_dir": directory,
                "state_dir": f"{directory}/state",
                "control_socket": self._control_path,
            }
            return serve(arguments, channel)

        super().__init__([], run_master, timeout=timeout, strict=False, log_directory=None)
        self._resources = resources
        self._client = _socket.socket(fileno=client_fd)
        self._send("own", resources.address, resources.directory)

    def run(self) -> int:
        """Run the daemons until the client disconnects, and return the exit code."""
        try:
            return super().run()
        finally:
            self._client.close()

    def _add_watches(self) -> None:
        self._loop.watch(self._client.fileno(), READ, self._on_disconnect)

    def _on_disconnect(self) -> None:
        """Stop the daemons because the client has exited or closed its socket."""
        self._loop.unwatch(self._client.fileno())
        with suppress(OSError):
            self._resources.is_kept = self._client.recv(16) == b"keep"
        # The command's exit is ignored until all daemons are ready, so also post SIGTERM.
        self._queue += [SignalReceived(_signal.SIGTERM), CommandExited(0)]

    def _perform(self, action: Action) -> None:
        match action:
            case RunCommand():
                self._send("ready", self._control_path)
            case SignalCommand():
                self._queue.append(CommandExited(0))
            case _:
                super()._perform(action)

    def _export(self, name: str, value: str) -> None:
        # The socket path is never reused, and the client may reach it through a proxy.
        if name != RUN_MASTER_VARIABLE:
            self._send("export", name, value)

    def _report_failure(self, name: str, text: str, reason: str) -> None:
        super()._report_failure(name, text, reason)
        self._send("failed", name, reason)

    def _send(self, *fields: str) -> None:
        with suppress(OSError):  # the client has disconnected, which `_on_disconnect` handles
            self._client.send(unix.encode_fields(fields))


def save_stdin_config(directory: str) -> str:
    """Save the configuration from standard input in `directory`, and return its path."""
    path = f"{directory}/{_SAVED_NAME}"
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)  # for `env`
    with open(fd, "wb") as file, open(0, "rb", closefd=False) as source:
        while data := source.read(1 << 16):
            file.write(data)
    return path


def _instance_stem(arguments: list[str]) -> str:
    """Derive an instance name, usable in a socket path, from the configuration's file name."""
    files = [each for each in arguments if not each.startswith("-")]
    stem = os.path.splitext(os.path.basename(files[0]))[0] if files else ""
    return sanitize_name(stem) or "lowsuper"
