"""Real masters never run two daemons at once, and recover when the faults stop.

Each run uses a random seed, which is printed. To replay it: `SEED=n pytest THIS_FILE`.
`campaign.py` runs seeds 1 to 30 in parallel and reports statistics.
"""

from __future__ import annotations

import os

import pytest

from tests.support.legion.legion_faults import play
from tests.support.masters import needs_root
from tests.support.seeds import SEED

pytestmark = needs_root

COUNT = int(os.environ.get("COUNT", "1"))


@pytest.mark.slow
def test_random_faults_on_real_nodes_never_cause_two_daemons(tmp_path):
    print(f"seed: {SEED}")  # noqa: T201  # shown on failure, and with -rP
    for number in range(COUNT):
        directory = tmp_path / str(number)
        directory.mkdir()
        assert play(directory, SEED + number)["clashes"] == 0
