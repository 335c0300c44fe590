"""The exit status of `exit-when-done` after a shutdown that has not waited for the tasks.

A stop erases the result from a daemon's state, so the master keeps `unfinished_tasks`.
"""

from __future__ import annotations

from lowsuper.core.base.signals import SIGTERM
from lowsuper.core.daemon import Down, Finished, Starting, Stopping
from lowsuper.core.daemon.states import DOWN, FAILED
from lowsuper.core.events import Exited
from lowsuper.core.master.conditions import is_inactive
from lowsuper.core.master.pending import select_autostart
from lowsuper.core.master.states import STOP
from lowsuper.core.spec.model import ON_DEMAND, has_succeeded, is_connector, is_scheduled
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.events import DaemonEvent
lazy from lowsuper.core.master import selection
lazy from lowsuper.core.master.states import Daemons, MasterState
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec

EXIT_INTERRUPTED = 128 + SIGTERM


def record_step(
    state: MasterState, daemon: DaemonSpec, before: State, event: DaemonEvent, after: State
) -> MasterState:
    """Record that a daemon has begun or completed its work."""
    if type(after) is Starting:
        return state.replace(unfinished_tasks=state.unfinished_tasks | {daemon.name})
    has_completed = type(after) is Finished and after.outcome != FAILED
    # In a container, a task decides as it would if it were the container's main process.
    is_excused = state.smart_fate == STOP and _stops_successfully(daemon, before, event)
    if has_completed or is_excused:
        return state.replace(unfinished_tasks=state.unfinished_tasks - {daemon.name})
    return state


def record_shutdown(spec: MasterSpec, state: MasterState, daemons: Daemons) -> MasterState:
    """Add the daemons that a shutdown is about to interrupt, or to keep from starting."""
    names = set(state.order.waiting)
    names.update(name for name, each in daemons.items() if not is_inactive(each))
    for daemon in select_autostart(state, spec.daemons):
        has_run = daemons.get(daemon.name, Down()) != Down()
        if not (has_run or selection.is_left_out(spec, state, daemon.name)):
            names.add(daemon.name)
    return state.replace(unfinished_tasks=state.unfinished_tasks.union(names))


def find_exit_code(spec: MasterSpec, state: MasterState) -> int:
    """Return the exit code of a master whose daemons have stopped."""
    if state.code or not (spec.exit_when_done and state.stop_requested):
        return state.code
    unfinished = [each for each in spec.daemons if each.name in state.unfinished_tasks]
    return EXIT_INTERRUPTED if any(map(_is_task, unfinished)) else 0


def _is_task(daemon: DaemonSpec) -> bool:
    """Return whether a daemon is meant to finish, as opposed to running until it is stopped."""
    if is_scheduled(daemon) or is_connector(daemon) or daemon.start == ON_DEMAND:
        return False
    return daemon.kind == "oneshot" or daemon.restart != "always" or bool(daemon.no_restart_codes)


def _stops_successfully(daemon: DaemonSpec, before: State, event: DaemonEvent) -> bool:
    is_stopped = type(before) is Stopping and before.then == DOWN
    return is_stopped and type(event) is Exited and has_succeeded(daemon, event.status)
