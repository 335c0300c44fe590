"""What the operator is told, as plain values; `messages` has the wording.

The `name` is the daemon's.
"""

from __future__ import annotations

from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.units import Ns


class DaemonStarted(Record):
    """A program runs."""

    wire_name = "DaemonStarted"

    name: str
    pid: int
    uid: int
    gid: int
    rung: str
    pidfile_after: Ns | None = None  # how long its pidfile took; None: it has none


class DaemonNotStarted(Record):
    """A program could not be run."""

    wire_name = "DaemonNotStarted"

    name: str
    step: str
    errno: int
    subject: str
    retry: Ns | None  # None: it shall not run any more
    advice: str = ""  # as in SpawnFailed


class DaemonDied(Record):
    """A daemon ended by itself."""

    wire_name = "DaemonDied"

    name: str
    pid: int
    status: int | None  # None: unknown
    age: Ns
    left: bool  # processes of it are still there and are ended first
    retry: Ns | None  # the pause before the next start; None: there will be none
    control: bool  # the master ends with it
    oom: str = ""  # as in Exited


class DaemonEnding(Record):
    """A daemon was asked to end."""

    wire_name = "DaemonEnding"

    name: str
    pid: int
    signal: int
    patience: Ns
    why: str  # "stop", "reload", "touch PATH"


class DaemonKilled(Record):
    """A daemon was killed with all that belongs to it."""

    wire_name = "DaemonKilled"

    name: str
    pid: int
    waited: Ns  # since it was asked to end; 0: it was not asked


class DaemonGone(Record):
    """Nothing of a daemon that was asked to end is left."""

    wire_name = "DaemonGone"

    name: str
    pid: int
    status: int | None  # None: unknown
    took: Ns
    retry: Ns | None = None  # the pause before the next start; None: nothing follows by itself


class DaemonStuck(Record):
    """A daemon is still there long after SIGKILL."""

    wire_name = "DaemonStuck"

    name: str
    pid: int
    waited: Ns
    abandoned: bool


class DaemonSlow(Record):
    """A helper has not reached execve for a long time."""

    wire_name = "DaemonSlow"

    name: str
    waited: Ns


class DaemonReady(Record):
    """A daemon is ready."""

    wire_name = "DaemonReady"

    name: str
    pid: int
    took: Ns  # since it was started


class DaemonLate(Record):
    """A daemon was not ready in time, and is ended."""

    wire_name = "DaemonLate"

    name: str
    pid: int
    waited: Ns
    finding: str


class DaemonSilent(Record):
    """A daemon did not feed its watchdog, and is ended."""

    wire_name = "DaemonSilent"

    name: str
    pid: int
    silence: Ns


class DaemonUnwell(Record):
    """A daemon failed its checks, and is ended."""

    wire_name = "DaemonUnwell"

    name: str
    pid: int
    count: int  # of checks, one after the other
    finding: str  # of the last


class DaemonSignalled(Record):
    """A daemon was sent a signal because somebody asked for it."""

    wire_name = "DaemonSignalled"

    name: str
    pid: int
    signal: int
    why: str


class DaemonDone(Record):
    """A daemon has ended well, and is not started again."""

    wire_name = "DaemonDone"

    name: str
    pid: int
    status: int
    age: Ns
    oneshot: bool


class DaemonGivenUp(Record):
    """A daemon is not started any more until somebody asks for it."""

    wire_name = "DaemonGivenUp"

    name: str
    reason: str


class DaemonNeeds(Record):
    """A daemon is not started, or is ended, because of another that it requires."""

    wire_name = "DaemonNeeds"

    name: str
    other: str
    started: bool  # it runs, and is ended


class DaemonBarred(Record):
    """A daemon was not started: this node is not the lord of its legion."""

    wire_name = "DaemonBarred"

    name: str
    legion: str


class DaemonBusy(Record):
    """It is time for a daemon whose last run is not over."""

    wire_name = "DaemonBusy"

    name: str


class DaemonInBackground(Record):
    """A plain daemon's program put itself into the background; its kill domain is watched."""

    wire_name = "DaemonInBackground"

    name: str
    pid: int
    age: Ns


