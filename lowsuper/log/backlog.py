"""Measure the output that the tee has not yet written.

The master reads this from the pipes and the shared memory instead of asking the tee, which may be
blocked, dead, or from an earlier release.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping, Sequence
from select import POLLIN, poll
from struct import Struct
from time import CLOCK_BOOTTIME, clock_gettime_ns

from lowsuper.linux.native import lib
from lowsuper.log.drain import count_unread
lazy from lowsuper.core.base.units import Ns

OUTPUTS = (0, 1)  # their rings hold the lines that are staged for writing
RING_BYTES = lib.LOWSUPER_TEE_BYTES
SLOT_BYTES = lib.LOWSUPER_RING_HEAD + RING_BYTES
_RING = Struct("4Q")  # struct lowsuper_ring: size, reserved, total, sent
_LOSS = Struct("2Q")  # struct lowsuper_tee_loss: lines, err
_BLOCKAGE = Struct("q")  # struct lowsuper_tee_blockage: since


class OutputBacklog:
    """The output that is in transit at the time when this object is created."""

    def __init__(self, memory_fd: int, pipes: Mapping[int, Sequence[int]]) -> None:
        """Measure the backlog from the tee's shared memory and each ring's input pipes."""
        self._memory_fd = memory_fd
        self._pipes = pipes
        poller = poll()
        for fds in pipes.values():
            for fd in fds:
                poller.register(fd, POLLIN)
        readable = {fd for fd, _ in poller.poll(0)}
        # A process that escaped its daemon may write forever. Beyond this offset, a ring carries
        # only later output. The margin covers staged lines and the hidden buffer of a terminal.
        self._limits: dict[int, int] = {}
        for slot, fds in pipes.items():
            unread = sum(count_unread(fd) for fd in fds if fd in readable)
            reserved, total, sent = self._read_offsets(slot)
            if unread or sent < reserved:
                self._limits[slot] = total + unread + 3 * RING_BYTES
        self._has_late_writer = False

    def _read_offsets(self, slot: int) -> tuple[int, ...]:
        """Return `reserved`, `total` and `sent` of a ring."""
        return _RING.unpack(os.pread(self._memory_fd, _RING.size, slot * SLOT_BYTES))[1:]

    def find_pending(self) -> dict[int, object]:
        """Return the rings that still have output, each with a value that changes on progress."""
        pending: dict[int, object] = {}
        # Check in the direction of the flow, so that moving bytes are not missed.
        for slot, limit in self._limits.items():
            has_unread = any(map(count_unread, self._pipes[slot]))
            reserved, _, sent = self._read_offsets(slot)
            if sent >= limit:
                self._has_late_writer = True
            elif has_unread or sent < reserved:
                pending[slot] = sent
        self._limits = {slot: self._limits[slot] for slot in pending}
        for output in OUTPUTS if pending or not self._has_late_writer else ():
            _, total, sent = self._read_offsets(output)
            if sent < total:
                # A very slow reader makes progress long before another write fits.
                is_pipe = stat.S_ISFIFO(os.fstat(output + 1).st_mode)
                pending[output] = sent, is_pipe and count_unread(output + 1)
        return pending

    def discard(self) -> int:
        """Empty the pipes and rings; return the number of lines. The tee must not be running."""
        lines = 0
        for slot, fds in self._pipes.items():
            _, total, sent = self._read_offsets(slot)
            offset = slot * SLOT_BYTES
            start = sent % RING_BYTES
            ring = os.pread(self._memory_fd, RING_BYTES, offset + lib.LOWSUPER_RING_HEAD)
            os.pwrite(self._memory_fd, bytes(_RING.size), offset)
            data = (ring[start:] + ring[:start])[: max(total - sent, 0)]
            data += b"".join(map(_read_available, fds))
            lines += data.count(b"\n") + (data[-1:] not in b"\n")
        return lines

    def cancel_reads(self) -> list[int]:
        """Reset and return the rings into which a dead tee was reading."""
        slots = []
        for slot in self._pipes:
            reserved, total, sent = self._read_offsets(slot)
            if reserved > total:
                header = _RING.pack(RING_BYTES, total, total, sent)
                os.pwrite(self._memory_fd, header, slot * SLOT_BYTES)
                slots.append(slot)
        return slots


def take_loss(memory_fd: int, output: int) -> tuple[int, int]:
    """Return and reset the number of lines that the tee failed to write, and the errno or 0."""
    offset = output * SLOT_BYTES + _RING.size
    lines, err = _LOSS.unpack(os.pread(memory_fd, _LOSS.size, offset))
    os.pwrite(memory_fd, bytes(_LOSS.size), offset)
    return max(lines, 1) if err else 0, err  # part of a line counts as one


def measure_blockage(memory_fd: int, output: int) -> Ns:
    """Return for how long the tee has been waiting to write to an output, or 0."""
    offset = output * SLOT_BYTES + _RING.size + _LOSS.size
    since: Ns = _BLOCKAGE.unpack(os.pread(memory_fd, _BLOCKAGE.size, offset))[0]
    return since and clock_gettime_ns(CLOCK_BOOTTIME) - since


def _read_available(fd: int) -> bytes:
    data = b""
    while len(data) < 2 * RING_BYTES and (size := count_unread(fd)):
        data += os.read(fd, size)
    return data
