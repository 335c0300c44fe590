"""Parse `smart-attach-daemon` values and detect shared pidfiles.

Paths are compared as strings. Aliases through links are detected only at run time, by the pidfile
lock.
"""

from __future__ import annotations

from lowsuper.config import keys
from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.core.model import MasterSpec
    from lowsuper.core.units import Ns

_SYNTAX = "expected PIDFILE COMMAND or PIDFILE,FREQ COMMAND"
_OTHER_FORM = "needs attach-daemon2 or a [daemon:NAME] section"


class SmartLineError(ValueError):
    """A `smart-attach-daemon` value is invalid."""

    def __init__(self, reason: str, advice: str = _SYNTAX) -> None:
        super().__init__(reason)
        self.reason = reason
        self.advice = advice


class SmartLine(Record):
    """The fields of `smart-attach-daemon = PIDFILE[,FREQ] COMMAND`."""

    pidfile: str
    freq: Ns | None  # None: not given
    command: str


def parse_smart(text: str) -> SmartLine:
    """Parse `PIDFILE[,FREQ] COMMAND`.

    As in uWSGI, the pidfile cannot contain a space or a comma. Unlike in uWSGI, a tab is also a
    separator.

    Raises:
        SmartDaemonSyntaxError: A field is missing or invalid.
    """
    head, command = _cut_at_blank(text.strip(" \t"))
    if not head:
        raise SmartLineError("missing pidfile and command")
    if head[0] in "\"'" or head.endswith("\\"):
        reason = "the pidfile path cannot be quoted or escaped"
        raise SmartLineError(reason, f"a pidfile with spaces {_OTHER_FORM}")
    pidfile, comma, after = head.partition(",")
    if not pidfile:
        raise SmartLineError("missing pidfile before the comma")
    try:
        keys.parse_pidfile(pidfile)
    except ValueError as error:
        raise SmartLineError(f"invalid pidfile: {error}") from None
    freq = _parse_freq(after) if comma else None
    if not command:
        raise SmartLineError("missing command after the pidfile")
    if command.startswith(","):
        raise SmartLineError("unexpected space before the comma")
    if "/" not in pidfile and "pid" not in pidfile.lower():
        advice = f"{_SYNTAX}; if this really is the pidfile, write ./{pidfile}"
        raise SmartLineError(f"{pidfile} does not look like a pidfile", advice)
    return SmartLine(pidfile, freq, command)


def _cut_at_blank(text: str) -> tuple[str, str]:
    """Split text at the first space or tab."""
    end = min((at for at in (text.find(" "), text.find("\t")) if at >= 0), default=len(text))
    return text[:end], text[end:].strip(" \t")


def _parse_freq(text: str) -> Ns:
    if not text:
        raise SmartLineError("missing FREQ after the comma", "for example, use PIDFILE,10 COMMAND")
    try:
        return keys.parse_patience(text)
    except ValueError as error:
        advice = "for example, use PIDFILE,10 COMMAND"
        if not text[0].isdigit():
            advice += f"; a pidfile with a comma {_OTHER_FORM}"
        raise SmartLineError(f"invalid FREQ: {error}", advice) from None


def normalize_path(directory: str, path: str) -> str:
    """Resolve a path against `directory` and collapse `//`, `.` and `..` lexically.

    If `directory` is "", a relative path stays relative.
    """
    whole = path if path.startswith("/") or not directory else f"{directory}/{path}"
    kept: list[str] = []
    for part in whole.split("/"):
        if part == ".." and kept and kept[-1] != "..":
            kept.pop()
        elif part not in ("", ".") and not (part == ".." and whole.startswith("/")):
            kept.append(part)
    return ("/" if whole.startswith("/") else "") + "/".join(kept)


def find_clashes(spec: MasterSpec) -> Iterator[tuple[str, str]]:
    """Yield (daemon name, message) for each daemon whose pidfile is already in use.

    Relative paths are resolved against the master's `chdir`.
    """
    directory = spec.chdir or ""
    taken: dict[str, str] = {}
    for key, path in (
        ("pidfile", spec.pidfile),
        ("pidfile2", spec.pidfile2),
        ("safe-pidfile", spec.safe_pidfile),
    ):
        if path is not None:
            taken[normalize_path(directory, path)] = f"already used as the master's {key}"
    for daemon in spec.daemons:
        if daemon.pidfile is None:
            continue
        path, origin = normalize_path(directory, daemon.pidfile), daemon.origin
        if path in taken:
            yield daemon.name, taken[path]
        else:
            place = f"{origin.file}:{origin.line}" if origin.line else origin.file
            taken[path] = f"already used as the pidfile of {daemon.name} ({place})"
