"""A master of thirty daemons survives random faults. `life.py` runs a longer campaign."""

from __future__ import annotations

import pytest

from tests.integration.campaigns.life import build, live
from tests.support.effort import times
from tests.support.masters import needs_root

pytestmark = needs_root

SEEDS = range(1, 1 + times(2))


@pytest.fixture(scope="session")
def program(open_directory, needs_compiler) -> str:
    return build(open_directory)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_master_survives_random_faults(tmp_path, program, seed):
    live(tmp_path, program, seed, rounds=2)
