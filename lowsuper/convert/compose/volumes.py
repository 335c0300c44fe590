"""The volumes of a whole Compose project: their definitions, and their directories.

A volume whose `driver_opts` is a plain bind uses that directory, with `:copy` if it is empty.
"""

from __future__ import annotations

import os
import shlex

from lowsuper.convert import harm
from lowsuper.convert.compose.project import as_mapping
from lowsuper.convert.model import has_variable
from lowsuper.core.spec.protection import is_below
lazy from lowsuper.convert.compose.project import Mapping
lazy from lowsuper.convert.model import ConvertedConfig

_BINDS = {"bind", "rbind"}
_NOT_FILLED = (
    "this directory is mounted; an empty one is filled from the image, as with Compose, only if "
    "it belongs to the master's user and its mounts line has :copy"
)


class ProjectVolumes:
    """What the services of a project need to know about each other's volumes."""

    def __init__(self, config: ConvertedConfig, *, is_for_one_run: bool) -> None:
        self._config = config
        self.is_for_one_run = is_for_one_run
        self.binds: dict[str, tuple[str, bool]] = {}  # volume -> device, and whether read-only
        self.owners: dict[str, str] = {}  # name of a directory in .volumes -> volume
        self.directories: set[str] = set()  # the paths of those directories
        self.bound: set[str] = set()  # the sources of all bind mounts
        self.devices: set[str] = set()  # those among them that `driver_opts` names

    def define(self, name: str, definition: Mapping, *, is_mounted: bool) -> None:
        """Read a volume that has `driver_opts`, and name its device.

        The mount options are never shown, because those of a share can contain a password.
        """
        pairs = as_mapping(definition.get("driver_opts")).items()
        options = {key: value for key, value in pairs if isinstance(value, str)}
        if self.is_for_one_run and options.get("type") == "tmpfs":
            return
        device = options.get("device", "")
        flags = {each.strip() for each in options.get("o", "").split(",")}
        is_local = definition.get("driver") in (None, "local")
        is_bind = is_local and flags & _BINDS and flags <= {*_BINDS, "ro", "rw", "defaults"}
        subject = f"{name} ({device})" if device else name
        if is_bind and device:
            self.binds[name] = device, "ro" in flags
            if self.is_for_one_run:  # each of its mounts gets a note
                return
            if is_mounted:
                self._config.announce(_NOT_FILLED, f"volumes = {subject}")
                return
        if options.get("type") == "tmpfs" or name in self.binds:
            reason = "the options are ignored"
        elif device:
            reason = harm.DEVICE_NOT_MOUNTED
        else:
            reason = harm.VOLUME_OPTIONS_IGNORED
        self._config.comment_on("volumes", subject, reason)

    def announce_removal(self) -> None:
        """Tell a user other than root how to delete the volumes, but no bound directory."""
        if not os.geteuid() or not self.directories:
            return
        bound = [os.path.normpath(each) for each in self.bound]
        paths = [os.path.join(self._config.directory, ".volumes")]
        if any(is_below(each, paths) for each in bound):
            own = sorted(
                os.path.normpath(each) for each in self.directories if not has_variable(each)
            )
            paths = [path for path in own if not any(is_below(x, [path]) for x in bound)]
        if paths:
            self._config.at(1)
            self._config.announce(
                "without root, their files belong to subordinate users, so rm and git clean fail; "
                "to delete the volumes with all their data, run "
                f"unshare --map-auto --map-root-user rm -r {shlex.join(paths)}",
                "volumes",
            )
