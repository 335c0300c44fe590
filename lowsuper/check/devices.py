"""Checks for the mounts and links that daemons require."""

from __future__ import annotations

from lowsuper.core.spec.devices import LINK, MOUNT
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.linux import devices, proc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.spec.model import MasterSpec


def check_devices(spec: MasterSpec, problems: list[ConfigProblem]) -> list[ConfigProblem]:
    """Add warnings for absent devices. Errors about files on an absent mount become warnings."""
    for daemon in spec.daemons:
        for name in daemon.devices:
            reason = _explain_absence(name, spec) if name in daemon.requires else ""
            if not reason:
                continue
            directory = f"{name.removeprefix(MOUNT)}/"
            problems = [
                each.replace(is_error=False)
                if each.daemon == daemon.name and directory in f"{each.origin.value}/ {each.reason}"
                else each
                for each in problems
            ]
            origin, advice = daemon.origin.of_key("requires", name), "the daemon will wait for it"
            problems.append(ConfigProblem(origin, reason, daemon.name, advice, is_error=False))
    return problems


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
