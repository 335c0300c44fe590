"""Behaviours and configurations that several simulated tests share."""

from __future__ import annotations

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Up
from tests.sim.world import Behaviour, config, daemon, hook

GOOD = Behaviour()
BROKEN = Behaviour(lives=4 * SECOND, status=256)
LAYOUTS = {
    "alone": config,
    "ordered": lambda first: config(first, daemon("a"), daemon("b", after=("a",))),
    "hooks": lambda first: config(first, hooks=(hook("as-user"),)),
}


def running(world):
    return {name for name, state in world.supervisor.states.items() if isinstance(state, Up)}
