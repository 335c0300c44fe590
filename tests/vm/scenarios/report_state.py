"""Report daemon, disk and pidfile state, then shut down as the test requests."""

import ctypes
import os
import subprocess
from pathlib import Path

import inside

import lowsuper

inside.open_port()
KEXEC_FILE_LOAD = 320
NEXT_LINE = Path("/proc/cmdline").read_bytes().strip() + b" rdinit=/init\0"


def find_daemons():
    try:
        with lowsuper.connect() as master:
            return {daemon.name: daemon.pid for daemon in master.status().values() if daemon.pid}
    except (lowsuper.ClientError, OSError):
        return {}


def load_next_kernel():
    """Load /next/kernel and /next/initrd, as kexec(8) would."""
    fds = [os.open(f"/next/{name}", os.O_RDONLY) for name in ("kernel", "initrd")]
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.syscall(KEXEC_FILE_LOAD, *fds, len(NEXT_LINE), NEXT_LINE, 0):
        raise OSError(ctypes.get_errno(), "kexec_file_load")


names = {"dumb", "smart"}
inside.wait_until(lambda: names <= find_daemons().keys(), "the daemons")
daemons = find_daemons()
try:
    Path("/etc/written").write_text("")
    error = None
except OSError as failure:
    error = failure.errno
pidfiles = filter(Path.exists, (Path("/run/smart.pid"), Path("/var/smart.pid")))
pidfile = int(next(pidfiles).read_text())
sleeps = subprocess.run(("busybox", "pidof", "sleep"), check=False, capture_output=True).stdout
os.sync()
inside.report(
    alive=all(inside.is_alive(daemons[name]) for name in names),
    pidfile=pidfile == daemons["smart"],
    sleeps=len(sleeps.split()),
    error=error,
    hostname=os.uname().nodename,
)
inside.report(
    mounts=[line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()],
    swaps=Path("/proc/swaps").read_text(),
    checks=Path("/run/checks").read_text() if Path("/run/checks").exists() else "",
)
order = inside.receive()
if order["end"] == "kexec":
    load_next_kernel()
subprocess.run(("lowsuper", order["end"]), check=True)
