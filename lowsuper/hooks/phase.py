"""Runs the hooks of one phase in a process that has no master yet, and waits for their end.

They are those of post-jail where uWSGI has them between `unshare` and the change of root. Nothing
else goes on meanwhile; who wants to stop them kills this process, and they die with it.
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
    """A hook has failed, or wants everything to end."""

    def __init__(self, text: str, code: int) -> None:
        """Keep what is to be said, and the exit code."""
        super().__init__(text)
        self.exit_code = code


def run_phase(
    hooks: Sequence[Hook],
    env: tuple[EnvChange, ...],
    log: Log,
    spawner: Spawner,
    null_fd: int,
) -> None:
    """Run hooks, one after the other; those that change the environment change this process's.

    Args:
        hooks: in their order.
        env: what the configuration changes in the environment.
        log: where lines go.
        spawner: to start commands with.
        null_fd: standard input of commands.

    Raises:
        PhaseEndedError: one has failed.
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
        """Run one hook until it has ended."""
        title = hook.origin.key if hook.private else f"{hook.origin.key}: {hook.origin.value}"
        if self._do_itself(hook.deed, title):
            return
        self.say_line(f"running {title}")
        self._log.flush()  # before what it says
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
            self.say_line(f"{title}: {why}; going on")

    def _do_itself(self, deed: Deed, title: str) -> bool:
        """Do what is this process's own business; return False for what others can do."""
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
        """Write the lines, close the loop, and keep what was changed."""
        self._surroundings.hand_on()
        self._log.flush()
        self._loop.close()

    def _on_signal(self, _signal: int) -> None:
        while (pid := pidfd.peek_child()) != 0:
            callback = self._children.pop(pid, None)
            if callback is not None:
                callback()
            os.waitpid(pid, os.WNOHANG)

    # What hooks want of their owner.

    def say(self, note: Note) -> None:
        """Tell the operator."""
        self.say_line(format_note(note))

    def say_line(self, line: str) -> None:
        """Tell the operator a line."""
        self._log.put(line)

    def hook_ended(self, event: HookEnded) -> None:
        """Take the end of the hook."""
        self._ended = event

    def put_over(self, life: Life) -> None:
        """Release a life after the hook."""
        self._over.append(life)
