"""Convert the volumes, secrets and configs of a Compose service to `mounts`."""

from __future__ import annotations

import os
import re
import zlib

from lowsuper.config.daemon.keys import sanitize_name
from lowsuper.convert import harm
from lowsuper.convert.compose.project import as_list, as_mapping
from lowsuper.convert.compose.values import as_text, format_value, is_false, locate
from lowsuper.convert.harm import UNSUPPORTED
from lowsuper.convert.model import RELATIVE_MARK, has_variable, starts_with_variable
from lowsuper.convert.quoting import mkdirs_hook
from lowsuper.core.base.record import Record
from lowsuper.core.spec.protection import is_below
lazy from lowsuper.convert.compose.values import ServiceValues
lazy from lowsuper.convert.compose.yaml_loader import Value

_HARMLESS_MODES = {"ro", "rw", "cached", "delegated", "consistent", "nocopy", "z", "Z", ""}
_CONVERTED_OPTIONS = {"bind": {"create_host_path"}, "volume": {"nocopy"}}
_NOT_MOUNTED = "not mounted without an image; use mounts = SOURCE:TARGET"


class Mount(Record):
    """An entry of `volumes` or `tmpfs`, with its variables resolved."""

    entry: Value  # as in the file
    source: str  # a path if `is_bind`; otherwise the name of a volume, or "" for an anonymous one
    target: str
    is_read_only: bool = False
    is_bind: bool = False
    is_tmpfs: bool = False


def find_host_path(values: ServiceValues, volumes: Value, path: str) -> str:
    """Return the host path that is mounted at a container path, or ""."""
    mounts = {}
    for entry in as_list(volumes):
        source, target, _, is_bind = _parse_volume(values, entry)
        mounts[target.rstrip("/") + "/"] = source if is_bind else ""
    target = max((each for each in mounts if f"{path}/".startswith(each)), key=len, default="")
    source = mounts.get(target, "")
    return source and (os.path.join(source, path[len(target) :]).rstrip("/") or "/")


def may_lack(values: ServiceValues, volumes: Value, path: str) -> bool:
    """Return whether a container's directory is inside a mount that is not known to have it."""
    quiet = values.copy_without_reports()
    path = path.rstrip("/")
    targets = [mount.target for mount in parse_mounts(quiet, volumes)]
    if path in targets or not is_below(path, targets):
        return False
    return not os.path.isdir(find_host_path(quiet, volumes, path))


def parse_mounts(values: ServiceValues, volumes: Value) -> list[Mount]:
    """Return the entries of `volumes`, parents first. The last one for a target wins."""
    by_target = {}
    for entry in as_list(volumes):
        source, target, is_read_only, is_bind = _parse_volume(values, entry)
        target = target.rstrip("/") or "/"
        is_tmpfs = isinstance(entry, dict) and entry.get("type") == "tmpfs"
        by_target[target] = Mount(entry, source, target, is_read_only, is_bind, is_tmpfs)
    return [by_target[target] for target in sorted(by_target)]


def convert_volumes(values: ServiceValues, volumes: Value) -> None:
    """Convert `volumes` to `mounts`. A volume becomes a directory in the project directory."""
    for mount in parse_mounts(values, volumes):
        locate_mount(values, mount)
        convert_mount(values, mount)


def locate_mount(values: ServiceValues, mount: Mount) -> None:
    """Make the line of a mount the current location."""
    entry = mount.entry
    locate(values.daemon.config, next(iter(entry), None) if isinstance(entry, dict) else entry)


def check_type(values: ServiceValues, mount: Mount) -> bool:
    """Return whether a mount is a whole volume or a bind mount, and report any other."""
    entry = mount.entry
    if not isinstance(entry, dict):
        return True
    if entry.get("type") not in ("bind", "volume"):
        reason = "only whole volumes and bind mounts are converted"
    elif "subpath" in as_mapping(entry.get("volume")):
        reason = harm.PART_NOT_MOUNTED
    else:
        return True
    values.report("volumes", _describe_volume(entry), reason)
    return False


def convert_mount(values: ServiceValues, mount: Mount) -> None:
    """Convert one entry of `volumes`."""
    if not check_type(values, mount):
        return
    source = mount.source
    is_device = source in values.volumes.devices
    # The option copy would also create a missing directory, such as that of an absent disk.
    # As in Docker, a new volume starts with the image's files, unless it has `nocopy`.
    is_copied = (not mount.is_bind or (is_device and _is_empty(source))) and not has_nocopy(mount)
    if mount.is_bind:
        values.volumes.bound.add(source)
        # Compose does not create the directory of a volume that `driver_opts` binds.
        may_create = _creates_source(values, mount) and not is_device
        _provide_source(values, source, mount.target, may_create=may_create)
    else:
        source = _place_volume(values, mount, is_copied=is_copied)
    add_mount(values, source, mount, is_copied=is_copied)


