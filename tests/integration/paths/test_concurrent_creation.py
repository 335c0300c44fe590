"""A directory may be created by another process between the lookup and mkdir(2)."""

from __future__ import annotations

import os

import pytest

from lowsuper.core.spec.hook import MakeDirectories
from lowsuper.hooks.file_actions import make_directories
from lowsuper.linux.paths import safepath
from tests.support.masters import needs_root


@pytest.fixture
def rival(monkeypatch):
    """Return a function that sets what another process does just before each mkdir(2)."""
    mkdir = os.mkdir

    def act(create=mkdir):
        def lose(name, mode=0o777, *, dir_fd=None):
            create(name, 0o755, dir_fd=dir_fd)
            mkdir(name, mode, dir_fd=dir_fd)

        monkeypatch.setattr(os, "mkdir", lose)

    return act


def test_trusted_directory_of_a_faster_process_is_used(tmp_path, rival):
    rival()
    os.close(safepath.open_trusted(f"{tmp_path}/cache/images", sticky=True, create=True))
    assert (tmp_path / "cache/images").is_dir()


@needs_root
def test_directory_of_a_faster_user_is_still_refused(tmp_path, rival):
    mkdir = os.mkdir

    def create(name, mode, dir_fd):
        mkdir(name, mode, dir_fd=dir_fd)
        os.chown(name, 4321, 4321, dir_fd=dir_fd)

    rival(create)
    with pytest.raises(safepath.UntrustedPathError):
        safepath.open_trusted(f"{tmp_path}/cache/images", sticky=True, create=True)


def test_mkdirs_gives_the_directory_of_a_faster_master_its_mode(tmp_path, rival):
    rival()
    make_directories(MakeDirectories(f"{tmp_path}/a/b", 0o750))
    assert (tmp_path / "a/b").stat().st_mode & 0o777 == 0o750
