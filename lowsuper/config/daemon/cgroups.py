"""Parsers for the `cgroup_*` daemon keys and the master's cgroup options.

Values are converted to the format of the cgroup v2 interface files; see cgroups(7).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from lowsuper.config.values import parse_sparing_boot
from lowsuper.core.base.suggest import nearest_name
from lowsuper.core.base.units import (
    AmbiguousValueError,
    parse_bool,
    parse_int,
    parse_mode,
    parse_size,
)
from lowsuper.core.spec.values import CgroupSetting, ConfigProblem
lazy from lowsuper.config.read.option import Option

UNLIMITED = ("max", "unlimited", "infinity", "none")
PERIOD = 100_000  # microseconds; the kernel's default
MIN_PERIOD = 1_000  # also the minimum quota
MAX_PERIOD = 1_000_000
_MAX_VALUE = (1 << 63) - 1


def _parse_bytes(text: str) -> str:
    if text.strip().lower() in UNLIMITED:
        return "max"
    size = parse_size(text)
    if size > _MAX_VALUE:
        raise ValueError(f"must be at most {_MAX_VALUE}")
    return str(size)


def _parse_count(text: str) -> str:
    return "max" if text.strip().lower() in UNLIMITED else str(parse_int(text, 1))


def _parse_weight(text: str) -> str:
    return str(parse_int(text, 1, 10_000))


def _parse_io_weight(text: str) -> str:
    return f"default {_parse_weight(text)}"


def _parse_flag(text: str) -> str:
    return str(int(parse_bool(text)))


def _parse_cpu(text: str) -> str:
    """Convert a CPU percentage or `QUOTA PERIOD` (microseconds) to a cpu.max value."""
    words = text.split()
    if len(words) == 1 and words[0].endswith("%"):
        return f"{_parse_percent(words[0][:-1])} {PERIOD}"
    if not 1 <= len(words) <= 2:
        raise ValueError("invalid CPU limit; expected a percentage such as 50%, or QUOTA PERIOD")
    quota = words[0].lower()
    if quota not in UNLIMITED and not quota.isdigit():
        raise ValueError("invalid CPU limit; expected a percentage such as 50%, or QUOTA PERIOD")
    period = parse_int(words[1], MIN_PERIOD, MAX_PERIOD) if len(words) == 2 else PERIOD
    if quota in UNLIMITED:
        return f"max {period}"
    if len(words) == 1:
        hint = "write 50% (doubled, 50%%, in edition 1), or specify both QUOTA and PERIOD"
        raise ValueError(f"invalid CPU limit; {hint}")
    return f"{parse_int(quota, MIN_PERIOD)} {period}"


def _parse_percent(number: str) -> int:
    """Convert a percentage of one CPU to a quota in microseconds."""
    whole, dot, fraction = number.partition(".")
    if not (whole + fraction).isascii() or not (whole + fraction).isdigit() or (dot and not whole):
        raise ValueError("invalid percentage; expected a value such as 50%, or 250% for 2.5 CPUs")
    hundredths = int((fraction + "00")[:2])
    share = (int(whole) * 100 + hundredths) * PERIOD // 10_000
    if not MIN_PERIOD <= share <= PERIOD * 100_000:
        raise ValueError("must be between 1% and 10000000%")
    return share


def _parse_list(text: str) -> str:
    """Parse a cpuset list such as `0-3,6`; spaces and semicolons also separate items."""
    words = text.replace(",", " ").replace(";", " ").split()
    if not words:
        raise ValueError("must not be empty")
    for word in words:
        first, dash, last = word.partition("-")
        numbers = (first, last) if dash else (first,)
        if not all(number.isascii() and number.isdigit() for number in numbers):
            raise ValueError("expected a list such as 0-3,6")
        if dash and int(first) > int(last):
            raise ValueError(f"invalid range {word}: start is greater than end")
    return ",".join(words)


def _parse_plain(text: str) -> str:
    if not text.strip():
        raise ValueError("must not be empty")
    return text.strip()


FILES: dict[str, Callable[[str], str]] = {
    "memory.max": _parse_bytes,
    "memory.high": _parse_bytes,
    "memory.low": _parse_bytes,
    "memory.min": _parse_bytes,
    "memory.swap.max": _parse_bytes,
    "memory.oom.group": _parse_flag,
    "pids.max": _parse_count,
    "cpu.max": _parse_cpu,
    "cpu.weight": _parse_weight,
    "cpu.idle": _parse_flag,
    "io.weight": _parse_io_weight,
    "io.max": _parse_plain,
    "cpuset.cpus": _parse_list,
    "cpuset.mems": _parse_list,
}
"""The parser for each cgroup interface file that has a daemon key."""

V1_REPLACEMENTS = {
    "memory.limit_in_bytes": "memory.max",
    "memory.soft_limit_in_bytes": "memory.high",
    "memory.memsw.limit_in_bytes": "memory.swap.max",
    "cpu.shares": "cpu.weight",
    "cpu.cfs_quota_us": "cpu.max",
    "cpu.cfs_period_us": "cpu.max",
    "blkio.weight": "io.weight",
    "blkio.throttle.read_bps_device": "io.max",
    "blkio.throttle.write_bps_device": "io.max",
    "freezer.state": "cgroup.freeze",
}
"""The cgroup v2 replacements for cgroup v1 files."""


def parse_setting(file: str, text: str) -> tuple[CgroupSetting]:
    """Parse the value for one of the cgroup interface files in `FILES`."""
    return (CgroupSetting(file, FILES[file](text)),)


def parse_option(text: str) -> CgroupSetting:
    """Parse a `cgroup-opt` value: FILE=VALUE, or FILE:VALUE as in uWSGI.

    Values for files that are not in `FILES` are passed through.
    """
    file, separator, value = text.partition("=")
    if not separator or ":" in file:
        file, separator, value = text.partition(":")
    file = file.strip()
    if not separator or not file:
        raise ValueError("expected FILE=VALUE, such as memory.max=512M")
    if file in V1_REPLACEMENTS:
        hint = f"use the cgroup v2 file {V1_REPLACEMENTS[file]}"
        raise ValueError(f"unsupported cgroup v1 file {file}; {hint}")
    if "/" in file or "." not in file or file.startswith("."):
        suggestion = nearest_name(file.replace("_", "."), FILES)
        hint = f"; did you mean {suggestion}?" if suggestion else ""
        raise ValueError(f"invalid cgroup file name {file}{hint}")
    parse = FILES.get(file, _parse_plain)
    try:
        return CgroupSetting(file, parse(value))
    except AmbiguousValueError:
        raise
    except ValueError as error:
        raise ValueError(f"invalid value for {file}: {error}") from None


def read_cgroup(
    by_field: Mapping[str, Sequence[Option]],
) -> tuple[dict[str, object], list[ConfigProblem]]:
    """Parse the master's cgroup options into `MasterSpec` fields and a list of problems.

    The options are grouped by field, in file order.
    """
    problems: list[ConfigProblem] = []
    fields: dict[str, object] = {}

    def fault(option: Option, reason: str, advice: str = "", *, is_error: bool = True) -> None:
        problems.append(ConfigProblem(option.origin, reason, advice=advice, is_error=is_error))

    for option in by_field.get("cgroup", ()):
        path = option.value.rstrip("/")
        if not path.startswith("/"):
            fault(option, "must be an absolute path", "use a path under /sys/fs/cgroup/")
        elif fields.get("cgroup", path) != path:
            reason = "conflicts with an earlier cgroup option"
            fault(
                option,
                reason,
                "remove one of them, because cgroup v2 has a single hierarchy for all controllers",
            )
        fields["cgroup"] = path
    settings = []
    for option in by_field.get("cgroup_settings", ()):
        try:
            settings.append(parse_sparing_boot(parse_option, option.value, option.origin, problems))
        except ValueError as error:
            fault(option, str(error))
        if "cgroup" not in by_field:
            fault(
                option,
                "has no effect without the cgroup option",
                "add cgroup = PATH",
                is_error=False,
            )
    fields["cgroup_settings"] = tuple(settings)
    for option in by_field.get("cgroup_mode", ()):
        try:
            fields["cgroup_mode"] = parse_mode(option.value)
        except ValueError as error:
            fault(option, str(error))
    return fields, problems
