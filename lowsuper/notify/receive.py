"""Receive and authenticate sd_notify(3) messages from daemons.

A datagram is accepted from a daemon's main process or, with `notify_access = all`, from any process
in its kill domain. The kernel identifies the sender with SCM_CREDENTIALS and, since Linux 6.5,
SCM_PIDFD. Unprivileged processes cannot forge these; see unix(7).

Up to two sockets are created on demand. One has a path in the runtime directory that is stable
across master restarts. The other is abstract, for daemons with a separate root directory, and is
only reachable from the master's network namespace.

Any process can send, so reading time is limited per loop iteration and per time window. Excess
senders block in the kernel.
"""

from __future__ import annotations

import _socket
import os
from struct import Struct

from lowsuper.core.errors import KernelError
from lowsuper.core.events import Ready, WatchdogMissed
from lowsuper.core.units import SECOND
from lowsuper.linux import procfs
from lowsuper.linux.kept import Kept
from lowsuper.linux.loop import READ
from lowsuper.linux.pidfd import is_running
from lowsuper.linux.unix import unpack_fds
from lowsuper.notify.peers import Peer, Peers, find_top_pid, is_process

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.handover import SavedNotifications, SavedPeer
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns, RunId
    from lowsuper.linux.loop import Loop
    from lowsuper.notify.peers import Life


SO_PASSPIDFD, SCM_PIDFD = 76, 4  # from linux/socket.h; the same on most architectures
LONGEST = 4096  # bytes, as in systemd
LONGEST_STATUS = 200  # characters that are kept
MOST_FDS = 8  # received per datagram and closed; the kernel discards the rest

TURN: Ns = SECOND // 1000  # reading time per loop iteration
SHARE: Ns = SECOND // 200  # reading time per WINDOW: 10% of one CPU
WINDOW: Ns = SECOND // 20
FLOOD_PATIENCE: Ns = SECOND  # extends a watchdog while reading is throttled
QUIET: Ns = 60 * SECOND  # between log lines about unknown senders
LONGEST_EXTENSION: Ns = 86_400 * SECOND  # per EXTEND_TIMEOUT_USEC= message
LONGEST_WATCHDOG = 100 * 365 * 86_400 * SECOND
KEY = "notify\0"  # timer key prefix; daemon names cannot contain NUL
RETRY_KEY = "notify retry\0"
MAX_UNIDENTIFIED = 256

_CREDENTIALS = Struct("iII")  # struct ucred: pid, uid, gid
_INT = Struct("i")
_ROOM = (
    _socket.CMSG_SPACE(_CREDENTIALS.size)
    + _socket.CMSG_SPACE(_INT.size)
    + _socket.CMSG_SPACE(_INT.size * MOST_FDS)
)
_FLAGS = _socket.MSG_DONTWAIT | _socket.MSG_CMSG_CLOEXEC
_DISABLED = (0, (1 << 64) - 1)  # WATCHDOG_USEC values that disable the watchdog
RESUME_GRACE: Ns = 2_000_000_000  # the longest delay of a watchdog deadline by a re-exec

RELOADING, STOPPING = "reloading", "stopping"


def asks(spec: DaemonSpec) -> bool:
    """Return whether a daemon is given a NOTIFY_SOCKET."""
    by_ready = spec.ready is not None and spec.ready.kind == "notify"
    return by_ready or spec.watchdog is not None or bool(spec.notify_access)


