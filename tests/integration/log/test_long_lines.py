"""Lines longer than PIPE_BUF that several processes of an unprivileged daemon write at once.

A pipe splits such a write only when it is full. Each test controls when the relay can run, because
a stall of the host would otherwise decide the result; see NOTES in lowsuper-log(5).
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from tests.support.masters import children_of, name_of, need, needs_root, status_of, wait_gone
from tests.support.polling import wait_until

pytestmark = [needs_root, pytest.mark.parametrize("stamps", [False, True])]

WORKERS = """
import os, sys
size, count = map(int, sys.argv[2:])
open(sys.argv[1]).read()
for letter in b"abcd":
    if not os.fork():
        for _ in range(count):
            os.write(1, bytes([letter]) * size + b"\\n")
        os._exit(0)
for _ in range(4):
    os.wait()
"""


class Burst:
    """Four workers that write `count` lines each to a log on a tmpfs, once they are released."""

    def __init__(self, masters, size, count, stamps):
        script, self._gate, disk = (masters.directory / x for x in ("workers.py", "gate", "disk"))
        script.write_text(WORKERS)
        os.mkfifo(self._gate)
        self._gate.chmod(0o644)
        disk.mkdir()
        mount = f'mount -t tmpfs -o mode=755 tmpfs {disk} && exec "$@"'
        master = masters.begin(
            f"[daemon:job]\ncommand = /usr/bin/python3 {script} {self._gate} {size} {count}\n"
            f"type = oneshot\nuid = nobody\nlog = {disk}/log\nlog_timestamps = {stamps}\n"
            "[daemon:idle]\ncommand = sleep 1000\n",
            prefix=("unshare", "-m", "sh", "-c", mount, "sh"),
        )
        self.master_pid, self.pid = master.pid, master.wait_started("job")
        [self.relay] = wait_until(
            lambda: [x for x in children_of(master.pid) if name_of(x) == "lowsuper-relay"]
        )
        self._log = Path(f"/proc/{master.pid}/root{disk}/log")
        self._stamps = stamps
        self.expected = {(size, letter): count for letter in b"abcd"}

    def write(self):
        self._gate.write_text("")
        wait_gone(self.pid)

    def count_lines(self):
        wait_gone(self.relay)
        lines = self._log.read_bytes().splitlines()
        texts = (line.partition(b" ")[2] if self._stamps else line for line in lines)
        return Counter((len(text), *set(text)) for text in texts)


@pytest.mark.parametrize(("size", "count"), [(6000, 30), (100_000, 2)])
def test_burst_that_fits_in_the_pipe_outlasts_a_stalled_relay(open_masters, size, count, stamps):
    burst = Burst(open_masters, size, count, stamps)
    for pid in (burst.master_pid, burst.relay):  # the master would continue the relay
        os.kill(pid, signal.SIGSTOP)
        wait_until(lambda pid=pid: status_of(pid)["State"].startswith("T"))
    burst.write()
    for pid in (burst.relay, burst.master_pid):
        os.kill(pid, signal.SIGCONT)
    assert burst.count_lines() == burst.expected


@pytest.mark.parametrize(("size", "count"), [(6000, 500), (100_000, 20)])
def test_relay_preempts_the_writers_of_a_larger_burst(open_masters, size, count, stamps):
    need(not subprocess.run(["chrt", "-f", "1", "true"], check=False).returncode, "SCHED_FIFO")
    burst = Burst(open_masters, size, count, stamps)
    wait_until(lambda: os.sched_getscheduler(burst.relay) == os.SCHED_FIFO)
    processor = {min(os.sched_getaffinity(0))}  # a stall of this processor stops the writers too
    for pid in (burst.pid, burst.relay):
        os.sched_setaffinity(pid, processor)
    burst.write()
    assert burst.count_lines() == burst.expected
