"""Validate a jail's configuration from the host, before the jail is created.

Jail paths, including symbolic links, are resolved inside the jail's root directory or in the source
of the bind mount that will cover them.
"""

from __future__ import annotations

import os
import stat
from errno import ENOENT

from lowsuper.check import facts, host_support
from lowsuper.check.jail_root import require_ids
from lowsuper.check.mount_points import find_mount_problems
from lowsuper.config.paths import ConfiguredPath, chdir_use, find_origin, list_jail_paths
from lowsuper.core.base.errors import ConfigError, KernelError, UnsupportedError
from lowsuper.core.spec.jail import CHROOT, NAMESPACE
from lowsuper.core.spec.model import MANUAL, has_private_mounts, is_scheduled
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
from lowsuper.jail.lifecycle import OUTER_PHASES, build_inner_spec
from lowsuper.jail.resolver import forwarded_server
from lowsuper.linux import native, passwd
from lowsuper.linux.safepath import canonical_path
from lowsuper.network.namespace import has_link
from lowsuper.network.pasta_command import check_replacement, find_pasta, list_faults
from lowsuper.process.namespaces import host_path
from lowsuper.process.plan import DEFAULT_PATH, build_environment
from lowsuper.process.user import read_own_identity, resolve_identity

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from lowsuper.check.problems import EnvFile
    from lowsuper.core.spec.jail import JailSpec
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.process.plan import UserIdentity


_IN_ROOT = 0x10 | 0x02  # RESOLVE_IN_ROOT | RESOLVE_NO_MAGICLINKS
_STANDARD_DIRECTORIES = ("/dev", "/dev/pts", "/dev/shm", "/run", "/sys", "/tmp")  # noqa: S108


def validate_replacement(
    before: MasterSpec, after: MasterSpec, temporary: Collection[tuple[int, int]]
) -> None:
    """Verify a new jail's mounts and network before a reload stops the running jail.

    The check is skipped if a hook runs before the jail is entered, because it may provide them.

    Args:
        temporary: Device and inode of the mount points that the running jail has created.

    Raises:
        LowsuperError: The new jail could not be created.
    """
    old, new = before.jail, after.jail
    if old is None or new is None or any(hook.phase in OUTER_PHASES for hook in after.hooks):
        return
    for bind_mount in new.keeps:
        if not bind_mount.optional and not os.path.exists(bind_mount.source):
            raise KernelError("namespace-keep-mount", ENOENT, bind_mount.source, "create it first")
    problems = find_jail_refusals(after)
    if after.chdir is not None and new.root is not None:
        origin = find_origin(after, ("chdir",), after.chdir)
        chdir = ConfiguredPath(origin, after.chdir, chdir_use(after))
        if reason := JailSystemFacts({}, new).find_refusal(chdir, 0, 0)[0]:
            problems.append(ConfigProblem(origin, reason))
    problems += find_mount_problems(after, temporary, with_chdir=not after.hooks)
    if new.needs_network_setup or new.netns is not None:
        problems += find_network_problems(after, os.path.exists, has_link, lambda _: True)
    if errors := [each for each in problems if each.is_error]:
        raise ConfigError(errors)
    if new.published:
        check_replacement(old, new.published)


def validate_daemons(
    before: MasterSpec, after: MasterSpec, sources: Mapping[str, str], stopped: Collection[str]
) -> None:
    """Refuse a new jail in which a daemon of the running jail could not start.

    A missing program is accepted if a hook, `pre_start` or a dependency may create it.

    Args:
        sources: The running jail's host directories; see `jail.root.locate_sources`.
        stopped: The daemons that the new jail will not start.

    Raises:
        ConfigError: A program is missing, or the host does not support a changed key.
    """
    previous = {each.name: each for each in before.daemons if each.name not in stopped}
    has_host_caps = after.jail is None or after.jail.users is None
    may_mount = bool(before.hooks or after.hooks)
    problems: list[ConfigProblem] = []
    for daemon in after.daemons:
        if daemon.name in previous and daemon.start != MANUAL and not is_scheduled(daemon):
            problems += host_support.check_change(
                previous[daemon.name], daemon, may_mount=may_mount, has_host_caps=has_host_caps
            )
        has_dependencies = daemon.requires or daemon.wants or daemon.after
        if after.hooks or daemon.pre_start or has_dependencies or daemon.name not in previous:
            continue
        had_program = _has_program(before, previous[daemon.name], sources)
        if had_program and _has_program(after, daemon, {}) is False:
            reason = f"program {daemon.command.argv[0]} not found in the new jail"
            origin = daemon.origin.replace(key="", value="")
            problems.append(ConfigProblem(origin, reason, daemon.name))
    if problems:
        raise ConfigError(problems)


