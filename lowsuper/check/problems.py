"""Check the master's options and the settings of its daemons against the host.

`check.start` covers what a daemon needs at each start.
"""

from __future__ import annotations

import os
import stat

from lowsuper.cgroup import limits
from lowsuper.check import host_support, smart
from lowsuper.check.devices import device_warnings
from lowsuper.check.effects import effect_warnings, shared_mount_warnings
from lowsuper.check.file_tree import UnusableError
from lowsuper.check.jail_root import require_ids
from lowsuper.check.outlook import (
    Findings,
    find_directory,
    find_refusal,
    may_repair,
    require_output,
)
from lowsuper.check.privileges import find_unmountable, read_privileges
from lowsuper.check.programs import Launcher
from lowsuper.check.start import check_command, check_start, find_identity
from lowsuper.check.timing import timing_warnings
from lowsuper.config.paths import (
    ETCD_FILES,
    ConfiguredPath,
    find_origin,
    list_master_paths,
    with_chdir_use,
)
from lowsuper.core.base.errors import KernelError, SpawnPlanError, suppress
from lowsuper.core.spec.hook import Exec
from lowsuper.core.spec.model import HOOK_PHASES, find_hooks, has_smart_daemons
from lowsuper.core.spec.patterns import split_lists, split_pattern
from lowsuper.core.spec.replicas import replica_set_of
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.linux import passwd
from lowsuper.linux.statedir import default_directory
from lowsuper.log.streams import backup_name, stream_of_master
from lowsuper.process.namespaces import is_contained
from lowsuper.process.user import check_switchable, resolve_gid, resolve_uid

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.check.outlook import Outlook
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.core.spec.values import ConfigOrigin
    from lowsuper.process.plan import UserIdentity

_EARLY_FILES = ("logto", "daemonize")  # opened before any hook runs
_FILES = (*_EARLY_FILES, "logto2", "daemonize2", "pidfile", "pidfile2", "safe_pidfile")


def find_problems(outlook: Outlook) -> list[ConfigProblem]:
    """Return all errors and warnings about a configuration."""
    problems = check_options(outlook)
    for daemon in outlook.spec.daemons:
        problems += check_settings(outlook, daemon) + check_start(outlook, daemon)
    return problems


def deduplicate(
    problems: Iterable[ConfigProblem], daemons: Iterable[DaemonSpec]
) -> list[ConfigProblem]:
    """Report a problem once for all replicas, and nothing else about a setting with an error."""
    sets = {each.name: replica_set_of(each) for each in daemons}
    problems = [each.replace(daemon=sets.get(each.daemon) or each.daemon) for each in problems]
    unique: dict[object, ConfigProblem] = {}
    for each in sorted(problems, key=lambda each: not each.is_error):
        origin = each.origin  # of all keys, only `mounts` has several paths on a line
        setting = each.daemon, origin if origin.key == "mounts" else origin.replace(value="")
        if each.is_error:
            unique.setdefault(setting if origin.key else (setting, each.reason), each)
        elif setting not in unique:
            unique.setdefault((setting, each.reason), each)
    return list(unique.values())


# The master's options.


def check_options(outlook: Outlook) -> list[ConfigProblem]:
    """Return the problems of the master's options and hooks."""
    spec, found = outlook.spec, Findings(outlook)
    _check_users(outlook, found)
    _check_master_policy(outlook, found)
    _check_master_files(outlook, found)
    _check_hooks(outlook, found)
    _check_legions(outlook, found)
    if spec.cgroup is not None and (reason := limits.explain_invalid_path(spec.cgroup)):
        found.fail(find_origin(spec, ("cgroup",), ""), reason)
    if has_smart_daemons(spec) and outlook.files.has_host_root:
        uid = outlook.operator.uid if outlook.operator else os.geteuid()
        path = spec.state_dir or default_directory(uid)
        with found.about(find_origin(spec, ("state-dir",), path), outlook.hook_repair):
            smart.check_state_directory(path, uid)
    return [*found.problems, *timing_warnings(spec), *shared_mount_warnings(spec)]


