"""The protocols of this package. They are separate so that a start need not import `typing`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

lazy from lowsuper.control import server
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.saved_state import SavedInit
lazy from lowsuper.core.spec.model import MasterSpec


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
