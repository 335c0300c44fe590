"""Run the legion fault injection campaign and print statistics.

Requires root and takes about 20 minutes.

    python tests/integration/campaigns/campaign.py [simulation] [faults] [takeovers] [stills]
        [outages] [--from N] [--count N] [--kind lowsuper|uWSGI|etcd]

All suites run by default.

simulation: 500 schedules on a simulated network, half of which change secrets, quorums and nodes.
Reports concurrent daemons and recovery time.

faults: 30 schedules that kill, suspend and isolate real masters in network namespaces, with an
unreliable network and clock jumps. Repeated with uWSGI.

takeovers: 30 rounds of stopping, killing and isolating the lord, with default timing. Repeated with
uWSGI.

stills: 10 rounds of suspending the lord, and of restarting it while another node is down. Repeated
with uWSGI.

outages: 5 rounds of isolating the lord for 3, 5, 7 and 9 s, with UDP and with etcd.

TEST_UWSGI selects the uWSGI binary. JOBS is the number of concurrent legions (default: 6). A failed
schedule is printed with the output of its nodes, and the exit code is 1.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import prctl

lazy from tests.sim.legion_chaos import Chaos, Operator
lazy from tests.sim.legion_chaos import play as simulate
lazy from tests.support.legion import legion_faults as faults

COUNTS = {"simulation": 500, "faults": 30, "takeovers": 30, "stills": 10, "outages": 5}
KINDS = {"simulation": ("lowsuper",), "outages": ("lowsuper", "etcd")}
LINES = {
    "takeovers": ("stop", "kill", "cut off"),
    "stills": ("SIGSTOP", "restart"),
    "outages": ("3 s", "5 s", "7 s", "9 s"),
}


def print_line(text: str) -> None:
    print(text, flush=True)  # noqa: T201


def run_schedule(what: str, kind: str, seed: int) -> dict[str, object]:
    """Run one schedule in this process."""
    if what == "simulation":
        found = [simulate(each, (Chaos, Operator)[each % 2]) for each in range(seed, seed + 50)]
        overlaps = sum(bool(world.overlaps) for world in found)
        # Downtime after the faults stopped, and the allowed maximum.
        calm = [world.nobody for world in found if hasattr(world, "nobody")]
        return {
            "daemons": sum(len(world.starts) for world in found),
            "overlaps": overlaps,
            "nobody": max((took / most for took, most in calm), default=0),
            "seconds": max((took for took, _ in calm), default=0) / 1e9,
        }
    with tempfile.TemporaryDirectory(prefix="lowsuper-test-") as directory:
        if what == "outages":
            return faults.measure_outages(Path(directory), seed, etcd=kind == "etcd")
        plays = {
            "faults": faults.play,
            "takeovers": faults.measure_failover,
            "stills": faults.measure_stalls,
        }
        return plays[what](Path(directory), seed, uwsgi=kind == "uWSGI")


def run_in_subprocess(what: str, kind: str, seed: int) -> dict[str, object] | None:
    """Run one schedule in a subprocess, so that its leak checks see only its own children."""
    argv = [sys.executable, __file__, "--one", what, kind, str(seed)]
    done = subprocess.run(
        argv, check=False, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    if done.returncode == 0:
        return json.loads(done.stdout.splitlines()[-1])
    print_line(f"{what}, {kind}, seed {seed} has failed:\n{done.stdout}")
    return None


def format_percentiles(values: list[float]) -> str:
    """Format the minimum, median, 95th percentile and maximum in seconds."""
    values = sorted(values)
    spots = [values[min(len(values) - 1, int(share * len(values)))] for share in (0, 0.5, 0.95, 1)]
    return "".join(f"{spot:8.2f}" for spot in spots)


HEAD = "".join(f"{word:>8}" for word in ("min", "median", "p95", "max"))


def show(what: str, kind: str, results: list[dict]) -> None:
    if what == "simulation":
        daemons, overlaps = (sum(each[key] for each in results) for key in ("daemons", "overlaps"))
        count = 50 * len(results)
        print_line(f"{what}: {count} schedules, {daemons} daemons, {overlaps} with two at once")
        share, seconds = (max(each[key] for each in results) for key in ("nobody", "seconds"))
        print_line(f"  longest downtime after the faults stopped: {seconds:.1f} s,")
        print_line(f"  at most {100 * share:.0f} % of the allowed downtime")
        return
    clashes = sum(bool(each["clashes"]) for each in results)
    print_line(f"{what}, {kind}: {len(results)} schedules, {clashes} with two daemons at once")
    if what == "faults":
        sums = [sum(each[key] for each in results) for key in ("faults", "daemons")]
        print_line(f"  {sums[0]} faults, {sums[1]} daemons")
        if kind == "lowsuper":
            again = format_percentiles([each["recovered"] for each in results])
            print_line(f"{'':20}{HEAD}\n{'  best node again':20}{again}")
    else:
        title = "downtime, s" if what == "outages" else "fault on the lord"
        print_line(f"  {title:18}{HEAD}")
        for fault in LINES[what]:
            print_line(f"  {fault:18}{format_percentiles([each[fault] for each in results])}")


def on_sigterm(*_: object) -> None:
    """Exit cleanly, ignoring further SIGTERMs during cleanup."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sys.exit(1)


def main() -> int:
    if sys.argv[1:2] == ["--one"]:
        what, kind, seed = sys.argv[2:]
        # Clean up nodes and networks when the campaign is terminated.
        signal.signal(signal.SIGTERM, on_sigterm)
        prctl.set_pdeathsig(signal.SIGTERM)
        print_line(json.dumps(run_schedule(what, kind, int(seed))))
        return 0
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("what", nargs="*", choices=[*COUNTS, []])
    parser.add_argument("--from", type=int, default=1, dest="first")
    parser.add_argument("--count", type=int)
    parser.add_argument("--kind", choices=["lowsuper", "uWSGI", "etcd"])
    options = parser.parse_args()
    failed = False
    with ThreadPoolExecutor(int(os.environ.get("JOBS", "6"))) as pool:
        for what in options.what or COUNTS:
            seeds = range(options.first, options.first + (options.count or COUNTS[what]))
            if what == "simulation":
                seeds = seeds[::50]
            kinds = KINDS.get(what, ("lowsuper", "uWSGI"))
            for kind in (options.kind,) if options.kind else kinds:
                results = [*pool.map(partial(run_in_subprocess, what, kind), seeds)]
                completed = [each for each in results if each is not None]
                failed = failed or len(completed) < len(results)
                if completed:
                    show(what, kind, completed)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
