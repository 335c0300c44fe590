"""`logs --follow` for several daemons: interleave their output, prefixed by daemon name."""

from __future__ import annotations

from contextlib import ExitStack
from select import POLLIN, poll
from time import monotonic

from lowsuper.client import ClientError, WaitTimeoutError
from lowsuper.commands import screen
from lowsuper.commands.subcommands import print_error

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.client import Client
    from lowsuper.commands.subcommands import Invocation

COLORS = ("36", "33", "35", "32", "34")


def follow(call: Invocation, master: Client, lines: int | None) -> int:
    """Print the daemons' recent output, then new output until the master exits.

    Each daemon uses a separate connection.

    Args:
        lines: The number of recent lines per daemon, or None for the master's default.
    """
    names, deadline = tuple(master.status(call.names)), call.deadline
    width = max(map(len, names))
    is_colored = screen.wants_color(call.options.get("color", "auto"))
    streams: dict[int, tuple[Client, str]] = {}
    poller = poll()
    with ExitStack() as stack:
        for number, name in enumerate(names):
            stream = stack.enter_context(master.open_another())
            stream.stream_lines(
                "logs", name=name, lines=lines, follow=True, stderr=call.has("stderr") or None
            )
            color = COLORS[number % len(COLORS)] if is_colored else ""
            label = screen.colorize(f"{screen.escape(name):{width}} |", color)
            streams[stream.fileno()] = stream, label
            poller.register(stream, POLLIN)
        while streams:
            for fd, _ in poller.poll(_poll_timeout(deadline)):
                if not _print_new(call, *streams[fd]):
                    poller.unregister(fd)
                    del streams[fd]
    return 0


def _poll_timeout(deadline: float | None) -> float | None:
    """Return the milliseconds left until the deadline, or None if there is no deadline.

    Raises:
        WaitTimeoutError: The deadline has passed.
    """
    if deadline is None:
        return None
    if monotonic() >= deadline:
        raise WaitTimeoutError("timeout", "timed out")
    return (deadline - monotonic()) * 1000 + 1


def _print_new(call: Invocation, stream: Client, label: str) -> bool:
    """Print the available lines of a log stream; return whether the stream is still open."""
    received = stream.take_lines()
    if received is None:
        return False
    sanitize = screen.escape_line if screen.is_terminal() else str
    for line in received:
        try:
            response = stream.parse(line)
        except ClientError as error:
            print_error(str(error))  # keep following the other daemons
            return False
        if call.has("json"):
            screen.write(f"{line}\n")
        else:
            screen.write(
                "".join(f"{label} {sanitize(each)}\n" for each in response.get("lines", ()))
            )
    return True
