"""Run real masters in tests, wait for their output and check for leaks.

Every descendant of a master inherits a marker environment variable, so `Master.family` finds the
daemons without relying on the code under test.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from zlib import crc32

import pytest

from lowsuper.control.disabled_record import find_record
from lowsuper.core.spec.model import MasterSpec
from lowsuper.linux import native
from tests.support.events import PREFIX, Event
from tests.support.pidfds import pidfd_send_signal
from tests.support.polling import DEADLINE, attempts, wait_until
from tests.support.shell import PROGRAM, Shell

ROOT = Path(__file__).resolve().parents[2]
DAEMONS = ROOT / "tests" / "daemons"

MARK = "TEST_MASTER_MARK"
RUNTIME = "LOWSUPER_RUNTIME_DIR"
NOBODY = 65534
ENVIRONMENT = slice(47, 49)
"""The env_start and env_end fields of /proc/PID/stat, counted from after the name."""

IS_ROOT = os.geteuid() == 0


def need(condition: bool, what: str) -> None:
    """Skip the test if a prerequisite is missing; see also tests/plugins/skips.py."""
    if not condition:
        pytest.skip(f"needs: {what}")


needs_root = pytest.mark.skipif(not IS_ROOT, reason="needs: root")

Pattern = Event | str


def _search(patterns: Sequence[Pattern], line: str) -> re.Match[str] | None:
    """Return the first match of an event or a regular expression in a line."""
    matchers = (re.compile(each) if isinstance(each, str) else each for each in patterns)
    return next(filter(None, (each.search(line) for each in matchers)), None)


class Master:
    """A `lowsuper` process and its captured output."""

    program: tuple[str, ...] = PROGRAM

    def __init__(
        self,
        *arguments: str,
        cwd: Path,
        env: dict[str, str] | None = None,
        prefix: tuple[str, ...] = (),
        wrap_output: bool = True,
        **popen,
    ):
        self.mark = uuid.uuid4().hex
        self._older = list_processes()
        if wrap_output:
            popen |= {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self._process = subprocess.Popen(
            [*prefix, *self.program, *arguments],
            cwd=cwd,
            env={RUNTIME: f"{cwd}/.run", **os.environ, MARK: self.mark, **(env or {})},
            stdin=popen.pop("stdin", subprocess.DEVNULL),
            start_new_session=True,
            **popen,
        )
        self.pid = self._process.pid
        self.pidfd = native.pidfd_open(self.pid)
        self._out = self._process.stdout
        if self._out is not None:
            os.set_blocking(self._out.fileno(), False)
        self._partial = b""
        self.lines: list[str] = []
        self._seen = {True: 0, False: 0}
        self._consumed: set[int] = set()  # the indexes of the lines that `wait_ready` has taken

    # Output.

    def _read(self, timeout: float) -> bool:
        """Read available output, waiting up to `timeout` seconds; return False at EOF."""
        if self._out is None:
            return False
        ready, _, _ = select.select([self._out], [], [], max(0.0, timeout))
        if not ready:
            return True
        data = os.read(self._out.fileno(), 65536)
        if not data:
            return False
        *lines, self._partial = (self._partial + data).split(b"\n")
        self.lines += [line.decode("utf-8", "replace") for line in lines]
        return True

    def wait_event(self, kind: str, /, within: float = DEADLINE, **fields: object) -> re.Match[str]:
        """Wait until the master logs an event, consuming earlier lines; see `Event`."""
        return self._wait(self._patterns_of(kind, **fields), True, within)

    def wait_any(self, *patterns: Pattern) -> re.Match[str]:
        """Wait for the first log line that matches one of the events or patterns."""
        return self._wait(patterns, True, DEADLINE)

    def wait_all(self, *patterns: Pattern) -> list[re.Match[str]]:
        """Wait for a log line for each event or pattern, in any order, and return the matches."""
        first = last = self._seen[True]
        found = []
        for pattern in patterns:
            self._seen[True] = first
            found.append(self.wait_any(pattern))
            last = max(last, self._seen[True])
        self._seen[True] = last
        return found

    def wait_line(self, pattern: str, timeout: float = DEADLINE) -> re.Match[str]:
        """Wait for a log line that has no event, such as a diagnostic, consuming earlier lines."""
        return self._wait([pattern], True, timeout)

    def wait_output(self, pattern: str, timeout: float = DEADLINE) -> re.Match[str]:
        """Wait for a matching line from a daemon or hook, independently of the master's log."""
        return self._wait([pattern], False, timeout)

    def _wait(self, patterns: Sequence[Pattern], own: bool, timeout: float) -> re.Match[str]:
        end = time.monotonic() + timeout
        while True:
            while self._seen[own] < len(self.lines):
                index = self._seen[own]
                self._seen[own] += 1
                if index in self._consumed:
                    continue
                line = self.lines[index]
                if own == (PREFIX in line) and (match := _search(patterns, line)):
                    return match
            if time.monotonic() >= end or not self._read(end - time.monotonic()):
                wanted = " or ".join(map(repr, patterns))
                raise AssertionError(f"no line with {wanted} in:\n{self.text}")

    def _patterns_of(self, kind: str, /, **fields: object) -> list[Pattern]:
        """Return the patterns for the lines with which this master reports an event."""
        return [Event(kind, **fields)]

    def _find(self, patterns: Sequence[Pattern]) -> list[re.Match[str]]:
        self.drain()
        return [match for line in self.lines if (match := _search(patterns, line))]

    def find_events(self, kind: str, /, **fields: object) -> list[re.Match[str]]:
        """Return the occurrences of an event that the master has logged so far."""
        return self._find(self._patterns_of(kind, **fields))

    def has_event(self, kind: str, /, **fields: object) -> bool:
        """Return whether the master has logged an event so far."""
        return bool(self.find_events(kind, **fields))

    def has_line(self, pattern: str) -> bool:
        """Return whether any output line so far matches `pattern`."""
        return bool(self._find([pattern]))

    def drain(self) -> None:
        """Read all pending output without blocking."""
        before = -1
        while len(self.lines) + len(self._partial) != before:
            before = len(self.lines) + len(self._partial)
            if not self._read(0.0):
                return

    def expect_no_event(self, kind: str, /, **fields: object) -> None:
        """Assert that the master has not logged an event."""
        assert not self.has_event(kind, **fields), self.text

    def expect_silence(self, pattern: str) -> None:
        """Assert that no line with `pattern` was written."""
        assert not self.has_line(pattern), self.text

    @property
    def text(self) -> str:
        return "\n".join([*self.lines, self._partial.decode("utf-8", "replace")])

    def wait_started(self, name: str) -> int:
        """Wait for the daemon to start and return its PID."""
        return int(self.wait_event("DaemonStarted", name=name)["pid"])

    def wait_found(self, name: str) -> int:
        """Wait for the master to adopt a running smart daemon and return its PID."""
        return int(self.wait_event("DaemonAdopted", name=name)["pid"])

    def wait_moved(self, name: str) -> int:
        """Wait for the daemon's main PID to change and return the new PID."""
        return int(self.wait_event("MainPidChanged", name=name)["new_pid"])

    def wait_ready(self) -> Master:
        """Wait until the startup is complete, consuming only the first start of each daemon.

        Whatever a daemon causes, such as its exit or a full log, may be logged before or after
        "ready". Such lines therefore remain for the next wait.
        """
        first = self._seen[True]
        self.wait_event("StartupCompleted")
        ready = self._seen[True] - 1
        self._seen[True] = first
        self._consumed.add(ready)
        for kind in ("DaemonStarted", "DaemonAdopted", "DaemonReady"):
            patterns = self._patterns_of(kind)
            starts: dict[str, int] = {}
            for index in range(first, ready):
                if match := _search(patterns, self.lines[index]):
                    starts.setdefault(match["name"], index)
            self._consumed.update(starts.values())
        return self

    def pid_of(self, name: str) -> int:
        """Return the most recently logged PID of a daemon."""
        kinds = ("DaemonStarted", "DaemonAdopted", "MainPidChanged")
        found = self._find([each for kind in kinds for each in self._patterns_of(kind, name=name)])
        assert found, self.text
        fields = found[-1].groupdict()
        return int(fields.get("new_pid") or fields["pid"])

    # Process inspection.

    def family(self) -> set[int]:
        """Return the PIDs of the master's live descendants, found by their marker variable."""
        return find_marked(self.mark, self._older) - {self.pid}

    def wait_family_gone(self, timeout: float = DEADLINE) -> None:
        """Wait until all descendants of the master have exited."""
        end = time.monotonic() + timeout
        while pids := self.family():
            assert time.monotonic() < end, f"left over: {describe(pids)}\n{self.text}"
            for pid in pids:
                wait_gone(pid, max(0.1, end - time.monotonic()))

    def wait_idle(self, pause: float = 0.2) -> None:
        """Wait until the master sleeps, and has done so for `pause` seconds."""
        self._wait_asleep([self.pid], pause)

    def expect_no_wakeup(self, seconds: float, pids: Sequence[int] = ()) -> None:
        """Assert that the master, or these processes, fall asleep and then stay so for a while."""
        pids = pids or [self.pid]
        before = self._wait_asleep(pids, 0.2)
        time.sleep(seconds)  # this wait is the measurement
        assert {pid: count_switches(pid) for pid in pids} == before, describe(pids)

    def _wait_asleep(self, pids: Sequence[int], pause: float) -> dict[int, int]:
        """Wait until processes have slept for `pause` seconds; return their context switches."""
        before = None
        for _ in attempts(lambda: f"still busy: {describe(pids)}\n{self.text}", interval=pause):
            are_asleep = all(status_of(pid)["State"].startswith("S") for pid in pids)
            switches = {pid: count_switches(pid) for pid in pids}
            if are_asleep and switches == before:
                break
            before = switches
            self.drain()
        return switches

    def guard(self) -> int:
        """Return the PID of the master's guard process."""
        return wait_child(self.pid, "lowsuper-guard")

    # Process control.

    def signal(self, number: int) -> None:
        pidfd_send_signal(self.pidfd, number)

    def wait(self, timeout: float = DEADLINE) -> int:
        """Wait for the master to exit and return its `Popen.returncode`."""
        end = time.monotonic() + timeout
        poll = select.poll()
        poll.register(self.pidfd, select.POLLIN)
        if self._out is not None:
            poll.register(self._out, select.POLLIN)
        while True:
            # Keep reading so that the master cannot block on a full pipe.
            fds = {fd for fd, _ in poll.poll(max(0.0, end - time.monotonic()) * 1000)}
            if self.pidfd in fds:
                break
            if not fds:
                raise AssertionError(f"the master did not exit:\n{self.text}")
            if not self._read(0.0):
                poll.unregister(self._out)
        code = self._process.wait()
        self.drain()
        return code

    def stop(self, timeout: float = DEADLINE) -> int:
        """Stop the master with SIGTERM and return its exit status."""
        self.signal(signal.SIGTERM)
        return self.wait(timeout)

    def kill(self) -> None:
        """Kill the master with SIGKILL and reap it."""
        self.signal(signal.SIGKILL)
        self._process.wait()

    def kill_if_alive(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self.kill()

    def wait_end_of_output(self, timeout: float = DEADLINE) -> None:
        """Wait for EOF on the master's standard output."""
        end = time.monotonic() + timeout
        while self._read(end - time.monotonic()):
            assert time.monotonic() < end, "a process still holds the output pipe open"

    def close(self) -> None:
        """Kill the master if it is running, and with it its plain daemons."""
        with contextlib.suppress(ProcessLookupError):
            pidfd_send_signal(self.pidfd, signal.SIGKILL)
        self._process.wait()
        if self._out is not None:
            self._out.close()
        os.close(self.pidfd)


class Masters:
    """Start masters for one test, clean them up and check for leaks."""

    def __init__(self, directory: Path):
        self.directory = directory
        self.runtime = directory / ".run"  # the runtime directory of these masters
        self._masters: list[Master] = []
        self._before = set(children_of(os.getpid()))
        self._instances: set[Path] = set()
        self._job_records: set[Path] = set()  # a master without `state-dir` leaves them on the host
        self._survive = False
        self._cleanups: list[Callable[[], None]] = []
        self.checks_leftovers = True
        self.timeout = 10.0  # seconds to wait for processes to exit during teardown

    def allow_survivors(self, cleanup: Callable[[], None] | None = None) -> None:
        """Allow smart daemons to outlive their masters until teardown kills them.

        Their records are stored in the test directory. Plain daemons in cgroups are still checked
        for leaks. The optional callback runs after all masters have exited.
        """
        assert not self._instances, "allow_survivors() must be called before write()"
        self._survive = True
        if cleanup is not None:
            self._cleanups.append(cleanup)

    def write(self, text: str, name: str = "test.ini") -> Path:
        """Write a configuration file, adding a `[uwsgi]` header if the text has none."""
        path = self.directory / name
        text = text.replace("{D}", str(DAEMONS)).replace("{T}", str(self.directory))
        if not text.lstrip().startswith("["):
            text = "[uwsgi]\n" + text
        if self._survive:
            text += f"\n[uwsgi]\nstate-dir = {self.directory}/state\n"
        # Write atomically, since a master may be watching the file.
        partial = path.with_name(f".{name}.part")
        partial.write_text(text)
        partial.rename(path)
        instance = path.name.removesuffix(".ini")
        if match := re.search(r"^instance *= *(\S+)", text, re.MULTILINE):
            instance = match[1]
        self._instances.add(path)
        digest = crc32(os.fsencode(path))
        key = instance if match else f"{path.name}-{digest:08x}"
        self._claim_job_record(key)
        if (base := own_cgroup()) is not None:
            self._instances.add(base / f"lowsuper-{instance}-{digest:08x}")
        return path

    def _claim_job_record(self, key: str) -> None:
        """Remove the records of jobs and releases at teardown, and now if a test has left them."""
        for suffix in ("failed", "succeeded", "releases"):
            record = Path(find_record(MasterSpec(""), key, None).directory, f"{key}.{suffix}")
            if record not in self._job_records:
                self._job_records.add(record)
                with contextlib.suppress(OSError):
                    record.unlink()

    def launch(self, *arguments: str, **keywords) -> Master:
        """Start a master with these arguments without waiting for readiness."""
        keywords.setdefault("cwd", self.directory)
        env = keywords.get("env") or {}
        keywords["env"] = {RUNTIME: str(self.runtime), **env}
        return self.adopt(Master(*arguments, **keywords))

    def run(self, *arguments: str | Path, **env: str) -> subprocess.CompletedProcess:
        """Run a lowsuper command that finds these masters, and capture its output.

        For a terminal, use `Shell(masters.runtime)`. For a prefix or input, start `PROGRAM`.
        """
        return Shell(self.runtime).pipe(*arguments, **env)

    def adopt(self, master: Master) -> Master:
        """Register a master started by the test for cleanup."""
        self._masters.append(master)
        return master

    def clear(self, master: Master) -> None:
        """Kill the processes left behind by another supervisor, such as uWSGI."""
        kill_all(master.family())
        self.wait_orphans()

    def start(self, text: str, *arguments: str, name: str = "test.ini", **keywords) -> Master:
        """Start a master with this configuration and wait until it is ready."""
        return self.begin(text, *arguments, name=name, **keywords).wait_ready()

    def begin(self, text: str, *arguments: str, name: str = "test.ini", **keywords) -> Master:
        """Start a master with this configuration without waiting for readiness."""
        path = self.write(text, name)
        return self.launch(str(path), *arguments, **keywords)

    def cgroups(self) -> list[Path]:
        """Return the cgroup directories of the instances that exist now."""
        return [path for path in self._instances if path.is_dir()]

    def end(self) -> None:
        """Kill all masters and, unless survivors are allowed, wait for their descendants."""
        for master in self._masters:
            master.kill_if_alive()
        if self._survive:
            return
        for master in self._masters:
            master.wait_family_gone()
        self.wait_orphans()

    def wait_orphans(self) -> None:
        """Wait for the orphans of exited masters, such as their guards, to exit."""
        known = {master.pid for master in self._masters}
        assert not wait_children(self._before | known)

    def survivors(self) -> set[int]:
        """Return the PIDs of processes that outlived their masters.

        Some programs overwrite their environment and lose the marker, so cgroup members and orphans
        reparented to this process are included too.
        """
        found = {pid for pid in children_of(os.getpid()) if is_alive(pid)} - self._before
        found -= {master.pid for master in self._masters}
        for master in self._masters:
            found |= master.family()
        return found.union(*map(members_of, self.cgroups()))

    def _kill_survivors(self) -> list[str]:
        """Kill the allowed survivors and return a list of error messages."""
        problems = []
        for cleanup in self._cleanups:
            try:
                cleanup()
            except AssertionError as error:
                problems.append(str(error))
        dumb = set().union(*(members_of(path / "dumb") for path in self.cgroups()))
        for pid in dumb:
            try:
                wait_gone(pid, self.timeout)
            except AssertionError as error:
                problems.append(f"outlives its master: {error}")
        end = time.monotonic() + self.timeout
        while pids := self.survivors():
            kill_all(pids)
            # Check again: the deadline may have passed only because the host stalled.
            if time.monotonic() >= end and (pids := self.survivors()):
                problems.append(f"survived SIGKILL: {describe(pids)}")
                break
        return problems

    def close(self) -> None:
        """Kill all masters; raise AssertionError if they leak processes or cgroups."""
        for master in self._masters:
            master.close()
        problems = self._kill_survivors() if self._survive else []
        for master in self._masters:
            try:
                master.wait_family_gone(self.timeout)
            except AssertionError as error:
                problems.append(str(error))
                kill_all(master.family())
        problems += wait_children(self._before, self.timeout)
        if self._survive:
            for path in self.cgroups():
                remove_cgroup(path, self.timeout)
        if self.checks_leftovers:
            problems += [f"cgroup {path} is left" for path in self.cgroups()]
        for path in self.cgroups():
            remove_cgroup(path)
        for record in self._job_records:
            with contextlib.suppress(OSError):
                record.unlink()
        assert not problems, "\n".join(problems)


# Processes.


def wait_gone(pid: int, timeout: float = DEADLINE) -> None:
    """Wait until no live process has this pid; a zombie counts as gone."""
    try:
        pidfd = native.pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        poll = select.poll()
        poll.register(pidfd, select.POLLIN)
        assert poll.poll(timeout * 1000), f"process {pid} is still there: {describe([pid])}"
    finally:
        os.close(pidfd)


def is_alive(pid: int) -> bool:
    """Return whether a process with this pid runs; a zombie does not."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state not in ("Z", "X")


def list_processes() -> set[tuple[str, int]]:
    """Return the name and inode number of each /proc/PID. A reused PID gets another inode."""
    return {(entry.name, entry.inode()) for entry in os.scandir("/proc") if entry.name.isdigit()}


def find_marked(mark: str, older: Iterable[tuple[str, int]] = ()) -> set[int]:
    """Return the PIDs of live processes with this marker in their environment.

    `older` is the result of `list_processes` before the marker was used; those are not searched.
    """
    wanted = f"{MARK}={mark}".encode()
    pids = sorted(int(name) for name, _ in list_processes().difference(older))
    return {pid for pid in pids if wanted in read_environ(str(pid)) and is_alive(pid)}


def find_v1(controller):
    """Return where the version 1 hierarchy of a controller is mounted, or None."""
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        left, _, right = line.partition(" - ")
        if right.startswith("cgroup ") and controller in right.split()[-1].split(","):
            return Path(left.split()[4])
    return None


def read_environ(pid: str) -> bytes:
    """Return a process's environment, or b"" if it has exited or is inaccessible."""
    for _ in range(20):
        try:
            if environ := _read_bytes(f"/proc/{pid}/environ"):
                return environ
            os.readlink(f"/proc/{pid}/exe")  # fails for kernel threads and zombies
            stat = Path(f"/proc/{pid}/stat").read_text()
        except OSError:
            return b""
        begin, end = stat.rpartition(")")[2].split()[ENVIRONMENT]
        if begin == end != "0":
            return b""
        # The environment is briefly empty during execve(2).
        time.sleep(0.001)
    return b""


def _read_bytes(path: str) -> bytes:
    """Read a file at a fraction of the cost of `Path.read_bytes`: each test scans all of /proc."""
    fd = os.open(path, os.O_RDONLY)
    try:
        data = b""
        while more := os.read(fd, 65536):
            data += more
        return data
    finally:
        os.close(fd)


def children_of(pid: int) -> list[int]:
    """Return the child PIDs of a process, including zombies."""
    found: list[int] = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for task in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                text = Path(f"/proc/{pid}/task/{task}/children").read_text()
                found += map(int, text.split())
    return found


def find_children(parent: int, name: str) -> list[int]:
    """Return the live children of a process that have this name now; see also `wait_child`."""
    return [pid for pid in children_of(parent) if name_of(pid) == name and is_alive(pid)]


def wait_child(parent: int, name: str) -> int:
    """Wait until a process has exactly one live child with this name, and return its PID.

    A helper sets its name only after it has started, and the kernel's list of children can omit
    one while another exits.
    """
    for _ in attempts(lambda: f"expected one {name} among: {describe(children_of(parent))}"):
        if len(found := find_children(parent, name)) == 1:
            break
    return found[0]


def wait_children(before: set[int], timeout: float = 10.0) -> list[str]:
    """Reap new children, killing those that time out; return a list of error messages."""
    end = time.monotonic() + timeout
    problems = []
    while pids := set(children_of(os.getpid())) - before:
        for pid in pids:
            try:
                wait_gone(pid, max(0.0, end - time.monotonic()))
            except AssertionError as error:
                problems.append(str(error))
                kill_all([pid])
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)
    return problems


