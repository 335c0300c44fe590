"""When a master may become another program, and whether it ever can. Pure.

What lives in descriptors and in states goes over as it is. What is half done does not: it is over
in a moment, so the master waits for that.
"""

from __future__ import annotations

from lowsuper.core.daemon import Awaiting, Broken, Looking, Starting, Stopping, Up
from lowsuper.core.daemon.common import ONESHOT
from lowsuper.core.events import Absent, Emptied, Exited, Found
from lowsuper.core.master import RUNNING
from lowsuper.core.master.states import STARTED
from lowsuper.core.record import Record
from lowsuper.core.units import format_duration

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

    from lowsuper.core.daemon import State
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.handover import SavedState
    from lowsuper.core.master import Master
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.units import Ns


class Snapshot(Record):
    """A saved state with its records decoded."""

    saved: SavedState
    spec: MasterSpec
    master: Master
    daemons: tuple[tuple[DaemonSpec, State], ...]
    users: tuple[tuple[Any, ...], ...]  # see `linux.passwd`
    taken: Ns  # CLOCK_MONOTONIC


def find_bar(spec: MasterSpec, *, has_cgroups: bool) -> str:
    """Return why a master with this configuration stays the program that it is; "": it need not.

    Args:
        spec: the configuration.
        has_cgroups: its daemons have cgroups of their own.
    """
    for daemon in spec.daemons:
        if daemon.legion is None or daemon.pidfile is None:
            continue
        if daemon.ns_pid or spec.kill_domain == "shim" or not has_cgroups:
            # Only who has started it can give it another lease.
            return f"{daemon.name} is a smart daemon of a legion without a cgroup of its own"
    return ""


def find_risk(took: Ns, watchdog: Ns) -> str:
    """Return why a machine must not get a master that begins so slowly; "": it may.

    Args:
        took: how long its trial took.
        watchdog: after how long without a word of the master the machine is reset; 0: never.
    """
    if took < watchdog // 2 or not watchdog:
        return ""
    return (
        f"the new program took {format_duration(took)} to begin, and the watchdog of the machine "
        f"waits {format_duration(watchdog)} at most: reboot"
    )


def find_unfinished(
    master: Master, specs: Mapping[str, DaemonSpec], states: Mapping[str, State]
) -> str:
    """Return what has to come to its end first, in words; "": nothing."""
    # A start or reload that only waits for daemons to become ready may never finish.
    is_idle = master.todo == (STARTED,) or (master.phase == RUNNING and not master.todo)
    if not is_idle or master.hook is not None or master.loading:
        return "the master is starting, reloading or running a hook"
    for name, state in states.items():
        if _is_unfinished(specs[name], state):
            return f"{name} is being started, or ends"
    return ""


def _is_unfinished(spec: DaemonSpec, state: State) -> bool:
    match state:
        case Starting() | Broken() | Stopping():
            return spec.pidfile is not None
        case Looking(held=held):
            return not held  # else another master has its pidfile, perhaps for ever
        case _:
            return False


def needs_probe(spec: DaemonSpec, state: State) -> bool:
    """Return whether a readiness probe was running for a daemon. A oneshot has none."""
    is_waiting = isinstance(state, Up) and not state.ready
    return is_waiting and spec.ready is not None and spec.kind != ONESHOT


def catch_up(
    state: Up | Awaiting | Looking, result: DaemonEvent, status: int | None, *, left: bool
) -> DaemonEvent:
    """Return the event that brings a smart daemon's state up to date after a re-exec.

    Args:
        state: the saved state.
        result: of looking for the daemon again.
        status: the wait status of the process in `state`, if it is known to have exited.
        left: whether its kill domain still has processes.
    """
    if isinstance(result, Found) or isinstance(state, Looking):
        return result
    # A failed lookup is no evidence of an exit: the daemon is looked for again, but not killed.
    left = left and isinstance(result, Absent)
    if isinstance(state, Up) or not state.gone:
        return Exited(state.run, status, left)
    return result if left else Emptied(state.run)
