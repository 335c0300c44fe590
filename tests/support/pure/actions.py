"""Select from the actions that a state machine returns."""

from __future__ import annotations

from lowsuper.core import events
from lowsuper.core.events import Log


def notes(actions):
    return [action.event for action in actions if isinstance(action, Log)]


def acts(actions):
    """Return the actions other than log messages."""
    return [action for action in actions if not isinstance(action, Log)]


def logged(actions, kind):
    messages = (each.event for each in actions if isinstance(each, events.Log))
    return [each for each in messages if isinstance(each, kind)]