def _has_program(spec: MasterSpec, daemon: DaemonSpec, sources: Mapping[str, str]) -> bool | None:
    """Return whether a daemon's program exists in a `namespace` jail, or None if it is unknown."""
    jail = spec.jail
    if jail is None or jail.root is None or jail.way != NAMESPACE or daemon.root or daemon.mounts:
        return None
    program = daemon.command.argv[0]
    has_unknown_path = daemon.envfile or daemon.env_default or daemon.env_expand
    if daemon.expand_command or ("/" not in program and has_unknown_path):
        return None
    changes = (*jail.image_env, *spec.env, *daemon.env)
    candidates = build_environment({} if jail.image else os.environ, changes).locate(program)
    directory = os.path.join("/", spec.chdir or "", daemon.chdir or "")
    view = daemon.replace(
        root=sources.get(jail.root, jail.root),
        mounts=tuple(x.replace(source=sources.get(x.source, x.source)) for x in jail.keeps),
    )
    paths = (host_path(view, os.path.join(directory, os.fsdecode(x))) for x in candidates)
    return any(map(os.path.exists, paths))


def find_jail_refusals(spec: MasterSpec) -> list[ConfigProblem]:
    """Return an error for each path that the jail is built from and the path policy refuses."""
    assert spec.jail is not None
    problems = []
    for each in list_jail_paths(spec):
        system = facts.HostFacts({}) if each.root is None else JailSystemFacts({}, spec.jail)
        reason, _ = system.find_refusal(each.replace(root=None), 0, 0)
        if reason:
            problems.append(ConfigProblem(each.origin, reason))
    return problems


class JailSystemFacts:
    """Implements the SystemFacts queries against a jail's root directory."""

    def __init__(self, environ: Mapping[str, str], jail: JailSpec) -> None:
        """Take the search PATH from the environment that daemons and hooks will receive."""
        assert jail.root is not None
        self.environ = environ
        self._path = environ.get("PATH", DEFAULT_PATH)
        self._jail, self._root = jail, jail.root
        self._master = read_own_identity()

    def host_path(self, path: str) -> str:
        """Translate a jail path to a host path. A missing path maps to a missing path."""
        path = os.path.normpath(os.path.join("/", path))
        covering = [
            bind_mount
            for bind_mount in self._jail.keeps
            if f"{path}/".startswith(f"{bind_mount.target}/")
        ]
        if covering:
            bind_mount = max(covering, key=lambda each: len(each.target))
            return bind_mount.source + path[len(bind_mount.target) :]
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
        origin: ConfigOrigin,
        daemon: str = "",
        add_groups: Sequence[str] = (),
    ) -> UserIdentity | None:
        """Resolve user and group names with the jail's user database, or raise PlanError."""
        if any(self._is_bind_mounted(path) for path in ("/etc/passwd", "/etc/group")):
            return None
        passwd.use_files(passwd.read_files(self._root))
        try:
            found = resolve_identity(user, group, origin, daemon, add_groups)
        finally:
            passwd.use_files(None)
        if found is not None and self._jail.users is not None:
            require_ids(found, self._jail.users[1], origin, daemon)
        return found

    def _is_bind_mounted(self, path: str) -> bool:
        return any(
            f"{path}/".startswith(f"{bind_mount.target}/") for bind_mount in self._jail.keeps
        )

    def is_directory(self, path: str) -> bool:
        """Return whether the path is a directory in the jail."""
        return self._is_provided(path) or os.path.isdir(self.host_path(path))

    def _is_provided(self, path: str) -> bool:
        """Return whether the jail mounts a new file system at a path."""
        standard = _STANDARD_DIRECTORIES if self._jail.standard_mounts else ()
        return os.path.normpath(path) in (*self._jail.tmpfs, *standard)

    def check_timezone(self, _name: str) -> str:
        """Skip the check: the master looks up time zones after entering the jail."""
        return ""

    def exists(self, path: str) -> bool:
        """Return whether the path exists in the jail."""
        return self._is_provided(path) or os.path.exists(self.host_path(path))

    def find_program(
        self, program: str, directory: str, path: str = "", identity: UserIdentity | None = None
    ) -> str:
        """Return the path of a program in the jail, or "" if it is not found."""
        if "/" in program:
            full = os.path.join(directory, program)
            return full if os.path.exists(self.host_path(full)) else ""
        first = ""
        for prefix in (path or self._path).split(":"):
            full = os.path.join(directory, prefix, program)
            if os.path.isfile(self.host_path(full)):
                if not self.check_program(full, identity, by_shell=True):
                    return full
                first = first or full
        return first

    def check_credential(self, path: str, identity: UserIdentity | None) -> str:
        """Skip the check: the configuration parser already rejects credentials in a jail."""
        return ""

    def read_envfile(self, path: str, identity: UserIdentity | None, syntax: str = "sh") -> EnvFile:
        """Parse an `envfile` in the jail; return its variables and its problems."""
        optional = "-" * path.startswith("-")
        outside = self.host_path(path.removeprefix("-"))
        return facts.HostFacts({}).read_envfile(optional + outside, identity, syntax)

    def supplementary_groups(self, number: str) -> str:
        """Return "": supplementary groups are not checked in a jail."""
        del number
        return ""

    def check_program(self, path: str, identity: UserIdentity | None, *, by_shell: bool) -> str:
        """Return an error message if the file's type or mode prevents execution, else ""."""
        del by_shell
        status = os.stat(self.host_path(path))
        if stat.S_ISDIR(status.st_mode):
            return "is a directory"
        if not stat.S_ISREG(status.st_mode):
            return "not a regular file"
        account = identity or self._master
        return "" if facts.may_execute(status, account) else "not executable"

    def is_program(self, path: str) -> bool:
        """Return whether the jail path is an executable ELF file or #! script."""
        return facts.HostFacts({}).is_program(self.host_path(path))

    def check_pidfile(self, path: str) -> str:
        """Return why an existing pidfile would be rejected, or "" if it is valid or absent."""
        return facts.HostFacts({}).check_pidfile(self.host_path(path))

    def check_writable(self, path: str, identity: UserIdentity | None) -> str:
        """Return "": write permissions are not checked in a jail."""
        del path, identity
        return ""

    def find_state_directory(self, path: str | None, identity: UserIdentity | None) -> str:
        """Return the configured state directory, or "/" as a placeholder."""
        del identity
        return path or "/"

    def check_state_directory(self, path: str, identity: UserIdentity | None) -> str:
        """Return "": the state directory is not checked in a jail."""
        del path, identity
        return ""

    def find_refusal(
        self, configured: ConfiguredPath, uid: int, master_uid: int
    ) -> tuple[str, bool]:
        """Apply the path policy to a path in the jail, within the mount that contains it."""
        root, path = self._root, os.path.join("/", configured.path)
        if configured.root is not None:
            root = self.host_path(configured.root)
        else:
            for bind_mount in self._jail.keeps:
                if configured.path.startswith(f"{bind_mount.target}/"):
                    root, path = bind_mount.source, configured.path[len(bind_mount.target) :]
        outside = configured.replace(root=root, path=path)
        return facts.HostFacts({}).find_refusal(outside, uid, master_uid)

    def check_cgroup(self, path: str) -> str:
        """Skip the check: the master joins its cgroup before entering the jail."""
        del path
        return ""

    def check_controller(self, controller: str) -> str:
        """Return an error message if the host lacks the cgroup controller, else ""."""
        return facts.HostFacts({}).check_controller(controller)

    def describe_untrusted_writers(self, directory: str, identity: UserIdentity | None) -> str:
        """Return "": directory ownership is not checked in a jail."""
        del directory, identity
        return ""


