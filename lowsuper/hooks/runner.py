"""Run hooks one at a time and report their results.

A command always runs under a shim, regardless of the daemons' kill domain type, so its descendants
are tracked even across sessions. If the command succeeds, its background processes keep running,
because uWSGI hooks are commonly used to start programs. If it fails or is killed, they are killed
first. File and mount actions run in a worker (see `hooks.file_actions`).
"""

from __future__ import annotations

from time import monotonic_ns

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.units import SECOND, Ns
from lowsuper.core.events import ExecOk, Exited, HookFinished, KillDomainEmpty, SpawnFailed
from lowsuper.core.report.log_events import StartFailed
from lowsuper.core.spec.hook import ChangeDirectory, Exec, Exit, Print, SetVariable
from lowsuper.hooks.file_actions import run_in_worker
from lowsuper.process import spawn
from lowsuper.process.daemon_run import DaemonRun
from lowsuper.process.plan import SHIM, FdSource, build_plan
from lowsuper.process.worker import Worker, fork

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Protocol

    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.report.log_events import LogEvent
    from lowsuper.core.spec.hook import FileAction, Hook
    from lowsuper.linux.loop import EventLoop
    from lowsuper.process.plan import Environment, SpawnLimit
    from lowsuper.process.spawn import Spawner

    class HookOwner(Protocol):
        """The callbacks through which a `HookRunner` logs and reports results."""

        def log_event(self, event: LogEvent) -> None:
            """Log an event."""

        def log_line(self, line: str) -> None:
            """Log a line of text."""

        def hook_ended(self, event: HookFinished) -> None:
            """Handle the result of a hook."""

        def defer_release(self, daemon_run: DaemonRun) -> None:
            """Release the run's resources after this event loop iteration."""


FAILED = 1 << 8  # the wait status of exit(1)
KILL_TIMEOUT = Ns(5 * SECOND)  # a process that survives SIGKILL this long is stuck in the kernel
TIMER = "hook"


class HookRunner:
    """Runs the hooks of one master."""

    def __init__(
        self,
        loop: EventLoop,
        spawner: Spawner,
        children: dict[int, Callable[[], None]],
        owner: HookOwner,
        *,
        null_fd: int,
        limits: tuple[SpawnLimit, ...] = (),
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
        self._command_run: DaemonRun | None = None
        self._worker: Worker | None = None

    def run(self, hook: Hook, environment: Environment) -> None:
        """Start a hook. The owner receives the result, possibly before this call returns."""
        self._title = hook.origin.key
        if not hook.private:
            self._title += f": {hook.origin.value}"
        self._killed = False
        action = hook.action
        match action:
            case Exec():
                self._execute(hook.origin.key, action, environment)
            case ChangeDirectory() | SetVariable() | Print() | Exit():
                raise AssertionError(f"action must run in the master process: {action}")
            case _:
                self._fork(action)

    def kill(self) -> None:
        """Kill the running hook, if any. A result is reported within 5 s even if it survives."""
        self._killed = True
        if self._command_run is not None:
            self._command_run.kill()
        elif self._worker is not None:
            self._worker.kill()
        else:
            return
        self._loop.set_timer(self._timer, Ns(monotonic_ns() + KILL_TIMEOUT), self._on_kill_timeout)

    def _on_kill_timeout(self) -> None:
        """Abandon a hook that has survived SIGKILL, and report it as failed."""
        daemon_run, worker = self._command_run, self._worker
        self._owner.log_line(
            f"{self._title}: still running {KILL_TIMEOUT // SECOND} s after SIGKILL "
            "(unresponsive disk or network file system?); no longer waiting"
        )
        if worker is not None:
            worker.abandon()
        self._finish(FAILED, "did not exit after SIGKILL")
        if daemon_run is not None:
            self._owner.defer_release(daemon_run)

    def _finish(self, status: int, problem: str = "") -> None:
        self._loop.cancel_timer(self._timer)
        self._command_run = self._worker = None
        self._owner.hook_ended(HookFinished(status, problem))

    # Commands.

    def _execute(self, name: str, action: Exec, environment: Environment) -> None:
        plan = build_plan(
            name, action.command, environment, role=SHIM, fds=self._fds, limits=self._limits
        )
        result = 0

        def post(event: DaemonEvent) -> None:
            nonlocal result
            if self._command_run is not daemon_run:
                return  # the hook was abandoned
            match event:
                case SpawnFailed():
                    result = -1
                    self._owner.log_event(
                        StartFailed(name, event.step, event.errno, event.subject, None)
                    )
                case Exited(status=status, has_processes=left):
                    result = result or status or 0
                    if left and (result or self._killed):
                        daemon_run.kill()
                        return
                    if left:
                        self._detach(daemon_run)
                    self._owner.defer_release(daemon_run)
                    self._finish(result)
                case KillDomainEmpty():
                    self._owner.defer_release(daemon_run)
                    self._finish(result)
                case ExecOk():
                    pass
                case _:
                    raise AssertionError(event)

        try:
            child = self._spawner.spawn(plan)
        except OSError as error:
            self._finish(-1, str(error))
            return
        daemon_run = DaemonRun(
            self._loop, 1, plan, child=child, leaf=None, domain_type="shim", post=post
        )
        self._command_run = daemon_run
        self._children[child.pid] = daemon_run.on_exit

    def _detach(self, daemon_run: DaemonRun) -> None:
        """Let a command's background processes, and their shim, outlive the master."""
        spawn.send_survive(daemon_run.channel_fd)
        self._owner.log_line(
            f"{self._title}: left background processes running; they are not supervised"
        )

    # File and mount actions.

    def _fork(self, action: FileAction) -> None:
        try:
            child = fork(lambda: run_in_worker(action))
        except KernelError as error:
            self._finish(-1, str(error))
            return
        self._worker = Worker(self._loop, child, on_exit=self._on_worker_exit)
        self._children[child.pid] = self._worker.check_exit

    def _on_worker_exit(self, status: int) -> None:
        assert self._worker is not None, "an abandoned worker reports nothing"
        text = (self._worker.read() or b"").decode("utf-8", "surrogateescape")
        self._worker.close()
        if status == 0 and text:
            self._owner.log_line(f"{self._title}: {text}")
        self._finish(status, text if status else "")
