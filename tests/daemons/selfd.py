#!/usr/bin/env -S python3 -I -S
"""Test daemon that daemonizes and writes a pidfile: selfd.py PIDFILE [OPTION...].

Options:
    foreground: Do not daemonize, but still write the pidfile.
    exit=N: Exit status of the launcher process. Default: 0.
    wait: The launcher exits only after the pidfile is written.
    delay=S: Seconds to wait before each write to the pidfile.
    write=MODE: `never`; `empty` or `half` to write in two steps; or a wrong PID.
    atomic: Create the pidfile with rename(2).
    keep: Do not remove the pidfile on exit.
    ignore: Ignore SIGTERM.
    log=PATH: Append events such as `PID up` and `PID TERM` to this file.

The daemon exits on SIGTERM, SIGINT and SIGQUIT. SIGUSR2 starts a successor, which takes over the
pidfile and stops the old process.
"""

import os
import signal
import sys
import time

pidfile, *words = sys.argv[1:]
options = dict(word.partition("=")[::2] for word in words)
delay = float(options.get("delay", "0"))
write = options.get("write", "")


def say(what):
    if "log" in options:
        fd = os.open(options["log"], os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        os.write(fd, f"{os.getpid()} {what}\n".encode())
        os.close(fd)


def put(text, mode="w"):
    path = f"{pidfile}.{os.getpid()}" if "atomic" in options else pidfile
    with open(path, mode) as file:
        file.write(text)
    if path != pidfile:
        os.rename(path, pidfile)


def write_pidfile():
    text = f"{write if write.isdigit() else os.getpid()}\n"
    time.sleep(delay)
    if write == "never":
        return
    first = {"empty": "", "half": text[: len(text) // 2]}.get(write, text)
    put(first)
    if first != text:
        time.sleep(delay)
        put(text[len(first) :], "a")


def owns_pidfile():
    try:
        with open(pidfile) as file:
            return file.read().strip() == str(os.getpid())
    except OSError:
        return False


def go_to_background():
    read_fd, write_fd = os.pipe()
    if os.fork():
        os.close(write_fd)
        if "wait" in options:
            os.read(read_fd, 1)  # wait for EOF
        os._exit(int(options.get("exit", "0")))
    os.setsid()
    if os.fork():
        os._exit(0)
    os.close(read_fd)
    return write_fd


waiting = -1 if "foreground" in options else go_to_background()
old = int(options.pop("successor-of", "0"))
signals = {signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2}
signals |= {signal.SIGTERM, signal.SIGINT, signal.SIGQUIT}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
write_pidfile()
if waiting >= 0:
    os.close(waiting)
if old:
    os.kill(old, signal.SIGQUIT)
say("up")
while True:
    number = signal.sigwait(signals)
    say(number.name[3:])
    if number == signal.SIGUSR2 and os.fork() == 0:
        words = [f"{key}={value}" if value else key for key, value in options.items()]
        words += [] if "foreground" in options else ["foreground"]
        program = [os.path.abspath(__file__), pidfile, *words, f"successor-of={os.getppid()}"]
        os.execv(program[0], program)
    if number == signal.SIGTERM and "ignore" in options:
        continue
    if number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        if owns_pidfile() and "keep" not in options:
            os.unlink(pidfile)
        os._exit(0)
