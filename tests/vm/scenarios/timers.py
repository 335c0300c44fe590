"""Set the system clock forward and back under a calendar timer."""

import time

import inside

from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from lowsuper.core.spec.values import Command, ConfigOrigin
from lowsuper.linux.loop import EventLoop
from lowsuper.timers.scheduler import DaemonScheduler


class Owner:
    def __init__(self):
        self.due, self.lines = [], []

    def post_master(self, event):
        self.due += event.names

    def log_line(self, line):
        self.lines.append(line)


def set_clock(text):
    time.clock_settime(time.CLOCK_REALTIME, time.mktime(time.strptime(text, "%Y-%m-%d %H:%M:%S")))


set_clock("1970-01-02 00:00:00")
loop, owner = EventLoop(), Owner()
table = DaemonScheduler(loop, owner)
daemon = DaemonSpec("a", Command("x", ("x",)), ConfigOrigin("f", 1, "", ""), at=("30 4 * * *",))
table.configure(MasterSpec("m", daemons=(daemon,)))


def turn():
    loop.run_once(lambda: None)  # which sleeps until something happens
    return owner.due[:], time.strftime("%Y-%m-%d %H:%M", time.gmtime(table.next_run("a") // 10**9))


steps = []
for text in ("03:00:00", "04:29:59", "04:00:00", "06:00:00"):
    set_clock(f"2026-12-23 {text}")
    steps.append(turn())
    while text.endswith("59") and not owner.due:
        steps[-1] = turn()
inside.report(steps=steps, lines=owner.lines)
