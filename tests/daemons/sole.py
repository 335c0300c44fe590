#!/usr/bin/env -S python3 -I -S
"""Test daemon that detects concurrent instances: sole.py JOURNAL [OPTION...]

It holds a lock on JOURNAL.lock until it exits. It logs `PID up` when it gets the lock, `PID clash`
if another instance holds it, and `PID TERM 123` for a signal from process 123.

    pidfile=PATH    write a pidfile after taking the lock
    background      daemonize first
    end=SIGNAL      exit on this signal, such as TERM; may be repeated
"""

import _signal as signal  # importing `signal` would double the time to start
import fcntl
import os
import sys

journal, *words = sys.argv[1:]
options = {key: value for key, _, value in (word.partition("=") for word in words)}
ends = {value for key, _, value in (word.partition("=") for word in words) if key == "end"}


def record(*what):
    fd = os.open(journal, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    os.write(fd, f"{os.getpid()} {' '.join(map(str, what))}\n".encode())
    os.close(fd)


if "background" in options:
    if os.fork():
        os._exit(0)
    os.setsid()
    if os.fork():
        os._exit(0)

names = ("HUP", "INT", "QUIT", "USR1", "USR2", "ALRM", "TERM", "CONT", "WINCH")
signals = {getattr(signal, f"SIG{name}"): name for name in names}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
lock = os.open(f"{journal}.lock", os.O_RDWR | os.O_CREAT, 0o600)
try:
    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    record("clash")
    os._exit(9)
record("up")
if "pidfile" in options:
    with open(options["pidfile"], "w") as file:
        file.write(f"{os.getpid()}\n")
while True:
    info = signal.sigwaitinfo(signals)
    name = signals[info.si_signo]
    record(name, info.si_pid)
    if name in ends:
        os._exit(0)
