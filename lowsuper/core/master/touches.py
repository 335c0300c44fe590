"""Debouncing of watched files, so that one deployment causes one restart.

The master acts only after no file has changed for `touch_settle`. uWSGI polls files once per
second, which has a similar effect.
"""

from __future__ import annotations

from lowsuper.core.events import ReloadTouched
from lowsuper.core.master import requests, throttle
from lowsuper.core.units import SECOND

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.events import Touched
    from lowsuper.core.master.states import Actions, Daemons, Master, Result
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.units import Ns

LONGEST = 10 * SECOND
"""The longest delay for files that keep changing, unless `touch_settle` is longer."""


def note(
    spec: MasterSpec, state: Master, event: ReloadTouched | Touched, now: Ns
) -> tuple[Master, Actions]:
    """Record a file change and extend the debounce deadline."""
    first = state.stirred if state.reloads or state.changed else now
    if isinstance(event, ReloadTouched):
        state = state.replace(reloads=state.reloads or event.path)
    elif event.path not in state.changed:
        state = state.replace(changed=(*state.changed, event.path))
    settle = spec.touch_settle
    calm = min(now + settle, first + max(settle, LONGEST))
    return throttle.set_timer(state.replace(stirred=first, calm=calm), now, max(calm, now))


def restart(spec: MasterSpec, state: Master, daemons: Daemons) -> Result:
    """Restart the running daemons whose watched files have changed.

    Plain daemons are skipped if a touch-reload is pending, because it restarts them anyway.
    """
    wanted = [each for each in spec.daemons if not (state.reloads and each.pidfile is None)]
    actions: Actions = ()
    for path in state.changed:
        names = tuple(each.name for each in wanted if path in each.touch)
        wanted = [each for each in wanted if each.name not in names]
        state, more = requests.ask(spec, state, "try-restart", names, daemons, why=f"touch {path}")
        actions = (*actions, *more)
    return state.replace(changed=(), reloads=""), actions
