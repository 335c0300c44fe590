"""Add a configuration and the files that it includes to an image, and warn about .env files."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path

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
        self._shipped: dict[str, Path] = {}  # the source of each .env file in the image

    def add(self) -> None:
        """Copy the files that --add has not provided. Warn about those that are left out."""
        files = _list_files(self._source)
        env_files, failures = _trace_reads(self._source)
        for file in filter(Path.is_file, files):
            target = self._find_target(file)
            if file in env_files and not self._archive.find(target):
                self._shipped[target] = file
                advice = f"to choose the device's values, use --add FILE:{shlex.quote(target)}"
                self._warn(f"the image contains {file}, with any secrets in it; {advice}")
            self._archive.copy(file, target)
        for file in sorted({*env_files, *failures}):
            target = self._find_target(file)
            if not self._archive.find(target):
                reason = failures.get(file, "the configuration is invalid on this host")
                advice = f"correct that, or use --add FILE:{shlex.quote(target)}"
                self._warn(f"{file} is left out of the image: {reason}; {advice}")

    def check_locations(self, missing: Sequence[str]) -> None:
        """Warn about a .env file that is not where the image looks for it, as with ../.env.

        `missing` has the optional files that the configuration did not find in the image.
        """
        for target, file in self._shipped.items():
            base = os.path.dirname(self._name)
            relative = os.path.relpath(file, self._source.parent.resolve())
            expected = os.path.normpath(os.path.join(base, relative))
            if expected in missing:
                advice = f"use --add {shlex.quote(f'{file}:{expected}')}"
                self._warn(f"the image has {target}, but reads {expected}; {advice}")

    def _find_target(self, file: Path) -> str:
        directory = self._source.absolute().parent
        is_named_in_full = os.fsencode(f"{directory}/") in self._source.read_bytes()
        if file.is_relative_to(directory) and not is_named_in_full:
            return str(Path(self._name).parent / file.relative_to(directory))
        return str(file)

    def _warn(self, text: str) -> None:
        report(f"{self._source}: warning: {text}")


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
