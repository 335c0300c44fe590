"""Every kind of daemon, in every state, meets every kind of change; see `change_table.py`."""

from __future__ import annotations

import pytest

from lowsuper.config.daemon.keys import KEYS
from tests.sim.deploy.change_table import KINDS, find_faults, list_key_rows, list_state_rows
from tests.sim.exploration.search import rare_collections

SETTINGS = [each for each in KEYS if each.field != "name"]  # a rename is one of the EDITS


@rare_collections()
def check(rows):
    faults = list(filter(None, map(find_faults, rows)))
    assert not faults, "\n\n".join((f"{len(faults)} of {len(rows)} rows fail", *faults[:5]))


@pytest.mark.parametrize("kind", KINDS)
def test_each_state_meets_each_edit(kind):
    check(list_state_rows(kind))


@pytest.mark.parametrize("key", SETTINGS, ids=lambda key: key.names[0])
def test_each_key_changes(key):
    check(list_key_rows(key))
