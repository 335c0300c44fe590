"""Hook specifications, with one record class for each hook action.

An action that takes a path declares its `path_use`; see `core.spec.paths`.
"""

from __future__ import annotations

lazy from typing import Literal

from lowsuper.core.base.record import Record
from lowsuper.core.spec.paths import source_use
lazy from lowsuper.core.spec.paths import PathUse
lazy from lowsuper.core.spec.values import Command, ConfigOrigin, EnvChange

# Those of `HOOK_PHASES`; "legion" for a legion's hook; "" until the option's phase is known.
type HookPhase = Literal[
    "asap",
    "pre-jail",
    "post-jail",
    "in-jail",
    "as-root",
    "as-user",
    "as-user-atexit",
    "touch",
    "legion",
    "",
]

MS_RDONLY = 0x1
MS_REMOUNT = 0x20
MS_BIND = 0x1000
MS_MOVE = 0x2000


class Exec(Record):
    """Run a command and wait for it to exit."""

    wire_name = "Exec"

    command: Command
    safe: bool = False  # a failure is logged but is not fatal


class Mount(Record):
    """Mount a file system in the master's mount namespace; see mount(2)."""

    wire_name = "Mount"
    path_use = "mount"

    fstype: str
    source: str
    target: str
    flags: int = 0  # MS_*
    data: str = ""


def mount_source_use(action: Mount) -> PathUse | None:
    """Return the use of a mount's source, or None if it is not a path, like `server:/export`."""
    if action.flags & MS_REMOUNT:
        return None
    if action.flags & MS_MOVE:
        return "replace"
    if action.flags & MS_BIND or ("/" in action.source and ":" not in action.source):
        return source_use(is_writable=not action.flags & MS_RDONLY)
    return None


class Unmount(Record):
    """Unmount a file system; see umount2(2)."""

    wire_name = "Unmount"
    path_use = "replace"

    target: str
    flags: int = 0  # MNT_*
    recursive: bool = False  # unmount submounts first


class WriteFile(Record):
    """Write text to a file, creating the file if necessary."""

    wire_name = "Write"
    path_use = "write"

    path: str
    text: str
    append: bool = False


class WriteFifo(Record):
    """Write text to a FIFO if it has a reader."""

    wire_name = "WriteFifo"
    path_use = "write"

    path: str
    text: str
    waits: bool = False  # wait for the FIFO and for its reader


class Unlink(Record):
    """Remove a file."""

    wire_name = "Unlink"
    path_use = "entry"

    path: str


class MakeDirectory(Record):
    """Create a directory."""

    wire_name = "MakeDirectory"
    path_use = "entry"

    path: str


class MakeDirectories(Record):
    """Create a directory and its parents, unless the path exists."""

    wire_name = "MakeDirectories"
    path_use = "own"

    path: str
    mode: int | None = None
    user: str = ""  # if set, an existing directory also gets this owner and `mode`
    group: str = ""  # "": the user's primary group


class ChangeMode(Record):
    """Change the mode of a file."""

    wire_name = "ChangeMode"
    path_use = "own"

    path: str
    mode: int
    add: bool = False  # add the bits to the current mode


class ChangeOwner(Record):
    """Change the owner and group of a file, given as names or numeric ids."""

    wire_name = "ChangeOwner"
    path_use = "own"

    path: str
    user: str
    group: str


class ChangeDirectory(Record):
    """Change the working directory of the master and of the processes it starts later."""

    wire_name = "ChangeDirectory"
    path_use = "enter"

    path: str


class SetVariable(Record):
    """Set or unset an environment variable for the processes started later."""

    wire_name = "SetVariable"

    change: EnvChange


class Print(Record):
    """Write a line to the log."""

    wire_name = "Print"

    text: str


class Exit(Record):
    """Stop the master."""

    wire_name = "Exit"

    code: int


FileAction = (
    Mount
    | Unmount
    | WriteFile
    | WriteFifo
    | Unlink
    | MakeDirectory
    | MakeDirectories
    | ChangeMode
    | ChangeOwner
)
"""Hook actions that may block and therefore run in a worker process."""

HookAction = Exec | FileAction | ChangeDirectory | SetVariable | Print | Exit


class Hook(Record):
    """An action to run in a given phase. Hooks of one phase run in configuration order."""

    wire_name = "Hook"
    wire_fields = (("action", "deed"),)

    phase: HookPhase
    action: HookAction
    origin: ConfigOrigin  # its key and value identify the hook in the log
    private: bool = False  # keep the value out of the log
    path: str = ""  # the file that is watched, for `touch`
    is_repeated: bool = False  # it has run for an earlier jail, and its effect may have remained
