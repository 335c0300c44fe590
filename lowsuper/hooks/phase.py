"""Run the hooks of one phase synchronously, before the master has started.

This is used for post-jail hooks, which uWSGI runs between `unshare` and the change of root. They
can be interrupted only by killing this process, which also kills them.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import closing

from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.base.signals import SIGCHLD
from lowsuper.core.master.hooks import EXIT_HOOK, advance, check
from lowsuper.core.report.messages import (
    format_jail_hook,
    format_jail_hook_failure,
)
from lowsuper.core.spec.hook import ChangeDirectory, SetVariable
from lowsuper.hooks.runner import HookRunner
from lowsuper.linux import pidfd
from lowsuper.linux.loop import EventLoop
from lowsuper.process.context import ProcessContext
lazy from lowsuper.core.events import HookFinished
lazy from lowsuper.core.spec.hook import Hook
lazy from lowsuper.core.spec.values import EnvChange
lazy from lowsuper.linux.native import SignalInfo
lazy from lowsuper.log.master import MasterLog
lazy from lowsuper.process.spawn import Spawner


class PhaseAbortedError(LowsuperError):
    """A hook failed or requested that lowsuper exit."""

    def __init__(self, text: str, code: int) -> None:
        """Store the exit code, and the message of a failure. A requested exit has none."""
        super().__init__(text)
        self.exit_code = code


def run_phase(
    hooks: Sequence[Hook],
    env: tuple[EnvChange, ...],
    log: MasterLog,
    spawner: Spawner,
    null_fd: int,
) -> None:
    """Run hooks in order. Environment changes made by hooks apply to this process.

    `env` holds the configured environment changes; `null_fd` is the standard input of commands.

    Raises:
        PhaseAbortedError: A hook failed or requested an exit.
    """
    with closing(_PhaseRunner(log, spawner, null_fd, env)) as phase:
        phase.run(tuple(hooks))


class _PhaseRunner:
    def __init__(
        self, log: MasterLog, spawner: Spawner, null_fd: int, env: tuple[EnvChange, ...]
    ) -> None:
        self._log = log
        self._result: HookFinished | None = None
        self._loop = EventLoop()
        self._loop.watch_signals((SIGCHLD,), self._on_signal)
        self._context = ProcessContext(self._loop, spawner, log.put, log.put_event, null_fd=null_fd)
        self._context.find_log_path = lambda: log.path
        self._exec_context = self._context.exec_context
        self._exec_context.restore(env)
        self._hooks = HookRunner(self._context, self._on_result)

    def run(self, pending: tuple[Hook, ...]) -> None:
        """Run the hooks until none is left, or one of them aborts the phase."""
        while pending:
            step = advance(pending)
            for line in step.output:
                self._log.inform(line)
            if step.hook is None:
                return
            if step.exit_code is not None:
                self._log.inform(f"jail: {format_jail_hook(step.hook)}: exit")
                raise PhaseAbortedError("", step.exit_code)
            failure = check(step.hook, self._run_hook(step.hook))
            if failure is not None:
                line = format_jail_hook_failure(step.hook, failure)
                if failure.fatal:
                    raise PhaseAbortedError(line, EXIT_HOOK)
                self._log.put(line)
            pending = step.rest

    def _run_hook(self, hook: Hook) -> HookFinished:
        """Run one hook to completion."""
        if isinstance(hook.action, SetVariable | ChangeDirectory):
            return self._exec_context.apply_hook(hook.action)
        self._log.inform(f"running {format_jail_hook(hook)}")
        self._log.flush()  # keep this line ahead of the hook's output
        self._result = None
        self._hooks.run(hook, self._exec_context.environment)
        while (result := self._result) is None:
            self._loop.run_once(lambda: None)
        self._context.release_finished()
        return result

    def close(self) -> None:
        """Export the environment changes, flush the log and close the event loop."""
        self._exec_context.export_hook_variables()
        self._log.flush()
        self._loop.close()

    def _on_signal(self, _info: SignalInfo) -> None:
        while (pid := pidfd.peek_child()) != 0:
            self._context.children.notify(pid)
            os.waitpid(pid, os.WNOHANG)

    def _on_result(self, result: HookFinished) -> None:
        self._result = result
