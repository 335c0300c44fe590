"""Test the example web application that uses Redis and PostgreSQL."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import textwrap

import lowsuper
from tests.support.masters import DEADLINE, NOBODY, ROOT, find_program, needs_root


@needs_root
def test_example_passes_its_own_tests(tmp_path):
    find_program("redis-server")
    find_program("psql")
    project = shutil.copytree(ROOT / "tests" / "example", tmp_path / "my shöp")
    env = {name: text for name, text in os.environ.items() if not name.startswith("PYTEST_")}
    plugins = ("-p", "lowsuper.pytest_plugin", "-p", "no:cacheprovider")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins],
        cwd=project,
        env={**env, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=3 * DEADLINE,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@needs_root
def test_example_runs_for_an_ordinary_user_too(open_masters):
    project = shutil.copytree(ROOT / "tests" / "example", open_masters.directory / "example")
    become = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
    file = str(project / "services.ini")
    front = open_masters.launch("run", file, "--", "true", prefix=become)
    assert front.wait() == 0, front.lines


@needs_root
def test_example_file_in_the_manual_runs():
    page = (ROOT / "docs" / "lowsuper-python.7.rst").read_text()
    (block,) = re.findall(r"code-block:: ini\n\n((?:    .*\n|\n)+)", page)
    with lowsuper.launch(textwrap.dedent(block)) as master:
        states = {name: each.state for name, each in master.status().items()}
        assert states == {"cluster": "done", "postgres": "ready", "redis": "ready"}
        query = ["psql", master.environ["DATABASE"], "-Atc", "select 6 * 7"]
        assert subprocess.run(query, capture_output=True, check=True).stdout == b"42\n"
        assert master.environ["REDIS"] == f"redis://{master.address}:6379"
