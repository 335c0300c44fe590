"""Run hooks one at a time and report their results.

A command always runs under a shim, regardless of the daemons' kill domain type, so its descendants
are tracked even across sessions. If the command succeeds, its background processes keep running,
because uWSGI hooks are commonly used to start programs. If it fails or is killed, they are killed
first. File and mount actions run in a worker (see `hooks.file_actions`).
"""

from __future__ import annotations

from time import monotonic_ns

from lowsuper.core.errors import KernelError
from lowsuper.core.events import Emptied, ExecOk, Exited, HookEnded, SpawnFailed
from lowsuper.core.hook import ChangeDirectory, Exec, Exit, Print, SetVariable
from lowsuper.core.notes import DaemonNotStarted
from lowsuper.core.units import SECOND, Ns
from lowsuper.process import spawn
from lowsuper.process.life import Life
from lowsuper.process.plan import SHIM, FdSource, build_plan

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Protocol

    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.hook import FileDeed, Hook
    from lowsuper.core.notes import Note
    from lowsuper.hooks.handlers import DeedProcess
    from lowsuper.linux.loop import Loop
    from lowsuper.process.plan import Environment, Limit
    from lowsuper.process.spawn import Spawner

    class Owner(Protocol):
        """The callbacks through which a `HookRunner` logs and reports results."""

        def say(self, note: Note) -> None:
            """Log an event."""

        def say_line(self, line: str) -> None:
            """Log a line of text."""

        def hook_ended(self, event: HookEnded) -> None:
            """Handle the result of a hook."""

        def put_over(self, life: Life) -> None:
            """Release the run's resources after this event loop iteration."""


FAILED = 1 << 8  # the wait status of exit(1)
STUCK = Ns(5 * SECOND)  # a process that survives SIGKILL this long is stuck in the kernel
TIMER = "(hook)"  # no daemon can have this name


class Hooks:
    """Runs the hooks of one master."""

    def __init__(
        self,
        loop: Loop,
        spawner: Spawner,
        children: dict[int, Callable[[], None]],
        owner: Owner,
        *,
        null_fd: int,
        limits: tuple[Limit, ...] = (),
        timer: str = TIMER,
    ) -> None:
        """Create an idle runner.

        Args:
            loop: The event loop.
            spawner: Starts commands.
            children: The master's exit callbacks, by child PID.
            owner: Receives log output and results.
            null_fd: Standard input of commands. They inherit the master's output.
            limits: Resource limits for commands.
            timer: A timer key that is unique to this runner.
        """
        self._timer = timer
        self._loop, self._spawner, self._children, self._owner = loop, spawner, children, owner
        self._fds = (FdSource(0, null_fd), FdSource(1, 1), FdSource(2, 2))
        self._limits = limits
        self._title = ""
        self._killed = False
        self._life: Life | None = None
        self._deed: DeedProcess | None = None

    def run(self, hook: Hook, environment: Environment) -> None:
        """Start a hook. The owner receives the result, possibly before this call returns."""
        self._title = hook.origin.key
        if not hook.private:
            self._title += f": {hook.origin.value}"
        self._killed = False
        deed = hook.deed
        match deed:
            case Exec():
                self._execute(hook.origin.key, deed, environment)
            case ChangeDirectory() | SetVariable() | Print() | Exit():
                raise AssertionError(f"action must run in the master process: {deed}")
            case _:
                self._fork(deed)

    def kill(self) -> None:
        """Kill the running hook, if any. A result is reported within 5 s even if it survives."""
        self._killed = True
        if self._life is not None:
            self._life.kill()
        elif self._deed is not None:
            self._deed.kill()
        else:
            return
        self._loop.set_timer(self._timer, Ns(monotonic_ns() + STUCK), self._give_up)

    def _give_up(self) -> None:
        """Abandon a hook that has survived SIGKILL, and report it as failed."""
        life, deed = self._life, self._deed
        self._owner.say_line(
            f"{self._title}: still running {STUCK // SECOND} s after SIGKILL "
            "(unresponsive disk or network file system?); no longer waiting"
        )
        if deed is not None:
            deed.abandon()
        self._end(FAILED, "did not exit after SIGKILL")
        if life is not None:
            self._owner.put_over(life)

    def _end(self, status: int, problem: str = "") -> None:
        self._loop.cancel_timer(self._timer)
        self._life = self._deed = None
        self._owner.hook_ended(HookEnded(status, problem))

    # Commands.

    def _execute(self, name: str, deed: Exec, environment: Environment) -> None:
        plan = build_plan(
            name, deed.command, environment, role=SHIM, fds=self._fds, limits=self._limits
        )
        result = 0

        def post(event: DaemonEvent) -> None:
            nonlocal result
            if self._life is not life:
                return  # the hook was abandoned
            match event:
                case SpawnFailed():
                    result = -1
                    self._owner.say(
                        DaemonNotStarted(name, event.step, event.errno, event.subject, None)
                    )
                case Exited(status=status, left=left):
                    result = result or status or 0
                    if left and (result or self._killed):
                        life.kill()
                        return
                    if left:
                        self._let_go(life)
                    self._owner.put_over(life)
                    self._end(result)
                case Emptied():
                    self._owner.put_over(life)
                    self._end(result)
                case ExecOk():
                    pass
                case _:
                    raise AssertionError(event)

        try:
            child = self._spawner.spawn(plan)
        except OSError as error:
            self._end(-1, str(error))
            return
        life = Life(self._loop, 1, plan, child=child, leaf=None, rung="shim", post=post)
        self._life = life
        self._children[child.pid] = life.on_exit

    def _let_go(self, life: Life) -> None:
        """Let a command's background processes, and their shim, outlive the master."""
        spawn.send_survive(life.channel_fd)
        self._owner.say_line(
            f"{self._title}: left background processes running; they are not supervised"
        )

    # File and mount actions.

    def _fork(self, deed: FileDeed) -> None:
        from lowsuper.hooks.handlers import DeedProcess

        def on_end(status: int, text: str) -> None:
            if status == 0 and text:
                self._owner.say_line(f"{self._title}: {text}")
            self._end(status, text if status else "")

        try:
            process = DeedProcess(self._loop, deed, on_end)
        except KernelError as error:
            self._end(-1, str(error))
            return
        self._deed = process
        self._children[process.pid] = process.on_exit
