"""The protocols of this package. They are separate so that a start need not import `typing`."""

from __future__ import annotations

from typing import Protocol

from lowsuper.config.read.requests import BY_MASTER, Use


class FindVariable(Protocol):
    """Returns the value of a variable, and notes what it is used for."""

    def __call__(self, name: str, use: Use = BY_MASTER) -> str | None:
        """Return None if the variable is not set."""
