"""One master of a configuration, and where to find it: runtime directory, locks, socket file.

Below the runtime directory an instance has `NAME.lock`, `NAME.sock` and, unless its name was
chosen, `.HASH.file`, the lock of its configuration file; and another one of the path that was
typed, if links led to the file: when they lead to another one it reads that. Who holds such a lock
is the master; the locks are of open files (F_OFD_SETLK in fcntl(2)), so anybody who may open one
can ask about it without being in the way, and none outlives its master. What is written in a lock
file is for messages and for those who look for a process: it names the holder with the time of its
start, so that a text of a holder that is gone is known for what it is.

A lock file is removed by its holder only, which is why a lock that was got counts only if its file
still has its name. The mode is 0600: whoever can open a file can lock it.
"""

from __future__ import annotations

import fcntl
import os
import stat
from errno import EACCES, EAGAIN, EDQUOT, EIO, ENOSPC
from time import monotonic, sleep

from lowsuper.control.running import (
    FLOCK,
    PATIENCE,
    PAUSE,
    escape,
    find_directory,
    find_instances,
    find_others,
    name_file,
    read_holder,
)
from lowsuper.core.errors import LowsuperError
from lowsuper.linux import proc, safepath

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from lowsuper.core.handover import SavedInstance
    from lowsuper.core.model import MasterSpec

DIRECTORY_MODE, LOCK_MODE = 0o755, 0o600

DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
LOCK = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC


class TakenError(LowsuperError):
    """Another master has this configuration, or this name; the text names it and the way out."""


