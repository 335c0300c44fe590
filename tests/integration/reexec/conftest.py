"""Fixtures for upgrades from earlier releases."""

from __future__ import annotations

import pytest

from tests.support.masters import RUNTIME
from tests.support.releases import OLD_PYTHON, find_place, find_source, install_release


@pytest.fixture
def start_earlier(masters, tmp_path, tmp_path_factory):
    """Return a function that starts a master of an earlier release, which `install` replaces."""

    def start(commit, text):
        source = find_source(commit, find_place(tmp_path_factory.getbasetemp()))
        release = install_release(source, tmp_path / "old", OLD_PYTHON)
        program = tmp_path / "installed"
        program.symlink_to(release.program)
        earlier = type("EarlierMaster", (release.master,), {"program": (str(program),)})
        environment = {RUNTIME: str(masters.runtime)}
        path = str(masters.write(text))
        return masters.adopt(earlier(path, cwd=tmp_path, env=environment)).wait_ready()

    return start
