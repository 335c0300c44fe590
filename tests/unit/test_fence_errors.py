"""An error while renewing one daemon's legion deadline does not affect the other daemons."""

from __future__ import annotations

from errno import EACCES, EMFILE
from unittest.mock import Mock

import pytest

from lowsuper.master.daemons import Runs


@pytest.mark.parametrize(("errno", "stopped"), [(EMFILE, []), (EACCES, ["first"])])
def test_remaining_deadlines_are_renewed(errno, stopped):
    first, second, owner = Mock(over=False), Mock(over=False), Mock()
    first.fence.side_effect = OSError(errno, "open")
    owner.legion_of.return_value = "cluster"
    Runs.fence(Mock(_lives={"first": first, "second": second}, _owner=owner), "cluster", 5)
    second.fence.assert_called_once_with(5)
    assert [call.args[0] for call in owner.post_daemon.call_args_list] == stopped
