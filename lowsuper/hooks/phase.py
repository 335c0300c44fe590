"""Run the hooks of one phase synchronously, before the master has started.

This is used for post-jail hooks, which uWSGI runs between `unshare` and the change of root. They
can be interrupted only by killing this process, which also kills them.
"""

from __future__ import annotations

import os

from lowsuper.core.errors import LowsuperError
from lowsuper.core.events import HookEnded
from lowsuper.core.hook import ChangeDirectory, Exec, Exit, Print, SetVariable
from lowsuper.core.messages import format_note, format_status
from lowsuper.core.units import SIGCHLD
from lowsuper.hooks.runner import Hooks
from lowsuper.linux import pidfd
from lowsuper.linux.loop import Loop
from lowsuper.process.environment import Surroundings

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from lowsuper.core.hook import Deed, Hook
    from lowsuper.core.notes import Note
    from lowsuper.core.values import EnvChange
    from lowsuper.log.master import Log
    from lowsuper.process.life import Life
    from lowsuper.process.spawn import Spawner

EXIT_HOOK = 1


class PhaseEndedError(LowsuperError):
    """A hook failed or requested that lowsuper exit."""

    def __init__(self, text: str, code: int) -> None:
        """Store the log message and the exit code."""
        super().__init__(text)
        self.exit_code = code


def run_phase(
    hooks: Sequence[Hook],
    env: tuple[EnvChange, ...],
    log: Log,
    spawner: Spawner,
    null_fd: int,
) -> None:
    """Run hooks in order. Environment changes made by hooks apply to this process.

    `env` holds the configured environment changes; `null_fd` is the standard input of commands.

    Raises:
        PhaseAbortedError: A hook failed or requested an exit.
    """
    phase = _Phase(log, spawner, null_fd, env)
    try:
        for hook in hooks:
            phase.run(hook)
    finally:
        phase.close()


class _Phase:
    def __init__(
        self, log: Log, spawner: Spawner, null_fd: int, env: tuple[EnvChange, ...]
    ) -> None:
        self._log = log
        self._surroundings = Surroundings(log.put)
        self._surroundings.restore(env)
        self._ended: HookEnded | None = None
        self._children: dict[int, Callable[[], None]] = {}
        self._over: list[Life] = []
        self._loop = Loop()
        self._loop.watch_signals((SIGCHLD,), self._on_signal)
        self._hooks = Hooks(self._loop, spawner, self._children, self, null_fd=null_fd)

    def run(self, hook: Hook) -> None:
        """Run one hook to completion."""
        title = hook.origin.key if hook.private else f"{hook.origin.key}: {hook.origin.value}"
        if self._do_itself(hook.deed, title):
            return
        self.say_line(f"running {title}")
        self._log.flush()  # keep this line ahead of the hook's output
        self._ended = None
        self._hooks.run(hook, self._surroundings.environment)
        while (ended := self._ended) is None:
            self._loop.run_turn(lambda: None)
        for life in self._over:
            life.release()
        self._over.clear()
        if ended.status:
            why = ended.problem or format_status(ended.status)
            if not (isinstance(hook.deed, Exec) and hook.deed.safe):
                raise PhaseEndedError(f"{title}: {why}; stopping", EXIT_HOOK)
            self.say_line(f"{title}: {why}; continuing")

    def _do_itself(self, deed: Deed, title: str) -> bool:
        """Perform an action that affects this process; return False for any other action."""
        match deed:
            case Print(text=text):
                self.say_line(text)
            case Exit(code=code):
                raise PhaseEndedError(f"{title}: exit", code)
            case SetVariable() | ChangeDirectory():
                ended = self._surroundings.change(deed)
                if ended.status:
                    raise PhaseEndedError(f"{title}: {ended.problem}; stopping", EXIT_HOOK)
            case _:
                return False
        return True

    def close(self) -> None:
        """Export the environment changes, flush the log and close the event loop."""
        self._surroundings.hand_on()
        self._log.flush()
        self._loop.close()

    def _on_signal(self, _signal: int) -> None:
        while (pid := pidfd.peek_child()) != 0:
            callback = self._children.pop(pid, None)
            if callback is not None:
                callback()
            os.waitpid(pid, os.WNOHANG)

    # The HookOwner protocol.

    def say(self, note: Note) -> None:
        """Log an event."""
        self.say_line(format_note(note))

    def say_line(self, line: str) -> None:
        """Log a line of text."""
        self._log.put(line)

    def hook_ended(self, event: HookEnded) -> None:
        """Record the result of the current hook."""
        self._ended = event

    def put_over(self, life: Life) -> None:
        """Release the run's resources after the hook has finished."""
        self._over.append(life)
