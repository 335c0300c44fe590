"""Enabling controllers in a cgroup that an exiting process still occupies."""

from __future__ import annotations

import itertools
from errno import EBUSY
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from lowsuper.cgroup import limits
from lowsuper.core.base.errors import KernelError

BUSY = KernelError("write", EBUSY, "+memory")


@pytest.fixture
def enable(monkeypatch, tmp_path):
    """Return a function that takes the outcomes of the writes, and returns how many were made."""
    (tmp_path / "cgroup.controllers").write_text("memory")
    (tmp_path / limits.SUBTREE).touch()

    def run(outcomes):
        monkeypatch.setattr(limits, "_add_controllers", write := Mock(side_effect=outcomes))
        limits._enable_in_parent(SimpleNamespace(parent=str(tmp_path), parent_fd=-1), {"memory"})
        return write.call_count

    return run


def test_controller_is_enabled_once_the_process_is_gone(enable, monkeypatch):
    monkeypatch.setattr(limits, "EXIT_WAIT", 60)
    assert enable([BUSY, BUSY, None]) == 3


def test_cgroup_that_stays_busy_is_an_error(enable):
    with pytest.raises(KernelError) as raised:
        enable(itertools.repeat(BUSY))
    assert raised.value.errno == EBUSY
