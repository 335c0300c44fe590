"""Sockets that listen at an address of the configuration, and those that let clients in there.

Rule: a socket file is removed only while it is ours, and what is in its place only if it is a
socket that nobody listens to.
"""

from __future__ import annotations

import _socket
import os
import stat
from errno import EACCES, EADDRINUSE, ECONNABORTED, ECONNREFUSED, EINVAL, ENOENT

from lowsuper.core.errors import KernelError, LowsuperError
from lowsuper.linux import safepath
from lowsuper.linux.kept import Kept
from lowsuper.linux.native import move_high, openat2

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from typing import Protocol, TypeVar

    from lowsuper.core.units import Ns
    from lowsuper.core.values import Endpoint
    from lowsuper.linux.inotify import Watcher
    from lowsuper.linux.loop import Loop

    T = TypeVar("T")
    Left = tuple[int, int, int, int]  # socket and directory; device and inode of the file

    class Companions(Protocol):
        """Files that belong to a socket file, and are made again with it."""

        def watched(self) -> list[str]:
            """Return their paths."""

        def mend(self) -> bool:
            """Make again what was removed, or say by an error why not; return if there was any."""


BACKLOG = 128
LONGEST_PATH = 107  # of a socket: see unix(7)
RESOLVE_NO_SYMLINKS = 0x04
LOOK = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC

ACCEPTS = 8  # clients in one turn
REST: Ns = 1_000_000_000  # after there were no descriptors left
AGAIN: Ns = 50_000_000  # for a file that was removed twice
LATER: Ns = 10_000_000_000  # after it could not be made again
IN_ATTRIB, IN_MOVE_SELF = 0x4, 0x800


