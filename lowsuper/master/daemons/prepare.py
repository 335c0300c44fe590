"""Keeps the spawn plans of daemons: that of the next start, and that of the present run.

`master.daemons.plan_builder` builds them, and `master.daemons.starter` spawns the process.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec import values
from lowsuper.core.spec.lifecycle import parse_lifecycle_command
from lowsuper.core.spec.model import (
    without_templates,
)
from lowsuper.master.daemons.plan_builder import PlanBuilder
from lowsuper.master.daemons.resources import DaemonResources
from lowsuper.master.output import INHERITED_OUTPUT, OutputPlan
lazy from lowsuper.core.base.serialize import (
    Plain,
    SharedValues,
    find_classes,
    from_plain,
    to_plain,
)
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.values import EnvChange
lazy from lowsuper.master.context import MasterContext
lazy from lowsuper.process import release
lazy from lowsuper.process.env import envfile
lazy from lowsuper.process.launch import PreparedStart
lazy from lowsuper.process.plan import SpawnPlan, UserIdentity


class StartPreparer:
    """Provides the spawn plans of daemons.

    The cache holds a plan for each daemon's next start. `started` holds the plan of its present
    run, from which its probes and commands are derived.
    """

    def __init__(self, context: MasterContext) -> None:
        self.resources = DaemonResources(context)
        self.builder = PlanBuilder(context, self.resources)
        self._logs = context.logs
        self._users = context.users
        self._exec_context = context.exec_context
        self._cache: dict[str, tuple[DaemonSpec, PreparedStart, UserIdentity | None]] = {}
        self.started: dict[str, SpawnPlan] = {}  # the plans of running daemons, for their probes
        # running daemons whose user could not modify their environment files at the start
        self.protected: set[str] = set()
        # for a "+" `stop_command` or `post_stop`, from files that were protected at the start
        self.privileged_env: dict[str, tuple[EnvChange, ...]] = {}
        # environments of running daemons, saved by a re-exec
        self._resumed: dict[str, tuple[str, ...]] = {}
        # The environments of the last save. `SharedValues` knows them again by their identity.
        self._decoded: dict[tuple[bytes, ...], tuple[str, ...]] = {}

    def configure(self, spec: MasterSpec) -> None:
        """Apply a configuration whose users have been resolved."""
        self._cache.clear()
        self.resources.configure(spec)

    def invalidate(self, legion: str | None = None) -> None:
        """Discard the cached spawn plans of all daemons, or of one legion's daemons."""
        for name, (spec, _start, _identity) in tuple(self._cache.items()):
            if legion is None or spec.legion == legion:
                del self._cache[name]

    def plan_of(self, spec: DaemonSpec) -> SpawnPlan:
        """Return the plan that a running daemon was started with, in the directory of its run.

        Raises:
            OSError: another master started the daemon, and the plan cannot be rebuilt now.
        """
        if spec.name not in self.started:
            self.started[spec.name] = self._rebuild_plan(spec)
        plan = self.started[spec.name]
        directories = self.resources.directories
        return plan if directories is None else directories.apply(spec, plan)

    def _rebuild_plan(self, spec: DaemonSpec) -> SpawnPlan:
        """Return the plan of a daemon that was adopted, or started before a re-exec."""
        environment = self._resumed.get(spec.name)
        # The plan serves probes and commands, and starts no daemon. No log is opened for it, and it
        # names the master's own output. No start reuses it from the cache, since `bare` is a copy.
        bare = spec.replace(log=None, log_stderr=None)
        if environment is not None:  # it is complete, so no file has to be read
            bare = without_templates(bare).replace(expand_command="")
        try:
            plan = self._reuse_or_build(bare, refresh=True).plan
        except KernelError:  # an adopted daemon holds sockets that this master cannot bind
            plan = self._reuse_or_build(bare.replace(listen=()), refresh=True).plan
        if environment is None:
            return plan
        # latin-1 restores the exact bytes that `save_state` has decoded.
        return plan.replace(envp=tuple(each.encode("latin-1") for each in environment))

    def note_start(self, spec: DaemonSpec, plan: SpawnPlan) -> None:
        """Keep the plan of a start, for the probes and commands of that run."""
        self.started[spec.name] = plan
        self.protected.discard(spec.name)
        paths = (*spec.envfile, *spec.expand_file)
        if plan.uid and paths and not spec.edited_files and all(map(envfile.is_protected, paths)):
            self.protected.add(spec.name)
        self.privileged_env.pop(spec.name, None)
        stop_commands = map(parse_lifecycle_command, (*spec.stop_command, *spec.post_stop))
        if paths and any(each.privileged for each in stop_commands):
            with suppress(KernelError):  # the command reads the files again, and reports the error
                self.privileged_env[spec.name] = self.builder.find_privileged_env(spec)

    def forget_plan(self, name: str) -> None:
        """Discard the plan of a daemon's last start."""
        self.started.pop(name, None)
        self._resumed.pop(name, None)
        self.protected.discard(name)

    def move_plan(self, name: str, new_name: str) -> None:
        """Keep a running daemon's plan under a new name."""
        plan = self.started.pop(name, None)
        saved = self._resumed.pop(name, None)  # its environment from before a re-exec
        self.resources.rename(name, new_name)
        if name in self.protected:
            self.protected.remove(name)
            self.protected.add(new_name)
        if name in self.privileged_env:
            self.privileged_env[new_name] = self.privileged_env.pop(name)
        if plan is not None:
            self.started[new_name] = plan
        if saved is not None:
            self._resumed[new_name] = saved

    def save_state(self, shared: SharedValues | None) -> dict[str, Plain]:
        """Return the environments of running daemons that differ from the common one."""
        # An environment from the previous re-exec is passed on if no plan was rebuilt from it.
        saved = {name: envp for name, envp in self._resumed.items() if name not in self.started}
        earlier = self._decoded
        decoded = self._decoded = {}
        for name, plan in self.started.items():
            if plan.envp == self._exec_context.environment.packed:
                continue
            if plan.envp not in decoded:
                decoded[plan.envp] = earlier.get(plan.envp) or _decode_environment(plan.envp)
            saved[name] = decoded[plan.envp]
        return {name: to_plain(envp, shared) for name, envp in saved.items()}

    def resume(self, environments: Mapping[str, tuple[str, ...]]) -> None:
        """Restore the environments returned by `save_state`."""
        self._resumed = dict(environments)

    def save_privileged_env(self) -> dict[str, Plain]:
        """Return `privileged_env` for a re-exec."""
        return {name: to_plain(changes) for name, changes in self.privileged_env.items()}

    def resume_privileged_env(self, saved: Mapping[str, Plain]) -> None:
        """Restore the result of `save_privileged_env`."""
        classes = find_classes((values,))
        self.privileged_env = {name: from_plain(each, classes) for name, each in saved.items()}

    def repair_sockets(self, spec: DaemonSpec, before_close: Callable[[int], None]) -> None:
        """Reopen a daemon's unusable listening sockets, and discard the cached plans."""

        def release(fd: int) -> None:
            self._cache.clear()  # plans refer to the descriptor
            before_close(fd)

        self.resources.listen_sockets.repair(spec, release)

    def prepare(
        self, spec: DaemonSpec, output: OutputPlan = INHERITED_OUTPUT, *, refresh: bool = False
    ) -> PreparedStart:
        """Return the prepared start of a daemon, from the cache unless `refresh` is set.

        Raises:
            OSError: A required file, socket or user is unavailable.
        """
        # This is checked at every start, because a link can change while the plan is cached.
        if spec.release and spec.chdir:
            release.require_permitted(spec.chdir)
        start = self._reuse_or_build(spec, output, refresh=refresh)
        if self._logs.tee is not None:
            # All plans name the same descriptor numbers, which must now refer to this daemon's
            # pipes.
            self._logs.tee.select_pipes(spec.name)
        return start

    def _reuse_or_build(
        self, spec: DaemonSpec, output: OutputPlan = INHERITED_OUTPUT, *, refresh: bool
    ) -> PreparedStart:
        """Return the cached start if it still fits and `refresh` is not set, or else a new one."""
        spec = self.resources.create_overlay_and_network(spec)
        # This precedes the cache, because it also creates the network's resolv.conf if it is gone.
        resolver = "" if spec.network is None else self.resources.get_networks().find_resolver()
        identity = self._users.find(spec)
        if spec.name in self._cache and not refresh:
            cached_spec, start, cached_identity = self._cache[spec.name]
            has_same_output = start.plan.fds[1:3] == output.sources  # descriptors 1 and 2
            # A changed daemon has a new `spec` object, but its user's IDs can change without that.
            if cached_spec is spec and has_same_output and cached_identity == identity:
                return start
        if spec.generation is not None:
            # The copy never matches in the cache, so its umask and directory are found each time.
            spec = self._exec_context.complete(spec, spec.generation)
        start = self.builder.build(spec, output, identity, resolver)
        self._cache[spec.name] = spec, start, identity
        return start


def _decode_environment(envp: tuple[bytes, ...]) -> tuple[str, ...]:
    # The saved state holds text, and latin-1 maps every byte to a character.
    return tuple([each.decode("latin-1") for each in envp])
