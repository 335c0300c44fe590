"""Check one master's configuration as its next start would read it.

check_masters.py runs this as the master's user, with the fields of `Start` as JSON on the standard
input. It is not the command `check`, whose options, such as --exec, no master must be able to give.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from contextlib import suppress
from dataclasses import dataclass

from lowsuper.check.command import read_and_check
from lowsuper.config.advice.diagnostics import format_problem
from lowsuper.config.load import load
from lowsuper.config.paths import list_master_paths
from lowsuper.config.read.arguments import parse_arguments, parse_environment
from lowsuper.config.read.expand import EXEC_ADVICE
from lowsuper.config.read.files import RequestExecutor
from lowsuper.config.read.ini import FORMATS
from lowsuper.config.read.requests import GetHostInfo, ListGlob, RunCommand
from lowsuper.control.default_file import names_file
from lowsuper.control.discovery import DEFAULT_FILE
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.spec.hook import ChangeDirectory
from lowsuper.core.spec.model import START_DIRECTORY, MasterSpec

EXIT_INCOMPLETE = 3
STREAM = re.compile(r"(--[^=]+=)?(-|/dev/stdin|/(dev|proc/self)/fd/(?![12]$)\d+)")
HOST_PHASES = ("asap", "pre-jail", "post-jail")
TITLE_GAP = (
    "all arguments but the first file, because they are hidden, as by a title; "
    "to show them, remove the title, and run lowsuper apply and lowsuper reexec"
)


@dataclass
class Start:
    """What /proc and the lock file show of a master. Nothing records where it was started."""

    command: list[str]
    environ: dict[str, str]
    current: str  # its present working directory
    file: str  # its first file, as an absolute path, or ""
    user: str
    has_dropped: bool  # root has started it, and its present user may have altered all this


def find_arguments(command: list[str], file: str) -> list[str] | None:
    """Return a master's arguments with its default file, or None if they are hidden."""
    words = command[1:]
    while words and re.fullmatch(r"--|-[bBdEIOPqsSuv]*m?", words[0]):  # the interpreter's flags
        del words[0]
    if not words or not words[0] or words[0].startswith("-"):  # a title is a single word
        return None
    match words[1:]:
        case ["boot", *rest]:
            return rest if rest and not rest[0].startswith("-") else [file, *rest]
        case ["run", *rest]:
            is_default = os.path.basename(file) == DEFAULT_FILE and not names_file(rest)
            return [DEFAULT_FILE, *rest] if is_default else rest
    return words[1:]


def find_obstacle(start: Start, arguments: list[str]) -> str:
    """Return why no part of the configuration can be checked, or ""."""
    if "--" in arguments:
        return "it is a test run"
    if any(map(STREAM.fullmatch, arguments)):
        return "it has read a stream, which is used up"
    if start.file and not os.path.isfile(start.file):
        return f"{start.file} was a stream, or is gone"
    if arguments == [""]:
        return "its arguments are hidden, as by a title, and it has no file"
    return ""


def remove_tail(path: str, relative: str) -> str:
    """Return the directory from which `relative` leads to `path`, or ""."""
    tail = f"/{os.path.normpath(relative)}"
    return (path.removesuffix(tail) or "/") if path.endswith(tail) else ""


def find_directory_by_file(start: Start, arguments: list[str]) -> str:
    """Return the start directory if the first file was given by a relative path, or else ""."""
    with suppress(ConfigError):  # the check reports it
        for option in (*parse_environment(start.environ), *parse_arguments(arguments)):
            if option.name in FORMATS:
                path = option.value.rpartition(":")[0]  # of FILE:SECTION
                return remove_tail(start.file, option.value) or remove_tail(start.file, path)
    return ""


def trace(start: Start, arguments: list[str]) -> tuple[MasterSpec | None, list[object]]:
    """Read the configuration, and return it with the reader's requests for files and facts."""
    executor = RequestExecutor(start.environ, runs_commands=False)
    reader = load(arguments, start.environ)
    requests: list[object] = []
    try:
        request = next(reader)
        while True:
            requests.append(request)
            request = reader.send(executor.execute(request))
    except StopIteration as stop:
        return stop.value, requests
    except ConfigError as error:
        return error.spec, requests


