"""Environment files (`envfile`), read as root at each start of a daemon.

Their contents never appear in messages. They are opened like log files (`logfile.c`), so that no
user can trick root into disclosing another file.
"""

from __future__ import annotations

import os
from contextlib import suppress
from errno import EFBIG, EINVAL, ENOENT, EPERM
from stat import S_ISDIR
from zlib import crc32

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.lifecycle import parse_lifecycle_command
from lowsuper.core.spec.values import EnvChange
from lowsuper.linux.files import closing_fd
from lowsuper.linux.native import lib
from lowsuper.linux.paths import pathpolicy, safepath
from lowsuper.linux.paths.safepath import absolute_path, locate_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.core.spec.model import DaemonSpec

_ACL_WRITERS = (
    "with an ACL, only the owner may write to it; run chmod go-w on it, after which a deploying "
    "user needs sudo to edit it"
)
CALL = "envfile"
MAX_BYTES = 256 * 1024
EXPOSED = (
    "other users can replace the file, which sets the environment of a command with the prefix +; "
    "give it to root, in a directory that only root can modify"
)
IN_CONTAINER = (
    "root in a container can modify the file, which sets the environment of a command with the "
    "prefix +; move it out of the container's writable mounts"
)


def read_envfiles(spec: DaemonSpec, uid: int) -> list[EnvChange]:
    """Return the assignments of all of a daemon's environment files, in order.

    Raises:
        KernelError: A file cannot be read.
    """
    return [each for path in spec.envfile for each in read_envfile(path, uid)]


def read_envfile(path: str, uid: int) -> list[EnvChange]:
    """Return the assignments in one environment file. See `read_bytes` for arguments."""
    return parse(read_bytes(path, uid), _locate(path))


def read_bytes(path: str, uid: int) -> bytes:
    """Read a file for a daemon that runs as `uid`.

    A leading "-" marks the path as optional: a missing file is then treated as empty. So is a
    directory, because a virtual environment is often named .env.

    Raises:
        KernelError: The file is unreadable, untrusted or not a regular file.
    """
    is_optional = path.startswith("-")
    path = _locate(path)
    try:
        fd = pathpolicy.open_log(path, "input", uid)
    except OSError as error:
        if is_optional and (error.errno == ENOENT or os.path.isdir(path)):
            return b""
        raise pathpolicy.wrap(CALL, path, error) from None
    with closing_fd(fd):
        return _read(fd, path, uid)


def has_privileged_command(spec: DaemonSpec) -> bool:
    """Return whether one of a daemon's commands has the prefix "+"."""
    commands = (*spec.pre_start, *spec.reload_command, *spec.stop_command, *spec.post_stop)
    return any(parse_lifecycle_command(x).privileged for x in (*commands, *spec.on_failure))


