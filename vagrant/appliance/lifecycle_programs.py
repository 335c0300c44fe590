"""Add the programs of lifecycle commands, such as `pre_start`, to an image.

Images have been built without these programs, and their commands may rely on a program from
another place. So an addition never hides a program, and a problem is only a warning.
"""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Container, Iterator, Sequence
from types import SimpleNamespace

from image import BuildError, MissingError, is_below, report
from import_checks import check_modules, check_script
from requirements import locate
from shell_programs import find_optional_programs, find_pipe_readers, find_programs
lazy from image import Archive
lazy from programs import Programs
lazy from runtime import Runtime
lazy from target import Target

from lowsuper.config.advice.diagnostics import format_problem
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem

type Needs = SimpleNamespace  # one object of the output of requirements.py
type Command = SimpleNamespace  # an item of its `lifecycle` or `lookups`, with `mount_points`

ERRORS = (BuildError, MissingError, OSError)


class LifecyclePrograms:
    """Completes an image that already has the programs of all other commands."""

    def __init__(
        self, archive: Archive, programs: Programs, runtime: Runtime, target: Target
    ) -> None:
        """Add to `archive`, taking programs from `target`."""
        self._archive = archive
        self._programs = programs
        self._runtime = runtime
        self._target = target
        self._roots: Sequence[str] = ()  # of jails, whose programs serve no other command
        self._reserved: dict[str, str] = {}  # a name that must not be added, and the reason
        self._reported: set[tuple[ConfigOrigin, str]] = set()
        self._has_library = False

    def add(self, masters: Sequence[tuple[Needs, Sequence[str]]]) -> None:
        """Add what the commands need, and warn about what is still missing.

        Args:
            masters: the requirements and the mount points of each master.
        """

        def collect(key: str) -> list[Command]:
            return [
                SimpleNamespace(**fields, mount_points=[*mount_points, *fields["bind_mounts"]])
                for needs, mount_points in masters
                for fields in getattr(needs, key)
            ]

        self._roots = [root for needs, _ in masters for root in needs.roots]
        for command in (*collect("lookups"), *collect("lifecycle")):
            self._reserve_names(command)
        for command in collect("lifecycle"):
            self._reserve_optional_programs(command)
            self._reserve_readers(command)
        self._reserve_incomplete_commands(collect("lifecycle"))
        for command in collect("lifecycle"):
            for problem in self._complete(command):
                self._warn(command, problem)

    def has_reported(self, origin: ConfigOrigin) -> bool:
        """Return whether a line has had a warning, which `lowsuper check` need not repeat."""
        return any(each == origin for each, _ in self._reported)

    def _warn(self, command: Command, text: str) -> None:
        origin = ConfigOrigin(*command.origin)
        if (origin, text) not in self._reported:  # replicas share their lines
            self._reported.add((origin, text))
            report(format_problem(ConfigProblem(origin, text, command.daemon, is_error=False)))

    def _reserve_names(self, command: Command) -> None:
        """Note the names that a command may find outside the image. No command gets these."""
        owner = command.daemon or "the master"
        for name in command.names:
            paths = (os.path.join(directory, name) for directory in command.search_path)
            if mounted := [path for path in paths if self._is_mounted(command, path)]:
                self._reserved[name] = f"it could hide {mounted[0]} from {owner}"
            elif not command.is_path_known:
                self._reserved[name] = f"it could hide a program in the unknown PATH of {owner}"

    def _reserve_optional_programs(self, command: Command) -> None:
        """Note the programs that would change a command's branch, whichever command adds them."""
        reason = f"a command of {command.daemon or 'the master'} may do without it"
        for word in find_optional_programs(command.shell_text):
            if not self._programs.is_applet(word):
                self._reserved[os.path.basename(word)] = reason

    def _reserve_readers(self, command: Command) -> None:
        """Note the programs that could overwrite good data if their input is empty.

        No text tells whether a writer has all that it runs, as in `nice dump | store`.
        """
        reason = "it reads a pipe; first add what writes to it, even behind a wrapper or script"
        for word in find_pipe_readers(command.shell_text):
            if self._is_addable(command, word):
                self._reserved[os.path.basename(word)] = reason

    def _reserve_incomplete_commands(self, commands: Sequence[Command]) -> None:
        """Give a command all of its programs or none, because b can do harm in `a | b` alone."""
        groups = [
            {
                os.path.basename(word)
                for word in find_programs(command.shell_text)
                if self._is_addable(command, word)
            }
            for command in commands
        ]
        pending = sorted(self._reserved)
        while pending:
            missing = pending.pop()
            others = {name for group in groups if missing in group for name in group}
            for name in sorted(others - self._reserved.keys()):
                self._reserved[name] = f"a command would run it without {missing}"
                pending.append(name)

    def _is_addable(self, command: Command, word: str) -> bool:
        """Return whether a word of a shell command is a program that only the target has."""
        # The word may be built into the shell, which also finds BusyBox's applets without PATH.
        word = locate(word, command.directory)
        search_path = ":".join(command.search_path)
        if self._programs.is_applet(word) or self._programs.find(word, search_path):
            return False
        return self._target.find_program(word) is not None

    def _is_mounted(self, command: Command, path: str) -> bool:
        return self._archive.leads_to_mount(path, command.mount_points)

    def _complete(self, command: Command) -> Iterator[str]:
        """Add the programs of a command; yield its problems."""
        scripts = [script for each in command.python for script in each["scripts"]]
        called = {locate(word, command.directory) for word in find_programs(command.shell_text)}
        for word in dict.fromkeys(filter(None, (command.program, *command.words))):
            try:
                path = self._add_program(command, word, called)
            except ERRORS as error:
                yield self._add_advice(str(error), command, word)
                continue
            if path and self._archive.resolve(path) in self._programs.python_scripts:
                scripts.append(path)
        try:
            if (command.python or scripts) and not self._has_library:
                with self._programs.atomically():
                    self._runtime.add_standard_library()
                self._has_library = True
            for each in command.python:
                yield from check_modules(self._archive, each, command.mount_points)
            for script in filter(self._archive.find, scripts):
                check_script(self._archive, script)
        except ERRORS as error:
            yield str(error)

    def _add_program(self, command: Command, word: str, called: Container[str]) -> str | None:
        """Return the path of a word's program in the image, adding it if that is safe.

        `called` has the programs of a shell command.

        Raises:
            BuildError: the program is or may be missing. The image is unchanged.
        """
        is_certain = word == command.program
        if "/" in word and self._is_mounted(command, word):
            if is_certain and self._programs.find(word) and is_below(word, command.mount_points):
                raise BuildError(f"a mount hides the program {word}; use --add with another target")
            return None
        search_path = ":".join(command.search_path)
        if path := self._programs.find(word, search_path):
            with self._programs.atomically():
                self._programs.add_dependencies(path)
            return path
        if not is_certain and word not in called:
            return None  # an argument, which may be a program's name by coincidence
        if not is_certain and not self._is_addable(command, word):
            return None
        with self._programs.atomically():
            before = set(self._archive.entries)
            if not self._programs.add_program(word, search_path):
                raise BuildError(f"program {word} not found in the image")
            self._refuse_to_hide(before)
            path = self._programs.find(word, search_path)
            if path is None and is_certain:
                raise BuildError(f"program {word} not found in PATH")
        return path

    def _refuse_to_hide(self, before: set[str]) -> None:
        """Raise BuildError if a program or interpreter that is not in `before` has a rival."""
        for new in filter(self._is_program, sorted(self._archive.entries.keys() - before)):
            name = os.path.basename(new)
            reason = self._reserved.get(name)
            for old in sorted(each for each in before if os.path.basename(each) == name):
                # Another link to the same file, as for an applet, changes nothing.
                if self._is_program(old) and self._archive.find(old) is not self._archive.find(new):
                    reason = f"it could hide /{old}"
            if reason:
                raise BuildError(f"program {name} not added, because {reason}")

    def _is_program(self, name: str) -> bool:
        if ".so" in os.path.basename(name) or is_below(f"/{name}", self._roots):
            return False
        entry = self._archive.find(name)
        # A link without a target may lead to a file system that is mounted at boot.
        return entry is None or (stat.S_ISREG(entry.mode) and bool(entry.mode & 0o111))

    def _add_advice(self, problem: str, command: Command, word: str) -> str:
        """Append the option that puts a program where its command looks for it."""
        if "--add" in problem:
            return problem
        try:
            source, usual = self._target.find_program(word) or ("FILE", f"/usr/bin/{word}")
        except ERRORS:
            source, usual = "FILE", f"/usr/bin/{word}"
        paths = [os.path.normpath(os.path.join(each, word)) for each in command.search_path]
        paths = [each for each in paths if not self._is_mounted(command, each)]
        name = usual if usual in paths or not paths else paths[0]
        package = "--package NAME, or " if self._target.is_foreign and source == "FILE" else ""
        return f"{problem}; use {package}--add {shlex.quote(f'{source}:{name}')}"
