"""The command `run FILE -- COMMAND`: daemons for as long as one command runs."""

from __future__ import annotations

import os
import sys

from lowsuper.core.options import OPERAND, OptionParser, OptionSpec
from lowsuper.core.units import parse_duration

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from lowsuper.core.units import Ns
    from lowsuper.run.front import Stage
    from lowsuper.run.master import Teller
    from lowsuper.run.own import Own

USAGE = """\
usage: lowsuper run [FILE] [OPTION]... -- COMMAND [ARGUMENT]...

Starts the daemons, waits until all are ready, runs COMMAND, and stops everything when it has ended.

  --timeout TIME   how long the daemons may take to be ready, as in 30s or 2m
  --strict         end COMMAND when a daemon is given up, or the daemons are stopped
  --quiet, -q      lowsuper and the daemons say nothing, unless something fails
  --keep-logs DIR  keep what the daemons write in DIR/NAME.log, and why they failed in DIR/NAME.why

Ends with the exit status of COMMAND, or 128 + N if signal N killed it; 127: there is no such
command, 126: it cannot be executed, 125: a daemon was not ready, or could not be ended, or was
given up (--strict); 78: the configuration is wrong.
"""
EXIT_USAGE = 125
ATTACHED = "--attached"  # a descriptor: a program has the place of the command (run.attached)
_OPTIONS = (
    OptionSpec("timeout", "", "TIME"),
    OptionSpec("strict"),
    OptionSpec("quiet", "q"),
    OptionSpec("keep-logs", "", "DIR"),
    OptionSpec(ATTACHED.removeprefix("--"), "", "FD"),
)


class Wishes:
    """What the command line asks for."""

    __slots__ = ("arguments", "command", "keep", "link", "quiet", "strict", "timeout")

    def __init__(self, words: Sequence[str]) -> None:
        """Take the words after `run`, one of which is `--`.

        Raises:
            ValueError: they make no sense; the text says why.
        """
        split = words.index("--")
        self.command = list(words[split + 1 :])
        self.arguments: list[str] = []  # for the configuration
        self.timeout: Ns | None = None
        self.keep: str | None = None
        self.link: int | None = None
        self.strict = self.quiet = False
        for name, value in OptionParser(words[:split], _OPTIONS).parse_known():
            if name == OPERAND:
                self.arguments.append(value)
            elif name == "strict":
                self.strict = True
            elif name == "quiet":
                self.quiet = True
            else:
                self._take(f"--{name}", value)
        if not self.command and self.link is None:
            raise ValueError("there is no command after --")

    def _take(self, name: str, value: str) -> None:
        if name == "--keep-logs":
            self.keep = os.path.abspath(value)
            return
        if name == ATTACHED:
            self.link = int(value)
            return
        try:
            self.timeout = parse_duration(value)
        except ValueError as error:
            raise ValueError(f"{name} {value}: {error}") from None


def main(words: Sequence[str], serve: Callable[[Sequence[str], Teller], int]) -> int:
    """Run `lowsuper run ... -- COMMAND` and return its exit status.

    Args:
        words: what follows `run` on the command line.
        serve: is a master with these arguments, in a child; returns its exit code.
    """
    if words[0] in ("--help", "-h"):
        sys.stdout.write(USAGE)
        return 0
    try:
        wishes = Wishes(words)
        if wishes.keep is not None:
            os.makedirs(wishes.keep, exist_ok=True)
    except ValueError as error:
        sys.stderr.write(f"lowsuper: run: {error}\n")
        return EXIT_USAGE
    except OSError as error:
        sys.stderr.write(f"lowsuper: run: --keep-logs {error.filename}: {error.strerror}\n")
        return EXIT_USAGE
    from lowsuper.run.own import Own

    own = Own()
    try:
        return _build(wishes, own, serve).run()
    finally:
        left = own.remove()
        if left:
            sys.stderr.write(f"lowsuper: run: cannot be removed: {left}\n")


def _build(wishes: Wishes, own: Own, serve: Callable[[Sequence[str], Teller], int]) -> Stage:
    """Return what runs it all, in a process of its own in front of the master."""
    front = os.getpid()

    def be_master(arguments: Sequence[str], teller: Teller) -> int:
        teller.directory = own.directory
        try:
            return serve(arguments, teller)
        finally:
            if os.getppid() != front:  # it was killed, and we are the last
                own.remove()

    arguments = [*own.arguments, *wishes.arguments]
    if wishes.link is not None:
        from lowsuper.run import attached

        if own.problem is not None:
            raise own.problem
        if attached.TEXT in arguments:
            arguments[arguments.index(attached.TEXT)] = attached.take_text(own.directory)
        return attached.AttachedStage(
            wishes.link, arguments, be_master, timeout=wishes.timeout, own=own
        )
    from lowsuper.run.front import Stage

    return Stage(
        wishes.command,
        lambda teller: be_master(arguments, teller),
        timeout=wishes.timeout,
        strict=wishes.strict,
        keep=wishes.keep,
        quiet=wishes.quiet,
    )
