"""Choose each daemon's kill domain type, and manage the cgroup tree and the guard.

The types, strongest first, are `pidns` (ns_pid = true), `cgroup` and `shim`. Host support is probed
once, when the first daemon needs it.
"""

from __future__ import annotations

import os
import select
from errno import EBUSY, EOPNOTSUPP, ETIME, ETIMEDOUT
from time import CLOCK_BOOTTIME, clock_gettime_ns
from zlib import crc32

from lowsuper.cgroup import paths
from lowsuper.cgroup.leaf import Leaf
from lowsuper.cgroup.tree import LockedError, Tree, open_tree, sweep_unlocked
from lowsuper.core.errors import KernelError, LowsuperError, UnsupportedError
from lowsuper.core.units import SECOND, SIGKILL
from lowsuper.linux import pidfd as process
from lowsuper.linux.loop import READ
from lowsuper.linux.pidfd import send_signal
from lowsuper.process.guard import Guard, start_guard
from lowsuper.process.plan import EXEC, NSINIT, SHIM
from lowsuper.process.spawn import Child

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from lowsuper.cgroup.limits import Place
    from lowsuper.core.handover import SavedDomains
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.units import Ns
    from lowsuper.core.values import CgroupSetting
    from lowsuper.linux.loop import Loop
    from lowsuper.process.deadlines import Fences
    from lowsuper.process.spawn import Spawner

COMMAND_LINE = "cmdline"
PATIENCE_MS = 5000  # for the guard to exit
GUARD_PAUSE: Ns = 2 * SECOND  # between attempts to start a guard
GUARD_TIMER = "guard\0"  # daemon names cannot contain NUL


class InstanceRunsError(LowsuperError):
    """Another master holds the lock of this instance."""


def instance_id(spec: MasterSpec) -> str:
    """Return an instance ID that is unique on the host and stable across restarts.

    A master without a configuration file has no lasting identity, so its pid is used.
    """
    if not spec.files:
        return f"{COMMAND_LINE}-{os.getpid()}"
    digest = crc32(spec.files[0].encode("utf-8", "surrogateescape"))
    return f"{spec.name}-{digest:08x}"