class Listener:
    """A socket that listens, and its file if it has one."""

    __slots__ = ("_dir_fd", "_key", "_made", "_name", "fd", "path", "socket")

    def __init__(
        self,
        option: str,
        endpoint: Endpoint,
        mode: int | None,
        owner: tuple[int, int],
        *,
        backlog: int = BACKLOG,
        guarded: bool = False,
    ) -> None:
        """Listen.

        Args:
            option: that asks for it, for messages.
            endpoint: where.
            mode: of the file; None: as the umask is.
            owner: user and group of the file; -1: who makes it.
            backlog: how many may wait to be let in.
            guarded: nobody else may be able to put another file in its place.

        Raises:
            KernelError: it cannot be had.
        """
        self._dir_fd, self._name, self._made = -1, "", (0, 0)
        self.path = endpoint.host if endpoint.kind == "unix" else ""  # of its file
        self._key = _key_of(endpoint)
        if self._key in _left:
            self._resume(*_left.pop(self._key))
            return
        if not _may_bind:
            raise KernelError(option, ENOENT, endpoint.text, "the socket was not inherited")
        family = {"tcp": _socket.AF_INET, "tcp6": _socket.AF_INET6}.get(
            endpoint.kind, _socket.AF_UNIX
        )
        try:
            made = _socket.socket(family, _socket.SOCK_STREAM | _socket.SOCK_CLOEXEC)
            self.fd = move_high(made.detach())
            self.socket = _socket.socket(family, _socket.SOCK_STREAM, 0, fileno=self.fd)
        except OSError as error:
            raise KernelError(option, error.errno or 0, endpoint.text) from None
        try:
            self.socket.setblocking(False)
            if self.path:
                self._bind_file(mode, owner, guarded=guarded)
            elif endpoint.kind == "abstract":
                self.socket.bind(b"\0" + os.fsencode(endpoint.host))
            else:
                self.socket.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, 1)
                self.socket.bind((endpoint.host, endpoint.port))
            self.socket.listen(backlog)
        except OSError as error:
            self.close()
            advice = error.advice if isinstance(error, KernelError) else ""
            if not advice and error.errno == EADDRINUSE:
                advice = "another process listens there"
            number = error.errno or 0
            if isinstance(error, _socket.gaierror):
                number, advice = EINVAL, "there is no such address"
            raise KernelError(option, number, endpoint.text, advice) from None
        _open[self._key] = self

    def hand_over(self) -> Left:
        """Return what is left to the program that this process becomes."""
        return Kept(self.fd), Kept(self._dir_fd), *self._made

    def leave(self) -> None:
        """Leave the socket open for the next `Listener` of this address; this one is over."""
        del _open[self._key]
        _left[self._key] = self.socket.detach(), self._dir_fd, *self._made

    def _resume(self, fd: int, dir_fd: int, *made: int) -> None:
        """Go on with a socket that is open already; who else has it open notices nothing."""
        self.fd, self.socket = fd, _socket.socket(fileno=fd)
        self._dir_fd, self._name = dir_fd, self.path.rpartition("/")[2]
        self._made = made[0], made[1]
        _open[self._key] = self

    def _bind_file(self, mode: int | None, owner: tuple[int, int], *, guarded: bool) -> None:
        directory, _, name = self.path.rpartition("/")
        self._dir_fd, is_trusted = open_place(directory or "/", guarded=guarded)
        make_room(name, self._dir_fd, None if guarded else owner[0])
        # The kernel takes no long paths here. By way of /proc it is the directory that was judged.
        place = f"/proc/self/fd/{self._dir_fd}/{name}"
        if is_trusted and len(os.fsencode(self.path)) <= LONGEST_PATH:
            place = self.path  # which others see, as in ss(8)
        if mode is None:
            self.socket.bind(place)
        else:
            # The file gets the mode of the socket, less the umask: see unix_bind() in the kernel.
            os.fchmod(self.fd, mode)
            umask = os.umask(0)
            try:
                self.socket.bind(place)
            finally:
                os.umask(umask)
        self._name = name
        status = os.stat(name, dir_fd=self._dir_fd, follow_symlinks=False)
        self._made = status.st_dev, status.st_ino
        if owner != (-1, -1):
            os.chown(name, *owner, dir_fd=self._dir_fd, follow_symlinks=False)

    @property
    def file(self) -> tuple[int, int] | None:
        """Device and inode of its file, if it has one."""
        return self._made if self._name else None

    def accept(self) -> _socket.socket:
        """Return a connection with who has waited for the longest time; it never blocks.

        Raises:
            BlockingIOError: nobody waits.
            OSError: ECONNABORTED, that client is gone; or there is no descriptor for it.
        """
        # `_accept` is what socket.socket.accept is made of.
        fd, _ = self.socket._accept()  # type: ignore[attr-defined]
        made = _socket.socket(self.socket.family, _socket.SOCK_STREAM, 0, fileno=move_high(fd))
        made.setblocking(False)
        return made

    def is_there(self) -> bool:
        """Return whether the name of its file, if it has one, leads to it."""
        if not self._name:
            return True
        try:
            status = os.stat(self._name, dir_fd=self._dir_fd, follow_symlinks=False)
        except FileNotFoundError:
            return False
        return (status.st_dev, status.st_ino) == self._made

    def restore_directory(self) -> None:
        """Recreate the socket file's directory with its old owner and mode, if it is missing.

        Raises:
            OSError: it cannot be created.
        """
        directory = os.path.dirname(self.path)
        if self._dir_fd < 0 or os.path.lexists(directory):
            return
        before = os.fstat(self._dir_fd)
        parent, name = os.path.split(directory)
        parent_fd, is_trusted = open_place(parent)
        try:
            if not is_trusted and os.geteuid() == 0:
                return  # another user could swap the directory before the chown
            fd = safepath.make_directory(name, parent_fd, stat.S_IMODE(before.st_mode))
            try:
                os.fchown(fd, before.st_uid, before.st_gid)
            finally:
                os.close(fd)
        finally:
            os.close(parent_fd)

    def close(self, *, remove: bool = True) -> None:
        """Listen no more; remove the file, if that is wanted, it is still this one, and we may.

        Raises:
            KernelError: it cannot be removed; all else is done.
        """
        if _open.get(self._key) is self:
            del _open[self._key]
        self.socket.close()
        if self._dir_fd < 0:
            return
        try:
            if remove and self._name and self.is_there():
                os.unlink(self._name, dir_fd=self._dir_fd)
        except PermissionError:
            return  # whoever dropped privileges leaves it; the next master replaces it
        except OSError as error:
            raise KernelError("unlink", error.errno or 0, self.path) from None
        finally:
            os.close(self._dir_fd)
            self._dir_fd = -1


