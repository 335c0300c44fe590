"""The lives of daemons: holds what runs of each until nothing is left.

It performs what the machines of daemons ask for, and hands what becomes of a run back as events. It
decides nothing about a daemon. What a start needs is `master.prepare`'s, and to run that is
`process.launch`'s; what belongs to the master's own process is `master.process`'s.
"""

from __future__ import annotations

import os
from errno import EAGAIN, EIO, EMFILE, ENFILE, ENOBUFS, ENOMEM
from time import monotonic_ns

from lowsuper.core.daemon import Awaiting, Looking, Starting, Up
from lowsuper.core.errors import KernelError
from lowsuper.core.events import (
    Emptied,
    Exited,
    Halt,
    Reaped,
    SpawnFailed,
    Timer,
    Unseen,
)
from lowsuper.core.model import has_smart, is_attended
from lowsuper.core.notes import DaemonReaped
from lowsuper.core.units import SIGKILL
from lowsuper.linux.pidfd import peek_child_status, send_signal
from lowsuper.master import prepare
from lowsuper.process.launch import Launcher, Reserve
from lowsuper.process.life import Life
from lowsuper.process.plan import EXEC, SpawnPlan
from lowsuper.process.spawn import Child, pack

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from typing import Protocol

    from lowsuper.cgroup.leaf import Leaf
    from lowsuper.control.instance import Claim
    from lowsuper.core.daemon import State
    from lowsuper.core.events import Absent, DaemonEvent, Found, HeldBy, NotNamed
    from lowsuper.core.handover import SavedRuns
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.notes import Note
    from lowsuper.core.reexec import Snapshot
    from lowsuper.core.units import Ns, RunId
    from lowsuper.linux.inotify import Watcher
    from lowsuper.linux.listener import Listener
    from lowsuper.linux.loop import Loop
    from lowsuper.master.early import Early
    from lowsuper.notify.probes import Launch
    from lowsuper.notify.readiness import Attendance
    from lowsuper.pidfile.adopt import Governor
    from lowsuper.pidfile.life import Informant, SmartLife
    from lowsuper.process.activation import Activation
    from lowsuper.process.environment import Surroundings
    from lowsuper.process.killdomain import Domains
    from lowsuper.process.launch import Start
    from lowsuper.process.plan import Identity, Limit
    from lowsuper.process.spare import Spares
    from lowsuper.process.spawn import Spawner

    class Owner(prepare.Owner, Protocol):
        """The master's process: see `master.process`."""

        def say(self, note: Note) -> None:
            """Tell the operator."""

        def say_line(self, line: str) -> None:
            """Tell the operator something that no machine has decided."""

        def post_daemon(self, name: str, event: DaemonEvent) -> None:
            """Queue an event for the machine of a daemon."""

        def told_status(self, name: str) -> None:
            """Take note that a daemon has told another status of itself."""

        def legion_of(self, name: str) -> str | None:
            """Return the legion of a daemon; None: it runs on every node."""

        def until_of(self, legion: str) -> Ns:
            """Return until when this node is a legion's lord, CLOCK_BOOTTIME; 0: any time."""


SHORT = (EAGAIN, EIO, EMFILE, ENFILE, ENOBUFS, ENOMEM)
"""What the kernel says when it lacks something that it may have in a moment."""
AGAIN: Ns = 100_000_000
MOST_CLOSED = 64  # lives in one turn
CLOSE_KEY = "close\0"  # of a timer; no daemon has a name with such a character


