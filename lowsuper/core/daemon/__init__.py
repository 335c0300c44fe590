"""The state machine of a single daemon.

`step` is a pure function that maps a specification, a state, an event and the current time to a new
state and actions. It accepts any event in any state. `states` defines the states. `event_table`
passes each event to `plain`, `smart` or `lifecycle`, which share the code in `transitions`.
"""

from __future__ import annotations

from lowsuper.core.daemon.event_table import step
from lowsuper.core.daemon.states import (
    STATES,
    AwaitingPidfile,
    Backoff,
    CheckingPidfile,
    Down,
    Finished,
    SpawnAborted,
    Starting,
    State,
    Stopping,
    Up,
)

__all__ = [
    "STATES",
    "AwaitingPidfile",
    "Backoff",
    "CheckingPidfile",
    "Down",
    "Finished",
    "SpawnAborted",
    "Starting",
    "State",
    "Stopping",
    "Up",
    "step",
]