def _check_users(outlook: Outlook, found: Findings) -> None:
    """Check that the users and groups in the master's options exist."""
    spec = outlook.spec
    try:
        outlook.resolve_user()
    except SpawnPlanError as error:
        for each in error.problems:
            origin = find_origin(spec, (each.origin.key,), each.origin.value)
            found.fail(origin, each.reason, each.advice)
    user, group = spec.control_owner or ("0", None)
    named = [("control-owner", user), ("control-owner", f"@{group or 0}")]
    named += [("control-allow", rule.who) for rule in spec.control_allow]
    named += [("legion-user", spec.legion_user)] if spec.legions and spec.legion_user else []
    for key, who in named:
        name = who.removeprefix("@")
        origin = find_origin(spec, (key,), name)
        try:
            (resolve_uid if name == who else resolve_gid)(name)
        except SpawnPlanError as error:
            found.fail(origin, error.problem.reason.removeprefix(f"{name}: "), error.problem.advice)


def _check_master_policy(outlook: Outlook, found: Findings) -> None:
    for each in list_master_paths(outlook.spec):
        directory = outlook.base if each.is_below_chdir else outlook.start_directory
        located = with_chdir_use(
            outlook.spec, each.replace(path=os.path.join(directory, each.path))
        )
        uid = outlook.operator.uid if outlook.operator else 0
        opener = outlook.operator if each.is_after_drop else None
        reason, is_link = find_refusal(outlook.files, located, uid, opener)
        if reason:
            found.fail(each.origin, reason, "", "" if is_link else outlook.hook_repair)


def _check_master_files(outlook: Outlook, found: Findings) -> None:
    spec = outlook.spec
    if spec.chdir is not None:
        with found.about(find_origin(spec, ("chdir",), spec.chdir), outlook.outer_repair):
            find_directory(outlook.present, outlook.base)
    for field in _FILES:
        if (path := getattr(spec, field)) is None:
            continue
        origin, is_early = (
            find_origin(spec, (field.replace("_", "-"),), path),
            field in _EARLY_FILES,
        )
        path = outlook.locate_output(
            os.path.join(outlook.start_directory, path) if is_early else path
        )
        user = outlook.restricted if field in ("logto2", "pidfile2") else None
        with found.about(origin, "" if is_early else outlook.hook_repair):
            files = outlook.present if is_early else outlook.files
            created = path if "pidfile" in field else outlook.find_created(files, path)
            require_output(files, created, user)
    for path in spec.master_fifo:
        with found.about(find_origin(spec, ("master-fifo",), path), outlook.hook_repair):
            find_directory(outlook.files, os.path.dirname(outlook.locate(path)))
    for key in ("touch-reload", "touch-logrotate", "touch-logreopen"):
        for path in getattr(spec, key.replace("-", "_")):
            _check_touch(outlook, find_origin(spec, (key,), path), path, found)
    _check_backup_name(outlook, found)


def _check_backup_name(outlook: Outlook, found: Findings) -> None:
    spec = outlook.spec
    path = spec.daemonize or spec.daemonize2 or spec.logto2 or spec.logto
    if path is None or spec.log_backupname is None:
        return
    stream = stream_of_master(
        spec, outlook.locate_output(os.path.join(outlook.start_directory, path))
    )
    if "/" in stream.backup:
        stream = stream.replace(backup=os.path.join(outlook.base, stream.backup))
    try:
        backup_name(stream)
    except KernelError as error:
        found.fail(find_origin(spec, ("log-backupname",), ""), error.advice)


def _check_touch(outlook: Outlook, origin: ConfigOrigin, path: str, found: Findings) -> None:
    _check_watched(outlook, origin, path, found)
    if outlook.files.lacks(parent := os.path.dirname(os.path.join(outlook.base, path))):
        advice = "the file will be detected once it is created"
        found.warn(origin, f"directory {parent} does not exist", advice)


def _check_watched(outlook: Outlook, origin: ConfigOrigin, path: str, found: Findings) -> None:
    """Warn about a path that the master will not watch because the path policy refuses it."""
    watched = ConfiguredPath(origin, os.path.join(outlook.base, path), "stat")
    if reason := find_refusal(outlook.files, watched, 0, outlook.operator)[0]:
        found.warn(origin, reason)


def _create_launcher(outlook: Outlook, user: UserIdentity | None) -> Launcher:
    directory = outlook.directory
    with suppress(OSError):
        directory = outlook.files.resolve(directory)
    return Launcher(outlook.files, directory, user, outlook.environment)


def _check_hooks(outlook: Outlook, found: Findings) -> None:
    spec = outlook.spec
    repair = outlook.outer_repair
    for hook in find_hooks(spec, *HOOK_PHASES):
        if hook.path:
            _check_touch(outlook, hook.origin, hook.path, found)
        if isinstance(hook.action, Exec):
            user = outlook.restricted if hook.phase.startswith("as-user") else None
            with found.about(hook.origin, repair, is_vital=not hook.action.safe):
                check_command(_create_launcher(outlook, user), hook.action.command)
        repair = "a hook" if may_repair(hook) else repair


