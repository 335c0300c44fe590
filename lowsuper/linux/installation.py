"""The advice for a missing Python package, which depends on how lowsuper was installed."""

from __future__ import annotations

import sys

BUNDLE_PREFIX = "/opt/lowsuper-bundle"
"""The directory of the self-contained installation that vagrant/bundle.sh builds."""


def advise_on_extra(advice: str) -> str:
    """Return the remedy for a missing optional package. `advice` is that for an ordinary Python."""
    if sys.prefix == BUNDLE_PREFIX:  # it has no pip
        return "use a bundle that was built with --full"
    return advice
