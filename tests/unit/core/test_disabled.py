"""The record that `disable` and `enable` keep."""

from __future__ import annotations

import pytest

from lowsuper.core.master import disabled
from tests.support.pure.config_world import load_text

SPEC = load_text("[daemon:db]\ncmd = db\nreplicas = 2\n[daemon:web]\ncmd = web\nrequires = db\n")


@pytest.mark.parametrize(
    ("typed", "record"), [(["db"], ("db",)), (["db-1", "db-2"], ("db-1", "db-2"))]
)
def test_name_of_a_set_also_disables_its_future_replicas(typed, record):
    assert disabled.add(SPEC, (), {"db-1", "db-2"}, typed) == record


@pytest.mark.parametrize(
    ("before", "typed", "selected", "after"),
    [
        ("db", "db-1", "db-1", "db-2"),
        ("db-1 db-7 db-old gone-1", "db", "db-1 db-2", "db-old gone-1"),
        ("gone gone-1 other", "gone*", "", "other"),
        ("db", "d?", "", "db"),
    ],
)
def test_enable_also_covers_names_that_are_not_configured(before, typed, selected, after):
    record = disabled.remove(SPEC, before.split(), frozenset(selected.split()), (typed,))
    assert record == tuple(after.split())


def test_dependent_is_blocked_only_if_all_replicas_are_disabled():
    assert "web" not in disabled.find_blocked(SPEC, ("db-1",))
    assert "web" in disabled.find_blocked(SPEC, ("db",))
