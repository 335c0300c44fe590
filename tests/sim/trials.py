"""Helpers for simulated trials."""

from __future__ import annotations

from lowsuper.core.master.conditions import is_serving
from lowsuper.core.supervisor import Supervisor
from tests.sim.exploration.adapter import Master, save_and_load


def serving(world):
    """Map each serving daemon to its `nice` value, which stands for its release."""
    specs, states = world.supervisor.specs, world.supervisor.states
    return {name: specs[name].nice for name in specs if is_serving(states[name])}


def reexec(world):
    saved = save_and_load(Master.snapshot(world))
    states = world.supervisor.states
    world.supervisor = Supervisor(saved.spec.value, world)
    daemons = [(spec.value, states[spec.value.name]) for spec, _ in saved.daemons]
    world.supervisor.resume(saved.master, daemons)
