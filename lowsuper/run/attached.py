"""The process in front of a master that a Python program has launched: see `client.launch`.

It is that of `run FILE -- COMMAND`, and the program has the place of the command. They talk over a
socketpair, in packets of words parted by NUL bytes: `own ADDRESS DIRECTORY`, `failed NAME WHY` for
each daemon that is not ready or is given up, `export NAME VALUE`, `ready SOCKET`. The program says
nothing: that it ends or closes its end, whatever the reason, stops everything.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` takes long to import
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

TEXT = "-"  # in place of a file: the configuration is our standard input


class AttachedStage(Stage):
    """Has daemons for as long as somebody holds the other end of a socketpair."""

    def __init__(
        self,
        link_fd: int,
        arguments: list[str],
        serve: Callable[[list[str], Teller], int],
        *,
        timeout: Ns | None,
        own: Own,
    ) -> None:
        """Start nothing yet.

        Args:
            link_fd: our end of the socketpair, which is closed when all has ended.
            arguments: of the master.
            serve: is a master with such arguments, in a child of ours; returns its exit code.
            timeout: how long the daemons may take to be ready; None: any time.
            own: what the run has for itself.
        """
        directory = f"{own.directory}/.lowsuper"
        name = f"{_find_stem(arguments)}-{own.directory.rpartition('-')[2]}"
        self._control = f"{directory}/{name}.sock"
        # A daemon writes to a file itself: whatever it said before it died is there at once.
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
        """Run it all; return the exit code."""
        try:
            return super().run()
        finally:
            self._link.close()

    def _begin(self) -> None:
        self._loop.watch(self._link.fileno(), READ, self._on_end)

    def _on_end(self) -> None:
        """The program has ended, or wants no more."""
        self._loop.unwatch(self._link.fileno())
        # Before all are ready there is no command yet that could have ended.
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
            return  # it has ended, which is told otherwise


def take_text(directory: str) -> str:
    """Write the configuration that is our standard input to a file of the run; return its path."""
    path = f"{directory}/services.ini"
    with open(path, "xb") as file, open(0, "rb", closefd=False) as source:
        while data := source.read(1 << 16):
            file.write(data)
    return path


def _find_stem(arguments: list[str]) -> str:
    """Return what a master is called after its file, fit for the name of a socket."""
    from lowsuper.config.keys import clean_name  # which the master needs, too

    files = [each for each in arguments if not each.startswith("-")]
    stem = os.path.splitext(os.path.basename(files[0]))[0] if files else ""
    return clean_name(stem) or "lowsuper"
