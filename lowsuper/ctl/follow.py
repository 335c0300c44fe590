"""`logs --follow` for several daemons: interleave their output, prefixed by daemon name."""

from __future__ import annotations

from contextlib import ExitStack
from select import POLLIN, poll
from time import monotonic

from lowsuper.client import ClientError, WaitTimeoutError
from lowsuper.ctl import screen
from lowsuper.ctl.verbs import complain

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.client import Client
    from lowsuper.ctl.verbs import Call

COLORS = ("36", "33", "35", "32", "34")


def follow(call: Call, master: Client, lines: int | None) -> int:
    """Print the daemons' recent output, then new output until the master exits.

    Each daemon uses a separate connection.

    Args:
        lines: The number of recent lines per daemon, or None for the master's default.
    """
    names, end = tuple(master.status(call.names)), call.end
    width = max(map(len, names))
    is_colored = screen.wants_color(call.options.get("color", "auto"))
    streams: dict[int, tuple[Client, str]] = {}
    poller = poll()
    with ExitStack() as stack:
        for number, name in enumerate(names):
            stream = stack.enter_context(master.open_another())
            stream.stream_lines("logs", name=name, lines=lines, follow=True)
            color = COLORS[number % len(COLORS)] if is_colored else ""
            label = screen.paint(f"{screen.clean(name):{width}} |", color)
            streams[stream.fileno()] = stream, label
            poller.register(stream, POLLIN)
        while streams:
            for fd, _ in poller.poll(_find_patience(end)):
                if not _print_new(call, *streams[fd]):
                    poller.unregister(fd)
                    del streams[fd]
    return 0


def _find_patience(end: float | None) -> float | None:
    """Return the milliseconds left until the deadline, or None if there is no deadline.

    Raises:
        WaitTimeoutError: The deadline has passed.
    """
    if end is None:
        return None
    if monotonic() >= end:
        raise WaitTimeoutError("timeout", "timed out")
    return (end - monotonic()) * 1000 + 1


def _print_new(call: Call, stream: Client, label: str) -> bool:
    """Print the available lines of a log stream; return whether the stream is still open."""
    found = stream.take_lines()
    if found is None:
        return False
    treat = screen.clean_line if screen.is_terminal() else str
    for line in found:
        try:
            answer = stream.parse(line)
        except ClientError as error:
            complain(str(error))  # keep following the other daemons
            return False
        if call.has("json"):
            screen.write(f"{line}\n")
        else:
            screen.write("".join(f"{label} {treat(each)}\n" for each in answer.get("lines", ())))
    return True
