"""The requests whose verdict a client may still ask for.

The response to a start, stop, restart or deployment names a ticket. The master judges its goals
from then on, so that a client misses nothing, however late it begins to wait.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping

from lowsuper.core.base.aliases import is_alias_name, make_alias
from lowsuper.core.base.record import Record
from lowsuper.core.daemon import Finished
from lowsuper.core.master.pending import find_owner
from lowsuper.core.master.states import MasterState
from lowsuper.core.master.verdicts import Goal, Judge, Reached, Verdict, Withdrawn, follow_restart
lazy from lowsuper.core.base.units import RunId
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.master.states import Daemons
lazy from lowsuper.core.spec.model import MasterSpec

MAX_TICKETS = 256  # one for each connection; most clients with --no-block never come back
FRESH_TICKETS = 8  # older ones are concluded once they are decided, to free their goals

# If several daemons fail together, the cause is reported rather than a consequence.
_CAUSES_FIRST = ("run", "trial", "dependency")
_CONSEQUENCES = ("interrupted", "skipped")


class SavedTicket(Record):
    """A ticket in the state that is saved for a re-exec."""

    wire_name = "Ticket"

    key: str
    pending: tuple[tuple[str, Goal], ...] = ()
    reached: tuple[tuple[str, Goal], ...] = ()
    verdict: Verdict | None = None
    is_apply: bool = False


class Ticket:
    """The goals of one request. It is decided once none is pending."""

    def __init__(self, goals: dict[str, Goal], *, is_apply: bool = False) -> None:
        self.pending = goals
        self.reached: dict[str, Goal] = {}
        self.verdict: Verdict | None = None
        self.is_apply = is_apply
        self.awaits_start = any(goal.kind != "stop" for goal in goals.values())

    @property
    def is_open(self) -> bool:
        """Whether the request has neither succeeded nor got a verdict."""
        return bool(self.pending) and self.verdict is None

    def advance(self, judge: Judge, names: Iterable[str]) -> None:
        """Judge the goals for these daemons."""
        verdicts: list[Verdict | None] = []
        withdrawn: list[Withdrawn] = []
        for name in names:
            if name in self.reached:
                verdicts.append(judge.review(name, self.reached[name], is_final=False))
            elif name in self.pending:
                match judge.judge(name, self.pending[name]):
                    case Goal() as goal:
                        self.pending[name] = goal
                    case Reached(run=run):
                        self.reached[name] = self.pending.pop(name).replace(run=run)
                    case Withdrawn() as result:
                        withdrawn.append(result)
                        del self.pending[name]
                    case Verdict() as verdict:
                        verdicts.append(verdict)
        for each in withdrawn:
            is_covered = any(x in self.pending or x in self.reached for x in each.others)
            if not is_covered:
                verdicts.append(each.verdict)
        self.verdict = min(filter(None, verdicts), key=_rank, default=None)

    def conclude(self, judge: Judge) -> Verdict | None:
        """Return the answer to a decided request, or None for success. It stays the same."""
        if self.verdict is None:
            reviews = (judge.review(*each, is_final=True) for each in self.reached.items())
            self.verdict = min(filter(None, reviews), key=_rank, default=None)
        self.reached = {}
        return self.verdict


def _rank(verdict: Verdict) -> tuple[int, str]:
    if verdict.reason in _CAUSES_FIRST:
        return _CAUSES_FIRST.index(verdict.reason) - len(_CAUSES_FIRST), verdict.name
    return int(verdict.reason in _CONSEQUENCES), verdict.name


class Tickets:
    """Keeps the recent tickets, and judges only the daemons for which something has changed."""

    def __init__(self) -> None:
        self._tickets: dict[str, Ticket] = {}  # the oldest is first
        self._open: dict[str, Ticket] = {}
        self._changed: set[str] = set()
        self._old_runs: dict[str, State] = {}  # those among `_changed`, which may be gone by now
        self._is_all_changed = False
        self._judged = MasterState()  # as of the last judgement
        self.last_apply: Ticket | None = None  # the one that deploys the present configuration

    def get(self, key: str) -> Ticket | None:
        """Return a ticket, unless it is unknown or has been discarded."""
        return self._tickets.get(key)

    def add(self, key: str, ticket: Ticket, awaited: Container[str] = ()) -> None:
        """Add a ticket, and if necessary discard the oldest one that is not `awaited`."""
        if len(self._tickets) >= MAX_TICKETS:
            oldest = next((each for each in self._tickets if each not in awaited), "")
            self._tickets.pop(oldest, None)
            self._open.pop(oldest, None)
        self._tickets[key] = self._open[key] = ticket
        if ticket.is_apply:
            self.last_apply = ticket
        self._is_all_changed = True  # a request can cancel work without changing any daemon

    def condense(self, judge: Judge, awaited: Container[str]) -> None:
        """Keep only the answer of the old, decided tickets that are not `awaited`."""
        for key, ticket in list(self._tickets.items())[:-FRESH_TICKETS]:
            if not ticket.is_open and key not in awaited:
                ticket.conclude(judge)
                ticket.pending = {}

    def on_changed(self, name: str) -> None:
        """Record that a daemon's state has changed, or that its last process has ended."""
        if self._open:
            self._changed.add(name)

    def on_entered(self, name: str, state: State) -> None:
        """Record a daemon's new state. A quick stop can be over before the next judgement."""
        self.on_changed(name)
        if self._open and is_alias_name(name):
            self._old_runs[name] = state
        for ticket in self._open.values():
            if name in ticket.pending:
                ticket.pending[name] = follow_restart(ticket.pending[name], state)
                if isinstance(state, Finished):  # the next run of a job may begin at once
                    self._old_runs[make_alias(name, state.run)] = state

    def on_loaded(self) -> None:
        """Record that the configuration has changed."""
        self._is_all_changed = True
        self.last_apply = None

    def on_abandoned(self, name: str) -> None:
        """Fail the stops of a daemon whose processes have survived SIGKILL."""
        for ticket in self._open.values():
            if ticket.is_open and name in ticket.pending and ticket.pending[name].kind == "stop":
                ticket.verdict = Verdict("stuck", name)

    @property
    def is_applying(self) -> bool:
        """Whether an `apply` is undecided."""
        return any(each.is_apply for each in self._open.values())

    def supersede(self, edited: Container[str], outdated: dict[str, RunId]) -> None:
        """End each `apply` whose unproven settings another configuration replaces.

        Args:
            edited: The daemons whose configuration differs from the previous one.
            outdated: The current run of each daemon whose input files have been edited.
        """
        for ticket in self._open.values():
            if not (ticket.is_apply and ticket.is_open):
                continue
            for name, goal in ticket.pending.items():
                if name in edited or 0 < goal.past < outdated.get(name, 0):
                    ticket.verdict = Verdict("reconfigured", name)
                    break

    def settle(self, spec: MasterSpec, state: MasterState, daemons: Daemons) -> list[str]:
        """Judge the open tickets when no event is queued; return the keys of the decided ones."""
        if not self._open:
            return []
        before, self._judged = self._judged, state
        if state is before and not (self._changed or self._is_all_changed):
            return []
        is_all_changed = self._is_all_changed or _list_facts(before) != _list_facts(state)
        judge = Judge(spec, state, self._with_old_runs(daemons))
        changed: set[str] = set()
        if not is_all_changed:
            changed.update(self._changed, self._list_affected(before, state))
            if any(ticket.awaits_start for ticket in self._open.values()):
                changed.update(judge.obstacles)
        for ticket in self._open.values():
            if ticket.is_open:
                names = [*ticket.reached, *ticket.pending] if is_all_changed else changed
                ticket.advance(judge, names)
        self._changed = set()
        self._old_runs = {}
        self._is_all_changed = False
        decided = [key for key, ticket in self._open.items() if not ticket.is_open]
        for key in decided:
            del self._open[key]
        return decided

    def _with_old_runs(self, daemons: Daemons) -> Daemons:
        """Add the last state of the old instances that the master has just forgotten."""
        gone = {name: state for name, state in self._old_runs.items() if name not in daemons}
        return {**daemons, **gone} if gone else daemons

    def blame(self, key: str, culprits: Mapping[str, str]) -> None:
        """Let a verdict name the daemon that has failed, and not one that this has stopped."""
        ticket = self._tickets[key]
        verdict = ticket.verdict
        if verdict and verdict.reason in ("trial", "skipped") and verdict.name in culprits:
            ticket.verdict = Verdict("trial", culprits[verdict.name])

    def _list_affected(self, before: MasterState, state: MasterState) -> Iterator[str]:
        """Yield the daemons whose verdict may have changed although their own state has not."""
        for name in self._changed:
            yield find_owner(before, name) or find_owner(state, name) or name
        if before.deployment is not state.deployment:
            yield from before.deployment.on_trial ^ state.deployment.on_trial
            yield from before.deployment.queued ^ state.deployment.queued

    def save(self) -> tuple[SavedTicket, ...]:
        """Return the tickets for the next program."""
        return tuple(
            SavedTicket(key, (*x.pending.items(),), (*x.reached.items(),), x.verdict, x.is_apply)
            for key, x in self._tickets.items()
        )

    def resume(self, saved: Iterable[SavedTicket]) -> None:
        """Take over the tickets of the previous program."""
        for each in saved:
            ticket = Ticket(dict(each.pending), is_apply=each.is_apply)
            ticket.reached = dict(each.reached)
            ticket.verdict = each.verdict
            self.add(each.key, ticket)


def _list_facts(state: MasterState) -> tuple[object, ...]:
    """Return the parts of the master's state that rarely change, but can affect any verdict."""
    return (
        state.phase,
        state.tasks,
        state.manually_stopped,
        state.lord_of,
        state.due,
        state.reload.postponed,
        state.deployment.outcomes,
        bool(state.deployment.replacements),
    )
