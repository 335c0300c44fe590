"""Writes and reads the sealed memfd that carries a master's state across execve(2)."""

from __future__ import annotations

import os

import lowsuper
from lowsuper.core.base.errors import LowsuperError, suppress
from lowsuper.core.base.jsonline import decode, encode
from lowsuper.linux import listener, native
from lowsuper.linux.native import lib

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from lowsuper.core.saved_state import SavedState

VERSION, MIN_VERSION = 3, 1
"""The current and the oldest readable version of the state format.

Increment VERSION if an earlier release would misinterpret the new state; that release then refuses
it.
"""


def write(state: SavedState) -> int:
    """Return a sealed file with the state. The caller closes it."""
    fd = native.memfd_create("lowsuper-state", sealable=True)
    try:
        data = memoryview(encode(state).encode())
        while data:
            data = data[os.write(fd, data) :]
        native.seal(fd)
    except BaseException:
        os.close(fd)
        raise
    return fd


def read(fd: int) -> SavedState:
    """Return the state in a file, with all keys of the current format.

    Raises:
        LowsuperError: the file is not a saved state, or this release does not support it.
    """
    try:
        is_sealed = native.is_sealed(fd)
    except OSError:
        is_sealed = False
    if not is_sealed:
        raise LowsuperError("LOWSUPER_REEXEC is for internal use; unset it")
    fields = decode(os.pread(fd, os.fstat(fd).st_size, 0).decode())
    version = fields["version"]
    if not MIN_VERSION <= version <= VERSION:
        raise LowsuperError(
            f"unsupported state version {version} written by lowsuper {fields['release']} "
            f"({lowsuper.__version__} supports versions up to {VERSION}); restart the master"
        )
    if fields["tongue"] != lib.LOWSUPER_PROTOCOL_VERSION:
        raise LowsuperError("incompatible internal protocol version; restart the master")
    if version < 2:
        _upgrade_to_2(fields)
    if version < 3:
        _upgrade_to_3(fields)
    state: SavedState = fields
    return state


def _upgrade_to_2(fields: dict[str, Any]) -> None:
    fields.setdefault("files", [])
    if fields["tee"] is not None:
        fields["tee"].setdefault("queue", [])
    for daemon_run in fields["runs"]["lives"].values():
        daemon_run.setdefault("main_status", None)
    listeners = fields["listeners"]
    for key, (fd, *file) in listeners.items():
        kind, _, rest = key.partition(" ")
        path = rest.rpartition(" ")[0]
        directory_fd = -1
        if kind == "unix":
            with suppress(OSError):  # the socket file is then never removed
                directory_fd = listener.open_directory_of(path)[0]
        listeners[key] = [fd, directory_fd, *file]


def _upgrade_to_3(fields: dict[str, Any]) -> None:
    fields.update(announce=-1, stats={}, idle={})
    fields.setdefault("users", [])
    fields.setdefault("legions", None)
    fields.setdefault("partner", None)
    fields["domains"].setdefault("fences", None)
    # Version 2 lists sockets that its previous re-exec has closed.
    fields["listeners"] = {
        key: saved for key, saved in fields["listeners"].items() if saved[0] in fields["fds"]
    }
    for client in fields["access"]["clients"]:
        client.append({})
    surroundings = fields["surroundings"]
    configured = fields["spec"].get("chdir") or fields["start"]
    surroundings["return_directory"] = surroundings.pop("directory") and configured
    runs = fields["runs"]
    runs.update(smart=None, checks={})
    if runs["told"] is not None:
        runs["told"].setdefault("marks", {})
        runs["told"].update(deadlines={}, pipes={})
    for spec, _ in fields["daemons"]:
        # A daemon became ready no later than the last entry of its history.
        notes = fields["chronicles"].get(spec["name"], {}).get("notes")
        if notes:
            delay = spec.get("health_grace") or spec.get("health_every") or 0
            runs["checks"][spec["name"]] = notes[-1][0] + delay
