"""The entry point of the new program during `lowsuper reexec` and its dry run."""

from __future__ import annotations

import _socket
import contextlib
import os
from time import monotonic_ns, time_ns

import lowsuper
from lowsuper.core import command, events, hook, jail, legion, machine, model, serialize, values
from lowsuper.core.daemon import states
from lowsuper.core.errors import LowsuperError
from lowsuper.core.master import states as master_states
from lowsuper.core.reexec import Snapshot
from lowsuper.linux import passwd
from lowsuper.linux.kept import let_survive
from lowsuper.master import state_file
from lowsuper.master.reexec import CONTENT
from lowsuper.master.restore import Restorer

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.handover import SavedInit, SavedState
    from lowsuper.master.start import Listener

    TakePartner = Callable[[SavedInit], Listener]

MODULES = (
    *(values, command, events, hook, jail, legion, machine, model),
    *(states, master_states, passwd),
)
"""The modules that define the records in the saved state."""


def main(variable: str, take_partner: TakePartner) -> int:
    """Perform the dry run or resume the master, and return the exit code.

    Args:
        variable: The environment variable that holds the mode and the state's descriptor.
        restore_channel: Recreates the channel to lowsuper-init from its saved state.

    Raises:
        LowsuperError: The saved state is incompatible with this release.
    """
    way, _, number = os.environ.pop(variable).partition(" ")
    if not number.isdecimal():
        raise LowsuperError(f"{variable} is for internal use; unset it")
    snapshot = read_state(int(number))
    os.close(int(number))
    if way == "try":
        _dry_run(snapshot, take_partner)
        os.write(1, CONTENT.encode())
        return 0
    restorer = _restore(snapshot, take_partner)
    restorer.activate()
    master, claim = restorer.master, restorer.claim
    del snapshot, restorer  # the state is large
    try:
        return master.run()
    finally:
        master.log.drain()
        claim.close()


def read_state(fd: int) -> Snapshot:
    """Return the decoded contents of a state file.

    Raises:
        LowsuperError: The file is not a saved state, or is incompatible with this release.
    """
    known = state_file.read(fd)
    classes = serialize.find_classes(MODULES)
    try:
        daemons = [
            (serialize.to_value(spec, classes), serialize.to_value(state, classes))
            for spec, state in known["daemons"]
        ]
        spec = serialize.to_value(known["spec"], classes)
        master = serialize.to_value(known["master"], classes)
        users = serialize.to_value(known["users"], classes)
    except serialize.ForeignError as error:
        raise LowsuperError(
            f"{error} in lowsuper {lowsuper.__version__}; restart the master"
        ) from None
    age = max(0, time_ns() - os.fstat(fd).st_mtime_ns)
    return Snapshot(known, spec, master, tuple(daemons), users, monotonic_ns() - age)


def _restore(snapshot: Snapshot, take_partner: TakePartner) -> Restorer:
    let_survive(snapshot.saved["fds"], survive=False)
    init = snapshot.saved["partner"]
    partner = None if init is None else take_partner(init)
    restorer = Restorer(snapshot, partner)
    restorer.restore()
    return restorer


def _dry_run(snapshot: Snapshot, take_partner: TakePartner) -> None:
    """Restore a master whose event loop never runs.

    Raises:
        LowsuperError: a part cannot be restored.
    """
    legions = snapshot.saved["legions"]
    if legions is not None:
        from lowsuper.legion import standing

        if reason := standing.find_bar(standing.read(legions["standing"])):
            raise LowsuperError(reason)
    os.environ.pop("NOTIFY_SOCKET", None)  # a dry run must not notify the service manager
    _open_placeholders(snapshot.saved)
    errors = _restore(snapshot, take_partner).errors
    if errors:
        raise LowsuperError(errors[0])


def _open_placeholders(saved: SavedState) -> None:
    """Open a placeholder under the number of each descriptor that the real run inherits.

    The dry run thus cannot consume the running master's input, signal its children or release its
    locks. A placeholder is a socket, except for cgroup directories, in which files are opened.
    """
    leaves = (each["leaf"] for each in saved["runs"]["lives"].values())
    directories = {leaf[1]: leaf[0] for leaf in leaves if leaf is not None}
    if tree := saved["domains"]["tree"]:
        directories[tree[2]] = tree[0]
    for fd in saved["fds"]:
        os.dup2(1, fd)  # reserve all numbers first
    socket_fd, _ = (each.detach() for each in _socket.socketpair())
    for fd in saved["fds"]:
        os.dup2(socket_fd, fd)
    for fd, path in directories.items():
        with contextlib.suppress(OSError):  # `restore` fails if it needs the directory
            directory_fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
            os.dup2(directory_fd, fd)
            os.close(directory_fd)
