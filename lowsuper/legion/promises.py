"""The promise file, which preserves a node's binding votes across agent restarts.

With this file, a restarted agent need not wait for its earlier promises to expire. A legion that
uses etcd saves its last lord instead, to detect a loss of etcd's data. The master opens the file in
the runtime directory and passes the descriptor to the agent. It contains one line: a CRC followed
by JSON. Content that is corrupt or from an earlier boot is ignored.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from zlib import crc32
lazy from typing import Any

from lowsuper.core.base import jsonline
from lowsuper.core.base.units import Ns
from lowsuper.legion.udp.states import Member, SavedPromises
from lowsuper.linux import proc

MAX_SIZE = 65536
_CANDIDATE_FIELDS = ("valor", "name", "uuid", "seen", "unix", "seq")


class PromiseFile:
    """Reads and writes the file that preserves votes across agent restarts."""

    def __init__(self, fd: int) -> None:
        """Read the file and keep `fd` open. If `fd` is invalid, nothing will be saved."""
        self._fd = fd
        self._entries: dict[str, object] = {}
        self._text = b""
        try:
            self._boot = proc.read_boot_id()
            self._text = os.pread(fd, MAX_SIZE, 0).partition(b"\n")[0]
        except OSError:
            self._fd = -1

    def load(self, legion: str) -> SavedPromises | None:
        """Return the promises that the previous agent saved for a legion, or None."""
        return self.read_entry(legion, _parse_entry)

    def read_entry[T](self, legion: str, parse: Callable[[Any], T]) -> T | None:
        """Return the previous agent's entry for a legion, or None if it is missing or invalid.

        An unprivileged process wrote the file, so call this only after dropping privileges.
        """
        checksum, _, line = self._text.partition(b" ")
        if not line or checksum != b"%08x" % crc32(line):
            return None
        try:
            document = jsonline.decode(line.decode("ascii"))
            return parse(document["legions"][legion]) if document["boot"] == self._boot else None
        except ArithmeticError, AttributeError, LookupError, TypeError, ValueError:
            return None
        except RecursionError:
            return None

    def save(self, legion: str, promises: SavedPromises | None) -> None:
        """Save the current promises for a legion; None marks them as unknown."""
        # The first call always writes, to replace the previous agent's data.
        if promises is None and self._entries.get(legion, "") is None:
            return
        entry = None
        if promises is not None:
            member = promises.chosen
            chosen = (
                None if member is None else [getattr(member, name) for name in _CANDIDATE_FIELDS]
            )
            entry = {"at": promises.at, "loose": promises.shared_promise_at, "chosen": chosen}
            if member is not None:
                entry["until"] = member.promised_until
        self.write_entry(legion, entry)

    def write_entry(self, legion: str, entry: object) -> None:
        """Replace a legion's entry with a JSON value."""
        if self._fd < 0:
            return
        self._entries[legion] = entry
        line = jsonline.encode({"boot": self._boot, "legions": self._entries}).encode().strip()
        os.lseek(self._fd, 0, os.SEEK_SET)
        try:
            os.write(self._fd, b"%08x %s\n" % (crc32(line), line))
        except OSError:
            # A partial line fails the CRC check, so the next agent waits as if it had no file.
            self._fd = -1


def _parse_entry(entry: Any) -> SavedPromises | None:  # noqa: ANN401  # JSON
    """Parse one legion's entry in the promise file.

    Raises:
        ArithmeticError, LookupError, TypeError, ValueError: The entry is malformed.
    """
    if entry is None:
        return None
    chosen = None
    if entry["chosen"] is not None:
        valor, name, uuid, seen, unix, seq = entry["chosen"]
        if not (isinstance(name, str) and isinstance(uuid, str)):
            raise TypeError
        numbers = [int(value) for value in (valor, seen, unix, seq)]
        valor, seen, unix, seq = numbers
        chosen = Member(valor, name, uuid, seen, unix, vote=(valor, uuid), seq=seq, wish=uuid)
        chosen = chosen.replace(promised_until=int(entry.get("until", 0)))
    return SavedPromises(Ns(int(entry["at"])), Ns(int(entry["loose"])), chosen)
