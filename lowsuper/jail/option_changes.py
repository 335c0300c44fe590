"""Decide whether a running jail can take a new configuration. Nothing here does any I/O.

A new jail is needed for a change of the jail's options, hooks or user, for another cgroup
controller, and for a port or state directory that the jailed master may not create.
"""

from __future__ import annotations

from lowsuper.core.spec.model import has_smart_daemons
from lowsuper.hooks.new_directories import list_new_directories
from lowsuper.process.listen import list_low_ports
lazy from lowsuper.core.reload.changes import ConfigDiff
lazy from lowsuper.core.spec.model import MasterSpec

SETUP_FIELDS = ("jail", "namespace", "chroot", "pivot-root", "namespace-keep-mount", "hooks")
"""What is used only while a jail is created. A switched link is reported under its option."""

IDENTITY_FIELDS = ("user", "group", "add_groups", "no_initgroups", "caps", "master_as_root")
"""The jailed master takes these once. With `master-as-root`, they concern only its daemons."""


def explain_refusal(before: MasterSpec, new: MasterSpec, diff: ConfigDiff) -> str:
    """Return why only a new jail can have a configuration, or ""."""
    if any(each.field == "namespace-image" for each in diff.values):
        return "cannot apply a new image to a running jail; use reload, which recreates the jail"
    if options := [each for each in diff.master if _needs_new_jail(each, before, new)]:
        return f"cannot apply changes to {', '.join(options)}; use reload, which recreates the jail"
    if _lacks_resources(before, new):
        return (
            "the new daemons need a cgroup controller, privileged port, state directory or kept "
            "log that the running jail was created without; use reload"
        )
    return ""


def _needs_new_jail(field: str, before: MasterSpec, new: MasterSpec) -> bool:
    # This includes a switched link in the source of a `namespace-keep-mount`, and with
    # `namespace-image` a daemon's `hosts` or `hostname`, since all daemons share /etc/hosts.
    if field in IDENTITY_FIELDS:
        return not (before.master_as_root and new.master_as_root)
    if field == "hooks":
        return not _only_adds_directories(before, new)
    return field in SETUP_FIELDS


def _only_adds_directories(before: MasterSpec, new: MasterSpec) -> bool:
    """Return whether the hooks differ only in new `mkdirs` that the jailed master can run."""
    added = list_new_directories(before, new)
    if _drops_root(before) and any(each.phase == "as-root" for each in added):
        return False
    remaining = [(each.phase, each.action) for each in new.hooks if each not in added]
    return remaining == [(each.phase, each.action) for each in before.hooks]


def _lacks_resources(before: MasterSpec, after: MasterSpec) -> bool:
    """Return whether new daemons need something that is set up only when the jail is created."""
    jail = before.jail
    assert jail is not None
    if not jail.has_cgroups and _cgroup_types(after) - _cgroup_types(before):
        return True
    if _opened_logs(after) - _opened_logs(before):
        return True
    drops = _drops_root(before)
    if drops and after.state_dir is None and has_smart_daemons(after) > has_smart_daemons(before):
        return True
    lacks_ports = (jail.users is not None and not jail.net) or (drops and not before.caps)
    return lacks_ports and bool(list_low_ports(after.daemons) - list_low_ports(before.daemons))


def _drops_root(spec: MasterSpec) -> bool:
    return spec.user not in (None, "0", "root") and not spec.master_as_root


def _opened_logs(spec: MasterSpec) -> set[str]:
    """Return the logs that the jail inherits as descriptors; see `run --keep-logs`."""
    return {each.log.path for each in spec.daemons if each.log is not None and each.log.fd >= 0}


def _cgroup_types(spec: MasterSpec) -> set[str]:
    return {each.file.partition(".")[0] for daemon in spec.daemons for each in daemon.cgroup}
