"""Save and restore the tee's pipes and message queue across a re-exec; see `log.tee`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from lowsuper.linux.inherited_fds import InheritedFd
from lowsuper.log.tee_message import TeeMessage
lazy from lowsuper.core.saved_state import SavedOutputs, SavedTeeFiles

type PipeState = tuple[int, tuple[int, int], Mapping[int, int], Mapping[int, int]]
"""A daemon's ring slot, its target outputs, and its read and write descriptors by output."""


def pack(
    queue: Iterable[TeeMessage],
    pipes: Mapping[str, PipeState],
    memory_fd: int,
    process: Sequence[int] | None,
) -> SavedTeeFiles:
    """Convert the tee's state to serializable values and inherited descriptors.

    Args:
        queue: Messages that have not been sent to the tee yet.
        pipes: The output pipes of each daemon.
        memory_fd: The shared memory that holds the ring buffers.
        process: The tee's pidfd and channel, or None if it is not running.
    """
    return {
        "memory": InheritedFd(memory_fd),
        "queue": [(x.op, x.slot, x.output, x.value, x.label.decode(), x.fd) for x in queue],
        "process": process and [*map(InheritedFd, process)],
        "ends": {
            name: (slot, outputs, _inherit_fds(read_fds), _inherit_fds(write_fds))
            for name, (slot, outputs, read_fds, write_fds) in pipes.items()
        },
    }


def _inherit_fds(fds: Mapping[int, int]) -> SavedOutputs:
    return [(output, InheritedFd(fd)) for output, fd in fds.items()]


def unpack(saved: SavedTeeFiles) -> tuple[list[TeeMessage], dict[str, PipeState]]:
    """Restore the message queue and the pipes that `pack` saved."""
    queue = [
        TeeMessage(op, slot, output, value, label.encode(), fd)
        for op, slot, output, value, label, fd in saved["queue"]
    ]
    pipes: dict[str, PipeState] = {
        name: (slot, (outputs[0], outputs[1]), dict(read_fds), dict(write_fds))
        for name, (slot, outputs, read_fds, write_fds) in saved["ends"].items()
    }
    return queue, pipes
