"""The seed of the randomized tests: fixed, unless SEED is set to a number or to "random"."""

import os
import random

_VALUE = os.environ.get("SEED", "")

SEED = random.SystemRandom().randrange(1 << 32) if _VALUE == "random" else int(_VALUE or 500_000)
IS_REPLAY = _VALUE.isdigit()
