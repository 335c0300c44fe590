"""Choose each daemon's kill domain type, and manage the cgroup tree and the guard.

The types, strongest first, are `pidns` (ns_pid = true), `cgroup` and `shim`. Host support is probed
once, when the first daemon needs it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from errno import EBUSY, EOPNOTSUPP, ETIME, ETIMEDOUT
from time import CLOCK_BOOTTIME, clock_gettime_ns
from zlib import crc32

from lowsuper.core.base.errors import KernelError, LowsuperError, UnsupportedError
from lowsuper.core.base.signals import SIGKILL
from lowsuper.core.base.units import SECOND
from lowsuper.linux import pidfd as process
from lowsuper.linux.loop import READ
from lowsuper.linux.pidfd import send_signal
from lowsuper.process.plan import EXEC, NSINIT, SHIM
from lowsuper.process.spawn import ChildProcess, wait_readable
lazy from lowsuper.cgroup import leaf as leaves
lazy from lowsuper.cgroup import limits, paths
lazy from lowsuper.cgroup import tree as trees
lazy from lowsuper.cgroup.leaf import LeafCgroup
lazy from lowsuper.cgroup.limits import MasterCgroup
lazy from lowsuper.cgroup.tree import CgroupTree
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.saved_state import SavedKillDomainManager
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.values import CgroupSetting, DomainType
lazy from lowsuper.linux.inherited_fds import InheritedFd
lazy from lowsuper.process.context import ProcessContext
lazy from lowsuper.process.deadlines import FenceRegistry, fence_unsupported_error
lazy from lowsuper.process.guard import GuardProcess, start_guard

COMMAND_LINE = "cmdline"
TIMEOUT_MS = 5000  # for the guard to exit
GUARD_RETRY_DELAY: Ns = 2 * SECOND  # between attempts to start a guard
GUARD_TIMER = "guard"


class InstanceRunningError(LowsuperError):
    """Another master holds the lock of this instance."""


def instance_id(spec: MasterSpec) -> str:
    """Return an instance ID that is unique on the host and stable across restarts.

    A master without a configuration file has no lasting identity, so its pid is used.
    """
    if not spec.files:
        return f"{COMMAND_LINE}-{os.getpid()}"
    digest = crc32(spec.files[0].encode("utf-8", "surrogateescape"))
    return f"{spec.name}-{digest:08x}"


class KillDomainManager:
    """Owns the cgroup tree and the guard of one master."""

    _spec: MasterSpec  # the latest configuration; set whenever there is a tree

    def __init__(self, context: ProcessContext) -> None:
        """Initialize without probing the host.

        `self_write` is set later if children must move themselves into their cgroup.
        """
        self._loop = context.loop
        self._spawner = context.spawner
        self._children = context.children
        self._log_line = context.log_line
        self._tree: CgroupTree | None = None
        self._tried = self._delegated = self._controlled = False
        self.self_write = False
        self.is_shutting_down = False  # set by the event loop
        self._guard: GuardProcess | None = None
        self._master_cgroup: MasterCgroup | None = None
        self._fences: FenceRegistry | None = None
        self._existing_tree: tuple[str, int, int] | None = None
        self._plain_callbacks = self.fence_plain, self._remove_in_guard  # shared by all leaves

    def start(self, spec: MasterSpec, existing_tree: tuple[str, int, int] | None = None) -> None:
        """Move the master into its configured cgroup, then call `prepare`.

        Args:
            spec: The configuration.
            existing_tree: Path and descriptors of a locked tree that already holds this master's
                daemons.

        Raises:
            LowsuperError: The cgroup cannot be entered, or `prepare` failed.
        """
        self._existing_tree = existing_tree
        self._master_cgroup = enter_master_cgroup(spec)
        try:
            self.prepare(spec)
        except LowsuperError:
            self._leave()
            raise

    def save_state(self) -> SavedKillDomainManager:
        """Return the state for `resume` after a re-exec."""
        tree = self._tree
        guard = self._guard
        return {
            "tried": self._tried,
            "controlled": self._controlled,
            "delegated": self._delegated,
            "self_write": self.self_write,
            "origin": None if self._master_cgroup is None else self._master_cgroup.origin,
            "tree": None
            if tree is None
            else (tree.path, InheritedFd(tree.parent_fd), InheritedFd(tree.base_fd)),
            "guard": None
            if guard is None
            else (guard.pid, InheritedFd(guard.pidfd), InheritedFd(guard.channel_fd)),
            "fences": None if self._fences is None else self._fences.save_state(),
        }

    def resume(self, spec: MasterSpec, saved: SavedKillDomainManager) -> None:
        """Restore the cgroup tree, its lock and the guard after a re-exec."""
        self._spec = spec
        self._tried, self._controlled = saved["tried"], saved["controlled"]
        self._delegated, self.self_write = saved["delegated"], saved["self_write"]
        if saved["origin"] is not None:
            self._master_cgroup = limits.MasterCgroup(spec, instance_id(spec), saved["origin"])
        if saved["tree"] is not None:
            self._tree = trees.CgroupTree(*saved["tree"])
        if saved["guard"] is not None:
            pid, pidfd, channel_fd = saved["guard"]
            self._watch_guard(GuardProcess(ChildProcess(pid, pidfd, -1, channel_fd)))
        if saved["fences"] is not None:
            self._ensure_fences().resume(saved["fences"])

    def open_leaf(self, path: str, directory_fd: int, *, limited: bool) -> LeafCgroup:
        """Return the leaf cgroup of an already running daemon. The caller closes it."""
        assert self._tree is not None, "a leaf requires a cgroup tree"
        leaf = leaves.LeafCgroup(
            path, directory_fd, self._tree.dumb_fd, controllers=self._tree.controllers
        )
        leaf.limited = limited
        if "memory" in self._tree.controllers:
            with suppress(KernelError):  # during a dry run, the running master can remove the leaf
                leaf.take_oom_kills()  # the previous program has reported them
        leaf.set_kill_deadline, leaf.defer_removal = self._plain_callbacks
        return leaf

    def adopt_leaf(self, path: str, directory_fd: int) -> LeafCgroup:
        """Like `open_leaf`, but start the guard first if necessary.

        Raises:
            OSError: The guard cannot be started.
        """
        self._ensure_guard()
        return self.open_leaf(path, directory_fd, limited=False)

    def reconfigure(self, spec: MasterSpec) -> None:
        """Apply a reloaded configuration to the master's own cgroup.

        Raises:
            KernelError: The change cannot be applied.
        """
        update_master_cgroup(self._master_cgroup, spec)
        self._spec = spec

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
        self._spec = spec
        self._tried = True
        try:
            if self._existing_tree is None:
                trees.sweep_unlocked(f"{COMMAND_LINE}-")
                self._tree = trees.open_tree(instance_id(spec))
                killed = self._tree.sweep()
            else:
                self._tree = trees.CgroupTree(*self._existing_tree)
                killed = 0
        except trees.InstanceLockedError as error:
            holder = f"with pid {error.pid}" if error.pid else "in another pid namespace"
            raise InstanceRunningError(
                f"{spec.files[0] if spec.files else spec.name} is already in use by a "
                f"master {holder}; stop it first, or set a different name with instance = "
                "NAME"
            ) from error
        except UnsupportedError as error:
            if spec.kill_domain == "cgroup":
                raise
            # An ordinary user rarely has a cgroup, and needs one only for limits.
            if not os.geteuid() or any(daemon.cgroup for daemon in spec.daemons):
                self._log_line(f"{error}; a small helper process tracks each daemon instead")
            return
        if killed:
            self._log_line(
                f"killed leftover processes of {killed} daemon(s) from a previous master"
            )
        self._log_unconfigured(self._tree, spec)
        self._enable_controllers(self._tree, spec)
        self._probe(self._tree)
        if any(daemon.legion is not None for daemon in spec.daemons):
            # A legion daemon may start much later. Without a guard, a master killed before then
            # would leave an empty tree behind.
            self._start_guard(self._tree)

    def _log_unconfigured(self, tree: CgroupTree, spec: MasterSpec) -> None:
        """Log smart daemons that are still running but no longer configured with a pidfile."""
        names = {daemon.name for daemon in spec.daemons if daemon.pidfile is not None}
        for leaf in tree.open_leaves("smart"):
            cgroup = paths.parse_path(leaf.path)
            if cgroup is not None and cgroup.daemon not in names and leaf.is_populated():
                count = len(leaf.members())
                self._log_line(
                    f"{cgroup.daemon} from a previous configuration is still running in "
                    f"{leaf.path} ({count} process{'' if count == 1 else 'es'}); leaving "
                    "it running"
                )
            leaf.close()

    def _enable_controllers(self, tree: CgroupTree, spec: MasterSpec) -> None:
        """Enable the required cgroup controllers before any running process can prevent it.

        A failure is reported later, when a daemon's limit is applied.
        """
        settings = [setting for daemon in spec.daemons for setting in daemon.cgroup]
        if not settings:
            return
        self._controlled = True
        with suppress(KernelError):
            limits.enable(tree, limits.find_controllers(settings))

    def apply_limits(self, leaf: LeafCgroup, settings: Sequence[CgroupSetting]) -> None:
        """Apply resource limits to a new leaf cgroup.

        Raises:
            KernelError: A limit cannot be set. The message includes the cause and a remedy.
        """
        assert self._tree is not None, "a leaf requires a cgroup tree"
        leaf.limited = True
        limits.apply_limits(self._tree, leaf.directory_fd, leaf.path, settings)
        if not self._controlled:
            self._controlled = True
            self._probe(self._tree)  # the master may have moved

    def _probe(self, tree: CgroupTree) -> None:
        """Test whether CLONE_INTO_CGROUP works, and set `self_write` if it does not.

        It fails where clone3 is blocked. Since Linux 6.14 it also fails if the master's cgroup was
        ever killed with cgroup.kill: the kernel compares the kill counts of the two cgroups and
        kills the new child. A child can always move itself, but that costs an RCU grace period, 7
        to 15 ms on an idle host.
        """
        leaf = tree.create_leaf("probe")
        try:
            self.self_write = not self._spawner.probe_into_cgroup(leaf.directory_fd)
        finally:
            leaf.release()
        if self.self_write:
            self._log_line(
                "cannot use CLONE_INTO_CGROUP; daemons will join their cgroup after the "
                "fork, which is slower"
            )

    def choose_type(self, spec: DaemonSpec, master: MasterSpec) -> tuple[DomainType, str]:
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
            file = spec.cgroup[0].file
            reason = limits.explain_absent(file.partition(".")[0]) or "cannot create cgroups"
            raise KernelError("cgroup", EOPNOTSUPP, f"{file} = {spec.cgroup[0].value}", reason)
        if spec.ns_pid:
            return "pidns", NSINIT if spec.ns_init else EXEC
        # If every daemon has a pid namespace, no tree was tried, and their commands use a shim.
        if self._tree is None and self._tried and master.kill_domain == "cgroup":
            raise KernelError("kill-domain", EOPNOTSUPP, "cgroup")
        if self._tree is None or master.kill_domain == "shim":
            return "shim", SHIM
        return "cgroup", EXEC

    @property
    def instance(self) -> str:
        """The instance ID used in cgroup names, or "" without cgroups."""
        return "" if self._tree is None else self._tree.name.removeprefix("lowsuper-")

    def find_smart(self, daemon: str) -> list[LeafCgroup]:
        """Return the populated leaf cgroups of a smart daemon. The caller closes them."""
        return [] if self._tree is None else self._tree.find_smart(daemon)

    def make_leaf(self, name: str, *, smart: bool = False) -> LeafCgroup:
        """Create a daemon's leaf cgroup, and start the guard unless the daemon is `smart`.

        Raises:
            OSError: The cgroup cannot be created or the guard cannot be started.
        """
        if self._tree is None:
            raise fence_unsupported_error(name)
        if self._guard is None and not smart:
            self._start_guard(self._tree)
        leaf = self._tree.create_leaf(name, smart=smart)
        callbacks = (self.fence_smart, None) if smart else self._plain_callbacks
        leaf.set_kill_deadline, leaf.defer_removal = callbacks
        return leaf

    def _remove_in_guard(self, leaf: LeafCgroup) -> bool:
        """Pass a plain daemon's cgroup to the guard if it is empty; return whether it was passed.

        This moves a quarter of the work of a shutdown to another CPU. It is limited to a shutdown,
        because only `close` makes up for a request that the guard drops. A guard that enforces kill
        deadlines gets no extra work.
        """
        if not self.is_shutting_down or self._guard is None or self._fences is not None:
            return False
        return not leaf.is_populated() and self._guard.remove_leaf(leaf.name)

    # Deadlines.

    def fence(self, leaf: LeafCgroup, until: Ns, *, survives: bool) -> None:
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
            raise KernelError("fence", ETIME, leaf.name)
        self._ensure_fences().set(leaf, until, survives=survives)

    def fence_plain(self, leaf: LeafCgroup, until: Ns) -> bool:
        """Set a plain daemon's kill deadline (0 clears it); return whether that succeeded."""
        return self._fence(leaf, until, survives=False)

    def fence_smart(self, leaf: LeafCgroup, until: Ns) -> bool:
        """Like `fence_plain`, for a leaf cgroup that outlives the master."""
        return self._fence(leaf, until, survives=True)

    def _fence(self, leaf: LeafCgroup, until: Ns, *, survives: bool) -> bool:
        try:
            if until:
                self._ensure_fences().set(leaf, until, survives=survives)
            elif self._fences is not None:
                self._fences.remove(leaf)
        except OSError as error:
            self._log_line(f"{leaf.name}: cannot set kill deadline: {error}")
            return False
        return True

    def _ensure_fences(self) -> FenceRegistry:
        if self._fences is None:
            self._fences = FenceRegistry(self._ensure_guard, self._replace_guard, self._log_line)
            if self._guard is not None:
                self._loop.watch(self._guard.channel_fd, READ, self._on_guard_message)
        return self._fences

    def _ensure_guard(self) -> GuardProcess:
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
            wait_readable(guard.pidfd, TIMEOUT_MS)
            self._forget_guard(guard)
        try:
            self._ensure_guard()
        except OSError as error:
            if self._fences is not None:
                self._fences.kill_all(str(error))
            raise

    def wake_guard(self) -> None:
        """Continue a stopped guard without a signal: any message on its channel does that."""
        if self._guard is not None:
            self._guard.drop(0)  # domain ids start at 1

    def _on_guard_message(self) -> None:
        """Handle messages or end of file on the guard's channel."""
        guard = self._guard
        if guard is not None and self._fences is not None and not self._fences.read_replies(guard):
            self._loop.unwatch(guard.channel_fd)  # the pidfd reports the exit

    def _start_guard(self, tree: CgroupTree) -> None:
        guard = start_guard(self._spawner, tree.base_fd, tree.parent_fd, tree.name)
        if not guard.wait_ready():
            # A guard that started late would kill this instance's daemons when the master exits.
            send_signal(guard.pidfd, SIGKILL)
            guard.close()
            raise KernelError("guard", ETIMEDOUT, tree.name)
        self._watch_guard(guard)

    def _watch_guard(self, guard: GuardProcess) -> None:
        self._guard = guard
        self._children.watch(guard.pid, lambda: self._on_guard_exit(guard), guard.pidfd)
        if self._fences is not None:
            self._loop.watch(guard.channel_fd, READ, self._on_guard_message)
            self._fences.renew_all(guard)

    def _on_guard_exit(self, guard: GuardProcess) -> None:
        self._forget_guard(guard)
        self._log_line("the guard was killed; starting another guard process")
        self._restart_guard("")

    def _restart_guard(self, last_error: str) -> None:
        """Start a new guard, retrying until that succeeds. `last_error` is not logged again."""
        if self._guard is not None or self._tree is None:
            return
        try:
            self._start_guard(self._tree)
        except OSError as error:
            reason = str(error)
            if reason != last_error:
                self._log_line(
                    f"cannot start the guard: {reason}; retrying (until then, daemons would "
                    "outlive a killed master)"
                )
            if self._fences is not None:
                self._fences.kill_all(reason)
            at = self._loop.now() + GUARD_RETRY_DELAY
            self._loop.set_timer(GUARD_TIMER, at, lambda: self._restart_guard(reason))
        else:
            if last_error:
                self._log_line("guard restarted")

    def _forget_guard(self, guard: GuardProcess) -> None:
        self._guard = None
        self._children.forget(guard.pid)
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
        if self._tree.parent.endswith(".service"):
            limits.reserve_controllers(self._tree)
        self._tree.delegate(uid, gid)
        self._delegated = True

    def close(self) -> None:
        """Stop the guard and remove the empty cgroups.

        A master that has dropped privileges can neither remove them nor leave its own cgroup, so
        the guard stays and cleans up after the master exits. The guard also stays while it has
        deadlines to enforce.
        """
        steps = [self._close_fences, self._stop_guard, self._close_tree, self._leave]
        if self._delegated or self._fences:
            steps.remove(self._stop_guard)
        for step in steps:
            try:
                step()
            except OSError as error:  # the remaining steps must still run
                self._log_line(str(error))

    def _close_fences(self) -> None:
        if self._fences is not None:
            self._fences.close()

    def _stop_guard(self) -> None:
        self._loop.cancel_timer(GUARD_TIMER)
        guard = self._guard
        if guard is None:
            return
        guard.quit()
        wait_readable(guard.pidfd, TIMEOUT_MS)
        process.reap(guard.pidfd)
        self._forget_guard(guard)

    def _leave(self) -> None:
        if self._master_cgroup is not None:
            leave_master_cgroup(self._master_cgroup, self._log_line)

    def _close_tree(self) -> None:
        tree = self._tree
        if tree is None:
            return
        if self._controlled:
            try:
                limits.release_smart(tree, self._spec)
                if not self._delegated:
                    limits.disable_controllers(tree)
                elif self._guard is not None and limits.lacks_subgroup(tree.parent):
                    self._guard.disable_controllers()  # systemd does not wait for the guard
            except KernelError as error:
                self._log_line(str(error))
        tree.close(remove=not self._delegated)


def enter_master_cgroup(spec: MasterSpec) -> MasterCgroup | None:
    """Move the master into its configured cgroup; return None if none is configured.

    Raises:
        KernelError: The cgroup cannot be entered.
    """
    if spec.cgroup is None:
        return None
    return limits.MasterCgroup(spec, instance_id(spec))


def update_master_cgroup(cgroup: MasterCgroup | None, spec: MasterSpec) -> None:
    """Apply a reloaded configuration to the master's own cgroup.

    Raises:
        KernelError: The change cannot be applied.
    """
    if cgroup is not None:
        cgroup.reconfigure(spec)
    elif spec.cgroup is not None:
        advice = "a reload cannot move the master to another cgroup; restart the master"
        raise KernelError("cgroup", EBUSY, spec.cgroup, advice)


def leave_master_cgroup(cgroup: MasterCgroup, log_line: Callable[[str], None]) -> None:
    """Move the master out of its configured cgroup at shutdown, logging any error."""
    try:
        cgroup.leave()
    except OSError as error:
        log_line(str(error))
