"""Add a seccomp filter for the host architecture to a spawn plan."""

from __future__ import annotations

import os
from errno import ENOSYS

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.jail import SECCOMP_IF_SUPPORTED, SECCOMP_OFF
from lowsuper.core.spec.seccomp import build_filter
lazy from lowsuper.process.plan import SpawnPlan

_MAX_CACHED = 64
_cache: dict[tuple[object, ...], bytes] = {}
"""Cache of compiled filters; most daemons use the same one."""


def add_filter(
    plan: SpawnPlan, seccomp: tuple[str, ...], caps: tuple[int, ...] | None
) -> SpawnPlan:
    """Return the plan with a seccomp filter added.

    Args:
        plan: The daemon's plan.
        seccomp: The filter rules; see `core.spec.seccomp`.
        caps: The capabilities that the daemon keeps, or None for its user's default.

    Raises:
        KernelError: ENOSYS if a filter is configured but the architecture is unsupported.
    """
    if seccomp[0] == SECCOMP_OFF:
        return plan
    is_required = seccomp[0] != SECCOMP_IF_SUPPORTED
    key = seccomp, caps
    if key not in _cache:
        if len(_cache) >= _MAX_CACHED:
            _cache.clear()
        try:
            _cache[key] = build_filter(seccomp, caps, os.uname().machine)
        except ValueError as error:
            if is_required:
                raise KernelError("seccomp", ENOSYS, "", str(error)) from None
            return plan
    return plan.replace(filter=_cache[key], filter_is_required=is_required)
