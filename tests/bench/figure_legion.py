"""Simulate failover time in lowsuper, uWSGI and mixed legions.

python tests/bench/figure_legion.py [SCHEDULES [FREQ TOLERANCE]]

Uses lowsuper's real election code and a model of uWSGI. Each schedule stops, kills or isolates the
lord at the same moment for every type of legion. A daemon takes 0.5 s to exit. Prints the minimum,
median, 90th percentile and maximum seconds until the new daemon runs, then the number of schedules
in which two daemons overlapped and the longest overlap.
"""

from __future__ import annotations

import sys

from lowsuper.core.base.units import SECOND
from tests.sim.legion import FAULTS, Plan, take_over

LEGIONS = (
    ("lowsuper only", "lll"),
    ("uWSGI only", "uuu"),
    ("lord lowsuper, then lowsuper", "llu"),
    ("lord lowsuper, then uWSGI", "luu"),
    ("lord uWSGI, then lowsuper", "ull"),
    ("lord uWSGI, then uWSGI", "uul"),
)
ENDS = SECOND // 2


def measure(kinds: str, fault: str, schedules: int, freq: int, tolerance: int) -> list:
    plan = Plan(kinds, freq=freq, tolerance=tolerance, stubborn=0, ends=ENDS, stop_timeout=SECOND)
    return [take_over(plan, seed, fault)[0] for seed in range(schedules)]


def show(took: list) -> str:
    began = sorted(each.began for each in took if each.began is not None)
    spots = [began[min(len(began) - 1, int(share * len(began)))] for share in (0, 0.5, 0.9, 1)]
    both = [each.overlap for each in took if each.overlap]
    text = "".join(f"{spot / SECOND:8.2f}" for spot in spots)
    text += f"{len(both):8}{max(both, default=0) / SECOND:8.2f}"
    return text + (f"  never: {len(took) - len(began)}" if len(began) < len(took) else "")


def main() -> None:
    schedules, freq, tolerance = [*map(int, sys.argv[1:]), *(200, 3, 15)[len(sys.argv) - 1 :]]
    print(f"{schedules} schedules, freq {freq} s, tolerance {tolerance} s, quorum 2 of 3")  # noqa: T201
    for fault in FAULTS:
        head = "".join(f"{word:>8}" for word in ("min", "median", "90 %", "max", "both", "for"))
        print(f"\n{fault:30}{head}")  # noqa: T201
        for name, kinds in LEGIONS:
            print(f"{name:30}{show(measure(kinds, fault, schedules, freq, tolerance))}")  # noqa: T201


if __name__ == "__main__":
    main()
