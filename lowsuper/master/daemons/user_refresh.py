"""Holds back the starts of daemons while a worker resolves their users again."""

from __future__ import annotations

import marshal

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.units import SECOND
from lowsuper.core.event_rules import cancellation_of
from lowsuper.linux import passwd
from lowsuper.linux.fork import CHANNEL_FD
from lowsuper.process import worker
lazy from lowsuper.core.events import RunCommands, Spawn
lazy from lowsuper.master.context import MasterContext

TIMER = "users"
TIMEOUT = 5 * SECOND  # less than SLOW_SPAWN_TIMEOUT, after which the start would count as failed


class UserRefresh:
    """The starts that wait for the user database, and the worker that reads it."""

    _worker: worker.Worker | None = None
    _signature: passwd.Signature = ()  # of the files when the worker was started
    _output = b""
    _has_failed = False  # the waiting starts must proceed with the old identities

    def __init__(self, context: MasterContext) -> None:
        self._context = context
        self._loop = context.loop
        self._held: dict[str, Spawn | RunCommands] = {}

    def hold(self, name: str, action: Spawn | RunCommands) -> bool:
        """Perform an action again after the lookup; return False if it must not wait."""
        if self._has_failed:
            return False
        self._held[name] = action
        if self._worker is None:
            self._signature = passwd.sign_files()
            self._output = b""
            self._loop.set_timer(TIMER, self._loop.now() + TIMEOUT, lambda: self._fail("timed out"))
            try:
                child = worker.fork(self._look_up)
                self._worker = worker.Worker(self._loop, child, on_message=self._on_output)
            except KernelError as error:
                self._fail(str(error))
        return True

    def cancel(self, name: str) -> None:
        """End a start that is still waiting, because its daemon is being stopped."""
        action = self._held.pop(name, None)
        if action is not None:
            self._context.post_daemon(name, cancellation_of(action))

    def pending_operation(self) -> str:
        """Describe what must finish before a re-exec, or return ""."""
        return next((f"{name} is starting" for name in self._held), "")

    def _look_up(self) -> int:
        with open(CHANNEL_FD, "wb") as file:
            marshal.dump(self._context.users.look_up_all(self._context.spawner.users), file)
        return 0

    def _on_output(self, data: bytes) -> None:
        self._output += data
        if data:
            return
        try:
            found, problems = marshal.loads(self._output)  # noqa: S302  # from our own fork
        except EOFError:
            self._fail("the worker exited unexpectedly")
            return
        self._context.users.update(found, self._signature)
        for problem in problems:
            self._context.log_line(f"warning: {problem}; keeping the previous user and groups")
        self._finish()

    def _fail(self, reason: str) -> None:
        self._context.log_line(
            f"warning: cannot read the changed user database: {reason}; "
            "keeping the previous users and groups"
        )
        self._has_failed = True
        self._finish()

    def _finish(self) -> None:
        if self._worker is not None:
            self._worker.close()
            self._worker = None
        self._loop.set_timer(TIMER, self._loop.now(), self._release_next)

    def _release_next(self) -> None:
        """Continue one start. Queued events come first, since one of them may cancel it."""
        if not self._held:
            self._has_failed = False  # a later start tries again
            return
        self._loop.set_timer(TIMER, self._loop.now(), self._release_next)
        if self._context.supervisor.is_drained:
            name = next(iter(self._held))
            self._context.supervisor.repeat(name, self._held.pop(name))
