"""Get a listening socket back from a daemon that holds it; see pidfd_getfd(2).

The daemon is not trusted. The kernel names the socket that listens on the address in our network
namespace, and only a descriptor of that very socket is kept.
"""

from __future__ import annotations

import os
import stat
from contextlib import ExitStack, closing, suppress

from lowsuper.linux import discard, process_identity, sockdiag
from lowsuper.linux.files import closing_fd
from lowsuper.linux.holders import link_target, read_link, search_holders
from lowsuper.linux.native import lib, move_high
from lowsuper.linux.netlink import NETLINK, SOCK_DIAG, NetlinkClient
from lowsuper.linux.pidfd import has_exited, open_pidfd
from lowsuper.linux.primitives import _socket
lazy from lowsuper.core.spec.values import Endpoint
lazy from lowsuper.linux import listener


# Without permission to trace an adopted daemon, the master can restart the daemons that share its
# socket only together.
def recover(endpoint: Endpoint, pid: int, pidfd: int) -> bool:
    """Copy a socket from a process or a descendant, for the next `Listener` of its address.

    Return whether that has succeeded. It needs the permission to trace the process.
    """
    with suppress(OSError), ExitStack() as stack:
        dir_fd = -1
        file = None
        if endpoint.kind == "unix":
            dir_fd = listener.open_directory_of(endpoint.host)[0]
            stack.callback(os.close, dir_fd)
            status = os.stat(os.path.basename(endpoint.host), dir_fd=dir_fd, follow_symlinks=False)
            if not stat.S_ISSOCK(status.st_mode):
                return False
            file = status.st_dev, status.st_ino
        inodes = _find_inodes(endpoint, file)
        for holder, link in search_holders(inodes, pid) if inodes else ():
            if holder and (fd := _copy(holder, link, inodes, pid, pidfd)) >= 0:
                listener.offer(endpoint, (fd, dir_fd, *(file or (0, 0))))
                stack.pop_all()
                return True
    return False


def _find_inodes(endpoint: Endpoint, file: tuple[int, int] | None) -> list[int]:
    """Return the sockets that listen on exactly this address."""
    with closing(NetlinkClient(_socket.socket(NETLINK, _socket.SOCK_RAW, SOCK_DIAG))) as netlink:
        if not endpoint.port:
            name = b"" if file else b"\0" + os.fsencode(endpoint.host)
            return [each.inode for each in sockdiag.find_unix(netlink, name, file)]
        family = _socket.AF_INET6 if endpoint.kind == "tcp6" else _socket.AF_INET
        wanted = _socket.inet_pton(family, endpoint.host)
        found = sockdiag.list_bound(netlink, family, endpoint.port)
        return [each.inode for address, _, each in found if address.startswith(wanted)]


def _copy(holder: int, link: str, inodes: list[int], main_pid: int, main_pidfd: int) -> int:
    """Return a copy of the descriptor behind a /proc link if the daemon holds it, or else -1."""
    try:
        pidfd = open_pidfd(holder)
    except OSError:
        return -1
    with closing_fd(pidfd):
        is_ours = holder == main_pid or process_identity.is_descendant(holder, main_pid)
        if not is_ours or has_exited(main_pidfd):
            return -1
        fd = lib.lowsuper_pidfd_getfd(pidfd, int(os.path.basename(link)))
    if fd < 0:
        return -1
    # The process may have replaced the descriptor since the search.
    if read_link(f"/proc/self/fd/{fd}") in map(link_target, inodes) and _is_stream(fd):
        return move_high(fd)
    discard.close_shared(fd)
    return -1


def _is_stream(fd: int) -> bool:
    sock = _socket.socket(fileno=fd)
    try:
        return sock.type == _socket.SOCK_STREAM
    finally:
        sock.detach()
