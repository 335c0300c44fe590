"""Run lowsuper-init as PID 1 of a PID namespace, with a test-controlled master."""

from __future__ import annotations

import os
import select
import signal
import socket
import struct
import subprocess
import sys

from tests.support.hosts.reboot import WITHOUT_REBOOT, report_reboots
from tests.support.masters import DEADLINE, children_of
from tests.support.pidfds import pidfd_open, pidfd_send_signal
from tests.support.polling import wait_until
from tests.support.terminals import Terminal

ALIVE, CONFIGURE, WATCHDOG, BUTTON, DOWN, SHELL = range(1, 7)
PING, REAPED, SHUTDOWN, RESUME = range(16, 20)
HALT, POWEROFF, REBOOT, KEXEC = range(1, 5)
SIGHALT = signal.SIGRTMIN + 3
MESSAGE = struct.Struct("=iiq")
NAMESPACE = (*WITHOUT_REBOOT, "unshare", "--pid", "--fork", "--mount-proc", "--kill-child")

# The stub master passes its init channel to the test, then evaluates the test's expressions.
SCRIPT = """#!{python} -IS
import os, signal, socket, sys, time
door = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
door.connect({door!r})
channel = int(os.environ["LOWSUPER_INIT_FD"])
socket.send_fds(door, [b"master"], [channel])
os.close(channel)
while order := door.recv(65536):
    door.send(repr(eval(order)).encode())
"""


class Master:
    """A stub master started by lowsuper-init. The test holds its init channel."""

    def __init__(self, door):
        assert select.select([door], [], [], DEADLINE)[0], (
            "timed out waiting for a master to connect"
        )
        self._door, _ = door.accept()
        self._door.settimeout(DEADLINE)
        _, (fd,), _, _ = socket.recv_fds(self._door, 64, 1)
        self.channel = socket.socket(fileno=fd)
        self.channel.settimeout(DEADLINE)
        credentials = self._door.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        self.pidfd = pidfd_open(struct.unpack("3i", credentials)[0])

    def send(self, op, value=0, extra=0, *fds):
        socket.send_fds(self.channel, [MESSAGE.pack(op, value, extra)], fds)

    def receive(self, op):
        """Return `value` and `extra` of the next message, which must have type `op`."""
        got, value, extra = MESSAGE.unpack(self.channel.recv(64))
        assert got == op, (got, value, extra)
        return value, extra

    def evaluate(self, code):
        """Let the master evaluate an expression, and return its value."""
        self._door.send(code.encode())
        return eval(self._door.recv(65536))  # trusted: sent by the stub master

    def exit(self, code):
        self._door.send(f"os._exit({code})".encode())
        self.wait()

    def kill(self):
        pidfd_send_signal(self.pidfd, signal.SIGKILL)
        self.wait()

    def wait(self):
        assert select.select([self.pidfd], [], [], DEADLINE)[0], "the master did not exit"

    def close(self):
        os.close(self.pidfd)
        self.channel.close()
        self._door.close()


class Console(Terminal):
    """A pseudoterminal used as the console of lowsuper-init."""

    def __init__(self):
        self.fd, self._tty = os.openpty()
        self.name = os.ttyname(self._tty)
        self._seen = b""

    def close(self):
        os.close(self._tty)
        os.close(self.fd)


class Init:
    """A lowsuper-init running as PID 1 of a namespace."""

    def __init__(self, program, directory, *arguments, master=None):
        self.console = Console()
        self._masters = []
        self._door = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._door.bind(str(directory / "door"))
        self._door.listen()
        if master is None:
            master = directory / "master"
            text = SCRIPT.format(python=sys.executable, door=str(directory / "door"))
            master.write_text(text)
            master.chmod(0o755)
        self._errors = directory / "errors"
        with self._errors.open("w") as errors:
            self.process = subprocess.Popen(
                [*NAMESPACE, program, f"--console={self.console.name}", *arguments, str(master)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=errors,
                env={"PATH": os.environ["PATH"]},
                preexec_fn=report_reboots,  # noqa: PLW1509  # it takes no lock
            )

    @property
    def pid(self):
        return wait_until(lambda: children_of(self.process.pid), "unshare has no child")[0]

    def next_master(self):
        """Return the next master that is started."""
        self._masters.append(Master(self._door))
        return self._masters[-1]

    def has_master(self, seconds):
        """Return whether a master starts within `seconds`."""
        return bool(select.select([self._door], [], [], seconds)[0])

    def signal(self, number):
        os.kill(self.pid, number)

    def wait(self):
        """Wait for init to exit; return REBOOTED, or STOPPED for a halt or poweroff."""
        code = self.process.wait(DEADLINE)
        return -code if code < 0 else code

    def close(self):
        self.process.kill()
        self.process.wait()
        for master in self._masters:
            master.close()
        self._door.close()
        self.console.close()
        assert not self._errors.read_text(), self._errors.read_text()
