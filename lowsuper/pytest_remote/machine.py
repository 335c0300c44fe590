"""The equivalent of `lowsuper.launch` for a machine that is reachable by ssh."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING

from lowsuper.client.connection import ClientError
from lowsuper.client.launch import LaunchError
from lowsuper.core.base.errors import suppress
from lowsuper.pytest_remote.agent import identify_namespace
from lowsuper.pytest_remote.client import PidGuard, RemoteClient, RemoteRun
from lowsuper.pytest_remote.forwards import EphemeralPortError, Forwards
from lowsuper.pytest_remote.project import ProjectCopy
from lowsuper.pytest_remote.ssh import MachineError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from lowsuper.pytest_remote.ssh import Connection

PORT_RETRIES = 2


class Machine:
    """Launches configurations in the guest, one at a time."""

    def __init__(
        self, connection: Connection, paths: Sequence[Path], variables: Sequence[str]
    ) -> None:
        """Wait for the login.

        Args:
            paths: The absolute files and directories to copy, in addition to the configuration.
            variables: The names of the environment variables to pass to the master.
        """
        self._connection, self._paths, self._variables = connection, paths, variables
        guest = connection.call("hello")
        self._root: str = guest["root"]
        self._needs_tcp = guest["net"] != identify_namespace("net")
        self._copy = ProjectCopy(connection, self._root)
        self._forwards: Forwards | None = None
        self._guard = PidGuard()
        if guest["pid"] != identify_namespace("pid"):
            sys.addaudithook(self._guard.audit)

    def check(self) -> None:
        """Raise LaunchError if the launched daemons are not reachable from the host."""
        if self._forwards is not None:
            self._forwards.check()

    @contextmanager
    def launch(self, file: Path, *, timeout: float) -> Iterator[RemoteClient]:
        """Run the daemons of a host file in the guest; see `lowsuper.launch`."""
        with ExitStack() as cleanup:
            for _ in range(PORT_RETRIES):
                with suppress(EphemeralPortError):
                    client = self._start(file, timeout, cleanup)
                    break
                cleanup.close()
            else:
                client = self._start(file, timeout, cleanup)
            yield client

    def _start(self, file: Path, timeout: float, cleanup: ExitStack) -> RemoteClient:
        update_files = partial(self._copy.update, [*self._paths, file])
        update_files()
        environ = {name: os.environ[name] for name in self._variables if name in os.environ}
        try:
            attributes = self._connection.call(
                "start", file=str(file), cwd=os.getcwd(), timeout=timeout, environ=environ
            )
        except LaunchError as error:
            message = error.message.replace(self._root, "")
            raise LaunchError(error.code, message, error.daemons) from None
        cleanup.callback(self._stop)
        address, directory = attributes["address"], attributes["directory"]
        forwards = Forwards(self._connection, self._root, address, directory, tcp=self._needs_tcp)
        cleanup.callback(forwards.close)
        self._forwards = forwards
        forwards.update()
        path = forwards.locate(attributes["path"]).address
        run = RemoteRun(path, attributes, self._root, self._guard, update_files, forwards.update)
        try:
            client = cleanup.enter_context(RemoteClient(run))
            client.hello()
        except LaunchError:
            raise
        except ClientError as error:
            raise MachineError(
                f"cannot reach the master in machine {self._connection.host}: {error}; "
                "sshd must have AllowTcpForwarding and AllowStreamLocalForwarding enabled"
            ) from None
        return client

    def _stop(self) -> None:
        self._forwards = None
        self._guard.pids.clear()
        self._connection.call("stop")
