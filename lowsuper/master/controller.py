"""The interface of the process that controls a master."""

from __future__ import annotations

from typing import Protocol

from lowsuper.master.protocols import ConfigAdapter
lazy from lowsuper.control.instance_lock import InstanceLock
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.supervisor import Supervisor
lazy from lowsuper.master.daemons.early import EarlyBootDaemons
lazy from lowsuper.master.master import MasterProcess


class ControllerChannel(ConfigAdapter, Protocol):
    """The master's channel to its controlling process: `lowsuper run` or lowsuper-init."""

    @property
    def early(self) -> EarlyBootDaemons | None:
        """Daemons that were started before the master."""

    def rename(self, spec: MasterSpec, /) -> bool:
        """Choose another instance name because this one is taken, or return False."""

    def on_locked(self, spec: MasterSpec, instance_lock: InstanceLock, /) -> MasterSpec:
        """Return the configuration with the overrides that depend on the instance lock."""

    def report_jailed(self) -> None:
        """Report that this process supervises a jail and is controlled by signals."""

    def relay(self, fields: list[str]) -> None:
        """Forward a message from the jailed master to the controlling process."""

    def attach(self, master: MasterProcess, supervisor: Supervisor, jail_fd: int = -1, /) -> None:
        """Connect the channel to a master whose event loop is about to start."""
