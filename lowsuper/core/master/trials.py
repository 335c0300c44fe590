"""Trials, in which the new run of a daemon proves itself before a serving process is stopped.

A run passes once it has been ready for `min_uptime` and has then passed a health check. Rolling
restarts and overlapping restarts both wait for this result.
"""

from __future__ import annotations

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Up, commands
from lowsuper.core.events import CheckHealth, Dispatch
from lowsuper.core.master import throttle
from lowsuper.core.master.conditions import (
    can_share_check,
    has_finished,
    is_healthy,
    is_inactive,
    is_serving,
)
from lowsuper.core.master.pending import has_reversible_trial
from lowsuper.core.master.states import Trial
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import OVERLAP_MIN_UPTIME

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from lowsuper.core.base.units import Ns
    from lowsuper.core.events import MasterAction
    from lowsuper.core.master.states import Actions, Daemons, MasterState, Outcome, Result
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec

_PER_PROCESS_READINESS = ("notify", "fd", "log", "file")
# A series fails at its sixth failed probe, which is 40% of the new process's share. If all answer
# equally often, at most 1 series in 500 misses a broken process, in a set of up to six. The maximum
# keeps errors in 5% of the responses from failing a larger set, whose next trials find the fault.
_PROBES_PER_PROCESS, _MAX_PROBES = 15, 100


def find_names(state: MasterState) -> set[str]:
    """Return the daemons that are on trial."""
    return {each.name for each in state.deployment.trials}


def begin(state: MasterState, names: Collection[str]) -> MasterState:
    """Put the next run of these daemons on trial, and clear their earlier outcomes."""
    if not names:
        return state
    state = set_outcome(end(state, names), names, None)
    return state.with_deployment(trials=(*state.deployment.trials, *map(Trial, sorted(names))))


def check_in_place(
    spec: MasterSpec, state: MasterState, name: str, current: Up, daemons: Daemons
) -> Result:
    """Let the trial of a running process consist of its health check alone."""
    trial = Trial(name, current.since or -1, is_checked=True)
    state = state.with_deployment(trials=(*end(state, (name,)).deployment.trials, trial))
    return state, (_request_check(spec, state, trial, daemons),)


def end(state: MasterState, names: Collection[str]) -> MasterState:
    """Remove these daemons from trial."""
    trials = tuple(each for each in state.deployment.trials if each.name not in names)
    return state.with_deployment(trials=trials)


def set_outcome(state: MasterState, names: Iterable[str], outcome: Outcome | None) -> MasterState:
    """Record, or forget, how an unsuccessful deployment has affected these daemons."""
    named = frozenset(names)
    others = frozenset(each for each in state.deployment.outcomes if each[0] not in named)
    return state.with_deployment(outcomes=others | {(name, outcome) for name in named if outcome})


def may_pass_unattended(daemon: DaemonSpec) -> bool:
    """Return whether the old process cannot cause the readiness of a new one.

    Otherwise a broken release would pass as soon as one of its retries is slow enough to crash.
    """
    return daemon.ready is not None and daemon.ready.kind in _PER_PROCESS_READINESS


def has_auto_revert(daemon: DaemonSpec, spec: MasterSpec) -> bool:
    """Return whether `auto_revert` is set for a daemon, by its key or by the option."""
    return spec.auto_revert if daemon.auto_revert is None else daemon.auto_revert


def limit_start(spec: MasterSpec, state: MasterState, daemon: DaemonSpec) -> DaemonSpec:
    """Return the settings for a daemon's trial, or else `daemon` itself.

    One failed check is not enough if another process may have answered it. In a trial that can
    be undone, there is no immediate retry, because the recovery would have to kill it. With
    `auto_revert`, there is a default `start_timeout`, so that a hang is undone too.
    """
    is_hasty = daemon.health_fails == 1 and can_share_check(daemon)
    if is_hasty and daemon.name in find_names(state):
        interval = min(daemon.health_every or SECOND, SECOND)  # the verdict must stay prompt
        daemon = daemon.replace(health_fails=2, health_every=interval)
    if not has_reversible_trial(spec, state, daemon.name):
        return daemon
    can_hang = daemon.start_timeout is None and (daemon.ready or daemon.pidfile)
    if can_hang and has_auto_revert(daemon, spec):
        daemon = daemon.replace(start_timeout=commands.DEFAULT_START_TIMEOUT)
    return daemon.replace(backoff=daemon.backoff or (SECOND, SECOND))


