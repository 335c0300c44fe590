"""A host with two projects, for the tests of the subcommands."""

from __future__ import annotations

import pytest

from tests.support.hosts.image_host import Host

PROJECT = """[lowsuper]
edition = 2
kill-domain = shim
[daemon:web]
command = sh -c 'echo first; pwd; exec sleep 1000'
"""


@pytest.fixture
def host(tmp_path):
    for name in "ab":
        (tmp_path / name / "src").mkdir(parents=True)
        (tmp_path / name / "lowsuper.ini").write_text(PROJECT)
    with Host(tmp_path) as found:
        yield found