def find_network_problems(
    spec: MasterSpec,
    exists: Callable[[str], bool],
    has_link: Callable[[str], bool],
    can_import: Callable[[str], bool],
) -> list[ConfigProblem]:
    """Check that the host has the interfaces, namespace and modules for a jail's network.

    Args:
        exists: Returns whether a path exists.
        has_link: Returns whether a network interface exists on the host.
        can_import: Returns whether a Python module is installed.
    """
    from lowsuper.config.instance.network import LINK_OPTION, find_link_problems

    assert spec.jail is not None
    missing_is_error = not split_jailed(spec)[0].hooks
    found = find_link_problems(spec.origins, has_link, is_final=missing_is_error)
    origins = {origin.key: origin for origin in spec.origins}
    if spec.jail.links and not can_import("pyroute2"):
        reason = "pyroute2 is required to create network interfaces, but is not installed"
        found.append(ConfigProblem(origins[LINK_OPTION], reason, "", "pip install pyroute2"))
    if spec.jail.published:
        found += _check_pasta(spec, origins["namespace-publish"], exists)
    path = spec.jail.netns
    if path is not None and not exists(path):
        reason = f"network namespace {path} does not exist"
        advice = (
            f"create it with: ip netns add {path.rpartition('/')[2]}" if missing_is_error else ""
        )
        found.append(
            ConfigProblem(origins["namespace-net"], reason, "", advice, is_error=missing_is_error)
        )
    return found


def _check_pasta(
    spec: MasterSpec, origin: ConfigOrigin, exists: Callable[[str], bool]
) -> list[ConfigProblem]:
    assert spec.jail is not None
    try:
        path = find_pasta(spec.jail.published, exists)
        faults = list_faults(path, spec, forwards_dns=bool(forwarded_server()))
    except UnsupportedError as error:
        return [ConfigProblem(origin, str(error))]
    except OSError as error:
        faults = [f"cannot determine the pasta version: {error}"]
    return [ConfigProblem(origin, fault, is_error=False) for fault in faults]


