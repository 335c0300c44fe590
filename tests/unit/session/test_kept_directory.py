"""A run directory that was kept after a failure stays until its owner deletes it."""

from __future__ import annotations

from pathlib import Path

import pytest

from lowsuper.commands import image
from lowsuper.session import resources


@pytest.fixture
def kept_file(tmp_path, monkeypatch):
    """Return a file of an ended run. No run directory outside `tmp_path` is in reach."""
    monkeypatch.delenv("TMPDIR", raising=False)
    monkeypatch.setattr(resources, "DEFAULT_PARENT", str(tmp_path))
    run = resources.RunResources({})
    path = Path(run.directory, "table")
    path.write_text("rows")
    run.is_kept = True
    run.remove()
    assert resources.list_run_directories() == [str(path.parent)]
    return path


def test_next_run_spares_it(kept_file):
    resources.RunResources({}).remove()
    assert kept_file.read_text() == "rows"


@pytest.mark.parametrize("has_container_files", [False, True])
def test_image_prune_spares_it(kept_file, tmp_path, monkeypatch, has_container_files):
    monkeypatch.setattr(image, "has_container_files", lambda _: has_container_files)
    assert image.main(["prune", "--all", f"--image-dir={tmp_path}/images"]) == 0
    assert kept_file.read_text() == "rows"
