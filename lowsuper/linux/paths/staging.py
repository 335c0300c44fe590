"""Staged links, with which `--release` tries a directory before it switches the link.

The client creates `.current.TOKEN~` beside `current`, and sends only the token. So a client can
make the master read a directory only if it could switch the real link, and the path policy judges
the same owner and the same directory as it would after the switch.

The *mark* of an unfinished deployment is a staged link to the previous release. Its token stems
from the new link, so it applies from the instant of the switch, and until any other switch.
"""

# A mark has the owner of the previous link, and is synced before the switch. On success,
# `master.release_ledger` removes it if it may, and closes it in INSTANCE.releases.

from __future__ import annotations

import os
from binascii import crc32
from collections.abc import Iterator
from contextlib import suppress
from stat import S_ISLNK, S_ISVTX

lazy from lowsuper.linux.paths import pathpolicy

MAX_ALIASES = 8
MARK_PREFIX = "before-"

_selected = {"token": ""}

interrupted: dict[str, bool] = {}
"""The tokens of the marks that a master has found at its start, and whether it follows each."""


def name_staged(name: str, token: str) -> str:
    """Return the name of the link that stands in for the link `name`."""
    return f".{name}.{token}~"  # `watch` skips such a name, so a preview restarts nothing


def select(token: str) -> None:
    """Let `redirect` use the links with this token. Only for a worker that exits afterwards."""
    _selected["token"] = token


def is_selected() -> bool:
    """Return whether this process reads through a staged link."""
    return bool(_selected["token"])


def derive_token(link: str, dir_fd: int | None = None) -> str:
    """Return the token of a link's mark, or "" for no link. It outlasts a rename and a reboot."""
    try:
        target = os.fsencode(os.readlink(link, dir_fd=dir_fd))
        created = os.lstat(link, dir_fd=dir_fd).st_mtime_ns
    except OSError:
        return ""
    return f"{MARK_PREFIX}{created:x}-{crc32(target):08x}"


def find_mark(link: str) -> str:
    """Return the token of the mark beside a link, or "" if it has none that could replace it."""
    token = derive_token(link)
    return token if token and _could_replace(_locate(link, token), link) else ""


def list_marks_on(path: str, aliases_left: int = MAX_ALIASES) -> Iterator[str]:
    """Yield the tokens of the marks that `redirect` could follow on an absolute path."""
    entry = "/"
    for name in path.split("/"):
        parent = entry
        entry = os.path.join(parent, name)
        if token := find_mark(entry):
            yield token
        elif aliases_left and (target := _read_own_link(entry)):
            yield from list_marks_on(os.path.join(parent, target), aliases_left - 1)


def _locate(link: str, token: str) -> str:
    parent, name = os.path.split(link)
    return os.path.join(parent, name_staged(name, token))


def redirect(path: str, directory: str = "/") -> str:
    """Return a path that passes through a staged link in place of the real one, if there is one.

    A relative path starts at `directory`.
    """
    if not (_selected["token"] or interrupted) or "\0" in path:
        return path
    return _find_staged_path(os.path.join(directory, path), MAX_ALIASES) or path


def _find_staged_path(path: str, aliases_left: int) -> str | None:
    names = path.split("/")
    parent = "/"
    for position, name in enumerate(names):
        rest = names[position + 1 :]
        entry = os.path.join(parent, name)
        if staged := _find_stand_in(entry):
            return os.path.join(staged, *rest)
        target = _read_own_link(entry) if aliases_left else None
        if target is not None:  # as in /etc/shop.ini -> /srv/shop/current/shop.ini
            found = _find_staged_path(os.path.join(parent, target, *rest), aliases_left - 1)
            if found is not None:
                return found
        parent = entry
    return None


def _find_stand_in(entry: str) -> str:
    """Return the selected link beside an entry, or else a usable mark that is followed, or ""."""
    staged = _locate(entry, _selected["token"])
    if _selected["token"] and _could_replace(staged, entry):
        return staged
    token = find_mark(entry) if interrupted else ""
    mark = _locate(entry, token)
    return mark if interrupted.get(token) and _leads_to_release(mark) else ""


def _leads_to_release(mark: str) -> bool:
    try:
        os.close(pathpolicy.open_path(mark, "modify", os.O_PATH | os.O_DIRECTORY))
    except OSError:  # it has been pruned, or the mark's owner must not choose it
        return False
    return True


def _could_replace(staged: str, entry: str) -> bool:
    """Return whether `staged` is a link that its owner could rename to `entry`; see rename(2)."""
    try:
        link = os.lstat(staged)
        directory = os.stat(os.path.dirname(staged))
    except OSError:
        return False
    if not S_ISLNK(link.st_mode):
        return False
    try:
        replaced = os.lstat(entry)
    except FileNotFoundError:
        return True
    if not S_ISLNK(replaced.st_mode):
        return False
    is_sticky = bool(directory.st_mode & S_ISVTX)
    return not is_sticky or link.st_uid in (0, directory.st_uid, replaced.st_uid)


def _read_own_link(path: str) -> str | None:
    """Return the target of a link of root's or ours. The path policy must see all others."""
    with suppress(OSError):
        if os.lstat(path).st_uid in (0, os.geteuid()):
            return os.readlink(path)
    return None
