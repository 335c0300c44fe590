"""The program that launches the daemons in the guest.

The host sends this file to the guest, whose lowsuper may be a different release. It must therefore
use only the standard library and the public API.

Requests and responses are JSON lines on standard input and output. A request names a method of
`Agent`. At end of file, the agent stops the daemons and deletes its files.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from inspect import signature
from pathlib import Path
from queue import SimpleQueue
from threading import Event, Thread, main_thread
from typing import TYPE_CHECKING, Any, NamedTuple

from lowsuper import ClientError, NoMasterError, connect, launch, list_instances

if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper import Launched

RESPONSE_PREFIX = b"lowsuper-agent: "  # login scripts may also write to standard output
SERVICE_DIRECTORIES = ("/vagrant", "/etc/lowsuper")
LOCK_DIRECTORY = Path("/run/lowsuper-pytest")
TCP_LISTEN, UNIX_LISTEN = "0A", ["00010000", "0001"]  # see proc_net(5)
OWNER_SEARCHES = 3  # a single search can miss a daemon that is forking


class Listener(NamedTuple):
    """A listening socket. For a Unix socket, `address` is the path and `port` is 0."""

    address: str
    port: int = 0


def identify_namespace(kind: str) -> str:
    """Return a string that is equal for two processes only if they share the namespace."""
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
    return boot_id + os.readlink(f"/proc/self/ns/{kind}")


def _read_table(name: str) -> list[str]:
    try:
        return os.fsdecode(Path("/proc/net", name).read_bytes()).splitlines()[1:]
    except FileNotFoundError:
        return []  # IPv6 is disabled


def read_listeners() -> dict[str, Listener]:
    """Return the listening sockets of this network namespace, keyed by inode."""
    found = {}
    for table, family in (("tcp", socket.AF_INET), ("tcp6", socket.AF_INET6)):
        for fields in map(str.split, _read_table(table)):
            if fields[3] == TCP_LISTEN:
                digits, port = fields[1].split(":")
                words = struct.iter_unpack("!I", bytes.fromhex(digits))
                packed = b"".join(struct.pack("=I", word) for (word,) in words)
                address = socket.inet_ntop(family, packed).removeprefix("::ffff:")
                found[fields[9]] = Listener(address, int(port, 16))
    for line in _read_table("unix"):
        fields = line.split(maxsplit=7)
        if fields[3:5] == UNIX_LISTEN and not fields[-1].startswith("@"):
            found[fields[6]] = Listener(fields[-1])
    return found


def find_socket_owners() -> dict[str, list[str]]:
    """Return the PIDs of this process's descendants, keyed by the inodes of their sockets."""
    children: dict[str, list[str]] = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            parent = Path("/proc", pid, "stat").read_bytes().rpartition(b")")[2].split()[1]
            children.setdefault(parent.decode(), []).append(pid)
    owners: dict[str, list[str]] = {}
    pending = children.pop(str(os.getpid()), [])
    while pending:
        pid = pending.pop()
        pending += children.pop(pid, [])
        with suppress(OSError):
            for fd in os.listdir(f"/proc/{pid}/fd"):
                with suppress(OSError):
                    kind, _, inode = os.readlink(f"/proc/{pid}/fd/{fd}").partition(":")
                    if kind == "socket":
                        owners.setdefault(inode.strip("[]"), []).append(pid)
    return owners


def resolve_socket_path(path: str, pid: str) -> str:
    """Return the absolute path of a socket that a process bound, or "" if it is not found."""
    path = os.path.join(f"/proc/{pid}/cwd", path.replace("/proc/self/", f"/proc/{pid}/"))
    with suppress(OSError):
        if Path(path).is_socket():
            return os.path.realpath(path) if path.startswith("/proc/") else path
    return ""


class ListenerTracker:
    """Distinguishes the sockets of one launch from all others in the guest."""

    def __init__(self) -> None:
        """Exclude the sockets that exist before the launch."""
        self._searches = dict.fromkeys(read_listeners(), OWNER_SEARCHES)
        self._owned: dict[str, Listener] = {}

    def poll(self, run_address: str) -> set[Listener]:
        """Return the sockets on which the launched processes are listening now."""
        current = read_listeners()
        unknown = [
            inode
            for inode in current.keys() - self._owned.keys()
            if self._searches.get(inode, 0) < OWNER_SEARCHES
        ]
        owners = find_socket_owners() if unknown else {}
        for inode in unknown:
            self._searches[inode] = self._searches.get(inode, 0) + 1
            listener = current[inode]
            if not listener.port:
                for pid in owners.get(inode, ()):
                    if path := resolve_socket_path(listener.address, pid):
                        self._owned[inode] = Listener(path)
            elif inode in owners or listener.address == run_address:
                self._owned[inode] = listener
        return {self._owned[inode] for inode in current.keys() & self._owned.keys()}


