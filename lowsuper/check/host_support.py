"""Find the daemon keys that this host does not support, for `check` and before a reload."""

from __future__ import annotations

import resource

from lowsuper.cgroup import limits, paths
from lowsuper.core.base.capabilities import CAPABILITIES
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.linux.capabilities import find_unavailable, read_sets
from lowsuper.linux.native import lib
from lowsuper.process.rlimits import merge_limits

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from lowsuper.core.spec.model import DaemonSpec


def check_limits(daemon: DaemonSpec, explain: Callable[[str], str]) -> Iterator[ConfigProblem]:
    """Report the cgroup limits for whose controller `explain` returns an error message."""
    for file, value in {each.file: each.value for each in daemon.cgroup}.items():
        if reason := explain(file.partition(".")[0]):
            origin = daemon.origin.of_key(f"cgroup_{file.replace('.', '_')}", value)
            yield ConfigProblem(origin, reason, daemon.name)


def check_capabilities(daemon: DaemonSpec) -> Iterator[ConfigProblem]:
    """Report the capabilities that a daemon should keep, but that the kernel or master lacks."""
    dropped = lib.LOWSUPER_DEVICE_CAPS if daemon.private_devices else 0
    kept = [cap for cap in daemon.caps or () if not dropped >> cap & 1]
    if kept and (missing := find_unavailable(kept)):
        reason = f"capabilities unavailable in this kernel or container: {', '.join(missing)}"
        origin = daemon.origin.of_key("caps", "")
        yield ConfigProblem(origin, reason, daemon.name, "remove them from the caps key")


def _may_raise(number: int, value: int) -> bool:
    """Ask the kernel whether a hard limit can be at least `value`; leave the limit unchanged."""
    soft, hard = resource.getrlimit(number)
    if 0 <= hard < value:
        try:
            resource.setrlimit(number, (soft, value))
        except (OSError, OverflowError, ValueError):
            return False
        resource.setrlimit(number, (soft, hard))
    return True


def _check_rlimits(before: DaemonSpec, after: DaemonSpec) -> Iterator[ConfigProblem]:
    """Report the changed resource limits that cannot be granted. "Unlimited" (-1) always can."""
    for limit in merge_limits((), after.limits):
        value = max(limit.soft, limit.hard)
        if limit not in merge_limits((), before.limits) and not _may_raise(limit.resource, value):
            hard = resource.getrlimit(limit.resource)[1]
            reason = f"the master cannot raise its hard limit of {hard} that far"
            origin = after.origin.of_key(f"rlimit_{limit.name}", str(value))
            yield ConfigProblem(origin, reason, after.name)


def check_change(
    before: DaemonSpec, after: DaemonSpec, *, may_mount: bool, has_host_caps: bool = True
) -> Iterator[ConfigProblem]:
    """Report the changed keys with which a daemon is certain not to start again.

    Args:
        may_mount: A command may mount the cgroup hierarchy, or may have hidden the one in use.
            A controller that a mounted hierarchy lacks is not expected to appear.
        has_host_caps: False in a user namespace, which has all capabilities.
    """
    if has_host_caps and after.caps != before.caps:
        yield from check_capabilities(after)
    if after.limits != before.limits:
        is_privileged = read_sets()["CapEff"] >> CAPABILITIES.index("sys_resource") & 1
        if not (may_mount and is_privileged):  # otherwise a command may raise fs.nr_open
            yield from _check_rlimits(before, after)
    new = limits.find_controllers(after.cgroup) - limits.find_controllers(before.cgroup)
    if new and not (may_mount and paths.find_mount() is None):
        yield from check_limits(after, lambda x: limits.explain_absent(x) if x in new else "")