def kill_all(pids) -> None:
    """Kill processes through pidfds and wait for them to exit."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            pidfd = native.pidfd_open(pid)
            try:
                pidfd_send_signal(pidfd, signal.SIGKILL)
            finally:
                os.close(pidfd)
            wait_gone(pid)


def send(pid: int, number: int) -> None:
    """Send a signal through a pidfd."""
    pidfd = native.pidfd_open(pid)
    try:
        pidfd_send_signal(pidfd, number)
    finally:
        os.close(pidfd)


def name_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except FileNotFoundError, ProcessLookupError:
        return ""


def cmdline_of(pid: int) -> str:
    """Return a process's NUL-terminated arguments, or "" if it has exited."""
    try:
        return os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes())
    except FileNotFoundError, ProcessLookupError:
        return ""


def wait_cmdline(pid: int) -> str:
    """Like `cmdline_of`, for a new daemon. Its start is logged before execve(2) has set these."""
    return wait_until(lambda: cmdline_of(pid), f"process {pid} has no arguments")


def describe(pids) -> str:
    """Format the PIDs and command lines of processes for an error message."""
    words = []
    for pid in sorted(pids):
        try:
            line = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
        except OSError:
            line = "?"
        words.append(f"{pid} ({name_of(pid)}: {line.strip()})")
    return ", ".join(words)


