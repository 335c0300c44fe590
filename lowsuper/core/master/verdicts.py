"""The rules that decide whether a request has succeeded, has failed, or was replaced by another.

A request has a `Goal` for each of its daemons. `Judge` compares the goals with the states, which
must be settled: between an event and its follow-ups, a daemon can seem to be down for good.
`tickets` keeps the goals until then, and `milestones` has the conditions of `lowsuper wait`.
"""

from __future__ import annotations

from functools import cached_property
lazy from typing import Literal

from lowsuper.core.base.aliases import make_alias
from lowsuper.core.base.record import Record
from lowsuper.core.daemon import AwaitingPidfile, Backoff, Down, Finished, Starting, Stopping, Up
from lowsuper.core.daemon.states import CRASHED, UNREADY
from lowsuper.core.master.conditions import (
    has_failed,
    has_finished,
    is_broken,
    is_inactive,
    run_of,
)
from lowsuper.core.master.legion import is_disallowed
from lowsuper.core.master.milestones import find_obstacles, is_gone, judge_launch
from lowsuper.core.master.pending import find_overlapped_trials, find_pending, replacements_of
from lowsuper.core.master.states import ENDED, SKIPPED, START, STOPPING
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import ON_DEMAND, has_concurrent_runs, is_scheduled
lazy from lowsuper.core.base.units import RunId
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.master.states import Daemons, MasterState
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec

type Kind = Literal["start", "restart", "overlap", "deploy", "launch", "stop"]

FAILURES = {
    "run": "{name} failed to start",
    "trial": "{name} failed its trial",
    "dependency": "{name} is waiting for {cause}, which has failed",
    "stopped-dependency": "{name} is waiting for {cause}, which is stopped; start it first",
    "device": "{name} is waiting for {cause}",
    "legion": "{name}: start cancelled: this node is no longer the lord of legion {cause}",
    "skipped": "{name} was not restarted, because the deployment has failed",
    "stuck": "{name} still has processes, despite SIGKILL",
    "refused": (
        "{name} may still be running: its configuration was refused, so its pidfile is not "
        "trusted; correct that and run lowsuper apply, or stop the process yourself"
    ),
}
"""The message for each reason why a request can fail."""

REPLACEMENTS = {
    "stopped": "{name}: another request has stopped it",
    "started": "{name}: another request has started it again",
    "interrupted": "{name}: a stop, a reload or repeated restarts have interrupted its start",
    "cancelled": "{name}: another request has cancelled its restart",
    "reconfigured": "{name}: a later apply or reload has replaced this deployment",
    "removed": "{name} was removed from the configuration",
    "shutdown": "{name}: the master is stopping",
}
"""The message for each way in which another request can take a daemon over."""

# A request follows a daemon to its next run only so often, since it must end in a restart loop.
MAX_RETRIES = 3  # without a delay, of attempts that were never ready
MAX_RESTARTS = 20  # by other requests, or for a watched file

_IN_PROGRESS = ("queued", "active")


class Goal(Record):
    """What a request awaits of one daemon, and what has been seen of it so far.

    The kinds:

    - start: it is ready and has lasted for `min_uptime`, or has completed.
    - restart: likewise, in a run after `past`.
    - overlap: likewise, and that run has passed its trial.
    - deploy: likewise, and its rollout has reached it.
    - launch: see `milestones.judge_launch`.
    - stop: no process remains.
    """

    wire_name = "Goal"

    kind: Kind
    past: RunId = 0  # the last run before the request
    run: RunId = 0  # the attempt that decides; 0: it has not begun
    retries: int = 0  # counts up to MAX_RETRIES, which it reaches as soon as an attempt is ready
    restarts: int = 0  # counts up to MAX_RESTARTS
    stage: str = ""  # the last stage at which it was seen in a rollout
    awaits_election: bool = False  # the node is joining its legion again


class Verdict(Record):
    """Why a request has not succeeded."""

    wire_name = "Verdict"

    reason: str  # a key of FAILURES or REPLACEMENTS
    name: str
    cause: str = ""  # a dependency, device or legion

    @property
    def is_replaced(self) -> bool:
        """Whether another request has taken over, as opposed to a failure."""
        return self.reason in REPLACEMENTS

    @property
    def message(self) -> str:
        """The verdict as a sentence."""
        texts = REPLACEMENTS if self.is_replaced else FAILURES
        return texts[self.reason].format(name=self.name, cause=self.cause)


