"""Converts the resource limits of systemd.exec(5) and systemd.resource-control(5).

In a container that lacks a capability, systemd applies the closest permitted value, whereas
lowsuper would refuse to start the daemon. Such values are therefore adjusted to this host.
"""

from __future__ import annotations

import os
import re
import resource

from lowsuper.config.daemon.keys import NAMES
from lowsuper.convert.model import ConvertError
from lowsuper.convert.systemd.syntax import convert_time
from lowsuper.core.base.capabilities import CAPABILITIES
lazy from lowsuper.convert.systemd.unit import Unit

_CGROUP_KEYS = {
    "MemoryMax": "memory_max",
    "MemoryHigh": "memory_high",
    "MemoryLow": "memory_low",
    "MemoryMin": "memory_min",
    "MemorySwapMax": "memory_swap_max",
    "TasksMax": "pids_max",
    "CPUQuota": "cpu_max",
    "CPUWeight": "cpu_weight",
    "IOWeight": "io_weight",
    "AllowedCPUs": "cpuset_cpus",
    "AllowedMemoryNodes": "cpuset_mems",
}
_PERCENTAGE = re.compile(r"(\d{1,3}(?:\.\d{1,2})?)%", re.ASCII)
_SIZE = re.compile(r"(\d{1,20}(?:\.\d{1,20})?) *([KMGTPE]?)B?", re.ASCII)
_DEFAULT_TASKS_PERCENTAGE = 15
LOWERED = "reduced to what this host permits"


def apply(unit: Unit) -> None:
    """Convert the limits and priorities."""
    can_raise = "sys_resource" not in find_missing_capabilities(unit)
    if nice := unit.raw("Nice"):
        unit.daemon.set("nice", nice)
    if (score := unit.raw("OOMScoreAdjust")).startswith("-") and not can_raise:
        unit.report("OOMScoreAdjust", LOWERED)
    elif score:
        unit.daemon.set("oom_score", score)
    _convert_cgroup_limits(unit)
    _convert_process_limits(unit, can_raise=can_raise)


def find_missing_capabilities(unit: Unit) -> set[str]:
    """Return the capabilities that are not in this host's bounding set."""
    found = re.search(r"^CapBnd:\s*(\w+)", unit.read("/proc/self/status"), re.MULTILINE)
    mask = int(found[1], 16) if found else -1
    return {name for number, name in enumerate(CAPABILITIES) if not mask >> number & 1}


def _convert_cgroup_limits(unit: Unit) -> None:
    for key, name in _CGROUP_KEYS.items():
        value = unit.raw(key)
        if key != "CPUQuota" and (percentage := _PERCENTAGE.fullmatch(value)):
            value = _convert_percentage(unit, key, float(percentage[1]))
        elif key.startswith("Memory"):
            value = _convert_size(value)
        if value == "idle" and key == "CPUWeight":
            unit.daemon.set("cgroup_cpu_idle", "true")
        elif value and not (value == "infinity" and key.endswith(("Max", "High"))):
            value = ",".join(value.replace(",", " ").split()) if "cpuset" in name else value
            unit.daemon.set(f"cgroup_{name}", value.replace("infinity", "max"))


def _convert_process_limits(unit: Unit, *, can_raise: bool) -> None:
    for name in (each for each in NAMES if each.startswith("rlimit_")):
        key = "Limit" + name.removeprefix("rlimit_").upper()
        if value := unit.raw(key):
            parts = value.split(":")
            if name == "rlimit_rttime":
                parts = [f"{part}us" if part.isdecimal() else part for part in parts]
            if name in ("rlimit_rttime", "rlimit_cpu"):
                parts = [convert_time(part) or "infinity" for part in parts]
            elif name != "rlimit_nice":
                parts = [*map(_convert_size, parts)]
                parts = parts if can_raise else [_lower_to_host(unit, key, each) for each in parts]
            unit.daemon.set(name, ":".join(parts).replace("infinity", "unlimited"))


def _convert_size(text: str) -> str:
    """Return a size with a fraction or with a unit that lowsuper lacks as a number of bytes."""
    size = _SIZE.fullmatch(text)
    if size is None or re.fullmatch("[0-9]+[KMG]?", text):
        return text
    return str(_count_bytes(size))


def _convert_percentage(unit: Unit, key: str, percentage: float) -> str:
    """Return a share of this host's memory or tasks as an absolute value, or "" for no limit."""
    if key == "TasksMax" and percentage > _DEFAULT_TASKS_PERCENTAGE:
        return ""  # this only raises systemd's default limit, and lowsuper has none
    if key == "TasksMax":
        files = ("/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max")
        total = min(int(unit.read(file)) for file in files)
    elif key.startswith("Memory"):
        total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    else:
        raise ConvertError(f"{key}: a percentage is not allowed")
    unit.daemon.note("a percentage of this host's capacity", key)
    return str(int(total * percentage / 100))


def _lower_to_host(unit: Unit, key: str, value: str) -> str:
    """Return a count or size, or this host's hard limit if that is lower."""
    hard = resource.getrlimit(getattr(resource, f"RLIMIT_{key.removeprefix('Limit')}"))[1]
    size = _SIZE.fullmatch(value)
    is_higher = _count_bytes(size) > hard if size else value == "infinity"
    if hard == resource.RLIM_INFINITY or not is_higher:
        return value
    unit.report(key, LOWERED)
    return str(hard)


def _count_bytes(size: re.Match[str]) -> int:
    return int(float(size[1]) * 1024 ** " KMGTPE".index(size[2] or " "))
