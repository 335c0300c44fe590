"""The master machine: phases, order, reload, shutdown and the exit code.

`step` is total and pure, as that of `core.daemon` is: `phases` has it, `states` the state, `order`
which daemon starts and ends when, `requests` what people ask of single daemons.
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
