"""Credentials behind symbolic links, as in a Kubernetes secret volume."""

from __future__ import annotations

import os

import pytest

from lowsuper.core.base.errors import KernelError
from lowsuper.process.credentials import read_credential
from tests.support.masters import needs_root


@pytest.fixture
def volume(tmp_path):
    tmp_path.chmod(0o1777)
    (tmp_path / "..2024_01_01").mkdir(0o755)
    (tmp_path / "..2024_01_01/key").write_text("secret")
    (tmp_path / "..2024_01_01/key").chmod(0o644)
    (tmp_path / "..data").symlink_to("..2024_01_01")
    (tmp_path / "key").symlink_to("..data/key")
    return tmp_path


def test_trusted_links_are_followed(volume):
    assert read_credential(f"{volume}/key", 1234) == b"secret"


@needs_root
@pytest.mark.parametrize("name", ["key", "..data", "."])
def test_links_that_a_user_controls_are_rejected(volume, name):
    os.lchown(volume / name, 1234, -1)
    with pytest.raises(KernelError):
        read_credential(f"{volume}/key", 1234)


def test_the_sticky_bit_is_required(volume):
    volume.chmod(0o777)
    with pytest.raises(KernelError):
        read_credential(f"{volume}/key", 1234)
