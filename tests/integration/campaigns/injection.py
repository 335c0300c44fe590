"""Inject single system call errors into a real master; see `inject` in strace(1).

    python tests/integration/campaigns/injection.py [--start] [--seed N] [--count N]
    python tests/integration/campaigns/injection.py [--start] CALL ERRNO WHEN

The first form injects random errors. The second makes the WHEN-th CALL after startup fail with
ERRNO. With `--start`, calls are counted from exec, and the master may refuse to start. The exit
code is 1 if a master mishandles an error.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.support.polling import attempts, wait_until

if not __package__:  # run as a script
    sys.path[0] = str(Path(__file__).resolve().parents[3])

from tests.support.control import Client, socket_of
from tests.support.masters import DEADLINE, Master, Masters, is_alive, need

ERRORS = {
    "accept4": ("EMFILE", "ENFILE", "ENOMEM"),
    "clone": ("EAGAIN", "ENOMEM"),
    "dup": ("EMFILE",),
    "epoll_create1": ("EMFILE", "ENOMEM"),
    "epoll_ctl": ("ENOMEM", "ENOSPC"),
    "eventfd2": ("EMFILE", "ENOMEM"),
    "fchmod": ("EIO", "EROFS"),
    "fcntl": ("EMFILE",),
    "flock": ("ENOLCK", "ENOMEM"),
    "fstat": ("EIO",),
    "ftruncate": ("EIO", "ENOSPC"),
    "getdents64": ("EIO", "ENOMEM"),
    "inotify_add_watch": ("ENOMEM", "ENOSPC"),
    "inotify_init1": ("EMFILE", "ENOMEM"),
    "lseek": ("EIO",),
    "mkdirat": ("ENOSPC", "EROFS"),
    "mknodat": ("ENOSPC", "EROFS"),
    "newfstatat": ("EIO", "ENOMEM"),
    "openat": ("EMFILE", "ENFILE", "ENOMEM", "EIO"),
    "openat2": ("EMFILE", "EAGAIN"),
    "pidfd_open": ("EMFILE", "ENOMEM"),
    "pipe2": ("EMFILE", "ENFILE"),
    "pwrite64": ("ENOSPC", "EIO"),
    "read": ("EIO", "ENOMEM"),
    "readlink": ("EIO",),
    "recvfrom": ("ENOMEM",),
    "recvmsg": ("ENOMEM", "ENOBUFS"),
    "rename": ("ENOSPC", "EIO"),
    "renameat": ("ENOSPC", "EIO"),
    "sendmsg": ("ENOBUFS", "ENOMEM"),
    "sendto": ("ENOBUFS", "ENOMEM"),
    "socket": ("EMFILE", "ENOBUFS"),
    "socketpair": ("EMFILE",),
    "timerfd_create": ("EMFILE",),
    "unlink": ("EIO", "EROFS"),
    "unlinkat": ("EIO", "EROFS"),
    "write": ("ENOSPC", "EIO"),
}
"""The errors to inject, by system call."""

TEXT = """\
pidfile = {{T}}/master.pid
master-fifo = {{T}}/fifo
stats = {{T}}/stats
vacuum = true
reload-mercy = 3
touch-reload = {{T}}/touch
attach-daemon2 = name=web,cmd=sleep 1000,log=ring:4k,env=V={0}
attach-daemon2 = name=db,cmd=sleep 1000,touch={{T}}/touch-db
attach-daemon2 = name=app,cmd=sleep 1000,log={{T}}/app.log,log_maxsize=10k
attach-daemon2 = name=smart,cmd=sleep 1000,pidfile={{T}}/smart.pid,daemonize=true
"""
NAMES = ("web", "db", "app", "smart")


@dataclass(frozen=True)
class Injection:
    """Fail the `when`-th `call` with `error`. `when` may be a range such as "1..4"."""

    call: str
    error: str
    when: int | str

    def __str__(self) -> str:
        return f"{self.call} {self.error} {self.when}"


def choose_injections(
    seed: int, calls: tuple[Counter[str], Counter[str]], count: int
) -> list[Injection]:
    """Choose `count` seeded random injections from the result of `count_calls`."""
    rng, (before, totals) = random.Random(seed), calls
    names = [call for call in sorted(ERRORS) if totals[call] > before[call]]
    found = []
    for _ in range(count):
        call = rng.choice(names)
        when = rng.randint(before[call] + 1, totals[call])
        found.append(Injection(call, rng.choice(ERRORS[call]), when))
    return found


def trace(path: Path, injection: Injection | None) -> tuple[str, ...]:
    """Return the strace command prefix that performs an injection."""
    need(Path("/usr/bin/strace").exists(), "strace")
    args = ("strace", "-qq", "-o", str(path))
    if injection is None:
        return args
    what = f"{injection.call}:error={injection.error}:when={injection.when}"
    return *args, "-e", f"trace={injection.call}", "-e", f"inject={what}"


class Trace:
    """An strace process attached to a running master until the master exits."""

    def __init__(self, master: Master, path: Path, injection: Injection | None):
        self._path = path
        self._process = subprocess.Popen([*trace(path, injection), "-p", str(master.pid)])
        status = Path(f"/proc/{master.pid}/status")
        wait_until(lambda: "TracerPid:\t0\n" not in status.read_text(), "strace did not attach")

    def read(self) -> str:
        """Wait for the master to exit and return the trace."""
        self._process.wait(DEADLINE)
        return self._path.read_text(errors="replace")


class LifecycleScenario:
    """Drive a master through daemon crashes, apply, reload and shutdown."""

    def __init__(self, masters: Masters, injection: Injection | None = None):
        masters.allow_survivors()
        self.masters, self.injection = masters, injection
        self.master = masters.start(TEXT.format(0))
        self.pids = self.find_pids()
        self.trace = Trace(self.master, masters.directory / "trace", injection)

    def ask(self, verb: str, *names: str) -> dict:
        """Send a request, retrying until it succeeds, and return the response."""
        for _ in attempts(f"no response to {verb}", interval=0.05):
            with contextlib.suppress(OSError, ValueError, AssertionError):
                with Client(socket_of(self.masters)) as client:
                    answer = client.ask(verb, *names)
                if answer["ok"]:
                    break
            assert self.master._process.poll() is None, "the master has died"
        return answer

    def find_pids(self) -> dict[str, int]:
        """Return the pids of the daemons that run."""
        return list_running(self.ask("status"))

    def wait_new(self, what: str, *names: str, again: Callable[[], object] | None = None) -> None:
        """Wait until the named daemons have restarted and all daemons are running."""
        retry_time = time.monotonic() + 3
        for _ in attempts(
            lambda: f"unexpected PIDs after {what}: {self.find_pids()}, previously {self.pids}",
            interval=0.05,
        ):
            now = self.find_pids()
            if now.keys() == {*NAMES} and all(now[name] != self.pids[name] for name in names):
                break
            if again is not None and time.monotonic() > retry_time:
                again()  # a rejected operation must succeed when retried
                retry_time += 3
        self.pids = now

    def play(self) -> None:
        """Kill two daemons, apply and reload the configuration, then stop the master."""
        for name in ("web", "smart"):
            os.kill(self.pids[name], signal.SIGKILL)
        self.wait_new("a crash", "web", "smart")
        self.masters.write(TEXT.format(1))
        self.ask("apply")
        self.wait_new("apply", "web", again=lambda: self.ask("apply"))
        self.master.signal(signal.SIGHUP)
        self.wait_new("SIGHUP", *NAMES[:3], again=lambda: self.master.signal(signal.SIGHUP))
        smart = self.pids["smart"]
        assert self.master.stop() == 0
        assert is_alive(smart), "a smart daemon exited with its master"
        find_leftovers(self.master, self.masters.directory, self.injection)


def list_running(status: dict) -> dict[str, int]:
    """Return the PIDs of the running daemons in a status response."""
    return {each["name"]: each["pid"] for each in status["daemons"] if each["state"] == "running"}


def find_running(masters: Masters) -> dict[str, int]:
    """Return the PIDs of the running daemons, or {} if the master does not respond."""
    try:
        with Client(socket_of(masters)) as client:
            return list_running(client.ask("status"))
    except OSError, ValueError, AssertionError:
        return {}


def find_leftovers(master: Master, directory: Path, injection: Injection | None = None) -> None:
    """Assert that the master removed or reported its files, unless unlink was made to fail."""
    if injection is not None and injection.call.startswith("unlink"):
        return
    names = ("master.pid", "fifo", "stats", ".run/test.sock", ".run/test.lock")
    left = [
        name
        for name in names
        if (directory / name).exists() and not master.has_line(re.escape(name))
    ]
    assert not left, f"files left behind: {left}"


def count_calls(directory: Path, *, at_start: bool) -> tuple[Counter[str], Counter[str]]:
    """Count the system calls of a master that runs without injected errors.

    Returns the counts before the configuration is read, where errors affect only Python's own
    startup, and the totals.
    """
    masters = Masters(directory)
    try:
        if at_start:
            play_start(masters, None)
            text = (directory / "trace").read_text(errors="replace")
        else:
            daemon_run = LifecycleScenario(masters)
            daemon_run.play()
            text = daemon_run.trace.read()
    finally:
        masters.close()
    begin = text.find("test.ini") if at_start else 0
    calls = re.compile(r"^(\w+)\(", re.MULTILINE)
    return Counter(calls.findall(text[:begin])), Counter(calls.findall(text))


def play_start(masters: Masters, injection: Injection | None) -> Master:
    """Start a master, and stop it if it is ready."""
    masters.allow_survivors()
    path = masters.directory / "trace"
    # With -D, strace detaches and the master remains our direct child.
    master = masters.begin(TEXT.format(0), prefix=(*trace(path, injection), "-D"))
    retry_time = time.monotonic() + 3

    def is_settled() -> bool:
        master.drain()
        if master.has_event("StartupCompleted") or not is_alive(master.pid):
            return True
        # The injected error may have dropped the "ready" line.
        return time.monotonic() > retry_time and find_running(masters).keys() == {*NAMES}

    wait_until(is_settled, "the master neither became ready nor exited")
    if is_alive(master.pid):
        assert master.stop() == 0
    else:
        assert master.wait() != 0, "the master exited with 0 during startup"
    find_leftovers(master, masters.directory, injection)
    return master


def try_one(directory: Path, injection: Injection, *, at_start: bool = False) -> str:
    """Run one injection; return the failure and the master's output, or "" on success."""
    masters, problem = Masters(directory), ""
    try:
        if at_start:
            play_start(masters, injection)
        else:
            daemon_run = LifecycleScenario(masters, injection)
            daemon_run.play()
            daemon_run.trace.read()
    except AssertionError as error:
        problem = str(error)
    (master,) = masters._masters
    master.drain()
    try:
        masters.close()
    except AssertionError as error:
        # A leftover cgroup is acceptable if the master reported it.
        found = re.fullmatch(r"cgroup .*/(\S+) is left", str(error))
        was_reported = found and master.has_line(re.escape(found[1]))
        problem = problem or ("" if was_reported else str(error))
    return problem and "\n".join((f"{injection}: {problem}", *master.lines[-15:]))


def main() -> int:
    """Run the injections selected on the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("one", nargs="*", metavar="CALL ERRNO WHEN")
    parser.add_argument("--start", action="store_true")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument("--count", type=int, default=100)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="lowsuper-test-") as name:
        directory = Path(name)
        if args.one:
            call, error, when = args.one
            injections = [Injection(call, error, int(when))]
        else:
            (directory / "count").mkdir()
            calls = count_calls(directory / "count", at_start=args.start)
            injections = choose_injections(args.seed, calls, args.count)
        problems = 0
        for number, injection in enumerate(injections):
            (directory / str(number)).mkdir()
            begin = time.monotonic()
            problem = try_one(directory / str(number), injection, at_start=args.start)
            problems += bool(problem)
            took = time.monotonic() - begin
            print(problem or f"{injection}: passed, {took:.1f} s", flush=True)  # noqa: T201
    print(f"seed {args.seed}: {problems} of {len(injections)} failed")  # noqa: T201
    return bool(problems)


if __name__ == "__main__":
    sys.exit(main())