@contextmanager
def open_relay(path: str, target: str) -> Iterator[None]:
    """Make a Unix socket accessible at `path` to the login user, as whom sshd connects."""
    server = socket.socket(socket.AF_UNIX)
    server.bind(path)
    os.chmod(path, 0o600)
    os.chown(path, int(os.environ["LOGIN_UID"]), -1)
    server.listen()

    def copy(source: socket.socket, destination: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                destination.sendall(data)
        with suppress(OSError):
            destination.shutdown(socket.SHUT_WR)

    def relay(client: socket.socket) -> None:
        with client, socket.socket(socket.AF_UNIX) as upstream, suppress(OSError):
            upstream.connect(target)
            responses = Thread(target=copy, args=(upstream, client), daemon=True)
            responses.start()
            copy(client, upstream)
            responses.join()

    def accept() -> None:
        with suppress(OSError):
            while True:
                Thread(target=relay, args=(server.accept()[0],), daemon=True).start()

    acceptor = Thread(target=accept, daemon=True)
    acceptor.start()
    try:
        yield
    finally:
        server.shutdown(socket.SHUT_RDWR)  # interrupts accept()
        acceptor.join()
        server.close()
        os.unlink(path)


def _run(*command: str) -> bool:
    null = subprocess.DEVNULL
    return subprocess.call(command, stdin=null, stdout=null) == 0


def _stop_service(name: str, record: Path) -> None:
    """Stop the guest's permanent daemons for a configuration, and record what to start again."""
    files = [f"{directory}/{name}" for directory in SERVICE_DIRECTORIES]
    unit = f"lowsuper@{Path(name).stem}"
    for instance in list_instances():
        if instance.file not in files:
            continue
        is_unit = f"/{unit}.service" in Path(f"/proc/{instance.pid}/cgroup").read_text("utf-8")
        with suppress(NoMasterError), connect(instance.file) as master:
            daemons = master.status().values()
            names = [
                # Started by a pattern, an on-demand daemon waits for its trigger again.
                f"[{each.name[0]}]{each.name[1:]}" if each.state == "listening" else each.name
                for each in daemons
                if each.state not in ("stopped", "done", "failed")
            ]
            if names or is_unit:
                record.write_text(json.dumps([unit if is_unit else "", instance.file, names]))
            if names:
                master.stop(names)  # smart daemons would outlive the unit
        if is_unit:
            _run("systemctl", "stop", unit)  # the master holds the `listen` sockets


def _resume_service(record: Path) -> None:
    with suppress(FileNotFoundError, ClientError):
        unit, file, names = json.loads(record.read_text())
        record.unlink()
        if unit:
            _run("systemctl", "start", "--no-block", unit)
        else:
            with connect(file) as master:
                master.start(names, wait=False)


@contextmanager
def suspend_service(name: str) -> Iterator[None]:
    """Keep the provisioned daemons of a file stopped until the last concurrent agent exits.

    They would otherwise hold the fixed ports, pidfiles and data that the launched daemons need.
    """
    LOCK_DIRECTORY.mkdir(mode=0o700, exist_ok=True)
    record = LOCK_DIRECTORY / f"{name}.stopped"
    with (
        open(LOCK_DIRECTORY / f"{name}.mutex", "wb") as mutex,
        open(LOCK_DIRECTORY / f"{name}.users", "wb") as users,
    ):
        try:
            fcntl.flock(mutex, fcntl.LOCK_EX)
            fcntl.flock(users, fcntl.LOCK_SH)
            _stop_service(name, record)
            fcntl.flock(mutex, fcntl.LOCK_UN)
            yield
        finally:
            fcntl.flock(mutex, fcntl.LOCK_EX)
            with suppress(BlockingIOError):
                fcntl.flock(users, fcntl.LOCK_EX | fcntl.LOCK_NB)
                _resume_service(record)


class Agent:
    """Handles the requests of one pytest process, which has at most one launch at a time."""

    def __init__(self, cleanup: ExitStack) -> None:
        """Create the working directory. Closing `cleanup` undoes everything."""
        # Unlike /tmp, /var/tmp is rarely in memory.
        self._directory = tempfile.mkdtemp(prefix="lowsuper-", dir="/var/tmp")
        cleanup.callback(shutil.rmtree, self._directory, ignore_errors=True)
        os.chmod(self._directory, 0o711)  # noqa: S103  # daemons may run as different users
        self._root = f"{self._directory}/host"
        os.mkdir(self._root)
        self._suspensions = cleanup.enter_context(ExitStack())
        self._launch = cleanup.enter_context(ExitStack())
        self._suspended: set[str] = set()
        self._relays: dict[str, str] = {}
        self._running: tuple[Launched, ListenerTracker] | None = None
        self._is_starting = False
        self._disconnected = Event()

    def hello(self) -> dict[str, str]:
        """Return the directory for the host's files, and the identities of the namespaces."""
        return {"root": self._root, **{kind: identify_namespace(kind) for kind in ("net", "pid")}}

    def delete(self, paths: list[str]) -> None:
        """Delete the copies of host files."""
        for path in (Path(self._root + each) for each in paths):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)

    def start(
        self, file: str, cwd: str, environ: dict[str, str], options: dict[str, Any]
    ) -> dict[str, Any]:
        """Pass the copy of a host file to `launch`, and return the attributes of the client."""
        self.stop(keep=False)
        name = os.path.basename(file)
        if os.geteuid() == 0 and name not in self._suspended:
            self._suspensions.enter_context(suspend_service(name))
            self._suspended.add(name)
        os.makedirs(self._root + cwd, exist_ok=True)
        os.chdir(self._root + cwd)
        previous = dict(os.environ)
        os.environ.update(environ)
        tracker = ListenerTracker()
        known = signature(launch).parameters  # an older release lacks some options
        options = {key: value for key, value in options.items() if key in known}
        self._is_starting = True
        try:
            self.abort_start()
            master = self._launch.enter_context(launch(self._root + file, **options))
        finally:
            self._is_starting = False
            os.environ.clear()
            os.environ.update(previous)
        self._running = master, tracker
        names = ("path", "pid", "address", "directory", "environ", "warnings")
        return {name: getattr(master, name) for name in names if hasattr(master, name)}

    def on_disconnect(self) -> None:
        """Interrupt the main thread if it is waiting for readiness."""
        self._disconnected.set()
        signal.pthread_kill(main_thread().ident or 0, signal.SIGUSR1)

    def abort_start(self, *_: object) -> None:
        """Stop waiting for readiness if the host has disconnected."""
        if self._is_starting and self._disconnected.is_set():
            raise SystemExit(1)

    def stop(self, *, keep: bool) -> None:
        """Stop the launched daemons. `keep` preserves their run directory."""
        if self._running is not None:
            self._running[0].keep_directory = keep
        self._running = None
        self._relays.clear()
        self._launch.close()

    def listeners(self) -> list[tuple[str, int, str]]:
        """Return the address and port of each listening socket, and the relay of a Unix socket."""
        if self._running is None:
            return []
        master, tracker = self._running
        return [
            (address, port, "" if port else self._find_relay(address))
            for address, port in tracker.poll(master.address)
        ]

    def _find_relay(self, target: str) -> str:
        if target not in self._relays:
            path = f"{self._directory}/{len(self._relays)}.sock"
            self._launch.enter_context(open_relay(path, target))
            self._relays[target] = path
        return self._relays[target]


