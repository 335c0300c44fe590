"""Refuse the daemons that can modify their jail's passwd or group, and so choose their own IDs."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from lowsuper.check.accounts import ACCOUNTS, ROOT, find_modifiable, writes_like_root
from lowsuper.check.file_tree import describe_user
from lowsuper.check.input_writers import list_owners
from lowsuper.check.inputs import Refusal
from lowsuper.config.paths import find_origin
from lowsuper.core.base.errors import SpawnPlanError
from lowsuper.core.spec.replicas import replica_set_of
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.linux import passwd
from lowsuper.process.user import resolve_daemon
lazy from lowsuper.check.file_tree import FileTree
lazy from lowsuper.core.spec.jail import JailSpec
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.process.plan import UserIdentity


def uses_accounts(spec: MasterSpec) -> bool:
    """Return whether the files of a jail, other than an image's, decide the IDs of a process."""
    # A daemon that is not refused, because all IDs are numeric, it switches user itself or it has a
    # capability such as dac_override, can still become root with a su inside the jail, and choose
    # the groups of those who enter.
    jail = spec.jail
    if jail is None or jail.image or not jail.has_separate_root:
        return False
    pairs = [(spec.user, spec.group), *((each.user, each.group) for each in spec.daemons)]
    for user, group in filter(any, pairs):
        if not ((user or "").isdigit() and (group or "").isdigit()):
            return True
    return bool(spec.add_groups)


def find_refusals(spec: MasterSpec, files: FileTree) -> list[Refusal]:
    """Return a refusal for each user that can choose the IDs of the daemons in the next jail.

    It is only a warning for a daemon whose capabilities can replace every program anyway.
    """
    assert spec.jail is not None
    is_protected = partial(_is_protected, spec.jail, files)
    owners = list_owners(spec.files[0] if spec.files else "")
    refusals = []
    for (user, writes_anything), daemons in _group_daemons(spec, files).items():
        path = ""
        with suppress(OSError):  # the other checks report it
            path = find_modifiable(ROOT if writes_anything else user, files, is_protected)
        if not path or user.uid in owners:
            continue
        subject = describe_user(user)
        remedy = "let only root modify that file, /etc and /"
        if writes_anything:
            subject = f"with its capabilities, {subject}"
            remedy = "remove chown, dac_override and fowner from caps"
        first = daemons[0]
        origin = find_origin(spec, ("uid",), spec.user or "")
        if first.user:
            origin = first.origin.of_key("uid", first.user)
        problem = ConfigProblem(
            origin,
            f"{subject} can modify the jail's {path}, and so become root at the next reload",
            first.name if first.user else "",
            f"{remedy}, or use only numeric uids and gids",
            is_error=not writes_anything,
        )
        names = frozenset(replica_set_of(each) or each.name for each in daemons)
        refusals.append(Refusal(problem, names))
    return refusals


def _group_daemons(
    spec: MasterSpec, files: FileTree
) -> dict[tuple[UserIdentity, bool], list[DaemonSpec]]:
    """Group the daemons that are not root by their user, and by whether they can write any file."""
    groups: dict[tuple[UserIdentity, bool], list[DaemonSpec]] = {}
    try:
        # The jail's passwd or group may be a mount.
        sources = [files.locate(files.resolve(each)) for each in ACCOUNTS]
        passwd.use_files(passwd.read_files("/", *sources))
        for daemon in spec.daemons:
            user = _find_user(spec, daemon)
            if user is not None and user.uid and daemon.image is None:
                caps = (spec.caps if daemon.caps is None else daemon.caps) or ()
                writes_anything = writes_like_root(sum(1 << cap for cap in set(caps)))
                groups.setdefault((user, writes_anything), []).append(daemon)
    except OSError:
        return {}
    finally:
        passwd.use_files(None)
    return groups


def _find_user(spec: MasterSpec, daemon: DaemonSpec) -> UserIdentity | None:
    with suppress(SpawnPlanError):  # the other checks report it
        return resolve_daemon(daemon, spec)
    return None


def _is_protected(jail: JailSpec, files: FileTree, path: str) -> bool:
    """Return whether a jail's users cannot leave a change at a canonical path for the next jail."""
    target, _ = files.find_mount(path)
    for each in jail.keeps:
        if files.resolve(each.target) == target:  # in a user namespace, nobody owns unmapped files
            return each.read_only or (jail.users is not None and not each.mapped)
    return target == "/" and (jail.read_only or jail.overlay)
