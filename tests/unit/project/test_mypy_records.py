"""mypy, with the project's settings, checks every change to a record."""

from __future__ import annotations

import re
import subprocess
import sys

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
