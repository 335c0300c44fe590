"""Published ports

A server runs in a private network, on the host's network, and in the network of a rootful podman
container. The host and a remote client are namespaces joined by a veth pair. A transfer has 50 MB
and a checksum; it fails if it stalls for 10 seconds. For the download rate, tbf limits the link to
1 Gbit/s. wrk requests 600 bytes from nginx over 16 connections; its values are medians of five
alternating runs of two seconds. ``BENCH_PASTA=DIRECTORY`` names the place of Debian 13's pasta,
which adds a column for lowsuper with it. For the rates, ratios above 1 favor lowsuper. The
forwarder sends each request through TCP a second time, whereas podman only rewrites addresses.
"""

from __future__ import annotations

import itertools
import os
import re
import resource
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from lowsuper.client import Client
from lowsuper.linux import mount
from lowsuper.process.namespaces import visit_netns
from tests.bench.workload import Samples, Table
from tests.support.control import wait_listening
from tests.support.hosts.jails import make_root
from tests.support.hosts.networks import Host
from tests.support.live.conversations import greet, half_close, reject_upload, transfer
from tests.support.masters import children_of
from tests.support.polling import retry

TIME_LIMIT = 900
STALL = 10  # seconds
HOST, REMOTE = "10.9.0.1", "10.9.0.2"
NGINX = """daemon off; master_process off; pid {port}.pid; events {{}}
http {{ access_log off; server {{ listen {port}; return 200 {body}; }} }}
"""
Conversation = Callable[[socket.socket, socket.socket], None]


class Origin(NamedTuple):
    """The place of a client."""

    name: str
    netns: str
    address: str  # of the host, as seen from there


class Target(NamedTuple):
    """A network whose `port` leads to `listener`, and whose next port leads to nginx."""

    name: str
    port: int
    listener: socket.socket


def run(command: str) -> str:
    return subprocess.run(command.split(), stdout=subprocess.PIPE, text=True, check=True).stdout


