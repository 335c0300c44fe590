"""What the appliance keeps on its disk, time and logs, and the time that it is told."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

from machine import on_demand

from tests.support.hosts.networks import Host

pytestmark = on_demand

ROOT = Path(__file__).parents[2]
PROGRAM = ROOT / "vagrant/appliance/appliance.py"
EXAMPLE = ROOT / "lowsuper/examples/appliance.ini"
POOL, LINK = "pool 2.debian.pool.ntp.org", "link = eth0,dhcp\n"
SERVER = ("user", "id=ntp", "net=10.0.3.0/24")
"""A network whose 10.0.3.2 is the loopback of the namespace that QEMU is in."""

NO_BATTERY = ("-rtc", "base=2000-01-01")
# The guest's clock counts instructions, so it is erratic during a boot on a busy host. chronyd can
# then distrust the server for minutes; a restart discards its samples.
WAIT = """
logger hello
for second in $(seq 120); do
  grep -q 'clock was stepped' /data/log && exec date +%s
  [ "$second" != 30 ] || lowsuper restart clock >&2
  sleep 1
done
cat /data/log >&2
exit 1
"""


def run(directory, network, command, *options):
    """Run a command in the appliance, from boot to shutdown."""
    words = [sys.executable, PROGRAM, "run", "--output", directory]
    words += [f"--qemu={word}" for word in (*NO_BATTERY, *options)]
    done = subprocess.run(
        [*network.prefix, *words, command],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    console = (directory / "console").read_text(errors="replace")
    assert done.returncode == 0, done.stderr + console
    return done.stdout


def test_time_and_logs_outlast_a_reboot(images, tmp_path):
    text = EXAMPLE.read_text()
    assert POOL in text
    text = text.replace(POOL, "server 10.0.3.2")
    config = tmp_path / "appliance.ini"
    config.write_text(text.replace(LINK, f"{LINK}link = eth1,address=10.0.3.15/24\n"))
    command = [sys.executable, PROGRAM, "build", "--output", tmp_path, config]
    subprocess.run(command, check=True, capture_output=True)
    (chronyd,) = Path(sys.prefix).glob("appliance-packages/chrony/usr/sbin/chronyd")
    network = Host()
    # chronyd serves the host's time without adjusting its clock (-x).
    words = ("local stratum 5", "allow", "cmdport 0", f"pidfile {tmp_path}/pid", "bindcmdaddress /")
    server = subprocess.Popen(
        [*network.prefix, chronyd, "-x", "-d", "-u", "root", *words], stderr=subprocess.PIPE
    )
    try:
        netdev = ("-netdev", ",".join(SERVER), "-device", "virtio-net-pci,netdev=ntp,romfile=")
        synchronized = int(run(tmp_path, network, WAIT, *netdev))
        assert abs(synchronized - time.time()) < 600  # an emulated machine's clock is slow
        now, log = run(tmp_path, network, "date +%s; cat /data/log").split("\n", 1)
        assert int(now) >= synchronized
        assert "clock was stepped" in log
        assert "root: hello" in log
        assert "shutdown (lowsuper-init: poweroff)" in log
        assert log.count("ssh: started") == 2
    finally:
        server.kill()
        server.communicate()
        network.close()
