"""Read the dependencies of an ELF file; see elf(5).

Unlike ldd(1), this works for any architecture and executes nothing.
"""

from __future__ import annotations

import os
import struct
from typing import NamedTuple

PT_LOAD, PT_DYNAMIC, PT_INTERP = 1, 2, 3
DT_NEEDED, DT_STRTAB, DT_RPATH, DT_RUNPATH = 1, 5, 15, 29
MAGIC = b"\x7fELF"


class Elf(NamedTuple):
    """The information that the kernel and the dynamic linker use to load a file."""

    machine: int
    interpreter: str  # "" for static programs and most libraries
    needed: list[str]
    search_path: list[str]  # may contain $ORIGIN


def parse_elf(data: bytes) -> Elf:
    """Parse an ELF file, or raise ValueError if it is truncated or malformed."""
    try:
        return _parse(data)
    except struct.error, LookupError, ValueError, OverflowError:
        raise ValueError("truncated or malformed ELF file") from None


def _parse(data: bytes) -> Elf:
    order = "<" if data[5] == 1 else ">"
    header, segment, dynamic = {
        1: ("18xH8xI10xHH", "III4xI", "iI"),
        2: ("18xH12xQ14xHH", "I4xQQ8xQ", "qQ"),
    }[data[4]]
    machine, table, entry_size, count = struct.unpack_from(order + header, data)

    def read_string(offset: int) -> str:
        return os.fsdecode(data[offset : data.index(0, offset)])

    interpreter, tags, loaded = "", [], []
    for index in range(count):
        position = table + index * entry_size
        kind, offset, address, size = struct.unpack_from(order + segment, data, position)
        if size and offset + size > len(data):
            raise ValueError
        if kind == PT_INTERP:
            interpreter = read_string(offset)
        elif kind == PT_DYNAMIC:
            tags = list(struct.iter_unpack(order + dynamic, data[offset : offset + size]))
        elif kind == PT_LOAD:
            loaded.append((address, size, offset))

    def read_strings(*wanted: int) -> list[str]:
        addresses = [dict(tags)[DT_STRTAB] + value for tag, value in tags if tag in wanted]
        return [
            read_string(offset + address - start)
            for address in addresses
            for start, size, offset in loaded
            if start <= address < start + size
        ]

    paths = ":".join(read_strings(DT_RPATH, DT_RUNPATH)).replace("${ORIGIN}", "$ORIGIN")
    return Elf(machine, interpreter, read_strings(DT_NEEDED), [*filter(None, paths.split(":"))])
