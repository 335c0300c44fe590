"""A term does not end in the middle of an event that a time slice has interrupted."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.legion import master, messages
from tests.sim.world import config


@pytest.fixture
def lord(monkeypatch):
    """Return a lord whose daemon is about to start, with its owner and its agent."""
    agent = MagicMock(is_running=False)
    monkeypatch.setattr(master, "AgentProcess", MagicMock(return_value=agent))
    monkeypatch.setattr(master.LegionManager, "_update_terms", MagicMock())
    owner = MagicMock()
    owner.is_busy.return_value = False
    manager = master.LegionManager(MagicMock(), owner)
    legion = MagicMock()
    legion.name = "l"
    manager.configure(config().replace(legions=(legion,)))
    manager._on_message(messages.Lease("l", master.now_boot() + 600 * SECOND))

    def start_daemon():
        owner.is_busy.return_value = True

    owner.finish_event.side_effect = start_daemon
    return manager, owner, agent


def test_agent_learns_of_a_start_that_its_resignation_has_overtaken(lord):
    manager, _, agent = lord
    manager._on_message(messages.Resign("l", master.now_boot() + 600 * SECOND, "a better node"))
    assert agent.send.call_args.args[0].busy


def test_renewal_does_not_wait_for_the_starts(lord):
    manager, owner, _ = lord
    manager._on_message(messages.Lease("l", master.now_boot() + 700 * SECOND))
    assert not owner.is_busy("l")


def test_remaining_starts_get_the_deadline_of_the_resignation(lord):
    manager, owner, _ = lord
    deadlines = []

    def start_daemon():
        deadlines.extend((manager.lease_expiry("l"), owner.fence.call_args.args[1]))

    owner.finish_event.side_effect = start_daemon
    now = master.now_boot()
    manager._on_message(messages.Resign("l", now, "another node has the lord key"))
    assert deadlines == [now, now]
