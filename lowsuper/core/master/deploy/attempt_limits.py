"""Choose the attempts of oneshots that `apply` waits for, and for how long; see `attempts`."""

from __future__ import annotations

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Starting, Up
from lowsuper.core.report.log_events import DaemonDied
from lowsuper.core.spec.model import is_scheduled
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon.commands import DEFAULT_START_TIMEOUT
lazy from lowsuper.core.daemon_table import DaemonTable
lazy from lowsuper.core.master.states import MasterState
lazy from lowsuper.core.reload.changes import Attempt
lazy from lowsuper.core.report.evidence import Evidence
lazy from lowsuper.core.spec.model import DaemonSpec

MARGIN = 10 * SECOND


def list_running(
    table: DaemonTable, master: MasterState, evidence: Evidence, timeout: Ns, now: Ns
) -> tuple[Attempt, ...]:
    """Return the attempts in progress that are not overdue, and that no request is ending.

    Args:
        timeout: For how long the client waits for the whole `apply`, or 0 if it has not said.
    """
    ending = master.order.stop_queue.difference(each.name for each in master.order.attempts)
    attempts = []
    for name, spec in table.specs.items():
        if spec.kind != "oneshot" or is_scheduled(spec) or name in ending:
            continue
        state = table.states[name]
        if isinstance(state, Starting | Up):
            deadline = state.since + _find_limit(spec, master, evidence, timeout)
            if deadline > now:
                attempts.append(Attempt(name, state.run, deadline))
    return tuple(attempts)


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
