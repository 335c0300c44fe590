"""Makes the losses independent of the cgroups and capabilities of the host."""

from __future__ import annotations

import pytest

from lowsuper.cgroup import limits
from lowsuper.check import command
from lowsuper.check.privileges import Privileges
from lowsuper.convert import refusals
from lowsuper.core.base.capabilities import CAPABILITIES


@pytest.fixture(autouse=True)
def capable_host(monkeypatch):
    privileges = Privileges(0, frozenset(CAPABILITIES), -20, 0, {}, 1024)
    monkeypatch.setattr(limits, "explain_absent", lambda _: "")
    monkeypatch.setattr("lowsuper.linux.capabilities.find_unavailable", lambda _: [])
    monkeypatch.setattr(refusals, "read_privileges", lambda: privileges)
    monkeypatch.setattr(command, "read_privileges", lambda: privileges)
    return privileges
