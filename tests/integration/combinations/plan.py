"""Turn a seed into a scenario.

Consecutive seeds form blocks. Within a block, each scenario greedily prefers the combinations that
have occurred least often, so a short run from the start of a block covers the most.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Iterator
from typing import TypedDict

from tests.integration.combinations.features import DEPENDENT, FEATURES, VALID_PAIRS
from tests.integration.combinations.operations import OPERATIONS
from tests.integration.combinations.states import COLD_STATES, STATES

BLOCK = 500
TARGETS = 7
MAX_FEATURES = 10
STEPS = 3
CATCH_UP_AFTER = 4  # scenarios of an operation; then the features that it has not met come first
LAST_TURNS = 20  # the end of a block is for the operations that lack a successor

UPGRADE_PERIOD = 12
"""At least one of this many scenarios begins with an upgrade."""

LATER_OPERATIONS = [name for name in OPERATIONS if name != "upgrade"]
"""The operations that can follow another one."""

_MASTER_OPTIONS = {
    "kill-domain": "shim",
    "log-prefix": "true",
    "chdir": "{base}/work",
    "stats": "{base}/stats.sock",
}
_COMPATIBLE = {a: {b for b in FEATURES if frozenset((a, b)) in VALID_PAIRS} for a in FEATURES}


class Daemon(TypedDict):
    features: list[str]
    state: str
    is_cold: bool  # it enters the state at its first start


class Scenario(TypedDict):
    seed: int
    options: dict[str, str]
    daemons: list[Daemon]  # those after the first TARGETS are bystanders
    operations: list[str]


def minimal_features(state: str, wanted: set[str]) -> list[set[str]]:
    """Return the ways to complete some features so that a daemon can reach a state."""
    rule = STATES[state]
    if rule.allows(wanted):
        return [wanted]
    readiness = ("ready-file", "ready-notify", "ready-fd", "ready-log", "ready-http", "pidfile")
    extras = itertools.product(["", *sorted(rule.needs)], ["", *readiness * rule.needs_readiness])
    return [
        features
        for features in ({*wanted, *extra} - {""} for extra in extras)
        if rule.allows(features)
        and all(features - {each} <= _COMPATIBLE[each] for each in features)
    ]


class _Planner:
    def __init__(self, block: int):
        self.random = random.Random(block)
        self.counts: Counter[tuple[str, ...]] = Counter()
        self.partners: dict[str, set[str]] = {name: set() for name in FEATURES}

    def rarest(self, choices, *context: str) -> list[str]:
        """Sort choices by how often they have occurred in a context."""
        return sorted(
            sorted(choices), key=lambda x: (self.counts[*context, x], self.random.random())
        )

    def choose(self, choices, *context: str) -> str:
        choice = self.rarest(choices, *context)[0]
        self.counts[*context, choice] += 1
        return choice

    def first_operation(self, seed: int) -> str:
        # The upgrade can only come first, so it gets additional turns.
        if seed % UPGRADE_PERIOD == 5:
            return "upgrade"
        lagging = set()
        if seed % BLOCK >= BLOCK - LAST_TURNS:
            pairs = itertools.product(OPERATIONS, LATER_OPERATIONS)
            lagging = {a for a, b in pairs if not self.counts["after", a, b]}
        return self.choose(lagging or OPERATIONS, "first")

    def scenario(self, seed: int) -> Scenario:
        operations = [self.first_operation(seed)]
        while len(operations) < STEPS:
            operations.append(self.choose(LATER_OPERATIONS, "after", operations[-1]))
        available = set(FEATURES)
        if self.random.random() < 0.35:  # a reload overlaps only without dependencies
            available -= DEPENDENT
        if self.choose("0123456", "legion", operations[0]) != "0":  # an election takes long
            available -= {"legion"}
        states = [name for name in STATES if name != "waiting" or available & DEPENDENT]
        chosen = [self.choose(states, "state", operations[0]) for _ in range(TARGETS - 2)]
        daemons = [self.daemon(operations[0], each, available) for each in chosen + ["ready"] * 3]
        options = {key: text for key, text in _MASTER_OPTIONS.items() if self.random.random() < 0.3}
        if any({"legion", "no-init"} <= {*daemon["features"]} for daemon in daemons):
            options.pop("kill-domain", None)  # the lease needs an init process or a cgroup
        return Scenario(seed=seed, options=options, daemons=daemons, operations=operations)

    def daemon(self, operation: str, state: str, available: set[str]) -> Daemon:
        names = self.rarest(available, "in", state)
        if self.counts["first", operation] > CATCH_UP_AFTER:
            names.sort(key=lambda name: self.counts["during", operation, name] > 0)
        first = next(ways for name in names if (ways := minimal_features(state, {name})))
        features = self.random.choice(first)
        contexts = (("in", state), ("during", operation), (operation, state))
        novelty = {
            name: sum(not self.counts[*each, name] for each in contexts) for name in available
        }

        while len(features) < MAX_FEATURES:
            compatible = available.intersection(*(_COMPATIBLE[name] for name in features))
            scores = {
                name: len(features - self.partners[name]) + novelty[name] + self.random.random()
                for name in sorted(compatible)
                if STATES[state].allows({*features, name})
            }
            features.add(max(scores, key=scores.get))
        for name in features:
            self.counts.update((*each, name) for each in contexts)
            self.partners[name] |= features
        is_cold = state in COLD_STATES and self.random.random() < 0.3
        return Daemon(features=sorted(features), state=state, is_cold=is_cold)


def scenarios(first_seed: int) -> Iterator[Scenario]:
    """Yield the scenarios of a seed and of all later ones."""
    for block in itertools.count(first_seed // BLOCK):
        planner = _Planner(block)
        for seed in range(block * BLOCK, (block + 1) * BLOCK):
            scenario = planner.scenario(seed)
            if seed >= first_seed:
                yield scenario
