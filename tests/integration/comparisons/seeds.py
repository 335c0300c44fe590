"""The seeds of a comparing test.

By default a test plays a few fixed seeds, so that an unchanged commit cannot fail.

LOWSUPER_COMPARE_FOR=1h   plays fresh seeds until that time has passed; `pytest -s` shows the count
SEED=N                    replays that one seed, or with LOWSUPER_COMPARE_FOR starts from it
SEED=random               plays a few fresh seeds
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable, Iterator

from lowsuper.core.base.units import SECOND, parse_duration
from tests.support.effort import times
from tests.support.seeds import IS_REPLAY, SEED

DURATION = parse_duration(os.environ.get("LOWSUPER_COMPARE_FOR") or "0")


def play_rounds(play: Callable[[int], object], count: int = 8) -> None:
    """Call `play(seed)` for each seed. The first failure ends the test, and names its seed.

    Args:
        play: One round. It must draw all its choices from the seed, and clean up after itself.
        count: The number of fixed seeds, before LOWSUPER_EFFORT (default: 0.25) multiplies it.
    """
    started = time.monotonic_ns()
    passed = 0
    try:
        for seed in _choose_seeds(count):
            try:
                play(seed)
            except BaseException as error:  # pytest.fail raises no Exception
                error.add_note(f"To replay this round, set SEED={seed}")
                raise
            passed += 1
    finally:
        seconds = (time.monotonic_ns() - started) // SECOND
        print(f"\n{passed} rounds passed in {seconds} s")  # noqa: T201


def _choose_seeds(count: int) -> Iterator[int]:
    if DURATION:
        seed = SEED if IS_REPLAY else random.SystemRandom().randrange(1 << 32)
        deadline = time.monotonic_ns() + DURATION
        while time.monotonic_ns() < deadline:
            yield seed
            seed += 1
    elif IS_REPLAY:
        yield SEED
    else:
        yield from range(SEED, SEED + times(count))
