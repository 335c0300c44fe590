"""Make each system call of a plain master and its helpers fail permanently, in turn.

    python -m tests.integration.campaigns.missing_calls [--domain TYPE] [--errors NAME,...]
        [CALL[:ARG]...]

The master must either work, or say why it cannot while `doctor FILE` agrees. Each line of the
output shows what happened instead. That is a fault only if some real host lacks the call.
Without CALL, the calls are those that strace sees; CALL+CALL fails both. Run this as root.
"""

from __future__ import annotations

import argparse
import errno
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from lowsuper.linux import native
from tests.support.control import Client, socket_of
from tests.support.hosts.places import refusing
from tests.support.masters import PROGRAM, RUNTIME, Master, Masters, is_alive

PATIENCE = 8.0  # seconds for each step
TEXT = """\
[lowsuper]
edition = 2
kill-domain = {domain}
log-prefix = true
[daemon:web]
command = sh -c 'echo hello; exec sleep 1000'
ready = exec:true
uid = 65534
gid = 65534
[daemon:app]
command = sh -c 'echo hello; exec sleep 1000'
requires = web
env = VERSION={version}
log = {{T}}/app.log
[daemon:smart]
command = sh -c 'echo $$ >smart.pid; exec sleep 1000'
pidfile = {{T}}/smart.pid
log = {{T}}/smart.log
"""
_BUG = re.compile(r"Traceback|internal error|unexpected error")
_BY_ARGUMENT = ("prctl", "socket")  # hosts lack single operations and address families


class Scenario:
    """Start a master, crash a daemon, apply a change, re-execute the master and stop it."""

    def __init__(self, directory: Path, domain: str, prefix: tuple[str, ...]):
        self.masters = Masters(directory)
        self.masters.allow_survivors()
        self.masters.checks_leftovers = False
        self._domain = domain
        self._prefix = prefix
        self.file = self._write(0)
        self.master: Master = self.masters.launch(str(self.file), prefix=prefix)

    def _write(self, version: int) -> Path:
        return self.masters.write(TEXT.format(domain=self._domain, version=version))

    def _ask(self, verb: str, *names: str) -> dict:
        with Client(socket_of(self.masters)) as client:
            return client.ask(verb, *names)

    def _await(self, step: str, condition: Callable[[], object]) -> None:
        end = time.monotonic() + PATIENCE
        while True:
            was_alive = is_alive(self.master.pid)
            self.master.drain()
            if condition():
                return
            assert not _BUG.search(self.master.text), f"traceback in {step}"
            assert was_alive, f"exit in {step}"
            assert time.monotonic() < end, f"no progress in {step}"
            time.sleep(0.02)

    def _await_start(self, step: str, name: str) -> None:
        self._await(step, lambda: len(self.master.find_events("DaemonStarted", name=name)) > 1)

    def play(self) -> None:
        """Raise AssertionError at the first step that fails."""
        master = self.master
        self._await("start", lambda: master.has_line(r"ready: 3 daemons up"))
        self._await("output", lambda: master.has_line("hello"))
        self._await("log", lambda: "hello" in (self.masters.directory / "app.log").read_text())
        self._write(1)
        assert self._ask("apply")["ok"], "apply failed"
        self._await_start("apply", "app")
        assert self._ask("reexec")["ok"], "reexec failed"
        os.kill(master.pid_of("web"), signal.SIGKILL)
        self._await_start("restart", "web")
        assert self._ask("stop", "smart")["ok"], "stop failed"
        master.signal(signal.SIGTERM)
        self._await("shutdown", lambda: not is_alive(master.pid))
        assert not _BUG.search(master.text), "traceback"
        assert master.wait() == 0, "shutdown failed"

    def ask_doctor(self) -> int:
        """Return the exit status of `doctor FILE` on the same host."""
        environment = os.environ | {RUNTIME: str(self.masters.runtime)}
        return _run([*self._prefix, *PROGRAM, "doctor", str(self.file)], environment)


def _run(command: list[str], environment: dict[str, str] | None = None) -> int:
    try:
        done = subprocess.run(
            command, env=environment, capture_output=True, timeout=3 * PATIENCE, check=False
        )
    except subprocess.TimeoutExpired:
        return -signal.SIGKILL
    return done.returncode


def try_one(directory: Path, domain: str, prefix: tuple[str, ...]) -> str:
    """Describe how a master fares under a command prefix."""
    if _run([*prefix, sys.executable, "-c", "import os; os.system('true') and exit(1)"]):
        return "not even Python works"
    scenario = Scenario(directory, domain, prefix)
    try:
        scenario.play()
    except (AssertionError, OSError, ValueError) as error:
        scenario.master.drain()
        last_lines = "".join(f"\n    {line[:300]}" for line in scenario.master.lines[-3:])
        problem = str(error).partition("\n")[0]
        return f"{problem}; doctor exits with {scenario.ask_doctor()}{last_lines}"
    finally:
        try:
            scenario.masters.close()
        except AssertionError as error:
            print(f"    left behind: {str(error)[:200]}")  # noqa: T201
    return "works"


def list_calls(directory: Path, domain: str) -> list[str]:
    """Return the system calls of an undisturbed run."""
    trace = directory / "trace"
    strace = ("strace", "-DDfqq", "-X", "raw", "-o", str(trace))
    result = try_one(directory, domain, strace)
    assert result == "works", result
    found = re.findall(r"^\d+ +(\w+)\((\w*)", trace.read_text(errors="replace"), re.MULTILINE)
    return sorted({f"{name}:{first}" if name in _BY_ARGUMENT else name for name, first in found})


def main() -> None:
    """Try the calls and errors that the command line selects."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("calls", nargs="*", metavar="CALL[:ARG]")
    parser.add_argument("--domain", default="shim", choices=("shim", "cgroup"))
    parser.add_argument("--errors", default="ENOSYS,EPERM,EINVAL")
    args = parser.parse_args()
    native.set_child_subreaper()
    with tempfile.TemporaryDirectory(prefix="lowsuper-test-") as top:
        for call in args.calls or list_calls(Path(tempfile.mkdtemp(dir=top)), args.domain):
            for name in args.errors.split(","):
                prefix = refusing(getattr(errno, name), *call.split("+"))
                result = try_one(Path(tempfile.mkdtemp(dir=top)), args.domain, prefix)
                print(f"{call} {name}: {result}", flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
