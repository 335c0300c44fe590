"""Parsers and checks for log destinations and log rotation."""

from __future__ import annotations

from lowsuper.core.base.units import parse_int, parse_size
from lowsuper.core.spec.model import EARLY
from lowsuper.core.spec.values import ConfigProblem, OutputTarget

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from lowsuper.config.read.option import Option
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec

MAX_BACKUPS = 999
RING_BYTES = 256 * 1024
MIN_RING_BYTES, MAX_RING_BYTES = 4096, 64 << 20
MIN_FILE_BYTES = 4096
SYSLOG_SOCKET, JOURNAL_SOCKET = "/dev/log", "/run/systemd/journal/socket"
_STREAM_NAMES = ("stdout", "stderr", "null")
_ALIASES = {
    "/dev/stdout": "stdout",
    "/dev/fd/1": "stdout",
    "/proc/self/fd/1": "stdout",
    "/dev/stderr": "stderr",
    "/dev/fd/2": "stderr",
    "/proc/self/fd/2": "stderr",
    "/dev/null": "null",
}


def parse_output(text: str) -> OutputTarget:
    """Parse a log destination: a stream name, `ring`, `syslog`, `journal` or a path."""
    word = _ALIASES.get(text, text)
    if word in _STREAM_NAMES:
        return OutputTarget(word)
    kind, colon, argument = text.partition(":")
    if kind == "ring":
        return OutputTarget("ring", size=_parse_ring(argument) if colon else RING_BYTES)
    if not text:
        raise ValueError("must not be empty")
    if "\0" in text:
        raise ValueError("must not contain a NUL byte")
    if kind == "syslog":
        return _parse_syslog(argument if colon else SYSLOG_SOCKET)
    if text == "journal":
        return OutputTarget("journal", JOURNAL_SOCKET, RING_BYTES)
    if "/" not in text:
        raise ValueError(
            f"expected {', '.join(_STREAM_NAMES)}, ring[:SIZE], syslog[:ADDRESS], journal "
            "or a path containing a slash"
        )
    if text.rpartition("/")[2] in ("", ".", ".."):
        raise ValueError("must be a file, not a directory")
    return OutputTarget("file", path=text)


def _parse_syslog(address: str) -> OutputTarget:
    if "/" in address and "://" not in address:
        return OutputTarget("syslog", address, RING_BYTES)
    host, _, port = address.rpartition(":")
    is_bracketed = host.startswith("[") and host.endswith("]")
    host, punctuation = (host[1:-1], ".-_:%") if is_bracketed else (host, ".-_")
    if not (host and host.isascii() and all(x.isalnum() or x in punctuation for x in host)):
        raise ValueError("expected syslog:PATH, syslog:HOST:PORT or syslog:[IPV6]:PORT")
    return OutputTarget("syslog", size=RING_BYTES, host=host, port=parse_int(port, 1, 65535))


def _parse_ring(text: str) -> int:
    size = parse_size(text)
    if not MIN_RING_BYTES <= size <= MAX_RING_BYTES:
        raise ValueError("ring size must be between 4k and 64M")
    return size


def parse_maxsize(text: str) -> int:
    """Parse the rotation size in bytes; a minimum of 4k prevents constant rotation."""
    size = parse_size(text)
    if size < MIN_FILE_BYTES:
        raise ValueError("must be at least 4k")
    if size >= 1 << 62:
        raise ValueError("exceeds the maximum file size")
    return size


def parse_backups(text: str) -> int:
    """Parse the number of rotated log files to keep, from 0 to 999."""
    return parse_int(text, 0, MAX_BACKUPS)


def parse_backup_name(text: str) -> str:
    """Validate the path to which the master's log is rotated."""
    if text.rpartition("/")[2] in ("", ".", ".."):
        raise ValueError("must be a file, not a directory")
    return text


def apply_default(spec: MasterSpec, option: Option, problems: list[ConfigProblem]) -> MasterSpec:
    """Apply the master's `log` option to every daemon that has no log destination.

    Older files may use `log` as a placeholder, so an invalid value is only a warning.
    """
    try:
        output = parse_output(option.value)
    except ValueError as error:
        problems.append(ConfigProblem(option.origin, f"{error}; option ignored", is_error=False))
        return spec
    return spec.replace(
        daemons=tuple(
            daemon.replace(log=output) if daemon.log is None and daemon.tty is None else daemon
            for daemon in spec.daemons
        )
    )


def apply_timestamps(spec: MasterSpec, problems: list[ConfigProblem]) -> MasterSpec:
    """Apply the `log-timestamps` option to every daemon that sets neither its key nor `tty`."""

    def apply(daemon: DaemonSpec) -> DaemonSpec:
        if daemon.log_timestamps is not None or daemon.tty is not None:
            return daemon
        if daemon.start != EARLY:
            return daemon.replace(log_timestamps=True)
        origin, advice = daemon.origin.of_key("start", EARLY), "add log_timestamps = false"
        reason = "log-timestamps does not apply to a daemon that starts before the master"
        problems.append(ConfigProblem(origin, reason, daemon.name, advice, is_error=False))
        return daemon

    return spec.replace(daemons=tuple(map(apply, spec.daemons)))


def find_problems(
    spec: MasterSpec, fields: Iterable[str], daemons: Iterable[DaemonSpec]
) -> Iterator[tuple[str, str, str, str, bool]]:
    """Yield (daemon or "", key, reason, advice, is_error) for each unusable log setting.

    `fields` lists the master's rotation settings that are set. `daemons` lists the daemons that use
    rotation, a ring buffer, `log_stderr` or `log_timestamps`.
    """
    has_log = spec.logto or spec.logto2 or spec.daemonize or spec.daemonize2
    jailed = "not supported in a jail, because the logger process would have to run outside it"
    for field in fields:
        key = field.replace("_", "-")
        if spec.jail is not None:
            yield (
                "",
                key,
                jailed,
                "rotate the file with an external tool, and use touch-logreopen",
                True,
            )
        elif not has_log:
            # Only a warning, because uWSGI accepts this.
            yield "", key, "has no effect without a log file", "add logto = FILE", False
    if spec.log_backups is not None and spec.log_backupname is not None:
        yield (
            "",
            "log-backupname",
            "conflicts with log-backups, which numbers rotated files",
            "",
            True,
        )
    for daemon in daemons:
        key = next((key for key in _KEYS if getattr(daemon, key) is not None), "log")
        kinds = {each.kind for each in (daemon.log, daemon.log_stderr) if each is not None}
        if daemon.log_stderr is not None and daemon.log_stderr.kind == "ring":
            reason = "a ring buffer is not supported for standard error alone"
            yield daemon.name, "log_stderr", reason, "use a file, or log = ring", True
        elif daemon.tty is not None and (daemon.log_stderr is not None or daemon.log_timestamps):
            reason = "conflicts with tty, which sets standard input, output and error"
            key = "log_timestamps" if daemon.log_stderr is None else "log_stderr"
            yield daemon.name, key, reason, "remove one of them", True
        elif spec.jail is not None and (key != "log" or "ring" in kinds):
            advice = "write to a file, and rotate it with logrotate's copytruncate option"
            yield daemon.name, key, jailed, advice, True
        elif key != "log" and "file" not in kinds:
            yield daemon.name, key, "has no effect without a log file", "add log = FILE", True


_KEYS = ("log_maxsize", "log_max_age", "log_backups")
