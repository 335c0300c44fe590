"""The vocabulary between the two machines, the shell and the kernel: plain values, no behaviour.

Events go into a machine, actions come out of it. Events and actions that belong to one life of
a daemon carry its run: what is late for an earlier run changes nothing.
"""

from __future__ import annotations

from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.hook import Hook
    from lowsuper.core.notes import Note
    from lowsuper.core.succession import Successions
    from lowsuper.core.units import Ns, RunId

# What happens to one daemon.


class Start(Record):
    """It shall run."""


class Stop(Record):
    """It shall be stopped, gracefully, with SIGKILL at its deadline."""


class Reload(Record):
    """It shall be stopped with its reload signal; the master starts its next instance.

    A smart daemon is let go of instead, as the next instance takes it over.
    """

    changes: bool = False  # the next instance is governed by another pidfile, or by none


class Kill(Record):
    """It shall be ended at once, with everything that belongs to it."""


class Restart(Record):
    """Somebody asked for it to be ended and started again."""

    why: str = "restart"


class Halt(Record):
    """Somebody asked for this one to be stopped; even a smart one is ended then."""

    why: str = "stop"


class Expel(Record):
    """It shall not run here, and is not started: if it runs all the same, it is ended."""

    why: str  # a phrase


class Cleared(Record):
    """What it requires is ready, and what it wants has had its chance: answers DaemonWaits."""


class Reset(Record):
    """Its failures are forgiven: they count no more, and it is not given up any more."""


class Deliver(Record):
    """Somebody asked for a signal to be sent to its process."""

    signal: int
    why: str


class Ready(Record):
    """It is ready: one answer to AwaitReady."""

    run: RunId


class Unready(Record):
    """It is not ready yet: what was seen last, after AwaitReady."""

    run: RunId
    finding: str  # a phrase


class Checked(Record):
    """What came of a Check."""

    run: RunId
    finding: str = ""  # why it failed, a phrase; "": it is well


class Rechecked(Record):
    """Its checks are configured in another way now, and nothing else of it."""


class WatchdogMissed(Record):
    """It was silent for longer than its watchdog allows."""

    run: RunId
    silence: Ns


class Timer(Record):
    """The timer of the daemon, or of the master, went off."""

    run: RunId


class ExecOk(Record):
    """The program runs: every step of the helper succeeded, execve included."""

    run: RunId
    pid: int  # of the program, as seen by the master
    uid: int
    gid: int
    rung: str  # of the kill domain: "pidns", "cgroup", "shim", "process"


class SpawnFailed(Record):
    """The program does not run: clone or a step of the helper failed.

    An `Exited` of the same run follows only where something was cloned; `cloned` says so.
    """

    wire_name = "SpawnFailed"

    run: RunId
    step: str  # "clone", "chdir", ...; "" when the helper died without a word
    errno: int
    subject: str  # what the step was about: a path, a user id
    cloned: bool
    advice: str = ""  # why, or the way out, where the errno does not tell


class Exited(Record):
    """The daemon's own process has ended; of one that waits for its pidfile, what was launched."""

    run: RunId
    status: int | None  # as wait(2) gives it; None: its parent, not we, will know (see Reaped)
    left: bool  # other processes of the daemon are still there; `Emptied` follows
    oom: str = ""  # processes of it were killed for lack of memory: of which, a phrase


class Emptied(Record):
    """The last process of the daemon is gone."""

    run: RunId


# What happens to a smart daemon, which is governed by a pidfile.


class PidfileTouched(Record):
    """Its pidfile changed, or was removed: look again."""


class Found(Record):
    """The daemon runs, and is watched from now on: the answer to Look and Name."""

    run: RunId
    pid: int  # as seen by the master
    uid: int
    gid: int
    rung: str  # of its kill domain: "pidns", "cgroup", "shim", "process"
    born: Ns  # when the process began, CLOCK_MONOTONIC
    why: str  # what it was believed for, a phrase


class Absent(Record):
    """No process could be believed to be the daemon: the answer to Look."""

    run: RunId
    finding: str  # what the pidfile holds and why it is not believed, a phrase
    left: bool  # processes of it are there all the same; `Emptied` follows
    telling: bool  # the operator should know the finding: it is more than "there is no pidfile"
    ended: bool = False  # it did run, and what is left are processes that it has started


class Unseen(Record):
    """It could not be found out whether the daemon runs: another answer to Look."""

    run: RunId
    finding: str  # what failed, a phrase


class NotNamed(Record):
    """The pidfile could not be written: the other answer to Name."""

    run: RunId
    finding: str  # what failed, a phrase


class HeldBy(Record):
    """Another master governs this pidfile: another answer to Look; `Freed` follows."""

    run: RunId
    holder: str  # who, a phrase


class Freed(Record):
    """The other master has let go of the pidfile."""

    run: RunId


class Reaped(Record):
    """The exit status of a process whose `Exited` came without one."""

    run: RunId
    status: int  # as wait(2) gives it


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

# What one daemon asks for.


class Spawn(Record):
    """Start the program; answers with ExecOk or SpawnFailed, and later with Exited."""

    run: RunId


class Signal(Record):
    """Send a signal to the daemon's process and its group, or to what outlived that."""

    run: RunId
    signal: int
    group: bool = True  # its process group, too
    wakes: bool = False  # and let them go on, or one that SIGSTOP holds does not hear it


