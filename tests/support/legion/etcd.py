"""Real etcd clusters on loopback, a faulty proxy and nodes that compete for leadership.

A contender runs the real election engine and a minimal master, which starts a daemon when it
becomes lord and stops it before the lease expires. The daemon holds a lock while it runs. It
enforces its own deadline even if the contender dies, as the guard does for real daemons. A `clash`
entry in the journal means that two daemons ran concurrently.

`python etcd.py ORDERS` runs a contender.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import select
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path
lazy from datetime import UTC, datetime, timedelta
lazy from ipaddress import ip_address

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives import hashes
lazy from cryptography.hazmat.primitives.asymmetric import ec
lazy from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
lazy from cryptography.x509.oid import NameOID

from lowsuper.linux.native import pidfd_open
lazy from lowsuper.core.spec.legion import EtcdSpec, LegionSpec
lazy from lowsuper.core.spec.values import ConfigOrigin, Secret
lazy from lowsuper.legion import messages
lazy from lowsuper.legion.etcd.driver import EtcdDriver
lazy from lowsuper.legion.promises import PromiseFile

if __name__ != "__main__":  # the subprocesses cannot import the tests, and do not poll
    from tests.support.pidfds import pidfd_send_signal
    from tests.support.polling import attempts
    from tests.support.ports import free_port

DAEMON = Path(__file__).parents[2] / "daemons/hold_lease.py"
DEADLINE = 20.0
STATUS_TIMEOUT = 2.0  # seconds to wait for a server's status before trying the next
SECOND = 1_000_000_000
MS = SECOND // 1000


# The cluster.


class EtcdMember:
    """One server of a cluster."""

    def __init__(
        self,
        name: str,
        url: str,
        arguments: list[str],
        log: Path,
        context: ssl.SSLContext | None = None,
        prefix: tuple[str, ...] = (),
    ):
        self.name, self.url, self.arguments, self.log = name, url, arguments, log
        self.prefix = prefix  # command prefix that enters a namespace
        self.port = int(url.rpartition(":")[2])
        self._context = context
        self.process: subprocess.Popen | None = None
        self.pidfd = -1

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.prefix, "etcd", *self.arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.pidfd = pidfd_open(self.process.pid)

    def signal(self, number: int) -> None:
        pidfd_send_signal(self.pidfd, number)

    def kill(self) -> None:
        """Kill and reap the server."""
        if self.process is None:
            return
        if self.process.poll() is None:
            self.signal(signal.SIGKILL)
        self.process.wait()
        self.process = None
        os.close(self.pidfd)

    def ask(self, path: str, timeout: float = DEADLINE, **body: object) -> dict:
        """Send a request without using lowsuper's client; raise OSError on failure."""
        data = json.dumps(body).encode()
        url = f"{self.url}/v3/{path}"
        with urllib.request.urlopen(url, data, timeout=timeout, context=self._context) as answer:
            return json.load(answer)

    def is_leader(self) -> bool:
        status = self.ask("maintenance/status", STATUS_TIMEOUT)
        return status.get("leader") == status["header"]["member_id"]


def list_arguments(name: str, client: str, peers: dict[str, str], place: Path) -> list[str]:
    """Return the command-line arguments of an etcd server.

    Args:
        name: Member name.
        client: URL for client requests.
        peers: Peer URLs by member name.
        place: Data directory.
    """
    peer = peers[name]
    return [
        *("--name", name, "--data-dir", str(place), "--unsafe-no-fsync"),
        *("--listen-client-urls", client, "--advertise-client-urls", client),
        *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
        *("--initial-cluster", ",".join(f"{n}={url}" for n, url in peers.items())),
        *("--heartbeat-interval", "50", "--election-timeout", "500"),
        *("--logger", "zap", "--log-level", "warn"),
    ]


