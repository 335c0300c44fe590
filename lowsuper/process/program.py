"""Resolve the program that a command runs, through PATH, `env` and `#!` lines."""

from __future__ import annotations

import os
from stat import S_ISREG

from lowsuper.core.identity import NO_SCRIPT, Program
from lowsuper.linux.procfs import (
    ELF,
    ENV_FLAGS,
    HEAD_BYTES,
    MAX_INTERPRETERS,
    PLAIN_WORDS,
    READ,
    decode,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.values import Command


def look_up_program(command: Command, path: tuple[str, ...], directory: str) -> Program | None:
    """Return the executable and script by which a daemon's process can be recognized.

    This emulates execvp(3) and env(1). It reads files and can block on a hung file system, so call
    it only once per daemon, at start-up.

    Args:
        command: The configured command. A shell command must run one identifiable program.
        path: The directories of PATH.
        directory: The daemon's absolute working directory.

    Returns:
        None if the program is missing or cannot be determined statically. The result's `script` is
        NO_SCRIPT for an interpreter whose script is unknown.
    """
    from lowsuper.core.command import find_words

    words = find_words(command)
    found = ""
    for _ in range(MAX_INTERPRETERS + 1):
        words = _skip_env(words)
        program = _find_in_path(words[0], path, directory) if words else ""
        if not program:
            return None
        found = found or program
        file = os.path.join(directory, program)
        head = _read_head(file)
        if not head.startswith(b"#!"):
            is_binary = head.startswith(ELF)
            return _describe_binary(found, file, words, directory) if is_binary else None
        interpreter = _read_interpreter(head)
        if not interpreter:
            return None
        words = (*interpreter, program, *words[1:])
    return None


def _skip_env(words: tuple[str, ...]) -> tuple[str, ...]:
    """Strip a leading env(1) invocation; return () if the command cannot be determined.

    `env -S` is supported if its string contains only plain words.
    """
    while words and os.path.basename(words[0]) == "env":
        words = _skip_env_options(words[1:])
        while words and "=" in words[0]:
            if words[0].startswith("PATH="):
                return ()  # env would search a different PATH
            words = words[1:]
    return words


def _skip_env_options(words: tuple[str, ...]) -> tuple[str, ...]:
    while words and words[0].startswith("-"):
        word, words = words[0], words[1:]
        if word == "--":
            break
        if word in ("-S", "--split-string") and words:
            word, words = "-S" + words[0], words[1:]
        if word.startswith(("-S", "--split-string=")):
            text = word.removeprefix("--split-string=").removeprefix("-S")
            if not PLAIN_WORDS.isdisjoint(text):
                return ()
            words = (*text.split(), *words)
        elif word in ("-u", "--unset"):
            words = words[1:]
        elif word not in ENV_FLAGS and not word.startswith("--unset="):
            return ()  # --chdir or an unknown option
    return words


def _find_in_path(name: str, path: tuple[str, ...], directory: str) -> str:
    """Return the path that execvp(3) hands to execve(2), or ""."""
    if "/" in name:
        return name
    for place in path:
        candidate = f"{place or '.'}/{name}"
        try:
            status = os.stat(os.path.join(directory, candidate))
        except (OSError, ValueError):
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
    except (OSError, ValueError):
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
    end = min((place for place in map(line.find, " \t\0") if place >= 0), default=len(line))
    argument = line[end:].strip(" \t").partition("\0")[0]
    if "/" not in line[:end]:
        return ()
    return (line[:end], argument) if argument else (line[:end],)


def _describe_binary(
    found: str, file: str, words: tuple[str, ...], directory: str
) -> Program | None:
    """Return the executable and script that a process running this command would show.

    Args:
        command_path: The file that the command names: the binary or a script.
        file: The binary.
        argv: Its command line, with "" for words that need shell expansion.
        directory: The working directory.
    """
    from lowsuper.process.script import find_script, needs_script

    try:
        status = os.stat(file)
    except OSError:
        return None  # removed just now
    path = os.path.normpath(os.path.join(directory, found))
    program = Program(path, ((status.st_dev, status.st_ino),))
    name = os.path.basename(os.path.realpath(file))
    if not needs_script(name) and os.path.join(directory, found) == file:
        return program
    script = find_script(words, name)
    script_file = os.path.normpath(os.path.join(directory, script))
    is_file = bool(script) and os.path.isfile(script_file)
    return program.replace(
        script=script or NO_SCRIPT, script_path=script_file if is_file else "", interpreter=name
    )
