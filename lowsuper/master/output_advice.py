"""Tells the reader of a problem where to find a daemon's output."""

from __future__ import annotations

from lowsuper.log import tail
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.log import streams
lazy from lowsuper.log.master import MasterLog
lazy from lowsuper.master.logs import LogManager


def advise_on_output(spec: DaemonSpec, logs: LogManager, master_log: MasterLog) -> str:
    """Return "see lowsuper logs NAME" if that can show the output, or else say where it goes."""
    errors = streams.stderr_spec(spec)
    has_output = _can_show(spec, logs)
    has_errors = _can_show(errors, logs)
    places = []
    if has_output and has_errors and errors is not spec:
        places.append(f"lowsuper logs --both {spec.name}")
    elif has_output:
        places.append(f"lowsuper logs {spec.name}")
    elif has_errors:
        places.append(f"lowsuper logs --stderr {spec.name}")
    if not has_output:
        places.append(_locate(spec, master_log))
    if not has_errors:
        places.append(_locate(errors, master_log))
    if found := " and ".join(dict.fromkeys(filter(None, places))):
        return f"see {found}"
    return "find the cause (log = null discards its output)"


def _can_show(spec: DaemonSpec, logs: LogManager) -> bool:
    return tail.is_stored(spec, logs.find_rings(spec)) and not _find_device(spec)


def _find_device(spec: DaemonSpec) -> str:
    """Return the terminal or other special file that receives a daemon's output, or ""."""
    if spec.log is None:
        return spec.tty or ""
    is_special = spec.log.kind == "file" and spec.log.path.startswith(("/dev/", "/proc/"))
    return spec.log.path if is_special else ""


def _locate(spec: DaemonSpec, master_log: MasterLog) -> str:
    """Return the destination of output that `logs` cannot show, or "" if it is discarded."""
    path = _find_device(spec) or tail.find_master_file(spec, master_log)
    return path or tail.name_destination(spec)
