"""The protocols of this package. They are separate so that a start need not import `typing`."""

from __future__ import annotations

from typing import Protocol


class Probe(Protocol):
    """A readiness or health probe, which starts when it is constructed."""

    def close(self) -> None:
        """Stop the probe and remove its timers and watches."""
