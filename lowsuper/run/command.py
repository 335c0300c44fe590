"""The command line and entry point of `lowsuper run FILE -- COMMAND`."""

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

Start the daemons, wait until all are ready, run COMMAND, and stop the daemons when COMMAND exits.

  --timeout TIME   maximum time for the daemons to become ready, such as 30s or 2m
  --strict         terminate COMMAND if a daemon fails permanently or the master stops
  --quiet, -q      suppress the output of lowsuper and the daemons unless something fails
  --keep-logs DIR  save daemon output in DIR/NAME.log and failure reports in DIR/NAME.why

The exit status is that of COMMAND, 128 + N if signal N killed COMMAND, or one of:
   78  the configuration is invalid
  125  a daemon did not become ready, could not be stopped, or failed (with --strict)
  126  COMMAND cannot be executed
  127  COMMAND was not found
"""
EXIT_USAGE = 125
ATTACHED = "--attached"  # takes the socket of a client that replaces COMMAND: see run.attached
_OPTIONS = (
    OptionSpec("timeout", "", "TIME"),
    OptionSpec("strict"),
    OptionSpec("quiet", "q"),
    OptionSpec("keep-logs", "", "DIR"),
    OptionSpec(ATTACHED.removeprefix("--"), "", "FD"),
)


class Wishes:
    """The parsed command line of `lowsuper run`."""

    __slots__ = ("arguments", "command", "keep", "link", "quiet", "strict", "timeout")

    def __init__(self, words: Sequence[str]) -> None:
        """Parse the arguments after `run`, which must include `--`.

        Raises:
            ValueError: The arguments are invalid.
        """
        split = words.index("--")
        self.command = list(words[split + 1 :])
        self.arguments: list[str] = []  # passed to the master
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
            raise ValueError("missing command after --")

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
        argv: The arguments after `run`.
        serve: Runs the master in a child process and returns its exit code.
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
            sys.stderr.write(f"lowsuper: run: cannot remove {left}\n")


def _build(wishes: Wishes, own: Own, serve: Callable[[Sequence[str], Teller], int]) -> Stage:
    """Create the runner for a command or, with --attached, for a client program."""
    front = os.getpid()

    def be_master(arguments: Sequence[str], teller: Teller) -> int:
        teller.directory = own.directory
        try:
            return serve(arguments, teller)
        finally:
            if os.getppid() != front:  # the front process was killed and cannot clean up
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
