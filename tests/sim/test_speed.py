"""The decisions stay roughly linear in the number of daemons."""

from __future__ import annotations

import gc
from time import process_time

import pytest

from lowsuper.core.base.units import SECOND
from tests.sim.world import SimulatedMaster, config, daemon


def measure(count, *, reload):
    """Return the least processor time of a boot, a reload if wanted, and a stop."""
    best = 1e9
    for seed in range(3):
        world = SimulatedMaster(config(*(daemon(f"d{number}") for number in range(count))), seed)
        world.audited = False
        gc.collect()
        gc.disable()  # exclude the cost of scanning the growing trace
        begin = process_time()
        world.boot().run(SECOND)
        if reload:
            world.reload(world.spec)
            world.run(SECOND)
        world.terminate()
        world.run(SECOND)
        best = min(best, process_time() - begin)
        gc.enable()
        assert world.code == 0
    return best


@pytest.mark.slow
@pytest.mark.parametrize("reload", [False, True])
def test_four_times_the_daemons_take_less_than_eight_times_as_long(reload):
    assert measure(1000, reload=reload) < 8 * measure(250, reload=reload)
