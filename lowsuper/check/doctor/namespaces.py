"""Probe which namespaces and mount operations are available.

Each probe runs in a child process with private namespaces; see `check.doctor.kernel_features`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

from lowsuper.check.doctor.kernel_features import (
    DEGRADED,
    MISSING,
    OK,
    WORKS,
    ReportRow,
    advice_for_errno,
    outcome_to_row,
    run_probe,
)
from lowsuper.check.users import check_idmapped_mount
from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.jail import AUTO_ID_RANGE
from lowsuper.jail.root import attach_and_chdir
from lowsuper.jail.target import CLONE_FLAGS
from lowsuper.linux import mount


def probe_namespaces() -> Iterator[ReportRow]:
    """Try to create each type of namespace and yield the results."""
    effects = {
        "pid": "jails, and daemons with ns_pid or namespaces = pid, cannot start",
        "mnt": "jails, and daemons that use root=, mounts= or namespaces=mount, cannot start",
        "user": "jails with namespace-user cannot start",
    }
    for name, flag in CLONE_FLAGS:
        if name == "time":
            continue  # lowsuper does not use these
        outcome = run_probe(lambda flag=flag: mount.unshare(flag))  # type: ignore[misc]
        effect = effects.get(name, f"jails and daemons that need {name} namespaces cannot start")
        advice = advice_for_errno(outcome.errno, f"use a kernel with CONFIG_{name.upper()}_NS")
        if outcome.errno and os.geteuid() and os.path.exists(f"/proc/self/ns/{name}"):
            call = f"supported, but requires root; unshare as uid {os.getuid()}"
            outcome = outcome.replace(call=call)
        title = f"namespace {'mount' if name == 'mnt' else name}"
        yield outcome_to_row(title, outcome, state=MISSING, effect=effect, advice=advice)


def probe_idmapped_mounts(root: str) -> ReportRow:
    """Probe whether the file system of a directory supports idmapped mounts."""
    error = check_idmapped_mount(root, (AUTO_ID_RANGE, 1))
    if not error:
        return ReportRow("idmapped mounts", OK, f"{WORKS} for {root}")
    reason, _, advice = error.partition("; ")
    effect = "jails with namespace-user cannot start on this file system"
    return ReportRow("idmapped mounts", MISSING, reason, effect, advice)


def probe_mounts(rows: list[ReportRow]) -> Iterator[ReportRow]:
    """Probe the mount operations that jails use, given the results of `probe_namespaces`."""
    base = next(row for row in rows if row.name == "namespace mount")
    no_jails = "jails, and daemons with the root or mounts key, cannot start"
    # For the images of an ordinary user, see `check.images`.
    image, or_image = ("", "") if os.geteuid() else ("image, ", " or image")
    for name, action, effect, missing in (
        ("private mounts", _unshare_mounts, no_jails, "use a kernel with mount namespaces"),
        ("open_tree, move_mount", _try_move_mount, no_jails, "use Linux 5.2 or later"),
        (
            "mount_setattr",
            try_setattr,
            f"read-only mounts, credential, {image}private_devices and protect_* cannot be used",
            "use Linux 5.12 or later",
        ),
        ("fsopen", _try_filesystem, no_jails, "use Linux 5.2 or later"),
        (
            "overlay",
            try_overlay,
            "namespace-overlay is unavailable",
            "use a kernel with CONFIG_OVERLAY_FS",
        ),
        ("pivot_root", _try_jail_root, no_jails, "run lowsuper outside a chroot"),
        (
            "root of a daemon",
            _try_daemon_root,
            f"daemons with the root{or_image} key cannot start",
            "boot with a root file system other than the initramfs (switch_root)",
        ),
        ("proc of a jail", try_proc, no_jails, "run the container without masked paths in /proc"),
    ):
        if base.state != OK:
            yield ReportRow(name, MISSING, "not tested", effect, f"see {base.name}")
            continue
        outcome = run_probe(action)
        state = DEGRADED if name == "mount_setattr" else MISSING
        advice = advice_for_errno(outcome.errno, missing)
        yield outcome_to_row(name, outcome, state=state, effect=effect, advice=advice)


def _unshare_mounts() -> None:
    mount.unshare(mount.NEWNS)
    mount.make_private("/")


def _try_move_mount() -> None:
    _unshare_mounts()
    tree_fd = mount.clone_tree("/")
    mount.attach_at(tree_fd, "/")


def try_setattr() -> None:
    """Make a mount read-only."""
    _unshare_mounts()
    mount.set_attributes(mount.clone_tree("/"), mount.ATTR_RDONLY, "test mount")


def _try_filesystem() -> None:
    mount.unshare(mount.NEWNS)
    mount.create_filesystem("tmpfs")


def try_overlay() -> None:
    """Mount an overlay of two empty directories. A real jail adds an upper layer on tmpfs."""
    _unshare_mounts()
    tree_fd = mount.create_filesystem("tmpfs")
    mount.attach_at(tree_fd, "/")  # layers must be attached before Linux 6.15
    layers = []
    for name in ("one", "two"):
        os.mkdir(name, dir_fd=tree_fd)
        fd = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=tree_fd)
        layers.append(f"/proc/self/fd/{fd}")
    mount.create_filesystem("overlay", options=(("lowerdir", ":".join(layers)),))


def _try_jail_root() -> None:
    _unshare_mounts()
    attach_and_chdir(mount.clone_tree("/"), "/dev")  # as for a jail, any directory other than /
    mount.pivot_to_cwd()


def _try_daemon_root() -> None:
    """Change the root as the helper does, which has no fallback for an initramfs."""
    _unshare_mounts()
    attach_and_chdir(mount.clone_tree("/"), "/dev")
    mount.pivot_keeping_old_root(".")


def try_proc() -> None:
    """Create the /proc of a new PID namespace."""
    _unshare_mounts()
    mount.unshare(mount.NEWPID)
    outcome = run_probe(lambda: os.close(mount.create_filesystem("proc")))
    if outcome.errno:
        raise KernelError(outcome.call, outcome.errno)
