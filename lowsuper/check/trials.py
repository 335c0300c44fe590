"""Probe kernel features by using them, instead of inferring them from the kernel version.

Each probe runs in a child process with a timeout, and in private namespaces where needed, so it
leaves nothing behind. A result gives the observation, its consequence and a fix.

An unavailable feature is `degraded` if lowsuper has a fallback, and `missing` otherwise. lowsuper
has no fallbacks that would weaken security.
"""

from __future__ import annotations

import os
from errno import (
    EACCES,
    EBUSY,
    EMFILE,
    ENOENT,
    ENOSPC,
    ENOSYS,
    EOPNOTSUPP,
    EPERM,
    EROFS,
    ETIMEDOUT,
)

from lowsuper.cgroup import paths
from lowsuper.core.errors import KernelError, UnsupportedError
from lowsuper.core.record import Record
from lowsuper.core.units import SIGKILL
from lowsuper.linux import native, proc, unix
from lowsuper.linux import pidfd as process
from lowsuper.linux.pidfd import exit_info, open_pidfd
from lowsuper.process.plan import EXEC, SpawnPlan
from lowsuper.process.spawn import AUTO, CLONE3, HELPER, Spawner, pack, wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

OK, DEGRADED, MISSING = "ok", "degraded", "missing"
PATIENCE_MS = 5000
WORKS = "works"

_RESOLVE = (("NO_XDEV", 1), ("NO_MAGICLINKS", 2), ("NO_SYMLINKS", 4), ("BENEATH", 8))
_RESOLVE_IN_ROOT = 0x10
_CONTAINER = (
    "give the container CAP_SYS_ADMIN and a seccomp profile that allows the call "
    "(Docker: --cap-add SYS_ADMIN --security-opt seccomp=unconfined --security-opt "
    "apparmor=unconfined)"
)
_FILTER = "in a container, allow the system call in the seccomp profile"
_NO_KERNEL = "use a kernel that supports this feature"
_AS_ROOT = "run lowsuper as root"


class Row(Record):
    """The result of one `doctor` check. The field names are JSON keys."""

    name: str
    state: str  # ok, degraded or missing
    seen: str
    effect: str = ""  # consequence if the feature is unavailable
    advice: str = ""  # suggested fix


class _Answer(Record):
    """The return value or the error of a probe function."""

    text: str = ""  # return value
    errno: int = 0  # 0 on success
    call: str = ""  # the operation that failed

    @property
    def reason(self) -> str:
        """The failed operation and its error message."""
        return f"{self.call}: {os.strerror(self.errno)}"


def attempt(action: Callable[[], str | None], patience_ms: int = PATIENCE_MS) -> _Answer:
    """Run a function in a child process and return its outcome; kill the child on timeout."""
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.close(read_fd)
            os.write(write_fd, unix.encode_fields(_answer(action)))
        finally:
            os._exit(0)
    os.close(write_fd)
    try:
        if not wait_readable(read_fd, patience_ms):
            os.kill(pid, SIGKILL)
            return _Answer(errno=ETIMEDOUT, call="wait")
        message = os.read(read_fd, 4096)
    finally:
        os.close(read_fd)
        os.waitpid(pid, 0)
    if not message:
        return _Answer(errno=EPERM, call="probe killed, probably by a seccomp filter")
    found, errno, call = unix.decode_fields(message)
    return _Answer(found, int(errno), call)


def _answer(action: Callable[[], str | None]) -> tuple[str, str, str]:
    try:
        return action() or "", "0", ""
    except KernelError as error:
        return "", str(error.errno), f"{error.call} {error.subject}".strip()
    except OSError as error:
        return "", str(error.errno), str(error.filename or "system call")


def judge_answer(
    name: str,
    answer: _Answer,
    *,
    state: str,
    effect: str,
    advice: str,
    seen: str = WORKS,
) -> Row:
    """Convert a probe outcome to a report row. `state`, `effect` and `advice` apply on failure."""
    if not answer.errno:
        return Row(name, OK, answer.text or seen)
    return Row(name, state, answer.reason, effect, advice)


