"""Applies a configuration to the master process, including the switch to its user."""

from __future__ import annotations

import os

from lowsuper.master.interfaces import watch_files
from lowsuper.master.runtime import set_title
from lowsuper.process.user import drop_privileges, resolve_master

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.spec.model import MasterSpec
    from lowsuper.master.context import MasterContext
    from lowsuper.master.daemons import DaemonRunner
    from lowsuper.master.subsystems import OptionalSubsystems


class ConfigApplier:
    """Passes a configuration to the master's components, and drops privileges."""

    dropped = False  # whether the master has switched to its configured user

    def __init__(
        self, context: MasterContext, runs: DaemonRunner, subsystems: OptionalSubsystems
    ) -> None:
        self._context, self._runs, self._subsystems = context, runs, subsystems
        self._domains, self._log, self._logs = context.domains, context.log, context.logs

    def prepare_reload(self, spec: MasterSpec) -> None:
        """Set up the cgroups and state directory of a configuration before it takes effect."""
        self._domains.reconfigure(spec)
        self._runs.smart.open_records(spec)

    def apply(self, spec: MasterSpec) -> None:
        """Apply the environment, working directory, users, sockets and file watches."""
        self._context.exec_context.configure(spec)
        self.configure(spec)
        self.watch_files(spec)

    def configure(self, spec: MasterSpec) -> None:
        """Apply the users, listening sockets and process title of a configuration."""
        self._context.users.configure(spec)
        self._subsystems.configure_activation(spec)
        self._runs.configure(spec)
        if spec.procname_master or spec.auto_procname:
            set_title(spec)

    def watch_files(self, spec: MasterSpec, locate: Callable[[str], str] = os.path.abspath) -> None:
        """Watch the files of a configuration. `locate` makes a path absolute."""
        post, post_daemon = self._context.post_master, self._context.post_daemon
        for problem in watch_files(self._context.watcher, spec, post, post_daemon, locate):
            self._log.put(problem)

    def has_final_user(self, spec: MasterSpec) -> bool:
        """Return whether the master already runs as the user that must own its files."""
        return self.dropped or resolve_master(spec) is None

    def configure_logs(self, spec: MasterSpec) -> None:
        """Apply the log settings, unless they have to wait for the privilege drop."""
        if self.has_final_user(spec):
            self._logs.configure(spec)

    def drop_privileges(self, spec: MasterSpec) -> None:
        """Switch permanently to the configured user and capabilities, then open its files."""
        identity = resolve_master(spec)
        if identity is None:
            if spec.caps is not None:
                # Root without CAP_DAC_OVERRIDE may not write in the directory above our cgroups.
                self._domains.delegate(os.geteuid(), os.getegid())
                drop_privileges(None, spec.caps)
            return
        self._domains.delegate(identity.uid, identity.gid)
        self._runs.prepare_privilege_drop(spec, identity)
        from lowsuper.log.streams import needs_logger

        if needs_logger(spec):
            from lowsuper.log.logger import prepare_state_directory

            prepare_state_directory(spec, identity)
        from lowsuper.log.reopen import share_pipe

        share_pipe(1)
        share_pipe(2)
        drop_privileges(identity, spec.caps)
        self.dropped = True
        self._runs.smart.open_records(spec)
        self._context.exec_context.set_user(identity)
        self._runs.invalidate_plans()
        if spec.logto2:
            self._log.open(spec.logto2)
        self._logs.configure(spec)
