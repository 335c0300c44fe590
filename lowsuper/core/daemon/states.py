"""The states of a daemon.

The main transitions of a plain daemon:

    Down, Finished   Start                          -> Starting
    Starting         ExecOk                         -> Up
    Starting         SpawnFailed                    -> SpawnAborted
    SpawnAborted     Exited                         -> (restart policy)
    Up               Exited, no processes remain    -> (restart policy)
    Up               Exited, processes remain       -> Stopping
    Up               Stop, Reload, Restart          -> Stopping
    Stopping         TimerExpired                   -> Stopping, after SIGKILL
    Stopping         the last process exits         -> Down, Starting or (restart policy)
    Backoff          TimerExpired                   -> Starting

The restart policy selects Starting, Backoff or Finished.

A smart daemon has a pidfile check before each start and waits for its pidfile afterwards:

    Down, Finished   Start                          -> CheckingPidfile
    CheckingPidfile  ProcessFound                   -> Up
    CheckingPidfile  ProcessNotFound                -> Starting
    CheckingPidfile  PidfileLocked                  -> CheckingPidfile, until PidfileUnlocked
    Starting         ExecOk                         -> AwaitingPidfile
    AwaitingPidfile  ProcessFound                   -> Up
    AwaitingPidfile  start_timeout expires          -> Stopping
    Up               Exited                         -> AwaitingPidfile
    Up               Stop, Reload                   -> Down, leaving the daemon running
"""

from __future__ import annotations

from lowsuper.core.events import SpawnFailed
from lowsuper.core.record import Record
from lowsuper.core.units import SECOND, Ns, RunId

SLOW_START = 10 * SECOND  # warn if the spawn helper has not reached execve by then
STUCK = 10 * SECOND  # warn about, and later abandon, processes that survive SIGKILL this long

DOWN, RELOADED, AGAIN, CRASHED, UNREADY = "down", "reloaded", "again", "crashed", "unready"
"""The values of `Stopping.then`, which selects the next step after a stop.

- DOWN: stay stopped. Only in this case are unkillable processes eventually abandoned.
- RELOADED: stay stopped until the master starts the daemon with the new configuration.
- RESTART: start again immediately.
- CRASHED: apply the restart policy, or shut the master down if this is a control daemon.
- UNREADY: apply the restart policy, counting the run as a failure.
"""

DONE, EXITED, FAILED = "done", "exited", "failed"
"""The values of `Finished.outcome`.

- DONE: a oneshot completed successfully.
- EXITED: the daemon exited successfully and its policy requires no restart.
- FAILED: the daemon failed and its policy allows no further restart.
"""

SURE, DOUBTING, ASKING, DOUBTED, UNNAMED, UNWRITTEN = range(6)
"""The values of `Up.pidfile_state`, for a running smart daemon.

- PIDFILE_OK: the pidfile contains the daemon's pid.
- PIDFILE_SUSPECT: it does not, but the daemon may be about to exit.
- PIDFILE_RECHECK: the grace period has expired and a second check is pending.
- PIDFILE_MISMATCH: the mismatch has been logged.
- PIDFILE_UNREADABLE: the check failed, and the error has been logged.
- PIDFILE_UNWRITABLE: writing failed; the error has been logged and the write will be retried.
"""


class Down(Record):
    """The daemon is stopped, or is a smart daemon that is no longer supervised."""

    wire_name = "Down"

    run: RunId = 0  # the most recent run


class Looking(Record):
    """The master is checking whether a smart daemon is already running.

    With `locked`, it is waiting for another master to release the pidfile.
    """

    wire_name = "Looking"

    run: RunId  # the upcoming run
    spawns: int  # starts since the last stable run
    first: bool = False  # as in Starting
    held: bool = False
    recent: tuple[Ns, ...] = ()  # within the `max_restarts` window
    expel: str = ""  # if set, stop the daemon if it is running, and do not start it


class Starting(Record):
    """The process has been created, but the result of execve is not known yet."""

    wire_name = "Starting"

    run: RunId
    since: Ns
    spawns: int  # starts since the last stable run, including this one
    first: bool = False  # the outcome of the first attempt after Start is reported to the master
    recent: tuple[Ns, ...] = ()


class Broken(Record):
    """A setup step failed, and the master is waiting for the spawn helper to exit."""

    wire_name = "Broken"

    run: RunId
    since: Ns
    spawns: int
    failure: SpawnFailed
    main_gone: bool = False  # the helper has exited, but other processes remain
    recent: tuple[Ns, ...] = ()


class Awaiting(Record):
    """The master is waiting for a smart daemon to write a valid pidfile.

    This state follows a start, or the exit of the main process. `pid` is the start command or, with
    `main_lost`, the former main process.
    """

    wire_name = "Awaiting"

    run: RunId
    since: Ns  # when the wait began
    deadline: Ns
    born: Ns  # of the process `pid`
    spawns: int
    pid: int  # 0: started by an earlier master
    first: bool = False  # as in Starting
    lost: bool = False
    gone: bool = False  # the process `pid` has exited
    status: int | None = None  # its wait status, if known
    oom: str = ""  # as in Exited
    empty: bool = False  # no other process of the daemon remains
    # the command quickly exited with 0; another service may start the daemon
    elsewhere: bool = False
    told: bool = False  # the wait has been logged
    last: bool = False  # the deadline has passed, so the next pidfile check is decisive
    finding: str = ""  # why the last pidfile check failed
    recent: tuple[Ns, ...] = ()
    overdue: bool = False  # `freq` has passed, and the warning was logged


class Up(Record):
    """The daemon is running, but not necessarily ready."""

    wire_name = "Up"

    run: RunId
    since: Ns
    spawns: int
    pid: int
    ready: bool = True
    background: bool = False  # the main process has exited and its descendants are supervised
    doubted: int = 0  # one of the PIDFILE_* constants
    first: bool = False  # as in Starting; cleared when the daemon is ready
    finding: str = ""  # why the last readiness probe or health check failed
    recent: tuple[Ns, ...] = ()
    misses: int = 0  # consecutive failed health checks
    confirm_at: Ns = 0  # when a ready process reaches `min_uptime`; 0: no such deadline is pending


class Stopping(Record):
    """The daemon's processes have been signalled, and the master is waiting for their exit."""

    wire_name = "Stopping"

    run: RunId
    since: Ns  # when the stop began
    deadline: Ns  # when to send SIGKILL or, after that, to report stuck processes
    born: Ns
    spawns: int
    pid: int  # 0: the program was never executed
    then: str  # DOWN, RELOADED, RESTART, CRASHED or UNREADY
    main_gone: bool = False
    status: int | None = None  # wait status of the main process, once it has exited
    killed: bool = False
    said_stuck: bool = False
    recent: tuple[Ns, ...] = ()


class Backoff(Record):
    """The daemon is not running and restarts at `until` or once its dependencies are ready."""

    wire_name = "Backoff"

    run: RunId
    spawns: int
    until: Ns
    recent: tuple[Ns, ...] = ()
    waits: bool = False  # until the master sends DependenciesReady


class Over(Record):
    """The daemon has completed or failed and is not restarted automatically."""

    wire_name = "Over"

    run: RunId
    outcome: str  # DONE, EXITED or FAILED
    status: int | None  # the last wait status; None: unknown, or the program never ran


State = Down | Looking | Starting | Broken | Awaiting | Up | Stopping | Backoff | Over
STATES: tuple[type[Record], ...] = (
    Down, Looking, Starting, Broken, Awaiting, Up, Stopping, Backoff, Over, SpawnFailed,
)  # fmt: skip