def is_relative(request: object) -> bool:
    """Return whether a request is for a path that starts at the working directory."""
    if isinstance(request, ListGlob):
        return not os.path.isabs(os.path.join(request.directory, request.pattern))
    return not os.path.isabs(getattr(request, "path", "/"))


def has_moved(spec: MasterSpec) -> bool:
    """Return whether a master, or the outer process of a jail, leaves its start directory."""
    moves = [each for each in spec.hooks if isinstance(each.action, ChangeDirectory)]
    if spec.jail is not None and spec.jail.has_separate_root:
        return any(each.phase in HOST_PHASES for each in moves)
    written = [each.value for each in spec.origins if each.key == "chdir"]
    return bool(moves) or (spec.chdir is not None and written[-1:] != [START_DIRECTORY])


def starts_anywhere(spec: MasterSpec, requests: list[object]) -> bool:
    """Return whether the start directory has no effect, given that no file was read from it."""
    if not spec.chdir or (spec.jail is not None and spec.jail.has_separate_root):
        return False
    if GetHostInfo("directory") in requests or GetHostInfo("cwd") in requests:
        return False
    return all(os.path.isabs(each.path) or each.is_below_chdir for each in list_master_paths(spec))


def find_directory(start: Start, arguments: list[str]) -> tuple[str, bool]:
    """Return the directory in which to check, and whether the result there is certain."""
    if directory := find_directory_by_file(start, arguments):
        return directory, True
    with suppress(OSError):
        os.chdir(start.current)
    spec, requests = trace(start, arguments)
    if spec is None:
        return start.environ.get("PWD", start.current), False
    if not any(map(is_relative, requests)):  # otherwise, the master may have read other files
        if not has_moved(spec):
            return start.current, True
        if starts_anywhere(spec, requests):
            return "/", True
    before_chdir = remove_tail(start.current, spec.chdir or "")
    default = "/" if has_moved(spec) else start.current
    return before_chdir or start.environ.get("PWD", default), False


def check(start: Start, arguments: list[str]) -> tuple[list[str], list[str]]:
    """Enter the start directory. Return the errors, and the parts that were not checked."""
    directory, is_certain = find_directory(start, arguments)
    try:
        os.chdir(directory)
    except OSError:
        os.chdir("/")
        is_certain = False
    _, found = read_and_check(arguments, runs_commands=False, is_check=True, environ=start.environ)
    errors = [format_problem(each) for each in found if each.is_error]
    gaps = []
    if not is_certain:
        gaps.append(
            f"relative paths, because its start directory is unknown and {os.getcwd()} is a guess; "
            "absolute paths, also in chdir, avoid this"
        )
    if any(isinstance(each, RunCommand) for each in trace(start, arguments)[1]):
        origins = (each.origin for each in found if each.advice == EXEC_ADVICE)
        places = dict.fromkeys(f"{each.file}:{each.line}" for each in origins)
        gaps.append(", ".join(("whatever uses the output of an exec:// command", *places)))
    return errors, gaps


def main(start: Start) -> int:
    """Print the errors and what was not checked, and return the exit status."""
    given = find_arguments(start.command, start.file)
    arguments = [start.file] if given is None else given
    errors: list[str] = []
    if obstacle := find_obstacle(start, arguments):
        gaps = [f"anything, because {obstacle}"]
    else:
        errors, gaps = check(start, arguments)
        if given is None:
            gaps.append(TITLE_GAP)
    lines = [*errors, *(f"not checked: {each}" for each in gaps)]
    if gaps:
        program = os.path.join(os.path.dirname(sys.executable), "lowsuper")
        # Root must not be told to run a command line that another user may have chosen.
        is_shown = given is not None and not obstacle and not start.has_dropped
        words = shlex.join(arguments) if is_shown else "ARGUMENT..."
        lines.append(f"as {start.user}, with the master's directory, variables and arguments, run:")
        lines.append(f"  {shlex.quote(program)} check --exec {words}")
    sys.stdout.buffer.writelines(os.fsencode(f"{each}\n") for each in lines)
    if errors:
        return 1
    return EXIT_INCOMPLETE if gaps else 0


if __name__ == "__main__":
    sys.exit(main(Start(**json.load(sys.stdin))))
