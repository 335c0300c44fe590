"""For how long `apply` waits for the running attempt of a oneshot; see `attempts`."""

from __future__ import annotations

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Starting, Stopping, Up
from lowsuper.core.report.log_events import DaemonDied
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon.commands import DEFAULT_START_TIMEOUT
lazy from lowsuper.core.daemon_table import DaemonTable
lazy from lowsuper.core.master.states import MasterState
lazy from lowsuper.core.report.evidence import Evidence
lazy from lowsuper.core.spec.model import DaemonSpec

MARGIN = 10 * SECOND


def find_deadlines(
    table: DaemonTable, master: MasterState, evidence: Evidence, timeout: Ns, now: Ns
) -> dict[str, Ns]:
    """Return when each running oneshot is assumed to hang, unless that time has passed.

    Args:
        timeout: For how long the client waits for the whole `apply`, or 0 if it has not said.
    """
    deadlines = {}
    for name, spec in table.specs.items():
        state = table.states[name]
        if spec.kind == "oneshot" and isinstance(state, Starting | Up | Stopping):
            deadline = state.since + _find_limit(spec, master, evidence, timeout)
            if deadline > now:
                deadlines[name] = deadline
    return deadlines


def _find_limit(oneshot: DaemonSpec, master: MasterState, evidence: Evidence, timeout: Ns) -> Ns:
    """Return for how long an attempt may run before it is assumed to hang."""
    is_retry = oneshot.name in master.failed_oneshots
    if not (is_retry or master.booted):
        return 0  # it holds up the startup, which is what the change is likely to repair
    if oneshot.start_timeout:
        return oneshot.start_timeout
    limit = DEFAULT_START_TIMEOUT
    symptoms = evidence.symptoms.get(oneshot.name)
    if is_retry and symptoms is not None and isinstance(symptoms.last_failure, DaemonDied):
        limit = 2 * symptoms.last_failure.age + MARGIN
    return max(limit, timeout // 2)  # the other half is for the deployment itself
