"""The `cgroup_*` daemon keys and the `cgroup` and `cgroup-opt` options."""

from __future__ import annotations

import re

import pytest

from lowsuper.config.daemon import cgroups, keys
from lowsuper.core.spec.values import CgroupSetting
from tests.support.pure.config_world import errors_of, load_lines, problems_of, warnings_of


def key(file):
    return keys.NAMES[f"cgroup_{file.replace('.', '_')}"]


@pytest.mark.parametrize(
    ("file", "text", "value"),
    [
        ("memory.max", "512M", str(512 << 20)),
        ("memory.max", "4096", "4096"),
        ("memory.max", "max", "max"),
        ("memory.high", "Unlimited", "max"),
        ("memory.low", "1M", str(1 << 20)),
        ("memory.swap.max", "0", "0"),
        ("memory.oom.group", "yes", "1"),
        ("pids.max", "32", "32"),
        ("pids.max", "max", "max"),
        ("cpu.max", "50%", "50000 100000"),
        ("cpu.max", "250%", "250000 100000"),
        ("cpu.max", "12.5%", "12500 100000"),
        ("cpu.max", "1%", "1000 100000"),
        ("cpu.max", "20000 50000", "20000 50000"),
        ("cpu.max", "max", "max 100000"),
        ("cpu.max", "max 20000", "max 20000"),
        ("cpu.weight", "10000", "10000"),
        ("cpu.idle", "yes", "1"),
        ("io.weight", "50", "default 50"),
        ("io.max", "8:0 rbps=1048576", "8:0 rbps=1048576"),
        ("cpuset.cpus", "0-3,6", "0-3,6"),
        ("cpuset.cpus", "0-3 6; 8", "0-3,6,8"),
    ],
)
def test_value_is_converted_to_the_kernel_format(file, text, value):
    assert key(file).parse(text) == (CgroupSetting(file, value),)


@pytest.mark.parametrize(
    ("file", "text", "reason"),
    [
        ("memory.max", "", "invalid size"),
        ("memory.max", "lots", "invalid size"),
        ("memory.max", "50%", "invalid size"),
        ("memory.max", "9999999999T", "must be at most 9223372036854775807"),
        ("pids.max", "0", "must be between 1 and 9223372036854775807"),
        ("cpu.max", "50", "doubled"),
        ("cpu.max", "half", "invalid CPU limit"),
        ("cpu.max", "0%", "must be between 1% and 10000000%"),
        ("cpu.max", "0.5%", "must be between 1% and 10000000%"),
        ("cpu.max", ".5%", "invalid percentage"),
        ("cpu.max", "%", "invalid percentage"),
        ("cpu.max", "100 100000", "must be between 1000 and 9223372036854775807"),
        ("cpu.max", "5000 2000000", "must be between 1000 and 1000000"),
        ("cpu.max", "1 2 3", "invalid CPU limit"),
        ("cpu.weight", "0", "must be between 1 and 10000"),
        ("io.weight", "10001", "must be between 1 and 10000"),
        ("io.max", " ", "empty"),
        ("cpuset.cpus", "", "empty"),
        ("cpuset.cpus", "1-", "expected a list such as 0-3,6"),
        ("cpuset.cpus", "3-1", "invalid range 3-1: start is greater than end"),
    ],
)
def test_invalid_value_is_refused(file, text, reason):
    with pytest.raises(ValueError, match=reason):
        key(file).parse(text)


def test_every_file_has_a_key():
    wanted = {f"cgroup_{file.replace('.', '_')}" for file in cgroups.FILES}
    assert {name for name in keys.NAMES if name.startswith("cgroup_")} == wanted


def test_last_value_of_a_cgroup_file_wins():
    spec = load_lines(
        "[daemon:web]", "command = x", "cgroup_memory_max = 64M", "cgroup-pids-max = 9"
    )
    assert spec.daemons[0].cgroup == (
        CgroupSetting("memory.max", str(64 << 20)),
        CgroupSetting("pids.max", "9"),
    )


def test_percentage_is_written_with_a_doubled_percent_sign():
    spec = load_lines("attach-daemon2 = cmd=x,cgroup_cpu_max=50%%")
    assert spec.daemons[0].cgroup == (CgroupSetting("cpu.max", "50000 100000"),)


@pytest.mark.parametrize(
    ("line", "reason", "advice"),
    [
        (
            "kill-domain = shim",
            "cgroup limits are unavailable with kill-domain = shim",
            "use kill-domain = auto",
        ),
        (
            "chroot = /x",
            "per-daemon cgroups are unavailable in a jail without a PID namespace",
            "add unshare = pid",
        ),
    ],
)
def test_limits_are_refused_where_daemons_get_no_cgroup(line, reason, advice):
    text = f"[uwsgi]\n{line}\nattach-daemon2 = cmd=x,name=web,cgroup_pids_max=9"
    (error,) = [problem for problem in problems_of(text) if problem.is_error]
    assert (error.daemon, error.reason, error.advice) == ("web", reason, advice)
    assert error.origin.key == "cgroup_pids_max"


def test_limits_are_accepted_with_host_cgroups():
    spec = load_lines("unshare = uts", "attach-daemon2 = cmd=x,cgroup_pids_max=9")
    assert spec.daemons[0].cgroup == (CgroupSetting("pids.max", "9"),)


def test_master_enters_a_cgroup_with_settings():
    spec = load_lines(
        "cgroup = /sys/fs/cgroup/web/",
        "cgroup-opt = memory.max=1G",
        "cgroup-opt = pids.max:100",
        "cgroup-opt = hugetlb.2MB.max=0",
        "cgroup-dir-mode = 700",
    )
    assert spec.cgroup == "/sys/fs/cgroup/web"
    assert spec.cgroup_mode == 0o700
    assert spec.cgroup_settings == (
        CgroupSetting("memory.max", str(1 << 30)),
        CgroupSetting("pids.max", "100"),
        CgroupSetting("hugetlb.2MB.max", "0"),
    )


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        (["cgroup = web"], "must be an absolute path"),
        (["cgroup = /a", "cgroup = /b"], "conflicts with an earlier cgroup"),
        (["cgroup = /a", "cgroup-opt = memory.max"], "expected FILE=VALUE"),
        (["cgroup = /a", "cgroup-opt = memory_max=1"], "did you mean memory.max"),
        (["cgroup = /a", "cgroup-opt = ../x.y=1"], "invalid cgroup file name"),
        (["cgroup = /a", "cgroup-opt = memory.max=lots"], "memory.max: invalid size"),
        (["cgroup = /a", "cgroup-opt = io.stat="], "must not be empty"),
        (["cgroup = /a", "cgroup-opt = memory.limit_in_bytes=1"], "v2 file memory.max"),
        (["cgroup = /a", "cgroup-opt = cpu.shares:512"], "cgroup v1 .* v2 file cpu.weight"),
        (["cgroup = /a", "cgroup-dir-mode = 9"], "octal"),
    ],
)
def test_wrong_option_is_refused(lines, reason):
    (error,) = errors_of(*lines)
    assert re.search(reason, error), error


def test_setting_without_a_cgroup_does_nothing():
    (warning,) = warnings_of("cgroup-opt = memory.max=1G")
    assert warning == "has no effect without the cgroup option; add cgroup = PATH"


def test_colon_form_of_an_option_allows_an_equals_sign():
    spec = load_lines("cgroup = /a", "cgroup-opt = io.max:8:0 wbps=1000")
    assert spec.cgroup_settings == (CgroupSetting("io.max", "8:0 wbps=1000"),)
