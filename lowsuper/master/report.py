"""Logs events and records them in the history of each daemon."""

from __future__ import annotations

from time import monotonic_ns

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from lowsuper.core.daemon import State
    from lowsuper.core.handover import SavedHistory
    from lowsuper.core.history import Chronicle
    from lowsuper.core.notes import Note
    from lowsuper.core.units import Ns
    from lowsuper.log.master import Log

MOST_UNTOLD = 1000  # events buffered before the histories are updated


class Report:
    """Sends events to the log, to subscribed clients and to the daemon histories."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self.listener: Callable[[str | None, Note], None] | None = None
        """Receives each event and its daemon's name, for clients that subscribe to events."""
        self._format: Callable[[Note], str] | None = None
        self._made: dict[str, Chronicle] | None = None
        self._untold: list[tuple[Ns, Note]] = []  # not yet added to a history

    @property
    def chronicles(self) -> dict[str, Chronicle]:
        """The history of each daemon, updated lazily to keep its import out of startup."""
        from lowsuper.core.history import Chronicle

        made = self._made
        if made is None:
            made = self._made = {}
        untold, self._untold = self._untold, []
        for at, note in untold:
            name = getattr(note, "name", "")
            if name not in made:
                made[name] = Chronicle()
            made[name].record(note, at)
        return made

    def hand_over(self) -> dict[str, SavedHistory]:
        """Return all daemon histories in the re-exec format."""
        from lowsuper.core.serialize import to_plain

        return {
            name: {
                "restarts": made.restarts,
                "uid": made.uid,
                "gid": made.gid,
                "rung": made.rung,
                "pid": made.pid,
                "began": made.began,
                "came": made.came,
                "failures": made.failures,
                "origin": made.origin,
                "exit": to_plain(made.exit),
                "failure": to_plain(made.failure),
                "notes": [(at, to_plain(note)) for at, note in made.notes],
            }
            for name, made in self.chronicles.items()
        }

    def resume(self, known: Mapping[str, SavedHistory]) -> None:
        """Restore the daemon histories after a re-exec.

        Raises:
            IncompatibleStateError: A history contains a record unknown to this release.
        """
        from lowsuper.core import history, notes
        from lowsuper.core.serialize import find_classes, to_value

        classes = find_classes((history, notes))
        made = self.chronicles
        for name, told in known.items():
            chronicle = made[name] = history.Chronicle()
            chronicle.restarts = told["restarts"]
            chronicle.uid = told["uid"]
            chronicle.gid = told["gid"]
            chronicle.rung = told["rung"]
            chronicle.pid = told["pid"]
            chronicle.began = told["began"]
            chronicle.came = told["came"]
            chronicle.failures = told.get("failures", 0)
            chronicle.origin = told.get("origin", "")
            chronicle.exit = to_value(told["exit"], classes)
            chronicle.failure = to_value(told["failure"], classes)
            for at, note in told["notes"]:
                chronicle.notes.append((at, to_value(note, classes)))

    def say(self, note: Note) -> None:
        """Log an event, record it in its daemon's history and notify subscribers."""
        if self._format is None:
            from lowsuper.core.messages import format_note  # deferred to speed up startup

            self._format = format_note
        more = {"event": note.wire_name}
        name: str | None = None
        if "name" in note.__match_args__:
            name = more["daemon"] = note.name  # type: ignore[union-attr]  # checked above
            self._untold.append((monotonic_ns(), note))
            if len(self._untold) > MOST_UNTOLD:
                self.chronicles  # noqa: B018  # flushes the pending events
        if self.listener is not None:
            self.listener(name, note)
        if "status" in note.__match_args__:
            self._log.ended.append(name or "")
        self._log.put(self._format(note), **more)

    def say_states(self, states: Mapping[str, State]) -> None:
        """Log the state of every daemon."""
        from lowsuper.core.messages import describe_past, describe_state

        now = monotonic_ns()
        for name, state in states.items():
            line = f"{name}: {describe_state(state, now)}"
            told = self.chronicles.get(name)
            if told is not None:
                last = told.exit
                past = (None, None, "") if last is None else (last.status, now - last.at, last.oom)
                line += f"; {describe_past(told.restarts, *past)}"
            self._log.put(line)

    def part(self, name: str, new: str) -> None:
        """Copy the history of a daemon's current process to a new name."""
        known = self.chronicles.get(name)
        if known is not None:
            self.chronicles[new] = known.part(name)

    def forget(self, name: str) -> None:
        """Drop a daemon's history. A replaced instance's failures count toward its successor."""
        known = self.chronicles.pop(name, None)
        origin = known and self.chronicles.get(known.origin)
        if known is not None and origin:
            origin.failures += known.failures
