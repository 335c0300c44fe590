"""The masters that run, and how to reach them: what the command line asks.

It reads what `control.instance` writes, and loads nothing of the master.
"""

from __future__ import annotations

import _socket
import fcntl
import os
import stat
from struct import Struct
from time import monotonic, sleep

from lowsuper.core.errors import KernelError, LowsuperError
from lowsuper.core.record import Record
from lowsuper.linux import proc, unix

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

VARIABLE = "LOWSUPER_RUNTIME_DIR"
ROOTS_DIRECTORY = "/run/lowsuper"

LONGEST_PATH = 107  # of a socket: see unix(7)
PATIENCE = 2.0  # seconds that a master that is dying gets to let go of its lock
PAUSE = 0.01
MAX_TEXT = 8192

READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC

FLOCK = Struct("hhqqi4x")  # struct flock: type, whence, start, length, pid


# The runtime directory.


def find_directory(environ: Mapping[str, str], wanted: str | None = None) -> str:
    """Return where instances are, or "": the option, its variable, or what is usual."""
    if wanted is not None:
        return wanted
    if environ.get(VARIABLE):
        return environ[VARIABLE]
    if os.geteuid() == 0:
        return ROOTS_DIRECTORY
    from lowsuper.linux.statedir import user_directories

    return next(iter(user_directories(environ)), "")


def find_others(environ: Mapping[str, str], wanted: str | None = None) -> list[str]:
    """Return where else an ordinary user may have masters: see `user_directories`."""
    if wanted is not None or environ.get(VARIABLE) or os.geteuid() == 0:
        return []
    from lowsuper.linux.statedir import user_directories

    return user_directories(environ)[1:]


# Locks.


class Holder(Record):
    """What a lock file says."""

    pid: int  # of the master; 0: it does not run, or not in our pid namespace
    file: str = ""  # the configuration; "": it was given by options only
    name: str = ""  # of the instance
    typed: str = ""  # the configuration, as below


def read_holder(name: str, dir_fd: int) -> Holder:
    """Return what is written in a lock file, if the process that wrote it still runs."""
    try:
        fd = os.open(name, READ, dir_fd=dir_fd)
    except FileNotFoundError:
        return Holder(0)
    try:
        return _parse_holder(os.read(fd, MAX_TEXT))
    finally:
        os.close(fd)


def _parse_holder(data: bytes) -> Holder:
    lines = data.decode("utf-8", "surrogateescape").split("\n")
    first, _, start = lines[0].partition(" ")
    if len(lines) < 4 or not (first.isascii() and first.isdigit()) or len(first) > 10:
        return Holder(0)
    pid = int(first) if start and proc.start_time(int(first)) == start else 0
    return Holder(pid, _unescape(lines[1]), lines[2], _unescape(lines[3]))


def escape(text: str) -> str:
    """Return a path as one line of a lock file."""
    return text.replace("\\", "\\\\").replace("\n", "\\n")


def _unescape(text: str) -> str:
    return "\\".join(part.replace("\\n", "\n") for part in text.split("\\\\"))


# Masters.


class Instance(Record):
    """A master that runs."""

    name: str
    pid: int  # 0: it is in another pid namespace, or not to be seen
    file: str  # its configuration; "": it was given by options only
    socket: str  # the path of its control socket; "": it has none in the runtime directory
    typed: str = ""  # the configuration by the links that led to it; "": there were none


def name_file(path: str) -> str:
    """Return the path of a configuration file as its master knows it."""
    return os.path.abspath(path) if os.path.islink(path) else os.path.realpath(path)


