"""What daemons write to, from one program of the master's to the next: see `log.tee`."""

from __future__ import annotations

from lowsuper.linux.kept import Kept

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from lowsuper.core.handover import SavedOutputs, SavedTeeFiles

    Word = tuple[int, int, int, int, bytes, int]
    Ends = tuple[int, tuple[int, int], Mapping[int, int], Mapping[int, int]]
    """A place, the master's outputs, and what each is read from and written to."""


def pack(
    queue: Iterable[Word], ends: Mapping[str, Ends], memory_fd: int, process: Sequence[int] | None
) -> SavedTeeFiles:
    """Return all of it as plain values and descriptors.

    Args:
        queue: what the process is still to be told.
        ends: of each daemon.
        memory_fd: of the rings.
        process: its pidfd and channel, if it runs.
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
    """Return the queue and the ends that `pack` was given."""
    queue: list[Word] = [(*word[:4], word[4].encode(), word[5]) for word in known["queue"]]
    ends: dict[str, Ends] = {
        name: (place, (outputs[0], outputs[1]), dict(read_fds), dict(write_fds))
        for name, (place, outputs, read_fds, write_fds) in known["ends"].items()
    }
    return queue, ends
