"""What a group of measurements uses to run a master and to record its rows."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.bench.breadth.files import CONFIG, configure
from tests.bench.breadth.meter import Action, Meter
from tests.bench.breadth.processes import LOWSUPER, PYTHON, StepError, cpu_of, end, execute, until
from tests.bench.breadth.protocol import request, wait_all
from tests.bench.breadth.table import MAX_REEXEC_STALL, Row
from tests.bench.harness import children_of

REPEAT_BUDGET = 500  # milliseconds of CPU time after which an action is not repeated
STATUS_CODES = (0, 1, 3)  # of a query whose answer may be no
FOLLOW_CODES = (0, 1, 124)  # of a stream that --timeout ends


class Bench:
    """The measurements of one group at one size, in an empty working directory."""

    def __init__(self, rows: dict[str, Row], size: int) -> None:
        self._rows = rows
        self._size = size
        self._meter = Meter()
        self._master: subprocess.Popen | None = None

    def time(self, label: str, action: Action, *, runs: int = 1) -> None:
        """Record the cheapest of some runs. A label that ends with "=" has constant work."""
        row = self._rows.setdefault(label, Row(is_constant=label.endswith("=")))
        samples = []
        try:
            while len(samples) < runs and sum(each.total for each in samples) < REPEAT_BUDGET:
                samples.append(self._meter.sample(action))
        except TimeoutError:
            row.has_timed_out = True
            raise
        except StepError as error:
            row.error = f"error at {self._size}: {error}"
            return
        row.samples[self._size] = min(samples, key=lambda each: each.total)

    def execute(self, words: str, codes: Container[int] = (0,), stdin: str = os.devnull) -> float:
        """Run a subcommand, for the running master if there is one, and return its CPU time."""
        subcommand, *arguments = words.split()
        instance = ["-n", CONFIG] if self._master else []
        return execute([LOWSUPER, subcommand, *instance, *arguments], codes, stdin)

    def command(
        self, words: str, label: str = "", *, codes: Container[int] = (0,), runs: int = 1
    ) -> None:
        """Time a subcommand. The mark "=" at the end of `words` is for the label."""
        self.time(label or words, lambda: self.execute(words.removesuffix(" ="), codes), runs=runs)

    def read(self, *commands: str, codes: Container[int] = (0,)) -> None:
        """Time subcommands that can be repeated."""
        for words in commands:
            self.command(words, codes=codes, runs=2)

    def reexec(self, label: str = "reexec") -> None:
        self.command("reexec", label)
        self._rows[label].max_stall = MAX_REEXEC_STALL

    def python(self, label: str, code: str) -> None:
        """Time a program, in which `master` is a client of the running master."""
        if self._master:
            code = f"with lowsuper.connect({CONFIG!r}) as master:\n    {code}"
        self.time(label, lambda: execute([PYTHON, "-c", f"import lowsuper\n{code}"]))

    def pytest(self, label: str, *options: str, codes: Container[int] = (0,)) -> None:
        argv = [PYTHON, "-m", "pytest", "-q", "-p", "no:cacheprovider", *options]
        self.time(label, lambda: execute(argv, codes))

    def peer(self, label: str, *argv: str, server: int = 0, codes: Container[int] = (0,)) -> None:
        """Add the cost of another program, and of its server's pid, to a row."""
        if not shutil.which(argv[0]):
            return
        before = cpu_of(server) if server else 0
        cost = execute(argv, codes)
        if server:
            cost += cpu_of(server) - before
        self._rows[label].peer = argv[0]
        self._rows[label].peer_costs[self._size] = cost

    @contextlib.contextmanager
    def running(
        self, text: str, *, label: str = "run", wait: Action = wait_all, is_jail: bool = False
    ) -> Iterator[None]:
        """Run a master. Its start, until `wait` returns, is a row unless the label is empty."""
        configure(text)

        def start() -> None:
            self._start(is_jail=is_jail)
            wait()

        try:
            if label:
                self.time(label, start)
            else:
                start()
            if label and self._rows[label].error:
                raise StepError("no master")
            yield
        finally:
            if self._master:
                end(self._master)
            self._master = None
            self._meter.pids = []

    def _start(self, *, is_jail: bool) -> None:
        with open("master.log", "wb") as log:
            self._master = subprocess.Popen(
                [LOWSUPER, "run", CONFIG], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        until(self._is_up)
        self._meter.pids = [self._master.pid]
        if is_jail:
            self._meter.pids.append(_find_jailed_master(self._master.pid))

    def _is_up(self) -> bool:
        if self._master.poll() is not None:
            raise StepError(Path("master.log").read_text().strip()[-200:])
        with contextlib.suppress(OSError):
            return bool(request("hello"))
        return False


def _find_jailed_master(outer: int) -> int:
    """Return the child that runs the same interpreter."""
    for child in children_of(outer):
        if os.path.samefile(f"/proc/{child}/exe", f"/proc/{outer}/exe"):
            return child
    raise StepError("the jail has no master")


def no_wait() -> None:
    """For `Bench.running`, if some daemons never become ready."""


GroupFunction = Callable[[Bench, int], None]


@dataclass
class Group:
    function: GroupFunction
    sizes: tuple[int, ...]


GROUPS: dict[str, Group] = {}


def group(*sizes: int) -> Callable[[GroupFunction], GroupFunction]:
    """Register a function of a groups_*.py file, which is called for each size."""

    def register(function: GroupFunction) -> GroupFunction:
        GROUPS[function.__name__] = Group(function, sizes)
        return function

    return register
