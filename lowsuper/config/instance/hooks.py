"""Parse hooks of the form `HANDLER:ARGUMENTS`.

Arguments are separated by spaces, as in uWSGI. Unlike in uWSGI, they can be quoted, and syntax
errors are reported at load time rather than when the hook runs.

uWSGI reads an `exit` status of a single digit as 0. Here, `exit:5` exits with 5.
"""

from __future__ import annotations

from collections.abc import Callable

from lowsuper.config.instance.parsers import UwsgiValueError
from lowsuper.core.base.suggest import nearest_name
from lowsuper.core.base.units import parse_mode
from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.hook import (
    ChangeDirectory,
    ChangeMode,
    ChangeOwner,
    Exec,
    Exit,
    Hook,
    MakeDirectories,
    MakeDirectory,
    Mount,
    Print,
    SetVariable,
    Unlink,
    Unmount,
    WriteFifo,
    WriteFile,
)
from lowsuper.core.spec.values import NO_ORIGIN, Command, ConfigOrigin, EnvChange
lazy from lowsuper.core.spec.hook import HookAction, HookPhase

# Values from linux/mount.h; see mount(2).
MOUNT_FLAGS = {
    "defaults": 0,
    "rw": 0,
    "ro": 0x1,
    "rdonly": 0x1,
    "readonly": 0x1,
    "nosuid": 0x2,
    "nodev": 0x4,
    "noexec": 0x8,
    "sync": 0x10,
    "remount": 0x20,
    "mandlock": 0x40,
    "dirsync": 0x80,
    "noatime": 0x400,
    "nodiratime": 0x800,
    "bind": 0x1000,
    "move": 0x2000,
    "rec": 0x4000,
    "recursive": 0x4000,
    "unbindable": 1 << 17,
    "private": 1 << 18,
    "slave": 1 << 19,
    "shared": 1 << 20,
    "relatime": 1 << 21,
    "strictatime": 1 << 24,
    "lazytime": 1 << 25,
}
_RECURSIVE = -1
UMOUNT_FLAGS = {"force": 1, "detach": 2, "nofollow": 8, "rec": _RECURSIVE, "recursive": _RECURSIVE}

_TESTS = {
    "fs": 'test -e "$1"',
    "file": 'test -f "$1"',
    "dir": 'test -d "$1"',
    "mountpoint": 'mountpoint -q "$1"',
    "interface": 'test -e "/sys/class/net/$1"',
}
_WAIT_SCRIPT = """n=0; until %s; do
[ $n -lt "$2" ] || { echo "$1 did not come within $2 s" >&2; exit 1; }
n=$((n + 1)); sleep 1; done"""
"""A polling loop, as in uWSGI, because not every condition has a kernel notification."""
_WAIT_TIMEOUT = 60

_UWSGI_ONLY_HANDLERS = (
    "alarm",
    "call",
    "callint",
    "callintret",
    "callret",
    "retryrpc",
    "rpc",
    "unix_signal",
)


def split_first_word(text: str) -> tuple[str, str]:
    """Split off the first, optionally quoted, word and return it with the remaining text.

    Raises:
        ValueError: A quote is unterminated.
    """
    if text[:1] in ("'", '"'):
        word, quote, rest = text[1:].partition(text[0])
        if not quote or (rest and rest[0] != " "):
            raise ValueError(f"missing closing {text[0]}")
        return word, rest[1:]
    word, _, rest = text.partition(" ")
    return word, rest


def _split(text: str, count: int, usage: str) -> list[str]:
    """Split text into `count` non-empty fields; the last field holds the remainder."""
    words: list[str] = []
    rest = text
    for _ in range(count - 1):
        word, rest = split_first_word(rest)
        words.append(word)
    if not all(words) or not rest:
        raise ValueError(f"expected {usage}")
    return [*words, rest]


def _parse_path(text: str, usage: str) -> str:
    word, rest = split_first_word(text)
    # As in uWSGI, a single path argument may contain unquoted spaces.
    path = text if rest else word
    if not path:
        raise ValueError(f"expected {usage}")
    return path


def _parse_flags(text: str, valid_flags: dict[str, int]) -> list[int]:
    flags = []
    for name in text.split(",") if text else ():
        if name not in valid_flags and "=" in name and valid_flags is MOUNT_FLAGS:
            raise ValueError(
                f"unknown flag {name}; put flags before filesystem options, as in: defaults {text}"
            )
        if name not in valid_flags:
            suggestion = nearest_name(name, valid_flags)
            advice = (
                f"; did you mean {suggestion}?"
                if suggestion
                else f"; expected one of {', '.join(valid_flags)}"
            )
            raise ValueError(f"unknown flag {name}{advice}")
        flags.append(valid_flags[name])
    return flags