def split_jailed(spec: MasterSpec) -> tuple[MasterSpec, MasterSpec]:
    """Split a configuration into the parts that apply outside and inside its jail."""
    inner = build_inner_spec(spec)
    hooks = tuple(hook for hook in spec.hooks if hook not in inner.hooks)
    return spec.replace(daemons=(), hooks=hooks, chdir=None, user=None, group=None), inner


def find_jail_problems(
    spec: MasterSpec, exists: Callable[[str], bool], mounts: Sequence[str] = ()
) -> list[ConfigProblem]:
    """Return problems with a jail's root directory, bind mounts and smart daemons.

    Args:
        exists: Returns whether a path exists.
        mounts: The host's mount points.
    """
    jail = spec.jail
    assert jail is not None
    outer, _ = split_jailed(spec)
    missing_is_error = not outer.hooks  # a hook may create missing paths
    advice = "create it first" if missing_is_error else "ignore this if a hook creates it"
    origins = {origin.key: origin for origin in spec.origins}
    found = []
    if jail.root is not None and jail.image is None and not exists(f"{jail.root}/."):
        reason = f"directory {jail.root} does not exist"
        found.append(
            ConfigProblem(origins[jail.way], reason, "", advice, is_error=missing_is_error)
        )
    for bind_mount in jail.keeps:
        if not bind_mount.optional and not exists(bind_mount.source):
            origin = next(
                (each for each in spec.origins if bind_mount.source in each.value.split(":")),
                origins["namespace-keep-mount"],
            )
            reason = f"{bind_mount.source} does not exist"
            found.append(ConfigProblem(origin, reason, "", advice, is_error=missing_is_error))
    found += (each.replace(is_error=missing_is_error) for each in find_mount_problems(spec))
    if jail.way == NAMESPACE and not (jail.overlay or jail.hides_mounts or jail.image):
        found += _warn_visible_mounts(jail, origins[jail.way], mounts)
    for daemon in spec.daemons:
        if daemon.pidfile is not None and "pid" in jail.namespaces:
            origin = daemon.origin.of_key("pidfile", daemon.pidfile)
            reason = "a smart daemon cannot outlive the master in a jail with a pid namespace"
            found.append(ConfigProblem(origin, reason, daemon.name, is_error=False))
    return [*found, *_warn_read_only_state(spec, jail), *_warn_chroot_mounts(spec, jail, mounts)]


def _warn_read_only_state(spec: MasterSpec, jail: JailSpec) -> Iterator[ConfigProblem]:
    """Warn if the records of smart daemons would be on the jail's read-only root."""
    if not (jail.read_only and spec.state_dir and any(each.pidfile for each in spec.daemons)):
        return
    writable = [*jail.tmpfs, *(each.target for each in jail.keeps if not each.read_only)]
    writable += _STANDARD_DIRECTORIES if jail.standard_mounts else ()
    if not any(f"{spec.state_dir}/".startswith(f"{each}/") for each in writable):
        origin = find_origin(spec, ("state-dir",), spec.state_dir)
        advice = "add namespace-tmpfs or namespace-keep-mount for it"
        yield ConfigProblem(origin, "read-only in the jail", "", advice, is_error=False)


def _warn_chroot_mounts(
    spec: MasterSpec, jail: JailSpec, mounts: Sequence[str]
) -> Iterator[ConfigProblem]:
    """Warn about daemons with mounts, whose propagation can be set only at a mount point."""
    if jail.way != CHROOT or canonical_path(jail.root or "/") in mounts:
        return
    for daemon in spec.daemons:
        if daemon.mounts or daemon.root or has_private_mounts(daemon):
            reason = "cannot have private mounts, because the chroot directory is not a mount point"
            advice = "bind-mount the directory on itself, or use the namespace option"
            yield ConfigProblem(daemon.origin, reason, daemon.name, advice, is_error=False)


def _warn_visible_mounts(
    jail: JailSpec, origin: ConfigOrigin, mounts: Sequence[str]
) -> list[ConfigProblem]:
    """Warn about mounts below the jail's root that the configuration does not mention."""
    assert jail.root is not None
    root = canonical_path(jail.root)
    expected = (f"{root}/proc", *(bind_mount.source for bind_mount in jail.keeps))
    visible = [
        path
        for path in mounts
        if path.startswith(f"{root}/")
        and not any(f"{path}/".startswith(f"{each}/") for each in expected)
    ]
    if not visible:
        return []
    reason = f"unlike in uWSGI, these mounts are visible in the jail: {', '.join(visible)}"
    advice = "set namespace-hide-mounts = true to hide them"
    return [ConfigProblem(origin, reason, "", advice, is_error=False)]
