"""Inspection of ordinary and unusual processes through /proc."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from errno import ENOTTY
from pathlib import Path

import pytest

from lowsuper.cgroup.paths import parse_proc_cgroup
from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.identity import NO_SCRIPT, is_same_process
from lowsuper.linux import native, process_identity
from lowsuper.pidfile.verify import find_mismatch
from lowsuper.process.program import look_up_program
from tests.support.masters import DEADLINE, children_of, find_program, kill_all, needs_root
from tests.support.pidfds import pidfd_open
from tests.support.spawn.spawning import in_child, wait_for

NOBODY = 65534
SLEEP = os.path.realpath(shutil.which("sleep") or "/bin/sleep")
PYTHON = os.path.realpath(sys.executable)
TICK = 10_000_000
PATH = tuple(os.environ.get("PATH", os.defpath).split(":"))
SAYS = "echo ready; read line\n"
PY_SAYS = "print('ready', flush=True); input()\n"
"""The end of a program that says that it has come so far, and waits to be ended."""


@contextlib.contextmanager
def running(*argv, lines=1, **options):
    """Run a program, yield it and its first output lines, then terminate and reap it."""
    program = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options)
    try:
        yield program, [program.stdout.readline().decode().strip() for _ in range(lines)]
    finally:
        program.stdin.close()
        program.stdout.close()
        program.kill()
        program.wait()


@contextlib.contextmanager
def python(*statements, lines=1, **options):
    with running(
        sys.executable, "-c", "; ".join((*statements, PY_SAYS)), lines=lines, **options
    ) as it:
        yield it


def inspect_process(pid):
    """Return the information about a process, which must be alive."""
    found = process_identity.open_process(pid)
    assert found is not None
    pidfd, process = found
    assert native.pid_of(pidfd) == pid
    os.close(pidfd)
    return process


def wait_for_argv(pid):
    """Wait for execve to complete; the command line is empty while it is in progress."""
    deadline = time.monotonic() + DEADLINE
    while not Path(f"/proc/{pid}/cmdline").read_bytes():
        assert time.monotonic() < deadline
        os.sched_yield()


def end(program):
    """Terminate a program without reaping it."""
    pidfd = pidfd_open(program.pid)
    program.kill()
    wait_for(pidfd)
    os.close(pidfd)


# One process.


def test_identity_of_an_ordinary_process():
    before = time.monotonic_ns()
    with running(SLEEP, "1000", lines=0) as (program, _):
        after, wall = time.monotonic_ns(), time.time_ns()
        wait_for_argv(program.pid)
        process = inspect_process(program.pid)
        status = os.stat(SLEEP)
        assert (process.exe, process.exe_id) == (SLEEP, (status.st_dev, status.st_ino))
        assert process.argv == (SLEEP, "1000")
        assert (process.uid, process.gid) == (os.geteuid(), os.getegid())
        assert (process.inner_pid, process.is_kernel, process.comm) == (program.pid, False, "sleep")
        assert before - 2 * TICK <= process_identity.monotonic_start_time(process.id.start) <= after
        assert wall - (after - before) - 10**9 <= process.since <= wall + 10**9
        assert is_same_process(process.id, inspect_process(program.pid).id)
        pidfd = pidfd_open(program.pid)
        assert process.id.inode in (0, os.fstat(pidfd).st_ino)
        os.close(pidfd)


def test_inode_is_unique_to_the_process_or_unknown():
    with running(SLEEP, "9", lines=0) as (one, _), running(SLEEP, "9", lines=0) as (other, _):
        inodes = {inspect_process(pid).id.inode for pid in (one.pid, other.pid, os.getpid())}
        assert len(inodes) == 3 or inodes == {0}


def test_inode_of_an_anonymous_file_is_unknown():
    # Before Linux 6.9, every pidfd is an anonymous inode like this one.
    event_fd = os.eventfd(0)
    assert process_identity._inode_of(event_fd) == 0
    os.close(event_fd)


@pytest.mark.parametrize("number", [0, -1, 2**22 + 1, 2**31 - 1, 2**31, 2**70])
def test_invalid_pid_has_no_process(number):
    assert process_identity.open_process(number) is None


def test_zombie_and_reaped_process_are_not_running():
    with running(SLEEP, "1000", lines=0) as (program, _):
        end(program)
        assert Path(f"/proc/{program.pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
        assert process_identity.open_process(program.pid) is None
    assert process_identity.open_process(program.pid) is None
    assert process_identity.parent_of(program.pid) == 0
    assert process_identity.cgroup_of(program.pid) == ""
    assert process_identity.is_descendant(program.pid, os.getpid()) is False
    assert process_identity.translate_pid(1, program.pid) == 0


def test_zombie_is_reported_with_the_parent_that_does_not_reap_it():
    with running(SLEEP, "1000", lines=0) as (program, _):
        assert process_identity.describe_zombie_parent(program.pid) == ""
        end(program)
        own_name = Path("/proc/self/comm").read_text().strip()
        expected = f"its parent, pid {os.getpid()} ({own_name})"
        assert process_identity.describe_zombie_parent(program.pid) == expected
    assert process_identity.describe_zombie_parent(program.pid) == ""


LEADER_ENDS = """
import ctypes, platform, threading
def stay():
    while ") Z " not in open("/proc/self/stat").read():
        pass
    print("ready", flush=True)
    input()