_open: dict[str, Listener] = {}  # those of this process, by address
_left: dict[str, Left] = {}  # of the program that it was before, until somebody listens there
_may_bind = True


def _key_of(endpoint: Endpoint) -> str:
    return f"{endpoint.kind} {endpoint.host} {endpoint.port}"


def allow_binding(*, allowed: bool) -> None:
    """Choose whether a `Listener` may bind a new socket, or only take over an inherited one."""
    global _may_bind  # noqa: PLW0603  # like the tables above, it belongs to the process
    _may_bind = allowed


def is_inherited(endpoint: Endpoint) -> bool:
    """Return whether an inherited socket is waiting for a `Listener` of this address."""
    return _key_of(endpoint) in _left


def close_unclaimed(keep: Iterable[Endpoint]) -> None:
    """Close the inherited sockets without a `Listener`, whose clients would wait forever."""
    for key in _left.keys() - map(_key_of, keep):
        for fd in _left.pop(key)[:2]:
            if fd >= 0:
                os.close(fd)


def hand_over() -> dict[str, Left]:
    """Return all that is open, for `resume` in the program that this process becomes."""
    unclaimed: dict[str, Left] = {
        key: (Kept(fd), Kept(dir_fd), device, inode)
        for key, (fd, dir_fd, device, inode) in _left.items()
    }
    return unclaimed | {key: listener.hand_over() for key, listener in _open.items()}


def open_ahead(option: str, endpoint: Endpoint, backlog: int) -> None:
    """Listen at an address while this process may, for whoever does so in it later.

    Raises:
        KernelError: it cannot be had.
    """
    Listener(option, endpoint, None, (-1, -1), backlog=backlog).leave()


def resume(left: Mapping[str, Left]) -> None:
    """Have whoever listens at one of these addresses go on with the socket that is there."""
    _left.update(left)


def open_place(directory: str, *, guarded: bool = False) -> tuple[int, bool]:
    """Return the directory of a socket file, which the caller closes, and if only we change it.

    Where others can change what the path leads to, it has to be free of links: then they can
    lead it to no place that is not theirs already. A guarded socket is at no such place.

    Raises:
        KernelError: it cannot be reached, or others lead it who knows where.
    """
    try:
        return safepath.open_trusted(directory, sticky=True), True
    except safepath.UntrustedError as error:
        if guarded:
            raise KernelError("open", EACCES, directory, str(error)) from None
        try:
            return openat2(-100, directory, LOOK, resolve=RESOLVE_NO_SYMLINKS), False
        except OSError as failure:
            raise KernelError("open", failure.errno or 0, directory, str(error)) from None


def make_room(name: str, dir_fd: int, owner: int | None) -> None:
    """Remove a socket of ours that nobody listens to any more, and nothing else.

    Args:
        name: of the socket file.
        dir_fd: of its directory.
        owner: the user that it would belong to; -1: us; None: whose it is does not matter.

    Raises:
        KernelError: EADDRINUSE, there is something else.
    """

    def refuse(why: str) -> KernelError:
        return KernelError("bind", EADDRINUSE, name, why)

    try:
        status = os.stat(name, dir_fd=dir_fd, follow_symlinks=False)
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(status.st_mode):
        raise refuse("something else than a socket is there")
    probe = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM | _socket.SOCK_CLOEXEC)
    try:
        probe.setblocking(False)
        probe.connect(f"/proc/self/fd/{dir_fd}/{name}")
    except OSError as error:
        if error.errno != ECONNREFUSED:
            raise refuse("another process listens there") from None
    else:
        raise refuse("another process listens there")
    finally:
        probe.close()
    if owner is not None and status.st_uid not in (0, os.geteuid(), owner):
        raise refuse(f"a socket of uid {status.st_uid} is there; remove it")
    os.unlink(name, dir_fd=dir_fd)


def close_each(close: Callable[[T], None], held: Iterable[T]) -> None:
    """Close all of these; what fails with one is raised when all is done.

    Raises:
        OSError: of the last that failed.
    """
    problem: OSError | None = None
    for each in held:
        try:
            close(each)
        except OSError as error:
            problem = error
    if problem is not None:
        raise problem


