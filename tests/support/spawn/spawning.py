"""Helpers for spawn tests: building plans, waiting with timeouts and cleaning up."""

from __future__ import annotations

import contextlib
import os
import re
import resource
import select
import shutil
import signal
import struct
import subprocess
import sysconfig
from pathlib import Path

from lowsuper.linux import native, pidfd
from lowsuper.process import spawn
from lowsuper.process.plan import EXEC, FdSource, SpawnPlan
from tests.support.pidfds import pidfd_open

DEADLINE_MS = 20_000
"""Default timeout; generous because test hosts may be busy."""

SOURCES = Path(__file__).parents[3] / "csrc"
WARNINGS = ("-Wall", "-Wextra", "-Wconversion", "-Wshadow", "-Wvla", "-Wmissing-prototypes")
WERROR = ("-Werror",) if os.environ.get("TEST_WERROR") else ()  # see provision.sh
NULL = FdSource(0, path=b"/dev/null")
ALL_SIGNALS = 2**64 - 1


def make_plan(*argv: str, **fields) -> SpawnPlan:
    """Return a plan that runs `argv` with /dev/null as input and stderr as output."""
    given = {
        "name": "web",
        "role": EXEC,
        "programs": (os.fsencode(argv[0]),),
        "argv": tuple(map(os.fsencode, argv)),
        "envp": (b"PATH=" + os.fsencode(os.defpath) + b":/usr/sbin:/sbin",),
        "fds": (NULL, FdSource(1, 2), FdSource(2, 2)),
    }
    return SpawnPlan(**(given | fields))


def poll_fd(fd: int, events: int = select.POLLIN, timeout_ms: int = DEADLINE_MS) -> bool:
    """Wait for `events` on `fd`, or its hang-up."""
    poll = select.poll()
    poll.register(fd, events)
    return bool(poll.poll(timeout_ms))


def wait_for(fd: int, events: int = select.POLLIN) -> None:
    """Wait for `events` on `fd`, or its hang-up, and fail at the deadline."""
    assert poll_fd(fd, events), "timed out polling the descriptor"


def read_exactly(fd: int, count: int) -> bytes:
    """Read `count` bytes before the deadline."""
    data = b""
    while len(data) < count:
        wait_for(fd)
        piece = os.read(fd, count - len(data))
        assert piece, f"end of file after {data!r}"
        data += piece
    return data


def read_all(fd: int) -> bytes:
    """Read until EOF, which means that all writers have closed the pipe."""
    data = b""
    while True:
        wait_for(fd)
        piece = os.read(fd, 4096)
        if not piece:
            return data
        data += piece


class SpawnedChild:
    """Context manager that spawns a child, then kills it and closes its descriptors."""

    def __init__(self, spawner: spawn.Spawner, plan: SpawnPlan, **options) -> None:
        self.child = spawner.spawn(plan, **options)
        self.status: int | None = None

    def __enter__(self) -> SpawnedChild:
        return self

    def __exit__(self, *_) -> None:
        if self.status is None:
            pidfd.send_signal(self.child.pidfd, signal.SIGKILL)
            self.wait()
        for fd in (self.child.pidfd, self.child.error_fd, self.child.channel_fd):
            if fd >= 0:
                os.close(fd)

    def outcome(self):
        """Wait for the child to exec or fail, and return the outcome."""
        wait_for(self.child.error_fd, 0)
        return spawn.read_outcome(self.child.error_fd)

    def wait(self) -> int:
        """Wait for the child to exit and return its raw wait status."""
        wait_for(self.child.pidfd)
        self.status = pidfd.reap(self.child.pidfd)
        assert self.status is not None
        return self.status

    def receive(self):
        """Wait for the next message from the helper."""
        wait_for(self.child.channel_fd)
        message = spawn.receive(self.child.channel_fd)
        assert message is not None
        return message


def in_child(act, *, uid: int | None = None, limits: dict[int, int] | None = None):
    """Return the result of calling `act` in a child with another UID or resource limits.

    The result must be a spawn outcome or have a repr that is a Python literal.
    """
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            for limit, value in (limits or {}).items():
                resource.setrlimit(limit, (value, value))
            if uid is not None:
                os.setgroups([])
                os.setresgid(uid, uid, uid)
                os.setresuid(uid, uid, uid)
            os.write(writer, repr(act()).encode())
        except BaseException as error:
            os.write(writer, repr(repr(error)).encode())
        finally:
            os._exit(0)
    os.close(writer)
    text = read_all(reader).decode()
    os.close(reader)
    os.waitpid(pid, 0)
    names = {
        kind.__name__: kind for kind in (spawn.ExecOk, spawn.StepFailed, spawn.KilledBeforeExec)
    }
    return eval(text, {"__builtins__": {}}, names)


