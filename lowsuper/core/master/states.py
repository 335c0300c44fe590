"""The state of the master, its phases and its tasks."""

from __future__ import annotations

from lowsuper.core.hook import Hook
from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from lowsuper.core.daemon import State
    from lowsuper.core.events import MasterAction
    from lowsuper.core.succession import Successions
    from lowsuper.core.units import Ns

    Daemons = Mapping[str, State]
    Actions = tuple[MasterAction, ...]
    Names = tuple[str, ...]

BOOTING, RUNNING, RELOADING, STOPPING, ENDED = (
    "booting",
    "running",
    "reloading",
    "stopping",
    "ended",
)

# The entries of `MasterState.tasks` other than hooks.
PIDFILES, DROP, PIDFILES2, START, DRAIN, STARTED, FINISH = (
    "pidfiles",
    "drop",
    "pidfiles2",
    "start",
    "drain",
    "started",
    "finish",
)

STOP, RELOAD, HALT = "stop", "reload", "halt"
"""Stop modes: for a shutdown, for a reload, or at a request to stop this daemon."""


class Master(Record):
    """The state of the master state machine."""

    wire_name = "Master"

    phase: str = BOOTING
    todo: tuple[str | Hook, ...] = ()
    hook: Hook | None = None  # the running hook
    touched: tuple[Hook, ...] = ()  # run when no task is pending
    alive: int = 0  # daemons that were sent Start and are not down yet
    waiting: tuple[str, ...] = ()  # daemons whose start is waiting for other daemons
    unsettled: int = 0  # daemons whose first start attempt has no outcome yet
    since: Ns = 0  # when the phase began
    booted: bool = False  # startup has completed and was announced
    dropped: bool = False  # the master has dropped its privileges permanently
    loading: bool = False  # the configuration is being read for a reload or apply
    brutal: bool = False  # the current reload kills daemons without a graceful stop
    parting: tuple[Hook, ...] = ()  # atexit hooks of the configuration being replaced
    again: bool = False  # a reload was requested and had to be deferred
    again_brutal: bool = False  # the deferred reload is a forced one
    asked: bool = False  # False if the master initiated the shutdown itself
    impatient: bool = False  # a second shutdown request has arrived
    code: int = 0  # the master's exit code
    held: tuple[str, ...] = ()  # stopped by an operator, until explicitly started
    returning: tuple[str, ...] = ()  # daemons to start again as soon as they are down
    successions: Successions = ()  # see `core.reload.succession`
    # triggered daemons, to be started after the current startup or reload
    due: tuple[str, ...] = ()
    begun: tuple[str, ...] = ()  # pending starts that startup and reload do not wait for
    aside: tuple[tuple[str, str], ...] = ()  # (daemon, alias); see `overlap`
    # manual, on-demand and scheduled daemons that a reload is stopping
    cut_short: tuple[str, ...] = ()
    repeated: tuple[str, ...] = ()  # daemons whose current run repeats one that a reload stopped
    survivors: tuple[str, ...] = ()  # processes that the last reload left running
    lordships: tuple[str, ...] = ()  # legions of which this node is the lord
    applies: bool = False  # an apply was requested and had to be deferred
    # Rate limits, by action: see `throttle`.
    buckets: tuple[tuple[str, Ns], ...] = ()  # when a full burst is allowed again
    delayed: tuple[tuple[str, Ns], ...] = ()  # when a delayed action may run
    # Changes to watched files, collected until the files stop changing.
    changed: tuple[str, ...] = ()  # files in the `touch` lists of daemons
    reloads: str = ""  # a changed touch-reload file, or ""
    stirred: Ns = 0  # when the first file changed
    calm: Ns = 0  # when to act, unless another file changes first
    # Dependency ordering.
    resting: tuple[str, ...] = ()  # daemons that restart once their dependencies are ready
    coming: tuple[str, ...] = ()  # sent Start; the first attempt has no outcome yet
    ending: tuple[tuple[str, str], ...] = ()  # (daemon, stop mode); dependents must stop first
    leaving: tuple[str, ...] = ()  # sent a stop event, and not down yet
    blocked: tuple[str, ...] = ()  # waiting daemons with an unavailable required dependency


if TYPE_CHECKING:
    Result = tuple[Master, Actions]
