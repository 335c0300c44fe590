"""Report daemon, disk and pidfile state, then shut down as the test requests."""

import os
import subprocess
from pathlib import Path
lazy import ctypes

import inside

import lowsuper

inside.open_port()
KEXEC_LOAD, PAGE, LOAD_ADDRESS = 246, 4096, 1 << 20
MESSAGE = b"the next kernel\n"
NEXT_KERNEL = (  # booting Linux again would take longer than the rest of the test
    b"\x48\x8d\x35\x16\0\0\0"  # lea message(%rip), %rsi
    b"\xb9\x10\0\0\0"  # mov $16, %ecx
    b"\x66\xba\xf8\x03"  # mov $0x3f8, %dx: the serial port
    b"\xf3\x6e"  # rep outsb
    b"\x66\xba\x04\x06"  # mov $0x604, %dx: QEMU's ACPI control register
    b"\x66\xb8\x00\x20"  # mov $0x2000, %ax: power off
    b"\x66\xef"  # out %ax, %dx
    b"\xf4"  # hlt
) + MESSAGE


def find_daemons():
    try:
        with lowsuper.connect() as master:
            return {daemon.name: daemon.pid for daemon in master.status().values() if daemon.pid}
    except lowsuper.ClientError, OSError:
        return {}


def load_next_kernel():
    """Load NEXT_KERNEL, as kexec(8) would."""
    code = ctypes.create_string_buffer(NEXT_KERNEL)
    segment = (ctypes.c_size_t * 4)(ctypes.addressof(code), len(code), LOAD_ADDRESS, PAGE)
    if ctypes.CDLL(None, use_errno=True).syscall(KEXEC_LOAD, LOAD_ADDRESS, 1, segment, 0):
        raise OSError(ctypes.get_errno(), "kexec_load")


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