def advise_on(errno: int, missing: str = _NO_KERNEL) -> str:
    """Return the suggested fix for a probe that failed with `errno`."""
    if errno in (EPERM, EACCES):
        return _CONTAINER if os.geteuid() == 0 else _AS_ROOT
    if errno == ENOSYS:
        return f"{missing}; {_FILTER}"
    if errno == ENOSPC:
        return "raise the limits in /proc/sys/user/max_*_namespaces (0 disables a namespace type)"
    return missing


# System calls.


def probe_calls() -> Iterator[Row]:
    """Probe the basic system calls that lowsuper uses."""
    nothing = "lowsuper cannot start"
    for name, action, version in (
        ("pidfd_open", _try_pidfd, "5.3"),
        ("close_range", _try_close_range, "5.9"),
        ("signalfd, timerfd", _try_event_fds, "2.6.27"),
        ("subreaper", _try_subreaper, "3.4"),
    ):
        answer = attempt(action)
        advice = advise_on(answer.errno, f"use Linux {version} or later")
        yield judge_answer(name, answer, state=MISSING, effect=nothing, advice=advice)
    yield _probe_openat2()
    yield judge_answer(
        "pidfd_send_signal to groups",
        attempt(_try_group_signal),
        state=DEGRADED,
        effect="process groups are signaled by ID; the groups of adopted daemons are not signaled",
        advice="use Linux 6.9 or later",
    )
    yield judge_answer(
        "PIDFD_GET_INFO",
        attempt(_try_exit_info),
        state=DEGRADED,
        effect="the exit status of adopted daemons is unknown",
        advice="use Linux 6.15 or later",
    )


def _try_pidfd() -> None:
    pidfd = open_pidfd(os.getpid())
    native.pidfd_send_signal(pidfd, 0)


def _try_close_range() -> None:
    native.close_range(1000, 1000)


def _try_event_fds() -> None:
    native.signalfd_create((SIGKILL + 1,))
    native.timerfd_create()


def _try_subreaper() -> None:
    native.set_child_subreaper()


def _try_group_signal() -> None:
    os.setpgid(0, 0)
    native.pidfd_send_signal(open_pidfd(os.getpid()), 0, group=True)


def _try_exit_info() -> None:
    pid = os.fork()
    if pid == 0:
        os._exit(7)
    pidfd = open_pidfd(pid)
    os.waitpid(pid, 0)
    info = exit_info(pidfd)
    if info is None or info.status != 7 << 8:
        raise KernelError("ioctl", EOPNOTSUPP, "PIDFD_GET_INFO on a reaped process")


def _probe_openat2() -> Row:
    name = "openat2"
    answer = attempt(lambda: _try_openat2(0))
    if answer.errno:
        effect = "reading pidfiles is slower; users and mount points in a jail cannot be resolved"
        advice = advise_on(answer.errno, "use Linux 5.6 or later")
        return Row(name, DEGRADED, answer.reason, effect, advice)
    flags = (*_RESOLVE, ("IN_ROOT", _RESOLVE_IN_ROOT))
    refused = [flag for flag, bit in flags if attempt(lambda bit=bit: _try_openat2(bit)).errno]  # type: ignore[misc]
    if refused:
        seen = f"unsupported flags: RESOLVE_{', RESOLVE_'.join(refused)}"
        effect = "operations that need these flags fail"
        return Row(name, DEGRADED, seen, effect, _NO_KERNEL)
    return Row(name, OK, f"works, with RESOLVE_ {', '.join(flag for flag, _ in flags)}")


