"""The table of which daemon states handle which events.

Every event type needs a row. `step` ignores an event in any state that its row does not list, and
also ignores events that belong to a different run.
"""

from __future__ import annotations

from lowsuper.core import events
from lowsuper.core.daemon.states import (
    Awaiting,
    Backoff,
    Broken,
    Down,
    Looking,
    Over,
    Starting,
    Stopping,
    Up,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.daemon.states import State
    from lowsuper.core.events import DaemonEvent

_THERE = (Starting, Broken, Awaiting, Up, Stopping)
"""The states in which the daemon may have processes."""

HEEDED: dict[type[DaemonEvent], tuple[type[State], ...]] = {
    # Commands.
    events.Start: (Down, Looking, Stopping, Backoff, Over),
    events.Stop: (Looking, *_THERE, Backoff, Over),
    events.Reload: (Looking, *_THERE, Backoff, Over),
    events.Kill: (Starting, Broken, Up, Stopping, Backoff, Over),
    events.Restart: (*_THERE, Backoff),
    events.Cleared: (Backoff,),
    events.Halt: (Looking, *_THERE, Backoff, Over),
    events.Expel: (Down, Over),
    events.Reset: (*_THERE, Backoff, Over),
    events.Deliver: (Awaiting, Up),
    # Readiness, health and timeouts.
    events.Ready: (Up,),
    events.Unready: (Up,),
    events.Checked: (Up,),
    events.Rechecked: (Up,),
    events.WatchdogMissed: (Up,),
    events.Timer: (Starting, Awaiting, Up, Stopping, Backoff),
    # Process events.
    events.ExecOk: (Starting, Stopping),
    events.SpawnFailed: (Starting, Stopping, Backoff),
    events.Exited: _THERE,
    events.Emptied: (Broken, Awaiting, Up, Stopping),
    # Pidfile events of smart daemons.
    events.PidfileTouched: (Awaiting, Up),
    events.Found: (Looking, Awaiting, Up),
    events.Absent: (Looking, Awaiting, Up),
    events.Unseen: (Looking, Awaiting, Up),
    events.NotNamed: (Awaiting, Up),
    events.HeldBy: (Looking,),
    events.Freed: (Looking,),
    events.Reaped: (Awaiting,),
}
