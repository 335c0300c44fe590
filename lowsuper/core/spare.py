"""For which daemons the next process is prepared while theirs runs: see `process.spare`.

One costs some 30 kB and a process, so by default only those have one that were started before, or
that others wait for, and no more than `MOST`.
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
    """Return the daemons that others need to be ready."""
    return frozenset(name for daemon in spec.daemons for name in (*daemon.requires, *daemon.wants))


def wants_spare(spec: DaemonSpec, run: RunId, *, is_awaited: bool, others: int) -> bool:
    """Return whether the process after this one is to be prepared.

    Args:
        spec: the daemon.
        run: the next one.
        is_awaited: others need it.
        others: how many daemons have one.
    """
    if spec.quick_restart is None and (others >= MOST or not (run > 2 or is_awaited)):
        return False
    return spec.quick_restart is not False and can_be_prepared(spec)


def can_be_prepared(spec: DaemonSpec) -> bool:
    """Return whether a start can follow the end at once, and needs nothing that is made for it.

    What is made for one start is a deadline, credentials, a pipe for its readiness. A listening
    socket would be open twice: nobody could close it for good by ending the daemon.
    """
    follows = spec.restart != "never" and not spec.control and spec.kind != "oneshot"
    has_own = spec.legion or spec.credentials or spec.listen
    tells = spec.ready is not None and spec.ready.kind in ("fd", "log")
    is_plain = spec.pidfile is None and not spec.ns_pid and not is_timed(spec)
    return bool(
        follows and is_plain and not has_own and not tells and not choose_pause(spec, 1, QUICK + 1)
    )


def is_to_run(state: State) -> bool:
    """Return whether a daemon runs, or will as soon as what there is of it has ended."""
    if isinstance(state, Stopping):
        return state.then not in (DOWN, RELOADED)
    return not isinstance(state, Down | Over)
