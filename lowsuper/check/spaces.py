"""Probe which namespaces and mount operations are available.

Each probe runs in a child process with private namespaces; see `check.probes`.
"""

from __future__ import annotations

import os

from lowsuper.check.trials import (
    DEGRADED,
    MISSING,
    OK,
    WORKS,
    Row,
    advise_on,
    attempt,
    judge_answer,
)
from lowsuper.check.users import judge_mapping
from lowsuper.core.errors import KernelError
from lowsuper.core.jail import ANY_IDS
from lowsuper.jail.enter import KINDS
from lowsuper.linux import mount

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator


def probe_namespaces() -> Iterator[Row]:
    """Try to create each type of namespace and yield the results."""
    effects = {
        "pid": "jails, and daemons with ns_pid or namespaces = pid, cannot start",
        "mnt": "jails, and daemons with root, mounts or namespaces = mount, cannot start",
        "user": "jails with namespace-user cannot start",
        "time": "none: lowsuper does not use time namespaces",
    }
    for name, flag in KINDS:
        if name == "time":
            continue
        answer = attempt(lambda flag=flag: mount.unshare(flag))  # type: ignore[misc]
        effect = effects.get(name, f"jails and daemons that need {name} namespaces cannot start")
        advice = advise_on(answer.errno, f"use a kernel with CONFIG_{name.upper()}_NS")
        seen = WORKS
        if answer.errno and os.geteuid() and os.path.exists(f"/proc/self/ns/{name}"):
            answer = answer.replace(
                call=f"supported, but requires root; unshare as uid {os.getuid()}"
            )
        yield judge_answer(
            f"namespace {'mount' if name == 'mnt' else name}",
            answer,
            state=MISSING,
            effect=effect,
            advice=advice,
            seen=seen,
        )


def probe_mapping(root: str) -> Row:
    """Probe whether the file system of a directory supports idmapped mounts."""
    why = judge_mapping(root, (ANY_IDS, 1))
    if not why:
        return Row("idmapped mounts", OK, f"{WORKS} for {root}")
    reason, _, advice = why.partition("; ")
    effect = "jails with namespace-user cannot start on this file system"
    return Row("idmapped mounts", MISSING, reason, effect, advice)


def probe_mounts(rows: list[Row]) -> Iterator[Row]:
    """Probe the mount operations that jails use, given the results of `probe_namespaces`."""
    base = next(row for row in rows if row.name == "namespace mount")
    no_jails = "jails, and daemons with root or mounts, cannot start"
    for name, action, effect, missing in (
        ("private mounts", _be_private, no_jails, "use a kernel with mount namespaces"),
        ("open_tree, move_mount", _try_trees, no_jails, "use Linux 5.2 or later"),
        (
            "mount_setattr",
            _try_setattr,
            "read-only mounts are unavailable for jails and daemons",
            "use Linux 5.12 or later",
        ),
        ("fsopen", _try_filesystem, no_jails, "use Linux 5.2 or later"),
        (
            "overlay",
            _try_overlay,
            "namespace-overlay is unavailable",
            "use a kernel with CONFIG_OVERLAY_FS",
        ),
        (
            "pivot_root",
            _try_pivot,
            no_jails,
            "boot with a root file system other than the initramfs (switch_root)",
        ),
        ("proc of a jail", _try_proc, no_jails, "run the container without masked paths in /proc"),
    ):
        if base.state != OK:
            yield Row(name, MISSING, "not tested", effect, f"see {base.name}")
            continue
        answer = attempt(action)
        state = DEGRADED if name == "mount_setattr" else MISSING
        advice = advise_on(answer.errno, missing)
        yield judge_answer(name, answer, state=state, effect=effect, advice=advice)


def _be_private() -> None:
    mount.unshare(mount.NEWNS)
    mount.make_private("/")


def _try_trees() -> None:
    _be_private()
    tree_fd = mount.clone_tree("/")
    place_fd = os.open("/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    mount.attach(tree_fd, place_fd, "/")


def _try_setattr() -> None:
    _be_private()
    mount.restrict(mount.clone_tree("/"), mount.ATTR_RDONLY, "test mount")


def _try_filesystem() -> None:
    mount.unshare(mount.NEWNS)
    mount.make_filesystem("tmpfs")


def _try_overlay() -> None:
    """Mount an overlay of two empty directories. A real jail adds an upper layer on tmpfs."""
    _be_private()
    tree_fd = mount.make_filesystem("tmpfs")
    place_fd = os.open("/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    mount.attach(tree_fd, place_fd, "/")  # layers must be attached before Linux 6.15
    places = []
    for name in ("one", "two"):
        os.mkdir(name, dir_fd=tree_fd)
        fd = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=tree_fd)
        places.append(f"/proc/self/fd/{fd}")
    mount.make_filesystem("overlay", texts=(("lowerdir", ":".join(places)),))


def _try_pivot() -> None:
    _be_private()
    tree_fd = mount.clone_tree("/")
    place_fd = os.open("/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    mount.attach(tree_fd, place_fd, "/")
    os.fchdir(tree_fd)
    mount.pivot_here()


def _try_proc() -> None:
    _be_private()
    mount.unshare(mount.NEWPID)
    answer = attempt(lambda: os.close(mount.make_filesystem("proc")))
    if answer.errno:
        raise KernelError(answer.call, answer.errno)