def find_instances(directory: str | None = None) -> list[Instance]:
    """Return the masters of a runtime directory that run, by name.

    Who may not look into the locks of another user learns only which sockets there are, and who
    listens to them.

    Args:
        directory: None: the usual one.

    Raises:
        KernelError: it cannot be read; that there is none is no error.
    """
    directory = find_directory(os.environ) if directory is None else directory
    if not directory:
        return []
    try:
        dir_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise KernelError("open", error.errno or 0, directory) from None
    try:
        names = sorted(os.listdir(dir_fd))
        found = [
            _find_instance(name.removesuffix(".lock"), directory, dir_fd)
            for name in names
            if name.endswith(".lock") and not name.startswith(".")
        ]
    finally:
        os.close(dir_fd)
    return [instance for instance in found if instance is not None]


def _find_instance(name: str, directory: str, dir_fd: int) -> Instance | None:
    path = f"{directory.rstrip('/')}/{name}.sock"
    try:
        is_socket = stat.S_ISSOCK(os.stat(f"{name}.sock", dir_fd=dir_fd).st_mode)
    except FileNotFoundError:
        is_socket = False
    socket = path if is_socket else ""
    try:
        fd = os.open(f"{name}.lock", READ, dir_fd=dir_fd)
    except FileNotFoundError:
        return None
    except PermissionError:
        return _ask_socket(name, socket) if socket else None
    try:
        end = monotonic() + PATIENCE
        while is_locked(fd):
            holder = _parse_holder(os.pread(fd, MAX_TEXT, 0))
            # Race: the lock is taken first, and then the name is written.
            if holder.pid or (holder.name and monotonic() >= end):
                return Instance(name, holder.pid, holder.file, socket, holder.typed)
            if monotonic() >= end:
                return _ask_socket(name, socket) if socket else None
            sleep(PAUSE)
    finally:
        os.close(fd)
    return None


def _ask_socket(name: str, path: str) -> Instance | None:
    """Return what a socket alone tells of an instance; None: nobody listens there."""
    try:
        connected = connect(path)
    except PermissionError:
        return Instance(name, 0, "", path)  # whether anybody listens is not for us to know
    except OSError:
        return None
    try:
        return Instance(name, unix.peer_credentials(connected)[0], "", path)
    finally:
        connected.close()


def is_locked(fd: int) -> bool:
    """Return whether another has the lock of an open file, without taking it."""
    asked = fcntl.fcntl(fd, fcntl.F_OFD_GETLK, FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0))
    kind: int = FLOCK.unpack(asked)[0]
    return kind != fcntl.F_UNLCK


def select(found: Iterable[Instance], path: str) -> list[Instance]:
    """Return the instances that run a file, else those that did when links led to another one."""
    found = list(found)
    file, typed = name_file(path), os.path.abspath(path)
    return [each for each in found if each.file == file] or [
        each for each in found if each.typed == typed
    ]


def find_pid(file: str, directory: str | None = None) -> int:
    """Return the pid of the master that runs a configuration file; 0: none does.

    With a jail that is the process outside, which was launched. A pid is a number only: open a
    pidfd of it and ask again before something is done to it.

    Args:
        file: its path.
        directory: the runtime directory; None: the usual one.

    Raises:
        LowsuperError: several do, under names that were chosen.
        KernelError: the runtime directory cannot be read.
    """
    found = select((each for each in find_instances(directory) if each.pid), file)
    if len(found) > 1:
        names = ", ".join(f"{each.name} (pid {each.pid})" for each in found)
        raise LowsuperError(f"{file} is run by several masters: {names}")
    return found[0].pid if found else 0


def connect(path: str) -> _socket.socket:
    """Return a socket that is connected to a control socket, however long its path is.

    Raises:
        OSError: ENOENT, there is none; ECONNREFUSED, nobody listens any more; EACCES.
    """
    made = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM | _socket.SOCK_CLOEXEC)
    dir_fd = -1
    try:
        if len(os.fsencode(path)) > LONGEST_PATH:
            directory, _, name = path.rpartition("/")
            dir_fd = os.open(directory or "/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
            path = f"/proc/self/fd/{dir_fd}/{name}"
        made.connect(path)
    except OSError:
        made.close()
        raise
    finally:
        if dir_fd >= 0:
            os.close(dir_fd)
    return made