class Entrance:
    """Lets clients in at an address, and makes its file again when somebody has removed it."""

    __slots__ = (
        "_companions", "_is_full", "_keys", "_listen", "_listener", "_loop", "_numbers", "_problem",
        "_say", "_take", "_watcher",
    )  # fmt: skip

    def __init__(
        self,
        loop: Loop,
        watcher: Watcher,
        say: Callable[[str], None],
        *,
        key: str,
        listen: Callable[[], Listener],
        take: Callable[[_socket.socket], None],
        is_full: Callable[[], bool] = lambda: False,
        companions: Companions | None = None,
    ) -> None:
        """Let clients in from now on.

        Args:
            loop: tells of clients.
            watcher: tells of files that are removed.
            say: tells the operator a line.
            key: of timers of the loop, for this object alone.
            listen: makes the socket.
            take: gets each connection, which never blocks, and closes it.
            is_full: tells whether clients have to wait until the next turn.
            companions: other files that are looked after with this one.

        Raises:
            KernelError: of `listen`.
        """
        self._loop, self._watcher, self._say = loop, watcher, say
        self._listen, self._take, self._is_full = listen, take, is_full
        self._companions = companions
        self._keys = f"{key}\0rest", f"{key}\0file"  # no daemon has a name with such a character
        self._numbers: list[int] = []  # of the files that are watched
        self._problem = ""  # why one cannot be made again
        self._listener = listen()
        self._open()
        self._watch()

    def close(self) -> None:
        """Let nobody in any more, and remove the file."""
        self._unwatch()
        self._shut()
        self._listener.close()

    # Clients.

    def _open(self) -> None:
        self._loop.watch(self._listener.fd, 1, self._on_clients)

    def _shut(self) -> None:
        self._loop.cancel_timer(self._keys[0])
        self._loop.unwatch(self._listener.fd)

    def _on_clients(self) -> None:
        for _ in range(ACCEPTS):
            if self._is_full():
                return
            try:
                client = self._listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno == ECONNABORTED:
                    continue
                # They wait on, and with them the socket is readable: not all the time.
                self._shut()
                self._loop.set_timer(self._keys[0], self._loop.now() + REST, self._open)
                return
            try:
                self._take(client)
            except BaseException:
                client.close()
                raise

    # The file.

    def _watch(self) -> None:
        """Be told when a file is removed, or another takes its place."""
        self._unwatch()
        companions = () if self._companions is None else self._companions.watched()
        for path in (self._listener.path, *companions):
            if not path:
                continue
            try:
                # An open socket or file outlives its name; what tells is the number of its links.
                number = self._watcher.add(path, self._look, IN_ATTRIB | IN_MOVE_SELF)
            except OSError as error:
                if error.errno != ENOENT:
                    self._say(f"{path} is not watched: {error.strerror}")
                    continue
                # Race: somebody removes one after the other.
                self._loop.set_timer(self._keys[1], self._loop.now() + AGAIN, self._look)
            else:
                self._numbers.append(number)

    def _unwatch(self) -> None:
        self._loop.cancel_timer(self._keys[1])
        for number in self._numbers:
            self._watcher.remove(number)
        self._numbers.clear()

    def _look(self) -> None:
        """See whether the files are still ours, and make them again where they are not."""
        path = self._listener.path
        try:
            renewed = self._renew()
        except (OSError, LowsuperError) as error:
            if str(error) != self._problem:
                self._problem = str(error)
                self._say(f"{path} was removed, and cannot be made again: {error}; trying on")
            self._unwatch()
            self._loop.set_timer(self._keys[1], self._loop.now() + LATER, self._look)
        else:
            if renewed:
                self._say(f"{path} was removed or replaced; made again")
            if renewed or self._problem:
                self._problem = ""
                self._watch()

    def _renew(self) -> bool:
        """Make again what was removed; return whether there was something."""
        renewed = self._companions is not None and self._companions.mend()
        if self._listener.is_there():
            return renewed
        listener = self._listen()
        self._shut()
        self._listener.close()
        self._listener = listener
        self._open()
        return True
