"""Warn about directories through which further users can change a privileged configuration.

The master accepts them, because deployment tools create such directories, and a refusal would
appear only at the next boot.
"""

from __future__ import annotations

import grp
import os
from contextlib import suppress

from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.spec.replicas import replica_set_of
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
from lowsuper.linux import passwd
from lowsuper.linux.paths import replacers, writers
from lowsuper.process.env.envfile import has_privileged_command
from lowsuper.process.user import resolve_uid

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.config.read.requests import InputFile
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec

_ADVICE = "move it to a directory that only the owner of the configuration can modify"
_NEW_FILE = "any new file"  # of a directory whose listing is an input


def find_shared_inputs(spec: MasterSpec, inputs: Iterable[InputFile]) -> list[ConfigProblem]:
    """Return a warning for each directory in which other users can replace an input."""
    if not spec.files or not writers.is_privileged():
        return []
    uids = {each.name: _find_uid(each) for each in spec.daemons}
    confined = {
        replica_set_of(each) or each.name
        for each in spec.daemons
        if uids[each.name] and not has_privileged_command(each)
    }
    paths = [
        *spec.files[1:],
        *(x.path for x in inputs if not (x.daemon in confined and x.key in ("command", "env"))),
    ]
    if not paths:
        return []
    trusted = writers.find_controllers(spec.files[0])
    # To include the file of a deploying user is to trust that user.
    trusted = trusted.replace(users=trusted.users | (_list_owners(spec.files) - {*uids.values()}))
    found: dict[str, ConfigProblem] = {}
    for path in dict.fromkeys(paths):
        file = f"{path}/{_NEW_FILE}" if path.endswith("/.") else path
        for each in replacers.trace(file, trusted.users).lookups:
            if who := _name_stranger(each, trusted):
                origin = ConfigOrigin(path.removesuffix("/."), 0, "", "")
                reason = (
                    f"{who} can modify {each.directory}, and so replace this input of the "
                    "configuration and run commands as root"
                )
                found.setdefault(each.directory, ConfigProblem(origin, reason, "", _ADVICE, False))
                break
    return list(found.values())


def _name_stranger(lookup: replacers.Lookup, trusted: writers.Writers) -> str:
    """Return a name for the untrusted users who can change the result of a lookup, or ""."""
    if lookup.is_read_only:
        return ""
    if users := [uid for uid in lookup.users if not trusted.has_user(uid)]:
        return f"uid {min(users)}"
    groups = [x for x in lookup.groups if not (trusted.has_group(x) or _is_private(x, trusted))]
    if replacers.EVERYONE in groups:
        return "any user"
    return f"any member of gid {min(groups)}" if groups else ""


def _is_private(gid: int, trusted: writers.Writers) -> bool:
    """Return whether a group belongs to one trusted user, such as root, and has no other member."""
    with suppress(KeyError):
        group = grp.getgrgid(gid)
        user = passwd.find_user(group.gr_name)
        is_own = user is not None and user.pw_gid == gid and user.pw_uid in trusted.users
        return is_own and {*group.gr_mem} <= {group.gr_name}
    return False


def _find_uid(daemon: DaemonSpec) -> int:
    with suppress(LowsuperError):  # another check reports an unknown user
        return resolve_uid(daemon.user or "0")
    return 0


def _list_owners(paths: Iterable[str]) -> set[int]:
    owners = set()
    for path in paths:
        with suppress(OSError):
            owners.add(os.stat(path).st_uid)
    return owners
