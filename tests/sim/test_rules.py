"""The rules of the manual, as the scenarios in `rules/`. `scenario.py` explains their notation."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sim.scenario import Operator, read_scenarios

SCENARIOS = [
    pytest.param(steps, id=f"{path.stem}: {rule}")
    for path in sorted(Path(__file__).with_name("rules").glob("*.txt"))
    for rule, steps in read_scenarios(path.read_text(encoding="utf-8"))
]


@pytest.mark.parametrize("steps", SCENARIOS)
def test_rule(steps):
    assert any(expected for _, expected in steps)
    operator = Operator()
    for step, expected in steps:
        seen = operator.play(step)
        assert seen == expected or not expected, f"{step} -> {seen}"
