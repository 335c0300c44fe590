"""List the paths of a configuration, with the uses that the tables declare for them."""

from __future__ import annotations

from collections.abc import Iterator

from lowsuper.config.daemon.images import split_file_reference
from lowsuper.config.daemon.keys import KEYS
from lowsuper.config.instance.options import OPTIONS, SPEC
from lowsuper.core.base.record import Record
from lowsuper.core.spec.hook import MakeDirectories, Mount, Unmount, mount_source_use
from lowsuper.core.spec.model import DaemonSpec, is_rotated, master_log_use, whole_file_origin
from lowsuper.core.spec.paths import jail_root_use, keep_mount_use, source_use
from lowsuper.core.spec.values import (
    ConfigOrigin,
    Credential,
    Endpoint,
    ListenSocket,
    OutputTarget,
    ProbeSpec,
)
lazy from lowsuper.core.spec.hook import Hook
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.spec.paths import Declaration, PathUse

ETCD_FILES = ("legion-etcd-ca", "legion-etcd-cert", "legion-etcd-key")
_BEFORE_CHDIR = ("chdir", "logto", "daemonize")
_AFTER_DROP = ("logto2", "pidfile2")
_OUTSIDE_JAIL = ("logto", "daemonize", "pidfile", "safe-pidfile", "master-fifo", "touch-reload")
_PATH_KEYS = tuple(each for each in KEYS if each.path)
_INSIDE_ROOT = ("chdir", "ready", "health")


class ConfiguredPath(Record):
    """A path that lowsuper opens, creates, removes, enters or mounts."""

    origin: ConfigOrigin
    path: str
    use: PathUse
    daemon: str = ""
    root: str | None = None  # the root directory of a daemon or jail, if the path is inside it
    is_after_drop: bool = False  # the master uses this path of its own after switching user

    @property
    def is_below_chdir(self) -> bool:
        """Whether the path is relative to the `chdir` option, unlike that option and `logto`."""
        is_exempt = not self.daemon and self.origin.key in _BEFORE_CHDIR
        return self.root is None and not self.path.startswith("/") and not is_exempt


def list_master_paths(spec: MasterSpec) -> Iterator[ConfiguredPath]:
    """Yield the paths of the master's options and hooks."""
    for option in OPTIONS:
        use = _as_use(option.path)
        if use is not None and option.target == SPEC:
            if use == "master-log":
                use = "rotated-log" if is_rotated(spec) else master_log_use(spec)
            for path in _find_paths(getattr(spec, option.field, None)):
                yield ConfiguredPath(
                    find_origin(spec, option.names, path),
                    path,
                    use,
                    is_after_drop=option.field in _AFTER_DROP,
                )
    for hook in spec.hooks:
        is_after_drop = hook.phase.startswith("as-user") or hook.phase == "touch"
        for each in list_hook_paths(hook):
            yield each.replace(is_after_drop=is_after_drop)
    for legion in spec.legions:
        etcd = legion.etcd
        files = () if etcd is None else (etcd.ca, etcd.certificate, etcd.key)
        for key, file in zip(ETCD_FILES, files, strict=False):
            if file is not None:
                yield ConfiguredPath(find_origin(spec, (key,), file), file, "read")


def is_outside_jail(path: ConfiguredPath) -> bool:
    """Return whether the master uses a path of its own on the host, even if it has a jail."""
    return path.origin.key.startswith(_OUTSIDE_JAIL)


def list_watched_paths(spec: MasterSpec | DaemonSpec) -> Iterator[ConfiguredPath]:
    """Yield the files and patterns whose changes the master or a daemon reacts to."""
    if isinstance(spec, DaemonSpec):
        for key, values in (("touch", spec.touch), ("watch", spec.watch)):
            for path in _find_paths(values):
                yield ConfiguredPath(spec.origin.of_key(key, path), path, "stat", spec.name)
        return
    for option in OPTIONS:
        if option.path == "watch" and option.target == SPEC:
            for path in _find_paths(getattr(spec, option.field, None)):
                yield ConfiguredPath(find_origin(spec, option.names, path), path, "stat")


def list_private_paths(spec: MasterSpec) -> Iterator[ConfiguredPath]:
    """Yield the directories that `linux.paths.safepath` protects instead of the path policy."""
    for option in OPTIONS:
        if option.path == "private" and (path := getattr(spec, option.field)):
            directory = path.rpartition("/")[0] if option.field == "control_socket" else path
            if directory:
                yield ConfiguredPath(find_origin(spec, option.names, path), directory, "stat")


def list_jail_paths(spec: MasterSpec) -> Iterator[ConfiguredPath]:
    """Yield the paths from which a jail is built."""
    jail = spec.jail
    if jail is None:
        return
    paths: list[tuple[str, str | None, PathUse]] = [
        (jail.way, None if jail.image else jail.root, jail_root_use(jail)),
        ("namespace-image", split_file_reference(jail.image or "")[1], "read"),
        ("namespace-net", jail.netns, "own"),
        ("setns", jail.joins, "write"),
        *(("namespace-keep-mount", each.source, keep_mount_use(each)) for each in jail.keeps),
    ]
    for key, path, use in paths:
        if path:
            yield ConfiguredPath(find_origin(spec, (key,), path), path, use)
    if jail.image is not None:
        return  # an image's own links are trusted
    targets = [("namespace-keep-mount", each.target) for each in jail.keeps]
    for key, target in (*targets, *(("namespace-tmpfs", each) for each in jail.tmpfs)):
        yield ConfiguredPath(find_origin(spec, (key,), target), target, "replace", root=jail.root)


