"""Checks for jails that have a user namespace.

Support for idmapped mounts is probed in a child process, because a fixed list of file systems would
soon be outdated.
"""

from __future__ import annotations

import os

from lowsuper.check.powers import find_denied_inside
from lowsuper.core.errors import KernelError
from lowsuper.core.jail import ANY_IDS
from lowsuper.core.values import Origin, Problem
from lowsuper.jail import ids, users
from lowsuper.linux import mount

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.check.powers import Powers
    from lowsuper.core.model import MasterSpec

OPTION = "namespace-user"


def find_user_problems(spec: MasterSpec, powers: Powers) -> list[Problem]:
    """Return the problems of a jail with `namespace-user`, given the master's privileges."""
    jail = spec.jail
    assert jail is not None
    assert jail.root is not None
    assert jail.users is not None
    places = {origin.key: origin for origin in spec.origins}
    origin = places.get(OPTION, Origin("", 0, OPTION, ""))
    found = list(find_denied_inside(spec, powers))
    if not os.path.isdir(jail.root):
        return found  # the missing root is reported elsewhere
    if powers.uid == 0 and (why := judge_mapping(jail.root, jail.users)):
        found.append(Problem(origin, why))
    if is_open_to_all(jail.root):
        reason = "the jail's root user can create set-user-ID programs here that host users can run"
        advice = f"chmod 700 {os.path.dirname(os.path.realpath(jail.root))}"
        found.append(Problem(places.get(jail.way, origin), reason, "", advice, is_error=False))
    return found


def judge_mapping(root: str, wanted: tuple[int, int]) -> str:
    """Return an error message if an idmapped mount of `root` cannot be created, else ""."""
    from lowsuper.check.trials import attempt

    def judge() -> str:
        try:
            if wanted[0] != ANY_IDS:
                ids.refuse_users(wanted)
            try_mapping(root, (wanted[0] or ids.FIRST, wanted[1]))
        except KernelError as error:
            return str(error)
        return ""

    answer = attempt(judge)
    return answer.reason if answer.errno else answer.text


def try_mapping(root: str, wanted: tuple[int, int]) -> None:
    """Create an idmapped mount of `root` in a new mount namespace.

    Raises:
        KernelError: The namespace or the mount cannot be created.
    """
    users_fd = users.make_namespace(wanted)
    mount.unshare(mount.NEWNS)
    mount.make_private("/")
    users.clone_mapped(root, users_fd, is_whole=False)


def is_open_to_all(path: str) -> bool:
    """Return whether every user can run set-user-ID programs from a directory."""
    if os.statvfs(path).f_flag & (os.ST_NOSUID | os.ST_NOEXEC):
        return False
    path = os.path.realpath(path)
    while os.stat(path).st_mode & 1:
        if path == "/":
            return True
        path = os.path.dirname(path)
    return False
