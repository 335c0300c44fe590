"""The host process that operates a machine for one pytest process.

It runs ssh, copies the project and maintains the forwardings. As a separate process, it is not
affected by anything that tests patch, and it cleans up even if pytest is killed.
"""

from __future__ import annotations

import tempfile
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

from lowsuper.client.launch import LaunchError
from lowsuper.pytest_remote.agent import identify_namespace, serve
from lowsuper.pytest_remote.channel import MachineError
from lowsuper.pytest_remote.forwards import EphemeralPortError, Forwards
from lowsuper.pytest_remote.project import ProjectCopy
from lowsuper.pytest_remote.ssh import Connection

PORT_RETRIES = 2


class Machine:
    """Launches configurations in the guest, one at a time. pytest calls the public methods."""

    def __init__(self, cleanup: ExitStack) -> None:
        """Create the working directory. Closing `cleanup` undoes everything."""
        self._cleanup = cleanup
        # TMPDIR may be too long for a socket path.
        directory = tempfile.TemporaryDirectory(prefix="lowsuper-ssh-", dir="/tmp")
        self._directory = cleanup.enter_context(directory)
        self._connection: Connection | None = None
        self._forwards: Forwards | None = None
        self._files: list[Path] = []
        self._is_disconnected = False

    def save_config(self, text: str) -> str:
        """Store an ssh configuration and return its path."""
        path = Path(self._directory, "ssh-config")
        path.write_text(text, "utf-8", "surrogateescape")
        return str(path)

    def log_in(self, config: str, host: str, paths: list[str]) -> bool:
        """Connect to the guest, and return whether it has its own PIDs.

        `paths` are the absolute files and directories to copy, in addition to the configuration.
        """
        self._paths = [Path(each) for each in paths]
        for path in self._paths:
            if not path.exists():
                raise MachineError(f"lowsuper_copy: {path} does not exist")
        self._connection = connection = Connection(config, host, self._directory)
        self._cleanup.enter_context(closing(connection))
        self._cleanup.callback(self._close_forwards)
        if self._is_disconnected:
            connection.hang_up()
        guest = connection.call("hello")
        self._root: str = guest["root"]
        self._needs_tcp = guest["net"] != identify_namespace("net")
        self._copy = ProjectCopy(connection, self._root)
        return bool(guest["pid"] != identify_namespace("pid"))

    def start(self, file: str, **arguments: object) -> dict[str, Any]:
        """Launch a host file; return the result of `Agent.start` with `root` and `socket` added."""
        self._files = [*self._paths, Path(file)]
        for _ in range(PORT_RETRIES):
            with suppress(EphemeralPortError):
                return self._start(file, arguments)
        return self._start(file, arguments)

    def _start(self, file: str, arguments: dict[str, object]) -> dict[str, Any]:
        connection = self._connection
        assert connection is not None
        self.update_files()
        try:
            attributes = connection.call("start", file=file, **arguments)
        except LaunchError as error:
            message = error.message.replace(self._root, "")
            raise LaunchError(error.code, message, error.daemons) from None
        try:
            address, directory = attributes["address"], attributes["directory"]
            self._forwards = Forwards(
                connection, self._root, address, directory, tcp=self._needs_tcp
            )
            self._forwards.update()
        except LaunchError:
            self.stop(keep=False)
            raise
        socket = self._forwards.locate(attributes["path"]).address
        return {**attributes, "root": self._root, "socket": socket}

    def stop(self, *, keep: bool) -> None:
        """Stop the launched daemons. `keep` preserves their run directory in the guest."""
        assert self._connection is not None
        forwards, self._forwards = self._forwards, None
        try:
            if forwards is not None:
                forwards.close()
        finally:
            self._connection.call("stop", keep=keep)

    def _close_forwards(self) -> None:
        if self._forwards is not None:
            with suppress(LaunchError):  # the forwardings end with ssh
                self._forwards.close()

    def update_files(self) -> None:
        """Copy the files that have changed."""
        self._copy.update(self._files)

    def update_forwards(self) -> None:
        """Make the forwardings match the guest."""
        if self._forwards is not None:
            self._forwards.update()

    def build_command(self, arguments: list[str]) -> list[str]:
        """Return the host's command line that runs lowsuper in the guest."""
        assert self._connection is not None
        return self._connection.build_command(arguments)

    def check(self) -> None:
        """Raise LaunchError if the launched daemons are not reachable from the host."""
        if self._forwards is not None:
            self._forwards.check()

    def on_disconnect(self) -> None:
        """Abort the request in progress, because pytest has exited. Runs in another thread."""
        self._is_disconnected = True
        if self._connection is not None:
            self._connection.hang_up()


def main() -> None:
    """Handle requests until pytest disconnects."""
    with ExitStack() as cleanup:
        serve(Machine(cleanup))
