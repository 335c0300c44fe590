"""A contender's daemon in tests/support/legion/etcd.py: hold_lease.py JOURNAL NODE TOKEN FD."""

import fcntl
import json
import os
import select
import sys
import time

SECOND = 1_000_000_000


def now_boot() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def hold(journal: str, node: str, token: str, lifeline: str) -> None:
    """Run the daemon: hold the lock until a stop command or the deadline."""

    def note(what: str) -> None:
        fd = os.open(journal, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        entry = {"what": what, "node": node, "token": token, "at": now_boot(), "pid": os.getpid()}
        os.write(fd, (json.dumps(entry) + "\n").encode())
        os.close(fd)

    lock = os.open(f"{journal}.lock", os.O_RDWR | os.O_CREAT, 0o600)
    poll = select.poll()
    poll.register(0, select.POLLIN)
    poll.register(int(lifeline), select.POLLIN)
    until, is_up, orders = now_boot() + SECOND // 4, False, b""
    while (now := now_boot()) < until:
        ready = {fd for fd, _ in poll.poll((until - now) // 10**6 + 1)}
        if int(lifeline) in ready:
            break
        if 0 not in ready:
            continue
        data = os.read(0, 4096)
        if not data:
            poll.unregister(0)  # the contender died; keep running until the deadline
        *lines, orders = (orders + data).split(b"\n")
        if b"stop" in lines:
            break
        until = max([until, *(int(line.split()[1]) for line in lines)]) if lines else until
        if lines and not is_up and now_boot() < until:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                note("clash")
                os._exit(9)
            note("up")
            is_up = True
    if is_up:
        note("down")
    os._exit(0)


hold(*sys.argv[1:])
