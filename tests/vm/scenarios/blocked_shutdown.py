"""Power off despite a process in state D and a blocked console."""

import os
import struct
import subprocess
from pathlib import Path

import inside

INIT_REQUEST = 26
HEADER = struct.Struct("=IIQQIIII")


def deadlock_process():
    """Leave a process deadlocked in uninterruptible sleep (state D).

    Once a FUSE server has read a request, the caller cannot be interrupted. The connection is
    aborted only when the server's last descriptor closes, and the caller itself holds that
    descriptor.
    """
    fd = os.open("/dev/fuse", os.O_RDWR)
    os.makedirs("/mnt/stuck")
    options = f"fd={fd},rootmode=40000,user_id=0,group_id=0"
    words = ("busybox", "mount", "-t", "fuse", "-o", options, "stuck", "/mnt/stuck")
    subprocess.run(words, check=True, pass_fds=[fd])
    _, operation, request, *_ = HEADER.unpack_from(os.read(fd, 1 << 17))
    assert operation == INIT_REQUEST
    answer = struct.pack("=IIIIHHII", 7, 31, 0, 0, 0, 0, 1 << 16, 1).ljust(64, b"\0")
    os.write(fd, struct.pack("=IiQ", 16 + len(answer), 0, request) + answer)
    pid = os.fork()
    if not pid:
        os.stat("/mnt/stuck/file")
        os._exit(0)
    os.read(fd, 1 << 17)
    os.close(fd)
    os.kill(pid, 9)
    state = Path(f"/proc/{pid}/stat")
    inside.wait_until(lambda: state.read_text().rpartition(")")[2].split()[0] == "D", "state D")


inside.open_port()
deadlock_process()
# Fill the console, which the test does not read.
console = os.open("/dev/ttyS0", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
line = b"nobody reads this\n" * 50
written = 0
while written < 1 << 20:
    try:
        written += os.write(console, line)
    except BlockingIOError:
        if not inside.select.select([], [console], [], 3.0)[1]:
            break
inside.report(written=written)
os.execvp("lowsuper", ["lowsuper", "poweroff"])
