"""A test run and another master of the same configuration, which no lock keeps apart."""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.control import discovery
from lowsuper.core.base.errors import LowsuperError
from lowsuper.process.signals import list_descendants
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.spec.values import BindMount


def list_namesakes(spec: MasterSpec) -> list[int]:
    """Return the other masters with this file or name, if they or this master are a test run."""
    file = spec.files[0] if spec.files else ""
    name = discovery.configured_name(spec.name)
    has_explicit_name = any(each.key == "instance" and each.file != "run" for each in spec.origins)
    pids = []
    for master in discovery.search(discovery.list_searched(os.environ, spec.runtime_dir)):
        has_name = discovery.configured_name(master.name) == name
        is_same = has_name if has_explicit_name else bool(file) and master.file == file
        is_unlocked = discovery.is_test_run(spec.name) or discovery.is_test_run(master.name)
        if is_same and is_unlocked and master.pid not in (0, os.getpid()):
            pids.append(master.pid)
    return pids


def refuse_used_volumes(spec: MasterSpec) -> None:
    """Raise LowsuperError if a daemon of a namesake has mounted one of the writable volumes.

    The PID and IPC namespaces of images defeat the lock with which a database detects its twin.
    """
    volumes = []
    for daemon in spec.daemons:
        volumes += [mount for mount in daemon.mounts if mount.is_volume and not mount.read_only]
    for master in list_namesakes(spec) if volumes else ():
        for pid in list_descendants(master):
            if used := [volume.source for volume in volumes if _has_mounted(pid, volume)]:
                raise LowsuperError(
                    f"the volume {used[0]} is in use by the master with pid {master}; stop that "
                    "master first, or mount another directory"
                )


def _has_mounted(pid: int, volume: BindMount) -> bool:
    with suppress(OSError):
        is_container = not os.path.samefile(f"/proc/{pid}/root", "/")
        return is_container and os.path.samefile(f"/proc/{pid}/root{volume.target}", volume.source)
    return False
