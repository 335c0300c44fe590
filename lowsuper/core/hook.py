"""What hooks do, as values: one class for each of uWSGI's hook actions."""

from __future__ import annotations

from lowsuper.core.record import Record
from lowsuper.core.values import Command, EnvChange, Origin

# What a hook does.


class Exec(Record):
    """Run a command and wait for its end."""

    wire_name = "Exec"

    command: Command
    safe: bool = False  # its failure is said, and nothing more


class Mount(Record):
    """Mount something, in the master's mount namespace: see mount(2)."""

    wire_name = "Mount"

    fstype: str
    source: str
    target: str
    flags: int = 0  # MS_*
    data: str = ""


class Unmount(Record):
    """Unmount something: see umount2(2)."""

    wire_name = "Unmount"

    target: str
    flags: int = 0  # MNT_*
    recursive: bool = False  # and first what is mounted below it


class Write(Record):
    """Write a text to a file, which is made where it is missing."""

    wire_name = "Write"

    path: str
    text: str
    append: bool = False


class WriteFifo(Record):
    """Write a text to a FIFO, if somebody reads it."""

    wire_name = "WriteFifo"

    path: str
    text: str


class Unlink(Record):
    """Remove a file."""

    wire_name = "Unlink"

    path: str


class MakeDirectory(Record):
    """Make a directory."""

    wire_name = "MakeDirectory"

    path: str


class ChangeMode(Record):
    """Change the mode of a file."""

    wire_name = "ChangeMode"

    path: str
    mode: int
    add: bool = False  # to what it has


class ChangeOwner(Record):
    """Change the owner and the group of a file; names or numbers."""

    wire_name = "ChangeOwner"

    path: str
    user: str
    group: str


class ChangeDirectory(Record):
    """Change the directory of the master, and so of all that it starts from then on."""

    wire_name = "ChangeDirectory"

    path: str


class SetVariable(Record):
    """Change the environment of all that is started from then on."""

    wire_name = "SetVariable"

    change: EnvChange


class Print(Record):
    """Say a line."""

    wire_name = "Print"

    text: str


class Exit(Record):
    """Stop the master."""

    wire_name = "Exit"

    code: int


FileDeed = Mount | Unmount | Write | WriteFifo | Unlink | MakeDirectory | ChangeMode | ChangeOwner
"""What a process of its own does for the master, since it may block."""

Deed = Exec | FileDeed | ChangeDirectory | SetVariable | Print | Exit


class Hook(Record):
    """What is done at one phase. `MasterSpec.hooks` has them in their order within a phase."""

    wire_name = "Hook"

    phase: str  # one of PHASES
    deed: Deed
    origin: Origin  # its key and value are what messages show
    private: bool = False  # the value is not shown
    path: str = ""  # the file that is watched, for `touch`
