"""An error while renewing one daemon's legion deadline does not affect the other daemons."""

from __future__ import annotations

from errno import EACCES, EMFILE
from unittest.mock import Mock

import pytest

from lowsuper.master.daemons.signaller import RunSignaller


@pytest.mark.parametrize(("errno", "stopped"), [(EMFILE, []), (EACCES, ["first"])])
def test_remaining_deadlines_are_renewed(errno, stopped):
    first, second, post = Mock(over=False, is_adopted=False), Mock(over=False), Mock()
    first.fence.side_effect = OSError(errno, "open")
    table = Mock(current={"first": first, "second": second})
    RunSignaller(Mock(post_daemon=post), table).fence(lambda _name: True, 5)
    second.fence.assert_called_once_with(5)
    assert [call.args[0] for call in post.call_args_list] == stopped