threading.Thread(target=stay).start()
number = {"x86_64": 60, "i686": 1}.get(platform.machine(), 93)
ctypes.CDLL(None).syscall(number, 0)
"""


def test_process_whose_main_thread_has_exited_is_alive():
    with running(sys.executable, "-c", LEADER_ENDS) as (program, said):
        assert said == ["ready"]
        process = inspect_process(program.pid)
        assert process.exe == PYTHON
        assert process.argv == (sys.executable, "-c", LEADER_ENDS)
        assert process.id.start > 0
        end(program)
        assert process_identity.open_process(program.pid) is None


def test_thread_is_not_a_process():
    thread = "import threading; t = threading.Thread(target=input); t.start(); print(t.native_id)"
    with python(thread, lines=2) as (program, said):
        thread_id = int(said[0])
        assert os.path.exists(f"/proc/{thread_id}/stat")
        assert process_identity.open_process(thread_id) is None
        assert inspect_process(program.pid).argv[0] == sys.executable


def test_kernel_thread_is_recognized():
    if not Path("/proc/2/comm").exists() or Path("/proc/2/comm").read_text() != "kthreadd\n":
        pytest.skip("needs: kernel threads in view")
    process = inspect_process(2)
    assert (process.is_kernel, process.exe, process.exe_id) == (True, "", None)
    assert (process.argv, process.comm) == ((), "kthreadd")


def test_deleted_and_replaced_program_keeps_its_name_and_its_identity(tmp_path):
    path = tmp_path / "sleep"
    shutil.copy(SLEEP, path)
    with running(path, "1000", lines=0) as (program, _):
        wait_for_argv(program.pid)
        before = inspect_process(program.pid)
        path.unlink()
        assert inspect_process(program.pid).replace(since=0) == before.replace(since=0)
        shutil.copy(SLEEP, path)
        now = look_up_program(parse_command(f"{path} 1000"), PATH, "/")
        assert now is not None
        assert find_mismatch(inspect_process(program.pid), now)
        assert inspect_process(program.pid).exe == now.path


def test_name_that_looks_like_fields_is_parsed_correctly():
    name = "import ctypes; ctypes.CDLL(None).prctl(15, b'x) Z 1 (\\n1 2', 0, 0, 0)"
    with python("print()", "input()", name, lines=1) as (program, _):
        before = inspect_process(program.pid)
        program.stdin.write(b"\n")
        program.stdin.flush()
        assert program.stdout.readline() == b"ready\n"
        process = inspect_process(program.pid)
        assert process.comm == "x) Z 1 (\n1 2"
        assert process.id == before.id
        assert (process.uid, process.gid, process.inner_pid) == (
            before.uid,
            before.gid,
            before.inner_pid,
        )
        assert process_identity.parent_of(program.pid) == os.getpid()


def test_process_title_replaces_the_command_line(tmp_path):
    path = tmp_path / "app.pl"
    path.write_text('$0 = "app: idle"; $| = 1; print "ready\\n"; <STDIN>;')
    command = parse_command(f"{find_program('perl')} {path}")
    program = look_up_program(command, PATH, "/")
    assert program is not None
    with running(*command.argv) as (child, _):
        process = inspect_process(child.pid)
        assert process.argv[0] == "app: idle"
        assert process.exe_id in program.exe_ids
        assert find_mismatch(process, program)


def test_long_command_line_is_cut_between_words():
    with running(sys.executable, "-c", PY_SAYS, *("1" * 1800,) * 3) as (program, _):
        assert inspect_process(program.pid).argv == (
            sys.executable,
            "-c",
            PY_SAYS,
            "1" * 1800,
            "1" * 1800,
        )


def test_arguments_keep_arbitrary_bytes():
    odd = ["", "\udcff", "ä\n", " "]
    with running(sys.executable, "-c", PY_SAYS, *odd) as (program, _):
        assert list(inspect_process(program.pid).argv[3:]) == odd


def test_program_of_another_users_process_is_unknown():
    if os.geteuid() != 0:
        process = inspect_process(1)
        assert (process.uid, process.exe, process.exe_id) == (0, "", None)
        return
    with python() as (program, _):

        def act():
            process = inspect_process(program.pid)
            return process.id.pid, process.uid, process.exe, process.exe_id, process.argv[:1]

        seen = in_child(act, uid=NOBODY)
    assert seen == (program.pid, 0, "", None, (sys.executable,))


@needs_root
def test_effective_user_and_group_are_shown():
    ids = "import os; os.setegid(7); os.seteuid(8)"
    with python(ids) as (program, _):
        process = inspect_process(program.pid)
        assert (process.uid, process.gid) == (8, 7)


REUSE = """
import os, subprocess
from lowsuper.core.spec.identity import is_same_process
from lowsuper.linux import process_identity as inspect

