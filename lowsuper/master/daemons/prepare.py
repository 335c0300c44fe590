"""Computes everything that is needed to spawn a daemon, as one value.

The daemon's specification is resolved into a user, environment, output, limits, sockets and kill
domain. `master.daemons.starter` spawns and tracks the process.
"""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.core.base.errors import KernelError
from lowsuper.core.daemon import Stopping
from lowsuper.core.master import selection
from lowsuper.core.spec.model import (
    STDIN_PIPE,
    has_plain_environment,
    has_private_mounts,
    master_of,
    needs_monitoring,
    script_shell_of,
    without_templates,
)
from lowsuper.core.spec.values import EnvChange
from lowsuper.master.output import INHERITED_OUTPUT, OutputPlan
from lowsuper.process import envfile, release, variables
from lowsuper.process.launch import PreparedStart
from lowsuper.process.plan import (
    EXEC,
    Environment,
    add_credentials,
    add_sockets,
    add_terminal,
    build_plan,
    find_settings,
    inherit_environment,
    isolate,
    shared_fd_source,
)
from lowsuper.process.spawn import SETTINGS, pack_parts

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from lowsuper.core.daemon import State
    from lowsuper.core.spec.jail import JailSpec
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.image.overlays import OverlayManager
    from lowsuper.master.context import MasterContext
    from lowsuper.master.daemons.networks import PrivateNetworks
    from lowsuper.master.daemons.run_directories import RunDirectories
    from lowsuper.process.listen import ListenSockets
    from lowsuper.process.plan import SpawnLimit, SpawnPlan, UserIdentity
    from lowsuper.process.shared_tmp import SharedTmp


