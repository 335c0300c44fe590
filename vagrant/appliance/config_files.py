"""Add a configuration and the files that it includes to an image, and warn about .env files."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable
from pathlib import Path

from chroot import InvalidConfigError
from image import report
lazy from image import Archive

from lowsuper.config.read.arguments import parse_command_line
from lowsuper.config.read.files import RequestExecutor, load_config
from lowsuper.config.read.reader import ConfigReader
from lowsuper.config.read.requests import FileContents, ReadFile, RequestFailure
from lowsuper.core.base.errors import ConfigError
lazy from lowsuper.config.read.option import RawConfig

PRIVATE_NAMES = (".env", ".env.local")
"""The files in which a project's directory usually has a developer's own secrets."""


class IncludedFiles:
    """The host's files that one configuration reads."""

    def __init__(self, archive: Archive, source: Path, name: str) -> None:
        """`source` is the configuration on the host, and `name` its path in the image."""
        self._archive = archive
        self._source = source
        self._name = name
        self._targets: dict[Path, list[str]] = {}  # where the image has each of the host's files

    def add(self) -> None:
        """Copy the files that --add has not provided.

        Raises:
            InvalidConfigError: A file cannot be used, so the image would lack it.
        """
        files = [*filter(Path.is_file, _list_files(self._source))]
        env_files, failures = _trace_reads(self._source)
        text = b"".join(map(Path.read_bytes, (self._source, *files)))
        is_named_in_full = os.fsencode(f"{self._directory}/") in text
        for file in dict.fromkeys((*files, *sorted({*env_files, *failures}))):
            targets = self._list_targets(file, is_named_in_full=is_named_in_full)
            addition = f"--add FILE:{shlex.quote(targets[0])}"
            if file in files:
                self._targets[file] = targets
            if any(map(self._archive.find, targets)):
                continue
            if file not in files:
                reason = failures.get(file, "the configuration is invalid on this host")
                problem = f"cannot add {file}: {reason}; correct that, or use {addition}"
                raise InvalidConfigError(f"{self._source}: error: {problem}")
            if file in env_files:
                advice = f"to choose the device's values, use {addition}"
                self._warn(f"the image contains {file}, with any secrets in it; {advice}")
            for target in targets:
                self._copy(file, target)

    def check_locations(self, includes: Iterable[str]) -> None:
        """Raise InvalidConfigError if a file is not where the image looks for it, as with ../.env.

        `includes` has the files that the configuration has read in the image.
        """
        found = set(map(self._archive.resolve, includes))
        for file, targets in self._targets.items():
            expected = self._relocate(file)
            if found.isdisjoint(map(self._archive.resolve, (*targets, expected))):
                problem = f"it includes {file} on this host, but not in the image"
                advice = f"name it with %(here)/, or use --add {shlex.quote(f'{file}:{expected}')}"
                raise InvalidConfigError(f"{self._source}: error: {problem}; {advice}")

    @property
    def _directory(self) -> Path:
        return Path(os.path.abspath(self._source)).parent

    def _relocate(self, file: Path) -> str:
        """Return the path in the image of a file that is named relative to the configuration."""
        relative = os.path.relpath(file, self._directory)
        return os.path.normpath(os.path.join(os.path.dirname(self._name), relative))

    def _list_targets(self, file: Path, *, is_named_in_full: bool) -> list[str]:
        """Return each path at which the image may look for a file."""
        relocated = self._relocate(file)
        if not file.is_relative_to(self._directory):
            return [relocated if self._archive.find(relocated) else str(file)]
        return [relocated, str(file)] if is_named_in_full else [relocated]

    def _copy(self, file: Path, target: str) -> None:
        """Copy a file, and the modes of its directories below that of the configuration."""
        pairs = zip(file.parents, Path(target).parents, strict=False)
        inner = [each for each in pairs if self._directory in each[0].parents]
        for directory, name in reversed(inner):
            self._archive.directory(str(name), read_mode(directory))
        self._archive.copy(file, target)

    def _warn(self, text: str) -> None:
        report(f"{self._source}: warning: {text}")


def read_mode(path: Path) -> int:
    """Return the mode for a copy of a configuration or its directory. Only root may change them."""
    # A copy belongs to root, so a program with `uid` that loads a .env of mode 600 itself fails.
    # For Flask, `env = FLASK_SKIP_DOTENV=1` turns that loading off.
    return path.stat().st_mode & 0o755


def warn_of_private_files(names: Iterable[str]) -> None:
    """Warn about the .env files among the `names` that directories of --add have in the image."""
    for name in names:
        if os.path.basename(name) in PRIVATE_NAMES:
            problem = f"the image contains {name}, with any secrets in it"
            advice = f"to choose the device's values, use a later --add FILE:{shlex.quote(name)}"
            report(f"appliance: warning: {problem}; {advice}")


def _list_files(source: Path) -> list[Path]:
    """Return the files that a configuration includes on the host."""
    try:
        files = load_config([str(source)], {}, runs_commands=False).files
    except ConfigError as error:  # errors count only if they recur in the image
        files = error.spec.files if error.spec else ()
    return [*map(Path, files[1:])]


def _trace_reads(source: Path) -> tuple[set[Path], dict[Path, str]]:
    """Return the .env files that are read, and the reason for each file that cannot be used."""
    executor = RequestExecutor({}, runs_commands=False, reads_streams=False)
    reader = ConfigReader({}).read(parse_command_line([str(source)]).options)
    env_files: set[str] = set()
    failures: dict[Path, str] = {}
    opened: dict[str, str] = {}  # the full path for each requested one
    try:
        request = next(reader)
        while True:
            response = executor.execute(request)
            if isinstance(request, ReadFile) and request.is_trusted:
                if isinstance(response, FileContents):
                    opened[request.path] = response.path
                    if request.as_safe_as:  # `dotenv`
                        env_files.add(response.path)
                elif isinstance(response, RequestFailure) and _is_file_or_link(request.path):
                    failures[Path(os.path.abspath(request.path))] = response.reason
            request = reader.send(response)
    except StopIteration as stop:
        config: RawConfig = stop.value
    for problem in config.problems:
        path = opened.get(problem.origin.file)
        if path and path not in config.files:
            failures[Path(path)] = f"line {problem.origin.line}: {problem.reason}"
    failures.pop(Path(os.path.abspath(source)), None)  # the builder has read it, even from a pipe
    env_files.update(opened[path] for path in config.included.exclusive.values())  # `include-env`
    return {*map(Path, env_files)}, failures


def _is_file_or_link(path: str) -> bool:
    return os.path.lexists(path) and not os.path.isdir(path)  # a virtual environment may be .env
