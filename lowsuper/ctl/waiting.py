"""Progress messages for subcommands that wait for daemons.

On a terminal, a single line is updated in place and erased at the end.
"""

from __future__ import annotations

from time import monotonic

from lowsuper.ctl import screen

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import TracebackType
    from typing import Any, Self

    from lowsuper.client import Daemon
    from lowsuper.ctl.verbs import Call

_WAITING_FOR = "waiting for "
AGAIN = 10.0
"""Seconds before an unchanged progress message is repeated, when not on a terminal."""


class Waiting:
    """Shows pending daemons on standard error. Exit the `with` block before other output."""

    def __init__(self, call: Call) -> None:
        """Start the elapsed-time counter; --quiet and --json disable the output."""
        self._is_quiet = call.has("quiet") or call.has("json")
        self.is_terminal = screen.is_terminal(2)
        self._begin = monotonic()
        self._before, self._last = "", 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.clear()

    def clear(self) -> None:
        """Erase the progress line from the terminal."""
        if self.is_terminal and self._before:
            screen.write("\r\x1b[K", 2)
            self._before = ""

    def tell(self, daemons: Sequence[Daemon]) -> None:
        """Show the daemons that are still pending. Called about once per second."""
        texts = []
        # List dependencies before the daemons that wait for them.
        for each in sorted(daemons, key=lambda each: each.state == "waiting"):
            is_told = each.state == "backoff" and each.exit is not None
            last = f", last exit: {each.exit.status}" if is_told and each.exit else ""
            texts.append(f"{each.name} ({each.words}{last})")
        self.put(texts)

    def put(self, texts: Sequence[str]) -> None:
        """Show a progress message built from one description per pending daemon."""
        if self._is_quiet or not texts:
            return
        words = screen.clean(", ".join(texts))
        now = monotonic()
        if self.is_terminal:
            line = f"waiting {now - self._begin:.0f} s for {words}"
            room = max(20, screen.width(2) - 1)
            line = line if len(line) <= room else f"{line[: room - 1]}~"
            screen.write(f"\r\x1b[K{line}", 2)
        elif words != self._before or now - self._last >= AGAIN:
            screen.write(f"lowsuper: waiting for {words}\n", 2)
            self._last = now
        self._before = words


class ShutdownTeller:
    """Reports which daemons are delaying the master's shutdown.

    When not on a terminal, it periodically prints one line per daemon to standard output.
    """

    PAUSE = 1.0  # seconds between reports about the same daemons
    GRACE = 0.3  # waits shorter than this many seconds are not reported

    def __init__(self, call: Call, line: Waiting, *, is_seen: bool) -> None:
        """Start timing. `pids_visible` says whether the master's pids are valid here."""
        self._call, self._line, self._begin = call, line, monotonic()
        self._is_seen = is_seen
        self._names: list[str] = []
        self._last = 0.0
        self.waiting: list[str] = []

    def take(self, answer: dict[str, Any]) -> None:
        """Handle one progress report from the master."""
        found = answer.get("waiting")
        if found is None:
            return
        self.waiting = [describe_waiting(each, is_seen=self._is_seen) for each in found]
        names = [str(each.get("name")) for each in found]
        if self._call.has("json"):
            from lowsuper.core import jsonline

            screen.write(jsonline.encode({"schema": 1, "waiting": found}) + "\n")
            return
        if self._line.is_terminal:
            if monotonic() - self._begin >= self.PAUSE:
                texts = [
                    describe_waiting({**x, "seconds": 0}, is_seen=self._is_seen) for x in found
                ]
                self._line.put([each.removeprefix(_WAITING_FOR) for each in texts])
            return
        longest = max((float(each.get("seconds") or 0) for each in found), default=0.0)
        longest = max(longest, monotonic() - self._begin)
        is_old = names == self._names and monotonic() - self._last < self.PAUSE
        if self._call.has("quiet") or not names or is_old or longest < self.GRACE:
            return
        self._names, self._last = names, monotonic()
        screen.write("".join(f"{line}\n" for line in self.waiting))


def describe_waiting(fields: dict[str, Any], *, is_seen: bool) -> str:
    """Describe a daemon that is still stopping: its pid, wait time and process state.

    Args:
        fields: An entry of the `waiting` list in the master's report.
        pids_visible: The pid is valid in this pid namespace.
    """
    from lowsuper.ctl.procs import read_process
    from lowsuper.ctl.table import format_seconds
    from lowsuper.ctl.tree import STATES

    pid, state = fields.get("pid"), str(fields.get("process_state") or "")
    words = f"{_WAITING_FOR}{screen.clean(str(fields.get('name')))}"
    if pid:
        words += f", pid {pid}"
    if fields.get("seconds"):
        words += f", for {format_seconds(fields['seconds'])}"
    if state in STATES and state != "R":
        words += f": process is {STATES[state]}"
        process = read_process(pid) if is_seen and state == "D" and pid else None
        if process is not None and process.waits_in:
            words += f" ({process.waits_in})"
    return words
