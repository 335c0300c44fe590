"""Validate a jail's configuration from the host, before the jail is created.

Jail paths, including symbolic links, are resolved inside the jail's root directory or in the source
of the bind mount that will cover them.
"""

from __future__ import annotations

import os
import stat

from lowsuper.check import facts
from lowsuper.core.errors import ConfigError, PlanError
from lowsuper.core.jail import NAMESPACE
from lowsuper.core.values import Origin, Problem
from lowsuper.jail.decide import OUTSIDE, build_inner
from lowsuper.linux import native, passwd
from lowsuper.process.plan import DEFAULT_PATH
from lowsuper.process.user import read_own_identity, resolve, resolve_identity, resolve_master

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from lowsuper.check.problems import EnvFile
    from lowsuper.core.jail import Jail
    from lowsuper.core.model import MasterSpec
    from lowsuper.process.plan import Identity


_IN_ROOT = 0x10 | 0x02  # RESOLVE_IN_ROOT | RESOLVE_NO_MAGICLINKS
_ACCOUNTS = ("/etc/passwd", "/etc/group")


def examine(spec: MasterSpec) -> None:
    """Verify that the jail's root exists and defines the configured users and groups.

    The check is skipped if a hook runs before the jail is entered, because it may create them.

    Raises:
        ConfigError: The root directory does not exist.
        PlanError: A user or group is unknown in the jail.
    """
    jail = spec.jail
    if jail is None or jail.root is None or any(hook.phase in OUTSIDE for hook in spec.hooks):
        return
    if not os.path.isdir(jail.root):
        origin = next((each for each in reversed(spec.origins) if each.key == jail.way), None)
        origin = origin or Origin("command line", 0, jail.way, jail.root)
        reason = f"directory {jail.root} does not exist"
        raise ConfigError([Problem(origin, reason, advice="create it first")])
    if any(keep.target == "/etc" or keep.target in _ACCOUNTS for keep in jail.keeps):
        return  # a bind mount will replace the user database
    passwd.use_files(passwd.read_files(jail.root))
    try:
        resolve(spec)
        resolve_master(spec)
    finally:
        passwd.use_files(None)


def _require_ids(identity: Identity, count: int, origin: Origin, daemon: str) -> None:
    """Raise PlanError unless all user and group IDs of a daemon are less than `count`."""
    highest = max(identity.uid, identity.gid, *identity.groups)
    if highest >= count:
        reason = f"user or group ID {highest} is out of range: the jail maps only {count} IDs"
        advice = f"use a COUNT greater than {highest} in namespace-user = BASE:COUNT"
        raise PlanError(Problem(origin, reason, daemon, advice))