class StartPreparer:
    """Builds and caches the spawn plans of daemons, and owns their listening sockets.

    The cache holds a plan for each daemon's next start. `started` holds the plan of its present
    run, from which its probes and commands are derived.
    """

    _sockets: ListenSockets | None = None  # created on first use
    overlays: OverlayManager | None = None  # created on first use
    directories: RunDirectories | None = None  # None while all daemons are in the master's
    networks: PrivateNetworks | None = None  # created on first use
    shared_tmp: SharedTmp | None = None  # set if a daemon has lifecycle commands

    def __init__(self, context: MasterContext) -> None:
        self._context = context
        self._logs = context.logs
        self._users = context.users
        self._exec_context = context.exec_context
        self._cache: dict[str, tuple[DaemonSpec, PreparedStart, UserIdentity | None]] = {}
        self.started: dict[str, SpawnPlan] = {}  # the plans of running daemons, for their probes
        # environments of running daemons, saved by a re-exec
        self._resumed: dict[str, list[str]] = {}

    def configure(self, spec: MasterSpec) -> None:
        """Apply a configuration whose users have been resolved."""
        self._cache.clear()
        # A socket or image is kept for as long as a daemon of an earlier generation uses it.
        daemons = (*spec.daemons, *self._context.supervisor.specs.values())
        # Once `directories` exists, each start holds its directory open for the probes and commands
        # of that run. A health check needs that without `chdir` too: the daemon then runs in the
        # master's directory, which the master may leave later.
        if [each for each in daemons if each.chdir or each.health]:
            self.get_directories()
        if self.overlays is not None or any(daemon.image for daemon in daemons):
            self.get_overlays().configure(spec.replace(daemons=daemons))
        if self.networks is not None:
            self.networks.configure(daemons)
            # A new configuration arrives here before it becomes the context's. The installed one is
            # passed again when daemons change generation, which must not reset the expected ports.
            if spec is not self._context.spec:
                self.networks.forwarders.expect(spec)
        if self._sockets is not None or any(daemon.listen for daemon in daemons):
            self.listen_sockets.configure(self._without_left_out(spec), daemons)

    def _without_left_out(self, spec: MasterSpec) -> MasterSpec:
        """Omit the daemons that `--only` leaves out, so that their ports are free until a start."""
        # A master that switches users binds them all now: later it may lack the privilege.
        may_lose_access = spec.user is not None and not spec.master_as_root
        if not spec.only or may_lose_access:
            return spec
        state = selection.follow(spec, self._context.supervisor.master)
        left_out = selection.find_left_out(spec, state)
        return spec.replace(daemons=tuple(x for x in spec.daemons if x.name not in left_out))

    def get_overlays(self) -> OverlayManager:
        """Return the manager of images and overlays, importing and creating it on first use."""
        if self.overlays is None:
            from lowsuper.image.overlays import OverlayManager

            self.overlays = OverlayManager()
        return self.overlays

    def get_networks(self) -> PrivateNetworks:
        """Return the private networks, importing and creating their manager on first use."""
        if self.networks is None:
            from lowsuper.master.daemons.networks import PrivateNetworks

            self.networks = PrivateNetworks(self._context)
        return self.networks

    def get_directories(self) -> RunDirectories:
        """Return the directories of the runs, importing and creating them on first use."""
        if self.directories is None:
            from lowsuper.master.daemons.run_directories import RunDirectories

            self.directories = RunDirectories(self._context)
        return self.directories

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
        return plan if self.directories is None else self.directories.apply(spec, plan)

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

    def share_tmp(self, spec: DaemonSpec, plan: SpawnPlan, opened: list[int]) -> SpawnPlan:
        """Return a starting daemon's plan with the /tmp of its commands; see `SharedTmp.add`."""
        if self.shared_tmp is None:
            return plan
        # A new run gets an empty /tmp. With `pre_start`, the run has begun with that command, whose
        # files must remain.
        if not spec.pre_start:
            self.shared_tmp.discard(spec.name)
        return self.shared_tmp.add(spec, plan, opened)

    def move_plan(self, name: str, new_name: str | None) -> None:
        """Keep a running daemon's plan under a new name, or with None discard it."""
        plan = self.started.pop(name, None)
        saved = self._resumed.pop(name, None)  # its environment from before a re-exec
        if new_name is None:
            return
        if self.overlays is not None:
            self.overlays.rename(name, new_name)
        if self.shared_tmp is not None:
            self.shared_tmp.rename(name, new_name)
        if plan is not None:
            self.started[new_name] = plan
        if saved is not None:
            self._resumed[new_name] = saved

    def save_state(self) -> dict[str, list[str]]:
        """Return the environments of running daemons that differ from the common one."""
        # An environment from the previous re-exec is passed on if no plan was rebuilt from it.
        saved = {name: envp for name, envp in self._resumed.items() if name not in self.started}
        for name, plan in self.started.items():
            if plan.envp != self._exec_context.environment.packed:
                # The saved state holds text, and latin-1 maps every byte to a character.
                saved[name] = [each.decode("latin-1") for each in plan.envp]
        return saved

    def resume(self, environments: Mapping[str, list[str]]) -> None:
        """Restore the environments returned by `save_state`."""
        self._resumed = dict(environments)

    def repair_sockets(self, spec: DaemonSpec, before_close: Callable[[int], None]) -> None:
        """Reopen a daemon's unusable listening sockets, and discard the cached plans."""

        def release(fd: int) -> None:
            self._cache.clear()  # plans refer to the descriptor
            before_close(fd)

        self.listen_sockets.repair(spec, release)

    def guard_socket_files(self, name: str, state: State) -> None:
        """Follow a daemon's change of state; see `ListenSockets.guard_files`."""
        if self._sockets is not None:
            self._sockets.guard_files(name, is_stopping=isinstance(state, Stopping))

    def resume_sockets(self, spec: DaemonSpec) -> None:
        """Take over a daemon's listening sockets after a re-exec."""
        with suppress(KernelError):  # they were never bound; the next start reports the error
            self.listen_sockets.open(spec)

    def close(self) -> None:
        """Close the listening sockets and delete the overlays of all daemons."""
        if self.directories is not None:
            self.directories.close()
        if self.overlays is not None:
            self.overlays.close()
        if self.networks is not None:
            self.networks.close()
        if self._sockets is not None:
            self._sockets.close()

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
        spec = self._create_overlay_and_network(spec)
        # This precedes the cache, because it also creates the network's resolv.conf if it is gone.
        resolver = "" if spec.network is None else self.get_networks().find_resolver()
        identity = self._users.find(spec)
        if spec.name in self._cache and not refresh:
            cached_spec, start, cached_identity = self._cache[spec.name]
            has_same_output = start.plan.fds[1:3] == output.sources  # descriptors 1 and 2
            # A changed daemon has a new `spec` object, but its user's IDs can change without that.
            if cached_spec is spec and has_same_output and cached_identity == identity:
                return start
        return self._build_and_cache(spec, output, identity, resolver)

    def _build_and_cache(
        self, spec: DaemonSpec, output: OutputPlan, identity: UserIdentity | None, resolver: str
    ) -> PreparedStart:
        """Build a daemon's start, and cache it with the arguments for which it is valid."""
        master = self._context.spec
        is_smart = spec.pidfile is not None
        if spec.generation is not None:
            # The daemon keeps what it has inherited from an earlier configuration of the master.
            master = master_of(spec, master)
            spec = self._exec_context.complete(spec, spec.generation)  # its umask and directory
        domain_type, role = self._context.domains.choose_type(spec, master)
        inherits_stdin = spec.stdin is True or master.daemons_honour_stdin
        stdin = 0 if inherits_stdin else self._context.null_fd
        plan = build_plan(
            spec.name,
            spec.command,
            self._find_inherited_environment(spec),
            role=role,
            new_pid_ns=spec.ns_pid,
            identity=identity,
            chdir=spec.chdir,
            fds=(shared_fd_source(0, stdin), *output.sources),
            limits=self._find_limits(spec),
            settings=find_settings(spec, SETTINGS),
            log=output.log_path,
            env_overrides=(*self._credentials_variable(spec), *self.find_env_changes(spec)),
            script_shell=script_shell_of(spec, master.binsh),
        )
        if spec.listen:
            names = [each.name or spec.name for each in spec.listen]
            plan = add_sockets(plan, self.listen_sockets.open(spec), names)
        if spec.tty is not None:
            plan = add_terminal(plan, spec.tty, os.O_RDWR | os.O_NONBLOCK)
        plan = _confine(plan, spec, master.jail, self.overlays, resolver)
        if spec.credentials:
            runtime_dir = self._context.runtime_directory
            if not runtime_dir:
                raise KernelError(
                    "credential", 0, spec.name, "credentials require a runtime directory"
                )
            plan = add_credentials(plan, spec.credentials, f"{runtime_dir}/credentials")
        if is_smart and role == EXEC:
            # The daemon is the master's direct child, and must outlive it. A keeper, by contrast,
            # is told to do so only after its record is written.
            plan = plan.replace(dies_with_master=False)
        if needs_monitoring(spec):
            plan = self._context.get_monitor().add_notify_variables(spec, plan, identity)
        if spec.expand_command:
            plan = self._expand_command(spec, plan)
        start = PreparedStart(plan, pack_parts(plan), domain_type, is_smart, spec.cgroup)
        self._cache[spec.name] = spec, start, identity
        return start

    def _create_overlay_and_network(self, spec: DaemonSpec) -> DaemonSpec:
        """Return a daemon with the paths of its overlay and network, which this creates."""
        if spec.image is not None and spec.root is not None:
            spec = spec.replace(root=self.get_overlays().mount(spec))
        if spec.network is not None:
            spec = spec.replace(netns=self.get_networks().find_namespace(spec.network))
        return spec

    def _credentials_variable(self, spec: DaemonSpec) -> tuple[EnvChange, ...]:
        """Return CREDENTIALS_DIRECTORY, to which the daemon's variables may refer."""
        if not spec.credentials:
            return ()
        return (
            EnvChange("CREDENTIALS_DIRECTORY", f"{self._context.runtime_directory}/credentials"),
        )

    def _expand_command(self, spec: DaemonSpec, plan: SpawnPlan) -> SpawnPlan:
        """Return the plan with the variables in the daemon's command replaced by their values."""
        inherited = self._exec_context.environment_of(spec).variables
        values = variables.read_variables(spec, inherited, self._users.uid_of(spec))
        return variables.expand_command(plan, spec.expand_command, spec.command.text, values)

    def _find_inherited_environment(self, spec: DaemonSpec) -> Environment:
        """Return the environment that a daemon inherits, before its own changes are applied."""
        environment = inherit_environment(spec, self._exec_context.environment_of(spec))
        if spec.image is None and not spec.clean_env:
            environment = self._exec_context.with_pwd(spec, environment)
        tee = self._logs.tee
        if spec.stdin == STDIN_PIPE and not spec.clean_env and tee and tee.has_terminal():
            # The debugger's line editor takes a terminal on its output for one on its input.
            environment = Environment({"RUBY_DEBUG_NO_RELINE": "1", **environment.variables})
        if spec.legion is None or self._context.legions is None:
            return environment
        return self._context.legions.daemon_environment(spec, environment)

    def find_env_changes(self, spec: DaemonSpec, uid: int | None = None) -> tuple[EnvChange, ...]:
        """Return a daemon's environment changes, or those of its privileged command as `uid`."""
        if not (spec.envfile or spec.env_default or spec.env_expand):
            return spec.env
        if uid is None:
            uid = self._users.uid_of(spec)
        else:
            # Whoever can replace an environment file could otherwise gain the command's privileges.
            untrusted = b"" if self.overlays is None else self.overlays.untrusted
            is_other_user = uid != self._users.uid_of(spec)
            spec = envfile.for_privileged_command(spec, untrusted, is_other_user=is_other_user)
        if has_plain_environment(spec):
            return (*envfile.read_envfiles(spec, uid), *spec.env)
        inherited = self._exec_context.environment_of(spec).variables
        return variables.read_env_changes(
            spec, inherited, uid, f"{self._context.runtime_directory}/credentials"
        )

    def _find_limits(self, spec: DaemonSpec) -> tuple[SpawnLimit, ...]:
        """Return the resource limits common to all daemons, merged with this daemon's own."""
        if not spec.limits:
            return self._context.limits
        from lowsuper.process.rlimits import merge_limits

        return merge_limits(self._context.limits, spec.limits)

    @property
    def listen_sockets(self) -> ListenSockets:
        """The daemons' listening sockets, imported and created on first use."""
        if self._sockets is None:
            from lowsuper.process.listen import ListenSockets

            context = self._context
            self._sockets = ListenSockets(
                lambda: context.supervisor.specs,
                self._users.find,
                context.log_line,
                lambda: context.watcher,  # reading this property creates the inotify instance
                lambda: context.supervisor.table.states,
            )
        return self._sockets