def serve(handler: Any) -> None:  # noqa: ANN401  # its methods are called by name
    """Call the methods that the requests on standard input name, until end of file.

    At end of file, `handler.on_disconnect` is called in another thread.
    """
    requests: SimpleQueue[bytes] = SimpleQueue()

    def read_requests() -> None:
        # A daemon thread must not hold the lock of sys.stdin when the interpreter exits.
        with suppress(OSError), open(0, "rb", closefd=False) as lines:
            for line in lines:
                requests.put(line)
        requests.put(b"")
        handler.on_disconnect()

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    Thread(target=read_requests, daemon=True).start()
    with suppress(ConnectionError), open(1, "wb", closefd=False) as responses:
        while line := requests.get():
            number, method, arguments = json.loads(line)
            response = {"number": number}
            try:
                response["result"] = getattr(handler, method)(**arguments)
            except ClientError as error:
                response["error"] = error.code, error.message, getattr(error, "daemons", {})
            responses.write(b"\n" + RESPONSE_PREFIX + json.dumps(response).encode() + b"\n")
            responses.flush()


def main() -> None:
    """Handle requests until the host disconnects."""
    os.umask(0o022)
    with ExitStack() as cleanup:
        agent = Agent(cleanup)
        signal.signal(signal.SIGUSR1, agent.abort_start)
        serve(agent)


if __name__ == "__main__":
    main()
