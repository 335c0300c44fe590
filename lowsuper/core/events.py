"""The events and actions of the daemon and master state machines.

Events are the input of a state machine, and actions are its output. Those that concern a single run
of a daemon carry the run id, so that a late event from an earlier run is ignored.
"""

from __future__ import annotations

from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.hook import Hook
    from lowsuper.core.notes import Note
    from lowsuper.core.succession import Successions
    from lowsuper.core.units import Ns, RunId

# Events for the daemon state machine.


class Start(Record):
    """Start the daemon."""


class Stop(Record):
    """Stop the daemon gracefully, with SIGKILL after the stop timeout.

    A smart daemon is normally left running instead.
    """


class Reload(Record):
    """Stop the daemon with its reload signal; the master then starts it again.

    A smart daemon is left running instead, and adopted under the new configuration.
    """

    changes: bool = False  # the new configuration has a different pidfile, or none


class Kill(Record):
    """Kill all processes of the daemon immediately."""


class Restart(Record):
    """Stop the daemon and start it again."""

    why: str = "restart"


class Halt(Record):
    """Stop the daemon gracefully, even if it is a smart daemon."""

    why: str = "stop"


class Expel(Record):
    """Stop a smart daemon that is not allowed on this node, if it is running."""

    why: str  # for the log


class Cleared(Record):
    """The daemon's dependencies allow it to start. The response to AwaitDependencies."""


class Reset(Record):
    """Reset the daemon's failure counters and clear its failed state."""


class Deliver(Record):
    """Send a signal to the daemon's main process at a client's request."""

    signal: int
    why: str


class Ready(Record):
    """The daemon has become ready. The final response to AwaitReady."""

    run: RunId


class Unready(Record):
    """A readiness probe found the daemon not ready yet."""

    run: RunId
    finding: str  # why the probe failed


class Checked(Record):
    """The result of a health check."""

    run: RunId
    finding: str = ""  # why the check failed; "": it passed


class Rechecked(Record):
    """The daemon's health check settings changed, and no other setting did."""


class WatchdogMissed(Record):
    """The daemon sent no watchdog ping within the watchdog timeout."""

    run: RunId
    silence: Ns


class Timer(Record):
    """The timer of a daemon or of the master has expired."""

    run: RunId


class ExecOk(Record):
    """The spawn helper has successfully executed the daemon's program."""

    run: RunId
    pid: int  # in the master's pid namespace
    uid: int
    gid: int
    rung: str  # "pidns", "cgroup", "shim" or "process"


class SpawnFailed(Record):
    """The program was not executed because clone or a setup step failed.

    An `Exited` event for the same run follows only if `cloned` is true.
    """

    wire_name = "SpawnFailed"

    run: RunId
    step: str  # "clone", "chdir", ...; "" if the helper died without reporting an error
    errno: int
    subject: str  # the operand of the step, such as a path or a uid
    cloned: bool
    advice: str = ""  # the cause or remedy, if the errno does not explain it


class Exited(Record):
    """The daemon's main process, or the start command of a smart daemon, has exited."""

    run: RunId
    status: int | None  # wait status; None: not our child, so `Reaped` may report it later
    left: bool  # other processes remain; `KillDomainEmpty` follows
    oom: str = ""  # the memory limit that caused an OOM kill in the daemon, or ""


class Emptied(Record):
    """The last process of the daemon has exited."""

    run: RunId


# Events for smart daemons, which are tracked through a pidfile.


class PidfileTouched(Record):
    """The daemon's pidfile was modified or removed and must be checked again."""


class Found(Record):
    """A smart daemon's main process was identified and is now being watched.

    A response to FindRunning or WriteDaemonPidfile.
    """

    run: RunId
    pid: int  # in the master's pid namespace
    uid: int
    gid: int
    rung: str  # "pidns", "cgroup", "shim" or "process"
    born: Ns  # CLOCK_MONOTONIC
    why: str  # the evidence that this process is the daemon


