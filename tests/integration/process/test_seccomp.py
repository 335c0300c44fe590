"""System call filters: in jails, for different users, and loaded from files."""

from __future__ import annotations

import os
import shutil
import struct
import subprocess
from errno import EINVAL, ENOSYS, EPERM

import pytest

from lowsuper.core.spec import syscalls
from lowsuper.process.plan import FdSource
from tests.support.hosts.jails import find_jail_init, make_root
from tests.support.masters import PROGRAM, children_of, needs_root, status_of, wait_cmdline
from tests.support.spawn.spawning import NULL, make_plan, run_helper

pytestmark = [
    needs_root,
    pytest.mark.skipif(
        os.uname().machine not in syscalls.MACHINES, reason="needs: x86-64 or aarch64"
    ),
]

TRY = (
    'for (@ARGV) { $! = 0; syscall($_, 0, 0, 0, 0, -1); $line .= " " . ($!+0) }'
    ' $| = 1; print "ANSWERS$line\\n"; sleep 1000'
)
"""Says, in Perl, what the kernel answers to calls with arguments that are never right."""
TRIED = ("kexec_load", "clone3", "unshare", "setns", "listns")


@pytest.fixture
def call_results(masters):
    """Return a function that gives the system call results of a daemon with the given keys."""
    numbers = syscalls.syscall_numbers(syscalls.MACHINES[os.uname().machine][0])
    words = " ".join(str(numbers[name]) for name in TRIED)

    def run_calls(keys, top=""):
        command = f"perl -e '{TRY}' {words}"
        master = masters.start(f"[uwsgi]\n{top}\n[daemon:web]\ncommand = {command}\n{keys}\n")
        line = master.wait_output("^ANSWERS .*")
        status = status_of(master.pid_of("web"))
        assert master.stop() == 0
        return dict(zip(TRIED, map(int, line[0].split()[1:]), strict=True)), status

    return run_calls


def test_daemon_outside_jails_has_no_filter(call_results):
    found, status = call_results("")
    assert status["Seccomp"] == status_of(os.getpid())["Seccomp"]
    assert found["clone3"] == EINVAL


@pytest.mark.parametrize("uid", ["", "uid = 65534"])
def test_default_filter_leaves_no_capability_behind(call_results, uid):
    plain, before = call_results(uid)
    found, after = call_results(f"{uid}\nseccomp = default")
    assert found == {**plain, "kexec_load": EPERM}
    assert after["Seccomp"] == "2"
    for name in ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb", "NoNewPrivs"):
        assert after[name] == before[name], name


@pytest.mark.parametrize("uid", ["", "uid = 65534"])
def test_default_filter_follows_caps(call_results, uid):
    _, before = call_results(f"{uid}\ncaps = kill")
    found, after = call_results(f"{uid}\ncaps = kill\nseccomp = default")
    assert (found["clone3"], found["unshare"], found["setns"]) == (ENOSYS, EPERM, EPERM)
    for name in ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb", "NoNewPrivs"):
        assert after[name] == before[name], name


@pytest.mark.parametrize(
    ("settings", "wrapper", "is_granted"),
    [
        ((), (), True),
        ((("no_new_privs", 1),), (), False),
        ((), ("setpriv", "--no-new-privs"), False),
        ((), ("setpriv", "--bounding-set=-sys_admin", "--inh-caps=-all"), False),
    ],
    ids=["unset", "configured", "inherited", "implied"],
)
def test_no_new_privs_denies_file_capabilities_under_a_filter(
    open_directory, tmp_path, settings, wrapper, is_granted
):
    cap_kill, version_2_effective = 1 << 5, 0x02000001
    program = shutil.copy("/bin/cat", open_directory / tmp_path.name)
    attribute = struct.pack("<5I", version_2_effective, cap_kill, 0, 0, 0)
    os.setxattr(program, "security.capability", attribute)
    output = tmp_path / "status"
    output.touch()
    plan = make_plan(
        str(program),
        "/proc/self/status",
        uid=65534,
        settings=settings,
        filter=struct.pack("HBBI", 0x06, 0, 0, 0x7FFF0000),  # return SECCOMP_RET_ALLOW
        filter_is_required=True,
        fds=(NULL, FdSource(1, path=bytes(output), flags=os.O_WRONLY)),
    )
    run_helper(plan, tmp_path, *wrapper)
    assert f"CapPrm:\t{cap_kill * is_granted:016x}" in output.read_text()


def test_file_lists_the_denied_calls(call_results, tmp_path):
    (tmp_path / "calls").write_text("@default  # but for this\n-setns\nkexec_load\n")
    found, _ = call_results("seccomp = calls")
    plain, _ = call_results("")
    assert found == {**plain, "setns": EPERM}


def test_unprivileged_master_sets_no_new_privs(call_results):
    found, status = call_results("seccomp = default", "uid = 65534\ngid = 65534")
    assert (status["Seccomp"], status["NoNewPrivs"]) == ("2", "1")
    assert found["kexec_load"] == EPERM


# Jails.


def daemon_of(master, first, name):
    """Return the pid of a daemon, a child of the shim that the master in the jail has."""
    (found,) = [
        pid for shim in children_of(first) for pid in children_of(shim) if name in wait_cmdline(pid)
    ]
    return found


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ((), ("2", "0")),
        (("namespace-seccomp = off",), ("0", "0")),
        (("namespace-seccomp = {T}/calls",), ("2", "0")),
        (("uid = web",), ("0", "0")),
        (("uid = web", "namespace-seccomp = default"), ("2", "1")),
    ],
)
def test_jail_filters_its_daemons_but_not_its_master(masters, tmp_path, lines, expected):
    root = make_root(tmp_path / "root")
    (tmp_path / "calls").write_text("@default\n-mount\n")
    text = "\n".join(
        (
            f"namespace = {root}",
            *lines,
            "attach-daemon2 = cmd=sleep 1000,name=jailed",
            "attach-daemon2 = cmd=sleep 2000,name=free,seccomp=off",
        )
    )
    master = masters.start(text)
    first = find_jail_init(master)
    jailed, free = (status_of(daemon_of(master, first, f"{n}000")) for n in (1, 2))
    assert (jailed["Seccomp"], jailed["NoNewPrivs"]) == expected
    assert status_of(first)["Seccomp"] == free["Seccomp"] == "0"
    assert master.stop() == 0


def test_check_names_the_line_of_a_wrong_name(tmp_path):
    (tmp_path / "calls").write_text("read\nopenatt\n")
    (tmp_path / "a.ini").write_text("[daemon:web]\ncommand = sleep 1\nseccomp = calls\n")
    done = subprocess.run(
        [*PROGRAM, "check", "a.ini"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 78
    assert "/calls:2: error: openatt: unknown system call; did you mean openat?" in (
        done.stdout + done.stderr
    )
