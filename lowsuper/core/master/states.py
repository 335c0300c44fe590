"""The state of the master, its phases and its tasks."""

from __future__ import annotations

from lowsuper.core.base.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Final, Literal

    from lowsuper.core.base.units import Ns, RunId
    from lowsuper.core.daemon import State
    from lowsuper.core.events import MasterAction
    from lowsuper.core.reload.succession import Successions
    from lowsuper.core.spec.hook import Hook

    Daemons = Mapping[str, State]
    Actions = tuple[MasterAction, ...]
    Names = tuple[str, ...]
    Phase = Literal["booting", "running", "reloading", "stopping", "ended"]
    Task = Literal["pidfiles", "drop", "pidfiles2", "start", "drain", "started", "finish"]

# The values of `MasterState.phase`.
BOOTING: Final = "booting"
RUNNING: Final = "running"
RELOADING: Final = "reloading"
STOPPING: Final = "stopping"
ENDED: Final = "ended"

# The entries of `MasterState.tasks` other than hooks.
PIDFILES: Final = "pidfiles"  # write the pidfiles that are due before privileges are dropped
DROP_PRIVILEGES: Final = "drop"
PIDFILES2: Final = "pidfiles2"  # write the remaining pidfiles
START: Final = "start"  # start the daemons
DRAIN: Final = "drain"  # wait until the daemons have stopped
STARTED: Final = "started"  # wait until every daemon has had its first start attempt
FINISH: Final = "finish"  # exit

STOP, RELOAD, TERMINATE = "stop", "reload", "halt"
"""Stop modes: for a shutdown, for a reload, or at a request to stop this daemon."""


class Rollout(Record):
    """A rolling restart in progress; see `rollout`."""

    wire_name = "Rollout"

    names: Names  # the remaining daemons; the first is being replaced
    previous_run: RunId = -1  # of the first daemon; -1: its restart has not begun
    confirm_at: Ns = 0  # when its new run counts as successful; 0: not known yet


class MasterState(Record):
    """The state of the master state machine."""

    wire_name = "Master"
    wire_fields = (
        ("tasks", "todo"),
        ("touch_hooks", "touched"),
        ("active_count", "alive"),
        ("pending_starts", "unsettled"),
        ("forced_reload", "brutal"),
        ("old_exit_hooks", "parting"),
        ("reload_pending", "again"),
        ("pending_forced", "again_brutal"),
        ("stop_requested", "asked"),
        ("forced_stop", "impatient"),
        ("manually_stopped", "held"),
        ("restarting", "returning"),
        ("background_starts", "begun"),
        ("old_instances", "aside"),
        ("interrupted", "cut_short"),
        ("lord_of", "lordships"),
        ("apply_pending", "applies"),
        ("changed_files", "changed"),
        ("reload_file", "reloads"),
        ("first_change_at", "stirred"),
        ("debounce_deadline", "calm"),
        ("restart_waiting", "resting"),
        ("starting", "coming"),
        ("stop_queue", "ending"),
        ("stopping", "leaving"),
    )

    phase: Phase = BOOTING
    tasks: tuple[Task | Hook, ...] = ()
    hook: Hook | None = None  # the running hook
    touch_hooks: tuple[Hook, ...] = ()  # run when no task is pending
    active_count: int = 0  # daemons that were sent Start and are not down yet
    waiting: tuple[str, ...] = ()  # daemons whose start is waiting for other daemons
    pending_starts: int = 0  # daemons whose first start attempt has no outcome yet
    since: Ns = 0  # when the phase began
    booted: bool = False  # startup has completed and was announced
    dropped: bool = False  # the master has dropped its privileges permanently
    loading: bool = False  # the configuration is being read for a reload or apply
    forced_reload: bool = False  # the current reload kills daemons without a graceful stop
    old_exit_hooks: tuple[Hook, ...] = ()  # atexit hooks of the configuration being replaced
    reload_pending: bool = False  # a reload was requested and had to be deferred
    pending_forced: bool = False  # the deferred reload is a forced one
    stop_requested: bool = False  # False if the master initiated the shutdown itself
    forced_stop: bool = False  # a second shutdown request has arrived
    code: int = 0  # the master's exit code
    manually_stopped: tuple[str, ...] = ()  # stopped by an operator, until explicitly started
    disabled: tuple[str, ...] = ()  # see `core.master.disabled`
    restarting: tuple[str, ...] = ()  # daemons to start again as soon as they are down
    successions: Successions = ()  # see `core.reload.succession`
    # triggered daemons, to be started after the current startup or reload
    due: tuple[str, ...] = ()
    background_starts: tuple[
        str, ...
    ] = ()  # pending starts that startup and reload do not wait for
    old_instances: tuple[tuple[str, str], ...] = ()  # (daemon, alias); see `overlap`
    # manual, on-demand and scheduled daemons that a reload is stopping
    interrupted: tuple[str, ...] = ()
    repeated: tuple[str, ...] = ()  # daemons whose current run repeats one that a reload stopped
    survivors: tuple[str, ...] = ()  # processes that the last reload left running
    lord_of: tuple[str, ...] = ()  # legions of which this node is the lord
    resigned: tuple[tuple[str, str], ...] = ()  # (legion, failed daemon); see `legion`
    apply_pending: bool = False  # an apply was requested and had to be deferred
    rollouts: tuple[Rollout, ...] = ()
    failed_rollouts: tuple[tuple[str, Names], ...] = ()  # (failed daemon or "", skipped daemons)
    # Rate limits, by action: see `throttle`.
    buckets: tuple[tuple[str, Ns], ...] = ()  # when a full burst is allowed again
    delayed: tuple[tuple[str, Ns], ...] = ()  # when a delayed action may run
    # Changes to watched files, collected until the files stop changing.
    changed_files: tuple[str, ...] = ()  # files in the `touch` lists of daemons
    changed_sources: tuple[tuple[str, str], ...] = ()  # (daemon, first file matched by `watch`)
    reload_file: str = ""  # a changed touch-reload file, or ""
    first_change_at: Ns = 0  # when the first file changed
    debounce_deadline: Ns = 0  # when to act, unless another file changes first
    # Dependency ordering.
    restart_waiting: tuple[str, ...] = ()  # daemons that restart once their dependencies are ready
    starting: tuple[str, ...] = ()  # sent Start; the first attempt has no outcome yet
    stop_queue: tuple[tuple[str, str], ...] = ()  # (daemon, stop mode); dependents must stop first
    stopping: tuple[str, ...] = ()  # sent a stop event, and not down yet
    blocked: tuple[str, ...] = ()  # waiting daemons with an unavailable required dependency
    available_devices: tuple[str, ...] = ()  # mounts and links that satisfy `requires`
    pending_devices: tuple[str, ...] = ()  # mounts that `wants` and `after` still wait for


if TYPE_CHECKING:
    Result = tuple[MasterState, Actions]
