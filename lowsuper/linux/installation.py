"""The advice for a missing Python package, which depends on how lowsuper was installed."""

from __future__ import annotations

import sys

BUNDLE_PREFIX = "/opt/lowsuper-bundle"
"""The directory of the self-contained installation that vagrant/bundle.sh builds."""


def is_bundle() -> bool:
    """Return whether this is a bundle, to which no package can be added."""
    return sys.prefix == BUNDLE_PREFIX


def advise_on_extra(advice: str) -> str:
    """Return the remedy for a missing optional package. `advice` is that for an ordinary Python."""
    return "use a bundle that was built with --full" if is_bundle() else advice
