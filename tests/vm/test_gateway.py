"""A gateway with all appliance recipes in one file keeps its time and its data.

The recipes are used as printed, except that the test's hosts file names the time server and that a
serial port of QEMU stands in for the modem.
"""

from __future__ import annotations

import re
import shlex
import socket
import subprocess
import textwrap
import time
from contextlib import closing, contextmanager
from pathlib import Path

from built_appliances import FALLBACK, build, call
from guide_appliance import (
    BUILDING,
    GUIDE,
    LEASED,
    RECIPES,
    find_block,
    list_blocks,
    power_on,
    start_machine,
    without_usb,
)
from machine import on_demand
from target import HOST, Target

from lowsuper.linux import mount
from tests.support.hosts.networks import Host

pytestmark = on_demand

TIMEOUT = 600  # seconds for a step in the guest
PASSWORD = "horse"
TIME_SERVER = "10.0.2.2 2.debian.pool.ntp.org\n"  # QEMU's address for the host's loopback
ONLINE = ("-set", "netdev.net.restrict=off")  # the guest can reach the test's network namespace
DAY = 86400

APPLICATION = """
[daemon:gateway]
command = python3 -m gateway
pre_start = test -s /data/key || (openssl rand -out /data/key 32 && sync)
ready = file:/run/gateway
requires = mount:/data reset
"""
PROGRAM = """
import os, signal, socket, ssl, time, zoneinfo

assert ssl.create_default_context().get_ca_certs()
assert time.localtime(0).tm_hour == 1 and zoneinfo.ZoneInfo("Asia/Tokyo")
assert socket.gethostbyname(socket.gethostname()).startswith("127.")
assert (socket.getservbyname("ntp"), socket.getprotobyname("udp")) == (123, 17)
with open("/data/boots", "a") as file:
    print("boot", file=file, flush=True)
    os.fsync(file.fileno())
open("/run/gateway", "w").close()
signal.pause()
"""
JAILED = "attach-daemon = /bin/busybox httpd -f -p 8080 -h /www\n"
HEALTHY = f"""
lowsuper wait gateway sensor app modem console update --timeout {TIMEOUT}
lowsuper wait app --stable 1 --timeout {TIMEOUT}
until lowsuper logs app | grep 'app is running'; do sleep 1; done
until wget -qO- http://127.0.0.1:8080/ | grep jailed; do sleep 1; done
"""


def write(path, text, mode=0o644):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def join_recipes():
    """Return a configuration with every section that the guide shows or refers to."""
    (jail,) = re.findall(r"(?m)^    \[daemon:jail]\n(?:    .*\n)+", GUIDE)
    fallback = Path(FALLBACK.partition("=")[2]).read_text()
    (getty,) = re.findall(r"\[daemon:console]\n(?:.+\n)+", fallback)
    # The recipes with OpenSSH replace Dropbear.
    blocks = [each for each in list_blocks("ini") if "sshd" not in each]
    config = "\n".join((*blocks, textwrap.dedent(jail), getty, APPLICATION))
    config = without_usb(config)
    return re.sub(r"\[daemon:(sensor|app|upload)]\n", r"\g<0>requires = reset\n", config)


def build_gateway(directory, chronyc):
    """Build with every --add of the guide, in the directory that has the files which it names."""
    write(directory / "sensor.c", find_block("int main"))
    call("gcc", "-DVERSION=1", "-o", directory / "sensor", directory / "sensor.c")
    write(directory / "hosts", find_block("localhost") + TIME_SERVER)
    write(directory / "mdev.conf", without_usb(find_block("ttyUSB")))
    write(directory / "defaults.env", "STATION=north\n")
    (namespace,) = re.findall(r"``(namespace = .*?)``", GUIDE)
    write(directory / "jail.ini", f"[lowsuper]\n{namespace}\n{JAILED}")
    write(directory / "web/www/index.html", "jailed\n")
    for name in ("bin", "dev", "proc"):
        (directory / "web" / name).mkdir()
    call("cp", "/bin/busybox", directory / "web/bin")
    write(directory / "app", "#!/bin/sh\necho app is running\nexec sleep 9999\n", 0o755)
    write(directory / "deps/gateway/__main__.py", PROGRAM)
    recipes = BUILDING.partition("\nSpecial cases\n")[0] + RECIPES
    recipes = re.sub(r"``--add [^`]*avahi``", "", recipes)
    additions = [*dict.fromkeys(re.findall(r"--add ([^\s`]+)", recipes))]
    additions += (
        "app:/usr/bin/app",
        # Only one chronyd may run at a time, so keep-clock requires set-clock.
        # If set-clock created /run/chrony, a chronyd of another user would refuse chronyc.
        f"{chronyc}:/usr/bin/chronyc",
    )
    options = [f"--add={directory / each}" for each in additions]
    options.append(f"--password-hash={call('openssl', 'passwd', '-6', PASSWORD).strip()}")
    build(directory, join_recipes(), "--roots", FALLBACK, *options)
    with (directory / "data").open("wb") as disk:
        disk.truncate(32 << 20)


