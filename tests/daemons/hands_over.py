"""A daemon that hands over to a successor: hands_over.py HOW [PREDECESSOR].

HOW is `notify` or `pidfile`. On SIGUSR2, the daemon forks, names the child and exits at once. With
PREDECESSOR, it goes into the background, names itself and sends SIGUSR1 to that process. On
SIGUSR1, it exits unless the file `busy` exists. With the file `late`, it signals first.
"""

import os
import signal
import socket
import sys
import time
from pathlib import Path

SIGNALS = {signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM}


def announce(pid):
    if sys.argv[1] == "pidfile":
        Path("pid.new").write_text(f"{pid}\n")
        os.rename("pid.new", "pid")
        return
    address = os.environ["NOTIFY_SOCKET"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        message = f"READY=1\nMAINPID={pid}".encode()
        sock.sendto(message, "\0" + address[1:] if address[0] == "@" else address)


signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
if not sys.argv[2:]:
    announce(os.getpid())
else:
    read_fd, write_fd = os.pipe()
    if os.fork():
        os.read(read_fd, 1)
        os._exit(0)
    os.setsid()
    if os.path.exists("late"):
        os.kill(int(sys.argv[2]), signal.SIGUSR1)
        time.sleep(0.1)
        os.write(write_fd, b".")
        time.sleep(0.2)
        announce(os.getpid())
    else:
        os.write(write_fd, b".")
        announce(os.getpid())
        os.kill(int(sys.argv[2]), signal.SIGUSR1)
while (number := signal.sigwait(SIGNALS)) != signal.SIGTERM:
    if number == signal.SIGUSR2:
        if not (child := os.fork()):
            continue
        announce(child)
    if not os.path.exists("busy"):
        os._exit(0)