class Notifications:
    """Owns the sockets and the watchdogs of one master's daemons."""

    def __init__(
        self,
        loop: Loop,
        *,
        path: str,
        instance: Callable[[], str],
        post: Callable[[str, DaemonEvent], None],
        say: Callable[[str], None],
        changed: Callable[[str], None],
    ) -> None:
        """Create a server without opening any socket.

        `path` is the socket's path in a directory that only the master can write to, or "" for
        none. `instance` returns the instance ID in cgroup names, or "". `on_change` is called with
        the name of a daemon whose status text or phase has changed.
        """
        self._loop, self._path = loop, path
        self._post, self._say, self._changed = post, say, changed
        self._sockets: dict[str, _socket.socket] = {}  # by address
        self._private = ""
        self._peers = Peers(instance)
        self._window: Ns = 0  # start of the current rate limit window
        self._spent: Ns = 0  # time spent reading in this window
        self._is_paused = False
        self._quiet_until: Ns = 0
        self._unidentified: set[tuple[int, int]] = set()  # pid and uid of senders of READY=1
        self._unidentified_at: Ns = 0  # when a sender last could not be identified
        self._deadlines: dict[str, tuple[Ns, Ns]] = {}  # saved before a re-exec
        self._known: dict[str, SavedPeer] = {}  # saved before a re-exec

    # Re-exec: see `master.reexec`.

    def hand_over(self) -> SavedNotifications:
        """Return the state for `resume` after a re-exec."""
        peers = [*filter(None, map(self._peers.get, self._peers.names()))]
        return {
            "private": self._private,
            "sockets": {key: Kept(sock.fileno()) for key, sock in self._sockets.items()},
            "deadlines": {
                peer.name: (peer.fed if peer.is_fed else 0, peer.awaited_until) for peer in peers
            },
            "peers": {
                peer.name: (peer.main, peer.interval, peer.is_ready, peer.status, peer.phase)
                for peer in peers
            },
        }

    def resume(self, known: SavedNotifications) -> None:
        """Restore the sockets and peer state. Call `register` next for each running daemon."""
        self._private, self._known = known["private"], known["peers"]
        self._deadlines = known["deadlines"]
        for address, fd in known["sockets"].items():
            self._sockets[address] = _socket.socket(fileno=fd)
            self._watch(self._sockets[address])

    # The sockets.

    def variables(self, spec: DaemonSpec) -> tuple[bytes, ...]:
        """Return the NOTIFY_SOCKET and watchdog variables for a daemon.

        Raises:
            KernelError: No socket that the daemon can reach is available.
        """
        found = [b"NOTIFY_SOCKET=" + os.fsencode(self._address_for(spec))]
        if spec.watchdog is not None:
            found.append(b"WATCHDOG_USEC=%d" % max(1, spec.watchdog // 1000))
            if spec.notify_access != "all":
                found.append(b"WATCHDOG_PID=0000000000")  # the helper fills it in: exec.c
        return tuple(found)

    def prepare(self) -> None:
        """Try to bind the socket in the runtime directory before privileges are dropped."""
        if self._path:
            self._try_path()

    def _try_path(self) -> OSError | None:
        try:
            self._open(self._path)
        except OSError as error:
            return error
        return None

    def _address_for(self, spec: DaemonSpec) -> str:
        is_hidden = spec.root is not None or any(
            self._path.startswith(keep.target.rstrip("/") + "/") for keep in spec.mounts
        )
        has_net = "net" in spec.namespaces or spec.netns is not None
        if self._path and not is_hidden:
            error = self._try_path()
            if error is None:
                return self._path
            if has_net:
                raise error
            self._say(f"{error}; an abstract socket is used instead")
            self._path = ""
        if has_net:
            advice = (
                "a daemon in a separate network namespace needs access to the runtime directory"
            )
            raise KernelError("bind", 0, "notification socket", advice)
        if not self._private:
            self._private = self._open(f"@lowsuper/notify/{os.urandom(8).hex()}")
        return self._private

    def _open(self, address: str) -> str:
        """Bind a socket unless it is already open; return its NOTIFY_SOCKET address."""
        if address in self._sockets:
            return address
        sock = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM | _socket.SOCK_NONBLOCK)
        try:
            sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_PASSCRED, 1)
            try:  # noqa: SIM105  # contextlib is slow to import
                sock.setsockopt(_socket.SOL_SOCKET, SO_PASSPIDFD, 1)
            except OSError:
                pass  # Linux before 6.5
            if address.startswith("@"):
                sock.bind(b"\0" + os.fsencode(address[1:]))
            else:
                _unlink(address)  # must be stale, since this master holds the instance lock
                sock.bind(address)
                # Daemons can run as any user, and every sender is authenticated.
                os.chmod(address, 0o666)  # noqa: S103
        except OSError as error:
            sock.close()
            raise KernelError("bind", error.errno or 0, address) from None
        self._sockets[address] = sock
        if not self._is_paused:
            self._watch(sock)
        return address

    def close(self) -> None:
        """Close everything, and remove the socket's file."""
        for name in self._peers.names():
            self._remove(name)
        self._loop.cancel_timer(KEY)
        for address, sock in self._sockets.items():
            self._loop.unwatch(sock.fileno())
            sock.close()
            if not address.startswith("@"):
                _unlink(address)
        self._sockets.clear()

    # The daemons.

    def expect(self, spec: DaemonSpec, run: RunId, life: Life, *, found: bool) -> None:
        """Accept notifications from a run, replacing the daemon's previous run."""
        self._remove(spec.name)
        peer = Peer(spec, run, life, found=found)
        self._peers.add(peer)
        if spec.name in self._known:
            main, peer.interval, peer.is_ready, peer.status, peer.phase = self._known.pop(spec.name)
            self._peers.name_main(peer, *main)
            fed, peer.awaited_until = self._deadlines.pop(spec.name, (0, 0))
            if fed:
                peer.fed, peer.is_fed = fed, True
                # Pings may have been dropped while no program was reading the socket.
                grace = min(peer.interval, RESUME_GRACE)
                self._time(peer, max(fed + peer.interval, self._loop.now() + grace))

    def forget(self, name: str, life: Life) -> None:
        """Stop accepting notifications from a finished run."""
        peer = self._peers.get(name)
        if peer is not None and peer.life is life:
            self._remove(name)

    def rename(self, name: str, new: str) -> None:
        """Move a daemon's notification state and watchdog to a new name."""
        peer = self._peers.get(name)
        if peer is None:
            return
        is_fed = peer.is_fed
        self._starve(peer)
        self._peers.rename(peer, new)
        if is_fed:
            peer.is_fed = True
            self._time(peer, peer.fed + peer.interval)

    def _remove(self, name: str) -> None:
        peer = self._peers.remove(name)
        if peer is not None:
            self._starve(peer)

    def is_ready(self, name: str, run: RunId) -> bool:
        """Return whether a run has sent READY=1."""
        peer = self._peers.get(name)
        return peer is not None and peer.run == run and peer.is_ready

    def status_of(self, name: str) -> str | None:
        """Return the daemon's last STATUS= text, or None."""
        peer = self._peers.get(name)
        return peer.status if peer is not None and peer.status else None

    def phase_of(self, name: str) -> str:
        """Return "reloading" or "stopping" if the daemon has reported that, otherwise ""."""
        peer = self._peers.get(name)
        return "" if peer is None else peer.phase

    def tell_ready(self, name: str) -> None:
        """Post a daemon's readiness event again."""
        peer = self._peers.get(name)
        if peer is not None:
            self._post(name, Ready(peer.run))

    def awaited_until(self, name: str, run: RunId) -> Ns:
        """Return the start deadline requested with EXTEND_TIMEOUT_USEC=, or 0."""
        peer = self._peers.get(name)
        return 0 if peer is None or peer.run != run or not peer.is_late else peer.awaited_until

    def runs(self, name: str, *, ready: bool | None) -> None:
        """Record whether a daemon is ready; None means that it is not running.

        The watchdog starts when the daemon becomes ready. For an adopted daemon it starts with the
        first ping, because the daemon may be using a socket that no longer exists.
        """
        peer = self._peers.get(name)
        if peer is None:
            return
        peer.is_late = ready is False
        if peer.is_up == bool(ready):
            return
        peer.is_up = bool(ready)
        if not ready:
            self._starve(peer)
        elif not peer.is_fed and not peer.found:
            self._feed(peer)

    # Watchdogs.

    def _feed(self, peer: Peer) -> None:
        peer.fed = self._loop.now()
        if not peer.interval:
            self._starve(peer)
        elif not peer.is_fed:
            peer.is_fed = True
            self._time(peer, peer.fed + peer.interval)

    def _starve(self, peer: Peer) -> None:
        if peer.is_fed:
            peer.is_fed = False
            self._loop.cancel_timer(KEY + peer.name)

    def _time(self, peer: Peer, at: Ns) -> None:
        self._loop.set_timer(KEY + peer.name, at, lambda: self._on_time(peer))

    def _on_time(self, peer: Peer) -> None:
        """Check a watchdog deadline, first reading any pings that are still queued."""
        for sock in self._sockets.values():
            self._on_readable(sock)
        if not peer.is_fed or self._peers.get(peer.name) is not peer:
            return
        now, due = self._loop.now(), peer.fed + peer.interval
        if peer.access_all:  # the unidentified sender may have been one of its processes
            due = max(due, self._unidentified_at + peer.interval)
        if self._is_paused and due <= now < due + FLOOD_PATIENCE:
            due = now + WINDOW  # the ping may be queued behind a flood
        if now < due:
            # Pings do not reset the timer, because there may be thousands per second.
            self._time(peer, due)
        else:
            self._miss(peer)

    def _miss(self, peer: Peer) -> None:
        self._starve(peer)
        silence = self._loop.now() - peer.fed
        self._post(peer.name, WatchdogMissed(peer.run, silence))

    # Reading datagrams.

    def _on_readable(self, sock: _socket.socket) -> None:
        """Read datagrams until none are left or the time budget is used up."""
        if self._is_paused:
            return
        began = now = self._loop.now()
        if began - self._window >= WINDOW:
            self._window, self._spent = began, 0
        end = began + min(TURN, SHARE - self._spent)
        self._peers.begin_turn()
        while now < end and self._take_one(sock):
            now = self._loop.now()
        self._spent += now - began
        if self._spent >= SHARE:
            self._is_paused = True
            for each in self._sockets.values():
                self._loop.unwatch(each.fileno())
            self._loop.set_timer(KEY, self._window + WINDOW, self._on_pause_end)

    def _on_pause_end(self) -> None:
        self._is_paused = False
        for sock in self._sockets.values():
            self._watch(sock)

    def _watch(self, sock: _socket.socket) -> None:
        self._loop.watch(sock.fileno(), READ, lambda: self._on_readable(sock))

    def _take_one(self, sock: _socket.socket) -> bool:
        """Read and handle one datagram; return False if none is pending."""
        try:
            data, ancillary, flags, _ = sock.recvmsg(LONGEST, _ROOM, _FLAGS)
        except BlockingIOError:
            return False
        pid = uid = 0
        pidfd = -1
        fds = unpack_fds(ancillary)
        for level, kind, value in ancillary:
            if level != _socket.SOL_SOCKET:
                continue
            if kind == _socket.SCM_CREDENTIALS:
                pid, uid, _ = _CREDENTIALS.unpack(value)
            elif kind == SCM_PIDFD:
                pidfd = _INT.unpack(value)[0]
        try:
            self._dispatch(pid, uid, pidfd, data, is_cut=bool(flags & _socket.MSG_TRUNC))
        finally:
            if pidfd >= 0:
                os.close(pidfd)
            # Closing acknowledges BARRIER=1. Storing other descriptors is unsupported.
            for fd in fds:
                os.close(fd)
        return True

    def _dispatch(self, pid: int, uid: int, pidfd: int, data: bytes, *, is_cut: bool) -> None:
        """Apply a datagram. Failure to identify its sender must not count against a daemon."""
        try:
            peer = self._judge(pid, uid, pidfd)
        except OSError as error:
            now = self._unidentified_at = self._loop.now()
            if now >= self._quiet_until:
                self._quiet_until = now + QUIET
                self._say(f"cannot identify the sender of a notification: {error}")
            if b"READY=1" in data.split(b"\n") and len(self._unidentified) < MAX_UNIDENTIFIED:
                self._unidentified.add((pid, uid))
                self._loop.set_timer(RETRY_KEY, now + SECOND // 4, self._retry_ready)
            return
        if peer is not None:
            self._take(peer, data, is_cut=is_cut)

    def _retry_ready(self) -> None:
        senders, self._unidentified = self._unidentified, set()
        for pid, uid in senders:
            self._dispatch(pid, uid, -1, b"READY=1", is_cut=False)

    # Sender authentication.

    def _judge(self, pid: int, uid: int, pidfd: int) -> Peer | None:
        """Return the daemon of an authorized sender, or log the rejection and return None."""
        if pid <= 0:  # from outside of our pid namespace
            return None
        peer = self._peers.find_main(pid)
        if peer is not None and is_process(pidfd, peer, pid):
            return peer
        peer = self._peers.find_home(pid, pidfd)
        if peer is None:
            now = self._loop.now()
            if now >= self._quiet_until:
                self._quiet_until = now + QUIET
                why = "the sender does not belong to any daemon"
                if not is_running(pid):
                    why = (
                        "the sender exited before it could be identified; it should wait "
                        "with BARRIER=1"
                    )
                self._say(f"rejected notification from pid {pid} (uid {uid}): {why}")
            return None
        if peer.access_all:
            return peer
        main = peer.main[0] or peer.life.known_pid
        self._say_once(
            peer,
            "refused",
            f"rejected notification from pid {pid} (uid {uid}): the main process is "
            f"{main}; set notify_access = all to accept any of the daemon's processes",
        )
        return None

    # Message handling.

    def _take(self, peer: Peer, data: bytes, *, is_cut: bool) -> None:
        if is_cut:
            self._say_once(peer, "long", f"ignored a notification longer than {LONGEST} bytes")
            return
        before = peer.status, peer.phase
        words: dict[bytes, bytes] = {}
        for line in data.split(b"\n"):
            name, equals, value = line.partition(b"=")
            if equals:
                words[name] = value
        if b"STATUS" in words:
            peer.status = clean(words[b"STATUS"])
        if (number := _number(words.get(b"ERRNO"))) and number < 4096:
            peer.status = f"{peer.status} ({os.strerror(number)})".strip()
        self._take_phase(peer, words)
        if (span := _number(words.get(b"EXTEND_TIMEOUT_USEC"))) is not None:
            peer.awaited_until = self._loop.now() + min(span * 1000, LONGEST_EXTENSION)
        self._take_watchdog(peer, words)
        if b"MAINPID" in words:
            self._take_main(peer, words[b"MAINPID"])
        if b"FDSTORE" in words:
            self._say_once(peer, "store", "FDSTORE is unsupported; descriptors were not stored")
        if (peer.status, peer.phase) != before:
            self._changed(peer.name)

    def _take_phase(self, peer: Peer, words: dict[bytes, bytes]) -> None:
        if words.get(b"STOPPING") == b"1":
            peer.phase = STOPPING
            self._starve(peer)
        elif words.get(b"RELOADING") == b"1":
            peer.phase = RELOADING
        elif words.get(b"READY") == b"1":
            peer.phase = ""
        if words.get(b"READY") == b"1" and not peer.is_ready:
            peer.is_ready = True
            self._post(peer.name, Ready(peer.run))

    def _take_watchdog(self, peer: Peer, words: dict[bytes, bytes]) -> None:
        interval = _number(words.get(b"WATCHDOG_USEC"))
        if interval is not None:
            span = 0 if interval in _DISABLED else min(interval * 1000, LONGEST_WATCHDOG)
            peer.interval = span
            self._starve(peer)
            self._feed(peer)
        match words.get(b"WATCHDOG"):
            case b"1":
                self._feed(peer)
            case b"trigger":
                if not peer.is_fed:
                    peer.fed = self._loop.now()
                self._miss(peer)
            case _:
                pass

    def _take_main(self, peer: Peer, value: bytes) -> None:
        """Apply MAINPID= if the process belongs to the daemon."""
        number = _number(value) or 0
        pid = procfs.translate(number, find_top_pid(peer.life)) or number
        if pid in (peer.life.known_pid, peer.main[0]):
            return
        opened = procfs.open_process(pid) if pid > 1 else None
        if opened is not None:
            pidfd, found = opened
            try:
                is_own = self._peers.find_home(pid, pidfd) is peer and procfs.is_alive(pidfd)
            finally:
                os.close(pidfd)
            if is_own:
                self._peers.name_main(peer, pid, found.id.inode)
                self._say_once(peer, "main", f"reported pid {pid} as its main process")
                return
        self._say_once(peer, "foreign", f"ignored MAINPID={number}: not a process of this daemon")

    def _say_once(self, peer: Peer, kind: str, text: str) -> None:
        if kind not in peer.said:
            peer.said.add(kind)
            self._say(f"{peer.name}: {text}")


def _number(value: bytes | None) -> int | None:
    if value is None or not value.isdigit() or len(value) > 20:
        return None
    return int(value)


def clean(value: bytes) -> str:
    """Decode, sanitize and truncate text from a daemon for display on one line."""
    text = value[: 4 * LONGEST_STATUS].decode("utf-8", "replace")
    kept = "".join(char if char.isprintable() else "?" for char in text)
    return kept.strip()[:LONGEST_STATUS]


def _unlink(path: str) -> None:
    try:  # noqa: SIM105  # contextlib is slow to import
        os.unlink(path)
    except (FileNotFoundError, PermissionError):
        pass  # after a privilege drop, the next master removes the file
