"""The runs that have outlived their main process because of `keep_children`, and their end.

They end at once if the key is removed or `stop --kill` names their daemon. In a shutdown or removal
they end after the daemon's own stop. Until they are gone, the daemon stays in `Ordering.stopping`,
so that its dependencies wait for them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from lowsuper.core.base.signals import SIGKILL
from lowsuper.core.daemon.states import KILL_TIMEOUT
from lowsuper.core.daemon.transitions import graceful_signal, stop_timeout
from lowsuper.core.events import (
    KILL_REQUEST,
    DaemonDown,
    Log,
    ReleaseKept,
    SignalKept,
    TimerExpired,
)
from lowsuper.core.master.conditions import is_inactive
from lowsuper.core.master.pending import is_stopped
from lowsuper.core.master.states import STOPPING, KeptRun
from lowsuper.core.report.log_events import DaemonKilled, DaemonStuck, KeptProcessesSignalled
from lowsuper.core.spec.index import index_of
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.events import KeptRunEnded, MasterAction, MasterEvent, RunKept
lazy from lowsuper.core.master import stop_order, throttle
lazy from lowsuper.core.master.states import Actions, Daemons, MasterState, Result
lazy from lowsuper.core.spec.model import MasterSpec


def add(state: MasterState, event: RunKept) -> MasterState:
    """Record a run whose main process has exited."""
    order = state.order
    is_queued = event.name in order.stop_queue
    awaits_kill = is_queued and any(
        mode == KILL_REQUEST and event.name in names for mode, names in order.stop_modes
    )
    run = KeptRun(event.name, event.run, event.signal, event.timeout, must_die=awaits_kill)
    return state.replace(kept=(*state.kept, run))


def request_kill(state: MasterState, names: Collection[str]) -> MasterState:
    """Let `advance` kill the kept runs of these daemons."""
    return state.replace(
        kept=tuple(x.replace(must_die=True) if x.name in names else x for x in state.kept)
    )


def is_ending(state: MasterState, name: str) -> bool:
    """Return whether a daemon has kept runs that were told to end."""
    return any(each.deadline for each in state.kept if each.name == name)


def is_awaited(spec: MasterSpec, state: MasterState, name: str) -> bool:
    """Return whether the stop of a daemon is complete only when its kept runs have ended."""
    return _is_final(spec, state, name) and any(each.name == name for each in state.kept)


def _is_final(spec: MasterSpec, state: MasterState, name: str) -> bool:
    """Return whether a daemon is not going to run again under this master."""
    is_closing = state.is_closing and name in state.manually_stopped
    return state.phase == STOPPING or is_closing or name not in index_of(spec).by_name


def hold(state: MasterState, names: Iterable[str]) -> MasterState:
    """Count daemons without a run of their own as stopping."""
    held = frozenset(names)
    order = state.order
    return state.with_order(
        stopping=order.stopping | held,
        stop_queue=order.stop_queue - held,
        starting=order.starting - held,
    )


def hold_stopped(state: MasterState, names: Iterable[str], daemons: Daemons) -> MasterState:
    """Hold those of these daemons that have only kept runs, which a stop would overlook."""
    owners = {each.name for each in state.kept}.intersection(names)
    return hold(state, [name for name in owners if is_stopped(state, name, daemons)])


def follow_config(spec: MasterSpec, state: MasterState, daemons: Daemons) -> Result:
    """Adapt the kept runs to a new configuration, before it starts or stops any daemon."""
    configured = index_of(spec).by_name
    runs = []
    for each in state.kept:
        daemon = configured.get(each.name)
        if daemon is None:
            runs.append(each)
        else:
            runs.append(each.replace(signal=graceful_signal(daemon), timeout=stop_timeout(daemon)))
    state = hold_stopped(state.replace(kept=tuple(runs)), daemons.keys() - configured, daemons)
    held = state.order.stopping.intersection(each.name for each in runs)
    returned = [x for x in held if is_inactive(daemons.get(x)) and not _is_final(spec, state, x)]
    return stop_order.cancel_stop(spec, state, returned) if returned else (state, ())


def remove(
    spec: MasterSpec, state: MasterState, event: KeptRunEnded, daemons: Daemons
) -> tuple[MasterState, DaemonDown | None]:
    """Forget a run, and return the notification that has waited for its end, if any."""
    name = event.name
    was_held = is_awaited(spec, state, name) and is_stopped(state, name, daemons)
    state = state.replace(kept=tuple(x for x in state.kept if (x.name, x.run) != (name, event.run)))
    if not was_held or is_awaited(spec, state, name):
        return state, None
    # The notification deducts the daemon again.
    return state.replace(active_count=state.active_count + 1), DaemonDown(name, event.abandoned)


def advance(
    spec: MasterSpec, state: MasterState, event: MasterEvent, daemons: Daemons, now: Ns
) -> Result:
    """Signal, kill or abandon each kept run whose time has come."""
    runs = []
    actions: list[MasterAction] = []
    for each in state.kept:
        run, more = _advance_run(spec, state, each, daemons, now)
        runs.append(run)
        actions += more
    if not actions:
        # In a shutdown, nothing else sets the timer again.
        return throttle.set_timer(state, now) if isinstance(event, TimerExpired) else (state, ())
    deadlines = {each.deadline for each in runs} - {at for _, at in state.delayed}
    state, timer = throttle.wake_at(state.replace(kept=tuple(runs)), now, "kept runs", *deadlines)
    return state, (*dict.fromkeys(actions), *timer)  # the runs of a daemon share their log lines


def _advance_run(
    spec: MasterSpec, state: MasterState, run: KeptRun, daemons: Daemons, now: Ns
) -> tuple[KeptRun, Actions]:
    name = run.name
    is_overdue = 0 < run.deadline <= now
    if run.is_killed:
        if not is_overdue:
            return run, ()
        stuck = DaemonStuck(name, 0, now - run.since, abandoned=True)
        return run.replace(deadline=now + KILL_TIMEOUT), (Log(stuck), ReleaseKept(name, run.run))
    if run.must_die or state.forced_stop or is_overdue:
        killed = run.replace(is_killed=True, since=run.since or now, deadline=now + KILL_TIMEOUT)
        log_event = (
            DaemonKilled(name, 0, now - run.since)
            if is_overdue
            else KeptProcessesSignalled(name, SIGKILL, 0)
        )
        return killed, (SignalKept(name, run.run, SIGKILL), Log(log_event))
    if run.deadline or _is_wanted(spec, state, name, daemons):
        return run, ()
    return run.replace(since=now, deadline=now + max(1, run.timeout)), (
        SignalKept(name, run.run, run.signal),
        Log(KeptProcessesSignalled(name, run.signal, run.timeout)),
    )


def _is_wanted(spec: MasterSpec, state: MasterState, name: str, daemons: Daemons) -> bool:
    daemon = index_of(spec).by_name.get(name)
    if daemon is not None and not daemon.keep_children:
        return False
    return not (_is_final(spec, state, name) and is_stopped(state, name, daemons))