def status_of(pid: int) -> dict[str, str]:
    """Return /proc/PID/status as a dictionary."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}


def count_switches(pid: int) -> int:
    status = status_of(pid)
    return int(status["voluntary_ctxt_switches"]) + int(status["nonvoluntary_ctxt_switches"])


# Files.


def wait_file(path: Path, timeout: float = DEADLINE, *, gone: bool = False) -> Path:
    """Wait with inotify until a file exists or, with `gone`, is removed."""
    fd = native.inotify_create()
    try:
        native.inotify_add(fd, str(path.parent), 0x80 | 0x100 | 0x200 | 0x40)
        end = time.monotonic() + timeout
        while os.path.lexists(path) is gone:
            ready, _, _ = select.select([fd], [], [], max(0.0, end - time.monotonic()))
            assert ready, f"timed out waiting for {path} to be {'removed' if gone else 'created'}"
            os.read(fd, 65536)
    finally:
        os.close(fd)
    return path


def wait_match(directory: Path, pattern: str, timeout: float = DEADLINE) -> Path:
    """Wait by inotify until one file in a directory matches `pattern`; return it."""
    fd = native.inotify_create()
    try:
        native.inotify_add(fd, str(directory), 0x80 | 0x100)
        end = time.monotonic() + timeout
        while not (found := list(directory.glob(pattern))):
            ready, _, _ = select.select([fd], [], [], max(0.0, end - time.monotonic()))
            assert ready, f"nothing in {directory} matches {pattern}"
            os.read(fd, 65536)
    finally:
        os.close(fd)
    assert len(found) == 1
    return found[0]


def wait_text(path: Path, pattern: Pattern, timeout: float = DEADLINE) -> re.Match[str]:
    """Wait with inotify until a file contains an event or a pattern; return the match."""
    matcher = re.compile(pattern, re.MULTILINE) if isinstance(pattern, str) else pattern
    fd = native.inotify_create()
    try:
        native.inotify_add(fd, str(path.parent), 0x2 | 0x8 | 0x80 | 0x100)
        end = time.monotonic() + timeout
        while True:
            try:
                text = path.read_text(errors="replace")
            except FileNotFoundError:  # not created yet, or being rotated
                text = ""
            if match := matcher.search(text):
                return match
            ready, _, _ = select.select([fd], [], [], max(0.0, end - time.monotonic()))
            assert ready, f"no {pattern!r} in {path}:\n{text}"
            os.read(fd, 65536)
    finally:
        os.close(fd)


def replace_file(path: Path, text: str) -> None:
    """Create or replace a file atomically, so that watchers see a single change."""
    new = Path(f"{path}.put")
    with new.open("w") as file:
        file.write(text)
    new.rename(path)


def overwrite_file(path: Path, text: str) -> None:
    """Overwrite an existing file in place without truncating it."""
    with path.open("r+") as file:
        file.write(text)


def shown(path: Path) -> dict:
    """Wait for and parse the process report written by the `show.py` daemon."""
    return json.loads(wait_file(path).read_text())


def quote(*words: object) -> str:
    return shlex.join(map(str, words))


def find_program(name: str) -> str:
    """Return the path of a required program; fail if it is not installed."""
    path = shutil.which(name) or shutil.which(name, path="/usr/local/sbin:/usr/sbin:/sbin")
    assert path, f"{name} is not installed; vagrant/provision.sh installs it"
    return path


# Cgroups.


def own_cgroup() -> Path | None:
    """Return this process's cgroup v2 directory, or None if missing or not writable."""
    mount = None
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        left, _, right = line.partition(" - ")
        if right.startswith("cgroup2 "):
            mount = Path(left.split()[4])
            break
    if mount is None:
        return None
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        if line.startswith("0::"):
            path = mount / line[3:].strip("/")
            return path if path.is_dir() and os.access(path, os.W_OK) else None
    return None


