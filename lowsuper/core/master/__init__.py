"""The state machine of the master: startup, dependency order, reload and shutdown.

`step` is a pure function that accepts any event in any state, like that of `core.daemon`. It is
defined in `phases`. `states` defines the state, `dependencies` orders starts and stops, and
`requests` handles commands for individual daemons.
"""

from __future__ import annotations

from lowsuper.core.master.order import find_missing, find_waiting, has_finished, is_idle, is_ready
from lowsuper.core.master.phases import NAMES, awaits_moves, has_told, step
from lowsuper.core.master.replacing import is_replacing
from lowsuper.core.master.states import BOOTING, ENDED, RELOADING, RUNNING, STOPPING, Master

__all__ = [
    "BOOTING",
    "ENDED",
    "NAMES",
    "RELOADING",
    "RUNNING",
    "STOPPING",
    "Master",
    "awaits_moves",
    "find_missing",
    "find_waiting",
    "has_finished",
    "has_told",
    "is_idle",
    "is_ready",
    "is_replacing",
    "step",
]
