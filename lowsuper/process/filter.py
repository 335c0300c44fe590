"""Add a seccomp filter for the host architecture to a spawn plan."""

from __future__ import annotations

import os
from errno import ENOSYS

from lowsuper.core.errors import KernelError
from lowsuper.core.jail import ANY_CALL, CALLS_OF_JAILS
from lowsuper.core.seccomp import build_filter

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.process.plan import SpawnPlan

_MOST_KEPT = 64
_kept: dict[tuple[object, ...], bytes] = {}
"""Cache of compiled filters; most daemons use the same one."""


def add_filter(
    plan: SpawnPlan, seccomp: tuple[str, ...], caps: tuple[int, ...] | None
) -> SpawnPlan:
    """Return the plan with a seccomp filter added.

    Args:
        plan: The daemon's plan.
        seccomp: The filter rules; see `core.seccomp`.
        caps: The capabilities that the daemon keeps, or None for its user's default.

    Raises:
        KernelError: ENOSYS if a filter is configured but the architecture is unsupported.
    """
    if seccomp[0] == ANY_CALL:
        return plan
    is_vital = seccomp[0] != CALLS_OF_JAILS
    key = seccomp, caps
    if key not in _kept:
        if len(_kept) >= _MOST_KEPT:
            _kept.clear()
        try:
            _kept[key] = build_filter(seccomp, caps, os.uname().machine)
        except ValueError as error:
            if is_vital:
                raise KernelError("seccomp", ENOSYS, "", str(error)) from None
            return plan
    return plan.replace(filter=_kept[key], filter_is_vital=is_vital)
