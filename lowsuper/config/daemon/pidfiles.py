"""Parse `smart-attach-daemon` values and detect shared pidfiles.

Paths are compared as strings. Aliases through links are detected only at run time, by the pidfile
lock.
"""

from __future__ import annotations

from collections.abc import Iterator

from lowsuper.config.daemon import keys
from lowsuper.core.base.record import Record
from lowsuper.core.base.units import AmbiguousValueError
from lowsuper.core.spec.values import normalize_path
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.spec.model import MasterSpec

_SYNTAX = "expected PIDFILE COMMAND or PIDFILE,FREQ COMMAND"
_OTHER_FORM = "needs attach-daemon2 or a [daemon:NAME] section"


class SmartDaemonSyntaxError(ValueError):
    """A `smart-attach-daemon` value is invalid."""

    def __init__(self, reason: str, advice: str = _SYNTAX) -> None:
        super().__init__(reason)
        self.reason = reason
        self.advice = advice


class SmartDaemonOption(Record):
    """The fields of `smart-attach-daemon = PIDFILE[,FREQ] COMMAND`."""

    pidfile: str
    freq: Ns | None  # None: not given
    command: str


def parse_smart(text: str) -> SmartDaemonOption:
    """Parse `PIDFILE[,FREQ] COMMAND`.

    As in uWSGI, the pidfile cannot contain a space or a comma. Unlike in uWSGI, a tab is also a
    separator.

    Raises:
        SmartDaemonSyntaxError: A field is missing or invalid.
        AmbiguousValueError: FREQ is ambiguous.
    """
    head, command = _split_at_whitespace(text.strip(" \t"))
    if not head:
        raise SmartDaemonSyntaxError("missing pidfile and command")
    if head[0] in "\"'" or head.endswith("\\"):
        reason = "the pidfile path cannot be quoted or escaped"
        raise SmartDaemonSyntaxError(reason, f"a pidfile with spaces {_OTHER_FORM}")
    pidfile, comma, freq_text = head.partition(",")
    if not pidfile:
        raise SmartDaemonSyntaxError("missing pidfile before the comma")
    try:
        keys.parse_pidfile(pidfile)
    except ValueError as error:
        raise SmartDaemonSyntaxError(f"invalid pidfile: {error}") from None
    freq = _parse_freq(freq_text) if comma else None
    if not command:
        raise SmartDaemonSyntaxError("missing command after the pidfile")
    if command.startswith(","):
        raise SmartDaemonSyntaxError("unexpected space before the comma")
    if "/" not in pidfile and "pid" not in pidfile.lower():
        advice = f"{_SYNTAX}; if this really is the pidfile, write ./{pidfile}"
        raise SmartDaemonSyntaxError(f"{pidfile} does not look like a pidfile", advice)
    return SmartDaemonOption(pidfile, freq, command)


def _split_at_whitespace(text: str) -> tuple[str, str]:
    """Split text at the first space or tab."""
    end = min((at for at in (text.find(" "), text.find("\t")) if at >= 0), default=len(text))
    return text[:end], text[end:].strip(" \t")


def _parse_freq(text: str) -> Ns:
    if not text:
        raise SmartDaemonSyntaxError(
            "missing FREQ after the comma", "for example, use PIDFILE,10 COMMAND"
        )
    try:
        return keys.parse_timeout(text)
    except AmbiguousValueError:
        raise
    except ValueError as error:
        advice = "for example, use PIDFILE,10 COMMAND"
        if not text[0].isdigit():
            advice += f"; a pidfile with a comma {_OTHER_FORM}"
        raise SmartDaemonSyntaxError(f"invalid FREQ: {error}", advice) from None


def find_conflicts(spec: MasterSpec) -> Iterator[tuple[str, str]]:
    """Yield (daemon name, message) for each daemon whose pidfile is already in use.

    Relative paths are resolved against the master's `chdir`.
    """
    directory = spec.chdir or ""
    in_use: dict[str, str] = {}
    for key, path in (
        ("pidfile", spec.pidfile),
        ("pidfile2", spec.pidfile2),
        ("safe-pidfile", spec.safe_pidfile),
    ):
        if path is not None:
            in_use[normalize_path(directory, path)] = f"already used as the master's {key}"
    for daemon in spec.daemons:
        if daemon.pidfile is None:
            continue
        path = normalize_path(directory, daemon.pidfile)
        origin = daemon.origin
        if path in in_use:
            yield daemon.name, in_use[path]
        else:
            location = f"{origin.file}:{origin.line}" if origin.line else origin.file
            in_use[path] = f"already used as the pidfile of {daemon.name} ({location})"