class Runs:
    """Performs what the machines of daemons ask for."""

    # Until there is a need for them:
    _smart: Governor | None = None
    _attending: Attendance | None = None
    _spares: Spares | None = None
    _wants_spares = False  # some daemon may have one from its first run on
    informant: Informant | None = None  # of the ends of what is not our child
    activation: Activation | None = None  # watches the sockets of on-demand daemons
    early: Early | None = None  # daemons that were started before us

    def __init__(
        self,
        owner: Owner,
        loop: Loop,
        spawner: Spawner,
        children: dict[int, Callable[[], None]],
        domains: Domains,
        *,
        watcher: Watcher,
        surroundings: Surroundings,
        claim: Claim | None,
        null_fd: int,
        limits: tuple[Limit, ...],
    ) -> None:
        """Begin with none.

        Args:
            owner: the master's process.
            loop: calls back.
            spawner: starts programs.
            children: what is called when a child has ended, by its pid; shared with `owner`.
            domains: the kill domains.
            watcher: of files.
            surroundings: environment and directory of what is started.
            claim: has the directory of the socket at which daemons notify.
            null_fd: /dev/null; it stays the owner's.
            limits: those that give daemons back what the master changed of its own.
        """
        self._owner, self._loop, self._spawner = owner, loop, spawner
        self._children, self._domains, self._watcher = children, domains, watcher
        self._surroundings, self._claim, self._null_fd = surroundings, claim, null_fd
        self._reserve = Reserve()
        self._launcher = Launcher(spawner, domains)
        self._preparer = prepare.Preparer(
            owner,
            domains,
            surroundings,
            lambda: self._attendance,
            null_fd=null_fd,
            limits=limits,
            find_place=lambda: "" if claim is None else claim.directory,
        )
        self._lives: dict[str, Life | SmartLife] = {}
        self._checks: dict[str, Ns] = {}  # when the next health check of each daemon is due
        self._over: list[Life | SmartLife] = []

    def use(self, spec: MasterSpec, identities: Mapping[str, Identity]) -> None:
        """Adopt a new configuration, and who its daemons are."""
        running = (each.name for each in spec.daemons if each.name in self._lives)
        self._reserve.hold(running, len(self._lives), self._count_promised())
        self._preparer.use(spec, identities)
        if has_smart(spec):
            self._governor.use(spec, identities, self._surroundings.environment.path)
        self._wants_spares = any(
            each.quick_restart or each.requires or each.wants for each in spec.daemons
        )
        if self._spares is not None:
            self._spares.use(spec)

    def release_reservations(self) -> None:
        """Release the descriptors that `use` reserved for the daemons running at that time."""
        self._reserve.release()

    def forget_plans(self, legion: str | None = None) -> None:
        """Prepare daemons anew at their next start, or those of a legion: what they get differs."""
        self._preparer.forget(legion)
        if self._spares is not None:
            self._spares.renew()

    def prepare_for(self, spec: MasterSpec, identity: Identity) -> None:
        """Have what is needed later, before the master becomes another user."""
        if has_smart(spec):
            self._governor.prepare_for(spec, identity)
        if any(map(is_attended, spec.daemons)):
            self._attendance.prepare()

    # Another program takes the place of this one: see `master.reexec`.

    def hand_over(self) -> SavedRuns:
        """Return the state for the `resume` methods of the next program."""
        while self._over:
            self.end_turn()
        return {
            "told": None if self._attending is None else self._attending.hand_over(),
            "smart": None if self._smart is None else self._smart.hand_over(),
            "checks": self._checks,
            "environments": self._preparer.hand_over(),
            "lives": {
                name: life.hand_over()
                for name, life in self._lives.items()
                if isinstance(life, Life) and not life.over
            },
        }

    def prepare_exec(self) -> None:
        """Detach from the keepers of smart daemons, and terminate the spare processes."""
        if self._smart is not None:
            self._smart.prepare_exec()
        if self._spares is not None:
            self._spares.close()

    def resume_readiness(self, saved: SavedRuns) -> None:
        """Take over the notification sockets and readiness pipes."""
        self._preparer.resume(saved.get("environments", {}))
        if saved["told"] is not None:
            self._attendance.resume(saved["told"])

    def resume_pidfiles(self, snapshot: Snapshot, locate: Callable[[str], str]) -> None:
        """Take over the pidfiles of smart daemons. `locate` makes a path absolute."""
        saved = snapshot.saved["runs"]["smart"]
        if saved is not None:
            self._governor.resume({spec.name: spec for spec, _ in snapshot.daemons}, saved)
            return
        for spec, state in snapshot.daemons:  # the state is older than version 3
            if spec.pidfile is not None:
                self._governor.open(snapshot.spec)
                if isinstance(state, Up):
                    self._governor.recall(spec, locate(spec.pidfile), state.pid, snapshot.taken)

    def resume(self, spec: DaemonSpec, state: State, saved: SavedRuns) -> None:
        """Take over the descriptors and timers of a daemon; `reactivate` follows."""
        run, known = state.run, saved["lives"].get(spec.name)
        if known is not None:
            plan = SpawnPlan(name=spec.name, role=EXEC, programs=(), argv=(), envp=(), fds=())
            leaf = None
            if known["leaf"] is not None:
                path, directory_fd, limited = known["leaf"]
                leaf = self._domains.open_leaf(path, directory_fd, limited=limited)
            life = self._begin_plain(run, plan, Child(*known["child"]), leaf, known["rung"])
            life.resume(known)
            self._attend(spec, run, life)
            self._expect_next(spec, run)
        if spec.listen:
            self._preparer.resume_sockets(spec)
        if isinstance(state, Up) and state.ready and spec.health is not None:
            self.check(spec, run, saved["checks"].get(spec.name) or self._loop.now())
        self.moved(spec.name, state)

    def reactivate(self, spec: DaemonSpec, state: State) -> None:
        """Find a smart daemon's processes again, and restart a readiness probe."""
        from lowsuper.core import reexec

        if spec.pidfile is not None and isinstance(state, Up | Awaiting | Looking):
            result = self.look(spec, state.run)
            status = None if isinstance(state, Looking) else peek_child_status(state.pid)
            event = reexec.catch_up(state, result, status, left=spec.name in self._lives)
            self._owner.post_daemon(spec.name, event)
            self.moved(spec.name, state)
        life = self._lives.get(spec.name)
        if isinstance(state, Starting) and isinstance(life, Life):
            life.use_plan(self._preparer.prepare(spec).plan)
        if reexec.needs_probe(spec, state):
            self.await_ready(spec, state.run)

    def end_turn(self) -> None:
        """Close what is over; nobody waits for that, so of many the rest has to."""
        if not self._over:
            return
        count = max(MOST_CLOSED, len(self._over) - len(self._lives))  # bounds the backlog
        over, self._over = self._over[:count], self._over[count:]
        if self._over:
            self._loop.set_timer(CLOSE_KEY, self._loop.now(), _nothing)  # so there is a next turn
        for life in dict.fromkeys(over):  # one that is over may have been followed at once, too
            if self._lives.get(life.name) is life:
                if not life.over:
                    continue  # another process has taken the place of the one that ended
                del self._lives[life.name]
            self._release(life)

    def find_sockets(self, spec: DaemonSpec) -> tuple[Listener, ...]:
        """Return the sockets that are kept for a daemon: see `Preparer.find_sockets`."""
        return self._preparer.find_sockets(spec)

    def repair_sockets(self, spec: DaemonSpec) -> None:
        """Repair a daemon's unusable sockets: see `Sockets.repair`."""

        def before_close(fd: int) -> None:
            self._owner.say_line(f"{spec.name}: a listening socket is unusable; reopening it")
            if self.activation is not None:
                self.activation.release(fd)

        self._preparer.repair_sockets(spec, before_close)

    def close(self) -> None:
        """Let go of every run."""
        if self._spares is not None:
            self._spares.close()
        while self._over:
            self.end_turn()
        for life in self._lives.values():
            self._release(life)
        self._preparer.close()
        for held in (self._smart, self._attending):
            if held is not None:
                held.close()

    def moved(self, name: str, state: State) -> None:
        """Take note that a daemon is in another state now."""
        if not isinstance(state, Up):
            self._checks.pop(name, None)
        if self._attending is not None:
            self._attending.moved(name, state)
        if self._spares is not None:
            self._spares.moved(name, state)

    def leaf_of(self, name: str) -> str | None:
        """Return the directory of a daemon's cgroup; None: it has none."""
        life = self._lives.get(name)
        leaf = None if life is None or life.over else life.leaf
        return None if leaf is None else leaf.path

    def _release(self, life: Life | SmartLife) -> None:
        for pid in life.pids:
            callback = self._children.get(pid)
            if callback is not None and life.owns(callback):
                del self._children[pid]
        if self._attending is not None:
            self._attending.forget(life.name, life)
        if isinstance(life, Life) and life.name not in self._lives:
            self._preparer.move_plan(life.name, None)
        try:
            life.release()
        except OSError as error:
            self._owner.say_line(str(error))

    def rename(self, name: str, new: str) -> None:
        """Let what runs of a daemon have another name from now on."""
        self._reserve.release(name)  # the old process keeps its descriptors
        life = self._lives.pop(name)
        if self._attending is not None:
            self._attending.rename(name, new, life)
        self._preparer.move_plan(name, new)
        life.name = new
        self._lives[new] = life
        limit = self._loop.time_of(name)
        if limit:
            self._loop.cancel_timer(name)
            self.set_timer(new, life.run, limit)

    def set_timer(self, name: str, run: RunId, at: Ns) -> None:
        """Set the daemon's only timer."""
        self._loop.set_timer(name, at, lambda: self._on_timer(name, run))

    def _on_timer(self, name: str, run: RunId) -> None:
        if self._attending is not None:
            later = self._attending.awaited_until(name, run)
            if later > monotonic_ns():
                self.set_timer(name, run, later)
                return
        self._owner.post_daemon(name, Timer(run))

    def cancel_timer(self, name: str) -> None:
        """Forget the daemon's timer."""
        self._loop.cancel_timer(name)

    def spawn(self, spec: DaemonSpec, run: RunId) -> SpawnFailed | None:
        """Start a program; what failed at once is returned, the rest comes as events."""
        opened: list[int] = []
        try:
            self._make_room(spec.name)
            start = self._prepare_run(spec, run, opened)
            spare = self._take_prepared(start)
            last = self._put_away(spec, takes_leaf=spare is None)
            child, leaf = spare or self._launcher.launch(
                start,
                run,
                last,
                until=0 if spec.legion is None else self._owner.until_of(spec.legion),
                tell=self._tell_launch(spec) if start.survives else None,
            )
        except OSError as error:
            if self._attending is not None:
                self._attending.close_pipe(spec.name)
            return fail_spawn(run, error)
        finally:
            for fd in opened:
                os.close(fd)
        self._loop.give_way()
        try:
            self._hold(spec, run, start, child, leaf)
        except Exception:
            # The next start will not know of it.
            self.kill(spec.name, run)
            send_signal(child.pidfd, SIGKILL, group=True)
            raise
        return None

    def _prepare_run(self, spec: DaemonSpec, run: RunId, opened: list[int]) -> Start:
        """Create what one run needs. The caller closes the descriptors added to `opened`."""
        if spec.listen:
            self.repair_sockets(spec)
        start = self._preparer.prepare(spec, anew=bool(spec.envfile))
        plan = self._preparer.started[spec.name] = start.plan
        if spec.credentials:
            from lowsuper.process.credentials import supply

            plan, mount_fd = supply(plan)
            opened.append(mount_fd)
        if spec.ready is not None:
            self._attendance.look_ahead(spec)
            if spec.ready.kind == "fd":
                write_fd, packed = self._attendance.open_pipe(spec, run, plan)
                opened.append(write_fd)
                return start.replace(plan=plan, packed=(packed,))
            if spec.ready.kind == "log":
                daemons = self._owner.spec.daemons
                plan = self._attendance.relay_output(spec, run, plan, daemons, opened)
        return start if plan is start.plan else start.replace(plan=plan, packed=(pack(plan),))

    def _take_prepared(self, start: Start) -> tuple[Child, Leaf] | None:
        """Return the process of a start that is there already, and its leaf."""
        found = None if self.early is None else self.early.take(start)
        return found or (None if self._spares is None else self._spares.take(start))

    def _make_room(self, name: str) -> None:
        """See that there are descriptors for one more daemon, and to see all to their ends.

        Raises:
            KernelError: EMFILE.
        """
        while True:
            try:
                self._reserve.admit(name, self._lives, self._count_promised())
            except KernelError:
                if not self._over:
                    raise
                self.end_turn()  # what is over has some: with many restarts at once, most of them
            else:
                return

    def _count_promised(self) -> int:
        """Return how many descriptors the ends of what runs will take: one or two for each."""
        return len(self._lives) + (0 if self._smart is None else self._smart.count)

    def _tell_launch(self, spec: DaemonSpec) -> Callable[[Leaf], None]:
        return lambda leaf: self._governor.launching(spec, leaf)

    def _hold(
        self, spec: DaemonSpec, run: RunId, start: Start, child: Child, leaf: Leaf | None
    ) -> None:
        """Begin the life of what was started."""
        if start.survives:
            smart = self._begin_smart(spec, run)
            launch = Life(
                self._loop,
                run,
                start.plan,
                child=child,
                leaf=leaf,
                rung=start.rung,
                post=smart.on_launch,
            )
            self._children[child.pid] = launch.on_exit
            smart.launched(launch)
            self._attend(spec, run, smart)
            self._governor.launched(spec, run, smart, launch)
            return

        self._attend(spec, run, self._begin_plain(run, start.plan, child, leaf, start.rung))
        self._loop.attempt(self._expect_next, spec, run)

    def _expect_next(self, spec: DaemonSpec, run: RunId) -> None:
        """Have the next process of a daemon prepared, if it is worth it: see `core.spare`."""
        if self._spares is None:
            if run == 1 and not self._wants_spares:
                return  # as with most daemons, for which it costs nothing, not even its import
            from lowsuper.process.spare import Spares

            self._spares = Spares(
                self._loop, self._launcher, self._children, self._owner.spec, self._prepare_spare
            )
        self._spares.expect(spec, run + 1)

    def _prepare_spare(self, spec: DaemonSpec) -> Start | None:
        """Return what a daemon would be started with now; None: there is no room for more."""
        if not self._reserve.is_ample(self._count_promised()):
            return None
        return self._preparer.prepare(spec, anew=bool(spec.envfile))

    def _begin_plain(
        self, run: RunId, plan: SpawnPlan, child: Child, leaf: Leaf | None, rung: str
    ) -> Life:
        """Return a life of a daemon that ends with us, which is among the lives from now on."""

        def post(event: DaemonEvent) -> None:
            self._owner.post_daemon(life.name, event)
            if life.over and isinstance(event, Exited | Emptied):
                self._over.append(life)

        life = Life(self._loop, run, plan, child=child, leaf=leaf, rung=rung, post=post)
        self._lives[life.name] = life
        self._children[child.pid] = life.on_exit
        return life

    def _put_away(self, spec: DaemonSpec, *, takes_leaf: bool) -> Leaf | None:
        """Make room for the next life of a daemon; return the leaf of the last if it is of use."""
        before = self._lives.pop(spec.name, None)
        if before is None:
            return None
        leaf = before.take_leaf() if takes_leaf and spec.pidfile is None else None
        if not before.over:
            self._over.append(before)  # it was given up: not even SIGKILL ended it
        return leaf

    def _begin_smart(self, spec: DaemonSpec, run: RunId) -> SmartLife:
        """Return an empty life of a smart daemon, which is among the lives from now on."""
        from lowsuper.pidfile.life import SmartLife, find_patience

        name = spec.name

        def post(event: DaemonEvent) -> None:
            self._owner.post_daemon(name, event)
            if isinstance(event, Reaped):
                self._owner.say(DaemonReaped(name, life.reaped_pid, event.status))
            elif life.over and isinstance(event, Exited | Emptied):
                self._over.append(life)

        before = self._lives.get(name)
        if before is not None:
            self._over.append(before)
        life = SmartLife(
            self._loop,
            name,
            run,
            post=post,
            patience=find_patience(spec),
            informant=self.informant,
        )
        self._lives[name] = life
        if is_attended(spec):
            self._attendance.begin(spec, run, life, found=True)
        return life

    def signal(
        self, name: str, run: RunId, signal: int, *, group: bool = True, wakes: bool = False
    ) -> None:
        """Send a signal to a daemon and, with `group`, its group; or to what it left behind.

        With `wakes` they go on, if somebody has stopped them by SIGSTOP.
        """

        def tell(life: Life | SmartLife) -> None:
            life.signal(signal, group=group)
            if wakes:
                life.wake()

        self._act(name, run, "signal", tell)

    def await_ready(self, spec: DaemonSpec, run: RunId) -> None:
        """See when a daemon is ready; Unready and Ready follow. Its next state ends that."""
        self._attendance.await_ready(spec, run, *self._find_launch(spec, run))

    def check(self, spec: DaemonSpec, run: RunId, at: Ns) -> None:
        """See at a time whether a daemon is well; Checked follows, unless it moves."""
        self._checks[spec.name] = at
        self._attendance.check(spec, run, at, lambda: self._find_launch(spec, run), self.activation)

    def _find_launch(self, spec: DaemonSpec, run: RunId) -> tuple[int, Launch]:
        """Return the pid of a daemon's main process, and what it was started with."""
        from lowsuper.notify.readiness import make_launch

        life = self._lives.get(spec.name)
        pid = 0 if life is None or life.run != run else life.known_pid
        environment = self._surroundings.environment
        return pid, make_launch(environment, lambda: self._preparer.plan_of(spec))

    def _attend(self, spec: DaemonSpec, run: RunId, life: Life | SmartLife) -> None:
        """Listen to a run that was just started, if it has something to tell."""
        if self._attending is not None:
            self._attending.begin(spec, run, life, found=False)

    @property
    def _attendance(self) -> Attendance:
        """What daemons tell of themselves; without one it costs nothing, not even its import."""
        if self._attending is None:
            from lowsuper.notify.probes import Crew
            from lowsuper.notify.readiness import Attendance

            crew = Crew(
                self._loop,
                self._spawner,
                self._children,
                self.put_over,
                null_fd=self._null_fd,
                find_output=lambda spec: (
                    self._owner.logs.find_rings(spec),
                    self._preparer.uid_of(spec),
                ),
            )
            claim = self._claim
            has_place = claim is not None and claim.directory
            self._attending = Attendance(
                crew,
                path=f"{claim.directory}/{claim.name}.notify" if claim and has_place else "",
                instance=lambda: self._domains.instance,
                post=self._owner.post_daemon,
                say=self._owner.say_line,
                changed=self._owner.told_status,
            )
        return self._attending

    def status_of(self, name: str) -> str | None:
        """Return what a daemon last told of its status by sd_notify(3); None: nothing."""
        return None if self._attending is None else self._attending.status_of(name)

    def phase_of(self, name: str) -> str:
        """Return "reloading" or "stopping" if a daemon told so by sd_notify(3), else ""."""
        return "" if self._attending is None else self._attending.phase_of(name)

    def kill(self, name: str, run: RunId) -> None:
        """SIGKILL everything of a daemon."""
        self._act(name, run, "kill", lambda life: life.kill())

    @property
    def _governor(self) -> Governor:
        """What governs the smart daemons; without one it costs nothing, not even its import."""
        if self._smart is None:
            from lowsuper.pidfile.adopt import Governor

            self._smart = Governor(
                self._loop,
                self._domains,
                self._watcher,
                children=self._children,
                begin_life=self._begin_smart,
                post=self._owner.post_daemon,
                say=self._owner.say_line,
                helper=self._spawner.identify_helper(),
            )
        return self._smart

    def open_records(self, spec: MasterSpec) -> None:
        """Open the directory of records, if the configuration has a smart daemon.

        Raises:
            KernelError: it cannot be had, or is not to be trusted.
        """
        if has_smart(spec):
            self._governor.open(spec)

    def look(self, spec: DaemonSpec, run: RunId) -> Found | Absent | Unseen | HeldBy:
        """See whether a smart daemon runs, and watch it if it does."""
        if not self._governor.holds(spec.name):
            try:
                self._make_room(spec.name)
            except KernelError as error:
                return Unseen(run, f"{spec.name} could not be looked for: {error}")
        return self._governor.look(spec, run)

    def name(self, spec: DaemonSpec, run: RunId) -> Found | NotNamed:
        """Write the pidfile of the program that runs."""
        return self._governor.name(spec, run)

    def unname(self, spec: DaemonSpec, run: RunId) -> None:
        """Remove the pidfile that `name` has written, if it is still that one."""
        self._governor.unname(spec, run)

    def vouch(self, spec: DaemonSpec, pid: int, uid: int) -> Iterator[None]:
        """Take somebody's word for which process a smart daemon is: see `Governor.vouch`."""
        return self._governor.vouch(spec, pid, uid)

    def withdraw(self, name: str) -> None:
        """Forget what was said of a smart daemon."""
        self._governor.withdraw(name)

    def leave(self, spec: DaemonSpec, run: RunId) -> None:
        """Let go of a smart daemon and of its pidfile."""
        self._governor.leave(spec)
        life = self._lives.get(spec.name)
        if life is not None and life.run == run and not life.over:
            del self._lives[spec.name]
            self._over = [each for each in self._over if each is not life]
            self._release(life)

    def _act(
        self,
        name: str,
        run: RunId,
        what: str,
        act: Callable[[Life | SmartLife], None],
        told: str = "",
    ) -> None:
        """Do something to a run, if it is still there; what fails for want of room is tried again.

        Args:
            name: of the daemon.
            run: of the daemon.
            what: is done, in a word.
            act: does it.
            told: why it has failed the last time.
        """
        life = self._lives.get(name)
        if life is None or life.run != run or life.over:
            return
        try:
            act(life)
        except OSError as error:
            why = str(error)
            if why != told:
                self._owner.say_line(f"{name}: {what}: {why}")
            if error.errno in SHORT:
                at = self._loop.now() + AGAIN
                self._loop.set_timer(
                    f"{what}\0{name}", at, lambda: self._act(name, run, what, act, why)
                )

    def fence(self, legion: str, until: Ns) -> None:
        """See that nothing of a legion's daemons is left at `until`, CLOCK_BOOTTIME."""
        for name, life in self._lives.items():
            if life.over or self._owner.legion_of(name) != legion:
                continue
            try:
                is_fenced = life.fence(until)
            except OSError as error:
                # A shortage is no evidence against the daemon. A deadline remains in force, and
                # the next renewal repeats the check.
                self._owner.say_line(f"{name}: cannot verify the legion deadline: {error}")
                is_fenced = error.errno in SHORT
            if not is_fenced:
                self._owner.post_daemon(
                    name, Halt("nothing can end it in time if this master dies")
                )

    def put_over(self, life: Life) -> None:
        """Release a life after this turn."""
        self._over.append(life)

    def uid_of(self, spec: DaemonSpec) -> int:
        """Return the user that a daemon runs as."""
        return self._preparer.uid_of(spec)


def _nothing() -> None:
    return


def fail_spawn(run: RunId, error: OSError) -> SpawnFailed:
    """Return what is said of a start that failed before there was a process."""
    if isinstance(error, KernelError):
        subject = error.subject
        return SpawnFailed(
            run, error.call, error.errno or 0, subject, cloned=False, advice=error.advice
        )
    return SpawnFailed(run, "open", error.errno or 0, str(error.filename or ""), cloned=False)