class JailFacts:
    """Implements the SystemFacts queries against a jail's root directory."""

    def __init__(self, environ: Mapping[str, str], jail: Jail) -> None:
        """Take the search PATH from the environment that daemons and hooks will receive."""
        assert jail.root is not None
        self._path = environ.get("PATH", DEFAULT_PATH)
        self._jail, self._root = jail, jail.root
        self._master = read_own_identity()

    def find_outside(self, path: str) -> str:
        """Translate a jail path to a host path. A missing path maps to a missing path."""
        path = os.path.normpath(os.path.join("/", path))
        kept = [keep for keep in self._jail.keeps if f"{path}/".startswith(f"{keep.target}/")]
        if kept:
            keep = max(kept, key=lambda each: len(each.target))
            return keep.source + path[len(keep.target) :]
        root_fd = os.open(self._root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            flags = os.O_PATH | os.O_CLOEXEC
            fd = native.openat2(root_fd, path.lstrip("/") or ".", flags, resolve=_IN_ROOT)
        except OSError:
            return f"{self._root}{path}/."  # a dangling symlink also counts as missing
        finally:
            os.close(root_fd)
        try:
            return os.readlink(f"/proc/self/fd/{fd}")
        finally:
            os.close(fd)

    def resolve_identity(
        self,
        user: str | None,
        group: str | None,
        origin: Origin,
        daemon: str = "",
        add_groups: Sequence[str] = (),
    ) -> Identity | None:
        """Resolve user and group names with the jail's user database, or raise PlanError."""
        if any(self._jail_shows(path) for path in ("/etc/passwd", "/etc/group")):
            return None
        passwd.use_files(passwd.read_files(self._root))
        try:
            found = resolve_identity(user, group, origin, daemon, add_groups)
        finally:
            passwd.use_files(None)
        if found is not None and self._jail.users is not None:
            _require_ids(found, self._jail.users[1], origin, daemon)
        return found

    def _jail_shows(self, path: str) -> bool:
        return any(f"{path}/".startswith(f"{keep.target}/") for keep in self._jail.keeps)

    def is_directory(self, path: str) -> bool:
        """Return whether the path is a directory in the jail."""
        return os.path.isdir(self.find_outside(path))

    def judge_timezone(self, _name: str) -> str:
        """Skip the check: the master looks up time zones after entering the jail."""
        return ""

    def is_there(self, path: str) -> bool:
        """Return whether the path exists in the jail."""
        return os.path.exists(self.find_outside(path))

    def find_program(self, program: str, directory: str, path: str = "") -> str:
        """Return the path of a program in the jail, or "" if it is not found."""
        if "/" in program:
            full = os.path.join(directory, program)
            return full if os.path.exists(self.find_outside(full)) else ""
        for place in (path or self._path).split(":"):
            full = os.path.join(directory, place, program)
            if os.path.isfile(self.find_outside(full)):
                return full
        return ""

    def judge_credential(self, path: str, identity: Identity | None) -> str:
        """Skip the check: the configuration parser already rejects credentials in a jail."""
        return ""

    def read_envfile(self, path: str, identity: Identity | None) -> EnvFile:
        """Parse an `envfile` in the jail; return its variables and its problems."""
        optional = "-" * path.startswith("-")
        outside = self.find_outside(path.removeprefix("-"))
        return facts.Facts({}).read_envfile(optional + outside, identity)

    def name_further_groups(self, number: str) -> str:
        """Return "": supplementary groups are not checked in a jail."""
        del number
        return ""

    def judge_program(self, path: str, identity: Identity | None, *, by_shell: bool) -> str:
        """Return an error message if the file's type or mode prevents execution, else ""."""
        del by_shell
        status = os.stat(self.find_outside(path))
        if stat.S_ISDIR(status.st_mode):
            return "is a directory"
        if not stat.S_ISREG(status.st_mode):
            return "not a regular file"
        who = identity or self._master
        return "" if facts.may_execute(status, who) else "not executable"

    def is_program(self, path: str) -> bool:
        """Return whether the jail path is an executable ELF file or #! script."""
        return facts.Facts({}).is_program(self.find_outside(path))

    def judge_pidfile(self, path: str) -> str:
        """Return why an existing pidfile would be rejected, or "" if it is valid or absent."""
        return facts.Facts({}).judge_pidfile(self.find_outside(path))

    def judge_writing(self, path: str, identity: Identity | None) -> str:
        """Return "": write permissions are not checked in a jail."""
        del path, identity
        return ""

    def find_state_directory(self, path: str | None, identity: Identity | None) -> str:
        """Return the configured state directory, or "/" as a placeholder."""
        del identity
        return path or "/"

    def judge_state_directory(self, path: str, identity: Identity | None) -> str:
        """Return "": the state directory is not checked in a jail."""
        del path, identity
        return ""

    def judge_cgroup(self, path: str) -> str:
        """Skip the check: the master joins its cgroup before entering the jail."""
        del path
        return ""

    def judge_controller(self, controller: str) -> str:
        """Skip the check: cgroups are unavailable in a jail."""
        del controller
        return ""

    def name_writers(self, directory: str, identity: Identity | None) -> str:
        """Return "": directory ownership is not checked in a jail."""
        del directory, identity
        return ""


def find_network_problems(
    spec: MasterSpec,
    exists: Callable[[str], bool],
    has_link: Callable[[str], bool],
    can_import: Callable[[str], bool],
) -> list[Problem]:
    """Check that the host has the interfaces, namespace and modules for a jail's network.

    Args:
        exists: Returns whether a path exists.
        has_link: Returns whether a network interface exists on the host.
        can_import: Returns whether a Python module is installed.
    """
    from lowsuper.config.network import LINK_OPTION, find_link_problems

    assert spec.jail is not None
    is_final = not split_jailed(spec)[0].hooks
    found = find_link_problems(spec.origins, has_link, is_final=is_final)
    places = {origin.key: origin for origin in spec.origins}
    if spec.jail.links and not can_import("pyroute2"):
        reason = "pyroute2 is required to create network interfaces, but is not installed"
        found.append(Problem(places[LINK_OPTION], reason, "", "pip install pyroute2"))
    path = spec.jail.netns
    if path is not None and not exists(path):
        reason = f"network namespace {path} does not exist"
        advice = f"create it with: ip netns add {path.rpartition('/')[2]}" if is_final else ""
        found.append(Problem(places["namespace-net"], reason, "", advice, is_error=is_final))
    return found


def split_jailed(spec: MasterSpec) -> tuple[MasterSpec, MasterSpec]:
    """Split a configuration into the parts that apply outside and inside its jail."""
    inner = build_inner(spec)
    hooks = tuple(hook for hook in spec.hooks if hook not in inner.hooks)
    return spec.replace(daemons=(), hooks=hooks, chdir=None, user=None, group=None), inner


def find_jail_problems(
    spec: MasterSpec, exists: Callable[[str], bool], mounts: Sequence[str] = ()
) -> list[Problem]:
    """Return problems with a jail's root directory, bind mounts and smart daemons.

    Args:
        exists: Returns whether a path exists.
        mounts: The host's mount points.
    """
    jail = spec.jail
    assert jail is not None
    outer, _ = split_jailed(spec)
    is_final = not outer.hooks  # a hook may create missing paths
    advice = "create it first" if is_final else "ignore this if a hook creates it"
    places = {origin.key: origin for origin in spec.origins}
    found = []
    if jail.root is not None and not exists(f"{jail.root}/."):
        reason = f"directory {jail.root} does not exist"
        found.append(Problem(places[jail.way], reason, "", advice, is_error=is_final))
    for keep in jail.keeps:
        if not keep.optional and not exists(keep.source):
            origin = next(
                (each for each in spec.origins if keep.source in each.value.split(":")),
                places["namespace-keep-mount"],
            )
            reason = f"{keep.source} does not exist"
            found.append(Problem(origin, reason, "", advice, is_error=is_final))
    if jail.way == NAMESPACE and not (jail.overlay or jail.hides_mounts):
        found += _find_seen_mounts(jail, places[jail.way], mounts)
    for daemon in spec.daemons:
        if daemon.pidfile is not None and "pid" in jail.namespaces:
            origin = daemon.origin.replace(key="pidfile", value=daemon.pidfile)
            reason = "a smart daemon cannot outlive the master in a jail with a pid namespace"
            found.append(Problem(origin, reason, daemon.name, is_error=False))
    return found


def _find_seen_mounts(jail: Jail, origin: Origin, mounts: Sequence[str]) -> list[Problem]:
    """Warn about mounts below the jail's root that the configuration does not mention."""
    assert jail.root is not None
    root = os.path.realpath(jail.root)
    named = (f"{root}/proc", *(keep.source for keep in jail.keeps))
    seen = [
        path
        for path in mounts
        if path.startswith(f"{root}/")
        and not any(f"{path}/".startswith(f"{each}/") for each in named)
    ]
    if not seen:
        return []
    reason = f"unlike in uWSGI, these mounts are visible in the jail: {', '.join(seen)}"
    advice = "set namespace-hide-mounts = true to hide them"
    return [Problem(origin, reason, "", advice, is_error=False)]