def parse_mount(text: str) -> Mount:
    """Parse a mount hook: `FSTYPE SOURCE DIRECTORY [FLAGS [DATA]]`."""
    usage = "FSTYPE SOURCE DIRECTORY [FLAGS [DATA]]"
    fstype, source, rest = _split(text, 3, usage)
    target, rest = split_first_word(rest)
    names, data = split_first_word(rest)
    if not target:
        raise ValueError(f"expected {usage}")
    flags = 0
    for flag in _parse_flags(names, MOUNT_FLAGS):
        flags |= flag
    return Mount(fstype, source, target, flags, data)


def parse_unmount(text: str) -> Unmount:
    """Parse an unmount hook: `DIRECTORY [FLAGS]`."""
    target, names = split_first_word(text)
    if not target:
        raise ValueError("expected DIRECTORY [FLAGS]")
    flags = _parse_flags(names, UMOUNT_FLAGS)
    number = 0
    for flag in flags:
        number |= 0 if flag == _RECURSIVE else flag
    return Unmount(target, number, _RECURSIVE in flags)


def _parse_exec(text: str) -> Exec:
    return Exec(parse_command(text))


def _parse_safe_exec(text: str) -> Exec:
    return Exec(parse_command(text), safe=True)


def _parse_write(text: str) -> WriteFile:
    path, rest = _split(text, 2, "FILE TEXT")
    return WriteFile(path, rest)


def _parse_write_line(text: str) -> WriteFile:
    write = _parse_write(text)
    return write.replace(text=f"{write.text}\n")


def _parse_append(text: str) -> WriteFile:
    path, rest = split_first_word(text)
    if not path:
        raise ValueError("expected FILE [TEXT]")
    return WriteFile(path, rest, append=True)


def _parse_append_line(text: str) -> WriteFile:
    append = _parse_append(text)
    return append.replace(text=f"{append.text}\n")


def _parse_create(text: str) -> WriteFile:
    return WriteFile(_parse_path(text, "FILE"), "")


def _parse_write_fifo(text: str) -> WriteFifo:
    path, rest = _split(text, 2, "FIFO TEXT")
    return WriteFifo(path, rest)


def _parse_unlink(text: str) -> Unlink:
    return Unlink(_parse_path(text, "FILE"))


def _parse_mkdir(text: str) -> MakeDirectory:
    return MakeDirectory(_parse_path(text, "DIRECTORY"))


def parse_mkdirs(text: str) -> MakeDirectories:
    """Parse `DIRECTORY [MODE [USER [GROUP]]]`."""
    path, rest = split_first_word(text)
    words = rest.split()
    if not path or len(words) > 3:
        raise ValueError("expected DIRECTORY [MODE [USER [GROUP]]]")
    return MakeDirectories(path, parse_mode(words[0]) if words else None, *words[1:])


def _parse_chmod(text: str) -> ChangeMode:
    path, mode = _split(text, 2, "FILE MODE")
    return ChangeMode(path, parse_mode(mode))


def _parse_sticky(text: str) -> ChangeMode:
    return ChangeMode(_parse_path(text, "FILE"), 0o1000, add=True)


def _parse_chown(text: str) -> ChangeOwner:
    path, user, group = _split(text, 3, "FILE USER GROUP")
    if " " in group:
        raise ValueError("expected FILE USER GROUP")
    return ChangeOwner(path, user, group)


def _parse_cd(text: str) -> ChangeDirectory:
    return ChangeDirectory(_parse_path(text, "DIRECTORY"))


def _parse_putenv(text: str) -> SetVariable:
    name, equals, value = text.partition("=")
    if not name.strip():
        raise ValueError("expected NAME=value")
    return SetVariable(EnvChange(name, value if equals else None))


def _parse_exit(text: str) -> Exit:
    if text and not (text.isascii() and text.isdigit() and int(text) < 256):
        raise ValueError("exit status must be between 0 and 255")
    return Exit(int(text or 0))


def _script_action(script: str, *words: str) -> Exec:
    """Return an action that runs a shell script, passing arguments as positional parameters."""
    return Exec(Command(" ".join(words), ("/bin/sh", "-c", script, "sh", *words)))


def _wait_for(subject: str, name: str, timeout: int) -> Exec:
    return _script_action(_WAIT_SCRIPT % _TESTS[subject], name, str(timeout))


def _parse_wait(subject: str) -> Callable[[str], Exec]:
    def parse(text: str) -> Exec:
        return _wait_for(subject, _parse_path(text, "PATH"), _WAIT_TIMEOUT)

    return parse


def _parse_hostname(text: str) -> WriteFile:
    if not text or " " in text:
        raise ValueError("invalid hostname")
    return WriteFile("/proc/sys/kernel/hostname", text)


def _parse_spinning_fifo(text: str) -> WriteFifo:
    path, rest = _split(text, 2, "FIFO TEXT")
    return WriteFifo(path, rest, waits=True)


