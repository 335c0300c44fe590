"""One life of one daemon: from clone until the last of its processes is gone.

Rule: whatever fails in a callback (there may be no descriptor left) fails before the life has taken
note of anything, so that the loop can call again.

It watches the descriptors that tell about it and posts what happens; on the cgroup rung the
daemon is our child and its leaf tells when the rest is gone, on the other rungs our child is the
role between (the namespace's init, or the shim), which tells over its channel and lives as long
as anything below it. Descriptors are closed by `release`, after the turn of the loop in which the
life ended, so that the next start waits for no clean-up.
"""

from __future__ import annotations

import os
from errno import ECHILD

from lowsuper.core.errors import KernelError
from lowsuper.core.events import Emptied, ExecOk, Exited, SpawnFailed
from lowsuper.core.units import SIGCONT, SIGKILL
from lowsuper.linux import pidfd as process
from lowsuper.linux.loop import HANGUP, READ, URGENT
from lowsuper.linux.pidfd import has_ended, send_signal, signal_stranger
from lowsuper.process import spawn
from lowsuper.process.plan import describe_step

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.cgroup.leaf import Leaf
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.handover import SavedRun
    from lowsuper.core.units import Ns, RunId
    from lowsuper.linux.loop import Loop
    from lowsuper.process.plan import SpawnPlan
    from lowsuper.process.signals import Asked
    from lowsuper.process.spawn import Child

UNKNOWN = 1 << 8  # as a wait status: no success is made up


def ignore(_event: DaemonEvent) -> None:
    """Take what nobody is told any more."""


