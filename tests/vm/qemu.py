"""Run a QEMU process and access its console and monitor.

The default is emulation (TCG), because /dev/kvm may open but not work. Set LOWSUPER_VM_ACCEL=kvm to
use KVM.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import signal
import socket
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path

from image import QEMU

from tests.support.pidfds import pidfd_open, pidfd_send_signal

BOARD = "q35,smm=off,vmport=off,sata=off,smbus=off"
"""Chipset without the devices that no test uses, which the firmware and kernel would set up."""

PROCESSOR = "max,erms=off,la57=off"
"""CPU model without ERMS (byte-wise copies) and 5-level paging, both slow in emulation."""

QUICK = "mitigations=off cryptomgr.notests norandmaps"
"""Kernel parameters that skip CPU mitigations, crypto self-tests and address randomization.

QEMU translates a library again for each address at which it is mapped.
"""

_UNUSED_INITCALLS = (
    *("trace_eval_init", "tracer_init_tracefs", "init_blk_tracer"),
    *("ftrace_check_for_weak_functions", "bpf_tcp_ca_kfunc_init", "bpf_dummy_struct_ops_init"),
    "jent_mod_init",
)
_NO_HARDENING = (
    "randomize_kstack_offset=0 init_on_alloc=0 hardened_usercopy=off rodata=off"
    " apparmor=0 audit=0 noreplace-smp transparent_hugepage=never"
)
MINIMAL = f"{QUICK} {_NO_HARDENING} initcall_blacklist={','.join(_UNUSED_INITCALLS)}"
"""Also skip tracing, the jitter RNG and hardening, which are slow in emulation."""


class Qemu:
    """A virtual machine that runs until it powers off or `close` is called."""

    def __init__(
        self,
        directory: Path,
        arguments: Iterable[str],
        *,
        pass_fds: tuple[int, ...] = (),
        reads_console: bool = True,
        deadline: float = 300.0,
    ) -> None:
        """Start QEMU.

        Args:
            directory: Working directory; console output goes to the file `console`.
            arguments: QEMU arguments other than CPU, chipset, console and monitor.
            pass_fds: Descriptors referenced by `arguments`.
            reads_console: If false, the console blocks after 64 kB of output.
            deadline: Overall time limit in seconds.
        """
        self.directory = directory
        self.console = directory / "console"
        self._ends = time.monotonic() + deadline
        self._monitor, theirs = socket.socketpair()
        accel = os.environ.get("LOWSUPER_VM_ACCEL", "tcg")
        monitor = f"socket,id=monitor,fd={theirs.fileno()}"
        command = [
            *("setpriv", "--pdeathsig", "KILL", QEMU, "-nodefaults", "-display", "none"),
            *("-machine", f"{BOARD},accel={accel}", "-cpu", PROCESSOR, "-no-reboot"),
            *("-chardev", "stdio,id=console,signal=off", "-serial", "chardev:console"),
            *("-chardev", monitor, "-mon", "monitor,mode=control"),
            *arguments,
        ]
        self._log = directory / "qemu"
        with theirs, self._log.open("wb") as log, self.console.open("wb") as console:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=console if reads_console else subprocess.PIPE,
                stderr=log,
                pass_fds=(theirs.fileno(), *pass_fds),
                # With autogroup scheduling, each session gets an equal share of the CPUs. A guest
                # starves if it must split one share with all test workers and their children.
                start_new_session=True,
            )
        self._pidfd = pidfd_open(self._process.pid)
        self.events: list[dict] = []
        self._monitor.settimeout(60)
        self._qmp = self._monitor.makefile("rwb")
        self.command("qmp_capabilities")

    @property
    def text(self) -> str:
        """QEMU's log and recent console output, for failure messages."""
        console = self.console.read_text(errors="replace")
        return f"{self._log.read_text(errors='replace')}{console[-6000:]}"

    def type(self, text: str) -> None:
        """Send input to the guest's console."""
        self._process.stdin.write(text.encode())
        self._process.stdin.flush()

    def command(self, name: str, /, **arguments: object) -> object:
        """Run a QMP command and return its result."""
        request = {"execute": name, "arguments": arguments, "id": name}
        self._qmp.write(json.dumps(request).encode() + b"\n")
        self._qmp.flush()
        while line := self._qmp.readline():
            answer = json.loads(line)
            if "event" in answer:
                self.events.append(answer)
            elif answer.get("id") == name:
                assert "error" not in answer, answer
                return answer["return"]
        raise AssertionError(f"QEMU exited:\n{self.text}")

    def wait_text(self, pattern: str, timeout: float = 180.0) -> re.Match:
        """Wait for console output that matches `pattern` and return the last match."""
        ends = min(self._ends, time.monotonic() + timeout)
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        while True:
            has_ended = bool(poll.poll(100))  # also the interval for polling the file
            text = self.console.read_text(errors="replace")
            if found := list(re.finditer(pattern, text)):
                return found[-1]
            assert not has_ended, f"the guest has ended without {pattern!r}:\n{self.text}"
            assert time.monotonic() < ends, f"no {pattern!r} in time:\n{self.text}"

    def wait_off(self, timeout: float = 120.0) -> str:
        """Wait for poweroff or reboot and return QEMU's shutdown reason."""
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        assert poll.poll(timeout * 1000), f"the guest did not power off:\n{self.text}"
        self._process.wait()
        with contextlib.suppress(ConnectionResetError):
            self.events += map(json.loads, self._qmp)
        reasons = [event["data"]["reason"] for event in self.events if event["event"] == "SHUTDOWN"]
        return reasons[-1] if reasons else ""

    def cut_power(self) -> None:
        """Kill QEMU if it is running."""
        with contextlib.suppress(ProcessLookupError):
            pidfd_send_signal(self._pidfd, signal.SIGKILL)
        self._process.wait()

    def close(self) -> None:
        """Kill QEMU and close its descriptors."""
        self.cut_power()
        os.close(self._pidfd)
        self._qmp.close()
        self._monitor.close()
        self._process.stdin.close()
        if self._process.stdout:
            self._process.stdout.close()


class Console:
    """Types on a guest's console, and waits for output that follows the previous match."""

    def __init__(self, qemu: Qemu) -> None:
        self._qemu, self._offset = qemu, 0

    def expect(self, pattern: str, answer: str = "") -> str:
        match = self._qemu.wait_text(rf"(?s)\A.{{{self._offset}}}.*?({pattern})", 600)
        self._offset = match.end()
        self._qemu.type(answer)
        return match[1]

    def log_in(self, password: str, command: str) -> str:
        self.expect("login: ", "root\n")
        self.expect("Password: ", f"{password}\n")
        return self.expect("incorrect|# ", command)
