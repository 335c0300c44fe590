"""Access a daemon's root directory and namespaces from the master.

The root is reached through /proc/PID/root of the main process. Namespaces are entered for the
duration of one call, which is safe because the master is single-threaded.
"""

from __future__ import annotations

import os

from lowsuper.linux import mount
from lowsuper.linux.primitives import _socket
from lowsuper.process.plan import NAMESPACES
from lowsuper.process.private_mounts import join_mounts

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import TypeVar

    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.process.plan import SpawnPlan

    T = TypeVar("T")

_SHARED = ("net", "ipc", "uts")  # the daemon's namespaces that a probe command joins


class NamespaceView:
    """Resolves paths and opens sockets inside a daemon's namespaces."""

    __slots__ = ("has_net", "has_root", "has_tmp", "pid", "shared")

    def __init__(self, spec: DaemonSpec, pid: int) -> None:
        """Use the namespaces of the main process `pid`, or the master's if `pid` is 0."""
        self.pid = pid
        private = set(spec.namespaces)
        if spec.hostname is not None:
            private.add("uts")
        self.has_tmp = pid > 0 and spec.private_tmp
        self.has_root = self.has_tmp or (pid > 0 and has_own_root(spec))
        self.has_net = pid > 0 and ("net" in private or spec.netns is not None)
        self.shared = tuple(name for name in _SHARED if name in private) if pid > 0 else ()

    def locate(self, path: str) -> str:
        """Translate an absolute path in the daemon's root to a path usable by the master."""
        return f"/proc/{self.pid}/root{path}" if self.has_root else path

    def join_mounts(self, plan: SpawnPlan) -> SpawnPlan:
        """Return the plan for a command that must see the daemon's private /tmp."""
        if not self.has_tmp:
            return plan
        return join_mounts(plan, self.pid)

    def open_socket(self, family: int, kind: int, protocol: int = 0) -> _socket.socket:
        """Return a nonblocking socket in the daemon's network namespace.

        Raises:
            OSError: The socket cannot be created, or the daemon has exited.
        """
        names = ("net",) if self.has_net else ()
        kind |= _socket.SOCK_NONBLOCK
        return self.call_inside(names, lambda: _socket.socket(family, kind, protocol))

    def call_inside(self, names: Sequence[str], call: Callable[[], T]) -> T:
        """Run `call` in the named namespaces of the daemon, then switch back; see setns(2).

        Raises:
            OSError: `call` failed, or the daemon has exited.
        """
        if not names:
            return call()
        originals: list[tuple[int, int]] = []
        try:
            for name in names:
                kind = NAMESPACES[name]
                own_fd = os.open(f"/proc/self/ns/{name}", os.O_RDONLY | os.O_CLOEXEC)
                originals.append((own_fd, kind))
                other_fd = os.open(f"/proc/{self.pid}/ns/{name}", os.O_RDONLY | os.O_CLOEXEC)
                try:
                    mount.setns(other_fd, kind)
                finally:
                    os.close(other_fd)
            return call()
        finally:
            for own_fd, kind in originals:
                mount.setns(own_fd, kind)
                os.close(own_fd)


def has_own_root(spec: DaemonSpec) -> bool:
    """Return whether a daemon's view of the file system may differ from the master's."""
    return spec.root is not None or bool(spec.mounts) or "mount" in spec.namespaces


def current_directory() -> str:
    """Return an absolute path of the master's working directory, even if it was removed."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return "/proc/self/cwd"


def resolve(spec: DaemonSpec, directory: str, path: str) -> str:
    """Resolve a configured path against the daemon's working directory.

    `directory` is the master's absolute working directory.
    """
    return os.path.join("/" if has_own_root(spec) else directory, spec.chdir or "", path)


def host_path(spec: DaemonSpec, path: str) -> str:
    """Map a daemon's absolute path to a host path, using its configured root and mounts."""
    covering = [
        bind for bind in spec.mounts if f"{path}/".startswith(f"{bind.target.rstrip('/')}/")
    ]
    if covering:
        bind = max(covering, key=lambda each: len(each.target))
        return bind.source.rstrip("/") + path[len(bind.target.rstrip("/")) :]
    return (spec.root or "").rstrip("/") + path
