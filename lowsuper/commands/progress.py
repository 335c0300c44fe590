"""Progress messages for subcommands that wait for daemons.

On a terminal, a single line is updated in place and erased at the end.
"""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic
lazy from typing import Any, Self

from lowsuper.client.startup import abridge
from lowsuper.commands import screen
from lowsuper.commands.subcommands import print_error
from lowsuper.commands.table import format_seconds
from lowsuper.commands.tree import STATES, read_process
from lowsuper.core.base import jsonline
lazy from lowsuper.client import Daemon
lazy from lowsuper.commands.subcommands import Invocation

_WAITING_FOR = "waiting for "
REPEAT_INTERVAL = 10.0
"""Seconds before an unchanged progress message is repeated, when not on a terminal."""


class ProgressLine:
    """Shows pending daemons on standard error. Exit the `with` block before other output."""

    def __init__(self, call: Invocation) -> None:
        """Start the elapsed-time counter; --quiet and --json disable the output."""
        self._is_quiet = call.has("quiet") or call.has("json")
        self.is_terminal = screen.is_terminal(2)
        self._started_at = monotonic()
        self._last_text = ""
        self._last_printed_at = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()

    def clear(self) -> None:
        """Erase the progress line from the terminal."""
        if self.is_terminal and self._last_text:
            screen.write_diagnostic("\r\x1b[K")
            self._last_text = ""

    def print_error(self, text: str) -> None:
        """Print an error while the wait continues."""
        self.clear()
        print_error(text)

    def show_daemons(self, daemons: Sequence[Daemon]) -> None:
        """Show the daemons that are still pending. Called about once per second."""
        texts = []
        # List dependencies before the daemons that wait for them.
        for each in sorted(daemons, key=lambda each: each.state == "waiting"):
            show_exit = each.state == "backoff" and each.exit is not None
            last = f", last exit: {each.exit.status}" if show_exit and each.exit else ""
            trial = ", checking that it stays up" if each.rollout == "active" and each.ready else ""
            is_working = (each.type, each.state) == ("oneshot", "running")
            texts.append(f"{each.name} ({'running' if is_working else each.words}{last}{trial})")
        self.show(texts)

    def show(self, texts: Sequence[str]) -> None:
        """Show a progress message built from one description per pending daemon."""
        if self._is_quiet or not texts:
            return
        text = screen.escape(abridge(texts))
        now = monotonic()
        is_new = text != self._last_text and not (self._last_text and text.endswith(" more"))
        if self.is_terminal:
            line = f"waiting {now - self._started_at:.0f} s for {text}"
            width = max(20, screen.size(2).columns - 1)
            line = line if len(line) <= width else f"{line[: width - 1]}~"
            screen.write_diagnostic(f"\r\x1b[K{line}")
        elif is_new or now - self._last_printed_at >= REPEAT_INTERVAL:
            screen.write_diagnostic(f"lowsuper: waiting for {text}\n")
            self._last_printed_at = now
        self._last_text = text


class ShutdownReporter:
    """Reports which daemons are delaying the master's shutdown.

    When not on a terminal, it periodically prints one line per daemon to standard output.
    """

    GRACE = 0.3  # waits shorter than this many seconds are not reported
    TERMINAL_GRACE = 1.0

    def __init__(self, call: Invocation, progress: ProgressLine, *, pids_visible: bool) -> None:
        """Start timing. `pids_visible` says whether the master's pids are valid here."""
        self._call = call
        self._progress = progress
        self._started_at = monotonic()
        self._pids_visible = pids_visible
        self._names: list[str] = []
        self._last_printed_at = 0.0
        self.waiting: list[str] = []
        self.killed: list[str] = []  # the daemons whose stop has needed SIGKILL

    def update(self, response: dict[str, Any]) -> None:
        """Handle one progress report from the master."""
        pending = response.get("waiting")
        if pending is None:
            return
        self.killed = response.get("killed", [])
        self.waiting = [describe_waiting(each, pids_visible=self._pids_visible) for each in pending]
        names = [str(each.get("name")) for each in pending]
        if self._call.has("json"):
            screen.write(jsonline.encode({"schema": 1, "waiting": pending}) + "\n")
            return
        if self._progress.is_terminal:
            if monotonic() - self._started_at >= self.TERMINAL_GRACE:
                texts = [
                    describe_waiting({**x, "seconds": 0}, pids_visible=self._pids_visible)
                    for x in pending
                ]
                self._progress.show([each.removeprefix(_WAITING_FOR) for each in texts])
            return
        longest = max((float(each.get("seconds") or 0) for each in pending), default=0.0)
        longest = max(longest, monotonic() - self._started_at)
        is_repeat = names == self._names and monotonic() - self._last_printed_at < REPEAT_INTERVAL
        if self._call.has("quiet") or not names or is_repeat or longest < self.GRACE:
            return
        self._names, self._last_printed_at = names, monotonic()
        screen.write("".join(f"{line}\n" for line in self.waiting))


def describe_waiting(fields: dict[str, Any], *, pids_visible: bool) -> str:
    """Describe a daemon that is still stopping: its pid, wait time and process state.

    Args:
        fields: An entry of the `waiting` list in the master's report.
        pids_visible: The pid is valid in this pid namespace.
    """
    pid = fields.get("pid")
    state = str(fields.get("process_state") or "")
    text = f"{_WAITING_FOR}{screen.escape(str(fields.get('name')))}"
    if pid:
        text += f", pid {pid}"
    if fields.get("seconds"):
        text += f", for {format_seconds(fields['seconds'])}"
    if state in STATES and state != "R":
        text += f": process is {STATES[state]}"
        process = read_process(pid) if pids_visible and state == "D" and pid else None
        if process is not None and process.waits_in:
            text += f" ({process.waits_in})"
    return text
