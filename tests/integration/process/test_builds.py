"""The tests of the C programs, rerun on glibc builds and on aarch64 under QEMU user mode."""

from __future__ import annotations

import re
import shutil
import subprocess

import pytest

from lowsuper.process import spawn
from tests.integration.init.test_init_options import (  # noqa: F401
    test_exit_codes_become_success,
    test_group_signals_terminate_a_script_immediately,
    test_reaped_processes_are_reported,
    test_signals_are_dropped,
    test_signals_are_rewritten,
    test_unknown_arguments_are_refused,
    test_version_and_usage_are_printed,
)
from tests.integration.process.test_helper_roles import (  # noqa: F401
    role,
    test_exec_when_master_is_killed_kills_the_daemon_itself,
    test_orphaned_nsinit_forwards_to_the_daemon,
    test_orphaned_shim_forwards_a_signal_to_all_descendants,
    test_role_in_survive_mode_outlives_the_master,
    test_role_keeps_no_descriptors_of_the_daemon,
    test_role_passes_signals_to_the_group_of_the_daemon,
    test_role_reaps_orphans_and_exits_only_without_children,
    test_role_reports_a_failed_step_and_exits,
    test_role_reports_pid_pidfd_and_exit_code,
    test_role_signals_everything_in_the_domain,
    test_role_supervises_leftover_processes_until_it_is_killed,
    test_role_when_master_is_killed_leaves_nothing,
)
from tests.integration.process.test_spawn_steps import CASES
from tests.integration.process.test_spawn_steps import (
    test_failed_step_reports_step_errno_and_index as check_step,
)
from tests.support.masters import DAEMONS, need
from tests.support.spawn.spawning import SOURCES, build_program, link_program

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("root"),
    pytest.mark.xdist_group("builds"),  # one worker compiles
]

CROSS, QEMU = "aarch64-linux-gnu-gcc", "qemu-aarch64"
NOT_EMULATED = ("fork", "root", "proc", "mounts", "reaper", "seccomp")
"""Steps that fail otherwise in QEMU's user mode.

It has a thread of its own, and lacks open_tree(2), openat2(2) and seccomp(2).
"""


@pytest.fixture(scope="session")
def build(open_directory, objects):
    """Return a function that builds a program, once, and returns a path that runs it."""

    def build_once(kind: str, name: str) -> str:
        directory = open_directory / f"build-{kind}" / name
        path = directory / ("start" if kind == "aarch64" else name)
        if path.exists():
            return str(path)
        directory.mkdir(parents=True)
        for parent in (directory, directory.parent):
            parent.chmod(0o755)
        if kind == "glibc":
            link_program(path, name, objects)
            return str(path)
        need(shutil.which(CROSS) is not None, "Debian's gcc-aarch64-linux-gnu")
        emulator = shutil.which(QEMU)
        need(emulator is not None, "Debian's qemu-user")
        source = str(DAEMONS / "emulated.c")
        flags = ("-Os", "-static", "-Wl,--wrap=prctl", source)
        program = directory / name
        build_program(program, name, *flags, compiler=CROSS)
        names = (f'-DPROGRAM="{program}"', f'-DQEMU="{emulator}"')
        subprocess.run(["gcc", "-static", *names, "-o", path, source], check=True, timeout=300)
        return str(path)

    return build_once


@pytest.fixture(params=["aarch64"])
def helper(request, build):
    """The helper executable for the tests imported from other modules."""
    return build(request.param, "lowsuper-helper")


@pytest.fixture(params=["aarch64", "glibc"])
def tool(request, build):
    return "lowsuper-init", build(request.param, "lowsuper-init")


STEPS = [case for case in CASES if case[1].step not in NOT_EMULATED]


@pytest.mark.parametrize(("fail", "expected"), STEPS, ids=[case.__name__ for case, _ in STEPS])
@pytest.mark.parametrize("helper", ["aarch64", "glibc"], indirect=True)
def test_steps(spawner, helper, tmp_path, fail, expected):
    check_step(spawner, helper, tmp_path, fail, expected)


@pytest.mark.parametrize("helper", ["glibc"], indirect=True)
def test_glibc_has_the_roles(spawner, role):  # noqa: F811
    test_role_signals_everything_in_the_domain(spawner, role)


def test_child_of_stage_1_makes_its_calls(open_directory):
    """Run the aarch64 assembly in place of a child, and trace its system calls with QEMU."""
    need(shutil.which(CROSS) is not None, "Debian's gcc-aarch64-linux-gnu")
    need(shutil.which(QEMU) is not None, "Debian's qemu-user")
    program = open_directory / "stage1"
    source = DAEMONS / "stage1.c"
    compiler = (CROSS, "-std=gnu11", "-O2", "-static", f"-I{SOURCES}")
    subprocess.run([*compiler, "-o", program, source], check=True, timeout=300)
    done = subprocess.run(
        [QEMU, "-strace", program, spawn.HELPER], check=False, capture_output=True, text=True
    )
    opened = re.search(r'openat\(.*lowsuper-helper".* = (\d+)', done.stderr)[1]
    calls = done.stderr.partition("sched_yield(")[2]
    assert re.search(r"(?m)^\d+ close_range\(256,4294967295,2\) = 0$", calls)
    # QEMU 7 lacks execveat(2), so the child reports the error and exits.
    assert re.search(rf"(?m)^\d+ execveat\({opened},(\d+,){{3}}4096,", calls)
    assert done.returncode == (127 if "Function not implemented" in calls else 0)
