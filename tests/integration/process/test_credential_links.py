"""Credentials behind symbolic links, as in a Kubernetes secret volume."""

from __future__ import annotations

import os

import pytest

from lowsuper.core.base.errors import KernelError
from lowsuper.process.secret_files import read_credential
from tests.support.masters import needs_root


@pytest.fixture
def volume(tmp_path):
    tmp_path.chmod(0o1777)
    (tmp_path / "..2024_01_01").mkdir(0o755)
    (tmp_path / "..2024_01_01/key").write_text("secret")
    (tmp_path / "..2024_01_01/key").chmod(0o600)
    (tmp_path / "..data").symlink_to("..2024_01_01")
    (tmp_path / "key").symlink_to("..data/key")
    return tmp_path


def test_trusted_links_are_followed(volume):
    assert read_credential(f"{volume}/key", 1234) == b"secret"


@needs_root
@pytest.mark.parametrize("name", ["key", "..data"])
def test_links_that_a_user_controls_are_rejected(volume, name):
    os.lchown(volume / name, 1234, -1)
    with pytest.raises(KernelError):
        read_credential(f"{volume}/key", 1234)


@needs_root
def test_link_that_any_user_can_replace_does_not_lead_out_of_the_volume(volume):
    (volume / "open").mkdir()
    (volume / "open").chmod(0o777)
    (volume / "open/key").symlink_to("../key")
    with pytest.raises(KernelError):
        read_credential(f"{volume}/open/key", 1234)
