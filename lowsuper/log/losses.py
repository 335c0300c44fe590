"""Remember reports of dropped output for `why`, because the master's log may be unwritable too."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic, monotonic_ns

lazy from lowsuper.core.base.units import Ns

KEPT_SECONDS = 3600


class OutputLosses:
    """The latest report about each destination."""

    def __init__(self, log_line: Callable[[str], None]) -> None:
        self._log_line = log_line
        self.ongoing: dict[str, tuple[Ns, str]] = {}  # when the loss began, and the message
        self._past: dict[str, tuple[str, float]] = {}  # the message, and when it expires
        self._suspended: set[str] = set()  # of `ongoing`; see `suspend`

    def report(self, destination: str, text: str, *, is_ongoing: bool = False) -> None:
        """Log a loss, and keep the message while the loss continues and for some time after."""
        self._log_line(text)
        since, _ = self.ongoing.get(destination, (monotonic_ns(), ""))
        self.forget(destination)
        if is_ongoing:
            self.ongoing[destination] = since, text
        else:
            self._past[destination] = text, monotonic() + KEPT_SECONDS

    def forget(self, destination: str) -> None:
        """Withdraw the report of a failure that has cost no output."""
        self.ongoing.pop(destination, None)
        self._past.pop(destination, None)
        self._suspended.discard(destination)

    def suspend(self, destination: str, text: str) -> None:
        """Treat an ongoing loss as past, because the destination seems to work again.

        Its writer has had nothing to write since. It would not report a new failure, so the old
        report stays available for `reinstate`.
        """
        if destination not in self._suspended:
            self._suspended.add(destination)
            self._past[destination] = text, monotonic() + KEPT_SECONDS

    def reinstate(self, destination: str) -> None:
        """Undo `suspend`."""
        self._suspended.discard(destination)
        self._past.pop(destination, None)

    def find_current(self) -> dict[str, tuple[Ns, str]]:
        """Return the ongoing losses that are not suspended."""
        return {key: each for key, each in self.ongoing.items() if key not in self._suspended}

    def forget_past(self, is_selected: Callable[[str], bool]) -> None:
        """Withdraw the reports about the selected destinations, unless the loss continues."""
        self._past = {key: each for key, each in self._past.items() if not is_selected(key)}

    def describe(self) -> list[str]:
        """Return the messages that have not expired."""
        past = (text for text, end in self._past.values() if monotonic() < end)
        return [*(text for _, text in self.find_current().values()), *past]
