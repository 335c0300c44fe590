"""Debouncing of watched files, so that one deployment causes one restart.

The master acts only after no file has changed for `touch_settle`. uWSGI polls files once per
second, which has a similar effect.
"""

from __future__ import annotations

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Finished
from lowsuper.core.events import ReloadFileTouched
from lowsuper.core.master import requests, throttle
from lowsuper.core.spec.model import starts_with_master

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
    is_pending = state.reload_file or state.changed_files or state.changed_sources
    first_change_at = state.first_change_at if is_pending else now
    if isinstance(event, ReloadFileTouched):
        state = state.replace(reload_file=state.reload_file or event.path)
    elif event.watchers:
        sources = dict.fromkeys(event.watchers, event.path) | dict(state.changed_sources)
        state = state.replace(changed_sources=tuple(sources.items()))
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

    Plain daemons are skipped if a touch-reload is pending, because it restarts them anyway. `watch`
    also starts a daemon that has finished or failed, since the change may be the fix.
    """
    candidates = [each for each in spec.daemons if not (state.reload_file and each.pidfile is None)]
    sources = dict(state.changed_sources)
    by_reason: dict[str, list[str]] = {}
    finished = []
    for each in candidates:
        if each.name in sources:
            by_reason.setdefault(f"watch {sources[each.name]}", []).append(each.name)
            if isinstance(daemons.get(each.name), Finished) and starts_with_master(each):
                finished.append(each.name)
        elif touched := [path for path in state.changed_files if path in each.touch]:
            by_reason.setdefault(f"touch {touched[0]}", []).append(each.name)
    actions: Actions = ()
    for reason, names in by_reason.items():
        state, more = requests.handle_command(
            spec, state, "try-restart", tuple(names), daemons, reason=reason
        )
        actions = (*actions, *more)
    due = tuple(dict.fromkeys((*state.due, *finished)))
    return state.replace(changed_files=(), changed_sources=(), reload_file="", due=due), actions
