"""Warn about the programs that a finished image cannot run. Nothing here changes the image."""

from __future__ import annotations

import os
import re
import shlex
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import SimpleNamespace
lazy from pathlib import Path

from image import BuildError, report
from shell_programs import find_programs, find_tested_words
lazy from image import Archive
lazy from target import Target

from lowsuper.core.spec.command import parse_command

type Needs = SimpleNamespace  # one object of the output of requirements.py
type Command = SimpleNamespace  # an item of its `lifecycle` or `lookups`, with `mount_points`

_LITERAL = re.compile(r"(?!\d+$)[A-Za-z0-9./][\w./+@-]*")
"""Matches a word that is no file descriptor, and in which the shell expands nothing."""
_NOT_COMMANDS = re.compile(r"\$?\(\(.*?\)\)|\\[;&|()]|'[;&|()]+'|\"[;&|()]+\"")
"""Matches arithmetic and quoted operators, after which `find_programs` would see a command."""

_PERL_MODULE = re.compile(rb"(?m)^use\s+([A-Za-z]\w*(?:::\w+)*)[\s;(]")
_POSTGRESQL_WRAPPER = "pg_wrapper"


def check_shell_programs(
    archive: Archive, target: Target, masters: Iterable[tuple[Needs, Sequence[str]]]
) -> None:
    """Warn about each program of a shell command that neither the image nor the target has.

    Args:
        archive: the image.
        target: the source of its programs.
        masters: the requirements and the mount points of each master.
    """
    warnings: dict[tuple[str, str], str] = {}  # one for each program, however many replicas run it
    remedy = "use --package NAME or" if target.is_foreign else "install it, or use"
    for needs, mount_points in masters:
        for fields in (*needs.lookups, *needs.lifecycle):
            mounted = [*mount_points, *fields["bind_mounts"]]
            command = SimpleNamespace(**fields, mount_points=mounted)
            for word in _list_required(command.shell_text):
                # A program that is certain to run has had its own error or warning.
                if word == command.program or _may_exist(archive, target, command, word):
                    continue
                path = os.path.join(command.directory if "/" in word else "/usr/bin", word)
                advice = f"{remedy} --add FILE:{os.path.normpath(path)}"
                owner = f"{command.daemon}: " if command.daemon else ""
                text = f"{needs.file}: warning: {owner}program {word} not found; {advice}"
                warnings.setdefault((needs.file, word), text)
    for text in warnings.values():
        report(text)


def _list_required(text: str) -> Iterator[str]:
    """Yield the programs that a shell command calls without testing for them."""
    text = _NOT_COMMANDS.sub("_", text)
    called = find_programs(text)
    tested = find_tested_words(text)
    tested_names = {word.rpartition("bin/")[2] for word in tested}
    for word in sorted(filter(_LITERAL.fullmatch, called)):
        name = re.escape(word)
        is_substituted = word not in text
        is_builtin = parse_command(word).shell  # or a keyword
        is_function = re.search(rf"(?<![\w-]){name}\s*\(\s*\)|\bfunction\s+{name}", text)
        is_pattern = re.search(rf"(\bin\s|;;)[^;)]*(?<![\w-]){name}['\"]?\s*(\|[^;()]*)?\)", text)
        is_tested = word in tested or os.path.basename(word) in tested_names
        is_elsewhere = "cd" in called and "/" in word and not os.path.isabs(word)
        is_program = not (is_substituted or is_builtin or is_function or is_pattern)
        if is_program and not (is_tested or is_elsewhere):
            yield word


def _may_exist(archive: Archive, target: Target, command: Command, word: str) -> bool:
    """Return whether the image, the target or a file system of the device may have a program."""
    directories = [command.directory] if "/" in word else command.search_path
    paths = [os.path.join(directory, word) for directory in directories]
    if any(archive.leads_to_mount(path, command.mount_points) for path in paths):
        return True
    if "/" not in word:
        paths.append(f"/bin/{word}")  # BusyBox's shell finds its applets without PATH
        if re.search(r"\bPATH=", command.shell_text):
            return True
        if not command.is_path_known:  # an environment file can name any directory
            paths += (name for name in archive.entries if os.path.basename(name) == word)
    try:
        entries = filter(None, map(archive.find, paths))
        is_in_image = any(stat.S_ISREG(entry.mode) for entry in entries)
        # If the target has it, the builder has added it or has said why not.
        return is_in_image or target.find_program(paths[0] if "/" in word else word) is not None
    except BuildError:  # a loop of links
        return False


def check_perl_scripts(archive: Archive, target: Target, sources: Mapping[str, Path]) -> None:
    """Warn about Perl programs that lack a module. `sources` has the host's file for each."""
    for name, source in sources.items():
        entry = archive.entries[name]
        if not re.match(rb"#!.*\bperl", entry.data):
            continue
        modules = (each.decode() for each in _PERL_MODULE.findall(entry.data))
        missing = [each for each in modules if not _has_perl_module(archive, each)]
        if missing and source.name == _POSTGRESQL_WRAPPER:
            advice = _advise_on_postgresql(target, name)
            report(f"appliance: warning: /{name} is only Debian's Perl wrapper; {advice}")
        elif missing:
            advice = "use --add for the directories that perl -V lists as @INC"
            report(f"appliance: warning: /{name}: Perl module {missing[0]} not found; {advice}")


def _has_perl_module(archive: Archive, module: str) -> bool:
    if re.fullmatch(r"v\d+", module):  # a version of Perl
        return True
    suffix = f"/{module.replace('::', '/')}.pm"
    return any(name.endswith(suffix) for name in archive.entries)


def _advise_on_postgresql(target: Target, name: str) -> str:
    """Say how to add the program that the wrapper would run."""
    pattern = f"usr/lib/postgresql/*/bin/{os.path.basename(name)}"
    if programs := sorted(target.root.glob(pattern)):
        return f"use --add {shlex.quote(f'{programs[-1]}:/{name}')}"
    install = "use --package" if target.is_foreign else "install"
    return f"{install} postgresql-client, and use --add {target.root / pattern}:/{name}"
