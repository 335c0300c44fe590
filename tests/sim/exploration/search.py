"""Visit every state that a bounded number of commands can reach."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from heapq import heappop, heappush
from itertools import count
from traceback import format_exception
from typing import NamedTuple
from unittest.mock import patch

from lowsuper.core.master.deploy import attempt_limits
from tests.sim.exploration import properties
from tests.sim.exploration.canonical import TICK, clear_caches
from tests.sim.exploration.model import (
    DELAYED,
    FAULT,
    PROMPT,
    Event,
    Step,
    World,
    boot,
    find_events,
)
from tests.sim.exploration.properties import Violation
from tests.sim.exploration.systems import System

Path = tuple["Path", Event] | None
"""A linked list of the events that lead to a state, the last one first."""


class Bound(NamedTuple):
    """The limits for one sequence of events.

    Faults and the consequences of commands occur in every order. A command or the passing of time
    is a race if it comes while a process is about to exit or to become ready.
    """

    commands: int
    faults: int  # crashes, hangs and failed health checks
    races: int


class Visit(NamedTuple):
    """A way to reach a state. Visits with the fewest surprises and events sort first."""

    surprises: int  # faults and races
    length: int
    order: int
    faults: int
    races: int
    world: World
    path: Path


class Counterexample(NamedTuple):
    kind: str  # the property
    problem: str
    trace: str

    def __str__(self) -> str:
        return f"{self.problem}\n{self.trace}"


@contextmanager
def rare_collections() -> Iterator[None]:
    """Keep the garbage collector from scanning the visited states over and over."""
    thresholds = gc.get_threshold()
    gc.set_threshold(100_000, 10, 1_000_000)
    try:
        yield
    finally:
        clear_caches()
        gc.set_threshold(*thresholds)


class Exploration:
    """A search of one system: fewest commands first, then fewest faults and races, then events."""

    def __init__(self, system: System, bound: Bound) -> None:
        self.system, self.bound = system, bound
        self.transitions = 0
        self._costs: dict[World, set[tuple[int, int]]] = {}  # the faults and races of each visit
        self._queue: list[Visit] = []
        self._order = count()

    @property
    def states(self) -> int:
        return len(self._costs)

    def counterexamples(self) -> Iterator[Counterexample]:
        """Yield a shortest counterexample for each distinct problem."""
        problems = set()
        # Each further tick of the wait for a oneshot would multiply the number of states.
        with patch.multiple(attempt_limits, DEFAULT_START_TIMEOUT=TICK, MARGIN=TICK):
            for path, violation in self._search():
                if str(violation) not in problems:
                    problems.add(str(violation))
                    yield Counterexample(violation.kind, str(violation), self._replay(path))

    def _search(self) -> Iterator[tuple[Path, Violation]]:
        choices = [Event("command", text, f"$ {text}") for text in self.system.commands]
        self._queue.append(Visit(0, 0, 0, 0, 0, boot(self.system), None))
        for remaining in range(self.bound.commands, -1, -1):
            visited = []
            while self._queue:
                visit = heappop(self._queue)
                if not self._is_new(visit.world, visit.faults, visit.races):
                    continue
                found = find_events(self.system, visit.world)
                natures = {each.nature for each in found}
                try:
                    if visit.world not in self._costs:
                        self._check(visit.world, natures)
                except Violation as violation:
                    yield visit.path, violation
                    continue
                self._costs.setdefault(visit.world, set()).add((visit.faults, visit.races))
                yield from self._follow(visit, found, is_busy=PROMPT in natures)
                if remaining:
                    visited.append((visit, PROMPT in natures))
            for visit, is_busy in visited:
                yield from self._follow(visit, choices, is_busy=is_busy)

    def _is_new(self, world: World, faults: int, races: int) -> bool:
        """Return whether no earlier visit of a state had at least as much of the bound left."""
        return not any(x <= faults and y <= races for x, y in self._costs.get(world, ()))

    def _check(self, world: World, natures: set[str]) -> None:
        if PROMPT not in natures:
            properties.check_diff(Step(self.system, world))
            if DELAYED not in natures:
                properties.check_settled(Step(self.system, world))

    def _follow(
        self, visit: Visit, choices: list[Event], *, is_busy: bool
    ) -> Iterator[tuple[Path, Violation]]:
        for event in choices:
            faults = visit.faults + (event.nature == FAULT)
            races = visit.races + (is_busy and event.method in ("command", "wait"))
            if faults > self.bound.faults or races > self.bound.races:
                continue
            self.transitions += 1
            path = visit.path, event
            try:
                world = _take(Step(self.system, visit.world), event)
            except Violation as violation:
                yield path, violation
                continue
            if world is not None and self._is_new(world, faults, races):
                rank = faults + races, visit.length + 1, next(self._order)
                heappush(self._queue, Visit(*rank, faults, races, world, path))

    def _replay(self, path: Path) -> str:
        """Return the events of a path with lowsuper's reactions, one per line."""
        taken = []
        while path is not None:
            path, event = path
            taken.append(event)
        world, lines = boot(self.system), []
        for event in reversed(taken):
            step = Step(self.system, world)
            with suppress(Violation):
                world = _take(step, event)
            lines.append(f"  {event.text:<44} {'; '.join(step.actions)}".rstrip())
        return "\n".join(lines)


def _take(step: Step, event: Event) -> World | None:
    try:
        getattr(step, event.method)(event.name)
        return step.conclude()
    except Exception as error:
        raise Violation("error", "".join(format_exception(error, limit=-3))) from error