class Life:
    """Owns the child's descriptors and the leaf, if there is one."""

    __slots__ = (
        "_asked",
        "_child",
        "_child_gone",
        "_child_status",
        "_error_fd",
        "_is_ending",
        "_killed",
        "_leaf",
        "_loop",
        "_main_gone",
        "_main_pid",
        "_main_pidfd",
        "_main_status",
        "_plan",
        "_post",
        "_ran",
        "_rung",
        "name",
        "over",
        "run",
    )

    def __init__(
        self,
        loop: Loop,
        run: RunId,
        plan: SpawnPlan,
        *,
        child: Child,
        leaf: Leaf | None,
        rung: str,
        post: Callable[[DaemonEvent], None],
    ) -> None:
        """Take over the child and the leaf, and begin to watch."""
        self._loop, self.run, self._plan, self._child = loop, run, plan, child
        self.name = plan.name
        self._leaf, self._rung, self._post = leaf, rung, post
        self._error_fd = child.error_fd
        self._child_gone = self._main_gone = self.over = False
        self._is_ending = self._killed = self._ran = False
        self._child_status = child.status
        self._main_status: int | None = None
        self._main_pid, self._main_pidfd = 0, -1
        self._asked: Asked | None = None  # to end, the last time
        if child.error_fd >= 0:
            loop.watch(child.error_fd, HANGUP, self.on_outcome)
        loop.watch(child.pidfd, READ, self.on_exit)
        if child.channel_fd >= 0:
            loop.watch(child.channel_fd, READ, self.on_channel)
        else:
            self._main_pid = child.pid

    def hand_over(self) -> SavedRun:
        """Return what is known of it, for the program that this process becomes."""
        from lowsuper.linux.kept import Kept

        child, leaf = self._child, self._leaf
        return {
            "child": (child.pid, Kept(child.pidfd), Kept(self._error_fd), Kept(child.channel_fd)),
            "leaf": None if leaf is None else (leaf.path, Kept(leaf.directory_fd), leaf.limited),
            "rung": self._rung,
            "main_pid": self._main_pid,
            "main_pidfd": Kept(self._main_pidfd),
            "child_gone": self._child_gone,
            "main_gone": self._main_gone,
            "main_status": self._main_status,
            "is_ending": self._is_ending,
            "killed": self._killed,
            "ran": self._ran,
        }

    def resume(self, known: SavedRun) -> None:
        """Go on from where the life was that `hand_over` was asked of."""
        self._ran = bool(known["ran"])
        self._main_pid, self._main_pidfd = known["main_pid"], known["main_pidfd"]
        self._main_status = known["main_status"]
        self._main_gone, self._is_ending = bool(known["main_gone"]), bool(known["is_ending"])
        self._killed = bool(known["killed"])
        if known["child_gone"]:
            self._child_gone = True
            self._loop.unwatch(self._child.pidfd)
            if self._leaf is not None:
                self._loop.watch(self._leaf.events_fd(), URGENT, self.on_leaf)

    def use_plan(self, plan: SpawnPlan) -> None:
        """Set the plan that describes the outcome of a start that began before a re-exec."""
        self._plan = plan

    def on_outcome(self) -> None:
        """The error pipe has hung up: the program runs, or a step failed."""
        if self._error_fd < 0:
            return
        fd, self._error_fd = self._error_fd, -1
        self._loop.unwatch(fd)
        try:
            outcome = spawn.read_outcome(fd)
        except OSError:
            outcome = spawn.EXEC_OK  # nobody knows; one that does not run ends, and that is told
        finally:
            os.close(fd)
        match outcome:
            case spawn.ExecOk():
                self._ran = True
                self._tell_started()
            case spawn.StepFailed(step=step, errno=errno, arg=arg):
                subject = describe_step(self._plan, step, arg) if self._plan.argv else ""
                self._post(SpawnFailed(self.run, step, errno, subject, cloned=True))
            case spawn.DiedBefore():
                self._post(SpawnFailed(self.run, "", 0, "", cloned=True))

    def _tell_started(self) -> None:
        """Say that the program runs, once both that and its pid are known."""
        if self._ran and self._main_pid:
            uid = os.geteuid() if self._plan.uid is None else self._plan.uid
            gid = os.getegid() if self._plan.gid is None else self._plan.gid
            self._post(ExecOk(self.run, self._main_pid, uid, gid, self._rung))

    def on_channel(self) -> None:
        """The role has something to say."""
        while (message := spawn.receive(self._child.channel_fd)) is not None:
            match message:
                case spawn.Started(pid=pid, pidfd=pidfd):
                    # One that has ended meanwhile has no number any more; the role has.
                    self._main_pid, self._main_pidfd = pid if pid > 0 else self._child.pid, pidfd
                    self._tell_started()
                case spawn.MainExited(status=status, left=left, asked=signal):
                    self._main_status = status
                    if self._asked is not None and signal != self._asked.signal:
                        self._asked = None  # Race: the daemon was gone when the role got to it
                    if left:
                        self._end_main(status, left=True)
                    # Else the role itself ends now, and its end is the end of the last.
                case spawn.Closed():
                    self._loop.unwatch(self._child.channel_fd)
                    return

    def _end_main(self, status: int, left: bool) -> None:
        if self._error_fd >= 0:
            self.on_outcome()
        self._main_gone = True
        oom = "" if self._leaf is None else self._leaf.find_oom()
        self._post(Exited(self.run, status, left, oom))

    def on_exit(self) -> None:
        """Our child has ended; it stays a zombie until the loop comes to its SIGCHLD."""
        if self._child_gone:
            return
        if self._child_status is None:
            self._child_status = self._find_status()
        status = self._child_status
        if status is None:
            return
        left = False
        if self._child.channel_fd >= 0:
            self.on_channel()
        elif self._leaf is not None and self._has_left(self._leaf):
            left = True
            self._loop.watch(self._leaf.events_fd(), URGENT, self.on_leaf)
        self._child_gone = True
        # It would be reported at every turn of the loop for as long as the rest of it lives.
        self._loop.unwatch(self._child.pidfd)
        if self._child.channel_fd >= 0:
            self._loop.unwatch(self._child.channel_fd)
            self.over = True
            if self._main_gone:
                self._post(Emptied(self.run))
            else:
                main = self._main_status
                self._end_main(status if main is None else main, left=False)
            return
        self.over = not left
        self._end_main(status, left)

    def _has_left(self, leaf: Leaf) -> bool:
        """Return whether processes are left in the leaf, which goes with one that was to end."""
        was_told = self._is_ending or self._killed
        return not (was_told and leaf.vanish()) and leaf.is_populated()

    def _find_status(self) -> int | None:
        """Return the raw wait status of our child; None: it lives."""
        try:
            return process.peek_status(self._child.pidfd)
        except KernelError as error:
            if error.errno != ECHILD:
                raise
            return UNKNOWN  # it was reaped when this could not be told

    def on_leaf(self) -> None:
        """The leaf may be empty now."""
        if self._leaf is not None and not self.over and not self._leaf.is_populated():
            self._loop.unwatch(self._leaf.events_fd())
            self.over = True
            self._post(Emptied(self.run))

    @property
    def pid(self) -> int:
        """The pid of our child."""
        return self._child.pid

    @property
    def pids(self) -> tuple[int, ...]:
        """The pids of which the master may be told as of our children."""
        return (self._child.pid,)

    def owns(self, callback: Callable[[], None]) -> bool:
        """Return whether this is what the master calls for one of `pids`."""
        return callback == self.on_exit

    @property
    def main_pid(self) -> int:
        """The pid of the daemon's own process; 0: it has ended, or is not known yet."""
        return 0 if self._main_gone else self._main_pid

    @property
    def known_pid(self) -> int:
        """The pid of the daemon's own process, also when it has ended; 0: it is not known yet."""
        return self._main_pid

    @property
    def known_pidfd(self) -> int:
        """The pidfd of the same, which stays the life's; -1: there is none."""
        return self._main_pidfd if self._child.channel_fd >= 0 else self._child.pidfd

    @property
    def keeper_pid(self) -> int:
        """The pid of the role between; 0: there is none."""
        return self._child.pid if self._child.channel_fd >= 0 else 0

    @property
    def rung(self) -> str:
        """The rung of the kill domain."""
        return self._rung

    @property
    def channel_fd(self) -> int:
        """The channel to the role between; -1 if there is none. It stays the life's."""
        return self._child.channel_fd

    @property
    def leaf(self) -> Leaf | None:
        """The leaf on the cgroup rung, which stays the life's."""
        return self._leaf

    def has_others(self) -> bool:
        """Return whether processes are in the domain, when its own or a named one has ended."""
        if self.over:
            return False
        if self._child.channel_fd >= 0 or not self._child_gone:
            return True
        return self._leaf is not None and self._leaf.is_populated()

    def signal(self, signal: int, *, group: bool = True, asked: Asked | None = None) -> None:
        """Signal the daemon's process and, with `group`, its group; or what is left of it.

        Args:
            signal: its number.
            group: whoever was reached by the same signal, when it went to the group, gets no other.
            asked: what another group in the domain has got.
        """
        if self.over:
            return
        if self._main_gone:
            self._signal_rest(signal, (self._asked or asked) if group else None)
            return
        if group and self._main_pid:
            self._is_ending = True
            self._asked = self._note_group(signal)
        if not group and self._main_pidfd >= 0:
            signal_stranger(self._main_pidfd, signal, group=False)
        elif self._child.channel_fd >= 0:
            spawn.send_signal(self._child.channel_fd, signal)
        else:
            send_signal(self._child.pidfd, signal, group=group)

    def wake(self) -> None:
        """Let the daemon's process and its group go on, if somebody has stopped them."""
        if self.over or self._main_gone:
            return
        if self._main_pidfd >= 0:
            # Not by the role between, which keeps account of who was asked to end.
            signal_stranger(self._main_pidfd, SIGCONT)
        elif self._child.channel_fd < 0:
            send_signal(self._child.pidfd, SIGCONT, group=True)

    def _signal_rest(self, signal: int, asked: Asked | None) -> None:
        if self._child.channel_fd >= 0 and asked is None:
            spawn.send_signal_all(self._child.channel_fd, signal)
            return
        from lowsuper.process.signals import signal_members

        signal_members(self.members, signal, asked)

    def _note_group(self, signal: int) -> Asked | None:
        """Return whom the group's signal will reach; None: nobody but the daemon's own process."""
        try:
            pids = self.members()
            if len(pids) <= 1:
                return None  # as most are, and there may be thousands to stop
            from lowsuper.process.signals import note_group

            return note_group(signal, self._main_pid, pids)
        except OSError:
            return None  # to ask twice is better than not at all

    def members(self) -> list[int]:
        """Return the pids of all its processes, as far as they can be seen."""
        if self._child.channel_fd >= 0:
            from lowsuper.process.signals import list_below

            return list_below(self._child.pid)
        return [] if self._leaf is None else self._leaf.members()

    def kill(self) -> None:
        """SIGKILL all of it."""
        if self.over:
            return
        if self._rung == "shim":
            # The shim itself must live on: what it looks after would be lost without it.
            spawn.send_kill(self._child.channel_fd)
            return
        try:
            if self._leaf is not None:
                self._killed = True
                self._leaf.kill()
        finally:
            if not self._main_gone or self._child.channel_fd >= 0:
                # Also where the helper is not in its leaf yet; a namespace ends with its init.
                send_signal(self._child.pidfd, SIGKILL, group=True)

    def fence(self, until: Ns) -> bool:
        """Let all of it be SIGKILLed at `until`, whatever becomes of us, unless told again.

        Args:
            until: CLOCK_BOOTTIME, which counts a suspend; in the past: at once; 0: not any more.

        Returns:
            False if there is nothing that can hold it to that, and the caller is to end it.
        """
        if self.over:
            return True
        if self._child.channel_fd >= 0:
            return spawn.send_fence(self._child.channel_fd, until)
        leaf = self._leaf
        if leaf is None or leaf.fencer is None or not leaf.fencer(leaf, until):
            return False
        if self._main_gone or not self._ran or leaf.holds(self._main_pid):
            return True
        return has_ended(self._child.pidfd)

    def take_leaf(self) -> Leaf | None:
        """Hand the empty leaf over to the next run, which saves it the making of one.

        None if there is none, or if limits were set in it, or if it was ever killed: Linux 6.14
        and later kill at birth what is cloned into a leaf that has been killed more often than the
        cgroup of its parent.
        """
        leaf = self._leaf
        if leaf is None or not self.over or self._killed or leaf.limited or leaf.is_gone:
            return None
        self._leaf = None
        leaf.forget_ooms()
        return leaf

    def release(self) -> None:
        """Close everything; the life must be over, or is given up."""
        for fd in (self._error_fd, self._child.pidfd, self._child.channel_fd, self._main_pidfd):
            if fd >= 0:
                self._loop.unwatch(fd)
                os.close(fd)
        if self._leaf is not None:
            if self._leaf.is_watched:
                self._loop.unwatch(self._leaf.events_fd())
            self._leaf.release()
        self._post = ignore  # who was told may know this life: the two would keep each other
