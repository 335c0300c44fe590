#!/usr/bin/python3 -IS
"""Stub program that records its process attributes and stop signal in /record/PID.

It exits on the first signal that it handles.
"""

import json
import os
import signal


def get_signal(number, _):
    os.write(record, signal.Signals(number).name.encode() + b"\n")
    os._exit(0)


with open("/proc/self/cmdline", "rb") as file:
    words = os.fsdecode(file.read()).split("\0")
with open("/proc/self/status") as file:
    status = dict(line.split(":", 1) for line in file if ":" in line)
umask = os.umask(0)
os.umask(umask)
found = {
    "argv": words[words.index("-IS") + 1 : -1],
    "cwd": os.getcwd(),
    "umask": umask,
    "ids": status["Uid"].split() + status["Gid"].split(),
    "env": dict(os.environ),
}
record = os.open(f"/record/{os.getpid()}", os.O_WRONLY | os.O_CREAT, 0o600)
for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, get_signal)
os.write(record, json.dumps(found).encode() + b"\n")
os.write(1, f"out {os.getpid()}.\n".encode())
os.write(2, f"err {os.getpid()}.\n".encode())
while True:
    signal.pause()