def _try_openat2(resolve: int) -> None:
    root_fd = os.open("/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    flags = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
    # Opening "." satisfies every RESOLVE_* restriction.
    native.openat2(root_fd, ".", flags, resolve=resolve)


def probe_inotify() -> Row:
    """Probe inotify and check its limits. See inotify(7)."""
    name = "inotify"
    answer = attempt(_try_inotify)
    if answer.errno:
        effect = "files cannot be watched; a master that uses touch, touch-reload or pidfiles fails"
        advice = "raise fs.inotify.max_user_instances" if answer.errno == EMFILE else _NO_KERNEL
        return Row(name, MISSING, answer.reason, effect, advice)
    place = "/proc/sys/fs/inotify"
    instances, watches = (
        read_number(f"{place}/max_user_{each}") for each in ("instances", "watches")
    )
    seen = f"works; at most {instances} instances and {watches} watches per user"
    if 0 <= instances < 16 or 0 <= watches < 1024:
        effect = "running many masters or watching many files may exceed the limit"
        advice = "sysctl fs.inotify.max_user_instances=128 fs.inotify.max_user_watches=8192"
        return Row(name, DEGRADED, seen, effect, advice)
    return Row(name, OK, seen)


def _try_inotify() -> None:
    native.inotify_add(native.inotify_create(), "/", 0x200)


def read_number(path: str) -> int:
    """Read an integer from a /proc or cgroup file; return -1 for "max" and -2 on error."""
    try:
        with open(path, "rb") as file:
            text = file.read().strip()
        return -1 if text == b"max" else int(text)
    except (OSError, ValueError):
        return -2


# Process creation.


def probe_spawn() -> Iterator[Row]:
    """Probe the helper program and clone3, which are used to spawn daemons."""
    name, nothing = "helper program", "lowsuper cannot start"
    try:
        spawner = Spawner()
    except OSError as error:
        advice = "see pidfd_open" if error.errno == ENOSYS else "reinstall lowsuper"
        yield Row(name, MISSING, str(error), nothing, advice)
        return
    spawner.close()
    answer = attempt(lambda: _try_spawn(AUTO))
    advice = "install lowsuper on a file system that is not mounted noexec"
    if answer.errno and "clone" in answer.call:
        advice = advise_on(answer.errno)
    seen = f"{HELPER} can be run with execveat"
    yield judge_answer(name, answer, state=MISSING, effect=nothing, advice=advice, seen=seen)
    if answer.errno:
        return
    answer = attempt(lambda: _try_spawn(CLONE3))
    yield judge_answer(
        "clone3",
        answer,
        state=DEGRADED,
        effect="falls back to clone; joining the cgroup adds 7 to 15 ms to each start",
        advice=f"use Linux 5.7 or later on x86_64 or aarch64; {_FILTER}",
    )


def _try_spawn(way: int) -> None:
    spawner = Spawner(way=way)
    plan = pack(SpawnPlan(name="", role=EXEC, programs=(), argv=(), envp=(), fds=()))
    child = spawner.start_role(native.lib.LOWSUPER_ROLE_PROBE, plan, "probe")
    wait_readable(child.pidfd, -1)
    if process.reap(child.pidfd) != 0:
        raise KernelError("execveat", EACCES, HELPER)


# Kill domains.


def probe_domains(rows: list[Row]) -> Iterator[Row]:
    """Probe cgroups and report the default kill domain, given the namespace results."""
    found = _Cgroups()
    yield found.probe()
    yield found.probe_birth()
    yield found.probe_controllers()
    pids = next(row for row in rows if row.name == "namespace pid")
    if found.is_usable:
        seen, why = "cgroup", f"{found.path} is usable"
        state, effect = OK, ""
    else:
        seen, why = "shim", f"no usable cgroup: {found.problem}"
        state = DEGRADED
        effect = "each daemon runs under a small parent process that kills its leftover processes"
    ns_pid = "is available" if pids.state == OK else "is unavailable"
    advice = "" if found.is_usable else "see the cgroup v2 row"
    if not found.is_usable and pids.state == OK:
        advice += ", or set ns_pid = true for each daemon"
    yield Row("kill domain", state, f"{seen}: {why}; ns_pid = true {ns_pid}", effect, advice)


class _Cgroups:
    """Probes whether daemon cgroups can be created below the current cgroup."""

    def __init__(self) -> None:
        self.path, self.problem = "", ""
        self.is_usable = False
        self._born: bool | None = None  # whether CLONE_INTO_CGROUP works
        self._controllers: list[str] = []
        self._advice = ""
        self._try()

    def _try(self) -> None:
        try:
            self.path = paths.own_directory()
        except UnsupportedError as error:
            self.problem = str(error)
            self._advice = (
                "run mkdir -p /sys/fs/cgroup/unified && mount -t cgroup2 none "
                "/sys/fs/cgroup/unified; for controllers, boot with "
                "systemd.unified_cgroup_hierarchy"
            )
            return
        except OSError as error:
            self.problem, self._advice = f"/proc: {error.strerror}", "mount /proc"
            return
        self._controllers = _read_words(f"{self.path}/cgroup.controllers")
        answer = attempt(lambda: _try_leaf(self.path), 2 * PATIENCE_MS)
        if answer.errno:
            self.problem = f"{self.path}: {answer.reason}"
            self._advice = _CGROUP_ADVICE.get(answer.errno, _NO_KERNEL)
            return
        self.is_usable, self._born = True, answer.text == "born"

    def probe(self) -> Row:
        name = "cgroup v2"
        if not self.is_usable:
            effect = "daemons do not get their own cgroups; see the kill domain row"
            return Row(name, DEGRADED, self.problem, effect, self._advice)
        kind = "hybrid with v1" if any(proc.mounts("cgroup")) else "unified"
        return Row(name, OK, f"{self.path} ({kind}) is writable and supports cgroup.kill")

    def probe_birth(self) -> Row:
        name = "birth in a cgroup"
        if not self.is_usable:
            return Row(name, DEGRADED, "no cgroup", "see the cgroup v2 row")
        if self._born:
            return Row(name, OK, WORKS)
        effect = "joining the cgroup after clone adds 7 to 15 ms to each start"
        seen = "CLONE_INTO_CGROUP fails: clone3 is blocked, or cgroup.kill was used on this cgroup"
        return Row(
            name, DEGRADED, seen, effect, "see the clone3 row, or start lowsuper in a new cgroup"
        )

    def probe_controllers(self) -> Row:
        name = "cgroup controllers"
        wanted = [each for each in ("cpu", "memory", "pids", "io") if each in self._controllers]
        if "memory" in wanted and "cpu" in wanted:
            return Row(name, OK, f"{', '.join(wanted)} in {self.path}")
        have = f"only {', '.join(wanted)}" if wanted else "none"
        seen = f"{have} in {self.path or 'any v2 hierarchy'}"
        effect = "daemons with cgroup limits cannot start"
        advice = (
            "boot with cgroup v2 only (systemd.unified_cgroup_hierarchy=1 or "
            "cgroup_no_v1=all); under systemd, set Delegate=yes; or use the rlimit_* "
            "settings instead"
        )
        return Row(name, DEGRADED, seen, effect, advice)


_CGROUP_ADVICE = {
    EROFS: "mount the cgroup file system read-write (Docker: --cgroupns private and a rw mount)",
    EACCES: "run as root, or set Delegate=yes in the systemd unit",
    EPERM: "run as root, or set Delegate=yes in the systemd unit",
    EBUSY: "start lowsuper in a cgroup whose cgroup.subtree_control is empty",
    ENOENT: "cgroup.kill needs Linux 5.14 or later",
    ENOSPC: "raise cgroup.max.descendants in the ancestor cgroups",
}


def _try_leaf(path: str) -> str:
    """Test CLONE_INTO_CGROUP and cgroup.kill on a temporary child cgroup."""
    directory = f"{path}/lowsuper-doctor-{os.getpid()}"
    try:
        os.mkdir(directory)
    except OSError as error:
        raise KernelError("mkdir", error.errno or 0, directory) from None
    try:
        directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        # Test CLONE_INTO_CGROUP first, because it can fail after cgroup.kill.
        is_born = Spawner().probe_into_cgroup(directory_fd)
        fd = os.open("cgroup.kill", os.O_WRONLY | os.O_CLOEXEC, dir_fd=directory_fd)
        os.write(fd, b"1")
    finally:
        os.rmdir(directory)
    return "born" if is_born else "enters"


def _read_words(path: str) -> list[str]:
    try:
        with open(path, "rb") as file:
            return file.read().decode().split()
    except OSError:
        return []
