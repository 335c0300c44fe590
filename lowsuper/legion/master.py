"""The master's side of legions: agent supervision, leases, fencing and hooks.

The agent (`lowsuper.legion.agent`) sends leases that state how long this node is the lord. Each
expiry time is forwarded to the guard or the daemon's keeper, which kills the daemons at that time
even if the master and the agent have failed. Normally the master stops the daemons gracefully, one
stop timeout earlier.

Leases use CLOCK_BOOTTIME, which includes suspend. Event loop timers do not, but fencing does not
depend on them.
"""

from __future__ import annotations

from time import CLOCK_BOOTTIME, clock_gettime_ns, monotonic_ns

from lowsuper.core.errors import PlanError
from lowsuper.core.events import HookEnded, LordChanged
from lowsuper.core.hook import Exec, Hook
from lowsuper.core.messages import format_status
from lowsuper.core.notes import LegionSays
from lowsuper.core.record import Record
from lowsuper.core.serialize import to_plain
from lowsuper.core.units import SECOND, Ns
from lowsuper.core.values import EnvChange
from lowsuper.hooks.runner import Hooks
from lowsuper.legion import messages
from lowsuper.legion.process import NAME, AgentProcess
from lowsuper.legion.standing import Standing, read
from lowsuper.process.life import Life
from lowsuper.process.plan import change_environment

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Protocol

    from lowsuper.core.events import MasterEvent
    from lowsuper.core.handover import SavedLegions
    from lowsuper.core.legion import Legion
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.notes import Note
    from lowsuper.legion import process
    from lowsuper.linux.loop import Loop
    from lowsuper.process.plan import Environment, Limit
    from lowsuper.process.spawn import Spawner

    class Owner(process.Owner, Protocol):
        """The master services that `LegionManager` uses; see `master.legions`."""

        def post_master(self, event: MasterEvent) -> None:
            """Queue an event for the master's state machine."""

        def fence(self, legion: str, until: Ns) -> None:
            """Arrange for a legion's daemons to be killed at `until` (CLOCK_BOOTTIME)."""

        def is_busy(self, legion: str) -> bool:
            """Return whether any process of a legion's daemons may still be running."""

        def hook_environment(self) -> Environment:
            """Return the base environment for hooks."""