class Claim:
    """What makes a master the only one of its kind; it lasts as long as the process."""

    __slots__ = (
        "_fds",
        "_file",
        "_fixed",
        "_typed",
        "directory",
        "directory_fd",
        "name",
        "problem",
    )

    def __init__(self, name: str, file: str, *, fixed: bool, typed: str = "") -> None:
        """Begin with nothing.

        Args:
            name: what was chosen, or what the file suggests.
            file: the absolute path of the configuration, or "".
            fixed: the name was chosen.
            typed: the same by the links that led to it; "": there were none.
        """
        self.name, self._file, self._fixed, self._typed = name, file, fixed, typed
        self.directory = ""  # the runtime directory; "": there is none
        self.directory_fd = -1
        self.problem = ""  # why there is none, or what else the operator is to know: a line
        self._fds: dict[str, int] = {}  # of the locks, by name

    def take(self, directory: str, others: Sequence[str] = ()) -> None:
        """Make the runtime directory if need be, and take the locks.

        Args:
            directory: its path.
            others: directories in which the same master may run as well.

        Raises:
            TakenError: another master has them.
            OSError: they cannot be had.
            UntrustedError: the directory is not to be trusted.
        """
        for each in (each for other in others for each in find_instances(other)):
            if self._fixed and each.name == self.name:
                raise _taken(f"the instance {self.name}", each.pid)
            if not self._fixed and self._file and each.file == self._file:
                raise _taken(self._file, each.pid)
        self.directory_fd = _open_directory(directory)
        self.directory = directory
        if self._fixed:
            self._take_or_refuse(f"{self.name}.lock", f"the instance {self.name}")
        else:
            if self._file:
                self._take_or_refuse(_file_lock(self._file), self._file)
            if self._typed and not self._take(_file_lock(self._typed), 0):
                self.problem = self._tell_double()
            if not self._take(f"{self.name}.lock", 0):
                rest = f"{_hash(self._file):08x}" if self._file else str(os.getpid())
                self.name = f"{self.name}-{rest}"
                self._take_or_refuse(f"{self.name}.lock", f"the instance {self.name}")
        self.sign()

    def _tell_double(self) -> str:
        """Return what follows from a master that was started before the links were switched.

        To start the new release first and to end the old one then is a way to deploy.
        """
        other = read_holder(_file_lock(self._typed), self.directory_fd)
        who = f"the lowsuper with pid {other.pid}" if other.pid else "another lowsuper"
        return (
            f"{who} was started with {self._typed}, too, when that led to {other.file}: stop it "
            "before it reads that file again, or both run these daemons"
        )

    def hand_over(self) -> SavedInstance:
        """Return what `resume` needs in the program that this process becomes."""
        from lowsuper.linux.kept import Kept

        return {
            "name": self.name,
            "file": self._file,
            "fixed": self._fixed,
            "typed": self._typed,
            "directory": self.directory,
            "directory_fd": Kept(self.directory_fd),
            "fds": {name: Kept(fd) for name, fd in self._fds.items()},
        }

    @classmethod
    def resume(cls, known: SavedInstance) -> Claim:
        """Return the same claim: its locks are of open files, which are open still."""
        typed = known.get("typed", "")  # an older release has none
        made = cls(known["name"], known["file"], fixed=known["fixed"], typed=typed)
        made.directory, made.directory_fd = known["directory"], known["directory_fd"]
        made._fds = dict(known["fds"])
        return made

    def open_file(self, ending: str) -> int:
        """Return a file of this instance, to read and write; -1: it cannot be had."""
        if self.directory_fd < 0:
            return -1
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            return os.open(f"{self.name}.{ending}", flags, 0o600, dir_fd=self.directory_fd)
        except OSError:
            return -1  # of a user that may not write there

    def sign(self) -> None:
        """Write into the locks who holds them: this process; to be called after a fork.

        They are held all the same where the disk takes nothing: then the socket tells who it is.
        """
        start = proc.start_time(os.getpid())
        text = f"{os.getpid()} {start}\n{escape(self._file)}\n{self.name}\n"
        text += f"{escape(self._typed)}\n" if self._typed else ""
        data = text.encode("utf-8", "surrogateescape")
        for fd in self._fds.values():
            try:
                # In this order: on a full disk there is room for what takes the place of a text.
                os.ftruncate(fd, os.pwrite(fd, data, 0))
            except OSError as error:
                if error.errno not in (EDQUOT, EIO, ENOSPC):
                    raise

    def _is_elsewhere(self) -> bool:
        """Return whether the directory that is open is not the one that has its name now."""
        try:
            status = os.stat(self.directory, follow_symlinks=False)
        except FileNotFoundError:
            return True
        return not os.path.samestat(status, os.fstat(self.directory_fd))

    def mend(self) -> bool:
        """Make again what somebody has removed, the directory or a lock; return if there was any.

        Raises:
            TakenError: another master has taken our place meanwhile.
            OSError: it cannot be made.
            UntrustedError: the directory is not to be trusted.
        """
        if not self._is_damaged():
            return False
        if self._is_elsewhere():
            fd = _open_directory(self.directory)
            os.close(self.directory_fd)
            self.directory_fd = fd
        for name, old in list(self._fds.items()):
            if not safepath.is_named(old, name, self.directory_fd):
                self._take_or_refuse(name, f"the instance {self.name}")
                os.close(old)
        self.sign()
        return True

    def _is_damaged(self) -> bool:
        """Return whether somebody has removed the directory or a lock."""
        return self._is_elsewhere() or not all(
            safepath.is_named(fd, name, self.directory_fd) for name, fd in self._fds.items()
        )

    def watched(self) -> list[str]:
        """Return the paths of the lock files, but for those that only root can watch."""
        me = os.geteuid()
        return [
            f"{self.directory}/{name}"
            for name, fd in self._fds.items()
            if me in (0, os.fstat(fd).st_uid)
        ]

    def close(self) -> None:
        """Let go of everything. What may not be removed any more is left to the next master.

        Raises:
            OSError: a file cannot be removed; all else is done.
        """
        problem: OSError | None = None
        while self._fds:
            name, fd = self._fds.popitem()
            try:
                if safepath.is_named(fd, name, self.directory_fd):
                    unlink(name, self.directory_fd)
            except OSError as error:
                problem = error
            os.close(fd)
        if self.directory_fd >= 0:
            os.close(self.directory_fd)
            self.directory_fd = -1
        if problem is not None:
            raise problem

    def _take_or_refuse(self, name: str, what: str) -> None:
        if self._take(name, PATIENCE):
            return
        raise _taken(what, read_holder(name, self.directory_fd).pid)

    def _take(self, name: str, patience: float) -> bool:
        """Take a lock; wait for at most so many seconds for a holder that is about to end."""
        end = monotonic() + patience
        while True:
            fd = _open_lock(name, self.directory_fd)
            try:
                fcntl.fcntl(fd, fcntl.F_OFD_SETLK, FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0))
            except OSError as error:
                os.close(fd)
                if error.errno not in (EAGAIN, EACCES):
                    raise
                # Race: it may be about to end, or about to write its name.
                if monotonic() >= end or read_holder(name, self.directory_fd).pid:
                    return False
                sleep(PAUSE)  # nothing tells of the end of a lock
                continue
            # Race: the holder before has removed the file between our opening and our lock.
            if safepath.is_named(fd, name, self.directory_fd):
                self._fds[name] = _move_high(fd)
                return True
            os.close(fd)


