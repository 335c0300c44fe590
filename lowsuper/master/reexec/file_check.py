"""Finds out whether a master that was upgraded live could start again with its files.

A re-exec restores the settings that the previous release has read, so it restarts nothing even if
this release refuses the files. The operator must learn that before the next boot.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from errno import ENOENT
from stat import S_ISDIR, S_ISREG
lazy from typing import Any

from lowsuper.config.read.expand import OPERAND_ADVICE
from lowsuper.core.base.errors import WARNING, ConfigError, LowsuperError, SpawnPlanError
from lowsuper.core.base.units import SECOND
from lowsuper.core.report.evidence import Fault
from lowsuper.core.spec.values import COMMAND_LINE
from lowsuper.linux import passwd
from lowsuper.linux.local_files import LocalFiles
from lowsuper.master.config_loader import find_checksum, read_owners
lazy from lowsuper.check.inputs import list_paths
lazy from lowsuper.config.advice import diagnostics
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.master.context import MasterContext

type FindProblems = Callable[[], Sequence[ConfigProblem]]

MAX_LINES = 50  # of errors, in the log and in each `hello`
MAX_LOCATIONS = 3  # in the text of the problem
RETRY_INTERVAL = (
    10 * SECOND
)  # an error can also be corrected elsewhere, such as by installing a program


class FileCheck:
    """The result of reading the files again after a re-exec.

    The first request starts the check, and that is normally the `reexec` request itself.
    """

    def __init__(self, context: MasterContext) -> None:
        self._context = context
        self._fingerprint: list[int] | None = None  # of the inputs that were checked
        self._checked_at = 0
        self._blamed: list[str] = []  # the files with errors, which a specification may not list
        self.lines: list[str] = []
        """The errors and changed values, or the reason why the files could not be checked."""
        self.fault: Fault | None = None
        """The locations of the errors."""

    def is_due(self) -> bool:
        """Return whether the files have not been checked yet, or may have been corrected since."""
        if self._fingerprint is None:
            return True
        if self.fault is None:
            return False
        if self._context.loop.now() - self._checked_at >= RETRY_INTERVAL:
            return True
        present = _take_fingerprint(_list_inputs(self._context.spec))
        return present + _take_fingerprint(self._blamed) != self._fingerprint

    def record(self, result: Mapping[str, Any]) -> None:
        """Take the result of `check_files`, which is empty if the worker has not finished."""
        lines = result.get("lines", [_describe_unchecked("they cannot be read in time")])
        if lines != self.lines:
            for line in lines:
                self._context.log.put(line, WARNING)
        self.lines = lines
        self._checked_at = self._context.loop.now()
        self._fingerprint = result.get("fingerprint", [])
        self._blamed = result.get("blamed", [])
        if locations := result.get("locations"):
            since = self._context.loop.now() if self.fault is None else self.fault.since
            self.fault = Fault(since, ", ".join(locations))
        else:
            self.fault = None


def check_files(
    spec: MasterSpec, find_problems: FindProblems, *, has_dropped: bool
) -> dict[str, Any]:
    """Return the argument of `FileCheck.record`. This blocks, so it is for a worker."""
    result: dict[str, Any] = {"fingerprint": _take_fingerprint(_list_inputs(spec)), "lines": []}
    if any(map(_is_stream, spec.files)):
        return result
    try:
        problems = find_problems()
    except (ConfigError, SpawnPlanError) as error:
        if has_dropped and isinstance(error, ConfigError) and error.was_denied:
            return result | {"lines": [_describe_unchecked("the master's user cannot read them")]}
        problems = error.problems
    except (LowsuperError, OSError) as error:
        return result | {"lines": [_describe_unchecked(str(error))]}
    errors = [each for each in problems if each.is_error]
    has_removed_file = not all(map(os.path.exists, spec.files))
    if has_removed_file and any(map(_names_removed_argument, errors)):
        return result  # a script has generated the file, and gives the next start another
    locations = dict.fromkeys(diagnostics.format_location(each.origin) for each in errors)
    # The next start accepts these lines, but with other values than 1.8.0 has read.
    shown = errors + [each for each in problems if each.advice == OPERAND_ADVICE]
    result["lines"] = [diagnostics.format_problem(each) for each in shown[:MAX_LINES]]
    result["locations"] = list(locations)[:MAX_LOCATIONS]
    blamed = {each.origin.file for each in errors[:MAX_LINES]}
    result["blamed"] = list(blamed.union(map(os.path.dirname, blamed)))  # for a file beside them
    result["fingerprint"] += _take_fingerprint(result["blamed"])
    return result


def _list_inputs(spec: MasterSpec) -> set[str]:
    return {*spec.files, *spec.absent, *spec.dotenv_files, *list_paths(spec, ())}


def _take_fingerprint(paths: Iterable[str]) -> list[int]:
    """Return numbers that change with the users, or the text, owner or mode of a local input."""
    local = []
    numbers = [number for each in passwd.sign_files() for number in each]
    with closing(LocalFiles()) as files:  # the master must not wait for a file server
        for path in sorted(paths):
            with suppress(OSError):
                status = files.stat(path)
                local.append(path)
                if status is not None and S_ISDIR(status.st_mode):
                    numbers.append(status.st_mtime_ns)
    numbers += map(find_checksum, local)
    for owner_and_mode in read_owners(local).values():
        numbers += owner_and_mode
    return numbers


def _is_stream(path: str) -> bool:
    """Return whether a file was a stream, so that a start gets another."""
    try:
        return not S_ISREG(os.stat(path).st_mode)
    except OSError:
        return False


def _names_removed_argument(error: ConfigProblem) -> bool:
    is_argument = error.origin.file in (COMMAND_LINE, "environment")
    return is_argument and error.reason.startswith(os.strerror(ENOENT))


def _describe_unchecked(reason: str) -> str:
    return (
        f"warning: the configuration files were not checked: {reason}; "
        "run lowsuper check as the user who starts the master"
    )
