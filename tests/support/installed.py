"""Copies of the checkout that are installed as from a wheel, and that a test may damage."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from once import find_shared, make_once

from lowsuper.archive import FILE_NAME, compile_package
from tests.support.masters import ROOT
from tests.support.releases import Release, install_release


def install_with_archive(directory: Path, factory: pytest.TempPathFactory) -> Release:
    """Install the checkout with its archive, which is compiled once per test run."""
    archive = make_once(
        find_shared(factory) / FILE_NAME,
        lambda path: path.write_bytes(compile_package(str(ROOT / "lowsuper"))),
    )
    release = install_release(ROOT, directory)
    shutil.copy(archive, release.packages / "lowsuper")
    return release
