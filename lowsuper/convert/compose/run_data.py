"""The mounts of a test suite's services, whose data lasts for one run."""

from __future__ import annotations

import os
import re

from lowsuper.convert.compose import mounts, servers
from lowsuper.convert.compose.mounts import Mount
from lowsuper.convert.compose.project import as_list
from lowsuper.convert.compose.values import locate
from lowsuper.convert.model import variable_marker
from lowsuper.convert.quoting import has_placeholder, mkdirs_hook
from lowsuper.core.spec.protection import is_below
lazy from lowsuper.convert.compose.outline import Outline
lazy from lowsuper.convert.compose.values import ServiceValues
lazy from lowsuper.convert.compose.yaml_loader import Value
lazy from lowsuper.convert.model import ConvertedConfig

_REPLACED = "not mounted, because it is a server's data directory; each run starts without data"
_STAYS = "stays a writable bind mount, so a run can change these files of the host"
_RUN_DIRECTORY_SAMPLE = "/nonexistent/run-dir"
# All projects share the default, /tmp. In the project, files of subordinate users would make
# git clean, rm and a build context fail.
_FALLBACK = "$(HOME:-/tmp)/.cache/lowsuper-test-volumes%(here)"


class RunData:
    """Places volumes, tmpfs mounts and the data of known servers in the run's directory."""

    def __init__(self, config: ConvertedConfig) -> None:
        name = config.deferred.add("%(run-dir)", _RUN_DIRECTORY_SAMPLE)
        self._directory = variable_marker("$", name)
        self._replaced: dict[str, str] = {}  # the directory in the run for one of the host
        self._config = config

    def set_fallback(self) -> None:
        """Choose the directory for a master without a command."""
        # The reader expands what %(here) inserts.
        if has_placeholder(self._config.directory, "$@"):
            return
        name = self._config.deferred.add(_FALLBACK, _RUN_DIRECTORY_SAMPLE)
        self._config.note("Without -- COMMAND, the data stays in this directory.")
        self._config.set("set-placeholder", f"default:run-dir={variable_marker('$', name)}")

    def collect(self, outline: Outline) -> None:
        """Replace the directories of the host in which a server keeps its data.

        This precedes `convert`, because other services that mount them must get the same files.
        """
        for mount in mounts.parse_mounts(outline.values, outline.service.get("volumes")):
            if mount.is_bind and not mount.is_read_only and _holds_data(outline, mount.target):
                place = self._place(outline.values, mount.replace(source=""))
                self._replaced.setdefault(os.path.normpath(mount.source), place)

    def convert(self, outline: Outline, *, is_server: bool) -> None:
        """Convert `volumes` and `tmpfs`."""
        values = outline.values
        declared = mounts.parse_mounts(values, outline.service.get("volumes"))
        tmpfs = [_parse_tmpfs(values, each) for each in as_list(outline.service.get("tmpfs"))]
        by_target = {each.target: each for each in (*declared, *tmpfs)}
        data = _find_data_directory(outline) if is_server else ""
        if data and not self._is_kept(data, by_target):
            by_target.setdefault(data, Mount(None, "", data))
        for target in sorted(by_target):  # parents first
            self._convert_mount(outline, by_target[target])

    def _is_kept(self, directory: str, by_target: dict[str, Mount]) -> bool:
        """Return whether a directory is already in one of the run."""
        parent = max((x for x in by_target if is_below(directory, [x])), key=len, default="")
        return bool(parent) and not self._stays(by_target[parent])

    def _stays(self, mount: Mount) -> bool:
        return mount.is_bind and os.path.normpath(mount.source) not in self._replaced

    def _convert_mount(self, outline: Outline, mount: Mount) -> None:
        values = outline.values
        mounts.locate_mount(values, mount)
        if self._stays(mount):
            mounts.convert_mount(values, mount)
            if not mount.is_read_only:
                values.daemon.announce(_STAYS, f"volumes = {mount.source}")
        elif mount.is_bind:
            values.daemon.announce(_REPLACED, f"volumes = {mount.source}")
            source = self._replaced[os.path.normpath(mount.source)]
            mounts.add_mount(values, source, mount, is_copied=True)
        elif mount.is_tmpfs and is_below(mount.target, ["/dev/shm"]):  # noqa: S108
            values.daemon.note("an image always has this tmpfs", f"tmpfs = {mount.target}")
        elif mount.is_tmpfs or mounts.check_type(values, mount):
            self._add_volume(outline, mount)

    def _add_volume(self, outline: Outline, mount: Mount) -> None:
        values = outline.values
        source = self._place(values, mount)
        is_copied = not mounts.has_nocopy(mount)
        if mount.is_tmpfs:
            text = "becomes a directory of the run, without its options"
            values.daemon.note(text, f"tmpfs = {mount.target}")
            # A tmpfs is empty and open to all. If its owner matters, the image supplies that.
            is_copied = _holds_data(outline, mount.target) or "uid=" in str(mount.entry)
        if not is_copied:
            mode = "1777" if mount.is_tmpfs else "755"
            values.daemon.config.set("hook-as-root", mkdirs_hook(source, mode))
        mounts.report_shared(values, mount)
        mounts.add_mount(values, source, mount, is_copied=is_copied)

    def _place(self, values: ServiceValues, mount: Mount) -> str:
        return f"{self._directory}/{mounts.name_volume(values, mount)}"


def _parse_tmpfs(values: ServiceValues, entry: Value) -> Mount:
    locate(values.daemon.config, entry)
    target, _, options = values.resolve("tmpfs", entry).partition(":")
    is_read_only = "ro" in options.split(",")
    return Mount(entry, "", target.rstrip("/") or "/", is_read_only, is_tmpfs=True)


def _find_server(outline: Outline) -> servers.Server | None:
    return outline.server or servers.find_by_port(outline.declared_ports)


def _find_data_directory(outline: Outline) -> str:
    server = _find_server(outline)
    if not server:
        return ""
    moved = outline.environment.get(server.data_variable, "")
    return moved.rstrip("/") if moved.startswith("/") else server.data


def _holds_data(outline: Outline, target: str) -> bool:
    """Return whether a mount point is the data directory of a known server."""
    server = _find_server(outline)
    if not server or not server.data:
        return False
    is_usual = re.fullmatch(f"{server.data}({server.data_parts})?", target)
    return bool(is_usual) or target == _find_data_directory(outline)
