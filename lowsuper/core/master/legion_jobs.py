"""Reports about the runs that a legion's scheduled jobs lose when the lord changes.

Such a run is never started later, because another node or the operator may have started it.
`legion.terms` decides which node answers for which due time.
"""

from __future__ import annotations

from lowsuper.core.base.units import SECOND, Ns
from lowsuper.core.daemon import Stopping
from lowsuper.core.events import Log, RunLost
from lowsuper.core.master.conditions import is_inactive
from lowsuper.core.master.pending import find_owner, find_pending
from lowsuper.core.master.states import ENDED, STOPPING, LostRun
from lowsuper.core.report.log_events import ScheduledRunLost
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import is_scheduled
lazy from lowsuper.core.master.states import Actions, Daemons, MasterState, Names, Result
lazy from lowsuper.core.report.log_events import LossCause
lazy from lowsuper.core.spec.model import MasterSpec

TOLERATED_WAIT = Ns(3600 * SECOND)
"""A lost run is only logged if the next one follows within this time."""


def admit(spec: MasterSpec, state: MasterState, names: Names) -> tuple[Names, Actions]:
    """Return the triggered daemons that may be queued, and reports for the others.

    A calendar job is triggered throughout this node's term, which includes the time of the lord
    hooks, of a resignation and of a shutdown.
    """
    led = () if state.phase in (STOPPING, ENDED) else state.lord_of
    jobs = (each for each in index_of(spec).select(names) if each.legion and each.at)
    lost = {each.name: RunLost(each.name, "not-started") for each in jobs if each.legion not in led}
    return tuple(name for name in names if name not in lost), tuple(lost.values())


def cut_off(
    spec: MasterSpec, state: MasterState, legions: Names, daemons: Daemons, cause: LossCause
) -> Result:
    """Report the unfinished runs in legions whose lead this node is giving up."""
    jobs = [each for each in spec.daemons if each.legion in legions and is_scheduled(each)]
    # A run that is stopping has ended for another reason.
    unfinished = {
        find_owner(state, name) or name
        for name, daemon in daemons.items()
        if not (is_inactive(daemon) or isinstance(daemon, Stopping))
    }
    unfinished.update(state.due, state.reload.interrupted)
    unfinished.update(x.name for x in jobs if find_pending(state, x.name).is_waiting)
    unfinished.update(state.order.restarting)
    reports = tuple(RunLost(each.name, cause) for each in jobs if each.name in unfinished)
    # These must not start if the node is elected again.
    cancelled = {each.name for each in jobs if each.at}
    state = state.with_reload(interrupted=state.reload.interrupted - cancelled)
    state = state.replace(due=tuple(name for name in state.due if name not in cancelled))
    return state, reports


def on_run_lost(
    spec: MasterSpec, state: MasterState, event: RunLost, daemons: Daemons, now: Ns
) -> Result:
    """Log a lost run, and keep it as a problem unless it was requested or is soon made up for."""
    name = event.name
    job = index_of(spec).by_name.get(name)
    if job is None or job.legion is None or name in state.manually_stopped:
        return state, ()
    is_problem = event.cause != "shutdown" and not is_repeated_soon(event.next_in)
    facts = name, job.legion, event.cause, event.due, event.node
    if is_problem:
        until = None if event.next_in is None else now + event.next_in
        lost = LostRun(*facts, run=daemons[name].run, since=now, until=until)
        state = state.replace(lost_runs=(*forget(state, (name,)).lost_runs, lost))
    return state, (Log(ScheduledRunLost(*facts, alert=is_problem)),)


def is_repeated_soon(next_in: Ns | None) -> bool:
    """Return whether a job's next run, which is this far away, makes up for a lost one."""
    return next_in is not None and next_in <= TOLERATED_WAIT


def forget(state: MasterState, names: Names) -> MasterState:
    """Acknowledge the lost runs of these jobs."""
    return state.replace(lost_runs=tuple(x for x in state.lost_runs if x.name not in names))


def find_unresolved(state: MasterState, daemons: Daemons, now: Ns) -> list[LostRun]:
    """Return the lost runs of the enabled jobs that have neither run nor been due since."""
    return [
        each
        for each in state.lost_runs
        if each.name in daemons and daemons[each.name].run == each.run
        if each.name not in state.manually_stopped
        if each.until is None or now < each.until
    ]
