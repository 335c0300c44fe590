"""mypy, with the project's settings, checks the keys of the responses to `status` and `apply`."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from lowsuper.client.daemon import Daemon, Exit, Problem
from lowsuper.control import responses
from tests.support.masters import ROOT

# A comment names the error that mypy must report for its line. The other lines must pass.
PROGRAM = """
from typing import Any

from lowsuper.client.daemon import Daemon
from lowsuper.control.responses import ApplyResponse, StatusResponse

def read(status: StatusResponse, response: ApplyResponse, untyped: dict[str, Any]) -> None:
    status["daemons"][0]["state"]
    status["daemons"][0]["stat"]  # typeddict-item
    status.get("problems")
    status.get("problem")  # typeddict-item
    changes = response.get("changes", {})
    changes.get("plan", {}).get("revertible", ())
    changes.get("plan", {}).get("revertable", ())  # typeddict-item
    response["failed_oneshots"] = ["migrate"]
    response["failed_oneshot"] = ["migrate"]  # typeddict-unknown-key
    untyped.get("anything")
    Daemon(untyped)
    Daemon({"name": "web", "pid": 1})
    Daemon(status["daemons"][0])
"""


def test_misspelt_keys_are_refused(tmp_path):
    # The packages' __init__.py would make mypy read most of lowsuper.
    (tmp_path / "empty.py").touch()
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "mypy", "--cache-dir=/dev/null", tmp_path / "program.py"]
    for package in ("lowsuper", "lowsuper/client"):
        command += ["--shadow-file", f"{package}/__init__.py", tmp_path / "empty.py"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    reported = re.findall(r"program\.py:(\d+): error: .*\[(.+)\]$", result.stdout, re.MULTILINE)
    lines = enumerate(PROGRAM.splitlines(), start=1)
    expected = {(str(number), line.split("# ")[1]) for number, line in lines if "# " in line}
    assert set(reported) == expected, result.stdout + result.stderr


@pytest.mark.parametrize(
    ("wrapper", "name"), [(Daemon, "DaemonStatus"), (Exit, "ExitStatus"), (Problem, "Finding")]
)
def test_each_attribute_of_a_result_is_a_key_of_the_response(wrapper, name):
    """A misspelt attribute would silently keep its default."""
    assert wrapper.__annotations__.keys() <= getattr(responses, name).__annotations__.keys()
