"""One jail as the process outside has it: a child that makes it, and what is known of that."""

from __future__ import annotations

import _socket
import os
from errno import ENOMEM

from lowsuper.core.errors import KernelError
from lowsuper.jail import root
from lowsuper.jail.channel import EXIT_FAILED
from lowsuper.jail.decide import JailEnded
from lowsuper.linux import mount, native, pidfd

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Never

    from lowsuper.core.jail import Jail
    from lowsuper.jail.chroot import Joined
    from lowsuper.jail.root import Place


class Cell:
    """A jail from its first process on until all that was in it is dead."""

    def __init__(
        self,
        jail: Jail,
        joined: Sequence[Joined],
        live: Callable[[_socket.socket, int], Never],
    ) -> None:
        """Fork that process; the caller must be single-threaded.

        Args:
            jail: what to make.
            joined: the namespaces that it has not of its own.
            live: is that process; gets its end of the socketpair, and a pidfd of this one.

        Raises:
            OSError: there is none.
        """
        self.jail = jail
        self.is_shared = any(each.kind == mount.NEWPID for each in joined)
        self.is_entered = False
        self.places: list[Place] = []  # that were made in its root
        self.held: list[int] = []  # descriptors of mount points
        self.code: int | None = None  # what its master has ended with, or could not begin
        self.failure = ""
        self.channel, theirs = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        own_pidfd = native.pidfd_open(os.getpid())
        try:
            self.pid = _fork("pid" in jail.namespaces, joined)
            if self.pid == 0:
                try:
                    live(theirs, own_pidfd)
                finally:
                    os._exit(EXIT_FAILED)
        except OSError:
            self.channel.close()
            raise
        finally:
            theirs.close()
            os.close(own_pidfd)
        self.channel.setblocking(False)
        self.pidfd = native.pidfd_open(self.pid)  # our child that nobody has reaped

    def reap(self) -> JailEnded:
        """Reap the process that has ended; return how."""
        status = pidfd.reap(self.pidfd)
        os.close(self.pidfd)
        self.channel.close()
        return JailEnded(status or 0, self.code, self.failure, self.is_shared)

    def clear(self) -> list[str]:
        """Remove the mount points that were made, when all is dead; return what is wrong."""
        for fd in self.held:
            os.close(fd)
        return root.remove_places(self.jail.root or "/", self.places)


def _fork(is_first: bool, joined: Sequence[Joined]) -> int:
    """Fork into a new pid namespace, one that is joined, or ours; return as os.fork does."""
    other = next((each.fd for each in joined if each.kind == mount.NEWPID), -1)
    if not is_first:
        native.set_child_subreaper()  # what is left when it has died comes to us
        if other < 0:
            return os.fork()
    own = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
    pid = -1
    try:
        if is_first:
            mount.unshare(mount.NEWPID)
        else:
            mount.setns(other, mount.NEWPID)
        try:
            pid = os.fork()
        except OSError as error:
            if error.errno != ENOMEM or is_first:
                raise
            advice = "the first process of the pid namespace has ended"
            raise KernelError("fork", ENOMEM, "", advice) from None
        finally:
            # From here on no other child may be the first of the new namespace. The child itself
            # cannot go back up.
            if pid != 0:
                mount.setns(own, mount.NEWPID)
    finally:
        os.close(own)
    return pid
