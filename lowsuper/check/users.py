"""Checks for jails that have a user namespace.

Support for idmapped mounts is probed in a child process, because a fixed list of file systems would
soon be outdated.
"""

from __future__ import annotations

import os

from lowsuper.check.privileges import user_namespace_warnings
from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.jail import AUTO_ID_RANGE
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
from lowsuper.jail import users
from lowsuper.linux import mount
from lowsuper.linux.paths.safepath import canonical_path
lazy from lowsuper.check.doctor.kernel_features import run_probe
lazy from lowsuper.check.privileges import Privileges
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.jail import ids

OPTION = "namespace-user"


def find_user_problems(spec: MasterSpec, privileges: Privileges) -> list[ConfigProblem]:
    """Return the problems of a jail with `namespace-user`, given the master's privileges."""
    jail = spec.jail
    assert jail is not None
    assert jail.root is not None
    assert jail.users is not None
    origins = {origin.key: origin for origin in spec.origins}
    origin = origins.get(OPTION, ConfigOrigin("", 0, OPTION, ""))
    found = list(user_namespace_warnings(spec, privileges))
    if not os.path.isdir(jail.root):
        return found  # the missing root is reported elsewhere
    if privileges.uid == 0 and (error := check_idmapped_mount(jail.root, jail.users)):
        found.append(ConfigProblem(origin, error))
    if exposes_setuid_programs(jail.root):
        reason = "the jail's root user can create set-user-ID programs here that host users can run"
        advice = f"chmod 700 {os.path.dirname(canonical_path(jail.root))}"
        found.append(
            ConfigProblem(origins.get(jail.way, origin), reason, "", advice, is_error=False)
        )
    return found


def check_idmapped_mount(root: str, id_range: tuple[int, int]) -> str:
    """Return an error message if an idmapped mount of `root` cannot be created, else ""."""

    def probe() -> str:
        try:
            if id_range[0] != AUTO_ID_RANGE:
                ids.check_no_host_accounts(id_range)
            try_idmapped_mount(root, (id_range[0] or ids.FIRST, id_range[1]))
        except KernelError as error:
            return str(error)
        return ""

    outcome = run_probe(probe)
    return outcome.reason if outcome.errno else outcome.text


def try_idmapped_mount(root: str, id_range: tuple[int, int]) -> None:
    """Create an idmapped mount of `root` in a new mount namespace.

    Raises:
        KernelError: The namespace or the mount cannot be created.
    """
    users_fd = users.create_namespace(id_range)
    mount.unshare(mount.NEWNS)
    mount.make_private("/")
    users.clone_mapped(root, users_fd, recursive=False)


def exposes_setuid_programs(path: str) -> bool:
    """Return whether every user can run set-user-ID programs from a directory."""
    if os.statvfs(path).f_flag & (os.ST_NOSUID | os.ST_NOEXEC):
        return False
    path = canonical_path(path)
    while os.stat(path).st_mode & 1:
        if path == "/":
            return True
        path = os.path.dirname(path)
    return False