def outcome_of(spawner: spawn.Spawner, plan: SpawnPlan, **options):
    """Spawn a plan and return its exec outcome."""
    with SpawnedChild(spawner, plan, **options) as run:
        return run.outcome()


def run_helper(
    plan: SpawnPlan,
    tmp_path: Path,
    *before: str,
    leader: bool = False,
    helper: str = spawn.HELPER,
    leaf_fd: int = -1,
):
    """Run the helper directly, without a spawner, and return the exec outcome.

    Args:
        plan: A plan with the role EXEC.
        tmp_path: Directory for the symlink that sets the helper's name.
        before: Wrapper command such as strace, looked up in PATH.
        leader: Make the helper a process group leader.
        helper: Path of the helper binary.
        leaf_fd: The cgroup directory to enter, or -1.
    """
    link = tmp_path / "lowsuper-child"
    with contextlib.suppress(FileExistsError):
        link.symlink_to(helper)
    reader, writer = os.pipe()
    memory = native.memfd_create("plan")
    master = pidfd_open(os.getpid())
    head = struct.pack("4iqQ", writer, master, leaf_fd, -1, 0, ALL_SIGNALS)
    os.write(memory, head + spawn.pack(plan))
    helper_process = subprocess.Popen(
        [*before, "lowsuper-child", str(memory)],
        env={"PATH": f"{tmp_path}:{os.environ['PATH']}"},
        executable=str(link) if not before else None,
        pass_fds=(writer, memory, master, *((leaf_fd,) if leaf_fd >= 0 else ())),
        process_group=0 if leader else None,
    )
    for fd in (writer, memory, master):
        os.close(fd)
    try:
        helper_process.wait(DEADLINE_MS / 1000)
        return spawn.read_outcome(reader)
    finally:
        os.close(reader)


def list_sources(program: str) -> list[Path]:
    """Return the C files of lowsuper-helper or lowsuper-init."""
    text = (SOURCES / "CMakeLists.txt").read_text()
    names = re.search(rf"add_executable\({program}\s([^)]*)", text)[1]
    return [SOURCES / name for name in names.split()]


def find_object(directory: Path, source: Path) -> Path:
    """Return the file that `compile_objects` writes for a C file."""
    return directory / source.relative_to(SOURCES).with_suffix(".o")


def compile_objects(directory: Path) -> None:
    """Compile every C file for glibc."""
    compiler = shutil.which("cc") or "gcc"
    flags = ("-std=gnu11", "-D_FILE_OFFSET_BITS=64", "-Os", *WARNINGS, *WERROR)
    flags += ('-DPREFIX="/bundle"',)
    includes = (f"-I{SOURCES}", "-isystem", sysconfig.get_path("include"))
    for source in SOURCES.rglob("*.c"):
        target = find_object(directory, source)
        target.parent.mkdir(parents=True, exist_ok=True)
        subprocess.run(
            [compiler, *flags, *includes, "-c", "-o", target, source], check=True, timeout=300
        )


def link_program(path: Path, name: str, objects: Path) -> None:
    """Link one of lowsuper's C programs statically from the result of `compile_objects`."""
    files = [find_object(objects, source) for source in list_sources(name)]
    compiler = shutil.which("cc") or "gcc"
    subprocess.run([compiler, "-static", "-o", path, *files], check=True, timeout=300)
    path.chmod(0o755)


def build_program(path: Path, name: str, *flags: str, compiler: str | None = None) -> None:
    """Compile one of lowsuper's C programs with custom flags."""
    compiler = compiler or shutil.which("cc") or shutil.which("gcc")
    assert compiler, "a test that needs a compiler was not skipped"
    common = ("-std=gnu11", "-D_FILE_OFFSET_BITS=64", f"-I{SOURCES}")
    command = [compiler, *common, *flags, "-o", path, *list_sources(name)]
    subprocess.run(command, check=True, timeout=300)
    path.chmod(0o755)