def is_fit(state: MasterState, name: str, daemons: Daemons) -> bool:
    """Return whether a daemon is ready and healthy, and is not about to be stopped or started."""
    return is_healthy(daemons.get(name)) and is_settled(state, name)


def is_at_rest(state: MasterState, name: str, daemons: Daemons) -> bool:
    """Return whether a daemon is inactive and no start is pending, as after `idle_stop`."""
    return is_inactive(daemons.get(name)) and is_settled(state, name)


def is_settled(state: MasterState, name: str) -> bool:
    """Return whether neither a stop nor a start of a daemon is pending."""
    order = state.order
    queues = order.waiting, order.starting, order.restarting, order.stop_queue, order.stopping
    return not any(name in each for each in queues)


def judge(
    spec: MasterSpec, state: MasterState, daemons: Daemons, now: Ns
) -> tuple[MasterState, Actions, set[str]]:
    """Advance every trial; also return the daemons that have passed. The caller ends those."""
    specs = index_of(spec).by_name
    trials, passed = list[Trial](), set[str]()
    actions: list[MasterAction] = []
    for before in state.deployment.trials:
        name, current = before.name, daemons.get(before.name)
        if not (isinstance(current, Up) and current.ready) or not is_settled(state, name):
            trials.append(Trial(name))
            if has_finished(current) and is_fit(state, name, daemons):
                passed.add(name)
            continue
        daemon, trial = specs[name], before if before.ready_at else Trial(name, now or -1)
        confirm_at = trial.ready_at + _default_uptime(daemon)
        if now < confirm_at and not trial.is_checked:
            if trial is not before:
                delayed = (*state.delayed, (f"rolling restart of {name}", confirm_at))
                state, timer = throttle.set_timer(state.replace(delayed=delayed), now)
                actions += timer
        elif current.confirm_at:
            pass  # the daemon's own timer measures `min_uptime`
        elif daemon.health is not None and not trial.is_checked:
            trial = trial.replace(is_checked=True)
            actions.append(_request_check(spec, state, trial, daemons))
        elif not (current.checked_from or current.failed_checks):  # its latest check has passed
            passed.add(name)
        trials.append(trial)
    return state.with_deployment(trials=tuple(trials)), tuple(actions), passed


def _request_check(
    spec: MasterSpec, state: MasterState, trial: Trial, daemons: Daemons
) -> Dispatch:
    series = _measure_series(spec, state, index_of(spec).by_name[trial.name], daemons)
    return Dispatch(trial.name, CheckHealth(trial.ready_at, series))


def _measure_series(
    spec: MasterSpec, state: MasterState, daemon: DaemonSpec, daemons: Daemons
) -> int:
    """Return the number of probes in a check that other processes may answer, or else 0.

    If one of those is unhealthy itself, a series would fail the release that is to replace it.
    A revert has to expect that.
    """
    if not can_share_check(daemon) or daemon.name in state.deployment.undone:
        return 0
    index, name = index_of(spec), daemon.name
    sharing = {n for n in index.siblings(name) if index.by_name[n].health == daemon.health}
    sharing.update(alias for owner, alias in state.deployment.old_instances if owner == name)
    others = {each for each in sharing - {name} if is_serving(daemons.get(each))}
    if not others or not all(is_healthy(daemons[each]) for each in others - find_names(state)):
        return 0
    return min(_PROBES_PER_PROCESS * (len(others) + 1), _MAX_PROBES)


def _default_uptime(daemon: DaemonSpec) -> Ns:
    """Return the length of the trial of a daemon that has no `min_uptime` of its own."""
    if daemon.min_uptime is not None or daemon.overlap:
        return 0
    return OVERLAP_MIN_UPTIME