def _taken(what: str, pid: int) -> TakenError:
    who = f"with pid {pid}" if pid else "in another pid namespace"
    return TakenError(
        f"{what} is already run by another lowsuper, {who}; stop that one first (see lowsuper "
        "status), or give one of them another name (instance = OTHER)"
    )


def _find_typed(file: str, words: Sequence[str]) -> str:
    """Return the path by which links led to a file; "": there were none.

    Args:
        file: as its master knows it.
        words: the command line, with FILE, FILE:SECTION or --ini=FILE.
    """
    for word in words:
        value = word.partition("=")[2] if word.startswith("-") else word
        for path in (value, value.rpartition(":")[0]):
            if path and name_file(path) == file:
                typed = os.path.abspath(path)
                return "" if typed == file else typed
    return ""


def claim(spec: MasterSpec, environ: Mapping[str, str], words: Sequence[str] = ()) -> Claim:
    """Make sure that this is the only master of a configuration; to be called before any fork.

    Where no runtime directory can be had there is nothing to make sure of; `problem` says why.

    Args:
        spec: the configuration.
        environ: says where the runtime directory is.
        words: the command line, which may name the file by links.

    Raises:
        TakenError: there is another one.
    """
    fixed = any(origin.key == "instance" for origin in spec.origins)
    file = spec.files[0] if spec.files else ""
    typed = _find_typed(file, words) if file and not fixed else ""
    made = Claim(spec.name, file, fixed=fixed, typed=typed)
    directory = find_directory(environ, spec.runtime_dir)
    if not directory:
        made.problem = (
            "no control socket: an ordinary user without XDG_RUNTIME_DIR and a HOME of his own has "
            "no runtime directory; give one with runtime-dir"
        )
        return made
    try:
        made.take(directory, find_others(environ, spec.runtime_dir))
    except (OSError, safepath.UntrustedError) as error:
        text = error.strerror if isinstance(error, OSError) else str(error)
        made.close()
        made.directory = ""
        made.problem = f"no control socket: {directory}: {text}; choose another with runtime-dir"
    except TakenError:
        made.close()
        raise
    return made


# The runtime directory.


def _open_directory(path: str) -> int:
    """Make a runtime directory if need be; return its descriptor, which the caller closes."""
    parent, _, name = path.rstrip("/").rpartition("/")
    if name in ("", ".", ".."):
        raise safepath.UntrustedError("is not the path of a directory of its own")
    parent_fd = safepath.open_trusted(parent or "/", sticky=True, make=True)
    try:
        try:
            fd = safepath.make_directory(name, parent_fd, DIRECTORY_MODE)
        except FileExistsError:
            fd = os.open(name, DIRECTORY, dir_fd=parent_fd)
    except NotADirectoryError:
        raise safepath.UntrustedError("is a link, or no directory") from None
    finally:
        os.close(parent_fd)
    status = os.fstat(fd)
    if not safepath.is_owned(status):
        os.close(fd)
        mine = status.st_uid in (0, os.geteuid())
        others = "others can write to it" if mine else f"it belongs to uid {status.st_uid}"
        raise safepath.UntrustedError(others)
    return _move_high(fd)


def _move_high(fd: int) -> int:
    from lowsuper.linux.native import move_high  # the client has no use for the extension

    return move_high(fd)


# Locks.


def _hash(file: str) -> int:
    """Return the number that stands for a path, as in `process.killdomain`."""
    from zlib import crc32  # the client has no use for it

    return crc32(file.encode("utf-8", "surrogateescape"))


def _file_lock(file: str) -> str:
    return f".{_hash(file):08x}.file"


def _open_lock(name: str, dir_fd: int) -> int:
    fd = os.open(name, LOCK, LOCK_MODE, dir_fd=dir_fd)
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode) or not safepath.is_owned(status) or status.st_nlink > 1:
        os.close(fd)
        raise safepath.UntrustedError(f"{name} is not a lock file of lowsuper's")
    return fd


def unlink(name: str, dir_fd: int) -> None:
    """Remove a file that may be gone, or that a user we have become may not remove."""
    try:
        os.unlink(name, dir_fd=dir_fd)
    except (FileNotFoundError, PermissionError):
        return  # a master that has become another user may not; the next one cleans up
