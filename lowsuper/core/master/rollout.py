"""Rolling restarts, which replace daemons one at a time and stop at the first failure.

A daemon keeps the specification it was started with until its turn, even if it crashes. The
daemons that a failed rollout did not reach therefore keep running the previous configuration.
"""

from __future__ import annotations

from lowsuper.core.daemon import AwaitingPidfile, Backoff, CheckingPidfile, Down, Starting, Up
from lowsuper.core.daemon.transitions import ONESHOT
from lowsuper.core.events import Log
from lowsuper.core.master import dependencies, legion, overlap, requests, throttle
from lowsuper.core.master.states import Rollout
from lowsuper.core.report.log_events import RolloutFinished
from lowsuper.core.spec.model import OVERLAP_MIN_UPTIME, starts_with_master
from lowsuper.core.spec.replicas import replica_set_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.base.units import Ns, RunId
    from lowsuper.core.master.states import Actions, Daemons, MasterState, Names, Result
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def restore(state: MasterState) -> MasterState:
    """Convert the rollouts in a state saved by version 0.3.0, which stored plain tuples."""
    saved: tuple[Rollout | tuple[Names, RunId, Ns], ...] = state.rollouts
    return state.replace(
        rollouts=tuple(each if isinstance(each, Rollout) else Rollout(*each) for each in saved)
    )


def request(state: MasterState, names: Names, daemons: Daemons) -> MasterState:
    """Queue a rolling restart, merging it with those that include any of the same daemons."""
    stopped = tuple(name for name in state.manually_stopped if name not in names)
    return _enqueue(state.replace(manually_stopped=stopped), names, names, daemons)


def plan_apply(
    spec: MasterSpec, state: MasterState, changed: Names, daemons: Daemons
) -> tuple[MasterState, Names]:
    """Queue a rollout for each changed replica set; return the remaining changed daemons."""
    # A replica that holds a resource for another daemon must stop now, or the two could deadlock.
    predecessors = dependencies.find_predecessors(state)
    sets: dict[str, list[str]] = {}
    for each in legion.select_enabled(state, spec.daemons):
        should_run = starts_with_master(each) or not requests.is_stopped(state, each.name, daemons)
        if each.replica and each.kind != ONESHOT and should_run and each.name not in predecessors:
            sets.setdefault(replica_set_of(each), []).append(each.name)
    queued: set[str] = set()
    failed = {name for name, _ in state.failed_rollouts}
    failed.update(name for name, each in daemons.items() if isinstance(each, Backoff))
    for members in sets.values():
        if not set(changed).isdisjoint(members):
            # Retry the replica that failed, or each further apply would break one more.
            names = tuple(name for name in members if name in changed or name in failed)
            state = _enqueue(state, names, tuple(members), daemons)
            queued.update(names)
    return state, tuple(name for name in changed if name not in queued)


def _enqueue(state: MasterState, names: Names, scope: Names, daemons: Daemons) -> MasterState:
    """Add a rollout of `names` that absorbs the active rollouts of any daemon in `scope`."""
    if not names:
        return state
    merged = [each for each in state.rollouts if not set(scope).isdisjoint(each.names)]
    others = tuple(each for each in state.rollouts if each not in merged)
    suspects = {name for name, _ in state.failed_rollouts}.union(each.names[0] for each in merged)
    queue = dict.fromkeys((*names, *(name for each in merged for name in each.names)))
    # Try the release where there is least to lose: on daemons that are down or unproven.
    ordered = sorted(
        queue, key=lambda name: (name not in suspects, dependencies.is_serving(daemons.get(name)))
    )
    rollout = Rollout(tuple(ordered))
    if len(merged) == 1 and (current := merged[0].names[0]) not in names:
        ordered.remove(current)  # let its restart continue
        rollout = merged[0].replace(names=(current, *ordered))
    return forget_failures(state, names).replace(rollouts=(*others, rollout))


def forget_failures(state: MasterState, names: Names) -> MasterState:
    """Clear the result of a failed rollout for daemons that are being started again."""
    return state.replace(
        failed_rollouts=tuple(
            ("" if failed in names else failed, rest)
            for failed, skipped in state.failed_rollouts
            if (rest := tuple(name for name in skipped if name not in names))
            or failed not in ("", *names)
        )
    )


def cancel_disallowed(spec: MasterSpec, state: MasterState) -> Result:
    """End the rollouts of daemons whose legion this node does not lead, and forget their results.

    All of these daemons stop, and start with the current configuration after the next election.
    """
    legions = {each.name: each.legion for each in spec.daemons if legion.is_disallowed(state, each)}
    logs, remaining = [], []
    for each in state.rollouts:
        if lost := tuple(name for name in each.names if name in legions):
            reason = f"this node is no longer the lord of legion {legions[lost[0]]}"
            logs.append(Log(RolloutFinished(lost[0], False, lost[1:], reason)))
        if rest := tuple(name for name in each.names if name not in legions):
            remaining.append(
                Rollout(rest) if each.names[0] in legions else each.replace(names=rest)
            )
    return forget_failures(state, tuple(legions)).replace(rollouts=tuple(remaining)), tuple(logs)


