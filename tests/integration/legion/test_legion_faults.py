"""Real masters never run two daemons at once, and recover when the faults stop.

Each run uses a random seed, which is printed. To replay it: `SEED=n pytest THIS_FILE`.
`campaign.py` runs seeds 1 to 30 in parallel and reports statistics.
"""

from __future__ import annotations

import os
import random

from tests.support.legion_faults import play
from tests.support.masters import needs_root

pytestmark = needs_root

_SEED = os.environ.get("SEED", "random")
FRESH = random.SystemRandom().randrange(1 << 32) if _SEED == "random" else int(_SEED)
COUNT = int(os.environ.get("COUNT", "1"))


def test_no_two_daemons_run_under_random_faults_on_real_nodes_from_a_fresh_seed(tmp_path):
    print(f"fresh seed: {FRESH}")  # noqa: T201  # shown on failure, and with -rP
    for number in range(COUNT):
        directory = tmp_path / str(number)
        directory.mkdir()
        assert play(directory, FRESH + number)["clashes"] == 0
