"""Lets the system's master run without its log file, which may be on a damaged disk."""

# /dev/kmsg is a log that needs no disk, but the kernel limits its rate, and refuses writes of more
# than about 1000 bytes.

from __future__ import annotations

import os
from collections.abc import Callable
from errno import ENXIO
from stat import S_ISFIFO
from time import monotonic, sleep

from lowsuper.core.spec.devices import is_within
from lowsuper.core.spec.machine import MEMORY_LOG
from lowsuper.init.mount_points import resolve_all
from lowsuper.log.directories import create_for_master
from lowsuper.log.master import open_log
lazy from lowsuper.core.spec.devices import DeviceStatus
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.linux.paths import pathpolicy
lazy from lowsuper.master.master import MasterProcess

MEMORY_LOG_BYTES = 512 << 10  # for the file, and again for its one backup
_MEMORY_SETTINGS = {
    "logto": MEMORY_LOG,
    "logto2": None,
    "log_maxsize": MEMORY_LOG_BYTES,
    "log_backups": 1,
    "log_backupname": None,
}
READER_TIMEOUT_SECONDS = 5  # an early daemon may be about to read a FIFO
_open_fifos: dict[str, int] = {}  # closing a probed FIFO would signal EOF to its reader


def follow_mounts(
    master: MasterProcess, wanted: MasterSpec, changed: dict[str, DeviceStatus]
) -> None:
    """Move the log to memory when its disk goes away, and back to the `wanted` file later."""
    path = wanted.logto2 or wanted.logto or ""
    real = resolve_all((path, *changed))  # /var/log may be a link to a data disk
    states = [
        each
        for target, each in changed.items()
        if target != "/" and (is_within(path, target) or is_within(real[path], real[target]))
    ]
    if (root := changed.get("/")) is not None and root.is_available:
        states.append(root)  # an unavailable root need not hold the log, and cannot go away
    is_available = all(each.is_available for each in states)
    if not states or is_available != (master.spec.logto == MEMORY_LOG):
        return
    if is_available:
        spec = replace_unwritable_logs(wanted, master.log_line)
    else:  # an open file would also keep the kernel from reusing the device name
        spec = wanted.replace(**_MEMORY_SETTINGS)
    master.log.configure(spec.logto2 or spec.logto, spec.log_date, spec.log_format)
    master.supervisor.switch_log_settings(spec)
    master.config.configure_logs(spec)


def log_settings(spec: MasterSpec) -> dict[str, str | int | None]:
    """Return the settings that logging to memory overrides."""
    return {name: getattr(spec, name) for name in _MEMORY_SETTINGS}


def replace_unwritable_logs(
    spec: MasterSpec, report: Callable[[str], None], *, waits: bool = False
) -> MasterSpec:
    """Return the configuration with `MEMORY_LOG` in place of a log file that cannot be opened."""
    for path in filter(None, (spec.logto, spec.logto2)):
        try:
            if spec.log_mkdir:
                create_for_master(spec, path)
            _probe(path, READER_TIMEOUT_SECONDS if waits else 0)
        except OSError as error:
            report(f"boot: cannot open {path}: {error.strerror}; logging to {MEMORY_LOG}")
            return spec.replace(**_MEMORY_SETTINGS)
    return spec


def _probe(path: str, reader_timeout: float) -> None:
    """Raise OSError if a log file cannot be opened or created. Leave no new file behind."""
    if not os.path.exists(path):
        os.close(open_log(path))
        with pathpolicy.ResolvedPath(path, "replace") as file:
            os.unlink(file.entry)  # the master may have to create it as another user
    elif S_ISFIFO(os.stat(path).st_mode):
        _probe_fifo(path, reader_timeout)
    else:
        os.close(open_log(path))


def _probe_fifo(path: str, timeout: float) -> None:
    """Raise OSError if a FIFO gets no reader in time, since opening it would block the master."""
    deadline = monotonic() + timeout
    while True:
        try:
            fd = pathpolicy.open_path(path, "master-log", os.O_WRONLY | os.O_NONBLOCK)
            break
        except OSError as error:
            if error.errno != ENXIO or monotonic() >= deadline:
                raise
        sleep(0.1)
    if path in _open_fifos:
        os.close(_open_fifos[path])
    _open_fifos[path] = fd