FIRST_PAUSE, LONGEST_PAUSE = Ns(SECOND), Ns(30 * SECOND)
STABLE = Ns(30 * SECOND)
GOODBYE = Ns(3 * SECOND)  # time for the agent to exit and the final hooks to run
MOST_HOOKS = 256
SLACK = Ns(SECOND // 10)  # makes the agent resign shortly before the master's own timer fires
_SOFT, _RETRY, _LATE, _HOOK = "legion\0", "legion agent\0", "legion end\0", "(legion hook)"


def now_boot() -> Ns:
    """Return CLOCK_BOOTTIME in nanoseconds."""
    return clock_gettime_ns(CLOCK_BOOTTIME)


class Wanted(Record):
    """A legion hook that is queued or running."""

    legion: str
    is_lord: bool  # a lord hook, which must finish before the daemons start
    hook: Hook
    changes: tuple[EnvChange, ...]  # applied to the hook's environment


class Legions:
    """Supervises the legion agent and acts on its leases and events."""

    def __init__(
        self,
        loop: Loop,
        spawner: Spawner,
        children: dict[int, Callable[[], None]],
        owner: Owner,
        *,
        null_fd: int,
        limits: tuple[Limit, ...],
    ) -> None:
        """Initialize the manager without starting an agent.

        `children` is the master's table of exit callbacks by pid. `limits` are the resource limits
        for hooks.
        """
        self._loop, self._spawner, self._children, self._owner = loop, spawner, children, owner
        self._null_fd = null_fd
        self._legions: dict[str, Legion] = {}
        self._patience: dict[str, Ns] = {}
        self._spec: MasterSpec | None = None
        self._leases: dict[str, messages.Lease] = {}
        self._lord: set[str] = set()  # legions whose daemons may be started
        self._read: dict[str, Ns] = {}  # expiry of the last lease received, even if unused
        self._refused: set[str] = set()  # legions whose lord hooks have failed
        self._busy: dict[str, bool] = {}  # last value sent to the agent
        self._views: dict[str, messages.View] = {}
        self._agent = AgentProcess(loop, spawner, children, owner, null_fd)
        self._started: Ns = 0
        self._pause = FIRST_PAUSE
        self._again = self._quitting = self._ending = False
        self._titles: dict[str, messages.Node] = {}  # lord hooks have run, unlord hooks have not
        self._owed: set[str] = set()  # legions whose agent exited without sending the unlord event
        self._queue: list[Wanted] = []
        self._running: Wanted | None = None
        self._hooks = Hooks(
            loop,
            spawner,
            children,
            self,
            null_fd=null_fd,
            limits=limits,
            timer=_HOOK,
        )

    # Interface for the master.

    def use(self, spec: MasterSpec) -> None:
        """Apply a configuration, restarting the agent if the legion settings have changed."""
        legions = {legion.name: legion for legion in spec.legions}
        patience = {name: find_patience(spec, name) for name in legions}
        before, self._spec = self._spec, spec
        same = before is not None and (
            (legions, patience, spec.legion_user)
            == (self._legions, self._patience, before.legion_user)
        )
        if same:
            return
        for name in tuple(self._lord):
            self._lose(name, "the legion configuration changed")
        self._legions, self._patience = legions, patience
        self._views = {name: view for name, view in self._views.items() if name in legions}
        self._loop.cancel_timer(_RETRY)
        if self._agent.is_there:
            self._again = True
            self._quit("the legion configuration changed")
        elif legions:
            self._start()

    # Re-exec support; see `master.reexec`.

    def find_unfinished(self) -> str:
        """Describe the operation that must finish before a re-exec; empty if there is none."""
        if self._queue or self._running is not None:
            return "a legion hook is running"
        if self._agent.is_there and (self._quitting or not self._agent.has_begun):
            return "the legion agent is restarting"
        return ""

    def hand_over(self) -> SavedLegions:
        """Return the state that `resume` needs after a re-exec."""
        standing = Standing(
            tongue=messages.TONGUE,
            leases=tuple(self._leases.values()),
            lord=tuple(self._lord),
            read=tuple(self._read.items()),
            refused=tuple(self._refused),
            busy=tuple(self._busy.items()),
            views=tuple(self._views.values()),
            titles=tuple(self._titles.items()),
            owed=tuple(self._owed),
            started=self._started,
            pause=self._pause,
            retry=self._loop.time_of(_RETRY),
        )
        return {"agent": self._agent.hand_over(), "standing": to_plain(standing)}

    def resume(self, spec: MasterSpec, known: SavedLegions) -> None:
        """Restore the legion state and reconnect to the running agent after a re-exec.

        An agent with a different protocol version is restarted, and this node resigns as lord.
        """
        standing, agent = read(known["standing"]), known["agent"]
        self._spec, self._legions = spec, {legion.name: legion for legion in spec.legions}
        self._patience = {name: find_patience(spec, name) for name in self._legions}
        self._leases = {lease.legion: lease for lease in standing.leases}
        self._lord, self._refused = {*standing.lord}, {*standing.refused}
        self._read, self._busy = dict(standing.read), dict(standing.busy)
        self._views = {view.legion: view for view in standing.views}
        self._titles, self._owed = dict(standing.titles), {*standing.owed}
        self._started, self._pause = standing.started, standing.pause
        for name in self._leases:
            self._arm(name)
        if standing.retry:
            self._loop.set_timer(_RETRY, standing.retry, self._start)
        if agent is None:
            return
        is_understood = standing.tongue == messages.TONGUE
        self._agent.resume(agent, self._take, self._replace, is_understood=is_understood)
        if not is_understood:
            for name in tuple(self._lord):
                self._lose(name, "the legion agent is from an incompatible release")
            self._again = True
            self._quit("the master is from an incompatible release")

    def hold(self) -> None:
        """Reapply the lease deadlines to the daemons inherited across a re-exec."""
        for name, lease in self._leases.items():
            self._owner.fence(name, lease.until)

    def follow(self, phase: str) -> None:
        """Stop the agent when the master begins to shut down."""
        if phase in ("stopping", "ended") and not self._ending:
            self._ending, self._again = True, False
            self._loop.cancel_timer(_RETRY)
            self._quit("the master is stopping")

    def moved(self, legion: str) -> None:
        """Handle a state change of one of a legion's daemons."""
        busy = self._is_busy(legion)
        if legion in self._legions and self._busy.get(legion) != busy:
            self._tell_busy(legion, busy)
        if legion in self._owed and not busy:
            self._occur(legion, "unlord", self._titles[legion])

    def until_of(self, legion: str) -> Ns:
        """Return a legion's lease expiry (CLOCK_BOOTTIME), or 1 (expired) if it has no lease."""
        lease = self._leases.get(legion)
        return 1 if lease is None else lease.until

    def adapt(self, spec: DaemonSpec, environment: Environment) -> Environment:
        """Return a daemon's environment with the legion name and fencing token added."""
        lease = self._leases.get(spec.legion or "")
        changes = [EnvChange("LOWSUPER_LEGION", spec.legion)]
        if lease is not None and lease.token:
            changes.append(EnvChange("LOWSUPER_LEGION_TOKEN", lease.token))
        return change_environment(environment, changes)

    @property
    def views(self) -> Mapping[str, messages.View]:
        """The latest status of each legion that the agent has reported on."""
        return self._views

    def finish(self, run_turn: Callable[[], None]) -> None:
        """Wait up to 3 seconds for the agent and the final hooks to exit, then kill them.

        Args:
            run_once: Runs one event loop iteration.
        """
        self.follow("ended")
        if not self._agent.is_there and not self._queue and self._running is None:
            return
        late = False

        def give_up() -> None:
            nonlocal late
            late = True

        self._loop.set_timer(_LATE, Ns(monotonic_ns() + GOODBYE), give_up)
        for name in self._legions:
            self.moved(name)
        while not late and (self._agent.is_there or self._queue or self._running is not None):
            run_turn()
        self._loop.cancel_timer(_LATE)
        if self._agent.is_there:
            self._owner.say_line(f"{NAME}: stop timed out; sending SIGKILL")
            self._agent.kill()
        if self._running is not None:
            self._hooks.kill()
        self._agent.close_channel()

    # The agent.

    def _start(self) -> None:
        """Start the agent; on failure, log the error and schedule a retry."""
        assert self._spec is not None
        self._quitting = False
        self._started = monotonic_ns()
        patience = {name: Ns(patience + SLACK) for name, patience in self._patience.items()}
        try:
            self._agent.start(self._spec, patience, self._take, self._replace)
        except OSError as error:
            self._fail(str(error))
            return
        except PlanError as error:
            self._fail(error.problem.reason)
            return
        self._busy, self._read = {}, {}
        for name in self._legions:
            self.moved(name)

    def _replace(self, status: int) -> None:
        """Handle the agent's exit, and restart it if it is still needed."""
        self._owed = self._titles.keys() & self._legions.keys()
        for name in tuple(self._owed):
            self.moved(name)
        if self._again:
            self._again = False
            if self._legions:
                self._start()
        elif not self._ending and self._legions:
            self._fail(format_status(status) if status else "exited unexpectedly")

    def _fail(self, why: str) -> None:
        """Log an agent failure and schedule a restart. Leases may expire in the meantime."""
        now = monotonic_ns()
        if now - self._started > STABLE:
            self._pause = FIRST_PAUSE
        pause, self._pause = self._pause, min(2 * self._pause, LONGEST_PAUSE)
        self._owner.say_line(f"{NAME}: {why}; retrying in {pause // SECOND} s")
        for name, view in self._views.items():
            self._views[name] = view.replace(
                state="follower", note="the legion agent is not running", nodes=()
            )
        self._loop.set_timer(_RETRY, Ns(now + pause), self._start)

    def _quit(self, why: str) -> None:
        if not self._quitting:
            self._quitting = True
            self._agent.send(messages.Quit(why))

    def _take(self, message: Record) -> None:
        if getattr(message, "legion", None) not in (None, *self._legions):
            return
        match message:
            case messages.Lease():
                self._renew(message)
            case messages.Resign(legion=legion, until=until, why=why):
                self._resign(legion, until, why)
            case messages.Occurred(legion=legion, event=event, node=node):
                self._occur(legion, event, node)
            case messages.Told(legion=legion, text=text):
                self._owner.say(LegionSays(legion, printable(text)))
            case messages.View(legion=legion):
                self._views[legion] = message
            case _:
                pass  # AgentExiting needs no action; the pidfd reports the exit

    # Leases.

    def _renew(self, lease: messages.Lease) -> None:
        """Apply a new or extended lease and acknowledge it to the agent."""
        name = lease.legion
        self._read[name] = lease.until
        if self._ending or self._again:
            self._tell_busy(name, self._is_busy(name))
            return
        self._leases[name] = lease
        self._owner.fence(name, lease.until)
        self._arm(name)
        self._try_rise(name)
        self._tell_busy(name, self._is_busy(name))

    def _arm(self, name: str) -> None:
        """Set the timer that stops the daemons in time if the lease is not renewed."""
        left = self._leases[name].until - self._patience[name] - now_boot()
        self._loop.set_timer(f"{_SOFT}{name}", Ns(monotonic_ns() + left), lambda: self._lapse(name))

    def _lapse(self, name: str) -> None:
        lease = self._leases.get(name)
        if lease is None:
            return
        if lease.until - self._patience[name] > now_boot():
            self._arm(name)  # the timer uses a different clock, which excludes suspend
            return
        self._lose(name, "the agent has not renewed the lease")

    def _try_rise(self, name: str) -> None:
        """Let the daemons start once the lord hooks are done."""
        if name in self._lord or name not in self._leases or self._has_lord_hook(name):
            return
        if name in self._refused:
            return  # the agent will resign when it receives HookFailed
        self._lord.add(name)
        self._owner.post_master(LordChanged(name, lord=True))

    def _resign(self, name: str, until: Ns, why: str) -> None:
        lease = self._leases.get(name)
        if lease is not None and until < lease.until:
            self._leases[name] = lease.replace(until=until)
            self._owner.fence(name, max(1, until))
        self._lose(name, printable(why))
        self._tell_busy(name, self._is_busy(name))

    def _lose(self, name: str, why: str) -> None:
        """Stop a legion's daemons; fencing still kills any that outlive the lease."""
        self._leases.pop(name, None)
        self._refused.discard(name)
        self._loop.cancel_timer(f"{_SOFT}{name}")
        self._drop_lord_hooks(name)
        if name in self._lord:
            self._lord.discard(name)
            self._owner.post_master(LordChanged(name, lord=False, why=why))

    def _is_busy(self, name: str) -> bool:
        # A queued event may still start daemons, and a lord hook's effects must be undone.
        return name in self._lord or self._has_lord_hook(name) or self._owner.is_busy(name)

    def _tell_busy(self, name: str, busy: bool) -> None:
        self._busy[name] = busy
        self._agent.send(messages.Busy(name, busy, self._read.get(name, 0)))

    # Hooks.

    def _occur(self, name: str, event: str, node: messages.Node) -> None:
        legion = self._legions[name]
        if event == "lord":
            self._owed.discard(name)
        if event in ("setup", "lord") and name in self._lord:
            return  # a restarted agent became lord before the previous lease expired
        if event == "lord":
            self._titles[name] = node
        elif event == "unlord":
            self._owed.discard(name)
            self._titles.pop(name, None)
        for each in legion.hooks:
            if each.event != event:
                continue
            if each.command is None:
                self._owner.say(LegionSays(name, each.text))
            elif len(self._queue) < MOST_HOOKS:
                hook = Hook("legion", Exec(each.command, safe=True), each.origin)
                self._queue.append(Wanted(name, event == "lord", hook, tell(event, legion, node)))
            else:
                self._owner.say_line(f"{each.origin.key}: hook skipped: too many hooks are queued")
        self._run_next()

    def _has_lord_hook(self, name: str) -> bool:
        waiting = self._queue if self._running is None else [*self._queue, self._running]
        return any(each.legion == name and each.is_lord for each in waiting)

    def _drop_lord_hooks(self, name: str) -> None:
        self._queue = [each for each in self._queue if each.legion != name or not each.is_lord]

    def _run_next(self) -> None:
        if self._running is None and self._queue:
            wanted = self._running = self._queue.pop(0)
            environment = change_environment(self._owner.hook_environment(), wanted.changes)
            self._hooks.run(wanted.hook, environment)

    def hook_ended(self, event: HookEnded) -> None:
        """Handle a hook's exit and start the next queued hook."""
        ended, self._running = self._running, None
        assert ended is not None, "a hook must be running"
        name = ended.legion
        if event.status:
            how = event.problem or (
                "could not be started" if event.status < 0 else format_status(event.status)
            )
            origin = ended.hook.origin
            self._owner.say_line(f"{origin.key}: {origin.value}: {how}")
            if ended.is_lord and name in self._legions:
                self._fail_lord(name)
        if ended.is_lord:
            self._try_rise(name)
            self.moved(name)
        self._run_next()

    def _fail_lord(self, name: str) -> None:
        """Resign after a failed lord hook if `death_on_lord_error` is set."""
        if self._legions[name].death_on_lord_error:
            self._drop_lord_hooks(name)
            self._refused.add(name)
            self._agent.send(messages.HookFailed(name))

    def say(self, note: Note) -> None:
        """Log an event."""
        self._owner.say(note)

    def say_line(self, line: str) -> None:
        """Log a line of text."""
        self._owner.say_line(line)

    def put_over(self, life: Life) -> None:
        """Release a run's resources after this event loop iteration."""
        self._owner.put_over(life)


def find_patience(spec: MasterSpec, legion: str) -> Ns:
    """Return the longest stop timeout among a legion's daemons."""
    times = [
        daemon.stop_timeout
        for daemon in spec.daemons
        if daemon.legion == legion and daemon.stop_timeout is not None
    ]
    return max(times, default=Ns(0))


def tell(event: str, legion: Legion, node: messages.Node) -> tuple[EnvChange, ...]:
    """Return the LOWSUPER_LEGION* environment variables for a hook."""
    told = {
        "": legion.name,
        "_EVENT": event,
        "_NODE": node.name,
        "_UUID": node.uuid,
        "_VALOR": str(node.valor),
        "_SCROLL": node.scroll,
    }
    return tuple(
        EnvChange(f"LOWSUPER_LEGION{key}", value.replace("\0", "")) for key, value in told.items()
    )


def printable(text: str) -> str:
    """Replace the control characters in untrusted text and truncate it for logging."""
    return "".join(char if char.isprintable() else "?" for char in text)[:500]