def for_privileged_command(
    spec: DaemonSpec, untrusted: bytes, *, is_other_user: bool
) -> DaemonSpec:
    """Return `spec` for a command that has more privileges than the daemon.

    `untrusted` is a result of `exposure.pack_untrusted`. `is_other_user` says whether the daemon's
    user differs from the command's.

    Raises:
        KernelError: Another user or a container can replace one of the environment files.
    """

    def select(paths: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(
            x for x in paths if require_protected(x, untrusted, is_other_user=is_other_user)
        )

    return spec.replace(envfile=select(spec.envfile), expand_file=select(list_expanded(spec)))


def list_expanded(spec: DaemonSpec) -> tuple[str, ...]:
    """Return the paths in `expand_file` if their variables can reach the environment."""
    expands = spec.env_default or spec.env_expand or (spec.envfile and spec.envfile_syntax != "sh")
    return spec.expand_file if expands else ()


def is_in_container(path: str, exposed: bytes) -> bool:
    """Return whether a path passes through an exposed directory, or is itself such a mount."""
    for source in filter(None, exposed.split(b"\0")):
        with suppress(OSError):
            if os.path.samefile(source, path) and os.path.isfile(path):
                return True
    return pathpolicy.is_exposed(path, exposed)


def require_protected(path: str, exposed: bytes, *, is_other_user: bool) -> bool:
    """Raise KernelError if another user owns the file or can rename one to `path`, as in /tmp.

    A renamed log belongs to root, although its daemon has chosen the contents. So does a file
    that root in a container has written, which is refused even without `is_other_user`.
    Return False for a missing optional file, which the caller must skip because it could appear.
    """
    is_optional = path.startswith("-")
    path = _locate(path)
    is_mounted = is_in_container(path, exposed)
    if not (is_mounted or is_other_user):
        return True
    try:
        with pathpolicy.ResolvedPath(path, "input") as file:
            exists = file.fd >= 0 and not S_ISDIR(os.fstat(file.fd).st_mode)
            is_shared = file.trust != lib.LOWSUPER_PATH_TRUSTED
            if exists and is_mounted:
                raise pathpolicy.PathRefusedError(EPERM, IN_CONTAINER)
            if exists and (is_shared or os.fstat(file.fd).st_uid not in (0, os.geteuid())):
                raise pathpolicy.PathRefusedError(EPERM, EXPOSED)
    except FileNotFoundError:
        exists = False
    except OSError as error:
        raise pathpolicy.wrap(CALL, path, error) from None
    if not exists and not is_optional:
        raise KernelError(CALL, ENOENT, path)
    return exists


def find_checksums(spec: DaemonSpec, uid: int) -> dict[str, int]:
    """Return a checksum of each environment file of a daemon, or -1 if it is unreadable."""
    checksums = {}
    for path in (*spec.envfile, *spec.expand_file):
        try:
            checksums[path] = crc32(read_bytes(path, uid))
        except KernelError:
            checksums[path] = -1
    return checksums


def _locate(path: str) -> str:
    """Return the absolute path of an input file, preferring the meaning of ".." that finds one."""
    path = path.removeprefix("-")
    located = locate_file(path)
    is_elsewhere = ".." in path and not os.path.lexists(located) and os.path.lexists(path)
    return absolute_path(path) if is_elsewhere else located


def _is_fixed(path: str) -> bool:
    """Return whether no other user can have moved or linked a file to this path."""
    try:
        with pathpolicy.ResolvedPath(path, "input") as file:
            return file.trust == lib.LOWSUPER_PATH_TRUSTED
    except OSError:
        return False


def _read(fd: int, path: str, uid: int) -> bytes:
    status = os.fstat(fd)
    if status.st_uid not in (0, os.geteuid(), uid):
        advice = f"owned by untrusted uid {status.st_uid}; give it to root or to the daemon's user"
        advice += safepath.ON_A_SHARE
        raise KernelError(CALL, EPERM, path, advice)
    if safepath.has_other_writers(fd, status, uid):
        from lowsuper.linux.paths.replacers import read_acl  # only a refusal needs it

        advice = _ACL_WRITERS if read_acl(fd) else safepath.OTHER_WRITERS
        raise KernelError(CALL, EPERM, path, advice)
    if safepath.list_log_writers(fd) - {uid, os.geteuid()} and not _is_fixed(path):
        advice = "is a log with another user's output, in a path that other users can modify"
        raise KernelError(CALL, EPERM, path, advice)
    parts = []
    size = 0
    while chunk := os.read(fd, MAX_BYTES):
        parts.append(chunk)
        size += len(chunk)
        if size > MAX_BYTES:
            raise KernelError(CALL, EFBIG, path, f"must not exceed {MAX_BYTES} bytes")
    return b"".join(parts)


def parse(data: bytes, path: str) -> list[EnvChange]:
    """Parse `NAME=value` lines as sh does, but without expansion.

    Blank lines, lines that start with # or ;, and a leading `export ` are ignored. A quoted value
    may span lines and be followed by a comment; in double quotes, backslash escapes work as in sh.
    An unquoted value is the literal rest of the line.

    Raises:
        KernelError: EINVAL, with the line number but never the line's contents.
    """
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        raise KernelError(CALL, EINVAL, path, "unsupported encoding UTF-16; save the file as UTF-8")
    if b"\n" not in data and b"\r" in data.rstrip(b"\r"):
        raise KernelError(CALL, EINVAL, path, "unsupported CR line endings; convert them to LF")
    changes: list[EnvChange] = []
    text = data.decode("utf-8", "surrogateescape").removeprefix("\ufeff")
    lines = enumerate(text.split("\n"), 1)
    for number, line in lines:
        text = line.strip()
        if not text or text[0] in "#;":
            continue
        name, equals, value = text.partition("=")
        name = name.removeprefix("export ").strip()
        if not equals or not name or "\0" in text or any(map(str.isspace, name)):
            raise KernelError(CALL, EINVAL, f"{path}:{number}", "expected NAME=value")
        value = value.lstrip()
        if value[:1] in ("'", '"'):
            _, _, rest = line.partition("=")
            value = _read_quoted(rest.lstrip(), lines, f"{path}:{number}")
        changes.append(EnvChange(name, value))
    return changes


def find_comments(data: bytes) -> list[int]:
    """Return the numbers of the lines whose unquoted value appears to contain a comment."""
    return [
        number
        for number, line in enumerate(data.split(b"\n"), 1)
        if line.strip()[:1] not in (b"", b"#", b";")
        and line.partition(b"=")[2].strip()[:1] not in (b"'", b'"')
        and b" #" in line.partition(b"=")[2]
    ]


def _read_quoted(text: str, lines: Iterator[tuple[int, str]], location: str) -> str:
    """Parse a quoted value, consuming further lines until the closing quote.

    `text` starts at the opening quote. `location` is FILE:LINE for error messages.
    """
    quote = text[0]
    rest = text[1:]
    inner: list[str] = []
    while (end := _find_closing_quote(rest, quote)) < 0:
        inner.append(rest + "\n")
        _, following = next(lines, (0, None))
        if following is None:
            raise KernelError(CALL, EINVAL, location, "unterminated quote")
        rest = following
    trailing = rest[end + 1 :]
    if trailing.strip() and not (trailing[0].isspace() and trailing.lstrip()[0] == "#"):
        raise KernelError(CALL, EINVAL, location, "unexpected text after the closing quote")
    value = "".join(inner) + rest[:end]
    if "\0" in value:
        raise KernelError(CALL, EINVAL, location, "value contains a NUL byte")
    return value if quote == "'" else _unescape(value)


def _find_closing_quote(text: str, quote: str) -> int:
    """Return the index of the closing quote, or -1."""
    index = 0
    while index < len(text):
        if text[index] == quote:
            return index
        index += 2 if text[index] == "\\" and quote == '"' else 1
    return -1


def _unescape(text: str) -> str:
    """Resolve backslash escapes in double-quoted text (POSIX Shell Command Language, 2.2.3)."""
    if "\\" not in text:
        return text
    chars: list[str] = []
    rest = iter(text)
    for char in rest:
        after = next(rest, "") if char == "\\" else ""
        if char != "\\":
            chars.append(char)
        elif after not in ("$", "`", '"', "\\", "\n"):
            chars.append(char + after)
        elif after != "\n":
            chars.append(after)
    return "".join(chars)
