"""The parent of the command of `run` and `enter`."""

import socket
import subprocess
import sys

# The command waits until the monitor has tried to signal it, and that attempt is denied.
MONITOR = """
import os, signal, sys
from lowsuper.process.terminal import monitor_command
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
read_fd, write_fd = os.pipe()
if not (pid := os.fork()):
    os.close(write_fd)
    os.close(0)
    os.read(read_fd, 1)
    os._exit(7)
def deny(pid, number):
    os.close(write_fd)
    raise PermissionError
os.killpg = deny
monitor_command(pid, 0)
"""


def test_the_status_is_reported_after_a_denied_signal():
    """An ordinary user may not signal a command such as sudo(8), which then keeps running."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        monitor = subprocess.Popen([sys.executable, "-c", MONITOR], stdin=theirs)
    with monitor, ours:
        assert ours.recv(64).startswith(b"started ")
        ours.send(b"15")
        assert ours.recv(64) == b"ended %d" % (7 << 8)


def test_the_monitor_gives_up_if_sigkill_is_denied():
    """Otherwise nothing but SIGKILL could end `run` before the command."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        monitor = subprocess.Popen([sys.executable, "-c", MONITOR], stdin=theirs)
    with monitor, ours:
        assert ours.recv(64).startswith(b"started ")
        ours.send(b"9")
        assert ours.recv(64) == b""
