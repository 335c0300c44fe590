"""The ways in which lowsuper uses a configured path.

The tables of keys, options and hook actions declare one for each path. `linux.paths.pathpolicy`
derives from it what a user must be able to do before root follows that user's link.
"""

from __future__ import annotations

lazy from typing import Literal

lazy from lowsuper.core.spec.jail import JailSpec
lazy from lowsuper.core.spec.values import BindMount

type PathUse = Literal[
    "enter",  # change into the directory
    "read",
    "write",  # write to the file, or create it
    "modify",  # read and write the file, or anything in the directory
    "own",  # change the owner or mode, or use the owner's rights
    "entry",  # create, replace or remove the name, without following a link there
    "replace",  # rename or mount over the file that the path leads to
    "create",  # create the file or directory unless it exists
    "inspect",  # look at the name without following a link there, and reveal no contents
    "stat",  # look at the status of the file that the path leads to
    "input",  # read a file for a daemon; see csrc/common/logfile.c
    "log",  # append a daemon's output, likewise
    "rotated-log",
    "master-log",
    "owned-log",  # the master's log with `logfile-chown` or `logfile-chmod`
]
type Declaration = (
    PathUse
    | Literal[
        "",  # the value contains no path
        "mount",  # a source, whose use depends on the kind of mount, and a target
        "hook",  # each action declares its own `path_use`
        "private",  # no other user may control any part; see `linux.paths.safepath`
        "watch",  # never opened; a file whose changes cause an action is used as "stat"
        "trusted",  # a program, a cgroup, or a name in a directory that is checked already
    ]
)


def source_use(*, is_writable: bool) -> PathUse:
    """Return the use of a mount's source. `is_writable` says whether root gets to write there."""
    return "modify" if is_writable else "read"


def keep_mount_use(bind: BindMount) -> PathUse:
    """Return the use of a jail's mount. Mapping makes the jail's root the owner of root's files."""
    return "own" if bind.mapped else source_use(is_writable=not bind.read_only)


def jail_root_use(jail: JailSpec) -> PathUse:
    """Return the use of a jail's root directory.

    Without a user namespace, a user who can choose the directory can already run programs as root.
    """
    return "read" if jail.users is None or jail.image is not None else "own"
