"""Debouncing of watched files, so that one deployment causes one restart.

The master acts only after no file has changed for `touch_settle`. uWSGI polls files once per
second, which has a similar effect.
"""

from __future__ import annotations

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import ReloadFileTouched
from lowsuper.core.master import requests, throttle

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.base.units import Ns
    from lowsuper.core.events import DaemonFileTouched
    from lowsuper.core.master.states import Actions, Daemons, MasterState, Result
    from lowsuper.core.spec.model import MasterSpec

MAX_DEBOUNCE = 10 * SECOND
"""The longest delay for files that keep changing, unless `touch_settle` is longer."""


def record_change(
    spec: MasterSpec, state: MasterState, event: ReloadFileTouched | DaemonFileTouched, now: Ns
) -> tuple[MasterState, Actions]:
    """Record a file change and extend the debounce deadline."""
    first_change_at = state.first_change_at if state.reload_file or state.changed_files else now
    if isinstance(event, ReloadFileTouched):
        state = state.replace(reload_file=state.reload_file or event.path)
    elif event.path not in state.changed_files:
        state = state.replace(changed_files=(*state.changed_files, event.path))
    settle = spec.touch_settle
    deadline = min(now + settle, first_change_at + max(settle, MAX_DEBOUNCE))
    return throttle.set_timer(
        state.replace(first_change_at=first_change_at, debounce_deadline=deadline),
        now,
        max(deadline, now),
    )


def restart(spec: MasterSpec, state: MasterState, daemons: Daemons) -> Result:
    """Restart the running daemons whose watched files have changed.

    Plain daemons are skipped if a touch-reload is pending, because it restarts them anyway.
    """
    candidates = [each for each in spec.daemons if not (state.reload_file and each.pidfile is None)]
    actions: Actions = ()
    for path in state.changed_files:
        names = tuple(each.name for each in candidates if path in each.touch)
        candidates = [each for each in candidates if each.name not in names]
        state, more = requests.handle_command(
            spec, state, "try-restart", names, daemons, reason=f"touch {path}"
        )
        actions = (*actions, *more)
    return state.replace(changed_files=(), reload_file=""), actions
