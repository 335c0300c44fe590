"""Which images of another architecture a host can run."""

from __future__ import annotations

import pytest

from lowsuper.image import platform
from lowsuper.image.settings import ImageSettings


@pytest.mark.parametrize("entry", ["qemu-x86_64", "FEX-x86_64", "rosetta"])
def test_emulator_counts_only_for_its_architecture(tmp_path, monkeypatch, entry):
    monkeypatch.setattr(platform, "BINFMT", str(tmp_path))
    (tmp_path / entry).touch()
    image = ImageSettings((), (), (), "", "/", 15, (), (), "linux", "amd64")
    assert platform.is_emulated(image)
    assert not platform.is_emulated(image.replace(architecture="riscv64"))
