"""The process outside a jail, which performs the actions of the jail's state machine.

This process must be single-threaded to fork into a PID namespace. Its child sets up the jail and
runs the master inside it. `jail.channel` describes the messages between the two.
"""

from __future__ import annotations

import os
from errno import ECONNRESET, EPIPE

from lowsuper.core.errors import KernelError
from lowsuper.core.events import (
    Announce,
    Boot,
    Finish,
    HookEnded,
    KillHook,
    LoadConfig,
    Loaded,
    LoadRefused,
    ReloadTouched,
    ReopenLogs,
    RunHook,
    SelectFifo,
    Signalled,
    WritePidfiles,
)
from lowsuper.core.hook import ChangeDirectory, SetVariable
from lowsuper.core.units import SECOND, SIGKILL, Ns
from lowsuper.core.values import EnvChange
from lowsuper.jail import decide
from lowsuper.jail.channel import EXIT_FAILED, Gate, receive, send
from lowsuper.jail.inside import live
from lowsuper.jail.process import Cell
from lowsuper.jail.root import Place
from lowsuper.linux import pidfd
from lowsuper.linux.loop import READ, format_traceback
from lowsuper.master.access import Access
from lowsuper.master.files import Reloading
from lowsuper.master.runtime import Runtime
from lowsuper.process.killdomain import enter_place, leave_place, renew_place
from lowsuper.process.plan import change_environment

TYPE_CHECKING = False
if TYPE_CHECKING:
    import _socket
    from collections.abc import Callable
    from typing import Never

    from lowsuper.control.instance import Claim
    from lowsuper.core.hook import Hook
    from lowsuper.core.jail import Jail
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.notes import Note
    from lowsuper.jail.chroot import Joined
    from lowsuper.jail.control import OuterAnswers
    from lowsuper.jail.decide import Action, Event
    from lowsuper.jail.inside import Supervise
    from lowsuper.jail.setns import Joiner
    from lowsuper.log.master import Log
    from lowsuper.master.files import Files
    from lowsuper.network.links import Wiring
    from lowsuper.process.life import Life

TIMER, REST_TIMER, GO_TIMER = "jail", "rest", "go"
REST_PATIENCE = 2 * SECOND  # for the remaining processes of a dead master to exit