def start(number):
    with open("/proc/sys/kernel/ns_last_pid", "w") as file:
        file.write(str(number - 1))
    return subprocess.Popen(["sleep", "1000"])

first = start(5000)
pidfd, process = inspect.open_process(5000)
os.close(pidfd)
others = []
look = inspect._open_directory

def swap(pid):
    if not others:
        first.kill()
        first.wait()
        others.append(start(5000))
    return look(pid)

inspect._open_directory = swap
between = inspect.open_process(5000)
pidfd, second = inspect.open_process(5000)
print([first.pid, others[0].pid, between, is_same_process(process.id, second.id)], flush=True)
others[0].kill()
"""


@contextlib.contextmanager
def namespace(program, lines=1):
    """Run Python as the init of a pid namespace, or skip the test where that is not allowed."""
    words = (find_program("unshare"), "--pid", "--fork", "--kill-child", "--mount-proc")
    with running(*words, sys.executable, "-c", program, lines=lines, stderr=subprocess.PIPE) as (
        outer,
        said,
    ):
        try:
            if not said[0]:
                pytest.skip(f"needs: {outer.stderr.read().decode().strip()}")
            yield outer, said
        finally:
            outer.stderr.close()


@needs_root
def test_pid_reuse_between_reads_is_detected():
    with namespace(REUSE) as (_, said):
        assert said == ["[5000, 5000, None, False]"]


# Where it belongs.


def test_parent_and_ancestors():
    script = f"{SLEEP} 1000 & echo $!; read line; kill $!"
    with running("/bin/sh", "-c", script) as (shell, said):
        grandchild = int(said[0])
        assert process_identity.parent_of(grandchild) == shell.pid
        assert process_identity.parent_of(shell.pid) == os.getpid()
        assert process_identity.is_descendant(grandchild, shell.pid)
        assert process_identity.is_descendant(grandchild, os.getpid())
        assert not process_identity.is_descendant(shell.pid, grandchild)
        assert not process_identity.is_descendant(shell.pid, shell.pid)
        shell.communicate(b"\n")  # the shell terminates the other process before exiting


def test_is_below_follows_reparenting_between_reads(monkeypatch):
    def act():
        native.set_child_subreaper()
        middle = subprocess.Popen(
            ["/bin/sh", "-c", f"{SLEEP} 1000 & echo $!; read line"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        orphan = int(middle.stdout.readline())
        looked_at = []
        look_up = process_identity._open_directory

        def end_parent(pid):
            looked_at.append(pid)
            if pid == middle.pid:
                middle.kill()
                middle.wait()
            return look_up(pid)

        monkeypatch.setattr(process_identity, "_open_directory", end_parent)
        found = process_identity.is_descendant(orphan, os.getpid())
        is_child = process_identity.parent_of(orphan) == os.getpid()
        os.kill(orphan, signal.SIGKILL)
        os.waitpid(orphan, 0)
        return found, is_child, looked_at[:2] == [orphan, middle.pid]

    assert in_child(act) == (True, True, True)


def test_cgroup_of_a_process(cgroup):
    own = parse_proc_cgroup(Path("/proc/self/cgroup").read_text())
    with running(SLEEP, "1000", lines=0) as (program, _):
        (cgroup / "cgroup.procs").write_text(str(program.pid))
        assert process_identity.cgroup_of(program.pid) == os.path.join(own, cgroup.name)
        assert process_identity.cgroup_of(os.getpid()) == own


INIT = """
import os, threading
pid = os.fork()
if pid == 0:
    thread = threading.Thread(target=input)
    thread.start()
    print(os.getpid(), flush=True)
    print(thread.native_id, flush=True)
    thread.join()
    os._exit(0)