def list_daemon_paths(daemon: DaemonSpec, *, is_root: bool) -> Iterator[ConfiguredPath]:
    """Yield the paths of a daemon's keys. `is_root` says whether the daemon has root's access."""

    def create(key: str, path: str, use: PathUse, root: str | None = None) -> ConfiguredPath:
        return ConfiguredPath(daemon.origin.of_key(key, path), path, use, daemon.name, root)

    # A start uses the directory of a release, not its link.
    daemon = daemon.replace(release=daemon.chdir, chdir=None) if daemon.release else daemon
    for key in (each for each in _PATH_KEYS if getattr(daemon, each.field)):
        name = key.names[0]
        use = _as_use(key.path)
        if use is None or name == "seccomp" or (name == "root" and daemon.image):
            continue  # a seccomp file has been read with the configuration
        value = getattr(daemon, key.field)
        if isinstance(value, OutputTarget):
            use = _log_use(daemon, value)
        elif name == "pidfile" and not daemon.daemonize:
            use = "inspect"  # the daemon writes it, and a stale one may be left in place
        if name == "image":
            value = split_file_reference(value or "")[1]
        optional = "-" if key.value_type.startswith("[-]") else ""
        root = daemon.root if name in _INSIDE_ROOT else None
        for path in _find_paths(value):
            yield create(name, path.removeprefix(optional), use, root)
    for bind in daemon.mounts:
        yield create("mounts", bind.source, source_use(is_writable=is_root and not bind.read_only))
        if daemon.image is None:  # an image's own links are trusted
            yield create("mounts", bind.target, "replace", daemon.root)


def _log_use(daemon: DaemonSpec, target: OutputTarget) -> PathUse:
    if target.is_syslog:
        return "write"  # a socket, to which the checks of a log file do not apply
    return "rotated-log" if is_rotated(daemon) else "log"


def list_relative_paths(spec: MasterSpec) -> Iterator[ConfiguredPath]:
    """Yield the paths that start at the master's working directory."""
    yield from (each for each in list_master_paths(spec) if each.is_below_chdir)
    for daemon in spec.daemons:
        yield from (each for each in list_daemon_paths(daemon, is_root=True) if each.is_below_chdir)


def chdir_use(spec: MasterSpec) -> PathUse:
    """Return the use of the master's working directory, which is part of every relative path."""
    return "replace" if any(x.use != "enter" for x in list_relative_paths(spec)) else "enter"


def with_chdir_use(spec: MasterSpec, path: ConfiguredPath) -> ConfiguredPath:
    """Return a path of the master, with the use of `chdir_use` if it is a working directory."""
    return path.replace(use=chdir_use(spec)) if path.use == "enter" else path


def find_origin(spec: MasterSpec, keys: tuple[str, ...], path: str) -> ConfigOrigin:
    """Return the line on which one of the options `keys` names a path."""
    origins = [each for each in spec.origins if each.key in keys]
    fallback = origins[-1] if origins else whole_file_origin(spec, keys[0], path)
    exact = [each for each in origins if path in each.value.split(":")]
    return next((each for each in reversed(exact or origins) if path in each.value), fallback)


def list_hook_paths(hook: Hook) -> Iterator[ConfiguredPath]:
    """Yield the paths of a hook's action."""
    action = hook.action
    if isinstance(action, Mount):
        if use := mount_source_use(action):
            yield ConfiguredPath(hook.origin, action.source, use)
        yield ConfiguredPath(hook.origin, action.target, "replace")
    elif isinstance(action, MakeDirectories) and not action.user:
        yield ConfiguredPath(hook.origin, action.path, "create")
    elif use := _as_use(getattr(action, "path_use", "")):
        path = action.target if isinstance(action, Unmount) else getattr(action, "path", "")
        yield ConfiguredPath(hook.origin, path, use)


def _as_use(declaration: Declaration) -> PathUse | None:
    match declaration:
        case "" | "mount" | "hook" | "private" | "watch" | "trusted":
            return None
        case _:
            return declaration


def _find_paths(value: object) -> Iterator[str]:
    """Yield the paths in the value of a setting."""
    match value:
        case str() if value:
            yield value
        case (
            OutputTarget(kind="file" | "syslog" | "journal", path=path) | Credential(path=path)
        ) if path:
            yield path
        case ListenSocket(endpoint=endpoint):
            yield from _find_paths(endpoint)
        case Endpoint(kind="unix", host=path) | ProbeSpec(kind="unix", target=path):
            if not path.startswith("@"):
                yield path
        case tuple() if not isinstance(value, Record):
            for each in value:
                yield from _find_paths(each)