def add_mount(values: ServiceValues, source: str, mount: Mount, *, is_copied: bool) -> None:
    """Mount a directory of the host at the target of a mount."""
    options = []
    if mount.is_read_only:
        options.append("ro")
    if is_copied:
        options.append("copy")
    _add_line(values, source, mount.target, ",".join(options))


def report_volumes(values: ServiceValues, volumes: Value) -> None:
    """Name the `volumes` of a service that runs on the host."""
    for entry in as_list(volumes):
        values.report("volumes", _describe_volume(entry), _explain_missing_mount(values, entry))


def _explain_missing_mount(values: ServiceValues, entry: Value) -> str:
    """Return what a program on the host loses without a mount."""
    # The mount is not converted, so its parts need no reports of their own.
    source, target, is_read_only, is_bind = _parse_volume(values.copy_without_reports(), entry)
    if not source:
        return _NOT_MOUNTED
    if not is_bind:
        return _NOT_MOUNTED if is_read_only else harm.VOLUME_NOT_MOUNTED
    source = os.path.normpath(source)
    is_working_directory = is_below(os.path.normpath(values.daemon.get("chdir")), [source])
    if is_read_only:
        return harm.DIRECTORY_STAYS_WRITABLE if is_working_directory else _NOT_MOUNTED
    is_in_place = is_working_directory or source == os.path.normpath(target)
    is_file = os.path.exists(source) and not os.path.isdir(source)
    return _NOT_MOUNTED if is_in_place or is_file else harm.VOLUME_NOT_MOUNTED


def convert_files(values: ServiceValues, key: str, entries: Value, definitions: Value) -> None:
    """Convert `secrets` or `configs` to `mounts`. Like Compose, keep each file's owner and mode."""
    directory = "/run/secrets" if key == "secrets" else "/"
    by_target = {}  # the last entry wins
    for entry in as_list(entries):
        locate(values.daemon.config, entry)
        options = dict(values.items(entry)) if isinstance(entry, dict) else {"source": entry}
        name = values.resolve(key, options.get("source"))
        target = values.resolve(key, options.get("target")) or name
        by_target[os.path.join(directory, target)] = name, options.get("source")
    for target, (name, source) in by_target.items():
        locate(values.daemon.config, source)
        if file := as_mapping(as_mapping(definitions).get(name)).get("file"):
            _add_line(values, values.path(key, file), target, "ro")
        else:
            reason = "only files are converted; write one and add it to mounts"
            values.daemon.comment_separately(key, name, reason)


def report_secrets(values: ServiceValues, entries: Value) -> None:
    """Name the `secrets` of a service that runs on the host."""
    for entry in as_list(entries):
        name = format_value(entry.get("source") if isinstance(entry, dict) else entry)
        reason = "use credential = NAME:FILE, or convert with --images"
        values.daemon.comment_separately("secrets", name, reason)


def _add_line(values: ServiceValues, source: str, target: str, options: str) -> None:
    mount = re.sub(r"""([\\;"'])""", r"\\\1", f"{source}:{target}")
    if values.volumes.is_for_one_run and (RELATIVE_MARK in source or starts_with_variable(source)):
        mount = f'"{mount}"'  # the path of another checkout may have a semicolon or an apostrophe
    values.daemon.set("mounts", f"{mount}:{options}" if options else mount)


def _provide_source(values: ServiceValues, source: str, target: str, *, may_create: bool) -> None:
    """Create the missing source of a bind mount as Compose does, if it can be a directory."""
    is_missing = not has_variable(source) and not os.path.exists(source)
    if source.startswith("/dev/") or any(
        x.endswith((".sock", ".socket")) for x in (source, target)
    ):
        if is_missing or source.endswith("/docker.sock"):
            values.report("volumes", source, "lowsuper does not provide this socket or device")
    elif is_missing and may_create:
        values.daemon.config.set("hook-as-root", mkdirs_hook(source))


