"""Remember reports of dropped output for `why`, because the master's log may be unwritable too."""

from __future__ import annotations

from time import monotonic

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

KEPT_SECONDS = 3600


class OutputLosses:
    """The latest report about each destination."""

    def __init__(self, log_line: Callable[[str], None]) -> None:
        self._log_line = log_line
        self._reports: dict[str, tuple[str, float | None]] = {}  # with the time of expiry

    def report(self, destination: str, text: str, *, is_ongoing: bool = False) -> None:
        """Log a loss, and keep the message while the loss continues and for some time after."""
        self._log_line(text)
        self._reports[destination] = text, None if is_ongoing else monotonic() + KEPT_SECONDS

    def forget(self, destination: str) -> None:
        """Withdraw the report of a failure that has cost no output."""
        self._reports.pop(destination, None)

    def forget_past(self, is_selected: Callable[[str], bool]) -> None:
        """Withdraw the reports about the selected destinations, unless the loss continues."""
        for destination in filter(is_selected, self._reports.keys() - self.list_ongoing()):
            self.forget(destination)

    def list_ongoing(self) -> list[str]:
        """Return the destinations that are still dropping output."""
        return [destination for destination, (_, end) in self._reports.items() if end is None]

    def describe(self) -> list[str]:
        """Return the messages that have not expired."""
        return [text for text, end in self._reports.values() if end is None or monotonic() < end]