os.wait()
"""


@needs_root
@pytest.mark.parametrize("search", [False, True])
def test_pid_of_an_inner_namespace_is_translated(search, monkeypatch):
    if search:

        def refuse(*_):
            raise OSError(ENOTTY, "before Linux 6.11")

        monkeypatch.setattr(process_identity, "_translate_by_ioctl", refuse)
    with namespace(INIT, lines=2) as (outer, said):
        inner, thread = map(int, said)
        (keeper,) = children_of(outer.pid)
        pid = process_identity.translate_pid(inner, keeper)
        assert pid not in (0, inner)
        process = inspect_process(pid)
        assert (process.inner_pid, process_identity.parent_of(pid)) == (inner, keeper)
        assert inspect_process(keeper).inner_pid == 1
        assert process_identity.translate_pid(1, keeper) == keeper
        assert process_identity.translate_pid(thread, keeper) == 0
        assert process_identity.translate_pid(30_000, keeper) == 0
        # A keeper without a child must not cause the pid to be resolved in the test's namespace.
        assert process_identity.translate_pid(inner, outer.pid) == 0
        assert process_identity.translate_pid(os.getpid(), os.getpid()) == 0
        assert process_identity.translate_pid(inner, pid) == 0


@needs_root
def test_namespace_pid_is_found_after_many_groups():
    with namespace(f"import os; os.setgroups(range(100_000, 130_000)); {PY_SAYS}") as (outer, said):
        assert said == ["ready"]
        (keeper,) = children_of(outer.pid)
        assert inspect_process(keeper).inner_pid == 1
        assert process_identity.translate_pid(1, keeper) == keeper


# The configured program.


def put(path, text, mode=0o755):
    path.write_text(text)
    path.chmod(mode)
    return path


@pytest.fixture
def place(tmp_path):
    """A directory with programs, which is in PATH."""
    put(tmp_path / "shell", f"#!/bin/sh\n{SAYS}")
    put(tmp_path / "options", f"#! /bin/sh -e \n{SAYS}")
    put(tmp_path / "by-env", f"#!/usr/bin/env py\n{PY_SAYS}")
    put(tmp_path / "split", f"#!/usr/bin/env -S A=1 py -u\n{PY_SAYS}")
    put(tmp_path / "nested", f"#!{tmp_path}/reader\n")
    put(tmp_path / "reader", f"#!/bin/sh\n{SAYS}")
    put(tmp_path / "app.py", PY_SAYS, 0o644)
    (tmp_path / "py").symlink_to(sys.executable)
    (tmp_path / "link").symlink_to("shell")
    (tmp_path / "sub").mkdir()
    put(tmp_path / "sub/py", "no program", 0o644)
    return tmp_path


COMMANDS = [
    "shell",
    "./shell a b",
    "{T}/shell",
    "link",
    "options",
    "by-env",
    "split x",
    "nested",
    "py app.py",
    "py -u {T}/app.py --port 1",
    "py -uc \"print('ready', flush=True); input()\"",
    "sub/../py app.py",
    "A=1 py app.py 2>&1",
    "exec py app.py",
    "env -u HOME A=1 py app.py",
    "sh shell",
    "sh -c 'echo ready; read line'",
    "sh -ec 'echo ready; read line; :'",
]


@pytest.mark.parametrize("text", COMMANDS)
def test_process_of_the_configured_command_runs_the_configured_program(place, text):
    command = parse_command(text.replace("{T}", str(place)))
    path = (f"{place}/sub", str(place), *PATH)
    program = look_up_program(command, path, str(place))
    assert program is not None
    env = os.environ | {"PATH": ":".join(path)}
    with running(*command.argv, cwd=place, env=env) as (child, said):
        assert said == ["ready"]
        process = inspect_process(child.pid)
        assert not find_mismatch(process, program)
    # Neither does another script of the same interpreter, nor another program.
    put(place / "other.py", PY_SAYS)
    put(place / "other", f"#!/bin/sh\n{SAYS}")
    for argv in (["py", "other.py", "app.py"], ["sh", "./other", "shell"], [place / "other"]):
        with running(*argv, cwd=place, env=env) as (child, said):
            assert said == ["ready"]
            assert find_mismatch(inspect_process(child.pid), program)
    with running(SLEEP, "1000", lines=0) as (child, _):
        assert find_mismatch(inspect_process(child.pid), program)


def test_script_started_by_full_path_matches_configured_short_path(place):
    program = look_up_program(parse_command("./by-env start"), (str(place),), str(place))
    assert program is not None
    assert (program.path, program.script_path) == (f"{place}/by-env", f"{place}/by-env")
    env = os.environ | {"PATH": f"{place}:{os.environ['PATH']}"}
    with running(place / "by-env", cwd="/", env=env) as (child, _):
        assert not find_mismatch(inspect_process(child.pid), program)


def test_compiled_program_needs_no_arguments():
    program = look_up_program(parse_command("sleep 1"), PATH, "/")
    assert program is not None
    assert (program.script, program.interpreter) == ("", "")
    with running(SLEEP, "1000", lines=0) as (child, _):
        assert not find_mismatch(inspect_process(child.pid), program)


@pytest.mark.parametrize(
    "text",
    [
        "py",
        "py -u",
        "py $APP",
        "A=1 py $OPTIONS app.py",
        "timeout 9 sleep 9",
    ],
)
def test_interpreter_without_a_known_script_does_not_match(place, text):
    program = look_up_program(parse_command(text), (str(place), *PATH), str(place))
    assert program is not None
    assert program.script == NO_SCRIPT
    with running(sys.executable, "-c", PY_SAYS) as (child, _):
        assert find_mismatch(inspect_process(child.pid), program)


@pytest.mark.parametrize(
    "text",
    [
        "nothing-of-this-name",
        "./nothing",
        "sleep 1 | cat",
        "cd /srv; ./run",
        "$PROGRAM -x",
        "PATH=/srv py app.py",
        "env PATH=/srv py app.py",
        "env -S '\"py\" app.py'",
        "env",
        "env A=1 -u HOME py app.py",
        "env --chdir=/srv py app.py",
        "./directory",
        "./fifo",
        "./empty",
        "./garbage",
        "./no-interpreter",
        "./gone-interpreter",
        "./itself",
        "./dangling",
        "./socket/x",
    ],
)
def test_command_that_needs_shell_evaluation_has_no_known_program(place, text):
    (place / "directory").mkdir()
    os.mkfifo(place / "fifo")
    put(place / "empty", "")
    put(place / "garbage", "\x7fELS\0\0")
    put(place / "no-interpreter", "#! \n")
    put(place / "gone-interpreter", "#!/nonexistent/sh\n")
    put(place / "itself", f"#!{place}/itself\n")
    (place / "dangling").symlink_to("nowhere")
    assert look_up_program(parse_command(text), (str(place), *PATH), str(place)) is None


def test_unreadable_program_is_treated_as_a_binary(tmp_path):
    with contextlib.ExitStack() as stack:
        directory = tmp_path
        if os.geteuid() == 0:
            name = stack.enter_context(tempfile.TemporaryDirectory(prefix="inspect-"))
            directory = Path(name)
            directory.chmod(0o755)
        path = directory / "sleep"
        shutil.copy(SLEEP, path)
        path.chmod(0o111)
        status = path.stat()

        def act():
            program = look_up_program(parse_command(str(path)), (), "/")
            return program.exe_ids, program.script

        uid = NOBODY if os.geteuid() == 0 else None
        assert in_child(act, uid=uid) == (((status.st_dev, status.st_ino),), "")


def test_descendant_whose_parent_exits_during_the_search(monkeypatch):
    script = "sh -c 'sleep 600 & echo $$ $!; read _' <&0; echo reaped; read _"
    reaper = "import prctl, os, sys; prctl.set_child_subreaper(1); os.execvp('sh', sys.argv[1:])"
    command = [sys.executable, "-c", reaper, "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        parent, child = map(int, shell.stdout.readline().split())
        read_stat, seen = process_identity.proc.stat, []

        def end_parent_after_its_confirmation(**keywords):
            stat = read_stat(**keywords)
            seen.append(stat.ppid)
            if seen == [parent, parent]:
                os.write(shell.stdin.fileno(), b"\n")
                shell.stdout.readline()
            return stat

        try:
            with monkeypatch.context() as patch:
                patch.setattr(process_identity.proc, "stat", end_parent_after_its_confirmation)
                assert process_identity.is_descendant(child, shell.pid)
        finally:
            kill_all([child])
    with contextlib.suppress(ChildProcessError):
        os.waitpid(child, 0)  # if this process is a subreaper too
