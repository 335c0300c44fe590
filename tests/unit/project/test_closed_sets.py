"""mypy refuses a misspelled value of a field that holds one of a few strings."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.support.masters import ROOT

FIELDS = (  # module, class, field and a valid value
    ("core.spec.publish", "PublishedPort", "protocol", "udp"),
    ("core.spec.values", "ProbeSpec", "kind", "http"),
    ("legion.messages", "LegionStatus", "state", "waiting"),
    ("pidfile.verify", "AdoptionDecision", "which", "recorded"),
    ("process.launch", "PreparedStart", "domain_type", "cgroup"),
)


@pytest.mark.slow
def test_only_a_misspelled_value_is_refused(tmp_path):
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