HANDLERS: dict[str, Callable[[str], HookAction]] = {
    "exec": _parse_exec,
    "safeexec": _parse_safe_exec,
    "mount": parse_mount,
    "umount": parse_unmount,
    "cd": _parse_cd,
    "chdir": _parse_cd,
    "print": Print,
    "log": Print,
    "write": _parse_write,
    "writen": _parse_write_line,
    "append": _parse_append,
    "appendn": _parse_append_line,
    "create": _parse_create,
    "creat": _parse_create,
    "writefifo": _parse_write_fifo,
    "spinningfifo": _parse_spinning_fifo,
    "wait_for_fs": _parse_wait("fs"),
    "wait_for_file": _parse_wait("file"),
    "wait_for_dir": _parse_wait("dir"),
    "hostname": _parse_hostname,
    "unlink": _parse_unlink,
    "mkdir": _parse_mkdir,
    "mkdirs": parse_mkdirs,
    "chmod": _parse_chmod,
    "sticky": _parse_sticky,
    "chown": _parse_chown,
    "chown2": _parse_chown,
    "putenv": _parse_putenv,
    "exit": _parse_exit,
}
"""The argument parser for each hook handler name."""


def parse_handler(text: str) -> tuple[HookAction, bool]:
    """Parse `HANDLER:ARGUMENTS`; return the action and whether to hide it in messages.

    Raises:
        UwsgiValueError: The handler is specific to uWSGI.
        ValueError: The handler is unknown or its arguments are invalid.
    """
    name, colon, rest = text.partition(":")
    private = name.startswith("!")
    name = name.removeprefix("!")
    if not colon:
        raise ValueError("expected HANDLER:ARGUMENTS, such as exec:COMMAND")
    parse = HANDLERS.get(name)
    if parse is not None:
        try:
            return parse(rest), private
        except ValueError as error:
            if not private or isinstance(error, UwsgiValueError):
                raise
            # The reason may quote the arguments.
            raise ValueError(f"invalid arguments for {name}; remove the ! to see why") from None
    if name in _UWSGI_ONLY_HANDLERS:
        raise UwsgiValueError(f"ignored because the {name} handler is specific to uWSGI")
    if name == "wait_for_socket":
        raise UwsgiValueError(
            "unsupported handler ignored; set ready = unix:PATH or tcp:PORT on a daemon instead"
        )
    name = name.partition(" ")[0] if private else name  # the colon may be in the arguments
    suggestion = nearest_name(name, HANDLERS)
    raise ValueError(
        f"unknown hook handler {name}" + (f"; did you mean {suggestion}?" if suggestion else "")
    )


# The `read_*` functions parse the hook options. The caller fills in the phase and the origin.


def _create(action: HookAction, *, private: bool = False) -> Hook:
    return Hook("", action, NO_ORIGIN, private)


def read_hook(text: str) -> Hook:
    """Parse `hook-PHASE`."""
    action, private = parse_handler(text)
    return _create(action, private=private)


def read_exec(text: str) -> Hook:
    """Parse `exec-PHASE`."""
    return _create(Exec(parse_command(text)))


def read_mount(text: str) -> Hook:
    """Parse `mount-PHASE`."""
    return _create(parse_mount(text))


def read_umount(text: str) -> Hook:
    """Parse `umount-PHASE`."""
    return _create(parse_unmount(text))


def read_touch_hook(text: str) -> Hook:
    """Parse `hook-touch`."""
    path, rest = _split(text, 2, "FILE HANDLER:ARGUMENTS")
    return read_hook(rest).replace(path=path)


def read_touch_exec(text: str) -> Hook:
    """Parse `touch-exec`."""
    path, rest = _split(text, 2, "FILE COMMAND")
    return read_exec(rest).replace(path=path)


def read_print(text: str) -> Hook:
    """Parse `print`."""
    return _create(Print(text))


def read_chdir(text: str) -> Hook:
    """Parse `chdir2`."""
    return _create(_parse_cd(text))


def read_file_write(text: str) -> Hook:
    """Parse `file-write`."""
    path, equals, line = text.partition("=")
    if not equals or not path:
        raise ValueError("expected FILE=TEXT")
    return _create(WriteFile(path, f"{line}\n"))


def create_wait_hook(subject: str, timeout: int, origin: ConfigOrigin) -> Hook:
    """Create the hook for a `wait-for-*` option, which fails after `timeout` seconds.

    `subject` is a key of `_TESTS`; `origin.value` is the path or interface to wait for.
    """
    return Hook("as-root", _wait_for(subject, origin.value, timeout), origin)


def waits_for_mountpoint(hook: Hook) -> bool:
    """Return whether a hook is that of `wait-for-mountpoint`, in any spelling."""
    script = _WAIT_SCRIPT % _TESTS["mountpoint"]
    return isinstance(hook.action, Exec) and script in hook.action.command.argv


def create_log_hook(phase: HookPhase, program: str, value: str, origin: ConfigOrigin) -> Hook:
    """Create a hook that runs chmod or chown on the log file.

    The file must be open as standard error before `phase`. It is addressed by descriptor because
    another user could replace the path. As in uWSGI, a failure is only logged.
    """
    words = (program, value, "/proc/self/fd/2")
    return Hook(phase, Exec(Command(" ".join(words), words), safe=True), origin)
