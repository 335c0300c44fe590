"""Periodic warnings about a legion that has no lord (leader)."""

from __future__ import annotations

from lowsuper.core.base.units import SECOND, Ns, format_duration
lazy from lowsuper.legion.messages import LegionStatus

WARNING_INTERVAL = Ns(60 * SECOND)


class NoLordWarning:
    """Warns when a legion has been without a lord for too long, then once a minute."""

    def __init__(self, timeout: Ns, ignored_prefix: str, now: Ns) -> None:
        """Start measuring the time without a lord.

        Args:
            timeout: Delay before the first warning.
            ignored_prefix: Prefix of the status notes that the election logs itself.
            now: CLOCK_BOOTTIME in nanoseconds.
        """
        self._timeout = timeout
        self._ignored_prefix = ignored_prefix
        self._since = now  # advanced after each warning

    def check(self, status: LegionStatus, now: Ns) -> str:
        """Return the warning to log for the current status, or "" if none is due."""
        if status.lord or status.state == "waiting" or status.note.startswith(self._ignored_prefix):
            self._since = now
        elif now >= self._since + self._timeout:
            self._since = Ns(now + WARNING_INTERVAL - self._timeout)
            return f"no lord elected for {format_duration(self._timeout)}: {status.note}"
        return ""
