"""Checks for the mounts and links that daemons require."""

from __future__ import annotations

from collections.abc import Iterator

from lowsuper.core.spec.devices import LINK
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.linux import devices, proc
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def device_warnings(spec: MasterSpec, daemon: DaemonSpec) -> Iterator[ConfigProblem]:
    """Warn about the absent devices that a daemon requires."""
    for name in daemon.devices:
        if name in daemon.requires and (reason := _explain_absence(name, spec)):
            origin = daemon.origin.of_key("requires", name)
            advice = "the daemon will wait for it"
            yield ConfigProblem(origin, reason, daemon.name, advice, is_error=False)


def _explain_absence(name: str, spec: MasterSpec) -> str:
    """Return why a device is not expected to be available, or ""."""
    kind, _, subject = name.partition(":")
    is_link = f"{kind}:" == LINK
    if (machine := spec.machine) is not None:  # this host may not be the target system
        links = [each.link.name for each in machine.links]
        mounts = [each.target for each in machine.mounts]
        is_known = subject in ("lo", "/", *links, *mounts) or (machine.fstab and not is_link)
        return "" if is_known else f"no {kind} key in [machine] sets up {subject}"
    if spec.jail is not None:
        return ""  # its mounts and links do not exist yet
    try:
        if is_link:
            return "" if devices.query_link(subject)[0] else f"no such interface {subject}"
        points = {each.mount_point for each in proc.mounts()}
    except OSError as error:
        return f"cannot check {subject}: {error.strerror}"
    is_mounted = devices.resolve_mount_point(subject, points) in points
    return "" if is_mounted else f"nothing is mounted on {subject}"
