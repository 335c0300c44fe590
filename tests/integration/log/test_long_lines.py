"""Lines longer than PIPE_BUF that several processes of an unprivileged daemon write at once."""

from __future__ import annotations

import subprocess
from collections import Counter

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import need, needs_root

pytestmark = needs_root

WORKERS = """
import os, sys
size, count = map(int, sys.argv[1:])
for letter in b"abcd":
    if not os.fork():
        for _ in range(count):
            os.write(1, bytes([letter]) * size + b"\\n")
        os._exit(0)
for _ in range(4):
    os.wait()
"""


@pytest.mark.parametrize("stamps", [False, True])
@pytest.mark.parametrize(("size", "count"), [(6000, 500), (100_000, 20)])
def test_burst_of_long_lines_is_not_mixed(open_masters, size, count, stamps):
    need(not subprocess.run(["chrt", "-f", "1", "true"], check=False).returncode, "SCHED_FIFO")
    script, log = open_masters.directory / "workers.py", open_masters.directory / "log"
    script.write_text(WORKERS)
    command = f"/usr/bin/python3 {script} {size} {count}"
    master = open_masters.start(
        f"[daemon:job]\ntype = oneshot\ncommand = {command}\nuid = nobody\nlog = {log}\n"
        f"log_timestamps = {stamps}\n"
    )
    with Client(socket_of(open_masters)) as client:
        client.done("wait", "job", **{"for": "stopped"})
    assert master.stop() == 0
    texts = (line.partition(b" ")[2] if stamps else line for line in log.read_bytes().splitlines())
    lines = Counter((len(text), *set(text)) for text in texts)
    assert lines == {(size, letter): count for letter in b"abcd"}
