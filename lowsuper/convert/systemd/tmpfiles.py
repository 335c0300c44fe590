"""Converts the directories that a unit's package declares with tmpfiles.d(5).

They are created by a command whose failure is only logged. A `mkdirs` hook would change an existing
directory, and stop a master without root, although the daemon may not need the directory at all.

This is done for a unit in a system directory, and covers only the directories of its Debian
package, name or PIDFile.
"""

from __future__ import annotations

import glob
import os
import re
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import PurePath

from lowsuper.convert.model import ConvertError, Setting
from lowsuper.convert.quoting import mkdirs_hook
from lowsuper.convert.systemd import packages
from lowsuper.convert.systemd.syntax import split_words, unquote
from lowsuper.convert.systemd.unit import SYSTEM_SPECIFIERS, is_installed
from lowsuper.core.base.record import Record
from lowsuper.core.spec.protection import is_below
from lowsuper.linux.paths.safepath import canonical_path
lazy from lowsuper.convert.model import DaemonSection
lazy from lowsuper.convert.systemd.unit import Unit

SEARCH_PATH = (
    *("/etc/tmpfiles.d", "/run/tmpfiles.d", "/usr/local/lib/tmpfiles.d"),
    *("/usr/lib/tmpfiles.d", "/lib/tmpfiles.d"),
)
"""Highest priority first."""
_DIRECTORY_TYPES = "dDvqQ"
_CREATING_TYPES = _DIRECTORY_TYPES + "fFpLcbC"  # the others only adjust or remove a file
_LOCKS = "/run/lock"
_MAY_BE_STICKY = ("/run", "/tmp", "/var/tmp", "/dev/shm")  # noqa: S108
_ALIASES = {"/var/run": "/run", "/var/lock": _LOCKS}
_PLAIN = re.compile(r"/[\w@+./-]+ [0-7]{3,5}( \w[\w.-]*){2}", re.ASCII)
"""Matches a path, mode, user and group that need no quotes."""
_WRITABLE = re.compile("[2367].?$")  # an octal mode that lets the group or others write
_ROOT = ("root", "0")


class _Line(Record):
    """A line that creates a file."""

    kind: str
    path: str
    mode: str
    user: str
    group: str
    file: str
    number: int


def apply(unit: Unit) -> None:
    """Create the missing directories before the daemon starts; call this after its other keys."""
    lines = list(_read_lines(unit)) if is_installed(unit.path) else []
    if not lines:
        return
    declared = {line.path: line for line in reversed(lines)}  # the first line for a path wins
    hooks = _read_hooks(unit.daemon)
    owned = {path: line for path, line in hooks.items() if line.user}
    own = _select_paths(unit, lines) - {"/run", _LOCKS, *owned}
    pending = [declared[path] for path in sorted(own) if _may_be_missing(declared[path])]
    declared |= owned
    commands = _plan_commands(unit, pending, declared)
    early = [*hooks, _normalize(unit.daemon.get("chdir"))]  # needed before any `pre_start` command
    # A privileged command cannot use an environment file that another user can modify.
    files = (_normalize(each.value.removeprefix("-")) for each in unit.daemon.find("envfile"))
    needs_hook = any(_is_shared(each, declared) for each in files if each.startswith("/"))
    needs_hook |= any(is_below(each, [top.path]) for each in early for top, _ in commands)
    for top, command in reversed(commands):
        _prepend(unit.daemon, command, f"{top.file}:{top.number}", as_hook=needs_hook)


def _plan_commands(
    unit: Unit, pending: list[_Line], declared: Mapping[str, _Line]
) -> list[tuple[_Line, str]]:
    """Return the top and the command of each tree of directories, and note those left out."""
    commands = []
    while pending:
        top = pending[0]
        # Root must not create anything in another user's directory, except before handing it over.
        tree = [each for each in pending if is_below(each.path, [top.path])]
        tree = tree if _is_shared(top.path, declared) else [top]
        pending = [each for each in pending if each not in tree]
        parent = os.path.dirname(top.path)
        is_safe = _is_plain(top) and (_is_sticky(parent) or not _is_shared(parent, declared))
        created = [each for each in tree if is_safe and _is_plain(each)]
        for line in tree:
            is_skipped = os.path.exists(top.path) and not os.path.exists(line.path)
            if is_skipped or line not in created:
                _announce(unit.daemon, line)
        if created:
            commands.append((top, _build_command(unit, created)))
    return commands


def _select_paths(unit: Unit, lines: list[_Line]) -> set[str]:
    """Return the paths that belong to a unit, by their package, their file or their name."""
    stem = re.sub(r"(@.*)?\.service\Z", "", unit.name)
    files = {f"{stem}.conf", *packages.list_tmpfiles(os.path.basename(unit.path))}
    pidfile = _normalize(os.path.join("/run", unit.text("PIDFile")))
    named = (f"/run/{stem}", os.path.dirname(pidfile))
    return {x.path for x in lines if x.path in named or os.path.basename(x.file) in files}


def _read_hooks(daemon: DaemonSection) -> dict[str, _Line]:
    """Return the directories that the unit's own settings create. The user may be empty."""
    lines = {}
    for hook in daemon.config.find("hook-as-root"):
        if hook.value.startswith("mkdirs:"):
            path, mode, user, *_ = *hook.value.removeprefix("mkdirs:").split(), "", ""
            lines[_normalize(path)] = _Line("d", _normalize(path), mode, user, "", "", 0)
    return lines