def find_stages(state: MasterState) -> dict[str, str]:
    """Return the `rollout` status field of the daemons that have one."""
    stages: dict[str, str] = {}
    for failed, skipped in state.failed_rollouts:
        stages |= dict.fromkeys(skipped, "skipped") | {failed: "failed"}
    for each in state.rollouts:
        stages |= dict.fromkeys(each.names, "queued") | {each.names[0]: "active"}
    return stages


def advance(spec: MasterSpec, state: MasterState, daemons: Daemons, now: Ns) -> Result:
    """Advance every rollout. All events dispatched to daemons must have been handled."""
    specs = {each.name: each for each in spec.daemons}
    actions: Actions = ()
    rollouts, state = state.rollouts, state.replace(rollouts=())
    for rollout in rollouts:
        queue = [specs[name] for name in rollout.names if name in specs]
        if not queue:
            continue
        if rollout.previous_run < 0 or rollout.names[0] not in specs:
            state, more = _restart_first(spec, state, queue, daemons)
        else:
            state, more = _check_first(spec, state, queue, daemons, now, rollout=rollout)
        actions = (*actions, *more)
    return state, actions


def _restart_first(
    spec: MasterSpec, state: MasterState, queue: list[DaemonSpec], daemons: Daemons
) -> Result:
    """Replace the first daemon of a rollout, leaving its dependents running."""
    name = queue[0].name
    if not legion.select_enabled(state, queue[:1]):
        return _fail(state, queue)
    previous_run = daemons.get(name, Down()).run
    if requests.is_stopped(state, name, daemons):
        state, actions = requests.handle_command(spec, state, "start", (name,), daemons)
    else:
        state, renames, rest, daemons = overlap.replace(spec, state, (name,), daemons)
        state, stops = requests.replace(spec, state, rest, daemons)
        state, starts = dependencies.start_waiting(spec, state, daemons)
        actions = (*renames, *stops, *starts)
    return _keep(state, queue, previous_run, 0), actions


def _check_first(
    spec: MasterSpec,
    state: MasterState,
    queue: list[DaemonSpec],
    daemons: Daemons,
    now: Ns,
    *,
    rollout: Rollout,
) -> Result:
    """Wait for the first daemon's new run to succeed or fail."""
    daemon, previous_run, confirm_at = queue[0], rollout.previous_run, rollout.confirm_at
    name, current = daemon.name, daemons.get(daemon.name, Down())
    if name in state.restarting or (name in state.waiting and name not in state.blocked):
        return _keep(state, queue, current.run, 0), ()
    is_done = dependencies.has_finished(current)
    is_alive = isinstance(current, Starting | CheckingPidfile | AwaitingPidfile | Up)
    if current.run != previous_run + 1 or not (is_alive or is_done):
        return _fail(state, queue)
    timer: Actions = ()
    if isinstance(current, Up) and current.ready:
        # The daemon's state machine times an explicit `min_uptime`; the default is timed here.
        if daemon.min_uptime is None and not confirm_at:
            # Finish before `idle_stop` could stop the daemon.
            limit = OVERLAP_MIN_UPTIME if daemon.idle_stop is None else daemon.idle_stop // 2
            confirm_at = now + min(OVERLAP_MIN_UPTIME, limit)
            delayed = (*state.delayed, (f"rolling restart of {name}", confirm_at))
            state, timer = throttle.set_timer(state.replace(delayed=delayed), now)
        is_done = now >= confirm_at and not current.confirm_at
    if not is_done:
        return _keep(state, queue, previous_run, confirm_at), timer
    if queue[1:]:
        return _restart_first(spec, state, queue[1:], daemons)
    return state, (Log(RolloutFinished(name, True, ())),)


def _keep(
    state: MasterState, queue: list[DaemonSpec], previous_run: RunId, confirm_at: Ns
) -> MasterState:
    rollout = Rollout(tuple(each.name for each in queue), previous_run, confirm_at)
    return state.replace(rollouts=(*state.rollouts, rollout))


def _fail(state: MasterState, queue: list[DaemonSpec]) -> Result:
    failed, skipped = queue[0].name, tuple(each.name for each in queue[1:])
    state = state.replace(failed_rollouts=(*state.failed_rollouts, (failed, skipped)))
    return state, (Log(RolloutFinished(failed, False, skipped)),)