class Reached(Record):
    """The goal for a daemon has been reached, by this run."""

    run: RunId


class Withdrawn(Record):
    """An operator has taken a daemon out of a rollout, which may go on without it."""

    verdict: Verdict  # of the request, unless one of `others` is still part of it
    others: frozenset[str]


class Judge:
    """Judges goals by the states at one moment."""

    def __init__(self, spec: MasterSpec, state: MasterState, daemons: Daemons) -> None:
        self._spec = spec
        self._state = state
        self._daemons = daemons
        self._configured = index_of(spec).by_name
        self._stopped = frozenset(state.manually_stopped)

    def judge(self, name: str, goal: Goal) -> Goal | Reached | Withdrawn | Verdict:
        """Return the result for one daemon, or the goal to judge at its next change."""
        if goal.kind == "stop":
            return self._judge_stop(name, goal)
        if verdict := self._find_takeover(name, goal):
            return self._excuse(verdict, goal) if goal.kind == "deploy" else verdict
        if goal.awaits_election and not is_disallowed(self._state, self._configured[name]):
            goal = goal.replace(awaits_election=False)
        result = self._judge_start(name, goal)
        if not isinstance(result, Reached) and self._state.phase in (STOPPING, ENDED):
            is_own_failure = isinstance(result, Verdict) and not result.is_replaced
            return result if is_own_failure else Verdict("shutdown", name)
        if isinstance(result, Goal) and goal.kind != "launch":
            if self._find_overlapped(name, result.run) is not None:
                return result  # an obstacle would only keep a later run from starting
            return self._find_obstacle(name) or result
        return result

    def review(self, name: str, goal: Goal, *, is_final: bool) -> Verdict | None:
        """Return a verdict if a daemon has left the state that it had reached.

        Args:
            is_final: The request is being answered. Until then, a daemon may still recover.
        """
        daemon = self._configured.get(name)
        if daemon is None:
            return None
        if goal.kind == "stop":
            if name not in self._stopped:
                return Verdict("started", name)
            return Verdict("refused", name) if is_final and daemon.has_refused_pidfile else None
        if daemon.kind == "oneshot":
            return None  # its work is done, whatever happens next
        if name in self._stopped:
            return None if goal.kind == "deploy" else Verdict("stopped", name)
        current = self._daemons[name]
        has_crashed = isinstance(current, Backoff) and not current.is_recycled
        is_down = has_failed(current) or (is_final and has_crashed and goal.kind != "launch")
        return Verdict("run", name) if is_down and current.run == goal.run else None

    def _judge_stop(self, name: str, goal: Goal) -> Goal | Reached | Verdict:
        if name in self._configured and name not in self._stopped:
            return Verdict("started", name)
        return Reached(0) if is_gone(self._state, name, self._daemons) else goal

    def _find_takeover(self, name: str, goal: Goal) -> Verdict | None:
        """Return a verdict if the daemon is no longer meant to run here."""
        daemon = self._configured.get(name)
        if daemon is None:
            return Verdict("removed", name)
        if name in self._stopped:
            return Verdict("stopped", name)
        has_lost_lead = is_disallowed(self._state, daemon) and not goal.awaits_election
        if has_lost_lead and not has_failed(self._daemons[name]):  # that is the better reason
            return Verdict("legion", name, daemon.legion or "")
        return None

    def _excuse(self, verdict: Verdict, goal: Goal) -> Withdrawn | Verdict:
        """Let a rollout succeed without a surplus replica, or one that was stopped in the queue."""
        if verdict.reason == "removed":
            return Withdrawn(verdict, frozenset(self._configured))
        if verdict.reason == "stopped" and goal.stage == "queued":
            return Withdrawn(verdict, index_of(self._spec).siblings(verdict.name))
        return verdict

    def _judge_start(self, name: str, goal: Goal) -> Goal | Reached | Verdict:
        current = self._daemons[name]
        goal = _join_job(self._configured[name], goal, current)
        goal = follow_restart(goal, self._find_awaited(name, goal))
        stage = find_pending(self._state, name).rollout
        if goal.kind != "deploy" and has_concurrent_runs(self._configured[name]):
            stage = None  # the run that a rollout has begun may be another than the awaited one
        is_overlapped = stage == "active" and 0 < goal.run < run_of(current)
        if is_overlapped and goal.kind in ("start", "restart", "launch"):
            goal = _await_next_run(goal)
        if goal.kind == "launch":
            return self._judge_launch(name, goal)
        follows_stage = goal.kind == "deploy" or (goal.kind == "overlap" and stage != SKIPPED)
        if stage is None or not follows_stage:
            return self._judge_attempt(name, goal)
        if stage in _IN_PROGRESS:  # the trial decides
            return goal.replace(stage=stage, run=self._find_tried_run(name))
        return Verdict("skipped" if stage == SKIPPED else "trial", name)

    def _find_tried_run(self, name: str) -> RunId:
        """Return the run on trial of a job that may be at a later run by its end, or else 0."""
        if alias := find_overlapped_trials(self._state).get(name):
            return self._daemons[alias].run
        is_on_trial = name in self._state.deployment.on_trial
        if not (is_on_trial and has_concurrent_runs(self._configured[name])):
            return 0
        current = self._daemons[name]
        return current.run if isinstance(current, Starting | Up) else 0

    def _judge_launch(self, name: str, goal: Goal) -> Goal | Reached | Verdict:
        current = self._daemons[name]
        goal = _watch(goal, current)
        is_retried = 0 < goal.run < run_of(current)
        is_delayed = is_broken(current) and run_of(current) > goal.past
        if is_inactive(current) and self._will_start(name, goal):
            return goal
        daemon = self._configured[name]
        result = judge_launch(daemon, current, has_failed_attempt=is_retried or is_delayed)
        if result is None:
            return goal
        return Reached(current.run) if result else Verdict("run", name)

    def _judge_attempt(self, name: str, goal: Goal) -> Goal | Reached | Verdict:
        """Judge a daemon that is not on trial by its first attempt since the request.

        If that exits before it is ready and is repeated at once, the next attempt decides.
        """
        current = self._find_awaited(name, goal)
        if 0 < goal.run < run_of(current) and self._is_old_instance(name, goal.run):
            goal = goal.replace(past=goal.run, run=0)  # it has not failed; follow its successor
        if 0 < goal.run < run_of(current):
            if goal.retries >= MAX_RETRIES:
                return Verdict("run", name)
            goal = goal.replace(run=0, retries=goal.retries + 1)
        goal = _watch(goal, current)
        has_run = run_of(current) > goal.past or goal.run > 0
        match current:
            case Up():
                return self._judge_running(name, goal, current, has_run=has_run)
            case Stopping():
                return _judge_stopping(self._configured[name], goal, current, has_run=has_run)
            case Backoff() if goal.run or (has_run and not current.awaits_dependencies):
                return Verdict("run", name)
            case Down() | Finished():
                return self._judge_inactive(name, goal, current, has_run=has_run)
            case _:
                return goal

    def _find_awaited(self, name: str, goal: Goal) -> State:
        """Return the state that decides. A later run of a job does not replace the awaited one."""
        overlapped = self._find_overlapped(name, goal.run)
        return self._daemons[name] if overlapped is None else overlapped

    def _find_overlapped(self, name: str, run: RunId) -> State | None:
        """Return the state of a job's run if a later one has begun beside it."""
        if not is_scheduled(self._configured[name]):
            return None
        return self._daemons.get(make_alias(name, run))

    def _is_old_instance(self, name: str, run: RunId) -> bool:
        """Return whether a run goes on beside the one that another request has started."""
        for owner, alias in self._state.deployment.old_instances:
            old = self._daemons.get(alias)
            if owner == name and isinstance(old, Up) and old.run == run:
                return True
        return False

    def _judge_running(
        self, name: str, goal: Goal, current: Up, *, has_run: bool
    ) -> Goal | Reached | Verdict:
        if goal.kind != "start" and not has_run:
            return goal if self._will_start(name, goal) else Verdict("cancelled", name)
        if not current.ready:
            return goal
        return goal.replace(retries=MAX_RETRIES) if current.confirm_at else Reached(current.run)

    def _judge_inactive(
        self, name: str, goal: Goal, current: Down | Finished, *, has_run: bool
    ) -> Goal | Reached | Verdict:
        if has_run and isinstance(current, Finished):
            return Reached(current.run) if has_finished(current) else Verdict("run", name)
        if goal.run:
            return Verdict("interrupted", name)
        if goal.awaits_election or self._will_start(name, goal):
            return goal
        is_idle_again = has_run and goal.stage and self._configured[name].start == ON_DEMAND
        if is_idle_again or (goal.kind == "start" and has_finished(current)):
            return Reached(current.run)
        if is_broken(current) and not has_finished(current):
            return Verdict("run", name)
        return Verdict("interrupted", name)

    def _will_start(self, name: str, goal: Goal) -> bool:
        """Return whether the master still has to give a daemon a new run."""
        state = self._state
        pending = find_pending(state, name)
        if pending.start or pending.stop or START in state.tasks:
            return True
        if goal.kind == "deploy" and name in replacements_of(state):
            return True
        return name in state.due or name in state.reload.postponed

    @cached_property
    def obstacles(self) -> dict[str, str]:
        """For each daemon that waits in vain, the requirement that is not on its way."""
        return find_obstacles(self._spec, self._state, self._daemons, self._is_unavailable)

    def _find_obstacle(self, name: str) -> Verdict | None:
        """Return a verdict if a daemon waits for something that is not on its way."""
        cause = self.obstacles.get(name)
        if cause is None:
            return None
        current = self._daemons.get(cause)
        if current is None:
            return Verdict("device", name, cause)
        is_failing = has_failed(current) or isinstance(current, Backoff)
        return Verdict("dependency" if is_failing else "stopped-dependency", name, cause)

    def _is_unavailable(self, name: str) -> bool:
        """Return whether a lost daemon or device needs more than time to become available."""
        daemon = self._configured.get(name)
        if daemon is None:
            return name not in self._state.pending_devices
        current = self._daemons[name]
        if has_failed(current) or isinstance(current, Backoff):
            return True
        if not is_inactive(current) or has_finished(current) or is_disallowed(self._state, daemon):
            return False
        has_trigger = is_scheduled(daemon) or daemon.start == ON_DEMAND
        return name in self._stopped or not has_trigger