@contextmanager
def private_network():
    """Move this thread, and so the programs that it starts, to a network with only a loopback."""
    with (
        closing(Host()) as host,
        Path("/proc/thread-self/ns/net").open("rb") as outside,
        Path(host.path).open("rb") as inside,
    ):
        mount.setns(inside.fileno(), mount.NEWNET)
        try:
            yield
        finally:
            mount.setns(outside.fileno(), mount.NEWNET)


@contextmanager
def serve_time(chronyd, directory):
    """Serve the host's time, without adjusting its clock (-x)."""
    settings = ("local stratum 5", "allow", "cmdport 0", "bindcmdaddress /")
    command = (chronyd, "-x", "-d", "-u", "root", *settings, f"pidfile {directory}/chronyd.pid")
    with subprocess.Popen(command) as server:
        try:
            yield
        finally:
            server.kill()


def limit(script):
    """Return a script as one command line, which fails with its first error or after a timeout."""
    line = "; ".join(filter(None, map(str.strip, script.splitlines())))
    return f"timeout {TIMEOUT} sh -exc {shlex.quote(line)}"


class Console:
    """The guest's serial console."""

    def __init__(self, connection):
        self._connection = connection
        self._connection.settimeout(TIMEOUT)
        self._unread = ""

    def expect(self, pattern):
        """Read until the output matches; return the match."""
        while not (match := re.search(pattern, self._unread)):
            data = self._connection.recv(4096).decode(errors="replace")
            assert data, "the guest has exited"
            print(data, end="", flush=True)  # noqa: T201  # shown if the test fails
            self._unread += data
        self._unread = self._unread[match.end() :]
        return match

    def answer(self, prompt, text):
        self.expect(prompt)
        self._connection.sendall(f"{text}\n".encode())

    def run(self, script):
        """Run a script at the shell's next prompt."""
        self.answer("# ", f"{limit(script)}; echo status=$?")
        assert self.expect(r"status=(\d+)\s")[1] == "0"


@contextmanager
def power_on_without_network(directory, kernel):
    """Boot with the cable unplugged, and yield root's console. Cut the power at the end."""
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        start_machine(directory, kernel, "-S") as machine,  # paused until "cont"
    ):
        listener.settimeout(TIMEOUT)
        serial = f"socket,host=127.0.0.1,port={listener.getsockname()[1]}"
        for line in (f"chardev-change serial0 {serial}", "set_link net off", "cont"):
            assert not machine.command("human-monitor-command", **{"command-line": line})
        with listener.accept()[0] as connection:
            console = Console(connection)
            console.answer("login: ", "root")
            console.answer("Password: ", PASSWORD)
            yield console


def test_gateway_sets_its_clock_and_keeps_time_and_data_through_power_cuts(images, tmp_path):
    chronyd, _ = Target(HOST).find_program("chronyd")
    build_gateway(tmp_path, chronyd.parents[1] / "bin/chronyc")
    started = int(time.time())

    with private_network():
        with (
            serve_time(chronyd, tmp_path),
            power_on(tmp_path, images.kernel, LEASED, *ONLINE) as run,
        ):
            # Nothing here calls sync(1), which would do the work of the recipes.
            script = f"""{HEALTHY}
            lowsuper wait upload keep-clock save-new-time --timeout {TIMEOUT}
            until chronyc makestep; do sleep 1; done
            echo $(date +%s) $(md5sum </data/key)
            """
            output = run(limit(script)).stdout
            synchronized, key, _ = output.splitlines()[-1].split()
            assert started <= int(synchronized) <= time.time() + TIMEOUT

        with power_on_without_network(tmp_path, images.kernel) as console:
            console.run(f"test $(date +%s) -ge {started}")
            console.run(HEALTHY)
            console.run(f"md5sum /data/key | grep {key} && test $(wc -l </data/boots) = 2")
            console.run("test $(cat /sys/class/net/eth0/carrier) = 0")
            console.run(f"date -s @{started + DAY}; lowsuper start save-time")

        with power_on(tmp_path, images.kernel, LEASED) as run:  # there is no time server
            script = f"""
            test $(date +%s) -ge {started + DAY}
            until [ -e /run/set-clock.pid ]; do sleep 1; done
            test ! -e /run/chrony
            lowsuper wait gateway --timeout {TIMEOUT}
            test $(wc -l </data/boots) = 3
            """
            run(limit(script))
