"""Keeps the users and groups that the daemons run as."""

from __future__ import annotations

import os
from contextlib import suppress
from errno import ENOENT

from lowsuper.core.base.errors import KernelError, SpawnPlanError
from lowsuper.core.spec.model import master_of
from lowsuper.process.user import resolve

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.process.plan import UserIdentity


class DaemonUsers:
    """The resolved user of each daemon."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self.identities: Mapping[str, UserIdentity] = {}  # by daemon name
        self._configured: dict[str, DaemonSpec] = {}  # the daemons that they were resolved for

    def configure(self, spec: MasterSpec, in_effect: MasterSpec) -> None:
        """Resolve the users of a configuration, or raise SpawnPlanError.

        A daemon that lags behind in `in_effect` keeps its user.
        """
        identities = resolve(spec)
        self._configured = {daemon.name: daemon for daemon in spec.daemons}
        for daemon in () if in_effect is spec else in_effect.daemons:
            configured = self._configured.get(daemon.name)
            if configured is None or _user_settings(daemon) != _user_settings(configured):
                with suppress(SpawnPlanError):  # `find` reports it at the next start
                    earlier = _resolve_alone(daemon, spec)
                    identities.pop(daemon.name, None)
                    identities |= earlier
                    self._configured[daemon.name] = daemon
        self.identities = identities

    def uid_of(self, spec: DaemonSpec) -> int:
        """Return the user that a daemon runs as."""
        identity = self.find(spec)
        return os.geteuid() if identity is None else identity.uid

    def find(self, spec: DaemonSpec) -> UserIdentity | None:
        """Return the user and groups for a daemon, or None to inherit the master's.

        Raises:
            KernelError: The user no longer exists.
        """
        configured = self._configured.get(spec.name)
        if configured is spec or (
            configured and _user_settings(configured) == _user_settings(spec)
        ):
            return self.identities.get(spec.name)
        # A daemon that a reload has removed or changed may restart before it is stopped. It must
        # run as its old user, and never fall back to root.
        try:
            return _resolve_alone(spec, self._supervisor.spec).get(spec.name)
        except SpawnPlanError as error:
            subject = error.problem.origin.value
            raise KernelError("user", ENOENT, subject, error.problem.reason) from None


def _user_settings(daemon: DaemonSpec) -> tuple[object, ...]:
    return daemon.user, daemon.group, daemon.image_ids, daemon.generation


def _resolve_alone(daemon: DaemonSpec, spec: MasterSpec) -> dict[str, UserIdentity]:
    return resolve(master_of(daemon, spec).replace(daemons=(daemon,)))
