"""Find the daemons whose groups let them write to an input of a privileged configuration.

A private group counts as its owner while the inputs are read, because only the finished
configuration shows whether a daemon gets that group.
"""

from __future__ import annotations

from contextlib import suppress

from lowsuper.core.base.errors import ConfigError, LowsuperError
from lowsuper.core.spec.replicas import replica_set_of
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.process import user
from lowsuper.process.env import envfile

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.config.read.requests import ReadFile
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.linux.paths.writers import GroupAccess
    from lowsuper.process.plan import UserIdentity


def check_group_writers(
    spec: MasterSpec, inputs: Iterable[tuple[ReadFile, GroupAccess]], *, is_quiet: bool
) -> MasterSpec:
    """Return the configuration with a warning for each input that a daemon can write.

    A refusal would stop a working host at its next boot, so there is one only where no such host
    can exist; see `GroupAccess.on_condition`.

    Raises:
        ConfigError: A daemon has a group that was accepted only on condition that none has it.
    """
    identities = _list_identities(spec)
    found: dict[tuple[str, int, bool], ConfigProblem] = {}
    files = set(map(canonical_path, spec.files))
    for request, access in inputs:
        path = canonical_path(request.path)
        if request.is_trusted and not request.as_safe_as and path not in files:
            continue  # read only for a warning, such as .env.local
        for daemon, identity in identities:
            name = replica_set_of(daemon) or daemon.name
            if identity.uid in access.exempt or _is_own_value(request, daemon, name):
                continue
            for gid in sorted(access.remedies.keys() & {identity.gid, *identity.groups}):
                is_error = gid in access.on_condition
                origin = request.as_safe_as or ConfigOrigin(request.path, 0, "", "")
                reason = (
                    f"the {'ACL' if access.has_acl else 'mode'} of {request.path} lets this "
                    f"daemon write to it through gid {gid}, and so run commands as root"
                )
                advice = (
                    f"run {access.remedies[gid]} on it, and also keep that group from writing to "
                    "the directories above it"
                )
                problem = ConfigProblem(origin, reason, name, advice, is_error)
                found.setdefault((path, gid, is_error), problem)
    problems = (*spec.notices, *(each for each in found.values() if each.is_error or not is_quiet))
    if any(each.is_error for each in problems):
        raise ConfigError(problems, None)
    return spec.replace(notices=problems)


def _is_own_value(request: ReadFile, daemon: DaemonSpec, name: str) -> bool:
    """Return whether a file's text reaches only processes that run as this daemon's user."""
    is_own = request.daemon == name and request.key in ("command", "env")
    return is_own and not envfile.has_privileged_command(daemon)


def _list_identities(spec: MasterSpec) -> list[tuple[DaemonSpec, UserIdentity]]:
    """Return the daemons that have this host's files and users; `exposure` checks containers."""
    if spec.jail is not None and spec.jail.has_separate_root:
        return []
    with suppress(LowsuperError):  # an unknown user prevents the start
        own = user.resolve(spec)
        inherited = user.resolve_master(spec) or user.read_own_identity()
        return [(x, own.get(x.name, inherited)) for x in spec.daemons if x.image is None]
    return []
