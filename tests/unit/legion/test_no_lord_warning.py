"""Periodic logging of the reason why no lord is elected."""

from __future__ import annotations

from lowsuper.core.base.units import SECOND
from lowsuper.legion.messages import LegionStatus
from lowsuper.legion.no_lord_warning import NoLordWarning


def view(note="an election is going on", *, lord="", state="follower"):
    return LegionStatus("l", state, lord, 0, 2, 0, (), note=note)


def test_reason_is_reported_after_a_delay_and_then_each_minute():
    absence = NoLordWarning(18 * SECOND, "no quorum", 0)
    warned_at = [now for now in range(200) if absence.check(view(), now * SECOND)]
    assert warned_at == [18, 78, 138, 198]
    assert absence.check(view(), 258 * SECOND).endswith("for 18 s: an election is going on")


def test_elected_lord_or_reported_reason_resets_the_timer():
    for shown in (view(lord="u"), view("no quorum: 1 node, 2 needed"), view(state="waiting")):
        absence = NoLordWarning(18 * SECOND, "no quorum", 0)
        assert not absence.check(shown, 100 * SECOND)
        assert not absence.check(view(), 117 * SECOND)
        assert absence.check(view(), 118 * SECOND)
