"""Run hooks one at a time and report their results.

A command runs under a shim (see `process.command_run`). If it succeeds, its background processes
keep running, because uWSGI hooks are commonly used to start programs. If it fails or is killed,
they are killed first. File and mount actions run in a worker (see `hooks.file_actions`).
"""

# A shutdown kills a running hook, for which uWSGI would wait. A reload undoes the `cd` hooks before
# it runs them again.

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from stat import S_ISREG

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.signals import FAILED_STATUS
from lowsuper.core.base.units import SECOND
from lowsuper.core.events import HookFinished
from lowsuper.core.report.log_events import StartFailed
from lowsuper.core.spec.hook import ChangeDirectory, Exec, Exit, Print, SetVariable
from lowsuper.hooks.file_actions import run_in_worker
from lowsuper.linux.files import close_all
from lowsuper.process.command_run import KILL_TIMEOUT, CommandPolicy, CommandRun
from lowsuper.process.plan import SHIM, FdSource, build_plan
from lowsuper.process.worker import Worker, fork
lazy from lowsuper.core.spec.hook import FileAction, Hook
lazy from lowsuper.log import relay
lazy from lowsuper.process.command_run import CommandResult
lazy from lowsuper.process.context import ProcessContext
lazy from lowsuper.process.plan import Environment, SpawnPlan

POLICY = CommandPolicy("detach", awaits_kill=True)
TIMER = "hook"


class HookRunner:
    """Runs the hooks of one master."""

    def __init__(self, context: ProcessContext, on_result: Callable[[HookFinished], None]) -> None:
        """Create an idle runner. Commands write to the output of this process."""
        self._context = context
        self._on_result = on_result
        self._timer = TIMER, id(self)
        self._title = ""
        self._command: CommandRun | None = None
        self._worker: Worker | None = None
        self._relays: relay.OutputRelays | None = None

    def run(self, hook: Hook, environment: Environment) -> None:
        """Start a hook. The result is reported once, possibly before this call returns."""
        self._title = hook.origin.key
        if not hook.private:
            self._title += f": {hook.origin.value}"
        action = hook.action
        match action:
            case Exec():
                self._execute(hook.origin.key, action, environment)
            case ChangeDirectory() | SetVariable() | Print() | Exit():
                raise AssertionError(f"action must run in the master process: {action}")
            case _:
                self._fork(action, is_repeated=hook.is_repeated)

    def kill(self) -> None:
        """Kill the running hook, if any. A result is reported within 5 s even if it survives."""
        if self._command is not None:
            self._command.kill()
        elif self._worker is not None:
            self._worker.kill()
            loop = self._context.loop
            loop.set_timer(self._timer, loop.now() + KILL_TIMEOUT, self._abandon)

    def _abandon(self) -> None:
        """Report a hook that has survived SIGKILL as failed."""
        self._log(
            f"still running {KILL_TIMEOUT // SECOND} s after SIGKILL "
            "(unresponsive disk or network file system?); no longer waiting"
        )
        if self._worker is not None:
            self._worker.abandon()
        self._finish(FAILED_STATUS, "did not exit after SIGKILL")

    def _log(self, text: str) -> None:
        self._context.log_line(f"{self._title}: {text}")

    def _finish(self, status: int, problem: str = "") -> None:
        self._context.loop.cancel_timer(self._timer)
        self._command = self._worker = None
        self._close_relays()
        self._on_result(HookFinished(status, problem))

    # Commands.

    def _execute(self, name: str, action: Exec, environment: Environment) -> None:
        context = self._context
        fds = FdSource(0, context.null_fd), FdSource(1, 1), FdSource(2, 2)
        plan = build_plan(
            name, action.command, environment, role=SHIM, fds=fds, limits=context.limits
        )
        command = CommandRun(context, POLICY, lambda result: self._on_command_result(name, result))
        opened: list[int] = []
        try:
            try:
                command.start(self._add_relays(plan, opened))
            finally:
                close_all(opened)
        except OSError as error:
            self._finish(-1, str(error))
        else:
            self._command = command

    def _add_relays(self, plan: SpawnPlan, opened: list[int]) -> SpawnPlan:
        """Replace a log file by a pipe, because `>/dev/stderr` would truncate the file."""
        files = [fd for fd in (1, 2) if S_ISREG(os.fstat(fd).st_mode)]
        if files:
            context = self._context
            self._relays = relay.OutputRelays(context.loop, context.spawner, context.log_line)
            with suppress(OSError):  # running the hook matters more
                pipes = self._relays.open_pipes(plan, dict.fromkeys(files, ()), None, opened)
                return plan.replace(fds=(*plan.fds, *pipes))
        return plan

    def _close_relays(self) -> None:
        relays = self._relays
        self._relays = None
        if relays is not None:
            relays.release_used()  # by background processes
            relays.close()

    def _on_command_result(self, name: str, result: CommandResult) -> None:
        if (failure := result.failure) is not None:
            event = StartFailed(
                name, failure.step, failure.errno, failure.subject, None, failure.advice
            )
            self._context.log_event(event)
        if result.is_detached:
            self._log("left background processes running; they are not supervised")
        if result.is_abandoned:
            self._abandon()
        else:
            self._finish(result.status if failure is None else -1)

    # File and mount actions.

    def _fork(self, action: FileAction, *, is_repeated: bool) -> None:
        log = self._context.find_log_path()
        try:
            child = fork(lambda: run_in_worker(action, is_repeated=is_repeated, log=log))
        except KernelError as error:
            self._finish(-1, str(error))
            return
        self._worker = Worker(self._context.loop, child, on_exit=self._on_worker_exit)
        self._context.children.watch(child.pid, self._worker.check_exit)

    def _on_worker_exit(self, status: int) -> None:
        assert self._worker is not None, "an abandoned worker reports nothing"
        text = (self._worker.read() or b"").decode("utf-8", "surrogateescape")
        self._worker.close()
        if status == 0 and text:
            self._log(text)
        self._finish(status, text if status else "")
