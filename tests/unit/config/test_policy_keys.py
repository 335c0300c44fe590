"""The state machines and the table of keys agree on which changes need a restart."""

from lowsuper.config.daemon.keys import KEYS
from lowsuper.core.spec.model import POLICY_FIELDS


def test_policy_fields_are_those_of_the_rows_that_need_no_restart():
    assert {each.field for each in KEYS if not each.needs_restart} == {*POLICY_FIELDS}