class Cluster:
    """An etcd cluster of `size` members. The caller must call `close`."""

    def __init__(self, directory: Path, size: int = 3, *, tls: Certificates | None = None):
        assert shutil.which("etcd"), "etcd is not installed"
        self.directory, self.size, self.tls = directory, size, tls
        for attempt in range(5):
            self.members = self._make(attempt)
            for member in self.members:
                member.start()
            if self.wait_ready():
                return
            self.close()
        raise AssertionError(self.members[0].log.read_text())

    def _make(self, attempt: int) -> list[EtcdMember]:
        ports = [free_port() for _ in range(2 * self.size)]
        scheme = "https" if self.tls else "http"
        peers = {f"m{n}": f"http://127.0.0.1:{ports[self.size + n]}" for n in range(self.size)}
        members = []
        for number, name in enumerate(peers):
            client = f"{scheme}://127.0.0.1:{ports[number]}"
            arguments = list_arguments(name, client, peers, self.directory / f"{name}-{attempt}")
            if self.tls:
                arguments += [
                    *("--cert-file", self.tls.server[0], "--key-file", self.tls.server[1]),
                    *("--trusted-ca-file", self.tls.ca, "--client-cert-auth"),
                ]
            log = self.directory / f"{name}.log"
            context = self.tls.context if self.tls else None
            members.append(EtcdMember(name, client, arguments, log, context))
        return members

    @property
    def urls(self) -> list[str]:
        return [member.url for member in self.members]

    def wait_ready(self) -> bool:
        """Wait for all members; return False on timeout or if one exits (port in use)."""
        deadline = time.monotonic() + DEADLINE
        while time.monotonic() < deadline:
            if any(member.process.poll() is not None for member in self.members):
                return False
            if self.find_leader() is not None and self._has_all():
                return True
            time.sleep(0.02)  # poll; a timeout is not an error, because the caller retries
        return False

    def _has_all(self) -> bool:
        try:
            return all(
                member.ask("kv/range", STATUS_TIMEOUT, key="AA==") for member in self.members
            )
        except OSError:
            return False

    def find_leader(self) -> EtcdMember | None:
        for member in self.members:
            try:
                if member.is_leader():
                    return member
            except OSError:
                pass
        return None

    def close(self) -> None:
        for member in self.members:
            member.kill()


class Certificates:
    """A test CA with server and client certificates, and a second, unrelated CA."""

    def __init__(self, directory: Path):
        self.directory = directory
        self._now = int(time.time())
        ca_key, self._issuer, self.ca = self._make_ca("ca")
        self.server = self._make("server", ca_key)
        # With authentication enabled, etcd's gateway rejects certificates with a common name.
        self.client = self._make("client", ca_key, has_name=False)
        self.named = self._make("named", ca_key)
        _, _, self.other_ca = self._make_ca("other")
        self.context = ssl.create_default_context(cafile=self.ca)
        self.context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.context.load_cert_chain(*self.client)

    def _build(self, name: str, key, issuer, sign_with, *, is_ca: bool):
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)] if name else [])
        now = datetime.fromtimestamp(self._now, UTC)
        address = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
        # As with the defaults of openssl(1), the key usage that RFC 5280 demands is missing.
        certificate = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(issuer or subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(hours=1))
            .not_valid_after(now + timedelta(hours=1))
            .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
            .add_extension(address, critical=False)
            .sign(sign_with, hashes.SHA256())
        )
        return subject, certificate

    def _write(self, name: str, key, certificate) -> tuple[str, str]:
        paths = (self.directory / f"{name}.pem", self.directory / f"{name}.key")
        paths[0].write_bytes(certificate.public_bytes(Encoding.PEM))
        paths[1].write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        return str(paths[0]), str(paths[1])

    def _make_ca(self, name: str):
        key = self._make_key()
        subject, certificate = self._build(name, key, None, key, is_ca=True)
        return key, subject, self._write(name, key, certificate)[0]

    def _make(self, name: str, ca_key, *, has_name: bool = True) -> tuple[str, str]:
        key = self._make_key()
        subject = name if has_name else ""
        _, certificate = self._build(subject, key, self._issuer, ca_key, is_ca=False)
        return self._write(name, key, certificate)

    @staticmethod
    def _make_key():
        return ec.generate_private_key(ec.SECP256R1())


class FaultyProxy:
    """A TCP proxy that delays data by `delay` seconds, or drops it if `is_deaf` is set."""

    def __init__(self, port: int):
        self.target = port
        self.delay = 0.0
        self.is_deaf = False
        self._over = threading.Event()
        self._server = socket.create_server(("127.0.0.1", 0))
        self.port = self._server.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"
        self._sockets: list[socket.socket] = [self._server]
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def _accept(self) -> None:
        while True:
            try:
                inner, _ = self._server.accept()
                outer = socket.create_connection(("127.0.0.1", self.target))
            except OSError:
                return
            self._sockets += [inner, outer]
            for pair in ((inner, outer), (outer, inner)):
                thread = threading.Thread(target=self._copy, args=pair)
                thread.start()
                self._threads.append(thread)

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        try:
            while data := source.recv(65536):
                if self.delay:
                    self._over.wait(self.delay)
                if not self.is_deaf:
                    target.sendall(data)
        except OSError:
            pass
        finally:
            self._shut(target)

    @staticmethod
    def _shut(each: socket.socket) -> None:
        with contextlib.suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._shut(self._server)
        self._threads[0].join()  # first, or it could add a connection that is never shut down
        self._over.set()
        for each in self._sockets:
            self._shut(each)
        for thread in self._threads:
            thread.join()
        for each in self._sockets:
            each.close()


# Test-side handles for contenders.


