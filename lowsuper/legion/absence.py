"""Periodic warnings about a legion that has no lord (leader)."""

from __future__ import annotations

from lowsuper.core.units import SECOND, Ns, format_duration

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.legion.messages import View

TELL_EVERY = Ns(60 * SECOND)


class Absence:
    """Warns when a legion has been without a lord for too long, then once a minute."""

    def __init__(self, patience: Ns, known: str, now: Ns) -> None:
        """Start measuring the time without a lord.

        Args:
            timeout: Delay before the first warning.
            ignored_prefix: Prefix of the status notes that the election logs itself.
            now: CLOCK_BOOTTIME in nanoseconds.
        """
        self._patience, self._known = patience, known
        self._since = now  # advanced after each warning

    def look(self, shown: View, now: Ns) -> str:
        """Return the warning to log for the current status, or "" if none is due."""
        if shown.lord or shown.state == "waiting" or shown.note.startswith(self._known):
            self._since = now
        elif now >= self._since + self._patience:
            self._since = Ns(now + TELL_EVERY - self._patience)
            return f"no lord elected for {format_duration(self._patience)}: {shown.note}"
        return ""
