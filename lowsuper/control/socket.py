"""Create the control socket with the configured path, owner and mode."""

from __future__ import annotations

from collections.abc import Callable

from lowsuper.control.discovery import NO_SOCKET
from lowsuper.control.instance_lock import find_socket_path
from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.values import Endpoint
from lowsuper.linux.acceptor import ConnectionAcceptor
from lowsuper.linux.listener import Listener
lazy from lowsuper.control import permissions
lazy from lowsuper.control.instance_lock import InstanceLock
lazy from lowsuper.control.server import ControlServer
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.linux.inotify import FileWatcher
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.process.plan import UserIdentity

type SocketAccess = tuple[int, tuple[int, int]]
"""The mode, and the UID and GID; -1 keeps the ID that a new file gets."""

MODE = 0o660
PUBLIC_MODE = 0o666  # with control-allow; the server checks each client's credentials


def find_access(spec: MasterSpec, identity: UserIdentity | None) -> SocketAccess:
    """Return the socket file's mode and owner. `identity` is the user that the master becomes."""
    owner = -1, -1
    if identity is not None or spec.control_owner is not None:
        owner = permissions.resolve_owner(spec, identity)
    mode = PUBLIC_MODE if spec.control_allow else MODE
    if spec.control_mode is not None:
        mode = spec.control_mode
    return mode, owner


def open_control_socket(
    spec: MasterSpec,
    instance_lock: InstanceLock,
    loop: EventLoop,
    watcher: FileWatcher,
    *,
    log_line: Callable[[str], None],
    server: Callable[[], ControlServer],
    access: Callable[[], SocketAccess],
) -> ConnectionAcceptor | None:
    """Listen on the control socket; return None if it is disabled or cannot be created.

    A failure is logged.

    Args:
        instance_lock: Its files are recreated, like the socket file, if they are removed.
        server: Returns the server. It is not called until a client connects.
        access: Returns the mode and owner for each new socket file.
    """
    path = find_socket_path(spec, instance_lock)
    if path == NO_SOCKET:
        return None
    endpoint = Endpoint(path, "unix", path)
    is_imported = False

    def defers_client() -> bool:
        nonlocal is_imported
        if is_imported:
            return server().will_free_slot()
        # Importing the server and its handlers in one iteration would stall the loop for too long.
        _ = ControlServer
        is_imported = True
        return True

    try:
        return ConnectionAcceptor(
            loop,
            watcher,
            log_line,
            key="control",
            listen=lambda: Listener("bind", endpoint, *access(), guarded=True),
            on_client=lambda client: server().accept(client),
            is_full=defers_client,
            companions=instance_lock,
        )
    except KernelError as error:
        log_line(f"no control socket: {error}")
        return None
