"""Follows a stalled start until its alert is due; see `core.daemon.commands.is_stuck_alert_due`.

That takes 60 seconds, or 10 if a soft mount has timed out. `on-failure` then runs, if necessary in
/. `on_failure` is skipped if the daemon's directory, root, mounts, envfiles or credentials are on
the share.
"""

from __future__ import annotations

from collections.abc import Callable

from lowsuper.core.daemon import Starting, commands
from lowsuper.linux.paths.safepath import absolute_path
from lowsuper.linux.shares import REVIEW_INTERVAL
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.linux import blocking
lazy from lowsuper.master.context import MasterContext

TIMER = "stuck start"


def follow(context: MasterContext, name: str, on_due: Callable[[DaemonSpec], None]) -> None:
    """Call `on_due` once, unless the daemon's present wait ends first."""
    loop = context.loop
    supervisor = context.supervisor
    first = supervisor.states.get(name)
    if not isinstance(first, Starting):
        return

    def review() -> None:
        state = supervisor.states.get(name)
        # After a wait for a share, the same run starts again with a new time.
        if not isinstance(state, Starting) or (state.run, state.since) != (first.run, first.since):
            return
        has_timed_out = blocking.get_shares(loop).has_timed_out(context.shares_in_use.get(name, ()))
        if commands.is_stuck_alert_due(loop.now() - state.since, has_timed_out=has_timed_out):
            on_due(supervisor.specs[name])
        else:
            loop.set_timer((TIMER, name), loop.now() + REVIEW_INTERVAL, review)

    loop.set_timer((TIMER, name), loop.now(), review)


def has_unavailable_path(context: MasterContext, spec: DaemonSpec) -> bool:
    """Return whether a daemon's `on_failure` needs a share that is silent or has been detached."""
    directory = context.exec_context.directory.path
    paths = [absolute_path(each, directory) for each in commands.list_alert_paths(spec)]
    shares = context.shares_in_use.get(spec.name, ())
    is_detached = blocking.get_shares(context.loop).find_vacant(shares, paths)
    return bool(is_detached) or blocking.would_block(context.loop, paths)
