"""Limits on costs that vary between hosts, such as memory, system calls and instructions."""

from __future__ import annotations

MARGIN = 0.3
WHOLE_RUN_MARGIN = 0.05


def check_budget(what: str, measured: float, usual: float, margin: float = MARGIN) -> None:
    """Fail if a cost is far above `usual`, its value on Debian 12 with x86-64."""
    print(f"{what}: {measured:.1f}")  # noqa: T201 (shown by pytest -rP)
    assert measured <= usual * (1 + margin), (
        f"{what}: {measured:.1f} is more than {margin:.0%} above the usual {usual}. Run this test"
        " with -rP on the previous commit. If the value was lower there, remove the new cost."
        " If it was not, or if the cost is intended, update the usual value in the test."
    )
