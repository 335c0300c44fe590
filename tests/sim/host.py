"""A simulated host: the clock and all state that survives a master.

`SimulatedHost` holds smart daemon processes, pidfiles, records and locks. `SimulatedSmartManager`
performs one master's pidfile actions on them and reports process exits, in place of the `pidfile`
package.
"""

from __future__ import annotations

import heapq
import random
from dataclasses import dataclass
from itertools import count

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Down, Finished, Stopping
from lowsuper.core.daemon.states import CRASHED, RESTART, UNREADY
from lowsuper.core.events import (
    ExecOk,
    Exited,
    KillDomainEmpty,
    LookupFailed,
    PidfileChanged,
    PidfileLocked,
    PidfileUnlocked,
    PidfileWriteFailed,
    ProcessFound,
    ProcessNotFound,
    Reaped,
    SpawnFailed,
)
from lowsuper.core.master import STOPPING

SIGKILL = 9
UNRELATED_PID = 7  # PID of an unrelated process
DEAD = 99_999_999


@dataclass(frozen=True)
class Program:
    """Scripted behavior of one smart daemon run. Times are nanoseconds; None means never."""

    clone_errno: int = 0  # clone itself fails
    fails: tuple[str, int] | None = None  # step and errno of the helper's failure
    exec_after: int = 0
    forks_after: int | None = None  # delay before daemonizing; None: foreground
    launcher_after: int = 0  # launcher's lifetime after the fork
    launcher_status: int = 0
    writes: str = "right"  # pidfile: right, never, wrong, dead or half (completed later)
    writes_after: int = 0
    cleans: bool = True  # removes its pidfile on a graceful exit
    lives: int | None = None  # time from execve to an unprompted exit
    status: int = 0
    stops_after: int | None = 0  # time from the stop signal to exit
    workers: int = 0  # processes besides the main one
    workers_stay: bool = False  # workers outlive the main process
    workers_stop_after: int | None = 0  # time from a signal to a worker's exit


@dataclass(eq=False)
class Process:
    """One process of a smart daemon."""

    pid: int
    path: str  # pidfile path
    leaf: int  # cgroup ID, unique per launch
    role: str  # launcher, main, worker, helper (before execve)
    program: Program
    born: int
    ours: bool  # a master launched it
    parent: object = None  # the master whose child it is
    alive: bool = True


@dataclass(eq=False)
class SmartRun:
    """A master's state for one run of a smart daemon."""

    name: str
    run: int
    path: str
    leaf: int
    spec: object
    launched: int = 0
    named: int = 0
    exit_reported: bool = False  # the main process's exit was reported
    over: bool = False  # the kill domain was reported empty
    outcome: bool = False  # the spawn outcome was reported
    started: ExecOk | None = None
    written: int = 0  # PID written to the pidfile
    asked: bool = False
    killed: bool = False