class Absent(Record):
    """No process could be verified as the smart daemon. A response to FindRunning."""

    run: RunId
    finding: str  # why the pidfile was rejected
    left: bool  # the kill domain is not empty; `KillDomainEmpty` follows
    telling: bool  # worth logging: the problem is more than a missing pidfile
    ended: bool = False  # the daemon did run, and only its descendants remain


class Unseen(Record):
    """An error prevented FindRunning from determining whether the daemon is running."""

    run: RunId
    finding: str  # the error message


class NotNamed(Record):
    """The pidfile could not be written. A response to WriteDaemonPidfile."""

    run: RunId
    finding: str  # the error message


class HeldBy(Record):
    """Another master has locked the daemon's pidfile; `PidfileUnlocked` follows."""

    run: RunId
    holder: str  # a description of the other master


class Freed(Record):
    """The other master has released its lock on the pidfile."""

    run: RunId


class Reaped(Record):
    """The wait status of a process whose `Exited` event had none."""

    run: RunId
    status: int


PlainEvent = (
    Start
    | Stop
    | Reload
    | Kill
    | Restart
    | Cleared
    | Halt
    | Reset
    | Deliver
    | Ready
    | Unready
    | Checked
    | Rechecked
    | WatchdogMissed
    | Timer
    | ExecOk
    | SpawnFailed
    | Exited
    | Emptied
)
SmartEvent = PidfileTouched | Found | Absent | Unseen | NotNamed | HeldBy | Freed | Reaped
DaemonEvent = PlainEvent | SmartEvent | Expel

# Actions of the daemon state machine.


class Spawn(Record):
    """Start the daemon's program. ExecOk or SpawnFailed follows, and later Exited."""

    run: RunId


class Signal(Record):
    """Signal the daemon's main process or, if that has exited, its remaining processes."""

    run: RunId
    signal: int
    group: bool = True  # also signal the process group
    wakes: bool = False  # also send SIGCONT, so that a suspended process handles the signal


class AwaitReady(Record):
    """Start monitoring readiness. Any number of NotReady events follow, then Ready."""

    run: RunId


class Check(Record):
    """Schedule one health check. HealthCheckResult follows unless the state changes first."""

    run: RunId
    at: Ns


class KillDomain(Record):
    """Send SIGKILL to all processes of the daemon."""

    run: RunId


class Look(Record):
    """Check whether a smart daemon is already running.

    The response is ProcessFound, ProcessNotFound, LookupFailed or PidfileLocked.
    """

    run: RunId


class Name(Record):
    """Write the pidfile for a running daemon. ProcessFound or PidfileWriteFailed follows."""

    run: RunId


class Unname(Record):
    """Remove the pidfile that lowsuper wrote, unless it has been replaced."""

    run: RunId


class Leave(Record):
    """Stop watching a smart daemon and unlock its pidfile, leaving its processes running."""

    run: RunId


class SetTimer(Record):
    """Set the single timer of a daemon, or of the master (with run 0)."""

    run: RunId
    at: Ns


class CancelTimer(Record):
    """Cancel the daemon's timer, if it is set."""


class Say(Record):
    """Write an event to the log."""

    note: Note


# Notifications from a daemon state machine to the master state machine.


class DaemonSettled(Record):
    """A daemon has become ready, or its first start attempt has failed."""

    name: str
    ok: bool
    first: bool


class DaemonDown(Record):
    """A daemon has been stopped or released and has no supervised processes."""

    name: str
    abandoned: bool = False


class DaemonConcluded(Record):
    """A daemon has completed or failed and will not be restarted automatically."""

    name: str
    failed: bool
    status: int | None


class DaemonEnded(Record):
    """A control daemon has exited, so the master must shut down."""

    name: str
    status: int


class DaemonWaits(Record):
    """A daemon must wait for its dependencies to restart; `DependenciesReady` follows."""

    name: str


News = DaemonSettled | DaemonDown | DaemonConcluded | DaemonEnded | DaemonWaits
DaemonAction = (
    Spawn
    | Signal
    | KillDomain
    | AwaitReady
    | Check
    | Look
    | Name
    | Unname
    | Leave
    | SetTimer
    | CancelTimer
    | Say
    | News
)

# Events for the master state machine.


class Boot(Record):
    """Start the master; the configuration has been loaded and validated."""


