"""Exercise a lowsuper-init system from boot to shutdown."""

import os
import signal
import subprocess
import time
from pathlib import Path

import inside

from lowsuper.init import clock

inside.open_port()


def run(*words):
    return subprocess.run(words, check=True, capture_output=True, text=True).stdout


def run_cli(*words):
    """Run a lowsuper command, retrying while a new master starts."""

    def succeeds():
        nonlocal done
        done = subprocess.run(("lowsuper", *words), check=False, capture_output=True, text=True)
        return done.returncode == 0

    done = None
    inside.wait_until(succeeds, f"lowsuper {words}")
    return done.stdout


def master():
    """Return the master's PID from its lock file, or 0 while the file is being written."""
    words = Path("/run/lowsuper/init.lock").read_text().split()
    return int(words[0]) if words else 0


inside.report(
    comm=Path("/proc/1/comm").read_text().strip(),
    hostname=os.uname().nodename,
    controllers=Path("/sys/fs/cgroup/cgroup.subtree_control").read_text().split(),
    address=run("/bin/busybox", "ip", "-4", "address", "show", "eth0"),
    memory=Path(f"/proc/{master()}/smaps_rollup").read_text().split("Pss:")[1].split()[0],
    environment=Path(f"/proc/{os.getpid()}/environ").read_text(),
)

# Wall clock jumps of decades must not affect timers.
uptime = time.monotonic()
time.clock_settime(time.CLOCK_REALTIME, time.time() + 30 * 365 * 86400)
run_cli("restart", "web")
time.clock_settime(time.CLOCK_REALTIME, time.monotonic() + 60)  # cannot be less than the uptime
run_cli("restart", "web")
inside.report(restarts=time.monotonic() - uptime)

# Without an RTC, the clock is restored from a file's timestamp.
witness = "/run/seed"
Path(witness).touch()
os.utime(witness, (1_900_000_000, 1_900_000_000))
said = clock.set_clock(reads_rtc=False, timestamp_file=witness)
inside.report(
    said=said, now=time.time(), rtc=clock.read_rtc("/dev/rtc0"), by_kernel=clock.find_rtc()
)

# Kill the master. The smart daemon survives, and its exit status is still reported later.
before = master()
smart = int(Path("/run/smart.pid").read_text())
client = Path("/run/lowsuper/lease.eth0.pid").read_text()
Path("/proc/sys/kernel/hostname").write_text("changed")
os.kill(before, signal.SIGKILL)
inside.wait_until(
    lambda: Path("/run/lowsuper/init.lock").exists() and master() not in (0, before), "a master"
)
run_cli("wait", "smart", "web", "--running")
same = int(Path("/run/smart.pid").read_text()) == smart and inside.is_alive(smart)
Path("/run/end").write_text("7")
os.kill(smart, signal.SIGTERM)
inside.wait_until(lambda: "exited with 7" in run_cli("why", "smart"), "its exit status")
same = same and Path("/run/lowsuper/lease.eth0.pid").read_text() == client
inside.report(survived=same, hostname2=os.uname().nodename, why=run_cli("why", "smart"))
inside.receive()