def name_volume(values: ServiceValues, mount: Mount) -> str:
    """Return the name of a volume's directory, which no other volume has."""
    name = mount.source or values.daemon.name + mount.target
    name = name if has_variable(name) else sanitize_name(name)
    owner = mount.source or f"{values.daemon.name}:{mount.target}"
    if values.volumes.owners.setdefault(name, owner) != owner:
        name += f"-{zlib.crc32(os.fsencode(owner)):08x}"
    return name


def report_shared(values: ServiceValues, mount: Mount) -> None:
    """Report an anonymous volume of a service with replicas."""
    if not mount.source and values.daemon.get("groups"):
        values.report("volumes", mount.target, "all replicas share this anonymous volume")


def _place_volume(values: ServiceValues, mount: Mount, *, is_copied: bool) -> str:
    """Return the directory of a volume in the project."""
    config = values.daemon.config
    parent = config.mark_relative(f"{config.directory}/.volumes")
    name = name_volume(values, mount)
    path = os.path.join(parent, name)
    values.volumes.directories.add(path)
    if mount.source and not os.path.exists(path):
        values.report("volumes", name, harm.VOLUME_NOT_COPIED)
    report_shared(values, mount)
    if not is_copied:
        config.set("hook-as-root", mkdirs_hook(parent, "700"))
        config.set("hook-as-root", mkdirs_hook(path))
    return path


def _is_empty(directory: str) -> bool:
    try:
        return not has_variable(directory) and not os.listdir(directory)
    except OSError:
        return False


def has_nocopy(mount: Mount) -> bool:
    """Return whether a volume starts without the files of the image."""
    entry = mount.entry
    if isinstance(entry, dict):
        value = as_mapping(entry.get("volume")).get("nocopy")
        return format_value(value).lower() in ("true", "yes", "on")
    return "nocopy" in as_text(entry).rpartition(":")[2].split(",")


def _creates_source(values: ServiceValues, mount: Mount) -> bool:
    """Return whether Compose creates a missing source. In the long syntax, that needs `bind`."""
    if not isinstance(mount.entry, dict):
        return True
    options = mount.entry.get("bind")
    if not isinstance(options, dict):
        return False
    choice = values.resolve("volumes", options.get("create_host_path"))
    return not (is_false(choice) or has_variable(choice))


def _describe_volume(entry: Value) -> str:
    """Return an entry of `volumes` in the short syntax."""
    if not isinstance(entry, dict):
        return format_value(entry)
    parts = (format_value(entry.get(key)) for key in ("source", "target"))
    return ":".join(filter(None, parts))


def _parse_volume(values: ServiceValues, entry: Value) -> tuple[str, str, bool, bool]:
    """Return the source and target of a volume, and whether it is read-only and a bind mount."""
    source, target, is_read_only, is_bind = _parse_entry(values, entry)
    if not is_bind and source in values.volumes.binds:
        device, is_device_read_only = values.volumes.binds[source]
        values.volumes.devices.add(path := values.path("device", device))
        return path, target, is_read_only or is_device_read_only, True
    return source, target, is_read_only, is_bind


def _parse_entry(values: ServiceValues, entry: Value) -> tuple[str, str, bool, bool]:
    if isinstance(entry, dict):
        known = ("type", "source", "target", "read_only", "consistency")
        for key, options in values.items(entry):
            if key in _CONVERTED_OPTIONS and set(as_mapping(options)) <= _CONVERTED_OPTIONS[key]:
                continue
            # For one run, a tmpfs gets a note about its options.
            if key not in known and not (key == "tmpfs" and values.volumes.is_for_one_run):
                values.daemon.comment_on(f"volumes.{key}", _describe_volume(entry), UNSUPPORTED)
        is_bind = entry.get("type") == "bind"
        source = (values.path if is_bind else values.resolve)("source", entry.get("source"))
        is_read_only = values.flag("read_only", entry.get("read_only"))
        return source, values.resolve("target", entry.get("target")), is_read_only, is_bind
    locate(values.daemon.config, entry)
    source, colon, rest = values.resolve("volumes", entry).partition(":")
    if not colon:
        return "", source, False, False
    target, _, options = rest.partition(":")
    modes = set(options.split(","))
    if modes - _HARMLESS_MODES:
        values.report("volumes", entry, "only the modes ro and rw are converted")
    is_bind = source.startswith((".", "/", "~")) or starts_with_variable(source)
    path = values.path("volumes", entry, source) if is_bind else source
    if starts_with_variable(source) and path != source:  # the variable is not an absolute path
        reason = "converted to a bind mount; if the variable names a volume, write that name"
        values.report("volumes", entry, reason)
    return path, target, "ro" in modes or has_variable(options), is_bind
