"""mypy, with the project's settings, checks every change to a record."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.support.masters import ROOT

# A comment names the error that mypy must report for its line. The other lines must pass.
PROGRAM = """
from lowsuper.core.base.record import Record

class Point(Record):
    x: int
    label: str | None = None

    def moved(self) -> "Point":
        return self.replace(typo=1)  # call-arg

class Circle(Record):
    center: Point
    label: str = ""

    def with_center(self, **changes: object) -> "Circle":
        return self.replace(center=self.center.replace(**changes))

    def with_label(self, text: str) -> "Circle":
        return self.replace(label=text)

    def with_nothing(self, **changes: object) -> "Circle":
        return self

def change(point: Point, circle: Circle, either: Point | Circle, more: dict[str, object]) -> None:
    point = point.replace(x=1, label=None)
    point.replace(typo=1)  # call-arg
    point.replace(x="text")  # arg-type
    point.replace(x=1).replace(x=None)  # arg-type
    circle = circle.with_center(x=1).with_label("text")
    circle.with_center(center=point)  # call-arg
    circle.with_center(x="text")  # arg-type
    circle.with_nothing(x=1)  # misc
    either.replace(label="text")
    either.replace(x=1)  # call-arg
    point.replace(x=1, **more)
    point.replace(typo=1, **more)  # call-arg
    point.replace(x="text", **more)  # arg-type
    "text".replace("t", "n")
"""


def test_wrong_fields_and_types_are_refused(tmp_path):
    # The package's __init__.py would make mypy read most of lowsuper.
    (tmp_path / "empty.py").touch()
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "mypy", "--cache-dir=/dev/null", tmp_path / "program.py"]
    command += ["--shadow-file", "lowsuper/__init__.py", tmp_path / "empty.py"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    reported = re.findall(r"program\.py:(\d+): error: .*\[(.+)\]$", result.stdout, re.MULTILINE)
    lines = enumerate(PROGRAM.splitlines(), start=1)
    expected = {(str(number), line.split("# ")[1]) for number, line in lines if "# " in line}
    assert set(reported) == expected, result.stdout + result.stderr


FIELDS = (  # module, class, field and a valid value
    ("core.events", "ExecOk", "domain_type", "cgroup"),
    ("core.events", "ProcessFound", "domain_type", "process"),
    ("core.events", "RunLost", "cause", "cut-off"),
    ("core.master.states", "LostRun", "cause", "cut-off"),
    ("core.report.history", "DaemonHistory", "domain_type", "shim"),
    ("core.report.log_events", "DaemonAdopted", "domain_type", "process"),
    ("core.report.log_events", "DaemonStarted", "domain_type", "pidns"),
    ("core.report.log_events", "ScheduledRunLost", "cause", "uncertain"),
    ("core.spec.hook", "Hook", "phase", "as-root"),
    ("core.spec.model", "DaemonSpec", "expand_command", "systemd"),
    ("core.spec.model", "DaemonSpec", "log_timestamps", "files"),
    ("core.spec.model", "DaemonSpec", "stdin", "pipe"),
    ("core.spec.publish", "PublishedPort", "protocol", "udp"),
    ("core.spec.values", "ProbeSpec", "kind", "http"),
    ("legion.messages", "LegionStatus", "state", "waiting"),
    ("pidfile.domain", "KeeperKillDomain", "domain_type", "shim"),
    ("pidfile.smart_run", "AdoptedKillDomain", "domain_type", "cgroup"),
    ("pidfile.verify", "AdoptionDecision", "which", "recorded"),
    ("pidfile.verify", "DaemonRecord", "keeper_kind", "pidns"),
    ("process.daemon_run", "DaemonRun", "domain_type", "shim"),
    ("process.launch", "PreparedStart", "domain_type", "cgroup"),
)


@pytest.mark.slow
def test_only_a_misspelled_value_is_refused(tmp_path):
    """mypy refuses a misspelled value of a field that holds one of a few strings."""
    lines, typos = [], []
    for number, (module, name, field, value) in enumerate(FIELDS):
        valid, typo = (f"each.{field} == {text!r}  # {name}" for text in (value, value[:-1]))
        lines += [f"from lowsuper.{module} import {name}", f"def f{number}(each: {name}) -> None:"]
        lines += [f"    {valid}", f"    {typo}"]
        typos.append(typo)
    (tmp_path / "empty.py").touch()
    (tmp_path / "program.py").write_text("\n".join(lines))
    command = [sys.executable, "-m", "mypy", "--cache-dir=/dev/null", tmp_path / "program.py"]
    # The package's __init__.py would make mypy read most of lowsuper.
    command += ["--shadow-file", "lowsuper/__init__.py", tmp_path / "empty.py"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    reported = re.findall(r"program\.py:(\d+): error: .*\[(.+)\]$", result.stdout, re.MULTILINE)
    found = [(lines[int(number) - 1].strip(), code) for number, code in reported]
    assert found == [(typo, "comparison-overlap") for typo in typos], result.stdout + result.stderr
