"""The front process of a master launched by a Python program: see `client.launch`.

This works like `run FILE -- COMMAND`, with the program in place of the command. The front process
sends messages of NUL-separated fields over a socketpair: `own ADDRESS DIRECTORY`, `failed NAME
REASON` for each daemon that is not ready or has failed, `export NAME VALUE` and `ready SOCKET`. The
program sends nothing. When it exits or closes its socket, all daemons are stopped.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` is slow to import
import _socket
import os

from lowsuper.linux import unix
from lowsuper.linux.loop import READ
from lowsuper.run.decide import CommandEnded, FrontSignalled, RunCommand, SignalCommand
from lowsuper.run.front import Stage
from lowsuper.run.master import Teller
from lowsuper.run.own import open_to_all

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.units import Ns
    from lowsuper.run.decide import Action
    from lowsuper.run.own import Own

TEXT = "-"  # as a file name: read the configuration from standard input


class AttachedStage(Stage):
    """Runs daemons for as long as a client holds the other end of a socketpair."""

    def __init__(
        self,
        link_fd: int,
        arguments: list[str],
        serve: Callable[[list[str], Teller], int],
        *,
        timeout: Ns | None,
        own: Own,
    ) -> None:
        """Create the log directory, and send the run's address and directory to the client.

        Args:
            client_fd: Our end of the socketpair; closed when `run` returns.
            arguments: The master's command line.
            serve: Runs the master in a child process and returns its exit code.
            timeout: Maximum time for the daemons to become ready, or None for no limit.
        """
        directory = f"{own.directory}/.lowsuper"
        name = f"{_find_stem(arguments)}-{own.directory.rpartition('-')[2]}"
        self._control = f"{directory}/{name}.sock"
        # Daemons write directly to files, so their last output is available as soon as they exit.
        logs = f"{own.directory}/.logs"
        os.mkdir(logs)
        open_to_all(logs)

        def be_master(teller: Teller) -> int:
            teller = Teller(teller.fd, timeout, logs)
            teller.fixed = {
                "name": name,
                "runtime_dir": directory,
                "state_dir": f"{directory}/state",
                "control_socket": self._control,
            }
            return serve(arguments, teller)

        super().__init__([], be_master, timeout=timeout, strict=False, keep=None)
        self._link = _socket.socket(fileno=link_fd)
        self._say("own", own.address, own.directory)

    def run(self) -> int:
        """Run the daemons until the client disconnects, and return the exit code."""
        try:
            return super().run()
        finally:
            self._link.close()

    def _begin(self) -> None:
        self._loop.watch(self._link.fileno(), READ, self._on_end)

    def _on_end(self) -> None:
        """Stop the daemons because the client has exited or closed its socket."""
        self._loop.unwatch(self._link.fileno())
        # The command's exit is ignored until all daemons are ready, so also post SIGTERM.
        self._queue += [FrontSignalled(_signal.SIGTERM), CommandEnded(0)]

    def _perform(self, action: Action) -> None:
        match action:
            case RunCommand():
                self._say("ready", self._control)
            case SignalCommand():
                self._queue.append(CommandEnded(0))
            case _:
                super()._perform(action)

    def _export(self, name: str, value: str) -> None:
        self._say("export", name, value)

    def _tell(self, name: str, text: str, why: str) -> None:
        super()._tell(name, text, why)
        self._say("failed", name, why)

    def _say(self, *words: str) -> None:
        try:
            self._link.send(unix.encode_fields(words))
        except OSError:
            return  # the client has disconnected, which `_on_disconnect` handles


def take_text(directory: str) -> str:
    """Save the configuration from standard input in `directory`, and return its path."""
    path = f"{directory}/services.ini"
    with open(path, "xb") as file, open(0, "rb", closefd=False) as source:
        while data := source.read(1 << 16):
            file.write(data)
    return path


def _find_stem(arguments: list[str]) -> str:
    """Derive an instance name, usable in a socket path, from the configuration's file name."""
    from lowsuper.config.keys import clean_name  # the master imports this module anyway

    files = [each for each in arguments if not each.startswith("-")]
    stem = os.path.splitext(os.path.basename(files[0]))[0] if files else ""
    return clean_name(stem) or "lowsuper"
