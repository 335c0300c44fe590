"""Empties the `RuntimeDirectory` of a service at each stop, where systemd removes it.

The directory itself stays, because only a hook of the master can create it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator

from lowsuper.convert.quoting import join, join_templates
from lowsuper.convert.systemd import services
from lowsuper.convert.systemd.unit import find_aliases
from lowsuper.core.spec.protection import is_below
lazy from lowsuper.convert.systemd.unit import Unit

_KEY = "RuntimeDirectory"
_PLAIN_PATH = re.compile(r"/run/[\w@+./-]+", re.ASCII)  # such as /run/app/1; it needs no quotes
_RUN_PATH = re.compile(r"(?:/run|%t)/([\w@+./%-]+)", re.ASCII)  # in "ListenStream=%t/app/socket"
_INSTANCE_SPECIFIER = re.compile("%[iInNf]")
_MASTERS_DIRECTORY = "/run/lowsuper"
_EXPLANATION = (
    "this empties the RuntimeDirectory; only BusyBox's find, as in an appliance, needs the rest "
    "of the line from 2>/dev/null on"
)
_DELETE_ENTRY = (
    'PATH=/usr/bin:/bin; cd "${2%/*}" && [ "$(realpath .)" = "${2%/*}" ] && '
    '[ "$(stat -c %d .)" = "$(stat -c %d "$1")" ] && '
    '{ rm -f "./${2##*/}" 2>/dev/null || rmdir "./${2##*/}"; }'
)
"""Deletes the entry $2 if it is on the device of $1; a slow substitute for the action -delete.

BusyBox may lack that action, and ignores -xdev when it visits a directory's contents first. The
whole path is not passed to rm(1), because a link may have replaced one of its directories.
"""


def apply(unit: Unit) -> None:
    """Add a `post_stop` command for each directory; call this after the sockets are converted."""
    paths = [] if unit.is_user_unit else _parse_directories(unit.words(_KEY))
    if not paths:
        return
    preserve = unit.choice(f"{_KEY}Preserve", "false", ("true", "false", "restart"))
    if preserve == "restart":
        unit.report(f"{_KEY}Preserve", "the files also stay after a stop")
    if preserve != "false":
        return
    others = list(_list_paths_of_others(unit))
    for path in paths:
        unit.assignments(_KEY)
        if obstacle := _find_obstacle(unit, path, others) or _find_danger(unit, path):
            unit.daemon.comment_on(_KEY, path, f"not emptied at a stop, because {obstacle}")
        else:
            unit.daemon.note(_EXPLANATION)
            unit.daemon.set("post_stop", "-" + _build_command(unit, path))


def _parse_directories(words: Iterable[str]) -> list[str]:
    """Return the paths of the entries that are valid. `exec.apply` reports the others."""
    names = (word.partition(":")[0].rstrip("/") for word in words)
    valid = (name for name in names if {"", ".", ".."}.isdisjoint(name.split("/")))
    return [f"/run/{name}" for name in valid]


def _list_paths_of_others(unit: Unit) -> Iterator[str]:
    """Yield the paths below /run in which other units keep their files."""
    aliases = find_aliases(os.path.dirname(unit.path), unit.name)
    own = {*unit.companions, *aliases, os.path.basename(unit.path)}
    for name, settings in services.read_neighbors(unit, (".service", ".socket")):
        if name in own:
            continue
        for each in settings:
            if each.key == _KEY:
                yield from _parse_directories(each.value.split())
            elif each.key == "PIDFile" or each.key.startswith("Listen"):
                yield from (f"/run/{path}" for path in _RUN_PATH.findall(each.value))


def _find_obstacle(unit: Unit, path: str, others: list[str]) -> str:
    """Return why the files in a directory must stay, or ""."""
    daemon = unit.daemon
    words = " ".join(unit.values(_KEY)).split()
    common = (unit.expand(word) for word in words if not _INSTANCE_SPECIFIER.search(word))
    is_for_all_instances = "@" in unit.name and path in _parse_directories(common)
    if is_for_all_instances or any(is_below(x, [path]) for x in (*others, _MASTERS_DIRECTORY)):
        return "other daemons use it too"
    addresses = (each.value.removeprefix("/var") for each in daemon.find("listen"))
    if any(address.startswith(f"{path}/") for address in addresses):
        return "it holds the daemon's listen socket"
    if daemon.get("type") == "oneshot" and unit.flag("RemainAfterExit"):
        return "the daemon stops as soon as its command has completed"
    return ""


def _find_danger(unit: Unit, path: str) -> str:
    """Return why find(1) could delete other files than those of a directory, or ""."""
    if _has_bind_mount(unit, path):
        return "another directory is mounted in it"
    if _is_redirectable(unit, path):
        return "root would follow a link that the unit's user has put in its path"
    if unit.daemon.get("root") or not _PLAIN_PATH.fullmatch(path):
        return "its path cannot be passed to find(1)"
    return ""


def _has_bind_mount(unit: Unit, path: str) -> bool:
    """Return whether the daemon sees other files in a directory. They can be on the same device."""
    for line in unit.daemon.find("mounts"):
        source, target, *_ = line.value.split(":")
        target = target.removeprefix("/var")
        is_moved = source.removeprefix("/var") != target
        if is_moved and (is_below(target, [path]) or is_below(path, [target])):
            return True
    return False


def _is_redirectable(unit: Unit, path: str) -> bool:
    """Return whether `post_stop` runs as root, and another user can replace a path's parent."""
    is_privileged = unit.text("User") not in ("", "root", "0") and not unit.daemon.get("uid")
    grandparent = os.path.dirname(os.path.dirname(path))
    return is_privileged and is_below(grandparent, _parse_directories(unit.words(_KEY)))


def _build_command(unit: Unit, path: str) -> str:
    """Return a command for the daemon's user. Unlike rm -r, it leaves other file systems alone."""
    find = [unit.find_program("find"), path]
    entries = ["-xdev", "-depth", "-mindepth", "1"]
    hooks = unit.daemon.config.find("hook-as-root")
    if any(f"{path}/" in hook.value for hook in hooks):  # nothing would create them again
        entries += ["-not", "-type", "d"]
    # BusyBox refuses the first option, so it never gets to its own -delete.
    fast = [*find, "-ignore_readdir_race", *entries, "-delete"]
    portable = [*find, *entries, "-exec", "/bin/sh", "-c", _DELETE_ENTRY, "sh", path, "{}", ";"]
    script = f"{join(fast)} 2>/dev/null || {join(portable)}"
    if unit.daemon.get("expand_command"):  # no shell reads a template
        return join_templates(["/bin/sh", "-c", script])
    return script
