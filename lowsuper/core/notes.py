"""Log events: the records behind the master's log lines and `lowsuper events`.

`messages` formats them. The `name` field is always the name of a daemon.
"""

from __future__ import annotations

from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.units import Ns

PIDFILE_MISSING = "does not exist"
"""The suffix of a `detail` text that reports a missing pidfile."""


class DaemonStarted(Record):
    """A daemon's program was started."""

    wire_name = "DaemonStarted"

    name: str
    pid: int
    uid: int
    gid: int
    rung: str
    pidfile_after: Ns | None = None  # time until the pidfile appeared; None for a plain daemon


class DaemonNotStarted(Record):
    """A daemon's program could not be executed."""

    wire_name = "DaemonNotStarted"

    name: str
    step: str
    errno: int
    subject: str
    retry: Ns | None  # None: no further attempt
    advice: str = ""  # as in SpawnFailed


class DaemonDied(Record):
    """A daemon's main process exited without a stop request."""

    wire_name = "DaemonDied"

    name: str
    pid: int
    status: int | None  # None: unknown
    age: Ns
    left: bool  # other processes remain and are stopped first
    retry: Ns | None  # None: no restart
    control: bool  # a control daemon, whose exit shuts the master down
    oom: str = ""  # as in Exited


class DaemonEnding(Record):
    """The stop signal was sent to a daemon."""

    wire_name = "DaemonEnding"

    name: str
    pid: int
    signal: int
    patience: Ns
    why: str  # "stop", "reload", "touch PATH"


class DaemonKilled(Record):
    """SIGKILL was sent to all processes of a daemon."""

    wire_name = "DaemonKilled"

    name: str
    pid: int
    waited: Ns  # time since the stop signal; 0: none was sent


class DaemonGone(Record):
    """The last process of a stopping daemon has exited."""

    wire_name = "DaemonGone"

    name: str
    pid: int
    status: int | None  # None: unknown
    took: Ns
    retry: Ns | None = None  # None: no automatic restart


class DaemonStuck(Record):
    """A daemon's processes still exist long after SIGKILL."""

    wire_name = "DaemonStuck"

    name: str
    pid: int
    waited: Ns
    abandoned: bool


class DaemonSlow(Record):
    """The spawn helper is taking unusually long to reach execve."""

    wire_name = "DaemonSlow"

    name: str
    waited: Ns


class DaemonReady(Record):
    """A daemon has become ready."""

    wire_name = "DaemonReady"

    name: str
    pid: int
    took: Ns  # time since the start


class DaemonLate(Record):
    """A daemon was not ready within `start_timeout` and is being stopped."""

    wire_name = "DaemonLate"

    name: str
    pid: int
    waited: Ns
    finding: str


class DaemonSilent(Record):
    """A daemon sent no watchdog ping in time and is being stopped."""

    wire_name = "DaemonSilent"

    name: str
    pid: int
    silence: Ns


class DaemonUnwell(Record):
    """A daemon failed too many health checks in a row and is being stopped."""

    wire_name = "DaemonUnwell"

    name: str
    pid: int
    count: int  # consecutive failures
    finding: str  # why the last check failed


class DaemonSignalled(Record):
    """A signal was sent to a daemon at a client's request."""

    wire_name = "DaemonSignalled"

    name: str
    pid: int
    signal: int
    why: str


class DaemonDone(Record):
    """A daemon exited successfully and will not be restarted."""

    wire_name = "DaemonDone"

    name: str
    pid: int
    status: int
    age: Ns
    oneshot: bool


class DaemonGivenUp(Record):
    """A daemon is marked as failed and will not be restarted automatically."""

    wire_name = "DaemonGivenUp"

    name: str
    reason: str


class DaemonNeeds(Record):
    """A daemon is stopped, or not started, because a required daemon is unavailable."""

    wire_name = "DaemonNeeds"

    name: str
    other: str
    started: bool  # the daemon was running and is being stopped


class DaemonBarred(Record):
    """A daemon was not started: this node is not the lord of its legion."""

    wire_name = "DaemonBarred"

    name: str
    legion: str


class DaemonBusy(Record):
    """A scheduled run was skipped because the previous run is still active."""

    wire_name = "DaemonBusy"

    name: str


class DaemonInBackground(Record):
    """A plain daemon forked into the background; its remaining processes are supervised."""

    wire_name = "DaemonInBackground"

    name: str
    pid: int
    age: Ns


class DaemonFound(Record):
    """A smart daemon was already running and has been adopted."""

    wire_name = "DaemonFound"

    name: str
    pid: int
    uid: int
    gid: int
    rung: str
    age: Ns
    why: str


class DaemonFinding(Record):
    """The pidfile check before the start of a smart daemon found a problem."""

    wire_name = "DaemonFinding"

    name: str
    finding: str
    retry: Ns = 0  # delay until the next check; 0: the daemon starts now


class DaemonHeld(Record):
    """Another master manages the daemon's pidfile."""

    wire_name = "DaemonHeld"

    name: str
    pidfile: str
    holder: str


