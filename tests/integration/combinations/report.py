"""The coverage of a run, counted from the states that were observed before each operation."""

from __future__ import annotations

from itertools import combinations, pairwise, product

from tests.integration.combinations.features import FEATURES, VALID_PAIRS
from tests.integration.combinations.operations import OPERATIONS
from tests.integration.combinations.plan import LATER_OPERATIONS, minimal_features
from tests.integration.combinations.states import STATES


class Coverage:
    def __init__(self) -> None:
        in_state = {(s, f) for s, f in product(STATES, FEATURES) if minimal_features(s, {f})}
        self.possible: dict[str, set] = {
            "feature x feature": VALID_PAIRS,
            "operation x state": {*product(OPERATIONS, STATES)},
            "operation x feature": {*product(OPERATIONS, FEATURES)},
            "state x feature": in_state,
            "operation x next operation": {*product(OPERATIONS, LATER_OPERATIONS)},
            "operation x state x feature": {
                (o, s, f) for o, (s, f) in product(OPERATIONS, in_state)
            },
        }
        self.missing = {kind: set(items) for kind, items in self.possible.items()}

    def add(self, operation: str, state: str, features: list[str]) -> None:
        self.missing["feature x feature"] -= {*map(frozenset, combinations(features, 2))}
        self.missing["operation x state"].discard((operation, state))
        for feature in features:
            self.missing["operation x feature"].discard((operation, feature))
            self.missing["state x feature"].discard((state, feature))
            self.missing["operation x state x feature"].discard((operation, state, feature))

    def add_sequence(self, operations: list[str]) -> None:
        self.missing["operation x next operation"] -= {*pairwise(operations)}

    def __str__(self) -> str:
        lines = []
        for kind, possible in self.possible.items():
            missing = self.missing[kind]
            count = len(possible) - len(missing)
            lines.append(f"{kind:28}{count:6} of {len(possible):5} ({count / len(possible):.1%})")
            if 0 < len(missing) <= 10:
                lines.append("    missing: " + ", ".join(sorted(map(" x ".join, missing))))
        return "\n".join(lines)
