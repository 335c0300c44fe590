"""`lowsuper status --watch`: redraw the status table after each event.

The masters are queried only after an event. On a terminal, uptime and memory usage are also
refreshed every second, and `ctl.dashboard` handles the keyboard.
"""

from __future__ import annotations

import os
import signal
from select import POLLIN, poll
from time import CLOCK_MONOTONIC, clock_gettime, monotonic

from lowsuper.client import ClientError, which
from lowsuper.ctl import screen
from lowsuper.ctl.board import Board, split_keys
from lowsuper.ctl.output import judge, render_status
from lowsuper.ctl.procs import Memory

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType, TracebackType
    from typing import Any, Self

    from lowsuper.client import Client, Daemon
    from lowsuper.ctl.verbs import Call

BEGIN, END, HOME = "\x1b[?1049h\x1b[?25l", "\x1b[?25h\x1b[?1049l", "\x1b[H\x1b[J"
PAUSE = 0.1
"""Minimum number of seconds between status requests."""

TICK = 1.0
"""Seconds between redraws on a terminal when there are no events."""

ESCAPE_PAUSE = 0.05
"""Seconds to wait for the rest of an escape sequence."""


class _EndedError(Exception):
    """A termination signal arrived, or the terminal was closed."""


def watch(call: Call) -> int:
    """Show a live status table until the user quits or all masters exit."""
    sources: list[_Source] = []
    problem: ClientError | None = None
    try:
        masters = which.find_masters(call.options.get("instance"))
        for each in masters:
            try:
                head = f"{each.name}  {each.file}".rstrip() if len(masters) > 1 else ""
                sources.append(_Source(call, which.connect_instance(each), head))
            except ClientError as error:
                problem = error
        if not sources and problem is not None:
            raise problem
        with _Screen(has_keys=not call.has("json")) as terminal:
            try:
                return _Watch(call, sources, terminal).run()
            except (KeyboardInterrupt, _EndedError):
                return 0
    finally:
        for source in sources:
            source.close()


class _Source:
    """The connections to one master and its latest status response."""

    def __init__(self, call: Call, master: Client, head: str) -> None:
        """Subscribe to events. `heading` labels the table when there are several masters."""
        self._call, self.master, self.head = call, master, head
        self.second = master.open_another()
        try:
            self.second.listen(call.names)
            self.ask()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the request and event connections."""
        self.master.close()
        self.second.close()

    def ask(self) -> None:
        """Fetch the current status from the master."""
        self.answer: dict[str, Any] = self.master.request("status", names=self._call.names or None)

    def render(self, *, is_drawn: bool) -> tuple[str, list[Daemon]]:
        """Return the formatted table and the daemons that it lists."""
        fresh = {**self.answer, "daemons": [dict(fields) for fields in self.answer["daemons"]]}
        if is_drawn:
            fresh["monotonic"] = clock_gettime(CLOCK_MONOTONIC)
        instance = self.answer.get("instance")
        seen, jail = self.master.sees(instance), self.master.find_jail(instance)
        return render_status(self._call, fresh, Memory(is_seen=seen, jail=jail))


class _Watch:
    """Event loop that redraws the tables and handles key presses."""

    def __init__(self, call: Call, sources: list[_Source], terminal: _Screen) -> None:
        self._call, self._sources, self._terminal = call, sources, terminal
        self._is_drawn = terminal.is_terminal and not call.has("json")
        self._before = ""
        self._board = Board()
        self._rows: dict[str, tuple[_Source, Daemon]] = {}  # keyed by MASTER/DAEMON

    def run(self) -> int:
        """Run until the user quits or all masters exit; return the exit code."""
        poller = poll()
        for source in self._sources:
            poller.register(source.second, POLLIN)
        poller.register(self._terminal.wake_fd, POLLIN)
        if self._terminal.has_keys:
            poller.register(0, POLLIN)
        while not self._board.is_over:
            asked = monotonic()
            code = self._draw()
            ready = {fd for fd, _ in poller.poll(TICK * 1000 if self._is_drawn else None)}
            if self._terminal.wake_fd in ready:
                os.read(self._terminal.wake_fd, 64)
            if 0 in ready:
                self._take_keys()
            changed = [each for each in self._sources if each.second.fileno() in ready]
            if changed:
                # Coalesce a burst of events into one refresh.
                poll().poll(max(0.0, asked + PAUSE - monotonic()) * 1000)
            for source in changed:
                if not self._renew(source):
                    poller.unregister(source.second)
                    self._sources.remove(source)
                    source.close()
                    if not self._sources:
                        return self._say_end(code)
        return 0

    def _renew(self, source: _Source) -> bool:
        """Refresh a master's status; return False if the master has exited."""
        _, more = source.second.drain()
        if more:
            try:
                source.ask()
            except ClientError as error:
                if error.code != "gone":
                    raise
                return False  # the master exited after sending the event
        return more

    def _draw(self) -> int:
        tables = [(each, *each.render(is_drawn=self._is_drawn)) for each in self._sources]
        self._rows = {
            f"{source.master.path}/{daemon.name}": (source, daemon)
            for source, _, daemons in tables
            for daemon in daemons
        }
        if self._is_drawn:
            self._draw_screen([(source.head, text) for source, text, _ in tables])
        else:
            heads = [f"{source.head}\n" if source.head else "" for source, _, _ in tables]
            parts = [head + text for head, (_, text, _) in zip(heads, tables, strict=True)]
            text = ("" if self._call.has("json") else "\n").join(parts)
            if text != self._before:
                is_first = self._call.has("json") or not self._before
                screen.write(text if is_first else "\n" + text)
            self._before = text
        return judge(daemon for _, daemon in self._rows.values()) if self._call.names else 0

    def _draw_screen(self, tables: list[tuple[str, str]]) -> None:
        from lowsuper.ctl.table import summarize

        board = self._board
        board.keep_rows(list(self._rows))
        size = os.get_terminal_size(1)
        room = max(1, size.lines - 3)
        if board.page and self._rows:
            shown = board.show_page(self._read_page(room), room, size.columns)
        else:
            lines: list[tuple[str, int]] = []
            number = 0
            for head, text in tables:
                lines += [(head, -1)] if head else []
                first, *rest = text.removesuffix("\n").split("\n")
                lines.append((first, -1))
                for line in rest:
                    is_row = number < len(self._rows)
                    lines.append((line, number if is_row else -1))
                    number += is_row
            shown = board.show_table(lines, room, is_marked=self._terminal.has_keys)
        last, keys = board.describe(summarize([daemon for _, daemon in self._rows.values()]))
        end = [last[: size.columns], screen.paint(keys[: size.columns], screen.DIM)]
        screen.write(HOME + "\n".join([*shown, "", *(end if self._terminal.has_keys else end[:1])]))

    # The selected daemon.

    def _read_page(self, lines: int) -> list[str]:
        """Return the `why` report or the logs of the selected daemon."""
        from lowsuper.ctl.show import format_why

        source, daemon = self._rows[self._board.rows[self._board.chosen]]
        try:
            if self._board.page == "why":
                reasons = source.master.why(daemon.name)
                return format_why(reasons, clock_gettime(CLOCK_MONOTONIC)).splitlines()
            count = max(1, lines + self._board.top)
            found = source.master.logs(daemon.name, count)
            return [screen.clean_line(each).expandtabs() for each in found]
        except ClientError as error:
            return [screen.clean(error.message)]

    def _take_keys(self) -> None:
        text = os.read(0, 256).decode("utf-8", "replace")
        if not text:  # the terminal was closed
            raise _EndedError
        if text.endswith("\x1b"):
            poller = poll()
            poller.register(0, POLLIN)
            if poller.poll(ESCAPE_PAUSE * 1000):
                text += os.read(0, 256).decode("utf-8", "replace")
        height = max(1, os.get_terminal_size(1).lines - 3)
        for key in split_keys(text):
            order = self._board.press(key, height)
            if order is not None and order.row in self._rows:
                source, daemon = self._rows[order.row]
                try:
                    source.master.request(order.verb, names=[daemon.name])
                    self._board.note = f"{order.verb} {daemon.name}: requested"
                except ClientError as error:
                    self._board.note = screen.clean(error.message)

    def _say_end(self, code: int) -> int:
        from lowsuper.ctl.verbs import complain

        self._terminal.leave()
        complain("the master has exited")
        return code or 1


