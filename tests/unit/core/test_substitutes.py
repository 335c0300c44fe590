"""Only a new dependency that evidently needs the port of a removed one waits for it."""

from __future__ import annotations

import pytest

from lowsuper.core.reload.substitutes import find_substitutes
from lowsuper.core.spec.model import MasterSpec
from lowsuper.core.spec.values import ProbeSpec
from tests.unit.core.test_succession import PORT, daemon

OLD, NEW = daemon("a", "a :80"), daemon("b", "b --port=80")
NOTIFY = ProbeSpec("notify")


@pytest.mark.parametrize(
    ("old", "new", "requires", "waits"),
    [
        (OLD, NEW, ("b",), True),
        (OLD, NEW, (), False),
        (OLD, daemon("b", "b :81"), ("b",), False),
        (OLD, NEW.replace(kind="oneshot"), ("b",), False),
        (OLD.replace(listen=PORT), NEW, ("b",), False),
        (OLD.replace(overlap=True), NEW, ("b",), False),
        (daemon("a", ready=NOTIFY), daemon("b", ready=NOTIFY), ("b",), False),
    ],
)
def test_substitute_needs_evidence(old, new, requires, waits):
    started = {"a": old, "web": daemon("web", requires=("a",))}
    after = MasterSpec("m", daemons=(new, daemon("web", requires=requires)))
    assert find_substitutes(started, after) == (((("a",), ("b",)),) if waits else ())