def _watch(goal: Goal, current: State) -> Goal:
    """Record the run that decides, once it has begun."""
    if goal.run or not isinstance(current, Starting | AwaitingPidfile | Up):
        return goal
    # A start also waits for the `min_uptime` of a process that was there before.
    is_unconfirmed = goal.kind == "start" and isinstance(current, Up) and current.confirm_at
    return goal.replace(run=current.run) if current.run > goal.past or is_unconfirmed else goal


def _join_job(daemon: DaemonSpec, goal: Goal, current: State) -> Goal:
    """Let a start await the run that it finds in progress, before a later one can overlap it."""
    may_join = goal.kind == "start" and not goal.run and has_concurrent_runs(daemon)
    return goal.replace(run=current.run) if may_join and isinstance(current, Up) else goal


def follow_restart(goal: Goal, current: State) -> Goal:
    """Let the next run decide if the awaited one is stopped on request. It has not failed."""
    is_stopped = isinstance(current, Stopping) and _is_requested(current)
    return _await_next_run(goal) if is_stopped and 0 < goal.run == current.run else goal


def _await_next_run(goal: Goal) -> Goal:
    if goal.restarts >= MAX_RESTARTS:
        return goal
    return goal.replace(past=goal.run, run=0, retries=0, restarts=goal.restarts + 1)


def _is_requested(stop: Stopping) -> bool:
    return stop.then not in (CRASHED, UNREADY)


def _judge_stopping(
    daemon: DaemonSpec, goal: Goal, current: Stopping, *, has_run: bool
) -> Goal | Verdict:
    if _is_requested(current):
        return Verdict("interrupted", daemon.name) if goal.run else goal
    if daemon.kind == "oneshot":
        return goal  # its result follows `post_stop`
    return Verdict("run", daemon.name) if has_run else goal
