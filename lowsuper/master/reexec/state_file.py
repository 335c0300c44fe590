"""Writes and reads the sealed memfd that carries a master's state across execve(2)."""

from __future__ import annotations

import os

import lowsuper
from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.base.jsonline import decode, encode
from lowsuper.linux import native
from lowsuper.linux.native import lib
from lowsuper.master.reexec.state_upgrade import upgrade

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.saved_state import SavedState

VERSION = 7
MIN_VERSION = 1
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
    upgrade(fields)
    state: SavedState = fields
    return state
