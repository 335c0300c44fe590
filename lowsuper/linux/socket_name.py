"""Give a Unix socket its configured name, without resolving that path on the host.

The name that getsockname(2) returns is the text that was passed to bind(2), and servers such as
Puma identify an inherited socket by it. But root must not bind to a path in which another user can
put a link. So a child process changes its root to an empty private directory, creates the path
there, binds the socket, and moves its file into the directory that the caller has verified.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from errno import EIO

from lowsuper.linux.paths import safepath
lazy from lowsuper.linux.paths import pathpolicy
lazy from lowsuper.linux.primitives import _socket

_READ_DIRECTORY_NOFOLLOW = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def bind_by_name(sock: _socket.socket, path: str, dir_fd: int) -> bool:
    """Bind a socket with the name `path`, and put its file into `dir_fd`.

    Returns:
        False if the socket is still unbound, as without CAP_SYS_CHROOT.

    Raises:
        OSError: The socket is bound, but its file could not be moved.
    """
    # Root in a container could enter the private directory, and move a part of it out of the root.
    exposed = pathpolicy.find_exposed(path)
    location = os.path.join(safepath.describe_fd(dir_fd), os.path.basename(path))
    if pathpolicy.is_exposed(path, exposed) or pathpolicy.is_exposed(location, exposed):
        return False
    # Being inside `dir_fd`, it has the same file system, and passes on the group and default ACL.
    private = f".lowsuper-{os.urandom(6).hex()}"
    status = EIO
    with suppress(OSError), ExitStack() as cleanup:
        os.mkdir(private, 0o700, dir_fd=dir_fd)
        cleanup.callback(os.rmdir, private, dir_fd=dir_fd)
        root_fd = os.open(private, _READ_DIRECTORY_NOFOLLOW, dir_fd=dir_fd)
        cleanup.callback(os.close, root_fd)
        if _is_private(root_fd):
            status = _run_child(sock, path, dir_fd, root_fd)
    if status and sock.getsockname():
        raise OSError(status, os.strerror(status))
    return not status


def _is_private(fd: int) -> bool:
    """Return whether a directory is empty and only ours. Its parent's owner can replace it."""
    status = os.fstat(fd)
    return status.st_uid == os.geteuid() and not status.st_mode & 0o077 and not os.listdir(fd)


def _run_child(sock: _socket.socket, path: str, dir_fd: int, root_fd: int) -> int:
    """Bind the socket in a process whose root is `root_fd`; return 0 or an error number."""
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        return EIO if code < 0 else code
    status = EIO
    try:
        os.fchdir(root_fd)
        os.chroot(".")
        _bind_and_move(sock, path, dir_fd)
        status = 0
    except OSError as error:
        status = error.errno or EIO
    finally:
        os._exit(status)


def _bind_and_move(sock: _socket.socket, path: str, dir_fd: int) -> None:
    *parents, name = path.split("/")
    with ExitStack() as cleanup:
        directory = ""
        for parent in parents:
            directory += f"/{parent}"
            with suppress(FileExistsError):  # such as ".."
                os.mkdir(directory, 0o700)
                cleanup.callback(os.rmdir, directory)
        sock.bind(path)
        try:
            os.rename(path, name, dst_dir_fd=dir_fd)
        except OSError:
            os.unlink(path)
            raise
