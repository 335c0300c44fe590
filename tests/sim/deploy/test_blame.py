"""A failed `apply` names the daemon that has failed, and never one that the failure has stopped."""

from __future__ import annotations

import pytest

from tests.sim.clients import Operator

SHARED = "app: overlap=true release=/r1; worker: release=/r1"
NEXT = "app: release=/r2; worker: release=/r2"


@pytest.mark.parametrize(
    ("file", "edit", "culprit"),
    [
        (SHARED, f"{NEXT} --crash=1", "worker"),
        (f"{SHARED} auto_revert=false", f"{NEXT} --crash=3", "worker"),  # it has no trial
        (SHARED, f"{NEXT}; zoo: release=/r2 --crash=3", "zoo"),
        ("web: replicas=3", "web: v2 --crash=7", "web-1"),  # during the trial of web-2
    ],
)
def test_verdict_names_the_culprit(file, edit, culprit):
    operator = Operator()
    operator.play(f"boot {file}")
    operator.play(f"apply {edit}")
    assert [each.name for each in operator.requests] == [culprit]
