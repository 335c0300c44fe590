"""The hooks of an agent that resumes the vote of its predecessor."""

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.legion.udp.election import step
from lowsuper.legion.udp.packet import Packet
from lowsuper.legion.udp.states import (
    ElectionConfig,
    ElectionStarted,
    MasterPrepared,
    Member,
    NodeState,
    PacketReceived,
    SavedPromises,
    TriggerHooks,
)

NOW, WALL = 100 * SECOND, 1_700_000_000
LORD = "1" * 36
CONFIG = ElectionConfig("l", 1, "a", 5, "2" * 36, 2, SECOND, 5 * SECOND, 60, SECOND)
PROMISES = SavedPromises(NOW, chosen=Member(7, "b", LORD, NOW, WALL - 1, vote=(7, LORD)))


@pytest.mark.parametrize("is_preparing", [False, True])
def test_lord_joins_once_and_with_its_scroll(is_preparing):
    events = [ElectionStarted(PROMISES, is_preparing)]
    events += [MasterPrepared()] if is_preparing else []
    events += [PacketReceived(Packet("l", 7, WALL + x, "b", 6, LORD, scroll="db")) for x in (0, 1)]
    node = NodeState()
    hooks = []
    for event in events:
        node, actions = step(CONFIG, node, event, NOW, WALL)
        hooks += [each for each in actions if isinstance(each, TriggerHooks)]
    assert [each.member.scroll for each in hooks if each.event == "node-joined"] == ["db"]
