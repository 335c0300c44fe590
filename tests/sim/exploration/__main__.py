"""Explore the deployment systems up to a bound: python -m tests.sim.exploration --help."""

from __future__ import annotations

import argparse
import sys
from itertools import islice
from time import process_time

from tests.sim.exploration.search import Bound, Exploration, rare_collections
from tests.sim.exploration.systems import SYSTEMS


@rare_collections()
def main() -> int:
    systems = {each.name: each for each in SYSTEMS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--system", action="append", choices=systems, help="default: all")
    parser.add_argument("--commands", type=int, default=4, help="commands per sequence")
    parser.add_argument("--faults", type=int, default=2, help="crashes, hangs and failed checks")
    parser.add_argument("--races", type=int, default=0, help="commands or delays amid other events")
    parser.add_argument("--problems", type=int, default=1, help="counterexamples per system")
    options = parser.parse_args()
    code = 0
    for name in options.system or systems:
        began = process_time()
        exploration = Exploration(
            systems[name], Bound(options.commands, options.faults, options.races)
        )
        for counterexample in islice(exploration.counterexamples(), options.problems):
            sys.stdout.write(f"{name}: {counterexample}\n")
            code = 1
        sys.stdout.write(
            f"{name}: {exploration.states} states, {exploration.transitions} transitions, "
            f"{process_time() - began:.1f} s of CPU\n"
        )
        sys.stdout.flush()
    return code


if __name__ == "__main__":
    sys.exit(main())
