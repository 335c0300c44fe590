"""Find the settings that this host does not support."""

from __future__ import annotations

import resource

from lowsuper.config.paths import find_origin
from lowsuper.core.base.capabilities import CAPABILITIES
from lowsuper.linux import proc
from lowsuper.linux.native import lib
from lowsuper.process.rlimits import merge_limits
lazy from lowsuper.cgroup import limits, paths
lazy from lowsuper.check.conditions import Findings
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.linux import capabilities

NO_PRCTL = "cannot import python-prctl"


def check_support(daemon: DaemonSpec, found: Findings, repair: str, *, has_host_caps: bool) -> None:
    """Report the limits and capabilities that a daemon cannot get.

    `has_host_caps` is false in a user namespace, which has all capabilities.
    """
    at = daemon.origin.of_key
    for file, value in {each.file: each.value for each in daemon.cgroup}.items():
        if reason := limits.explain_absent(file.partition(".")[0]):
            # A command may mount the hierarchy, but does not add a controller to it.
            repair = repair if paths.find_mount() is None else ""
            found.fail(at(f"cgroup_{file.replace('.', '_')}", value), reason, "", repair)
    dropped = lib.LOWSUPER_DEVICE_CAPS if daemon.private_devices else 0
    kept = [cap for cap in daemon.caps or () if not dropped >> cap & 1]
    if has_host_caps and kept and (missing := capabilities.find_unavailable(kept)):
        reason = f"capabilities unavailable in this kernel or container: {', '.join(missing)}"
        found.fail(at("caps", ""), reason, "remove them from the caps key")


def check_prctl(spec: MasterSpec, found: Findings) -> None:
    """Report the options that need python-prctl, if it is missing."""
    origins = [each.origin for each in spec.legions]
    if spec.caps is not None:
        origins.append(find_origin(spec, ("cap",), ""))
    if origins and capabilities.read_securebits() is None:
        for origin in origins:
            found.fail(origin, NO_PRCTL, f"{capabilities.advise_on_prctl()}, or remove this option")


def check_rlimits(daemon: DaemonSpec, found: Findings, repair: str) -> None:
    """Report the resource limits that cannot be granted. "Unlimited" (-1) always can."""
    for limit in merge_limits((), daemon.limits):
        value = max(limit.soft, limit.hard)
        if not _may_raise(limit.resource, value):
            hard = resource.getrlimit(limit.resource)[1]
            reason = f"the master cannot raise its hard limit of {hard} that far"
            # With CAP_SYS_RESOURCE, the obstacle is fs.nr_open, which a command can raise.
            effective = proc.read_capabilities()["CapEff"]
            is_privileged = effective >> CAPABILITIES.index("sys_resource") & 1
            origin = daemon.origin.of_key(f"rlimit_{limit.name}", str(value))
            advice = "" if is_privileged else "lower the limit, or grant CAP_SYS_RESOURCE"
            found.fail(origin, reason, advice, repair if is_privileged else "")


def _may_raise(number: int, value: int) -> bool:
    """Ask the kernel whether a hard limit can be at least `value`; leave the limit unchanged."""
    soft, hard = resource.getrlimit(number)
    if 0 <= hard < value:
        try:
            resource.setrlimit(number, (soft, value))
        except OSError, OverflowError, ValueError:
            return False
        resource.setrlimit(number, (soft, hard))
    return True
