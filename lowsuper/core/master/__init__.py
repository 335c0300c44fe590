"""The state machine of the master: startup, dependency order, reload and shutdown.

`step` is a pure function that accepts any event in any state, like that of `core.daemon`. It is
defined in `phases`. `states` defines the state, and `pending` tells what it holds for one daemon.
`tasks` performs the steps of a startup, reload or shutdown. `start_order` and `stop_order` follow
the dependencies, and `requests` handles commands for individual daemons. `reloading` restarts them
all, and the package `deploy` only those that have changed. `decode`, `hooks` and `throttle` also
serve a jail's supervisor.
"""

from __future__ import annotations

from lowsuper.core.master.conditions import has_finished, is_inactive, is_ready
from lowsuper.core.master.pending import find_pending, find_waiting
from lowsuper.core.master.phases import awaits_state_changes, has_dispatch, step
from lowsuper.core.master.reconfigure import is_replacing, may_revert, only_awaits_readiness
from lowsuper.core.master.states import BOOTING, ENDED, RELOADING, RUNNING, STOPPING, MasterState

__all__ = [
    "BOOTING",
    "ENDED",
    "RELOADING",
    "RUNNING",
    "STOPPING",
    "MasterState",
    "awaits_state_changes",
    "find_pending",
    "find_waiting",
    "has_dispatch",
    "has_finished",
    "is_inactive",
    "is_ready",
    "is_replacing",
    "may_revert",
    "only_awaits_readiness",
    "step",
]