class AwaitReady(Record):
    """See when the daemon is ready; answers with Unready, any number of times, and Ready."""

    run: RunId


class Check(Record):
    """See once, at a time, whether a daemon is well; answers with Checked, unless it moves."""

    run: RunId
    at: Ns


class KillDomain(Record):
    """SIGKILL everything that belongs to the daemon."""

    run: RunId


class Look(Record):
    """See whether a smart daemon runs; answers with Found, Absent, Unseen or HeldBy."""

    run: RunId


class Name(Record):
    """Write the pidfile of the program that runs; answers with Found or NotNamed."""

    run: RunId


class Unname(Record):
    """Remove the pidfile that Name has written, if it is still that one."""

    run: RunId


class Leave(Record):
    """Let go of a smart daemon and of its pidfile: what runs of it runs on."""

    run: RunId


class SetTimer(Record):
    """Set the only timer of the daemon, or of the master, whose run is 0."""

    run: RunId
    at: Ns


class CancelTimer(Record):
    """The daemon's timer, if any, is not needed any more."""


class Say(Record):
    """Tell the operator."""

    note: Note


# What the machine of a daemon tells that of the master.


class DaemonSettled(Record):
    """A daemon is ready, or its first attempt failed."""

    name: str
    ok: bool
    first: bool


class DaemonDown(Record):
    """Nothing of a daemon is left."""

    name: str
    abandoned: bool = False


class DaemonConcluded(Record):
    """Nothing of a daemon is left, and it will not come back by itself."""

    name: str
    failed: bool
    status: int | None


class DaemonEnded(Record):
    """A control daemon has ended."""

    name: str
    status: int


class DaemonWaits(Record):
    """A daemon is about to start again, and needs others first; `Cleared` follows."""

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

# What happens to the master.


class Boot(Record):
    """The configuration is read and checked: begin."""


class Signalled(Record):
    """A signal arrived."""

    signal: int


class FifoByte(Record):
    """One command byte came through the master FIFO, as one character."""

    command: str


class ReloadTouched(Record):
    """A touch-reload file changed."""

    path: str


class Touched(Record):
    """A touch file of one or more daemons changed."""

    path: str


class Loaded(Record):
    """The files were read again and are good; the new configuration is in place."""

    successions: Successions = ()  # see `core.succession`


class Applied(Record):
    """The files were read again; the new configuration is in place, these daemons differ."""

    added: tuple[str, ...]
    removed: tuple[str, ...]
    changed: tuple[str, ...]
    successions: Successions = ()  # see `core.succession`
    spared: tuple[str, ...] = ()  # these differ, and nothing is ended for that


class LoadRefused(Record):
    """The files were read again and are bad; the operator was told, nothing has changed."""


class DaemonMoved(Record):
    """A daemon is in another state, which somebody may have waited for."""


class HookEnded(Record):
    """The hook that was running has ended."""

    status: int  # as wait(2) gives it; -1: it could not be started, which was said
    problem: str = ""  # why it failed, in words, where there is no command whose status tells


class HookTouched(Record):
    """The file of a touch hook has changed."""

    hook: Hook


class Asked(Record):
    """Somebody with the right to do so asked for something through the control socket.

    `verb` is start, stop, restart, try-restart, reset-failed or allow for the daemons `names`;
    reload, apply, shutdown or kill for the master.
    """

    verb: str
    names: tuple[str, ...] = ()
    who: str = "control"  # a phrase, for the log


class Due(Record):
    """Daemons are called: their time has come, or somebody has connected."""

    names: tuple[str, ...]


class LordChanged(Record):
    """This node has become the lord of a legion, or has to be it no more."""

    legion: str
    lord: bool
    why: str = ""  # it is no more, a phrase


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

# What the master machine asks for.


class Tell(Record):
    """Hand an event to one daemon; a Start makes it take its place from the configuration."""

    name: str
    event: DaemonEvent


class TellAll(Record):
    """Hand an event to every daemon there is, last started first."""

    event: DaemonEvent


class SetAside(Record):
    """Let what runs of a daemon be one of its own, under another name; its place is free then."""

    name: str
    place: str  # the other name


class Forget(Record):
    """Drop a daemon that is down and not in the configuration any more."""

    name: str


class RunHook(Record):
    """Run one hook; answers with HookEnded."""

    hook: Hook


class KillHook(Record):
    """SIGKILL the running hook; HookEnded follows."""


class LoadConfig(Record):
    """Read the files again; answers with Loaded, or Applied, or LoadRefused."""

    applies: bool = False  # only what differs is to be done


class CancelLoad(Record):
    """Read the files no further; nothing answers any more."""


class WritePidfiles(Record):
    """Write the pidfiles: those for before (or after) the drop of privileges."""

    dropped: bool


class DropPrivileges(Record):
    """Become the configured user for good; a failure ends the program."""


class ReopenLogs(Record):
    """Open the log file again; with `rotate`, move the old one aside first."""

    rotate: bool


class SelectFifo(Record):
    """Listen to another master FIFO."""

    slot: int


class SayStats(Record):
    """Tell the operator the state of every daemon."""


class Announce(Record):
    """Tell whoever waits for it that every daemon was started once."""


class Finish(Record):
    """Clean up and end with this exit code."""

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
