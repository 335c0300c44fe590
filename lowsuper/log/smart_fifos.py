"""Named pipes between smart daemons and their relays, which a later master can find again.

As with the logger, the daemon opens its FIFO for reading too, so the pipe cannot break. The FIFOs
are `relay-KEY/DESCRIPTOR.RANDOM` in the state directory, where KEY identifies the pidfile. The read
end carries a flock(2), so a FIFO without one has lost its relay.

A relay also copies a smart daemon's default output to one of its rings.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from fcntl import LOCK_EX, LOCK_NB, flock

from lowsuper.linux.files import closing_fd
from lowsuper.linux.paths.safepath import locate_file
from lowsuper.log.streams import FIFO_FLAGS, UNBREAKABLE_FLAGS, state_directory
from lowsuper.pidfile.records import make_key
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.linux.paths import statedir


def directory_of(master: MasterSpec, pidfile: str) -> str:
    """Return the directory for the FIFOs of one smart daemon."""
    return f"{state_directory(master)}/relay-{make_key(locate_file(pidfile))}"


def _make_name(target: int) -> str:
    return f"{target}.{os.urandom(4).hex()}"


# A pipe that is also open for reading confuses some programs, such as asyncio's
# `connect_write_pipe`. They need a file with `log_direct`. `reload_command` gets such a pipe too.
def create(directory: str, target: int) -> tuple[int, int]:
    """Return the relay's and the daemon's end of a new FIFO, or raise OSError."""
    name = _make_name(target)
    with ExitStack() as stack, ExitStack() as on_error:
        stack.callback(os.close, dir_fd := statedir.open_directory(directory)[1])
        os.mkfifo(name, 0o600, dir_fd=dir_fd)
        on_error.callback(os.close, read_fd := _open_locked(name, dir_fd))
        os.fchmod(read_fd, 0o660)  # the daemon's user becomes the owner
        write_fd = os.open(name, UNBREAKABLE_FLAGS, dir_fd=dir_fd)
        on_error.pop_all()
    return read_fd, write_fd


def take_over(directory: str, target: int, name: str, source_fd: int) -> None:
    """Move a FIFO from the directory `source_fd` for `open_abandoned`, or raise OSError."""
    with closing_fd(statedir.open_directory(directory)[1]) as dir_fd:
        os.rename(name, _make_name(target), src_dir_fd=source_fd, dst_dir_fd=dir_fd)


# A smart daemon blocks once its master and its logger or relay have been killed. The next master
# resumes reading if the configuration file, the daemon and the pidfile have kept their names.
def open_abandoned(directory: str, held: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the daemon's descriptor number and a borrowed read end of each FIFO without a relay.

    `held` has the read ends of the relays that this master supervises.
    """
    if (held and _holds_all(directory, held)) or not os.path.isdir(directory):
        return
    with closing_fd(statedir.open_directory(directory)[1]) as dir_fd:
        for name in os.listdir(dir_fd):
            with suppress(BlockingIOError), open(_open_locked(name, dir_fd), "rb", 0) as fifo:
                yield 2 if name.startswith("2.") else 1, fifo.fileno()


def _holds_all(directory: str, held: Sequence[int]) -> bool:
    """Return whether each file is open already. That saves verifying the directory's path."""
    known = {(each.st_dev, each.st_ino) for each in map(os.fstat, held)}
    try:
        files = [os.lstat(f"{directory}/{name}") for name in os.listdir(directory)]
    except OSError:
        return False
    return all((each.st_dev, each.st_ino) in known for each in files)


def _open_locked(name: str, dir_fd: int) -> int:
    fd = os.open(name, FIFO_FLAGS, dir_fd=dir_fd)
    try:
        flock(fd, LOCK_EX | LOCK_NB)
    except OSError:
        os.close(fd)
        raise
    return fd


def remove(read_fd: int) -> None:
    """Remove the FIFO of a relay that has finished, unless it is a pipe or a terminal."""
    with suppress(OSError):
        path = os.readlink(f"/proc/self/fd/{read_fd}")
        if os.path.basename(directory := os.path.dirname(path)).startswith("relay-"):
            os.unlink(path)
            os.rmdir(directory)