class DaemonFound(Record):
    """A smart daemon runs already, and is taken over."""

    wire_name = "DaemonFound"

    name: str
    pid: int
    uid: int
    gid: int
    rung: str
    age: Ns
    why: str


class DaemonFinding(Record):
    """What was found where a smart daemon's pidfile should be, before a start."""

    wire_name = "DaemonFinding"

    name: str
    finding: str
    retry: Ns = 0  # the pause before it is looked again; 0: it is started


class DaemonHeld(Record):
    """Another master governs the same pidfile."""

    wire_name = "DaemonHeld"

    name: str
    pidfile: str
    holder: str


class DaemonAwaited(Record):
    """Processes of a smart daemon are there; its pidfile has to name one of them."""

    wire_name = "DaemonAwaited"

    name: str
    pid: int  # of the one that has ended; 0: they are from before this master
    status: int | None
    finding: str
    patience: Ns
    left: bool = True  # False: nothing is there, it may have asked another service


class DaemonPidfileOverdue(Record):
    """A smart daemon has no valid pidfile after `freq`; its processes keep running."""

    wire_name = "DaemonPidfileOverdue"

    name: str
    finding: str
    waited: Ns


class DaemonNotReady(Record):
    """No process was named by the pidfile in time, or none is left that could be."""

    wire_name = "DaemonNotReady"

    name: str
    finding: str
    launcher: int | None  # exit status of what was launched, if it has ended
    waited: Ns
    left: bool  # processes of it are still there and are ended first
    retry: Ns | None


class DaemonMoved(Record):
    """A smart daemon is another process now: its pidfile says so."""

    wire_name = "DaemonMoved"

    name: str
    old: int
    new: int
    why: str


class DaemonDoubted(Record):
    """The pidfile of a daemon that runs does not name it any more."""

    wire_name = "DaemonDoubted"

    name: str
    pid: int
    finding: str
    renamed: bool  # lowsuper writes it again


class DaemonLeft(Record):
    """A smart daemon was let go of and runs on."""

    wire_name = "DaemonLeft"

    name: str
    pid: int  # 0: it had not been named yet
    why: str  # "stop", "reload"
    signal: int | None  # that it was sent, because of notifypid


class DaemonReaped(Record):
    """The exit status of a daemon that was not our child came after the news of its end."""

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
    """A hook says a line."""

    wire_name = "HookPrints"

    text: str


class HookFailed(Record):
    """A hook ended with another status than 0, or could not do what it was to do."""

    wire_name = "HookFailed"

    option: str
    text: str
    status: int  # as in HookEnded
    fatal: bool
    problem: str = ""


class AllStarted(Record):
    """Every daemon was started once."""

    wire_name = "AllStarted"

    count: int
    failed: int
    took: Ns


class MasterStops(Record):
    """The master stops."""

    wire_name = "MasterStops"

    why: str
    count: int  # daemons that are asked to end
    smart: int = 0  # daemons that are left running


class MasterKills(Record):
    """The master was asked a second time to stop, and does not wait any more."""

    wire_name = "MasterKills"

    why: str


class MasterReloads(Record):
    """A reload begins."""

    wire_name = "MasterReloads"

    why: str
    brutal: bool


class MasterApplies(Record):
    """The new configuration is in force; what differs is being done."""

    wire_name = "MasterApplies"

    added: tuple[str, ...]
    removed: tuple[str, ...]
    changed: tuple[str, ...]


class MasterReloaded(Record):
    """Every daemon of the new configuration was started once."""

    wire_name = "MasterReloaded"

    took: Ns


class LegionLost(Record):
    """This node has to give up the lordship of a legion, with its daemons."""

    wire_name = "LegionLost"

    legion: str
    why: str
    count: int  # daemons that are ended


class LegionSays(Record):
    """What has become of a legion, as its agent tells it."""

    wire_name = "LegionSays"

    legion: str
    text: str


class MasterThrottles(Record):
    """An action was triggered too often and is delayed."""

    wire_name = "MasterThrottles"

    action: str
    delay: Ns


class MasterIgnores(Record):
    """Something was asked that cannot be done now, or means nothing here."""

    wire_name = "MasterIgnores"

    what: str
    reason: str


class MasterEnds(Record):
    """The last line."""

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
