"""Rules for which daemons get a pre-forked spare process to speed up a restart.

A spare costs a process and about 30 kB. By default, only daemons that have already restarted or
have dependents get one, up to `MAX_SPARES` in total. See `process.spare`.
"""

from __future__ import annotations

from lowsuper.core.daemon.states import DOWN, RELOADED, Down, Finished, Stopping
from lowsuper.core.spec.backoff import QUICK_EXIT, restart_delay
from lowsuper.core.spec.model import STDIN_PIPE, is_scheduled
from lowsuper.core.spec.replicas import replica_set_of
lazy from lowsuper.core.base.units import RunId
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec

# After a restart from a spare, ps(1) shows the time at which the spare was started.
MAX_SPARES = 50


def find_dependencies(spec: MasterSpec) -> frozenset[str]:
    """Return the daemons that appear in the `requires` or `wants` of any daemon."""
    nodes = frozenset(name for daemon in spec.daemons for name in (*daemon.requires, *daemon.wants))
    return nodes.union(each.name for each in spec.daemons if replica_set_of(each) in nodes)


def wants_spare(spec: DaemonSpec, run: RunId, *, has_dependents: bool, spare_count: int) -> bool:
    """Return whether to prepare a spare process for a daemon's next run.

    Args:
        run: The id of the next run.
        spare_count: The number of daemons that already have a spare.
    """
    if spec.quick_restart is None and (
        spare_count >= MAX_SPARES or not (run > 2 or has_dependents)
    ):
        return False
    return spec.quick_restart is not False and supports_spare(spec)


def supports_spare(spec: DaemonSpec) -> bool:
    """Return whether a daemon restarts without delay and needs no per-run resources.

    Per-run resources are a legion deadline, credentials and pipes. Listening sockets are
    also excluded: the spare would keep them open after the daemon has stopped.
    """
    restarts = spec.restart != "never" and not spec.control and spec.kind != "oneshot"
    has_run_resources = spec.legion or spec.credentials or spec.listen or spec.stdin == STDIN_PIPE
    shares_tmp = spec.private_tmp and spec.post_stop
    has_ready_pipe = spec.ready is not None and spec.ready.kind in ("fd", "log")
    is_plain = spec.pidfile is None and not spec.ns_pid and not is_scheduled(spec)
    return bool(
        restarts
        and is_plain
        and not (has_run_resources or shares_tmp)
        and not has_ready_pipe
        and not restart_delay(spec, 1, QUICK_EXIT + 1)
    )


def stays_active(state: State) -> bool:
    """Return whether a daemon is active and is not being stopped permanently or reloaded."""
    if isinstance(state, Stopping):
        return state.then not in (DOWN, RELOADED)
    return not isinstance(state, Down | Finished)