def _check_legions(outlook: Outlook, found: Findings) -> None:
    """Check the programs of the legions' hooks, and the TLS files for etcd."""
    for legion in outlook.spec.legions:
        for hook in legion.hooks:
            if hook.command is not None:
                with found.about(hook.origin, outlook.hook_repair):
                    check_command(_create_launcher(outlook, None), hook.command)
        etcd = legion.etcd
        files = () if etcd is None else (etcd.ca, etcd.certificate, etcd.key)
        for key, path in zip(ETCD_FILES, files, strict=False):
            if path is not None and outlook.files.lacks(outlook.locate(path)):
                origin = find_origin(outlook.spec, (key,), f"{legion.name} {path}")
                found.fail(origin, f"file {path} does not exist", "", outlook.hook_repair)


# The settings of a daemon.


def check_settings(outlook: Outlook, daemon: DaemonSpec) -> list[ConfigProblem]:
    """Return the problems of a daemon that `check_start` does not cover."""
    found, at, jail = Findings(outlook, daemon.name), daemon.origin.of_key, outlook.spec.jail
    repair = outlook.find_late_repair(daemon)
    identity = _check_identity(outlook, daemon, found)
    has_host_caps = daemon.caps != outlook.spec.caps and (jail is None or jail.users is None)
    host_support.check_support(daemon, found, repair, has_host_caps=has_host_caps)
    if outlook.is_master or not os.geteuid():  # otherwise see `privilege_warnings`
        host_support.check_rlimits(daemon, found, repair)
    if outlook.is_master and (daemon.credentials or daemon.ns_pid or is_contained(daemon)):
        found.problems += find_unmountable(daemon, read_privileges())
    for endpoint in (each.endpoint for each in daemon.listen if each.endpoint.kind == "unix"):
        with found.about(at("listen", endpoint.host), repair):
            _check_socket(outlook, outlook.locate(endpoint.host))
    if daemon.pidfile is not None:
        smart.check_pidfile(outlook, daemon, identity, found)
    _check_triggers(outlook, daemon, found)
    return [
        *found.problems,
        *effect_warnings(outlook, daemon),
        *device_warnings(outlook.spec, daemon),
    ]


def _check_identity(outlook: Outlook, daemon: DaemonSpec, found: Findings) -> UserIdentity | None:
    try:
        identity, jail = find_identity(outlook, daemon), outlook.spec.jail
        if identity is not None and jail is not None and jail.users is not None:
            require_ids(identity, jail.users[1], daemon.origin, daemon.name)
    except SpawnPlanError as error:
        found.problems += error.problems
        return None
    if identity is None or daemon.image is not None:
        return identity
    if outlook.operator is not None:
        found.problems += check_switchable(daemon, identity, outlook.operator)
    elif identity.name and (daemon.user or "").isdigit() and outlook.files.has_host_root:
        groups = sorted({*passwd.list_groups_of(identity.name, identity.gid)} - {identity.gid})
        if listed := ", ".join(map(str, groups)):
            reason = f"a numeric uid does not set the user's supplementary groups ({listed})"
            origin = daemon.origin.of_key("uid", daemon.user or "")
            found.warn(origin, reason, "use the user name instead")
    return identity


def _check_socket(outlook: Outlook, path: str) -> None:
    find_directory(outlook.files, os.path.dirname(path))
    mode = 0 if outlook.files.lacks(path) else outlook.files.find(path).mode
    if mode and not stat.S_ISSOCK(mode):
        raise UnusableError("the file exists and is not a socket")


def _check_triggers(outlook: Outlook, daemon: DaemonSpec, found: Findings) -> None:
    """Check the watched files and the time zone."""
    at = daemon.origin.of_key
    for pattern in split_lists(daemon.watch, lambda x: not outlook.files.lacks(outlook.locate(x))):
        _check_watched(outlook, at("watch", pattern), split_pattern(pattern)[0], found)
    for path in daemon.touch:
        _check_touch(outlook, at("touch", path), path, found)
    if daemon.timezone is not None and outlook.files.has_host_root:
        from lowsuper.timers.zones import find_zone  # rarely needed

        try:
            find_zone(daemon.timezone)
        except ValueError as error:
            advice = "see /usr/share/zoneinfo (package tzdata)"
            found.fail(at("timezone", daemon.timezone), str(error), advice)