class Jailer:
    """Creates and monitors a jail, and forwards requests to the master inside it."""

    # Created on first use.
    _cell: Cell | None = None
    # the master has exited, but other processes remain
    _dead: tuple[Cell, decide.JailEnded] | None = None
    _joiner: Joiner | None = None
    offered: MasterSpec | None = None  # sent to the jailed master for `apply`, not yet confirmed
    _links: Wiring | None = None
    relay: Callable[[list[str]], None] | None = None  # forwards messages to `lowsuper run`

    def __init__(
        self,
        spec: MasterSpec,
        log: Log,
        files: Files,
        announce: Callable[[], None],
        supervise: Supervise,
        *,
        claim: Claim,
    ) -> None:
        """Set up the event loop, external interfaces and cgroup of the outer process.

        Args:
            on_started: Called once, after all daemons have been started.
            supervise: Runs the master inside the jail.

        Raises:
            KernelError: A required kernel feature or resource is unavailable.
        """
        self._spec, self._log, self._claim, self.preview = spec, log, claim, files.preview
        self._announce, self._supervise = announce, supervise
        self._state = decide.Outside()
        self._queue: list[Event] = []
        self._exit_code: int | None = None
        self._over: list[Life] = []  # finished hook runs that await release
        self._runtime = Runtime(log, self, lambda signal: self.post_master(Signalled(signal)))
        self._loop = self._runtime.loop
        self._access = Access(self._runtime, log, self, claim, spec, find_jail=self._find_jail)
        self._reloading = Reloading(
            self._loop, log, self._access, files, accept=self._accept, take=self._reload
        )
        self._use(spec)
        self._access.begin(spec)
        self._cgroup = enter_place(spec)

    def run(self) -> int:
        """Supervise the jail until its final exit, and return the exit code."""
        self._queue.append(Boot())
        self._settle()
        self._access.open_control_socket()
        self._log.flush()
        while self._exit_code is None:
            self._runtime.run_turn(self._settle)
            over, self._over = self._over, []
            self._runtime.attempt(*(life.release for life in over))
            self._log.flush()
        code = self._exit_code or (EXIT_FAILED if self._runtime.failures else 0)
        self._close(code)
        return code

    def _close(self, code: int) -> None:
        self._access.withdraw()
        cgroup = self._cgroup
        if cgroup is not None:
            self._runtime.attempt(lambda: leave_place(cgroup, self.say_line))
        self._access.close(code)
        self._runtime.close()

    # Events.

    def _settle(self) -> None:
        if self._dead is not None and _is_childless():
            self._bury()
        while self._queue:
            event = self._queue.pop(0)
            now = self._loop.now()
            self._state, actions = decide.step(self._spec, self._state, event, now)
            for action in actions:
                try:
                    self._perform(action)
                except Exception as error:  # keep supervising the jail
                    self._excuse(action, error)
        if self._state.goal == decide.STOP:
            self._access.tell("stopping", " in a jail")
        elif self._state.ready and self._state.goal == decide.RUN:
            self._access.tell("ready", " in a jail")

    def _excuse(self, action: Action, error: Exception) -> None:
        """Log an action's unexpected error, then retry the action or post its failure event."""
        what = type(action).__name__
        self.say_line(f"internal error in {what}; continuing: {format_traceback(error)}")
        match action:
            case decide.MakeJail():
                self._give_up(str(error))
            case decide.LetJailGo():
                self._loop.set_timer(GO_TIMER, Ns(self._loop.now() + SECOND), self._let_go)
            case RunHook():
                self.hook_ended(HookEnded(-1, str(error)))
            case decide.MakeNetwork():
                self._queue.append(decide.NetworkMade(str(error)))
            case decide.RemoveNetwork():
                self._queue.append(decide.NetworkRemoved(str(error)))
            case LoadConfig():
                self._queue.append(LoadRefused())
            case _:
                return

    def _on_packets(self) -> None:
        """Read pending messages from the jail. Its exit is detected by pidfd, not by EOF."""
        cell = self._cell
        while cell is not None:
            try:
                words, fds = receive(cell.channel)
            except BlockingIOError:
                return
            except ConnectionResetError:
                continue
            if not words:
                self._loop.unwatch(cell.channel.fileno())
                return
            cell.held += fds
            self._take(cell, words)

    def _take(self, cell: Cell, words: list[str]) -> None:
        match words:
            case ["place", path, device, inode, kind]:
                cell.places.append(Place(path, int(device), int(inode), kind == "directory"))
            case ["hold"]:
                pass  # the caller has stored the attached descriptor
            case ["entered"]:
                cell.is_entered = True
                self._queue.append(decide.JailEntered())
            case ["ready"]:
                self._queue.append(decide.JailReady())
            case ["reload"]:
                self._queue.append(decide.JailAsksReload())
            case ["applied"]:  # a restarted jail must use the applied configuration too
                self._spec, self.offered = self.offered or self._spec, None
            case ["failed", code, text]:
                cell.failure, cell.code = text, int(code)
            case ["finished", code]:
                cell.code = int(code)
            case ["front", *rest] if self.relay is not None:
                self.relay(rest)
            case _:
                raise AssertionError(f"unexpected message from the jail: {words[0]}")

    def _on_jail_end(self) -> None:
        cell = self._cell
        if cell is None or pidfd.peek_status(cell.pidfd) is None:
            return
        self._on_packets()
        self._cell = None
        self._loop.cancel_timer(GO_TIMER)
        self._runtime.children.pop(cell.pid, None)
        self._loop.unwatch(cell.pidfd)
        self._loop.unwatch(cell.channel.fileno())
        ended = cell.reap()
        self._dead = cell, ended
        if "pid" in cell.jail.namespaces or ended.code is not None or _is_childless():
            self._bury()
        else:
            # Without a PID namespace, the master's shims and guard kill the remaining processes.
            # They are now our children, so wait for them. The wait needs a timeout because smart
            # daemons may also be our children, and they keep running.
            at = Ns(self._loop.now() + REST_PATIENCE)
            self._loop.set_timer(REST_TIMER, at, self._bury)

    def _bury(self) -> None:
        """Report the jail's exit and release its resources."""
        assert self._dead is not None
        cell, ended = self._dead
        self._dead = None
        self._loop.cancel_timer(REST_TIMER)
        self._end(ended)
        for problem in cell.clear():
            self.say_line(problem)

    def _end(self, ended: decide.JailEnded) -> None:
        """Queue the jail's exit event, and undo the environment changes made by hooks."""
        self._runtime.surroundings.restore(self._spec.env)
        self._queue.append(ended)

    # Actions.

    def _perform(self, action: Action) -> None:  # noqa: C901, PLR0912  # one case per action
        match action:
            case decide.SayLine(text=text):
                self.say_line(text)
            case decide.MakeJail():
                self._begin()
            case decide.LetJailGo():
                self._let_go()
            case decide.SignalJail(signal=signal):
                self._signal(signal)
            case decide.KillJail() if self._joiner is not None:
                self._joiner.close()
                self._joiner = None
                self._end(decide.JailEnded(0, 0))
            case decide.KillJail():
                self._signal(SIGKILL)
            case decide.SetJailTimer(at=None):
                self._loop.cancel_timer(TIMER)
            case decide.SetJailTimer(at=at) if at is not None:
                self._loop.set_timer(TIMER, at, lambda: self._queue.append(decide.JailTimer()))
            case RunHook(hook=hook):
                self._run_hook(hook)
            case KillHook():
                self._runtime.hooks.kill()
            case decide.MakeNetwork():
                self._make_network()
            case decide.KillNetwork():
                self._wiring.kill()
            case decide.RemoveNetwork():
                self._wiring.remove(
                    lambda problem: self._queue.append(decide.NetworkRemoved(problem))
                )
            case LoadConfig():
                self._reloading.begin(self._spec, {each.name: each for each in self._spec.daemons})
            case Announce():
                from lowsuper.master.release import settle

                settle()
                self._log.flush()
                self._announce()
            case WritePidfiles():
                spec = self._spec
                self._access.write_pidfiles((spec.pidfile, spec.pidfile2, spec.safe_pidfile))
            case ReopenLogs(rotate=rotate):
                self._log.reopen(rotate)
                self._pass_log()
            case SelectFifo(slot=slot):
                self._access.select_fifo(slot)
            case Finish(code=code):
                self._exit_code = code
            case _:
                raise AssertionError(action)

    def _begin(self) -> None:
        """Create the jail, first waiting for any namespaces that it joins."""
        made = self._spec.jail
        assert made is not None, "a reload cannot remove the jail"
        if made.joins is None:
            self._make(made, [])
            return
        from lowsuper.jail.setns import Joiner

        def take(joined: list[Joined]) -> None:
            self._joiner = None
            self._make(made, joined)

        self._joiner = Joiner(self._loop, made, take=take, fail=self._give_up, say=self.say_line)

    def _give_up(self, failure: str) -> None:
        """Report that the jail could not be created."""
        self._joiner = None
        self._end(
            decide.JailEnded(EXIT_FAILED << 8, EXIT_FAILED, f"cannot create the jail: {failure}")
        )

    def _make(self, made: Jail, joined: list[Joined]) -> None:
        outer = os.getpid()
        ids_fd = -1

        def be_master(channel: _socket.socket, outer_pidfd: int) -> Never:
            self._runtime.surroundings.hand_on()
            inner = Gate(channel, self._claim.name, outer)
            live(self._spec.replace(jail=made), inner, outer_pidfd, self._supervise, joined)

        try:
            if made.users is not None:
                from lowsuper.jail.ids import describe_ids, prepare

                made, users, ids_fd = prepare(made, self._claim.name)
                self.say_line(describe_ids(made))
                joined = [*joined, users]
            self._log.flush()  # otherwise the child would write the buffered lines again
            self._cell = cell = Cell(made, joined, be_master)
        except OSError as error:
            self._give_up(str(error))
        else:
            if ids_fd >= 0:
                cell.held.append(ids_fd)
                ids_fd = -1
            self._runtime.children[cell.pid] = self._on_jail_end
            self._loop.watch(cell.pidfd, READ, self._on_jail_end)
            self._loop.watch(cell.channel.fileno(), READ, self._on_packets)
        finally:
            for each in joined:
                os.close(each.fd)
            if ids_fd >= 0:
                os.close(ids_fd)

    def _let_go(self) -> None:
        self._log.flush()  # our log lines must precede those of the jailed master
        try:
            self.send(["go"])
        except OSError as error:
            if error.errno not in (EPIPE, ECONNRESET):
                raise
            return  # Race: the jail has exited; its pidfd reports that next.

    def _signal(self, signal: int) -> None:
        self._log.flush()  # our log lines must precede those of the jailed master
        if self._cell is not None:
            pidfd.send_signal(self._cell.pidfd, signal)

    def _pass_log(self) -> None:
        """Send the newly opened log file to the master in the jail."""
        if self._cell is not None:
            try:
                self.send(["log"], (2,))
            except OSError as error:
                self.say_line(
                    f"cannot send the new log file to the jail: {error.strerror}; the jail "
                    "keeps using the old file"
                )

    def _accept(self, spec: MasterSpec) -> None:
        """Update the jail's cgroup before a new configuration takes effect."""
        renew_place(self._cgroup, spec)

    def _reload(self, spec: MasterSpec | None, _: bool) -> None:
        """Apply a reloaded configuration, or report a failed reload if `spec` is None."""
        if spec is None:
            self._queue.append(LoadRefused())
            return
        if self._access.answers is not None:
            self._access.answers.loaded(spec, None, [])
        self._use(spec)
        self._access.use(spec)
        self._pass_log()
        self._queue.append(Loaded())

    def _use(self, spec: MasterSpec) -> None:
        self._spec = spec
        self._runtime.surroundings.restore(spec.env)
        watched = [(path, self._toucher(path)) for path in spec.touch_reload]
        for problem in self._runtime.watcher.replace(watched, []):
            self.say_line(problem)

    def _toucher(self, path: str) -> Callable[[], None]:
        return lambda: self._queue.append(ReloadTouched(path))

    def _find_jail(self) -> int:
        """Return the jailed master's PID, or 0 while the jail is being created or stopped."""
        cell = self._cell
        is_there = cell is not None and cell.is_entered and self._state.goal == decide.RUN
        return cell.pid if cell is not None and is_there else 0

    # Network links.

    @property
    def _wiring(self) -> Wiring:
        """The manager of the jail's network links, created on first use."""
        if self._links is None:
            from lowsuper.network.links import Wiring
            from lowsuper.process.killdomain import instance_id

            self._links = Wiring(
                self._loop,
                self._runtime.spawner,
                self._runtime.children,
                self,
                instance=instance_id(self._spec),
                null_fd=self._runtime.null_fd,
            )
        return self._links

    def _make_network(self) -> None:
        def done(problem: str) -> None:
            self._queue.append(decide.NetworkMade(problem))

        cell = self._cell
        if cell is None:
            done("namespace-net-link: the jail has exited")  # the exit event follows
        else:
            self._wiring.make(cell.jail.links, cell.pid, cell.pidfd, done)

    # Hooks.

    def _run_hook(self, hook: Hook) -> None:
        if isinstance(hook.deed, ChangeDirectory | SetVariable):
            self.hook_ended(self._runtime.surroundings.change(hook.deed))
            return
        environment = self._runtime.surroundings.environment
        if self._cell is not None:  # as in uWSGI, for post-jail
            pid = EnvChange("UWSGI_JAIL_PID", str(self._cell.pid))
            environment = change_environment(environment, (pid,))
        self._runtime.hooks.run(hook, environment)

    def say(self, note: Note) -> None:
        """Write an event to the log."""
        from lowsuper.core.messages import format_note

        self.say_line(format_note(note))

    def say_line(self, line: str) -> None:
        """Write a line to the log."""
        self._log.put(line)

    def hook_ended(self, event: HookEnded) -> None:
        """Queue the result of a finished hook."""
        self._queue.append(event)

    def put_over(self, life: Life) -> None:
        """Release a run's resources after this event loop iteration."""
        self._over.append(life)

    # Clients of the control socket.

    def make_answers(self) -> OuterAnswers:
        """Create the handler for control requests that are served outside the jail."""
        from lowsuper.jail.control import OuterAnswers

        return OuterAnswers(self._loop, self, self._claim.name)

    @property
    def spec(self) -> MasterSpec:
        """The current configuration."""
        return self._spec

    @property
    def phase(self) -> str:
        """The jail's state, expressed as the name of a master phase."""
        return decide.describe_phase(self._state)

    @property
    def is_open(self) -> bool:
        """Whether the master in the jail can accept requests."""
        return self._cell is not None and self._state.going

    def post_master(self, event: Event) -> None:
        """Queue an event for the jail's state machine."""
        self._queue.append(event)

    def send(self, words: list[str], fds: tuple[int, ...] = ()) -> None:
        """Send a message to the master in the jail.

        Raises:
            OSError: The jail is not running or cannot accept the message now.
        """
        if self._cell is None:
            raise KernelError("send", EPIPE)
        send(self._cell.channel, *words, fds=fds)


def _is_childless() -> bool:
    """Return whether this process has no children."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return True
    return False
