"""Guest side of figure_init.py. Runs as the first daemon and excludes itself."""

import json
import os
import subprocess
import time
from pathlib import Path

import inside

ORPHANS = 2000


def stamp(words):
    """Return the timestamp in seconds of the first kernel message containing the text."""
    done = subprocess.run(("busybox", "dmesg"), check=True, capture_output=True, text=True)
    line = next(line for line in done.stdout.splitlines() if words in line)
    return float(line.partition("[")[2].partition("]")[0])


def field(pid, name):
    """Sum the smaps_rollup fields that start with `name`, in kB."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(name))


def has_zombies():
    for name in filter(str.isdecimal, os.listdir("/proc")):
        try:
            if ") Z " in Path(f"/proc/{name}/stat").read_text():
                return True
        except OSError:
            continue  # it was reaped
    return False


def cpu_s(pids):
    """Return the processor time of processes: see clock_getcpuclockid(3)."""
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)


inside.open_port()
Path("/dev/kmsg").write_text("a mark\n")
ahead_s = time.monotonic() - stamp("a mark")  # offset from the kernel log's clock
started_s = int(Path("/first.time").read_text()) / 1e6 - ahead_s
time.sleep(3)  # let startup activity settle
pids = [int(name) for name in os.listdir("/proc") if name.isdecimal()]
own = [pid for pid in pids if pid != os.getpid() and os.path.exists(f"/proc/{pid}/exe")]
found = {
    "first_daemon_ms": 1000 * (started_s - stamp(" as init process")),
    "pid1_private_kb": field(1, "Private_"),
    "all_kb": sum(field(pid, "Pss:") for pid in own),
    "anonymous_kb": sum(field(pid, "Pss_Anon:") for pid in own),
    "processes": [Path(f"/proc/{pid}/comm").read_text().strip() for pid in own],
}
# Measure all supervisor processes, since PID 1 may not be the one that reaps orphans.
before = cpu_s(own)
subprocess.run(("/orphans", str(ORPHANS)), check=True)
inside.wait_until(lambda: not has_zombies(), "the last orphan")
found["orphan_us"] = (cpu_s(own) - before) * 1e6 / ORPHANS
inside.report(**found, asked_s=time.monotonic() - ahead_s)
subprocess.run(json.loads(Path("/scenario.json").read_text()), check=True)
time.sleep(1000)