class _Screen:
    """Context manager that switches the terminal to full-screen mode and restores it."""

    def __init__(self, *, has_keys: bool) -> None:
        """Create the wakeup pipe. `has_keys` enables keyboard input on a terminal."""
        self.is_terminal = screen.is_terminal()
        self.has_keys = has_keys and self.is_terminal and os.isatty(0)
        self.wake_fd, self._write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        """Becomes readable when a signal such as SIGWINCH arrives."""
        self._modes: list[Any] | None = None  # saved termios attributes; None while inactive

    def __enter__(self) -> Self:
        self._before = signal.set_wakeup_fd(self._write_fd, warn_on_full_buffer=False)
        numbers = (signal.SIGTERM, signal.SIGHUP)
        self._handlers = {number: signal.signal(number, self._end) for number in numbers}
        for number, handler in ((signal.SIGWINCH, self._note), (signal.SIGTSTP, self._stop)):
            self._handlers[number] = signal.signal(number, handler)
        self._take()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.leave()
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._before)
        os.close(self.wake_fd)
        os.close(self._write_fd)

    def _take(self) -> None:
        """Switch to the alternate screen and disable echo and line buffering."""
        if not self.is_terminal:
            return
        self._modes = []
        if self.has_keys:
            import termios

            self._modes = termios.tcgetattr(0)
            modes = termios.tcgetattr(0)
            modes[3] &= ~(termios.ICANON | termios.ECHO)  # keep ISIG for Ctrl-C and Ctrl-Z
            termios.tcsetattr(0, termios.TCSANOW, modes)
        screen.write(BEGIN)

    def leave(self) -> None:
        """Restore the terminal. Safe to call more than once."""
        if self._modes is None:
            return
        modes, self._modes = self._modes, None
        screen.write(END)
        if modes:
            import termios

            termios.tcsetattr(0, termios.TCSANOW, modes)

    def _end(self, _number: int, _frame: FrameType | None) -> None:
        raise _EndedError

    def _note(self, _number: int, _frame: FrameType | None) -> None:
        """Do nothing: installing a handler is enough to trigger the wakeup descriptor."""

    def _stop(self, _number: int, _frame: FrameType | None) -> None:
        """Handle Ctrl-Z: restore the terminal, stop, and return to full screen on SIGCONT."""
        self.leave()
        os.kill(os.getpid(), signal.SIGSTOP)
        self._take()