def _read_lines(unit: Unit) -> Iterator[_Line]:
    """Yield the lines of all readable files, in the order of systemd-tmpfiles(8)."""
    files: dict[str, str] = {}
    for directory in SEARCH_PATH:
        for path in glob.glob(f"{glob.escape(directory)}/*.conf"):
            files.setdefault(os.path.basename(path), path)
    for _, file in sorted(files.items()):
        try:
            text = unit.read(file)
        except ConvertError:
            continue
        for number, line in enumerate(text.split("\n"), 1):
            words = _split(line)
            if len(words) > 1 and words[0].startswith(tuple(_CREATING_TYPES)):
                # These prefixes only affect a file that exists.
                given = [each.lstrip("~:") for each in (*words[2:], "-", "-", "-")]
                pairs = zip(given, ("0755", "root", "root"), strict=False)
                mode, user, group = (default if x in ("", "-") else x for x, default in pairs)
                path = re.sub("%(.)", lambda x: SYSTEM_SPECIFIERS.get(x[1], x[0]), words[1])
                yield _Line(words[0][0], _normalize(path), mode, user, group, file, number)


def _split(line: str) -> list[str]:
    """Return the type, path, mode, user and group. The rest of a line has another syntax."""
    try:
        return [unquote(word) for _, word in zip(range(5), split_words(line), strict=False)]
    except ConvertError:
        return []


def _normalize(path: str) -> str:
    path = os.path.normpath(path)
    for alias, target in _ALIASES.items():
        if is_below(path, [alias]):
            return target + path.removeprefix(alias)
    return path


def _may_be_missing(line: _Line) -> bool:
    """Return whether a line declares a directory that does not exist, or not after a boot."""
    is_directory = line.kind in _DIRECTORY_TYPES and line.path.startswith("/")
    return is_directory and (is_below(line.path, ["/run"]) or not os.path.exists(line.path))


def _is_plain(line: _Line) -> bool:
    return bool(_PLAIN.fullmatch(f"{line.path} {line.mode} {line.user} {line.group}"))


def _is_sticky(path: str) -> bool:
    """Return whether all users can add files to a directory, but not replace those of root."""
    with suppress(OSError):
        if path in _MAY_BE_STICKY and os.stat(path).st_mode & stat.S_ISVTX:
            return True
    return path == _LOCKS


def _is_shared(path: str, declared: Mapping[str, _Line]) -> bool:
    """Return whether a user other than root can modify a path, now or once it has been created."""
    for form in (PurePath(path), PurePath(canonical_path(path))):
        for each in map(str, (form, *form.parents)):
            line = declared.get(each)
            if each == _LOCKS or (line and (line.user not in _ROOT or _WRITABLE.search(line.mode))):
                return True
            with suppress(OSError):
                status = os.stat(each)
                if status.st_uid or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
                    return True
    return False


def _build_command(unit: Unit, tree: list[_Line]) -> str:
    """Return a shell command that creates a directory and those below it, unless it exists.

    These programs follow links, so each directory is handed over only after its mode is set, and
    after those below it. BusyBox may lack install(1).
    """
    top = tree[0].path
    mkdir, chmod, chown, rmdir = map(unit.find_program, ("mkdir", "chmod", "chown", "rmdir"))
    first = ["umask 022"]  # for the parents
    if _is_sticky(parent := os.path.dirname(top)):  # any user may take the name first
        first += [f"{mkdir} -p {parent}", f"{mkdir} {top}"]
    steps = []
    for line in reversed(tree):
        steps += [f"{mkdir} -p {line.path}", f"{chmod} {line.mode} {line.path}"]
        user = "" if line.user in _ROOT else line.user
        group = "" if line.group in _ROOT else f":{line.group}"
        if user or group:
            steps.append(f"{chown} {user}{group} {line.path}")
    # If an owner does not exist yet, the next start must try again.
    paths = " ".join(line.path for line in reversed(tree))
    creation = f"({' && '.join(steps)} || ({rmdir} {paths}; false))"
    return f"test -e {top} || ({' && '.join(first)} && {creation})"


def _prepend(daemon: DaemonSection, command: str, location: str, *, as_hook: bool) -> None:
    """Run a command before all others. `pre_start` is preferable, because `apply` runs it too."""
    if as_hook:
        hook = Setting("hook-as-root", f"safeexec:{command}", location=location)
        daemon.config.lines.insert(0, hook)
    else:
        first = daemon.find("pre_start") or daemon.find("command")
        setting = Setting("pre_start", f'+-/bin/sh -c "{command}"', location=location)
        daemon.lines.insert(daemon.lines.index(first[0]), setting)


def _announce(daemon: DaemonSection, line: _Line) -> None:
    daemon.config.at(line.number, line.file)
    try:
        hook = mkdirs_hook(line.path, line.mode, line.user, line.group)
    except ConvertError:
        hook = "mkdirs:DIRECTORY MODE USER GROUP"
    advice = f"if the daemon needs it, add hook-as-root = {hook} to [lowsuper]"
    daemon.announce(f"this directory is not created; {advice}", "tmpfiles.d")