class Contender:
    """A node of a legion."""

    def __init__(self, arena: ContenderGroup, servers: list[str], **options: object):
        self.lines: list[dict] = []
        self._seen = 0
        self._partial = b""
        orders = {
            "servers": servers,
            "valor": 1,
            "ttl": 3.0,
            "patience": 0.3,
            "node": "n",
            "journal": str(arena.journal),
            "legion": arena.legion,
            "lifeline": arena.lifeline,
            **options,
        }
        self.process = subprocess.Popen(
            [sys.executable, __file__, json.dumps(orders)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=(arena.lifeline,),
        )
        self.pidfd = pidfd_open(self.process.pid)
        os.set_blocking(self.process.stdout.fileno(), False)

    def signal(self, number: int) -> None:
        pidfd_send_signal(self.pidfd, number)

    def send(self, text: str) -> None:
        self.process.stdin.write(f"{text}\n".encode())
        self.process.stdin.flush()

    def read(self, timeout: float) -> bool:
        """Read pending messages; return False at EOF."""
        ready, _, _ = select.select([self.process.stdout], [], [], max(0.0, timeout))
        if not ready:
            return True
        data = os.read(self.process.stdout.fileno(), 65536)
        *lines, self._partial = (self._partial + data).split(b"\n")
        self.lines += map(json.loads, lines)
        return bool(data)

    def wait(self, kind: str, timeout: float = DEADLINE, **fields: object) -> dict:
        """Wait for a message with this type and these fields, consuming earlier ones."""
        deadline = time.monotonic() + timeout
        while True:
            while self._seen < len(self.lines):
                line = self.lines[self._seen]
                self._seen += 1
                if line["kind"] == kind and all(
                    value in line[key] if isinstance(value, str) else line[key] == value
                    for key, value in fields.items()
                ):
                    return line
            alive = self.read(deadline - time.monotonic())
            assert alive, f"contender exited without sending {kind} {fields}: {self.brief()}"
            assert time.monotonic() < deadline, f"no {kind} {fields} in {self.brief()}"

    def brief(self) -> str:
        """Format the most recent messages for a failure report."""
        left_out = ("legion", "nodes", "votes", "quorum", "left_out")
        lines = [{k: v for k, v in line.items() if k not in left_out} for line in self.lines]
        return "\n".join(map(str, lines[-60:]))

    def drain(self) -> list[dict]:
        """Return all messages received so far."""
        before = -1
        while len(self.lines) != before:
            before = len(self.lines)
            self.read(0.0)
        return self.lines

    def close(self) -> None:
        if self.process.poll() is None:
            self.signal(signal.SIGKILL)
        self.process.wait()
        self.process.stdin.close()
        self.process.stdout.close()
        os.close(self.pidfd)


class ContenderGroup:
    """A legion's contenders and daemon journal. The caller must call `close`."""

    def __init__(self, directory: Path, servers: list[str]):
        self.journal = directory / "journal"
        self.legion = f"test/{os.getpid()} {directory.name}"
        self.servers = servers
        self.contenders: list[Contender] = []
        self.lifeline, self._end = os.pipe()

    def enter(self, **options: object) -> Contender:
        servers = options.pop("servers", self.servers)
        contender = Contender(self, servers, **options)
        self.contenders.append(contender)
        return contender

    @property
    def entries(self) -> list[dict]:
        if not self.journal.exists():
            return []
        return [json.loads(line) for line in self.journal.read_text().splitlines()]

    def of(self, what: str) -> list[dict]:
        return [entry for entry in self.entries if entry["what"] == what]

    def wait(self, number: int, timeout: float = DEADLINE) -> dict:
        """Wait for the nth daemon start and return its journal entry."""
        for _ in attempts(
            lambda: (self.entries, "\n\n".join(each.brief() for each in self.contenders)),
            timeout,
            0.05,
        ):
            if len(found := self.of("up")) >= number:
                break
            for contender in self.contenders:
                contender.read(0.0)
        return found[number - 1]

    def check(self) -> None:
        """Assert that daemons never overlapped and that fencing tokens increased."""
        assert not self.of("clash"), self.entries
        tokens = [int(entry["token"]) for entry in self.of("up")]
        assert tokens == sorted(set(tokens)), tokens

    def close(self) -> None:
        os.close(self._end)
        os.close(self.lifeline)
        for contender in self.contenders:
            contender.close()
        # A daemon may outlive its contender, but exits when the lifeline pipe closes.
        if self.journal.exists():
            lock = os.open(f"{self.journal}.lock", os.O_RDWR)
            for _ in attempts("timed out waiting for a daemon to exit"):
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
            os.close(lock)


# Code that runs in the subprocesses.


def now_boot() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def contend(orders: dict) -> None:
    """Run a node: the election engine and a minimal master."""
    etcd = EtcdSpec(
        tuple(orders["servers"]),
        int(orders["ttl"] * SECOND),
        orders.get("ca"),
        orders.get("certificate"),
        orders.get("key"),
        orders.get("user"),
        Secret(orders["password"]) if "password" in orders else None,
    )
    legion = LegionSpec(
        orders["legion"],
        ConfigOrigin("", 0, "", ""),
        orders["valor"],
        death_on_lord_error=int(orders.get("suspension", 0) * SECOND),
        scroll=orders.get("scroll", ""),
        etcd=etcd,
    )
    path = orders.get("promise_file")
    store = PromiseFile(-1 if path is None else os.open(path, os.O_RDWR | os.O_CREAT, 0o600))
    MinimalMaster(orders, legion, messages, EtcdDriver, store).run()


class MinimalMaster:
    """A minimal master that starts and stops a contender's daemon."""

    def __init__(self, orders: dict, legion, words, engine, store) -> None:
        self.orders, self.words = orders, words
        self.timeout = int(orders["patience"] * SECOND)
        self.legion = engine(legion, orders["node"], self.timeout, self.take, store)
        self.poll = select.poll()
        self.daemon: subprocess.Popen | None = None
        self.pidfd = -1
        self.until = self.read = 0
        self.is_lord = False
        self.commands: list[str] = []

    def run(self) -> None:
        self.poll.register(0, select.POLLIN)
        self.poll.register(self.legion.fileno(), select.POLLIN)
        while not self.legion.is_finished:
            self.legion.on_timer(now_boot())
            self.lapse()
            self.obey_all()
            times = [self.legion.next_wake()]
            if self.is_lord:
                times.append(self.until - self.timeout)
            wait = max(0, min(times) - now_boot())
            fds = {fd for fd, _ in self.poll.poll(min(wait // 10**6 + 1, 60_000))}
            if self.legion.fileno() in fds:
                self.legion.on_readable()
            if self.pidfd in fds:
                self.reap()
            if 0 in fds:
                self.read_command()
        self.report({"kind": "Over"})

    def report(self, line: dict) -> None:
        os.write(1, (json.dumps(line) + "\n").encode())

    def take(self, message) -> None:
        """Handle a message from the election engine."""
        line = {"kind": message.wire_name}
        for field in message.__match_args__:
            value = getattr(message, field)
            if field == "nodes":
                value = [dict(zip(n.__match_args__, n, strict=True)) for n in value]
            elif field == "node":
                value = value.name
            line[field] = value
        self.report(line)
        if line["kind"] == "Lease":
            self.renew(message)
        elif line["kind"] == "Resign":
            self.lose()

    def renew(self, lease) -> None:
        self.read = self.until = lease.until
        self.is_lord = now_boot() < self.until - self.timeout
        if self.is_lord and self.daemon is None:
            orders = self.orders
            words = (orders["journal"], orders["node"], lease.token, str(orders["lifeline"]))
            self.daemon = subprocess.Popen(
                [sys.executable, "-I", "-S", DAEMON, *words],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                pass_fds=(orders["lifeline"],),
                # Signals for the contender's process group must not reach the daemon.
                start_new_session=True,
            )
            self.pidfd = pidfd_open(self.daemon.pid)
            self.poll.register(self.pidfd, select.POLLIN)
        self.order(f"until {self.until}")
        self.report_busy()

    def lapse(self) -> None:
        if self.is_lord and now_boot() >= self.until - self.timeout:
            self.lose()

    def lose(self) -> None:
        self.is_lord = False
        self.order("stop")
        self.report_busy()

    def order(self, text: str) -> None:
        if self.daemon is not None:
            # The pidfd reports the daemon's exit.
            with contextlib.suppress(BrokenPipeError):
                os.write(self.daemon.stdin.fileno(), f"{text}\n".encode())

    def reap(self) -> None:
        self.poll.unregister(self.pidfd)
        os.close(self.pidfd)
        self.pidfd = -1
        self.daemon.stdin.close()
        self.daemon.wait()
        self.daemon = None
        self.report_busy()

    def report_busy(self) -> None:
        # Deferred because the engine is in the middle of a step.
        self.commands.append("busy")

    def read_command(self) -> None:
        data = os.read(0, 4096)
        if not data:
            os._exit(1)
        self.commands += data.decode().split()

    def obey_all(self) -> None:
        while self.commands:
            self.obey(self.commands.pop(0))

    def obey(self, command: str) -> None:
        words, name = self.words, self.orders["legion"]
        if command == "busy":
            busy = self.is_lord or self.daemon is not None
            self.legion.on_master_message(words.BusyReport(name, busy, self.read))
        elif command == "quit":
            self.legion.on_master_message(words.Quit("the master is stopping"))
        elif command == "fail":
            self.legion.on_master_message(words.HookFailed(name))


if __name__ == "__main__":
    contend(json.loads(sys.argv[1]))