class Domains:
    """Owns the cgroup tree and the guard of one master."""

    def __init__(
        self,
        loop: Loop,
        spawner: Spawner,
        children: dict[int, Callable[[], None]],
        say: Callable[[str], None],
    ) -> None:
        """Initialize without probing the host.

        `children` is the master's table of exit callbacks by pid. The attribute `self_write` is set
        later if children must move themselves into their cgroup.
        """
        self._loop, self._spawner, self._children, self._say = loop, spawner, children, say
        self._tree: Tree | None = None
        self._tried = self._delegated = self._controlled = False
        self.self_write = False
        self._guard: Guard | None = None
        self._place: Place | None = None
        self._fences: Fences | None = None
        self._made: tuple[str, int, int] | None = None

    def begin(self, spec: MasterSpec, made: tuple[str, int, int] | None = None) -> None:
        """Move the master into its configured cgroup, then call `prepare`.

        Args:
            spec: The configuration.
            existing_tree: Path and descriptors of a locked tree that already holds this master's
                daemons.

        Raises:
            LowsuperError: The cgroup cannot be entered, or `prepare` failed.
        """
        self._made = made
        self._place = enter_place(spec)
        try:
            self.prepare(spec)
        except LowsuperError:
            self._leave()
            raise

    def hand_over(self) -> SavedDomains:
        """Return the state for `resume` after a re-exec."""
        from lowsuper.linux.kept import Kept

        tree, guard = self._tree, self._guard
        return {
            "tried": self._tried,
            "controlled": self._controlled,
            "delegated": self._delegated,
            "self_write": self.self_write,
            "origin": None if self._place is None else self._place.origin,
            "tree": None if tree is None else (tree.path, Kept(tree.parent_fd), Kept(tree.base_fd)),
            "guard": None
            if guard is None
            else (guard.pid, Kept(guard.pidfd), Kept(guard.channel_fd)),
            "fences": None if self._fences is None else self._fences.hand_over(),
        }

    def resume(self, spec: MasterSpec, known: SavedDomains) -> None:
        """Restore the cgroup tree, its lock and the guard after a re-exec."""
        self._tried, self._controlled = known["tried"], known["controlled"]
        self._delegated, self.self_write = known["delegated"], known["self_write"]
        if known["origin"] is not None:
            from lowsuper.cgroup.limits import Place

            self._place = Place(spec, instance_id(spec), known["origin"])
        if known["tree"] is not None:
            self._tree = Tree(*known["tree"])
        if known["guard"] is not None:
            pid, pidfd, channel_fd = known["guard"]
            self._take_guard(Guard(Child(pid, pidfd, -1, channel_fd)))
        if known["fences"] is not None:
            self._own_fences().resume(known["fences"])

    def open_leaf(self, path: str, directory_fd: int, *, limited: bool) -> Leaf:
        """Return the leaf cgroup of an already running daemon. The caller closes it."""
        assert self._tree is not None, "a leaf requires a cgroup tree"
        leaf = Leaf(path, directory_fd, self._tree.dumb_fd, controllers=self._tree.controllers)
        leaf.limited, leaf.fencer = limited, self.fence_dumb
        return leaf

    def take_leaf(self, path: str, directory_fd: int) -> Leaf:
        """Like `open_leaf`, but start the guard first if necessary.

        Raises:
            OSError: The guard cannot be started.
        """
        self._find_guard()
        return self.open_leaf(path, directory_fd, limited=False)

    def renew(self, spec: MasterSpec) -> None:
        """Apply a reloaded configuration to the master's own cgroup.

        Raises:
            KernelError: The change cannot be applied.
        """
        renew_place(self._place, spec)

    def prepare(self, spec: MasterSpec) -> None:
        """Create the cgroup tree if needed, and kill processes left by a previous master.

        Raises:
            InstanceRunningError: Another master is running this configuration.
            UnsupportedError: kill-domain = cgroup is configured but unavailable.
        """
        if self._tried:
            return
        wanted = spec.kill_domain != "shim" and any(
            not daemon.ns_pid or daemon.cgroup or (daemon.legion and not daemon.ns_init)
            for daemon in spec.daemons
        )
        if not wanted:
            return
        self._tried = True
        try:
            if self._made is None:
                sweep_unlocked(f"{COMMAND_LINE}-")
                self._tree = open_tree(instance_id(spec))
                found = self._tree.sweep()
            else:
                self._tree, found = Tree(*self._made), 0
        except LockedError as error:
            who = f"with pid {error.pid}" if error.pid else "in another pid namespace"
            raise InstanceRunsError(
                f"{spec.files[0] if spec.files else spec.name} is already in use by a "
                f"master {who}; stop it first, or set a different name with instance = "
                "NAME"
            ) from error
        except UnsupportedError as error:
            if spec.kill_domain == "cgroup":
                raise
            self._say(f"{error}; using one shim process per daemon instead")
            return
        if found:
            self._say(f"killed leftover processes of {found} daemon(s) from a previous master")
        self._tell_strangers(self._tree, spec)
        self._enable(self._tree, spec)
        self._probe(self._tree)
        if any(daemon.legion is not None for daemon in spec.daemons):
            # A legion daemon may start much later. Without a guard, a master killed before then
            # would leave an empty tree behind.
            self._start_guard(self._tree)

    def _tell_strangers(self, tree: Tree, spec: MasterSpec) -> None:
        """Log smart daemons that are still running but no longer configured with a pidfile."""
        names = {daemon.name for daemon in spec.daemons if daemon.pidfile is not None}
        for leaf in tree.open("smart"):
            place = paths.describe_path(leaf.path)
            if place is not None and place.daemon not in names and leaf.is_populated():
                count = len(leaf.members())
                self._say(
                    f"{place.daemon} from a previous configuration is still running in "
                    f"{leaf.path} ({count} process{'' if count == 1 else 'es'}); leaving "
                    "it running"
                )
            leaf.close()

    def _enable(self, tree: Tree, spec: MasterSpec) -> None:
        """Enable the required cgroup controllers before any running process can prevent it.

        A failure is reported later, when a daemon's limit is applied.
        """
        settings = [setting for daemon in spec.daemons for setting in daemon.cgroup]
        if not settings:
            return
        from lowsuper.cgroup import limits

        self._controlled = True
        try:
            limits.enable(tree, limits.find_controllers(settings))
        except KernelError:
            return

    def limit(self, leaf: Leaf, settings: Sequence[CgroupSetting]) -> None:
        """Apply resource limits to a new leaf cgroup.

        Raises:
            KernelError: A limit cannot be set. The message includes the cause and a remedy.
        """
        from lowsuper.cgroup import limits

        assert self._tree is not None, "a leaf requires a cgroup tree"
        leaf.limited = True
        limits.limit(self._tree, leaf.directory_fd, leaf.path, settings)
        if not self._controlled:
            self._controlled = True
            self._probe(self._tree)  # the master may have moved

    def _probe(self, tree: Tree) -> None:
        """Test whether CLONE_INTO_CGROUP works, and set `self_write` if it does not.

        It fails where clone3 is blocked. Since Linux 6.14 it also fails if the master's cgroup was
        ever killed with cgroup.kill: the kernel compares the kill counts of the two cgroups and
        kills the new child. A child can always move itself, but that costs an RCU grace period, 7
        to 15 ms on an idle host.
        """
        leaf = tree.make("probe")
        try:
            self.self_write = not self._spawner.probe_into_cgroup(leaf.directory_fd)
        finally:
            leaf.release()
        if self.self_write:
            self._say(
                "cannot use CLONE_INTO_CGROUP; daemons will join their cgroup after the "
                "fork, which is slower"
            )

    def choose(self, spec: DaemonSpec, master: MasterSpec) -> tuple[str, str]:
        """Return a daemon's kill domain type and the helper role that implements it.

        Raises:
            OSError: The required type is unavailable.
        """
        if spec.ns_pid and not spec.cgroup:
            return "pidns", NSINIT if spec.ns_init else EXEC
        try:
            self.prepare(master)
        except LowsuperError as error:
            # Only possible if a reload needs cgroups for the first time. Retry at the next start.
            self._tried = False
            raise KernelError("kill-domain", EBUSY, str(error)) from error
        if self._tree is None and spec.cgroup:
            from lowsuper.cgroup import limits

            file = spec.cgroup[0].file
            why = limits.explain_absent(file.partition(".")[0]) or "cannot create cgroups"
            raise KernelError("cgroup", EOPNOTSUPP, f"{file} = {spec.cgroup[0].value}", why)
        if spec.ns_pid:
            return "pidns", NSINIT if spec.ns_init else EXEC
        if self._tree is None and master.kill_domain == "cgroup":
            raise KernelError("kill-domain", EOPNOTSUPP, "cgroup")
        if self._tree is None or master.kill_domain == "shim":
            return "shim", SHIM
        return "cgroup", EXEC

    @property
    def instance(self) -> str:
        """The instance ID used in cgroup names, or "" without cgroups."""
        return "" if self._tree is None else self._tree.name.removeprefix("lowsuper-")

    def find_smart(self, daemon: str) -> list[Leaf]:
        """Return the populated leaf cgroups of a smart daemon. The caller closes them."""
        return [] if self._tree is None else self._tree.find_smart(daemon)

    def make_leaf(self, name: str, *, smart: bool = False) -> Leaf:
        """Create a daemon's leaf cgroup, and start the guard unless the daemon is `smart`.

        Raises:
            OSError: The cgroup cannot be created or the guard cannot be started.
        """
        if self._tree is None:
            from lowsuper.process.deadlines import explain_missing

            raise explain_missing(name)
        if self._guard is None and not smart:
            self._start_guard(self._tree)
        leaf = self._tree.make(name, smart=smart)
        leaf.fencer = self.fence_smart if smart else self.fence_dumb
        return leaf

    # Deadlines.

    def fence(self, leaf: Leaf, until: Ns, *, survives: bool) -> None:
        """Set a kill deadline on a still empty leaf and wait for the guard to confirm it.

        Args:
            leaf: The result of `make_leaf`. Its fence callback renews the deadline.
            until: The deadline, in CLOCK_BOOTTIME.
            survives: Whether the leaf may outlive the master until the deadline.

        Raises:
            KernelError: The deadline has passed or cannot be enforced. The daemon must not be
                started.
        """
        if until <= clock_gettime_ns(CLOCK_BOOTTIME):
            raise KernelError("fence", ETIME, leaf.path.rpartition("/")[2])
        self._own_fences().set(leaf, until, survives=survives)

    def fence_dumb(self, leaf: Leaf, until: Ns) -> bool:
        """Set a plain daemon's kill deadline (0 clears it); return whether that succeeded."""
        return self._fence(leaf, until, survives=False)

    def fence_smart(self, leaf: Leaf, until: Ns) -> bool:
        """Like `fence_plain`, for a leaf cgroup that outlives the master."""
        return self._fence(leaf, until, survives=True)

    def _fence(self, leaf: Leaf, until: Ns, *, survives: bool) -> bool:
        try:
            if until:
                self._own_fences().set(leaf, until, survives=survives)
            elif self._fences is not None:
                self._fences.lift(leaf)
        except OSError as error:
            self._say(f"{leaf.path.rpartition('/')[2]}: cannot set kill deadline: {error}")
            return False
        return True

    def _own_fences(self) -> Fences:
        if self._fences is None:
            from lowsuper.process.deadlines import Fences

            self._fences = Fences(self._find_guard, self._replace_guard, self._say)
            if self._guard is not None:
                self._loop.watch(self._guard.channel_fd, READ, self._on_guard_word)
        return self._fences

    def _find_guard(self) -> Guard:
        """Return the guard, starting it if necessary.

        Raises:
            KernelError: The guard cannot be started.
        """
        if self._guard is None:
            if self._tree is None:
                raise KernelError("guard", EOPNOTSUPP, "", "cgroup v2 is unavailable")
            self._start_guard(self._tree)
        assert self._guard is not None, "the guard must be running"
        return self._guard

    def _replace_guard(self) -> None:
        """Replace an unresponsive or dead guard.

        Raises:
            KernelError: No guard can be started. All fenced cgroups have been killed.
        """
        guard = self._guard
        if guard is not None:
            send_signal(guard.pidfd, SIGKILL)
            # Never run two guards: the old one would enforce outdated deadlines.
            _wait_until_ended(guard.pidfd)
            self._forget_guard(guard)
        try:
            self._find_guard()
        except OSError as error:
            if self._fences is not None:
                self._fences.fall(str(error))
            raise

    def wake_guard(self) -> None:
        """Continue a stopped guard without a signal: any message on its channel does that."""
        if self._guard is not None:
            self._guard.drop(0)  # domain ids start at 1

    def _on_guard_word(self) -> None:
        """Handle messages or end of file on the guard's channel."""
        guard = self._guard
        if guard is not None and self._fences is not None and not self._fences.hear(guard):
            self._loop.unwatch(guard.channel_fd)  # the pidfd reports the exit

    def _start_guard(self, tree: Tree) -> None:
        guard = start_guard(self._spawner, tree.base_fd, tree.parent_fd, tree.name)
        if not guard.ready():
            guard.close()
            raise KernelError("guard", ETIMEDOUT, tree.name)
        self._take_guard(guard)

    def _take_guard(self, guard: Guard) -> None:
        self._guard = guard
        self._children[guard.pid] = self._on_guard_end
        self._loop.watch(guard.pidfd, READ, self._on_guard_end)
        if self._fences is not None:
            self._loop.watch(guard.channel_fd, READ, self._on_guard_word)
            self._fences.renew_all(guard)

    def _on_guard_end(self) -> None:
        guard = self._guard
        if guard is None or process.peek_status(guard.pidfd) is None:
            return
        self._forget_guard(guard)
        self._say("the guard was killed; starting another")
        self._renew_guard("")

    def _renew_guard(self, trouble: str) -> None:
        """Start a new guard, retrying until that succeeds. `last_error` is not logged again."""
        if self._guard is not None or self._tree is None:
            return
        try:
            self._start_guard(self._tree)
        except OSError as error:
            why = str(error)
            if why != trouble:
                self._say(
                    f"cannot start the guard: {why}; retrying (until then, daemons would "
                    "outlive a killed master)"
                )
            if self._fences is not None:
                self._fences.fall(why)
            at = self._loop.now() + GUARD_PAUSE
            self._loop.set_timer(GUARD_TIMER, at, lambda: self._renew_guard(why))
        else:
            if trouble:
                self._say("guard restarted")

    def _forget_guard(self, guard: Guard) -> None:
        self._guard = None
        self._loop.unwatch(guard.pidfd)
        if self._fences is not None:
            self._loop.unwatch(guard.channel_fd)
        guard.close()

    def delegate(self, uid: int, gid: int) -> None:
        """Delegate the cgroup tree to the user that the master is about to switch to."""
        if self._tree is None:
            return
        if self._guard is None:
            # Start the guard as root, so that it can remove cgroups that the user cannot.
            self._start_guard(self._tree)
        self._tree.delegate(uid, gid)
        self._delegated = True

    def close(self) -> None:
        """Stop the guard and remove the empty cgroups.

        A master that has dropped privileges can neither remove them nor leave its own cgroup, so
        the guard stays and cleans up after the master exits. The guard also stays while it has
        deadlines to enforce.
        """
        stays = self._delegated or bool(self._fences)
        for step in (
            self._close_fences,
            self._dismiss_guard if not stays else None,
            self._close_tree,
            self._leave,
        ):
            try:
                if step is not None:
                    step()
            except OSError as error:  # the remaining steps must still run
                self._say(str(error))

    def _close_fences(self) -> None:
        if self._fences is not None:
            self._fences.close()

    def _dismiss_guard(self) -> None:
        self._loop.cancel_timer(GUARD_TIMER)
        guard = self._guard
        if guard is None:
            return
        self._loop.unwatch(guard.pidfd)
        guard.quit()
        _wait_for(guard.pidfd)
        self._children.pop(guard.pid, None)
        self._forget_guard(guard)

    def _leave(self) -> None:
        if self._place is not None:
            leave_place(self._place, self._say)

    def _close_tree(self) -> None:
        tree = self._tree
        if tree is None:
            return
        if self._controlled and not self._delegated:
            from lowsuper.cgroup import limits

            try:
                limits.withdraw(tree)
            except KernelError as error:
                self._say(str(error))
        tree.close(remove=not self._delegated)


def enter_place(spec: MasterSpec) -> Place | None:
    """Move the master into its configured cgroup; return None if none is configured.

    Raises:
        KernelError: The cgroup cannot be entered.
    """
    if spec.cgroup is None:
        return None
    from lowsuper.cgroup.limits import Place

    return Place(spec, instance_id(spec))


def renew_place(place: Place | None, spec: MasterSpec) -> None:
    """Apply a reloaded configuration to the master's own cgroup.

    Raises:
        KernelError: The change cannot be applied.
    """
    if place is not None:
        place.renew(spec)
    elif spec.cgroup is not None:
        advice = "a reload cannot move the master to another cgroup; restart the master"
        raise KernelError("cgroup", EBUSY, spec.cgroup, advice)


def leave_place(place: Place, say: Callable[[str], None]) -> None:
    """Move the master out of its configured cgroup at shutdown, logging any error."""
    try:
        place.leave()
    except OSError as error:
        say(str(error))


def _wait_until_ended(pidfd: int) -> None:
    """Wait up to TIMEOUT_MS for a child to exit."""
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    poll.poll(PATIENCE_MS)


def _wait_for(pidfd: int) -> None:
    _wait_until_ended(pidfd)
    process.reap(pidfd)
