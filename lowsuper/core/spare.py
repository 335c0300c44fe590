"""Rules for which daemons get a pre-forked spare process to speed up a restart.

A spare costs a process and about 30 kB. By default, only daemons that have already restarted or
have dependents get one, up to `MAX_SPARES` in total. See `process.spare`.
"""

from __future__ import annotations

from lowsuper.core.backoff import QUICK, choose_pause
from lowsuper.core.daemon.states import DOWN, RELOADED, Down, Over, Stopping
from lowsuper.core.model import is_timed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.daemon import State
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.units import RunId

MOST = 50


def find_awaited(spec: MasterSpec) -> frozenset[str]:
    """Return the daemons that appear in the `requires` or `wants` of any daemon."""
    return frozenset(name for daemon in spec.daemons for name in (*daemon.requires, *daemon.wants))


def wants_spare(spec: DaemonSpec, run: RunId, *, is_awaited: bool, others: int) -> bool:
    """Return whether to prepare a spare process for a daemon's next run.

    Args:
        run: The id of the next run.
        spare_count: The number of daemons that already have a spare.
    """
    if spec.quick_restart is None and (others >= MOST or not (run > 2 or is_awaited)):
        return False
    return spec.quick_restart is not False and can_be_prepared(spec)


def can_be_prepared(spec: DaemonSpec) -> bool:
    """Return whether a daemon restarts without delay and needs no per-run resources.

    Per-run resources are a legion deadline, credentials and a readiness pipe. Listening sockets are
    also excluded: the spare would keep them open after the daemon has stopped.
    """
    follows = spec.restart != "never" and not spec.control and spec.kind != "oneshot"
    has_own = spec.legion or spec.credentials or spec.listen
    tells = spec.ready is not None and spec.ready.kind in ("fd", "log")
    is_plain = spec.pidfile is None and not spec.ns_pid and not is_timed(spec)
    return bool(
        follows and is_plain and not has_own and not tells and not choose_pause(spec, 1, QUICK + 1)
    )


def is_to_run(state: State) -> bool:
    """Return whether a daemon is active and is not being stopped permanently or reloaded."""
    if isinstance(state, Stopping):
        return state.then not in (DOWN, RELOADED)
    return not isinstance(state, Down | Over)
