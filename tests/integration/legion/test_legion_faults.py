"""Real masters under random faults: never two daemons at once, and one again when it is calm.

Each run has a fresh seed, which is printed; a failure names it. To play one again:
`SEED=n pytest THIS_FILE`. `campaign.py` plays the seeds from 1 to 30,
several at a time, and gives figures.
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


def test_no_two_daemons_run_whatever_happens_to_real_nodes_from_a_fresh_seed(tmp_path):
    print(f"fresh seed: {FRESH}")  # noqa: T201  # shown on failure, and with -rP
    for number in range(COUNT):
        directory = tmp_path / str(number)
        directory.mkdir()
        assert play(directory, FRESH + number)["clashes"] == 0
