"""Files of environment variables (`envfile`), read as root at each start of a daemon.

What they hold is never shown. They are opened as log files are (`logfile.c`): where others
than root decide about the names, no link is followed, and the file is the daemon's user's or
root's own; so nobody has root read to them what they may not read.
"""

from __future__ import annotations

import os
import stat
from errno import EFBIG, EINVAL, ENOENT, EPERM

from lowsuper.core.errors import KernelError
from lowsuper.core.values import EnvChange
from lowsuper.linux.native import ffi, lib
from lowsuper.process.plan import LOG_REASONS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.core.model import DaemonSpec

CALL = "envfile"
MOST_BYTES = 256 * 1024
OTHERS_WRITE = 0o022


def read_envfiles(spec: DaemonSpec, uid: int) -> list[EnvChange]:
    """Return what all files of a daemon ask for, in order.

    Raises:
        KernelError: a file cannot be read.
    """
    return [each for path in spec.envfile for each in read_envfile(path, uid)]


def read_envfile(path: str, uid: int) -> list[EnvChange]:
    """Return what a file asks for; of one that begins with - and is not there, nothing.

    The arguments and errors are those of `read_bytes`.
    """
    return parse(read_bytes(path, uid), os.path.abspath(path.removeprefix("-")))


def read_bytes(path: str, uid: int) -> bytes:
    """Return what is in a file; of one that begins with - and is not there, nothing.

    Args:
        path: as configured.
        uid: the daemon's user.

    Raises:
        KernelError: it cannot be read, or is not to be trusted, or is none.
    """
    is_optional, path = path.startswith("-"), os.path.abspath(path.removeprefix("-"))
    reason = ffi.new("int32_t *")
    fd = lib.lowsuper_log_open(os.fsencode(path), uid, lib.LOWSUPER_LOG_READ, reason)
    if fd < 0:
        if fd == -ENOENT and is_optional:
            return b""
        raise KernelError(CALL, -fd, path + LOG_REASONS[reason[0]])
    try:
        return _read(fd, path, uid)
    finally:
        os.close(fd)


def _read(fd: int, path: str, uid: int) -> bytes:
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode):
        raise KernelError(CALL, EINVAL, path, "it is no plain file")
    if status.st_uid not in (0, os.geteuid(), uid):
        raise KernelError(CALL, EPERM, path, f"it belongs to uid {status.st_uid}")
    if status.st_mode & OTHERS_WRITE:
        raise KernelError(CALL, EPERM, path, "others than its owner can write to it")
    parts, size = [], 0
    while piece := os.read(fd, MOST_BYTES):
        parts.append(piece)
        size += len(piece)
        if size > MOST_BYTES:
            raise KernelError(CALL, EFBIG, path, f"it is larger than {MOST_BYTES} bytes")
    return b"".join(parts)


def parse(data: bytes, path: str) -> list[EnvChange]:
    """Return what the lines `NAME=value` ask for.

    They are read as sh reads such lines, but nothing is expanded. Empty lines and those that begin
    with # or ; say nothing, and `export ` before a name is passed over. A value in quotes may go
    on over several lines, and a comment may follow it; in double quotes a backslash protects what
    it does in sh. A value without quotes is all there is, as it stands.

    Raises:
        KernelError: EINVAL, and the line; what is on it is not told.
    """
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        raise KernelError(CALL, EINVAL, path, "is in UTF-16; save it as UTF-8")
    if b"\n" not in data and b"\r" in data.rstrip(b"\r"):
        raise KernelError(CALL, EINVAL, path, "ends its lines in CR only; write it again with LF")
    found: list[EnvChange] = []
    text = data.decode("utf-8", "surrogateescape").removeprefix("\ufeff")
    lines = enumerate(text.split("\n"), 1)
    for number, line in lines:
        text = line.strip()
        if not text or text[0] in "#;":
            continue
        name, equals, value = text.partition("=")
        name = name.removeprefix("export ").strip()
        if not equals or not name or "\0" in text or any(map(str.isspace, name)):
            raise KernelError(CALL, EINVAL, f"{path}:{number}", "the line is not NAME=value")
        value = value.lstrip()
        if value[:1] in ("'", '"'):
            _, _, rest = line.partition("=")
            value = _read_quoted(rest.lstrip(), lines, f"{path}:{number}")
        found.append(EnvChange(name, value))
    return found


def find_comments(data: bytes) -> list[int]:
    """Return the lines whose value has no quotes and holds what looks like a comment."""
    return [
        number
        for number, line in enumerate(data.split(b"\n"), 1)
        if line.strip()[:1] not in (b"", b"#", b";")
        and line.partition(b"=")[2].strip()[:1] not in (b"'", b'"')
        and b" #" in line.partition(b"=")[2]
    ]


def _read_quoted(text: str, lines: Iterator[tuple[int, str]], place: str) -> str:
    """Return a value in quotes, which takes further lines if it does not end on its own.

    Args:
        text: the rest of its first line, from the quote on.
        lines: those that follow.
        place: the first line, for errors.
    """
    quote, rest = text[0], text[1:]
    inner: list[str] = []
    while True:
        end = _find_end(rest, quote)
        inner.append(rest[:end] if end >= 0 else rest + "\n")
        if end >= 0:
            break
        _, following = next(lines, (0, None))
        if following is None:
            raise KernelError(CALL, EINVAL, place, "a quote has no end")
        rest = following
    behind = rest[end + 1 :]
    if behind.strip() and not (behind[0].isspace() and behind.lstrip()[0] == "#"):
        raise KernelError(CALL, EINVAL, place, "there is something after the quotes")
    value = "".join(inner)
    if "\0" in value:
        raise KernelError(CALL, EINVAL, place, "the value holds a NUL byte")
    return value if quote == "'" else _take_backslashes(value)


def _find_end(text: str, quote: str) -> int:
    """Return the place of the quote that ends a text, or -1."""
    at = 0
    while at < len(text):
        if text[at] == quote:
            return at
        at += 2 if text[at] == "\\" and quote == '"' else 1
    return -1


def _take_backslashes(text: str) -> str:
    """Return a text from double quotes: a backslash counts before $, `, ", itself and a line end.

    See POSIX, Shell Command Language, 2.2.3.
    """
    if "\\" not in text:
        return text
    kept: list[str] = []
    rest = iter(text)
    for char in rest:
        after = next(rest, "") if char == "\\" else ""
        if char != "\\":
            kept.append(char)
        elif after not in ("$", "`", '"', "\\", "\n"):
            kept.append(char + after)
        elif after != "\n":
            kept.append(after)
    return "".join(kept)