def _confine(
    plan: SpawnPlan,
    spec: DaemonSpec,
    jail: JailSpec | None,
    overlays: OverlayManager | None,
    resolver: str,
) -> SpawnPlan:
    """Return the plan with a daemon's namespaces, mounts, capabilities and seccomp filter."""
    plan = isolate(plan, spec)
    if spec.image is not None and overlays is not None:
        # A container can plant links in these directories, so no link may lead out of them.
        plan = plan.replace(exposed=overlays.exposed)
    caps = spec.caps
    if caps is None and spec.bounding_caps is not None:
        # These only restrict the bounding set, and grant nothing.
        caps = spec.bounding_caps
        plan = plan.replace(caps=sum(1 << cap for cap in caps), caps_are_limit=True)
    if has_private_mounts(spec):
        from lowsuper.process.private_mounts import add_private_mounts

        plan = add_private_mounts(plan, spec, resolver)
    if plan.own_proc and jail is not None and jail.standard_mounts:
        from lowsuper.process.private_mounts import protect_own_proc

        # The daemon's new /proc would lack the restrictions of the jail's.
        plan = protect_own_proc(plan)
    if spec.seccomp is not None:
        from lowsuper.process.seccomp_filter import add_filter  # rarely needed

        plan = add_filter(plan, spec.seccomp, caps)
    return plan