class DaemonAwaited(Record):
    """The master is waiting for a smart daemon to write a valid pidfile."""

    wire_name = "DaemonAwaited"

    name: str
    pid: int  # the process that exited; 0: an earlier master started the daemon
    status: int | None
    finding: str
    patience: Ns
    left: bool = True  # if False, another service may still start the daemon


class DaemonPidfileOverdue(Record):
    """A smart daemon has no valid pidfile after `freq`; its processes keep running."""

    wire_name = "DaemonPidfileOverdue"

    name: str
    finding: str
    waited: Ns


class DaemonNotReady(Record):
    """A smart daemon timed out or exited without writing a valid pidfile."""

    wire_name = "DaemonNotReady"

    name: str
    finding: str
    launcher: int | None  # wait status of the start command, if it has exited
    waited: Ns
    left: bool  # other processes remain and are stopped first
    retry: Ns | None


class DaemonMoved(Record):
    """The pidfile of a smart daemon now contains the pid of a new main process."""

    wire_name = "DaemonMoved"

    name: str
    old: int
    new: int
    why: str


class DaemonDoubted(Record):
    """The pidfile of a running daemon no longer contains its pid."""

    wire_name = "DaemonDoubted"

    name: str
    pid: int
    finding: str
    renamed: bool  # lowsuper rewrites the pidfile


class DaemonLeft(Record):
    """The master stopped supervising a smart daemon and left it running."""

    wire_name = "DaemonLeft"

    name: str
    pid: int  # 0: the main pid is not known yet
    why: str  # "stop", "reload"
    signal: int | None  # the signal sent because of `notifypid`


class DaemonReaped(Record):
    """The wait status of a non-child process arrived after its exit was logged."""

    wire_name = "DaemonReaped"

    name: str
    pid: int
    status: int


class HookRuns(Record):
    """A hook was started."""

    wire_name = "HookRuns"

    option: str
    text: str


class HookPrints(Record):
    """A `print` hook produced a line of output."""

    wire_name = "HookPrints"

    text: str


class HookFailed(Record):
    """A hook command exited with a nonzero status, or a built-in hook action failed."""

    wire_name = "HookFailed"

    option: str
    text: str
    status: int  # as in HookFinished
    fatal: bool
    problem: str = ""


class AllStarted(Record):
    """The first start attempt of every daemon has succeeded or failed."""

    wire_name = "AllStarted"

    count: int
    failed: int
    took: Ns


class MasterStops(Record):
    """The master is shutting down."""

    wire_name = "MasterStops"

    why: str
    count: int  # daemons being stopped
    smart: int = 0  # daemons that are left running


class MasterKills(Record):
    """A second shutdown request made the master kill the remaining daemons."""

    wire_name = "MasterKills"

    why: str


class MasterReloads(Record):
    """A reload has started."""

    wire_name = "MasterReloads"

    why: str
    brutal: bool


class MasterApplies(Record):
    """`apply` has activated a new configuration and is updating the listed daemons."""

    wire_name = "MasterApplies"

    added: tuple[str, ...]
    removed: tuple[str, ...]
    changed: tuple[str, ...]


class MasterReloaded(Record):
    """A reload has completed: every daemon has had its first start attempt."""

    wire_name = "MasterReloaded"

    took: Ns


class LegionLost(Record):
    """This node is no longer the lord of a legion and is stopping the legion's daemons."""

    wire_name = "LegionLost"

    legion: str
    why: str
    count: int  # daemons being stopped


class LegionSays(Record):
    """A log message from the legion agent."""

    wire_name = "LegionSays"

    legion: str
    text: str


class MasterThrottles(Record):
    """An action was triggered too often and is delayed."""

    wire_name = "MasterThrottles"

    action: str
    delay: Ns


class MasterIgnores(Record):
    """A request was ignored because it is unsupported or currently impossible."""

    wire_name = "MasterIgnores"

    what: str
    reason: str


class MasterEnds(Record):
    """Shutdown is complete and the master is about to exit."""

    wire_name = "MasterEnds"

    code: int


DaemonNote = (
    DaemonStarted
    | DaemonNotStarted
    | DaemonDied
    | DaemonEnding
    | DaemonKilled
    | DaemonGone
    | DaemonStuck
    | DaemonSlow
    | DaemonInBackground
)
CourseNote = (
    DaemonReady
    | DaemonLate
    | DaemonSilent
    | DaemonUnwell
    | DaemonSignalled
    | DaemonDone
    | DaemonGivenUp
    | DaemonNeeds
    | DaemonBarred
    | DaemonBusy
)
SmartNote = (
    DaemonFound
    | DaemonFinding
    | DaemonHeld
    | DaemonAwaited
    | DaemonPidfileOverdue
    | DaemonNotReady
    | DaemonMoved
    | DaemonDoubted
    | DaemonLeft
    | DaemonReaped
)
MasterNote = (
    HookRuns
    | HookPrints
    | HookFailed
    | AllStarted
    | MasterStops
    | MasterKills
    | MasterReloads
    | MasterApplies
    | MasterReloaded
    | LegionLost
    | LegionSays
    | MasterIgnores
    | MasterThrottles
    | MasterEnds
)
Note = DaemonNote | CourseNote | SmartNote | MasterNote
