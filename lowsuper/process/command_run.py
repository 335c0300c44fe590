"""Run one command to completion: a hook, a lifecycle command, a probe or a helper program.

A plan with the role SHIM runs under a shim, whatever the kill domain type of the daemons, so the
command's descendants are tracked even across sessions.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
lazy from typing import Literal

from lowsuper.core.base.record import Record
from lowsuper.core.base.signals import SIGKILL
from lowsuper.core.base.units import SECOND
from lowsuper.core.events import Exited, KillDomainEmpty, SpawnFailed
from lowsuper.linux.files import close_all
from lowsuper.process.daemon_run import DaemonRun
from lowsuper.process.plan import NSINIT, SHIM, SpawnPlan
from lowsuper.process.spawn import ChildProcess, send_fence, send_survive
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.events import DaemonEvent
lazy from lowsuper.core.saved_state import SavedRun
lazy from lowsuper.core.spec.values import DomainType
lazy from lowsuper.process.context import ProcessContext
lazy from lowsuper.process.secret_files import mount_credentials
lazy from lowsuper.process.spawn import Spawner

KILL_TIMEOUT: Ns = 5 * SECOND  # a process that survives SIGKILL this long is stuck in the kernel
TIMER = "command"
_DOMAIN_TYPES: dict[str, DomainType] = {SHIM: "shim", NSINIT: "pidns"}


class CommandPolicy(Record):
    """When a command is finished, and what happens to the processes that it leaves behind.

    The values of `leftovers`:

    kill: Kill them, and report the result when they are gone.
    discard: Kill them, and report the result immediately.
    wait: Report the result when they have exited.
    detach: After a success, let them and their shim outlive the master. Otherwise like `kill`.
    """

    leftovers: Literal["kill", "discard", "wait", "detach"]
    awaits_kill: bool = False  # delay the result of a killed command, for up to KILL_TIMEOUT


class CommandResult(Record):
    """The outcome of a command."""

    status: int = 0  # the wait status of the main process; 0 if it has not exited
    failure: SpawnFailed | None = None  # the setup step or execve(2) that failed
    timed_out: bool = False
    is_detached: bool = False  # background processes keep running
    is_abandoned: bool = False  # a process has survived SIGKILL for KILL_TIMEOUT
    lost_successor: bool = False  # see `CommandRun.spare_leftovers`


def spawn_command(
    spawner: Spawner, plan: SpawnPlan, pid: int, fence: Ns = 0, timer_fd: int = -1
) -> tuple[SpawnPlan, ChildProcess]:
    """Spawn a command; return the completed plan and the child, or raise OSError.

    `pid` is the daemon whose namespaces the plan joins and whose credentials it copies, or 0.
    See `CommandRun.start` for `fence` and `timer_fd`.
    """
    opened = []
    try:
        if plan.credentials:
            plan, mount_fd = mount_credentials(plan, pid)
            opened.append(mount_fd)
        if plan.joins:
            opened.append(os.open(f"/proc/{pid}", os.O_PATH | os.O_DIRECTORY))
            os.set_inheritable(opened[-1], True)
            plan = plan.replace(join_fd=opened[-1])
        child = spawner.spawn(plan, fence=fence)
        if timer_fd >= 0:
            with suppress(OSError):  # the shim keeps the deadline `fence`
                send_fence(child.channel_fd, fence, timer_fd)
        return plan, child
    finally:
        close_all(opened)


class CommandRun:
    """One execution of a command. Call `start` or `resume` once."""

    _run: DaemonRun

    def __init__(
        self,
        context: ProcessContext,
        policy: CommandPolicy,
        on_result: Callable[[CommandResult], None],
    ) -> None:
        """`on_result` is called once, from the event loop, unless the command is cancelled."""
        self._context = context
        self._policy = policy
        self._on_result: Callable[[CommandResult], None] | None = on_result
        self._timer = TIMER, id(self)
        self._is_killed = self._is_finished = self._is_disowned = False
        self._grace: tuple[Ns, Callable[[], bool]] | None = None  # see `spare_leftovers`
        self.has_exited = False  # the main process; a killed one may outlive its result
        self.result = CommandResult()  # as far as it is known

    def start(
        self, plan: SpawnPlan, *, pid: int = 0, deadline: Ns = 0, fence: Ns = 0, timer_fd: int = -1
    ) -> None:
        """Spawn the command.

        Args:
            plan: The caller keeps its descriptors.
            pid: See `spawn_command`.
            deadline: When the command is killed, or 0 for no limit.
            fence: When the shim kills the command even if the master hangs (CLOCK_BOOTTIME), or 0.
                After that time, the command is not executed.
            timer_fd: A timer that takes the place of `fence`; see `command_fences`.

        Raises:
            OSError: No process was started, and no result follows.
        """
        self._track(*spawn_command(self._context.spawner, plan, pid, fence, timer_fd), deadline)

    def save_state(self) -> SavedRun:
        """Return the state for `resume`. It does not include `result`."""
        return self._run.save_state()

    def resume(self, name: str, saved: SavedRun, deadline: Ns) -> None:
        """Take over a command under a shim or namespace init after a re-exec."""
        role = NSINIT if saved["domain_type"] == _DOMAIN_TYPES[NSINIT] else SHIM
        plan = SpawnPlan(name=name, role=role, programs=(), argv=(), envp=(), fds=())
        self._track(plan, ChildProcess(*saved["child"]), deadline)
        self._run.resume(saved)

    def _track(self, plan: SpawnPlan, child: ChildProcess, deadline: Ns) -> None:
        loop = self._context.loop
        domain_type = _DOMAIN_TYPES.get(plan.role, "")
        self._run = DaemonRun(
            loop, 1, plan, child=child, leaf=None, domain_type=domain_type, post=self._on_event
        )
        self._context.children.watch(child.pid, self._run.on_exit)
        if deadline:
            self.set_deadline(deadline)

    def set_deadline(self, deadline: Ns) -> None:
        """Set or move the time at which the running command is killed."""
        self._context.loop.set_timer(self._timer, deadline, self._on_deadline)

    def fence(self, until: Ns) -> bool:
        """Move the fence of a command under a shim; see `DaemonRun.fence`."""
        return self._is_disowned or self._run.fence(until)

    @property
    def shim(self) -> DaemonRun:
        """The run that tracks the command's shim."""
        return self._run

    @property
    def is_pending(self) -> bool:
        """Whether the result is still to be reported."""
        return self._on_result is not None

    def spare_leftovers(self, grace: Ns, on_expiry: Callable[[], bool]) -> None:
        """After a success, wait up to `grace` for `disown` before the leftovers are killed.

        `on_expiry` returns whether they seem to include a successor.
        """
        self._grace = grace, on_expiry

    def disown(self, successor_pid: int) -> None:
        """Leave the shim and its descendants to the daemon whose main process is among them."""
        self._is_disowned = True
        if not self._is_finished and (self.has_exited or self._run.main_pid == successor_pid):
            self._finish()

    def signal(self, signal: int) -> None:
        """Signal the command's process group or, if the command has exited, its leftovers."""
        self._run.signal(signal)

    def kill(self) -> None:
        """Kill all processes of an unfinished command. A result follows even if they survive."""
        self._is_killed = True
        if self._is_disowned:
            if self._run.main_pid:
                self._run.signal(SIGKILL, group=False)
            self._finish()
            return
        if self._policy.awaits_kill:
            loop = self._context.loop
            loop.set_timer(self._timer, loop.now() + KILL_TIMEOUT, self._abandon)
            self._run.kill()
            return
        try:
            self._run.kill()
        finally:
            self._report()

    def cancel(self) -> None:
        """Like `kill`, but report no result. Does nothing after the result."""
        if self._on_result is not None:
            self._on_result = None
            self.kill()

    def _on_deadline(self) -> None:
        self.result = self.result.replace(timed_out=True)
        self.kill()

    def _on_event(self, event: DaemonEvent) -> None:
        if self._is_finished:
            return
        match event:
            case SpawnFailed():
                self.result = self.result.replace(failure=event)
            case Exited(status=status, has_processes=has_processes):
                self.has_exited, self.result = True, self.result.replace(status=status or 0)
                if has_processes:
                    self._handle_leftovers()
                else:
                    self._finish()
            case KillDomainEmpty():
                self._finish()

    def _handle_leftovers(self) -> None:
        leftovers = self._policy.leftovers
        result = self.result
        has_succeeded = not (result.status or result.failure or self._is_killed)
        if self._is_disowned:
            self._finish()
        elif self._grace is not None and has_succeeded:
            loop = self._context.loop
            at = min(loop.now() + self._grace[0], loop.timer_deadline(self._timer))
            loop.set_timer(self._timer, at, self._on_grace_expired)
        elif leftovers == "detach" and has_succeeded:
            send_survive(self._run.channel_fd)
            self.result = result.replace(is_detached=True)
            self._finish()
        elif leftovers != "wait":
            self._run.kill()
            if leftovers == "discard":
                self._report()

    def _on_grace_expired(self) -> None:
        assert self._grace is not None
        self.result = self.result.replace(lost_successor=self._grace[1]())
        self.kill()

    def _abandon(self) -> None:
        self.result = self.result.replace(is_abandoned=True)
        self._finish()

    def _finish(self) -> None:
        """Stop tracking the processes, and report the result if that has not happened yet."""
        self._is_finished = True
        self._context.defer_release(self._run)
        self._report()

    def _report(self) -> None:
        self._context.loop.cancel_timer(self._timer)
        on_result = self._on_result
        self._on_result = None
        if on_result is not None:
            on_result(self.result)
