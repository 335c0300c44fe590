"""Create the control socket with the configured path, owner and mode."""

from __future__ import annotations

from lowsuper.core.errors import KernelError
from lowsuper.core.values import Endpoint
from lowsuper.linux.listener import Entrance, Listener

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.control.instance import Claim
    from lowsuper.control.server import Server
    from lowsuper.core.model import MasterSpec
    from lowsuper.linux.inotify import Watcher
    from lowsuper.linux.loop import Loop
    from lowsuper.process.plan import Identity

MODE = 0o660
OPEN_MODE = 0o666  # with control-allow; the server checks each client's credentials
NONE = "none"  # the value of control-socket that disables the socket


def open_control_socket(
    spec: MasterSpec,
    claim: Claim,
    loop: Loop,
    watcher: Watcher,
    *,
    say: Callable[[str], None],
    server: Callable[[], Server],
    identity: Identity | None = None,
) -> Entrance | None:
    """Listen on the control socket; return None if it is disabled or cannot be created.

    A failure is logged.

    Args:
        instance_lock: Its files are recreated, like the socket file, if they are removed.
        server: Returns the server. It is not called until a client connects.
        identity: The user that the master will switch to, if any.
    """
    if not claim.directory or spec.control_socket == NONE:
        return None
    owner = -1, -1
    if identity is not None or spec.control_owner is not None:
        from lowsuper.control.rights import resolve_owner

        owner = resolve_owner(spec, identity)
    mode = OPEN_MODE if spec.control_allow else MODE
    if spec.control_mode is not None:
        mode = spec.control_mode
    path = spec.control_socket or f"{claim.directory.rstrip('/')}/{claim.name}.sock"
    endpoint = Endpoint(path, "unix", path)
    try:
        return Entrance(
            loop,
            watcher,
            say,
            key="control",
            listen=lambda: Listener("bind", endpoint, mode, owner, guarded=True),
            take=lambda client: server().greet(client),
            is_full=lambda: server().is_about_to_have_room(),
            companions=claim,
        )
    except KernelError as error:
        say(f"no control socket: {error}")
        return None
