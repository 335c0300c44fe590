"""The promise file, which preserves a node's binding votes across agent restarts.

With this file, a restarted agent need not wait for its earlier promises to expire. The master opens
it in the runtime directory and passes the descriptor to the agent. It contains one line: a CRC
followed by JSON. Content that is corrupt or from an earlier boot is ignored.
"""

from __future__ import annotations

import os
from zlib import crc32

from lowsuper.core import jsonline
from lowsuper.core.units import Ns
from lowsuper.legion.election_states import Member, Memory

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

LONGEST = 65536
_CHOSEN = ("valor", "name", "uuid", "seen", "unix", "seq")


class Store:
    """Reads and writes the file that preserves votes across agent restarts."""

    def __init__(self, fd: int) -> None:
        """Read the file and keep `fd` open. If `fd` is invalid, nothing will be saved."""
        self._fd = fd
        self._kept: dict[str, object] = {}
        self._text = b""
        try:
            with open("/proc/sys/kernel/random/boot_id", "rb") as file:
                self._boot = file.read().strip().decode("ascii")
            self._text = os.pread(fd, LONGEST, 0).partition(b"\n")[0]
        except OSError:
            self._fd = -1

    def recall(self, legion: str) -> Memory | None:
        """Return the promises that the previous agent saved for a legion, or None.

        An unprivileged process wrote the file, so call this only after dropping privileges.
        """
        total, _, line = self._text.partition(b" ")
        if not line or total != b"%08x" % crc32(line):
            return None
        try:
            said = jsonline.decode(line.decode("ascii"))
            return _read(said["legions"][legion]) if said["boot"] == self._boot else None
        except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError):
            return None
        except RecursionError:
            return None

    def keep(self, legion: str, memory: Memory | None) -> None:
        """Save the current promises for a legion; None marks them as unknown."""
        # The first call always writes, to replace the previous agent's data.
        if self._fd < 0 or (memory is None and self._kept.get(legion, "") is None):
            return
        said = None
        if memory is not None:
            member = memory.chosen
            chosen = None if member is None else [getattr(member, name) for name in _CHOSEN]
            said = {"at": memory.at, "loose": memory.loose, "chosen": chosen}
        self._kept[legion] = said
        line = jsonline.encode({"boot": self._boot, "legions": self._kept}).encode().strip()
        os.lseek(self._fd, 0, os.SEEK_SET)
        try:
            os.write(self._fd, b"%08x %s\n" % (crc32(line), line))
        except OSError:
            # A partial line fails the CRC check, so the next agent waits as if it had no file.
            self._fd = -1


def _read(said: Any) -> Memory | None:  # noqa: ANN401  # JSON
    """Parse one legion's entry in the promise file.

    Raises:
        ArithmeticError, LookupError, TypeError, ValueError: The entry is malformed.
    """
    if said is None:
        return None
    chosen = None
    if said["chosen"] is not None:
        valor, name, uuid, seen, unix, seq = said["chosen"]
        if not (isinstance(name, str) and isinstance(uuid, str)):
            raise TypeError
        numbers = [int(each) for each in (valor, seen, unix, seq)]
        valor, seen, unix, seq = numbers
        chosen = Member(valor, name, uuid, seen, unix, vote=(valor, uuid), seq=seq, wish=uuid)
    return Memory(Ns(int(said["at"])), Ns(int(said["loose"])), chosen)
