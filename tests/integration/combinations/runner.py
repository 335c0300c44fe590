"""Run scenarios in parallel, each in its own namespaces and cgroup, and log the results."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from pathlib import Path

from tests.integration.combinations.plan import UPGRADE_PERIOD, Scenario
from tests.integration.combinations.report import Coverage
from tests.support.masters import DAEMONS, own_cgroup
from tests.support.releases import REEXEC_RELEASES, find_source, install_release

PROGRAM = Path(sys.executable).with_name("lowsuper")
SCENARIO_TIMEOUT = 600

_UNSHARE = ("unshare", "--pid", "--kill-child", "--mount-proc", "--net")
# The shell remains as process 1 and reaps orphans.
_INIT = 'echo 0 >"$1" && "$2" -m "tests.integration.combinations.$3"; exit $?'


def install_previous(directory: Path, cache: Path) -> list[Path]:
    """Build the releases that upgrades start from, and return their programs, oldest first."""
    return [
        install_release(find_source(commit, cache), directory / commit).program
        for commit in REEXEC_RELEASES
    ]


@contextlib.contextmanager
def private_cgroup() -> Iterator[str]:
    """Yield the cgroup.procs file of a temporary cgroup; /dev/null without cgroup v2."""
    parent = own_cgroup()
    if parent is None:
        yield os.devnull
        return
    path = Path(tempfile.mkdtemp(prefix="combinations-", dir=parent))
    path.chmod(0o755)
    try:
        yield str(path / "cgroup.procs")
    finally:
        deadline = time.monotonic() + 30
        while "populated 1" in (path / "cgroup.events").read_text() and time.monotonic() < deadline:
            time.sleep(0.05)
        for directory, _, _ in os.walk(path, topdown=False):
            os.rmdir(directory)


class Campaign:
    def __init__(
        self,
        directory: Path,
        program: Path,
        previous: list[Path],
        logs: Path | None = None,
        module: str = "scenario",
    ):
        """Prepare a campaign. Without `logs`, the details of a violation are printed.

        `module` plays the scenarios: "scenario" or "deployment".
        """
        self.logs, self._module = logs, module
        self._previous = [str(each.absolute()) for each in previous]
        self.coverage = Coverage()
        self.violations: dict[int, str] = {}
        self.count = 0
        subject = directory / "subject"
        flags = ("-static", "-pthread", "-O1", "-Wall", "-Wextra")
        subprocess.run(["cc", *flags, "-o", subject, DAEMONS / "subject.c"], check=True)
        self._settings = {"subject": str(subject), "program": str(program.absolute())}

    def play(self, scenario: Scenario) -> dict:
        # Successive upgrades start from each release in turn.
        previous = self._previous[scenario["seed"] // UPGRADE_PERIOD % len(self._previous)]
        job = {"scenario": scenario, "previous": previous, **self._settings}
        with tempfile.TemporaryDirectory(prefix="lowsuper-") as base, private_cgroup() as cgroup:
            try:
                process = subprocess.run(
                    [*_UNSHARE, "sh", "-c", _INIT, "init", cgroup, sys.executable, self._module],
                    input=json.dumps(job | {"base": base}),
                    cwd=Path(__file__).parents[3],
                    capture_output=True,
                    text=True,
                    timeout=SCENARIO_TIMEOUT,
                    check=True,
                )
            except subprocess.SubprocessError as error:
                violation = f"error in the campaign: {error}"
                return {"violation": violation, "details": str(error.stderr), "observed": []}
        return json.loads(process.stdout)

    def run(self, scenarios: Iterable[Scenario], seconds: float, jobs: int) -> None:
        """Start scenarios until the time is over, but at least one. A violation stops nothing."""
        deadline, running = time.monotonic() + seconds, {}
        with ThreadPoolExecutor(jobs) as pool:
            for scenario in scenarios:
                running[pool.submit(self.play, scenario)] = scenario
                if len(running) == jobs:
                    for future in wait(running, return_when=FIRST_COMPLETED).done:
                        self._record(running.pop(future), future.result())
                if time.monotonic() >= deadline:
                    break
            for future, scenario in running.items():
                self._record(scenario, future.result())
        if self._module == "scenario":
            _print(str(self.coverage))
        _print(f"{self.count} scenarios, {len(self.violations)} with a violation")

    def _record(self, scenario: Scenario, result: dict) -> None:
        seed, operations, violation = scenario["seed"], scenario["operations"], result["violation"]
        self.count += 1
        for observation in result["observed"]:
            self.coverage.add(*observation)
        line = f"seed {seed} ({', '.join(operations)}): "
        line += f"VIOLATION in {violation}" if violation else "ok"
        _print(line)
        if not violation:
            self.coverage.add_sequence(operations)
            return
        self.violations[seed] = violation
        if self.logs:
            self.logs.mkdir(parents=True, exist_ok=True)
            (self.logs / f"{seed}.log").write_text(f"{line}\n{result['details']}")
        else:
            _print(result["details"])


def _print(text: str) -> None:
    print(text, flush=True)  # noqa: T201
