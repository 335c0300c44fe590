"""Logs events and records them in the history of each daemon."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from time import monotonic_ns

from lowsuper.core.report.log_events import (
    DaemonDied,
    DaemonKilled,
    DaemonStuck,
    MainProcessKilled,
    ProcessOomKilled,
)
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.report import messages
lazy from lowsuper.core.report.history import DaemonHistory
lazy from lowsuper.core.report.log_events import LogEvent
lazy from lowsuper.log.master import MasterLog

KILL_EVENTS = (DaemonKilled, MainProcessKilled, DaemonDied, ProcessOomKilled)
"""The events that can be a loss; see `EventReporter._record_loss`."""
MAX_LOSSES = 100
MAX_PENDING_EVENTS = 1000  # events buffered before the histories are updated


def _is_signal_denied(pid: int) -> bool:
    """Return whether this process lacks the permission to signal another; see kill(2)."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


class EventReporter:
    """Sends events to the log, to subscribed clients and to the daemon histories."""

    def __init__(self, log: MasterLog) -> None:
        self._log = log
        self.listener: Callable[[str | None, LogEvent], None] | None = None
        """Receives each event and its daemon's name, for clients that subscribe to events."""
        self.losses: dict[tuple[str, str], tuple[Ns, LogEvent]] = {}
        """The latest kill of each daemon, by its name and the cause. They outlast the daemon."""
        self._histories: dict[str, DaemonHistory] | None = None
        self._load_histories: Callable[[], dict[str, DaemonHistory]] = dict
        self._pending: list[tuple[Ns, LogEvent]] = []  # not yet added to a history

    @property
    def histories(self) -> dict[str, DaemonHistory]:
        """The history of each daemon, updated lazily to keep its import out of startup."""
        histories = self._histories
        if histories is None:
            load, self._load_histories = self._load_histories, dict
            histories = self._histories = load()
        pending = self._pending
        self._pending = []
        for at, event in pending:
            name = getattr(event, "name", "")
            if name not in histories:
                histories[name] = DaemonHistory()
            histories[name].record(event, at)
        return histories

    def resume(
        self, load: Callable[[], dict[str, DaemonHistory]], kills: Iterable[tuple[Ns, LogEvent]]
    ) -> None:
        """Continue the histories of the previous program: see `master.reexec.saved_history`.

        They are loaded on first use, which shortens the pause of a re-exec.
        """
        self._histories = None
        self._load_histories = load
        for at, event in kills:
            self._record_loss(at, event)

    def forget_losses(self, is_selected: Callable[[str], bool], now: Ns) -> None:
        """Forget the kills of the selected daemons, also for the next program."""
        for key in [key for key in self.losses if is_selected(key[0])]:
            del self.losses[key]
        for name, history in self.histories.items():
            if is_selected(name):
                history.reset_at = now

    def _record_loss(self, at: Ns, event: LogEvent) -> None:
        if isinstance(event, (DaemonKilled, MainProcessKilled)) and event.waited:
            key = event.name, "stop"
        elif isinstance(event, (DaemonDied, ProcessOomKilled)) and event.oom:
            key = event.name, "oom"
        else:
            return
        self.losses.pop(key, None)
        self.losses[key] = at, event
        if len(self.losses) > MAX_LOSSES:
            del self.losses[next(iter(self.losses))]

    def log_event(self, event: LogEvent) -> None:
        """Log an event, record it in its daemon's history and notify subscribers."""
        if isinstance(event, DaemonStuck) and event.pid:
            event = event.replace(denied=_is_signal_denied(event.pid))
        fields = {"event": event.wire_name}
        name: str | None = None
        if "name" in event.__match_args__:
            name = fields["daemon"] = event.name  # type: ignore[union-attr]  # checked above
            self._pending.append((monotonic_ns(), event))
            self._record_loss(*self._pending[-1])
            if len(self._pending) > MAX_PENDING_EVENTS:
                self.histories  # noqa: B018  # flushes the pending events
        if self.listener is not None:
            self.listener(name, event)
        if "status" in event.__match_args__:
            self._log.exited_daemons.append(name or "")
        self._log.put_event(event, **fields)

    def log_states(self, states: Mapping[str, State]) -> None:
        """Log the state of every daemon."""
        now = monotonic_ns()
        for name, state in states.items():
            entry = self.histories.get(name)
            line = f"{name}: {messages.describe_state_at(state, now, entry)}"
            if entry is not None:
                last = entry.exit
                past = (None, None, "") if last is None else (last.status, now - last.at, last.oom)
                line += f"; {messages.describe_history(entry.restarts, *past)}"
            self._log.inform(line)

    def split_history(self, name: str, new_name: str) -> None:
        """Copy the history of a daemon's current process to a new name."""
        entry = self.histories.get(name)
        if entry is not None:
            self.histories[new_name] = entry.split_off(name)

    def forget(self, name: str) -> None:
        """Drop a daemon's history. A replaced instance's failures count toward its successor."""
        entry = self.histories.pop(name, None)
        origin = entry and self.histories.get(entry.origin)
        if entry is not None and origin:
            origin.merge(entry)