@dataclass(eq=False)
class SimulatedHost:
    """State shared by simulated masters. `masters` lists the running ones."""

    seed: int = 0

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)
        self.time = 1000 * SECOND
        self.trace: list[str] = []
        self.masters: list = []
        self.processes: dict[int, Process] = {}
        self.files: dict[str, int] = {}  # PID by pidfile path; 0: invalid contents
        self.records: dict[str, int] = {}  # recorded main PID by pidfile path
        self.locks: dict[str, tuple[object, str]] = {}  # (master, daemon name)
        self.waiters: dict[str, list] = {}
        self.writable = True
        self.blind = False  # pidfile lookups fail at random
        self.launches: dict[str, int] = {}
        self._heap: list[tuple[int, int, object]] = []
        self._serial = count()
        self._pids = count(101)
        self._leaves = count(1)

    # Time.

    def at(self, delay: int, callback, *arguments) -> None:
        """Schedule a callback after `delay` nanoseconds."""
        heapq.heappush(
            self._heap, (self.time + delay, next(self._serial), lambda: callback(*arguments))
        )

    def run(self, duration: int = 0, finished=lambda: False) -> None:
        """Advance the clock by `duration`, or until `finished` returns true."""
        end = self.time + duration
        self.at(0, int)  # no-op that flushes already posted events
        while self._heap and self._heap[0][0] <= end and not finished():
            self.time = self._heap[0][0]
            due = []
            while self._heap and self._heap[0][0] == self.time:
                due.append(heapq.heappop(self._heap)[2])
            self.random.shuffle(due)
            self.turn(due)
        if not finished():
            self.time = max(self.time, end)

    def turn(self, due: list) -> None:
        """Run the due callbacks in batches of random size."""
        for callback in due:
            callback()
            if self.random.random() < 0.3:
                self.settle()
        self.settle()

    def settle(self) -> None:
        for master in tuple(self.masters):
            if master in self.masters:
                master.settle()

    def log(self, text: str) -> None:
        self.trace.append(f"{self.time / SECOND:.3f} {text}")

    # Processes.

    def fork(self, path, leaf, role, program, *, ours=True, parent=None) -> Process:
        process = Process(
            next(self._pids), path, leaf, role, program, self.time, ours=ours, parent=parent
        )
        self.processes[process.pid] = process
        self.log(f"{path}: {role} {process.pid} begins in {leaf}")
        return process

    def living(self, path: str, *, ours: bool | None = None) -> list[Process]:
        """Return the live processes of a daemon."""
        return [
            process
            for process in self.processes.values()
            if process.alive and process.path == path and ours in (None, process.ours)
        ]

    def in_leaf(self, leaf: int) -> list[Process]:
        return [process for process in self.processes.values() if process.leaf == leaf]

    def main(self, path: str) -> Process | None:
        """Return the newest live main process for a pidfile."""
        mains = [process for process in self.living(path) if process.role == "main"]
        return mains[-1] if mains else None

    def execute(self, process: Process) -> None:
        """Simulate a successful execve."""
        program = process.program
        if program.lives is not None:
            self.at(program.lives, self.end, process, program.status)
        if program.forks_after is None:
            self._become_main(process)
        else:
            process.role = "launcher"
            self.at(program.forks_after, self._daemonize, process)

    def _daemonize(self, launcher: Process) -> None:
        if launcher.alive:
            program = launcher.program
            self._become_main(
                self.fork(launcher.path, launcher.leaf, "main", program, ours=launcher.ours)
            )
            self.at(program.launcher_after, self.die, launcher, program.launcher_status)

    def _become_main(self, process: Process) -> None:
        process.role = "main"
        program = process.program
        for _ in range(program.workers):
            self.fork(process.path, process.leaf, "worker", program, ours=process.ours)
        number = {"right": process.pid, "wrong": UNRELATED_PID, "dead": DEAD, "half": 0}
        if program.writes in number:
            self.at(program.writes_after, self.write_of, process, number[program.writes])
        if program.writes == "half":
            self.at(program.writes_after + SECOND // 10, self.write_of, process, process.pid)

    def write_of(self, process: Process, number: int) -> None:
        if process.alive:
            self.write(process.path, number)

    def end(self, process: Process, status: int) -> None:
        """Simulate a graceful exit, including pidfile and worker cleanup."""
        if not process.alive:
            return
        program = process.program
        if program.cleans and self.files.get(process.path) == process.pid:
            self.write(process.path, None)
        if process.role == "main" and not program.workers_stay:
            for worker in self.in_leaf(process.leaf):
                if worker.role == "worker":
                    self.at(0, self.die, worker, 15)
        self.die(process, status)

    def die(self, process: Process, status: int) -> None:
        if not process.alive:
            return
        process.alive = False
        self.log(f"{process.path}: {process.role} {process.pid} ends with {status}")
        for master in self.masters:
            master.governor.on_end(process, status)

    def signal(self, process: Process, signal: int) -> None:
        """Deliver a stop signal to a process."""
        program = process.program
        after = program.workers_stop_after if process.role == "worker" else program.stops_after
        if after is not None:
            self.at(after, self.end, process, signal)

    # Files.

    def write(self, path: str, number: int | None) -> None:
        """Write a pidfile, or remove it if `number` is None, and notify the masters."""
        self.log(f"{path} holds {number}")
        if number is None:
            self.files.pop(path, None)
        else:
            self.files[path] = number
        for master in self.masters:
            self.at(self.random.choice([0, 0, SECOND // 20]), master.governor.on_write, path)

    def locked_by(self, master) -> list[str]:
        """Return the pidfile paths locked by a master."""
        return [path for path, (holder, _) in self.locks.items() if holder is master]

    def unlock(self, path: str, master, name: str) -> None:
        """Release a lock. A waiter may take it before the old holder can reacquire it."""
        if self.locks.get(path) != (master, name):
            return
        del self.locks[path]
        waiters = list(self.waiters.get(path, []))
        if waiters and self.random.random() < 0.3:
            self.locks[path] = (waiters[0], waiters[0].governor.waiting[path][0])
        for other in waiters:
            self.at(0, other.governor.on_unlock, path)

    # Test actions.

    def kill_main(self, path: str, status: int = SIGKILL) -> None:
        process = self.main(path)
        if process is not None:
            self.die(process, status)

    def kill_any(self, path: str) -> None:
        """Kill one process of a daemon."""
        living = self.living(path)
        if living:
            self.die(self.random.choice(living), SIGKILL)

    def upgrade(self, path: str, late: int = 0) -> None:
        """Replace the main process. With `late`, the old one exits before the pidfile update."""
        old = self.main(path)
        if old is None:
            return
        program = old.program
        new = self.fork(path, old.leaf, "main", program, ours=old.ours)
        if late:
            self.write(path, None)
            old.role = "old"
            self.die(old, 0)
            self.at(late, self.write_of, new, new.pid)
        else:
            old.role = "old"
            self.write(path, new.pid)
            self.at(self.random.choice([0, SECOND]), self.die, old, 0)

    def start_by_hand(self, path: str) -> None:
        """Start the daemon outside any master, unless it is already running."""
        if not self.living(path):
            process = self.fork(path, -next(self._leaves), "main", Program(), ours=False)
            self.write(path, process.pid)


class SimulatedSmartManager:
    """Simulate one master's system calls for its smart daemons."""

    def __init__(self, world, host: SimulatedHost) -> None:
        self.world, self.host = world, host
        self.lives: dict[str, SmartRun] = {}
        self.waiting: dict[str, tuple[str, int]] = {}  # (name, run) waiting for each lock
        self.absent: dict[str, int] = {}  # when a lookup last found no daemon

    def life_of(self, name: str, run: int) -> SmartRun | None:
        daemon_run = self.lives.get(name)
        return daemon_run if daemon_run is not None and daemon_run.run == run else None

    def post(self, daemon_run: SmartRun, event) -> None:
        self.world.log(f"{daemon_run.name}.{daemon_run.run}: {event}")
        self.world.post(daemon_run.name, event)

    def left(self, daemon_run: SmartRun) -> bool:
        return any(process.alive for process in self.host.in_leaf(daemon_run.leaf))

    # Host events.

    def on_write(self, path: str) -> None:
        for spec in self.world.spec_now.daemons:
            if spec.pidfile == path:
                self.world.post(spec.name, PidfileChanged())

    def on_unlock(self, path: str) -> None:
        name, run = self.waiting.get(path, ("", 0))
        if name:
            self.world.post(name, PidfileUnlocked(run))

    def on_end(self, process: Process, status: int) -> None:
        for daemon_run in tuple(self.lives.values()):
            if not daemon_run.exit_reported and process.pid == (
                daemon_run.named or daemon_run.launched
            ):
                self._report_exit(daemon_run, process, status)
            elif daemon_run.exit_reported and not daemon_run.over and not self.left(daemon_run):
                daemon_run.over = True
                self.post(daemon_run, KillDomainEmpty(daemon_run.run))

    def _report_exit(self, daemon_run: SmartRun, process: Process, status: int) -> None:
        daemon_run.exit_reported = True
        left = self.left(daemon_run)
        daemon_run.over = not left
        if not daemon_run.outcome:  # exited before the spawn outcome was reported
            daemon_run.outcome = True
            if process.role == "helper":
                failure = SpawnFailed(daemon_run.run, "", 0, "", cloned=True)
                self.host.at(0, self.post, daemon_run, failure)
        known = process.parent is self.world
        self.post(daemon_run, Exited(daemon_run.run, status if known else None, left))
        if not known and self.host.random.random() < 0.7:
            delay = self.host.random.choice([0, SECOND // 10, 2 * SECOND])
            self.host.at(delay, self.post, daemon_run, Reaped(daemon_run.run, status))

    # Effects.

    def spawn(self, spec, run: int, program: Program) -> SpawnFailed | None:
        host, path = self.host, spec.pidfile
        locked = host.locks.get(path) == (self.world, spec.name)
        self.world.rule(locked, f"{spec.name} is started without a lock")
        seen = self.absent.get(path) == host.time
        self.world.rule(seen, f"{spec.name}.{run} was started without a pidfile lookup")
        beside = host.living(path, ours=True)
        self.world.rule(not beside, f"{spec.name}.{run} is started beside {beside}")
        if program.clone_errno:
            return SpawnFailed(run, "clone", program.clone_errno, "", cloned=False)
        host.launches[path] = host.launches.get(path, 0) + 1
        leaf = next(host._leaves)
        process = host.fork(path, leaf, "helper", program, parent=self.world)
        daemon_run = SmartRun(spec.name, run, path, leaf, spec, launched=process.pid)
        self.lives[spec.name] = daemon_run
        host.records.pop(path, None)
        if program.fails is not None:
            host.at(program.exec_after, self._fail, daemon_run, process)
        else:
            host.at(program.exec_after, self._execute, daemon_run, process)
        return None

    def _fail(self, daemon_run: SmartRun, process: Process) -> None:
        if process.alive and process.program.fails is not None:
            step, errno = process.program.fails
            daemon_run.outcome = True
            failure = SpawnFailed(daemon_run.run, step, errno, "/x", cloned=True)
            self.host.at(0, self.post, daemon_run, failure)
            self.host.at(0, self.host.die, process, 127 << 8)

    def _execute(self, daemon_run: SmartRun, process: Process) -> None:
        if process.alive:
            daemon_run.outcome = True
            daemon_run.started = ExecOk(daemon_run.run, process.pid, 0, 0, "cgroup")
            self.host.at(0, self.post, daemon_run, daemon_run.started)
            self.host.execute(process)

    def look(self, spec, run: int) -> ProcessFound | ProcessNotFound | LookupFailed | PidfileLocked:
        host, path = self.host, spec.pidfile
        self.absent.pop(path, None)
        if host.blind and host.random.random() < 0.4:
            return LookupFailed(run, f"the pidfile {path} could not be looked at")
        us = (self.world, spec.name)
        if host.locks.get(path, us) != us:
            self.waiting[path] = (spec.name, run)
            waiters = host.waiters.setdefault(path, [])
            if self.world not in waiters:
                waiters.append(self.world)
            return PidfileLocked(run, "another master, or the daemon that had the path before")
        self._cancel_wait(path, spec.name)
        host.locks[path] = us
        daemon_run = self.life_of(spec.name, run)
        number = host.files.get(path)
        chosen, finding = self._decide(path, daemon_run, number)
        leaf = max((process.leaf for process in host.living(path, ours=True)), default=0)
        if chosen is None:
            if daemon_run is None and leaf:
                daemon_run = SmartRun(
                    spec.name, run, path, leaf, spec, exit_reported=True, outcome=True
                )
                self.lives[spec.name] = daemon_run
            left = daemon_run is not None and self.left(daemon_run)
            self.absent[path] = host.time
            return ProcessNotFound(run, finding, left, number is not None)
        if daemon_run is not None and daemon_run.named == chosen.pid and finding:
            return ProcessNotFound(run, finding, has_processes=True, should_log=True)
        if daemon_run is None:
            daemon_run = SmartRun(spec.name, run, path, chosen.leaf, spec, outcome=True)
            daemon_run.leaf = chosen.leaf if chosen.ours else leaf
            self.lives[spec.name] = daemon_run
        if spec.daemonize:
            daemon_run.written = chosen.pid
            if finding:
                host.write(path, chosen.pid)
        return self._accept(daemon_run, chosen, finding or "named")

    def _decide(self, path, daemon_run: SmartRun | None, number) -> tuple[Process | None, str]:
        """Return the daemon's main process and a description of any pidfile problem."""
        recorded = self._alive(daemon_run.named if daemon_run else self.host.records.get(path, 0))
        named = self._alive(number or 0)
        if named is not None and named.path != path:
            named = None
        if named is not None and (recorded is None or named.leaf == recorded.leaf):
            return named, ""
        return recorded, f"the pidfile {path} holds {number}"

    def _alive(self, pid: int) -> Process | None:
        process = self.host.processes.get(pid)
        return process if process is not None and process.alive else None

    def _accept(self, daemon_run: SmartRun, process: Process, reason: str) -> ProcessFound:
        if daemon_run.named != process.pid:
            daemon_run.named, daemon_run.exit_reported, daemon_run.over = process.pid, False, False
        self.host.records[daemon_run.path] = process.pid
        return ProcessFound(daemon_run.run, process.pid, 0, 0, "cgroup", process.born, reason)

    def name(self, spec, run: int) -> ProcessFound | PidfileWriteFailed:
        daemon_run = self.life_of(spec.name, run)
        self.world.rule(
            daemon_run is not None, f"pidfile written for unknown run {spec.name}.{run}"
        )
        process = self._alive(daemon_run.named or daemon_run.launched)
        if process is None:
            return ProcessFound(run, daemon_run.launched, 0, 0, "cgroup", self.host.time, "")
        if not self.host.writable:
            return PidfileWriteFailed(run, f"the pidfile {daemon_run.path} cannot be written")
        self.host.write(daemon_run.path, process.pid)
        daemon_run.written = process.pid
        return self._accept(daemon_run, process, "written")

    def unname(self, spec, run: int) -> None:
        daemon_run = self.lives.get(spec.name)
        self.world.rule(
            daemon_run is None or not self.left(daemon_run),
            f"{spec.name}: pidfile removed while running",
        )
        if (
            daemon_run is not None
            and daemon_run.written
            and self.host.files.get(daemon_run.path) == daemon_run.written
        ):
            self.host.write(daemon_run.path, None)

    def leave(self, spec, run: int) -> None:
        daemon_run = self.lives.pop(spec.name, None)
        if daemon_run is not None and self.left(daemon_run):
            self._check_next(spec)
        self._cancel_wait(spec.pidfile, spec.name)
        self.host.unlock(spec.pidfile, self.world, spec.name)

    def _check_next(self, spec) -> None:
        """Check that a daemon left running can still be found through its pidfile."""
        stops = self.world.supervisor.master.phase == STOPPING
        left = stops or not self.is_changed(spec.name, spec.pidfile)
        self.world.rule(left, f"{spec.name} was left running under an obsolete pidfile")

    def _cancel_wait(self, path: str, name: str) -> None:
        if self.waiting.get(path, ("", 0))[0] != name:
            return
        del self.waiting[path]
        waiters = self.host.waiters.get(path, [])
        if self.world in waiters:
            waiters.remove(self.world)

    def signal(self, daemon_run: SmartRun, signal: int) -> None:
        """Signal the main process or, if it has exited, the remaining processes."""
        state = self.world.state(daemon_run.name)
        policy = self.world.supervisor.specs[daemon_run.name]  # `apply` changes it in place
        is_notified = isinstance(state, Down) and policy.notify_pid
        configured = self.world.supervisor.table.configured.get(daemon_run.name, daemon_run.spec)
        ends = isinstance(state, Stopping) and (
            state.then in (RESTART, CRASHED, UNREADY)
            or daemon_run.spec.legion is not None  # it may move to another node
            or configured.legion is not None  # only the lord may keep it, under the lease
            or daemon_run.name
            in self.world.supervisor.master.manually_stopped  # an ordered stop may be delayed
            or self.is_changed(daemon_run.name, daemon_run.path)
            or self.world.supervisor.master.smart_fate == "stop"
            or self.world.ended.get(daemon_run.name, -1) >= run_start_time(self.host, daemon_run)
        )
        self.world.rule(
            is_notified or ends or daemon_run.asked,
            f"{daemon_run.name}.{daemon_run.run} is signalled in {state}",
        )
        if isinstance(state, Stopping) and state.then == RESTART:
            asked = self.world.requested.get(daemon_run.name, -1)
            self.world.rule(
                asked >= run_start_time(self.host, daemon_run), "restarted without a request"
            )
        if ends and not daemon_run.asked:
            daemon_run.asked = True
            spec = self.world.supervisor.specs[daemon_run.name]  # `apply` changes it in place
            steps = 2 if signal == spec.reload_signal else 1  # the stop signal follows
            self.host.at(steps * spec.stop_timeout + 1, self._check_deadline, daemon_run)
        process = self._alive(daemon_run.named) or self._alive(daemon_run.launched)
        if daemon_run.named and self._alive(daemon_run.named) is None:
            process = None
        targets = [process] if process else self.host.in_leaf(daemon_run.leaf)
        for target in targets:
            if target.alive and target.role != "helper" and not (is_notified and signal == 1):
                self.host.signal(target, signal)

    def is_changed(self, name: str, path: str) -> bool:
        """Return whether the daemon's next run uses a different pidfile."""
        wanted = {spec.name: spec.pidfile for spec in self.world.spec_now.daemons}
        moved = self.world.relocated and not path.startswith("/")
        return name in wanted and (moved or wanted[name] != path)

    def _check_deadline(self, daemon_run: SmartRun) -> None:
        gone = not self.left(daemon_run) and self._alive(daemon_run.named) is None
        held = self.lives.get(daemon_run.name) is daemon_run
        self.world.rule(
            gone or daemon_run.killed or not held, f"{daemon_run.name} was not killed in time"
        )

    def kill(self, daemon_run: SmartRun) -> None:
        state = self.world.state(daemon_run.name)
        self.world.rule(isinstance(state, Stopping), f"{daemon_run.name} is killed in {state}")
        is_due = daemon_run.asked or daemon_run.name in self.world.to_kill
        self.world.rule(
            state.then in (RESTART, CRASHED, UNREADY) or is_due or not daemon_run.named,
            f"{daemon_run.name} is killed by a stop",
        )
        daemon_run.killed = True
        self.host.at(0, self._die, daemon_run)

    def _die(self, daemon_run: SmartRun) -> None:
        """Kill the main process and all current members of the run's cgroup."""
        targets = self.host.in_leaf(daemon_run.leaf)
        self.host.random.shuffle(targets)
        for target in targets:
            self.host.die(target, SIGKILL)
        process = self._alive(daemon_run.named)
        if process is not None:
            self.host.die(process, SIGKILL)

    # Invariants.

    def audit(self) -> None:
        for name, state in self.world.supervisor.states.items():
            if isinstance(state, Down | Finished):
                self.world.rule(name not in self.lives, f"{name} is down but held")
        held = set(self.host.locked_by(self.world))
        wanted = {
            spec.pidfile
            for name, spec in self.world.supervisor.specs.items()
            if not isinstance(self.world.supervisor.states[name], Down)
        }
        self.world.rule(held <= wanted, f"locks held without a daemon: {held - wanted}")

    def drop(self) -> None:
        """Release a dead master's locks and kill its children that have not yet exec'd."""
        for waiters in self.host.waiters.values():
            if self.world in waiters:
                waiters.remove(self.world)
        for path in self.host.locked_by(self.world):
            self.host.unlock(path, *self.host.locks[path])
        assert not self.host.locked_by(self.world)
        for process in self.host.processes.values():
            if process.parent is self.world and process.alive and process.role == "helper":
                process.alive = False
        self.lives.clear()
        self.waiting.clear()


def run_start_time(host: SimulatedHost, daemon_run: SmartRun) -> int:
    """Return the start time of a run's main process, or 0 if there is none."""
    process = host.processes.get(daemon_run.named or daemon_run.launched)
    return process.born if process is not None else 0
