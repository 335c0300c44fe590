"""Resolve the program that a command runs, through PATH, `env` and `#!` lines."""

from __future__ import annotations

import os
from stat import S_ISREG

from lowsuper.core.spec.command import static_argv
from lowsuper.core.spec.identity import NO_SCRIPT, ExpectedProgram
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.linux.process_identity import (
    ELF,
    ENV_FLAGS,
    ENV_SPECIAL_CHARACTERS,
    HEAD_BYTES,
    MAX_INTERPRETERS,
    READ,
    decode,
    list_start_directories,
)
from lowsuper.process.script import find_script, needs_script
lazy from lowsuper.core.spec.identity import ProcessInfo
lazy from lowsuper.core.spec.values import Command


def look_up_program(
    command: Command, path: tuple[str, ...], directory: str, script_shell: str | None = None
) -> ExpectedProgram | None:
    """Return the executable and script by which a daemon's process can be recognized.

    This emulates execvp(3) and env(1). It reads files and can block on a hung file system, so call
    it only once per daemon, at start-up.

    Args:
        command: The configured command. A shell command must run one identifiable program.
        path: The directories of PATH.
        directory: The daemon's absolute working directory.
        script_shell: The shell that runs a script without a #! line, if any.

    Returns:
        None if the program is missing or cannot be determined statically. The result's `script` is
        NO_SCRIPT for an interpreter whose script is unknown.
    """
    argv = static_argv(command)
    command_path = ""
    for _ in range(MAX_INTERPRETERS + 1):
        argv = _skip_env(argv)
        program = _find_in_path(argv[0], path, directory) if argv else ""
        if not program:
            return None
        command_path = command_path or program
        file = os.path.join(directory, program)
        head = _read_head(file)
        if head.startswith(ELF):
            return _describe_binary(command_path, file, argv, directory)
        if head.startswith(b"#!"):
            interpreter = _read_interpreter(head)
        else:
            interpreter = (script_shell,) if head and script_shell else ()
        if not interpreter:
            return None
        argv = (*interpreter, program, *argv[1:])
    return None


def names_script_file(process: ProcessInfo, program: ExpectedProgram) -> bool:
    """Return whether a process names the program's script, by a relative path or through a link."""
    if not program.script_path or process.exe_id not in program.exe_ids:
        return False
    script = find_script(process.argv, program.interpreter)
    if not script:
        return False
    directories = ["/"] if os.path.isabs(script) else list_start_directories(process.id.pid)
    wanted = canonical_path(program.script_path)
    return any(canonical_path(os.path.join(each, script)) == wanted for each in directories)


def _skip_env(argv: tuple[str, ...]) -> tuple[str, ...]:
    """Strip a leading env(1) invocation; return () if the command cannot be determined.

    `env -S` is supported if its string contains only plain words.
    """
    while argv and os.path.basename(argv[0]) == "env":
        argv = _skip_env_options(argv[1:])
        while argv and "=" in argv[0]:
            if argv[0].startswith("PATH="):
                return ()  # env would search a different PATH
            argv = argv[1:]
    return argv


def _skip_env_options(argv: tuple[str, ...]) -> tuple[str, ...]:
    while argv and argv[0].startswith("-"):
        word = argv[0]
        argv = argv[1:]
        if word == "--":
            break
        if word in ("-S", "--split-string") and argv:
            word = "-S" + argv[0]
            argv = argv[1:]
        if word.startswith(("-S", "--split-string=")):
            text = word.removeprefix("--split-string=").removeprefix("-S")
            if not ENV_SPECIAL_CHARACTERS.isdisjoint(text):
                return ()
            argv = (*text.split(), *argv)
        elif word in ("-u", "--unset"):
            argv = argv[1:]
        elif word not in ENV_FLAGS and not word.startswith("--unset="):
            return ()  # --chdir or an unknown option
    return argv


def _find_in_path(name: str, path: tuple[str, ...], directory: str) -> str:
    """Return the path that execvp(3) hands to execve(2), or ""."""
    if "/" in name:
        return name
    for entry in path:
        candidate = f"{entry or '.'}/{name}"
        try:
            status = os.stat(os.path.join(directory, candidate))
        except OSError, ValueError:
            continue
        if S_ISREG(status.st_mode) and status.st_mode & 0o111:
            return candidate
    return ""


def _read_head(file: str) -> bytes:
    """Return the first bytes of a regular file, or b"" on failure.

    A file without read permission is assumed to be ELF, because an interpreter could not read it.
    """
    try:
        if not S_ISREG(os.stat(file).st_mode):
            return b""
        fd = os.open(file, READ | os.O_NONBLOCK | os.O_NOCTTY)
    except PermissionError:
        return ELF
    except OSError, ValueError:
        return b""
    try:
        return os.read(fd, HEAD_BYTES)
    except OSError:
        return b""
    finally:
        os.close(fd)


def _read_interpreter(head: bytes) -> tuple[str, ...]:
    """Return the interpreter of a #! line and its one argument, if any; () if there is none."""
    line = decode(head[2:].partition(b"\n")[0]).strip(" \t")
    end = min((index for index in map(line.find, " \t\0") if index >= 0), default=len(line))
    argument = line[end:].strip(" \t").partition("\0")[0]
    if "/" not in line[:end]:
        return ()
    return (line[:end], argument) if argument else (line[:end],)


def _describe_binary(
    command_path: str, file: str, argv: tuple[str, ...], directory: str
) -> ExpectedProgram | None:
    """Return the executable and script that a process running this command would show.

    Args:
        command_path: The file that the command names: the binary or a script.
        file: The binary.
        argv: Its command line, with "" for words that need shell expansion.
        directory: The working directory.
    """
    try:
        status = os.stat(file)
    except OSError:
        return None  # removed just now
    path = os.path.normpath(os.path.join(directory, command_path))
    program = ExpectedProgram(path, ((status.st_dev, status.st_ino),))
    name = os.path.basename(canonical_path(file))
    if not needs_script(name) and os.path.join(directory, command_path) == file:
        return program
    script = find_script(argv, name)
    script_file = os.path.normpath(os.path.join(directory, script))
    is_file = bool(script) and os.path.isfile(script_file)
    return program.replace(
        script=script or NO_SCRIPT, script_path=script_file if is_file else "", interpreter=name
    )
