"""Convert the saved specification of a daemon with an image from version 3 of the state.

An unchanged file must give an equal specification after a live upgrade, or `apply` would restart
the daemon. The result is therefore what `image.resolve` derives today.
"""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.config.daemon.images import stops_group_by_default
from lowsuper.config.daemon.keys import find_key
from lowsuper.config.read.keyval import parse_items
from lowsuper.core.spec.command import parse_command
from lowsuper.image.cache import ImageError
from lowsuper.image.settings import read_settings

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    Fields = dict[str, Any]


def upgrade_daemon(daemon: Fields, master: Fields) -> None:
    """Convert a daemon's plain specification in place; `master` is that of its master."""
    keys = _list_keys(daemon["origin"])
    if "stop_group" not in keys:
        text = None if "expand_command" in daemon else keys.get("command")
        daemon["stop_group"] = text is not None and stops_group_by_default(parse_command(text))
        if daemon["stop_group"]:
            del daemon["stop_group"]  # a saved record omits the defaults
    default_home, *env = daemon["image_env"]
    homes = [default_home, *(each for each in env if each["name"] == "HOME")]
    daemon["image_env"] = [*env, homes[-1]]
    uid, gid, *groups = daemon["image_ids"]
    is_configured = "user" in keys or ("user" in master and "group" not in keys)
    if not is_configured and _names_group(daemon["root"]):
        groups = []
    daemon["image_ids"] = [uid, gid, *(groups or [gid])]


def _list_keys(origin: Fields) -> dict[str, str]:
    """Return the values that a section or an `attach-daemon2` line sets, by field name."""
    if "settings" in origin:
        pairs = [(each["key"], each["value"]) for each in origin["settings"]]
    else:
        pairs = [(each.key, each.value or "") for each in parse_items(origin["value"])]
    return {key.field: value for name, value in pairs if (key := find_key(name))}


def _names_group(root: str) -> bool:
    """Return whether an image's User has a group, which replaces the supplementary groups."""
    with suppress(ImageError, OSError):
        return bool(read_settings(os.path.dirname(root)).user.partition(":")[2])
    return False
