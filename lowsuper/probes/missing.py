"""Decides when `lowsuper run` and `launch` give up on a ready probe whose program is missing.

A master retries such a probe beyond `start_timeout`, so that a broken probe stops no daemon. A run
has nothing to keep alive yet, and would wait forever.

A run gives up once `start_timeout` has passed and no oneshot can still build the program.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from lowsuper.core.master import is_inactive
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import is_scheduled
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.probes.runner import MissingProgram


class MissingProbes:
    """Follows the probes that lack their program during one startup. It performs no I/O."""

    def __init__(self) -> None:
        self._reported: set[str] = set()
        self._settled_at: Ns | None = None  # since then, no oneshot can have built a probe

    def take_messages(self, missing: Mapping[str, MissingProgram]) -> list[str]:
        """Return the errors of the daemons that have not been reported yet."""
        new = [name for name in missing if name not in self._reported]
        self._reported.update(new)
        return [f"{name}: {_describe(missing[name])}; retrying" for name in new]

    def find_expired(
        self,
        missing: Mapping[str, MissingProgram],
        spec: MasterSpec,
        states: Mapping[str, State],
        unready: Collection[str],
        now: Ns,
    ) -> list[str]:
        """Return the daemons that fail the run. `unready` holds all that the run is waiting for."""
        if _may_be_built(missing, spec, states, unready):
            self._settled_at = None
            return []
        if self._settled_at is None:
            self._settled_at = now
        specs = index_of(spec).by_name
        return [
            name
            for name, probe in missing.items()
            if (timeout := specs[name].start_timeout) is not None
            # An earlier attempt may have just missed the program.
            and probe.tried_at > max(probe.started_at + timeout, self._settled_at)
        ]


def _describe(probe: MissingProgram) -> str:
    return f"cannot run {'a part of the ' if probe.is_partial else ''}probe: {probe.reason}"


def _may_be_built(
    missing: Collection[str],
    spec: MasterSpec,
    states: Mapping[str, State],
    unready: Collection[str],
) -> bool:
    """Return whether a oneshot is running, or will run without one of the probes passing first."""
    index = index_of(spec)
    oneshots = {name for name in index.oneshots if not is_scheduled(index.by_name[name])}
    if not all(is_inactive(states.get(name)) for name in oneshots):
        return True
    pending = oneshots.intersection(unready)
    return bool(pending) and not pending <= _find_blocked(missing, spec, unready)


def _find_blocked(missing: Collection[str], spec: MasterSpec, unready: Collection[str]) -> set[str]:
    """Return these daemons and the unready ones that wait for them, directly or not."""
    index = index_of(spec)
    needs = {x: index.expand(index.cohort_of[x].nodes) for x in unready if x in index.cohort_of}
    blocked = set(missing)
    while found := {x for x in needs if x not in blocked and not blocked.isdisjoint(needs[x])}:
        blocked |= found
    return blocked
