"""The protocols of this package. They are separate so that a start need not import `typing`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

lazy from lowsuper.control import server
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.saved_state import SavedInit
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


class ConfigAdapter(Protocol):
    """Adjusts the configuration for a controlling process: see `master.controller`."""

    @property
    def is_machine(self) -> bool:
        """Whether the master runs under lowsuper-init."""

    @property
    def is_quiet(self) -> bool:
        """Whether a successful run must print nothing of the master's."""

    @property
    def directory(self) -> str:
        """The temporary directory of a run, or ""."""

    @property
    def has_command(self) -> bool:
        """Whether a run executes a command, which gets the variables of `dotenv`."""

    @property
    def extra_files(self) -> Sequence[str]:
        """The files to read after those of the command line."""

    def adapt(self, spec: MasterSpec) -> MasterSpec:
        """Return the configuration with the controlling process's overrides applied."""

    def report_fetch(self, reference: str, /) -> None:
        """Report that the first pull of an image has advanced, or with "" that it has ended."""


class InterfaceOwner(Protocol):
    """The process that owns the interfaces: a master or a jail supervisor."""

    @property
    def spec(self) -> MasterSpec:
        """The current configuration."""

    def create_request_handler(self) -> server.ReloadAwareHandler:
        """Create the request handler. Called once, when the first client connects."""


class ResumableChannel(Protocol):
    """The channel to lowsuper-init, which survives a re-exec: see `init.channel`."""

    notices: list[str]

    def on_state_change(self, name: str, state: State) -> None:
        """Record the state of a daemon for the next master."""

    def pending_operation(self) -> str:
        """Describe the operation that must finish before a re-exec, or return ""."""

    def pause_refusal_reason(self, duration: Ns) -> str:
        """Return why the master must not pause for this long, or an empty string."""

    def save_state(self) -> SavedInit:
        """Return the channel's state for a re-exec."""


class ConfigSource(Protocol):
    """Where new configurations come from: `ConfigLoader`, or `master.jail.source`."""

    @property
    def start_directory(self) -> str | None:
        """The base of relative paths, or None if that is the working directory."""

    @property
    def has_controller(self) -> bool:
        """Whether another process decides how this master stops."""

    @property
    def can_undo(self) -> bool:
        """Whether the master can return to the previous configuration by itself."""

    @property
    def disabled(self) -> tuple[str, ...]:
        """The disabled daemons of a master that keeps no record of its own."""

    def prepare_privilege_drop(self) -> None:
        """Note what later reads must know about the time before the switch to another user."""

    def learn_users(self, current: MasterSpec) -> None:
        """Let lookups find the users and groups that have been added since the start."""

    def take_preview(self, current: MasterSpec) -> Callable[[], MasterSpec] | None:
        """Return a function with which a worker gets the configuration for `diff`, if any."""

    def delegate_reload(self) -> bool:
        """Leave a reload to another process, or return False if the master must do it."""

    def prepare_read(
        self, current: MasterSpec, started: Mapping[str, DaemonSpec]
    ) -> Callable[[], MasterSpec]:
        """Return a function with which a worker gets the next configuration."""

    def accept(self, current: MasterSpec, spec: MasterSpec, *, applies: bool) -> MasterSpec:
        """Return the worker's result with overrides, or raise LowsuperError to refuse it."""

    def guard_paths(self, spec: MasterSpec) -> None:
        """Protect the files that are opened before a configuration takes effect."""

    def commit(self, spec: MasterSpec) -> None:
        """Complete the switch to a configuration, or raise an error and change nothing."""

    def restore(self, spec: MasterSpec) -> None:
        """Return to a configuration that was committed earlier."""