def members_of(path: Path) -> set[int]:
    """Return the pids of the processes in a cgroup and all those below it."""
    found: set[int] = set()
    for directory, _, _ in os.walk(path):
        with contextlib.suppress(OSError):
            found |= set(map(int, Path(directory, "cgroup.procs").read_text().split()))
    return found


def remove_cgroup(path: Path, timeout: float = 0.0) -> None:
    """Remove a cgroup tree, retrying for `timeout` seconds while its processes exit."""
    end = time.monotonic() + timeout
    while True:
        for directory, _, _ in os.walk(path, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(directory)
        if not path.is_dir() or time.monotonic() >= end:
            return
        time.sleep(0.01)  # rmdir fails with EBUSY until the last process has been reaped


@contextlib.contextmanager
def private_cgroup() -> Iterator[tuple[str, ...]]:
    """Yield a command prefix that runs a program in a new cgroup, which is removed afterwards.

    A master locks a cgroup that is named after its file or PID. Neither is unique across simulated
    hosts, so their masters would refuse each other in a shared parent.
    """
    if (base := own_cgroup()) is None:
        yield ()
        return
    path = Path(tempfile.mkdtemp(prefix="test-host-", dir=base))
    try:
        path.chmod(0o755)
        yield ("sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(path))
    finally:
        remove_cgroup(path, DEADLINE)


def has_cgroups() -> bool:
    """Return whether this process can create cgroups that support cgroup.kill."""
    if (base := own_cgroup()) is None:
        return False
    probe = base / f"test-probe-{os.getpid()}"
    try:
        probe.mkdir()
    except OSError:
        return False
    try:
        return (probe / "cgroup.kill").exists()
    finally:
        probe.rmdir()


DOMAIN_TYPES = {"pidns": "ns_pid=true", "cgroup": "", "shim": ""}
"""The attach-daemon2 key that each kill domain type requires."""


def domain_type_options(domain_type: str) -> str:
    """Return the option that selects a kill domain type; skip the test if unavailable."""
    if domain_type == "pidns":
        need(IS_ROOT, "root")
    elif domain_type == "cgroup":
        need(has_cgroups(), "cgroup v2 that can be written")
    return "" if domain_type == "pidns" else f"kill-domain = {domain_type}\n"


def daemon_line(domain_type: str, command: str, **keys: object) -> str:
    """Return an attach-daemon2 line for a daemon with this kill domain type."""
    words = [f"cmd={command}", *(f"{key}={value}" for key, value in keys.items())]
    if DOMAIN_TYPES[domain_type]:
        words.append(DOMAIN_TYPES[domain_type])
    return f"attach-daemon2 = {','.join(words)}\n"
