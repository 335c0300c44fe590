"""Save and restore the tee's pipes and message queue across a re-exec; see `log.tee`."""

from __future__ import annotations

from lowsuper.linux.kept import Kept

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from lowsuper.core.handover import SavedOutputs, SavedTeeFiles

    Word = tuple[int, int, int, int, bytes, int]
    Ends = tuple[int, tuple[int, int], Mapping[int, int], Mapping[int, int]]
    """A daemon's ring slot, its target outputs, and its read and write descriptors by output."""


def pack(
    queue: Iterable[Word], ends: Mapping[str, Ends], memory_fd: int, process: Sequence[int] | None
) -> SavedTeeFiles:
    """Convert the tee's state to serializable values and inherited descriptors.

    Args:
        queue: Messages that have not been sent to the tee yet.
        pipes: The output pipes of each daemon.
        memory_fd: The shared memory that holds the ring buffers.
        process: The tee's pidfd and channel, or None if it is not running.
    """
    return {
        "memory": Kept(memory_fd),
        "queue": [(*word[:4], word[4].decode(), word[5]) for word in queue],
        "process": process and [*map(Kept, process)],
        "ends": {
            name: (place, outputs, _keep(read_fds), _keep(write_fds))
            for name, (place, outputs, read_fds, write_fds) in ends.items()
        },
    }


def _keep(fds: Mapping[int, int]) -> SavedOutputs:
    return [(output, Kept(fd)) for output, fd in fds.items()]


def unpack(known: SavedTeeFiles) -> tuple[list[Word], dict[str, Ends]]:
    """Restore the message queue and the pipes that `pack` saved."""
    queue: list[Word] = [(*word[:4], word[4].encode(), word[5]) for word in known["queue"]]
    ends: dict[str, Ends] = {
        name: (place, (outputs[0], outputs[1]), dict(read_fds), dict(write_fds))
        for name, (place, outputs, read_fds, write_fds) in known["ends"].items()
    }
    return queue, ends
