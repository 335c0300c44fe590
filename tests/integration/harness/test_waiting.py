"""The waits of the tests do not depend on where the line "ready" falls."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.report import log_events
from lowsuper.core.report.messages import format_log_event
from tests.support.events import PREFIX
from tests.support.masters import Master

READY = format_log_event(log_events.StartupCompleted(1, 0, SECOND))
LINES = ("web: started, pid 1", "web: the disk is full", "web: started, pid 2")


class Replay(Master):
    program = ("printf", f"{PREFIX}%s\\n")


@pytest.mark.parametrize("position", [1, 2, 3])
def test_only_the_first_start_is_consumed_by_the_wait_for_ready(tmp_path, position):
    master = Replay(*LINES[:position], READY, *LINES[position:], cwd=tmp_path)
    try:
        master.wait_ready()
        assert master.wait_line("web: (.*)")[1] == "the disk is full"
        assert master.wait_started("web") == 2
        with pytest.raises(AssertionError):
            master.wait_ready()
    finally:
        master.close()