def isolate(stack: ExitStack) -> list[Origin]:
    """Move this process to a simulated host, where podman's files and firewall rules stay."""
    mount.unshare(mount.NEWNS | mount.NEWNET)
    mount.make_private("/")
    os.chdir(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
    for path in ("/run", "/var/lib"):
        run(f"mount -t tmpfs -o mode=755 tmpfs {path}")
    for path in ("/run/user", "/run/lock", "/var/lib/nginx"):
        os.mkdir(path)
    remote = stack.enter_context(closing(Host()))
    run("ip link set lo up")
    run(f"ip link add uplink up type veth peer name uplink netns {remote.pid}")
    run(f"ip address add {HOST}/24 dev uplink")
    remote.busybox("sh", "-ec", f"ip address add {REMOTE}/24 dev uplink; ip link set uplink up")
    # Without this, the rate of new connections would be limited by the client's source ports.
    remote.busybox("sysctl", "-w", "net.ipv4.tcp_tw_reuse=1")
    return [
        Origin("local", f"/proc/{os.getpid()}/ns/net", "127.0.0.1"),
        Origin("remote", remote.path, HOST),
    ]


@contextmanager
def spawn(argv: list[str], **options) -> Iterator[int]:
    with subprocess.Popen(argv, **options) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


@contextmanager
def start_lowsuper(path: str, ports: range) -> Iterator[tuple[int, int]]:
    """Publish ports with the pasta in `path`; yield the PIDs of the master and of a member."""
    config = Path(f"{ports.start}.ini").absolute()
    control = config.with_suffix(".sock")
    config.write_text(
        f"[lowsuper]\nedition = 2\ncontrol-socket = {control}\nlogto = {config}.log\n"
        "[daemon:member]\ncommand = sleep 9999\nnetwork = bench\n"
        + "".join(f"publish = 0.0.0.0:{port}:{port}\n" for port in ports)
    )
    argv = [str(Path(sys.executable).with_name("lowsuper")), str(config)]
    with spawn(argv, env={"PATH": path}) as pid, Client(wait_listening(control)) as client:
        client.wait("member")
        yield pid, client.status()["member"].pid


def start_podman(stack: ExitStack, port: int) -> int:
    """Publish two ports of a container, and return its PID."""
    Path("podman.conf").write_text('[engine]\nlock_type = "file"\n')
    podman = (
        f"env CONTAINERS_CONF={Path.cwd()}/podman.conf podman --storage-driver vfs"
        " --runtime runc --cgroup-manager cgroupfs --events-backend none"
    )
    root = make_root(Path("root").absolute())
    ports = f"{port}-{port + 1}"
    run(
        f"{podman} run --detach --name bench --cgroups no-conmon --publish {ports}:{ports}"
        f" --ulimit nofile=1024 --ulimit nproc=1024 --rootfs {root} busybox sleep 9999"
    )
    stack.callback(run, f"{podman} rm --force --time 0 bench")
    return int(run(f"{podman} inspect --format {{{{.State.Pid}}}} bench"))


def serve(stack: ExitStack, name: str, pid: int, port: int) -> Target:
    """Start the servers in the network of a process."""
    config = Path(f"{port}.conf").absolute()
    config.write_text(NGINX.format(port=port + 1, body="x" * 600))
    with visit_netns(f"/proc/{pid}/ns/net"):
        listener = stack.enter_context(socket.create_server(("", port)))
        stack.enter_context(spawn(["nginx", "-e", "stderr", "-p", ".", "-c", str(config)]))
        retry(lambda: socket.create_connection(("127.0.0.1", port + 1)), OSError).close()
    listener.settimeout(STALL)
    return Target(name, port, listener)


@contextmanager
def connect(origin: Origin, target: Target) -> Iterator[tuple[socket.socket, socket.socket]]:
    with visit_netns(origin.netns):
        client = socket.create_connection((origin.address, target.port), STALL)
    with client, target.listener.accept()[0] as server:
        server.settimeout(STALL)
        yield client, server


def count_failures(
    origins: list[Origin], target: Target, converse: Conversation, count: int, batch: int = 1
) -> int:
    """Hold `count` conversations, with `batch` connections open at a time."""
    failures = 0
    places = itertools.cycle(origins)
    for _ in range(count // batch):
        with ExitStack() as stack:
            pairs = [stack.enter_context(connect(next(places), target)) for _ in range(batch)]
            for pair in pairs:
                try:
                    converse(*pair)
                except OSError, AssertionError:
                    failures += 1
    return failures


def measure_failures(origins: list[Origin], targets: list[Target], quick: bool) -> Table:
    megabytes, transfers, rounds, idle = (5, 2, 2, 20) if quick else (50, 100, 20, 2000)
    trials = {
        "uploads": (lambda client, server: transfer(client, server, megabytes), transfers),
        "downloads": (lambda client, server: transfer(server, client, megabytes), transfers),
        "replies after a half-close": (half_close, rounds),
        "early replies to an upload": (reject_upload, rounds),
        "greetings from the server": (greet, rounds),
        "idle connections": (greet, idle, idle),
    }
    rows = {
        f"Of {trial[1]} {name}": {x.name: count_failures(origins, x, *trial) for x in targets}
        for name, trial in trials.items()
    }
    return Table("Failures, local and remote", rows)


def measure_download(origin: Origin, target: Target, megabytes: int) -> float:
    run("tc qdisc add dev uplink root tbf rate 1gbit burst 256k latency 20ms")
    with connect(origin, target) as (client, server):
        began = time.perf_counter()
        transfer(server, client, megabytes)
        elapsed = time.perf_counter() - began
    run("tc qdisc del dev uplink root")
    return megabytes / elapsed


def measure_requests(origin: Origin, target: Target, header: str, seconds: int) -> float:
    url = f"http://{origin.address}:{target.port + 1}/"
    argv = ["wrk", "-t1", "-c16", f"-d{seconds}", "-H", f"Connection: {header}", url]
    with visit_netns(origin.netns):
        output = subprocess.check_output(argv, text=True)
    if "Socket errors" in output or "Non-2xx" in output:
        raise RuntimeError(f"{target.name}: {output}")
    return float(re.search(r"Requests/sec: *(\S+)", output)[1])


def measure_split_reply(origin: Origin, target: Target) -> float:
    """Return the milliseconds of a request whose reply has two parts, as with gunicorn."""
    times = []
    with connect(origin, target) as (client, server):
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for _ in range(60):
            began = time.perf_counter()
            for sender, receiver in ((client, server), (server, client), (server, client)):
                sender.send(b"x")
                receiver.recv(1)
            times.append((time.perf_counter() - began) * 1000)
    return median(times)


def measure_speed(origins: list[Origin], targets: list[Target], quick: bool) -> Iterator[Table]:
    rounds, megabytes, seconds = (1, 10, 1) if quick else (5, 150, 2)
    local, remote = origins
    kinds = (("kept alive", "keep-alive"), ("new", "close"))
    samples = Samples()
    for _ in range(rounds):
        for target in targets:
            samples.add("Download, MB/s", target.name, measure_download(remote, target, megabytes))
            samples.add("Reply in two parts, ms", target.name, measure_split_reply(local, target))
        for origin, (kind, header), target in itertools.product(origins, kinds, targets):
            rate = measure_requests(origin, target, header, seconds)
            samples.add(f"Requests/s, {origin.name}, {kind}", target.name, rate)
        yield Table("Speed", samples.medians(), "lowsuper")


def measure_memory(paths: dict[str, str]) -> Table:
    samples = Samples()
    for (name, path), count in itertools.product(paths.items(), (1, 256)):
        with start_lowsuper(path, range(9000, 9000 + count)) as (master, _):
            samples.add(f"Published ports: {count}", name, sum_memory(master))
    return Table("PSS of all processes, MB", samples.medians())


def sum_memory(pid: int) -> float:
    kilobytes = re.search(r"Pss: *(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text())[1]
    return int(kilobytes) / 1024 + sum(map(sum_memory, children_of(pid)))


def measure(quick: bool) -> Iterator[Table]:
    if missing := [name for name in ("pasta", "nginx", "wrk", "tc") if not shutil.which(name)]:
        sys.stderr.write(f"ports: skipped; it needs {', '.join(missing)}\n")
        return
    paths = {"lowsuper": os.environ["PATH"]}
    if directory := os.environ.get("BENCH_PASTA"):
        paths["lowsuper with Debian 13's pasta"] = (
            f"{os.path.abspath(directory)}:{os.environ['PATH']}"
        )
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    with ExitStack() as stack:
        origins = isolate(stack)
        yield measure_memory(paths)
        targets = []
        for port, (name, path) in zip((8000, 8010), paths.items(), strict=False):
            _, member = stack.enter_context(start_lowsuper(path, range(port, port + 2)))
            targets.append(serve(stack, name, member, port))
        targets.append(serve(stack, "host", os.getpid(), 8020))
        yield measure_failures(origins, targets, quick)
        if shutil.which("podman"):
            targets.append(serve(stack, "podman", start_podman(stack, 8030), 8030))
        yield from measure_speed(origins, targets, quick)