class Signalled(Record):
    """The master received a signal."""

    signal: int


class FifoByte(Record):
    """A one-character command arrived on the master FIFO."""

    command: str


class ReloadTouched(Record):
    """A touch-reload file changed."""

    path: str


class Touched(Record):
    """A file in the `touch` list of at least one daemon has changed."""

    path: str


class Loaded(Record):
    """A reload has validated and activated the new configuration."""

    successions: Successions = ()  # see `core.reload.succession`


class Applied(Record):
    """`apply` has activated the new configuration, which affects the listed daemons."""

    added: tuple[str, ...]
    removed: tuple[str, ...]
    changed: tuple[str, ...]
    successions: Successions = ()  # see `core.reload.succession`
    spared: tuple[str, ...] = ()  # changed daemons that need no restart


class LoadRefused(Record):
    """The new configuration is invalid. The errors were logged and nothing has changed."""


class DaemonMoved(Record):
    """A daemon has changed state, so deferred work may now be possible."""


class HookEnded(Record):
    """The running hook has finished."""

    status: int  # wait status; -1: the hook could not be started (already logged)
    problem: str = ""  # the error message, if there is no command whose status explains the failure


class HookTouched(Record):
    """The file of a touch hook has changed."""

    hook: Hook


class Asked(Record):
    """An authorized command arrived on the control socket.

    The commands start, stop, restart, try-restart, reset-failed and allow apply to the daemons in
    `names`. The commands reload, apply, shutdown and kill apply to the master.
    """

    verb: str
    names: tuple[str, ...] = ()
    who: str = "control"  # identifies the client in the log


class Due(Record):
    """A schedule or an incoming connection has triggered the start of these daemons."""

    names: tuple[str, ...]


class LordChanged(Record):
    """This node has become, or ceased to be, the lord of a legion."""

    legion: str
    lord: bool
    why: str = ""  # why leadership was lost


MasterEvent = (
    Boot
    | Signalled
    | FifoByte
    | ReloadTouched
    | Touched
    | Timer
    | Loaded
    | Applied
    | LoadRefused
    | HookEnded
    | HookTouched
    | DaemonMoved
    | News
    | LordChanged
    | Due
    | Asked
)

# Actions of the master state machine.


class Tell(Record):
    """Send an event to one daemon. A Start also switches it to the current configuration."""

    name: str
    event: DaemonEvent


class TellAll(Record):
    """Send an event to every daemon, in reverse start order."""

    event: DaemonEvent


class SetAside(Record):
    """Rename a daemon's running instance so that a new one can start alongside it."""

    name: str
    place: str


class Forget(Record):
    """Discard the state of a stopped daemon that is no longer configured."""

    name: str


class RunHook(Record):
    """Run one hook; HookFinished follows."""

    hook: Hook


class KillHook(Record):
    """Send SIGKILL to the running hook; HookFinished follows."""


class LoadConfig(Record):
    """Reread the configuration. ConfigReloaded, ConfigApplied or ConfigRejected follows."""

    applies: bool = False  # apply only the differences


class CancelLoad(Record):
    """Cancel the pending LoadConfig; no response follows."""


class WritePidfiles(Record):
    """Write the master's pidfiles that are due before or after dropping privileges."""

    dropped: bool


class DropPrivileges(Record):
    """Switch permanently to the configured user. A failure is fatal."""


class ReopenLogs(Record):
    """Reopen the log file, rotating it first if `rotate` is true."""

    rotate: bool


class SelectFifo(Record):
    """Switch to the master FIFO in the given slot."""

    slot: int


class SayStats(Record):
    """Log the state of every daemon."""


class Announce(Record):
    """Notify the parent process or service manager that startup is complete."""


class Finish(Record):
    """Clean up and exit with the given code."""

    code: int


MasterAction = (
    SetTimer
    | Tell
    | TellAll
    | SetAside
    | Forget
    | RunHook
    | KillHook
    | LoadConfig
    | CancelLoad
    | WritePidfiles
    | DropPrivileges
    | ReopenLogs
    | SelectFifo
    | SayStats
    | Announce
    | Finish
    | Say
)
