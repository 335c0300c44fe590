"""Receive and authenticate sd_notify(3) messages from daemons.

A datagram is accepted from a daemon's main process or, with `notify_access = all`, from any process
in its kill domain. The kernel identifies the sender with SCM_CREDENTIALS and, since Linux 6.5,
SCM_PIDFD. Unprivileged processes cannot forge these; see unix(7).

Any process can send, so reading time is limited per loop iteration and per time window. Excess
senders block in the kernel.
"""

from __future__ import annotations

import os

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.units import SECOND
from lowsuper.core.events import Ready, WatchdogMissed
from lowsuper.linux import discard, process_identity
from lowsuper.linux.files import closing_fd
from lowsuper.linux.inherited_fds import InheritedFd
from lowsuper.linux.loop import READ
from lowsuper.linux.pidfd import has_exited, is_running
from lowsuper.linux.primitives import _socket
from lowsuper.process.spawn import wait_readable
from lowsuper.sdnotify.addresses import NotifySockets
from lowsuper.sdnotify.peers import (
    NotifyPeer,
    NotifyPeerTable,
    find_top_pid,
    is_from_command,
    is_main_process,
    is_unreported_main,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.base.units import Ns, RunId
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.saved_state import SavedNotifications, SavedPeer
    from lowsuper.core.spec.identity import ProcessInfo
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.linux.loop import EventLoop
    from lowsuper.process.plan import UserIdentity
    from lowsuper.sdnotify.peers import TrackedRun

    MainPidHandler = Callable[[str, int, ProcessInfo], None]
    """Receives a daemon's name, and a pidfd and the attributes of the process that it has named."""


MAX_DATAGRAM = 4096  # bytes, as in systemd
MAX_STATUS = 200  # characters that are kept

ITERATION_BUDGET: Ns = SECOND // 1000  # reading time per loop iteration
WINDOW_BUDGET: Ns = SECOND // 200  # reading time per WINDOW: 10% of one CPU
WINDOW: Ns = SECOND // 20
EXIT_BUDGET: Ns = SECOND // 20  # reading time per WINDOW for the last messages of a process
FLOOD_GRACE: Ns = SECOND  # extends a watchdog while reading is throttled
LOG_INTERVAL: Ns = 60 * SECOND  # between log lines about unknown senders
MAX_EXTENSION: Ns = 86_400 * SECOND  # per EXTEND_TIMEOUT_USEC= message
MAX_WATCHDOG = 100 * 365 * 86_400 * SECOND
TIMER_KEY = "notify"
RETRY_KEY = "notify retry"
MAX_UNIDENTIFIED = 256

_DISABLED = (0, (1 << 64) - 1)  # WATCHDOG_USEC values that disable the watchdog
RESUME_GRACE: Ns = 2_000_000_000  # the longest delay of a watchdog deadline by a re-exec

RELOADING = "reloading"
STOPPING = "stopping"


class NotifyServer:
    """Handles the notifications and the watchdogs of one master's daemons."""

    on_main_pid: MainPidHandler | None = None

    def __init__(
        self,
        loop: EventLoop,
        *,
        path: str,
        identity: str,
        instance: Callable[[], str],
        post: Callable[[str, DaemonEvent], None],
        log_line: Callable[[str], None],
        on_change: Callable[[str], None],
    ) -> None:
        """Create a server without opening any socket.

        `path` is the socket's path in a directory that only the master can write to, or "" for
        none. `identity` identifies the instance across master restarts. `instance` returns the
        instance ID in cgroup names, or "". `on_change` is called with the name of a daemon whose
        status text or phase has changed.
        """
        self._loop = loop
        self._post = post
        self._log_line = log_line
        self._on_change = on_change
        self._sockets = NotifySockets(path, identity, self._watch, log_line)
        self._peers = NotifyPeerTable(instance)
        self._window: Ns = 0  # start of the current rate limit window
        self._spent: Ns = 0  # time spent reading in this window
        self._has_read_fds = False  # in this window
        self._is_paused = self._is_reading = False
        self._quiet_until: Ns = 0
        self._unidentified: set[tuple[int, int]] = set()  # pid and uid of senders of READY=1
        self._unidentified_at: Ns = 0  # when a sender last could not be identified
        self._stalled_at: Ns = 0  # when descriptors last held up the queue, and so the pings
        self._stall_quiet_until: Ns = 0
        self._deadlines: dict[str, tuple[Ns, Ns]] = {}  # saved before a re-exec
        self._saved_peers: dict[str, SavedPeer] = {}  # saved before a re-exec
        self._suspended: set[str] = set()  # daemons that cannot send pings
        self._released: dict[str, NotifyPeer] = {}  # smart daemons that a reload may adopt again

    # Re-exec: see `master.reexec.execute`.

    def save_state(self) -> SavedNotifications:
        """Return the state for `resume` after a re-exec."""
        peers = [*filter(None, map(self._peers.get, self._peers.names()))]
        return {
            "private": self._sockets.random_address,
            "sockets": {
                key: InheritedFd(sock.fileno()) for key, sock in self._sockets.bound.items()
            },
            "deadlines": {
                peer.name: (
                    self._last_ping(peer) if peer.watchdog_armed else 0,
                    peer.extended_deadline,
                )
                for peer in peers
            },
            "peers": {
                peer.name: (peer.main, peer.interval, peer.is_ready, peer.status, peer.phase)
                for peer in peers
            },
        }

    def resume(self, saved: SavedNotifications) -> None:
        """Restore the sockets and peer state. Call `register` next for each running daemon."""
        self._saved_peers, self._deadlines = saved["peers"], saved["deadlines"]
        self._sockets.resume(saved["private"], saved["sockets"])

    # The sockets.

    def variables(
        self, spec: DaemonSpec, netns: str, user: UserIdentity | None
    ) -> tuple[bytes, ...]:
        """Return the NOTIFY_SOCKET and watchdog variables for a daemon; see `address_for`.

        Raises:
            KernelError: No socket that the daemon can reach is available.
        """
        variables = [b"NOTIFY_SOCKET=" + os.fsencode(self._sockets.address_for(spec, netns, user))]
        if spec.watchdog is not None:
            variables.append(b"WATCHDOG_USEC=%d" % max(1, spec.watchdog // 1000))
            if spec.notify_access != "all":
                variables.append(b"WATCHDOG_PID=0000000000")  # the helper fills it in: exec.c
        return tuple(variables)

    def prepare(self) -> None:
        """Try to bind the socket in the runtime directory now, as before dropping privileges."""
        self._sockets.prepare()

    def close(self) -> None:
        """Close everything, and remove the socket's file."""
        for name in self._peers.names():
            self._remove(name)
        self._loop.cancel_timer(TIMER_KEY)
        for sock in self._sockets.bound.values():
            self._loop.unwatch(sock.fileno())
        self._sockets.close()

    # The daemons.

    def register(
        self, spec: DaemonSpec, run: RunId, daemon_run: TrackedRun, *, adopted: bool
    ) -> None:
        """Accept notifications from a run, replacing the daemon's previous run."""
        self._remove(spec.name)
        if adopted:
            self._sockets.reopen(spec)
        else:
            self._released.pop(spec.name, None)
        peer = NotifyPeer(spec, run, daemon_run, adopted=adopted)
        self._peers.add(peer)
        daemon_run.before_exit = self._read_last_messages
        if (saved := self._saved_peers.pop(spec.name, None)) is not None:
            main, peer.interval, peer.is_ready, peer.status, peer.phase = saved
            self._peers.set_main(peer, *main)
            last_ping, peer.extended_deadline = self._deadlines.pop(spec.name, (0, 0))
            if last_ping:
                peer.last_ping = last_ping
                peer.watchdog_armed = True
                peer.needs_first_ping = False
                # Pings may have been dropped while no program was reading the socket.
                earliest = self._loop.now() + min(peer.interval, RESUME_GRACE)
                self._set_watchdog_timer(peer, max(last_ping + peer.interval, earliest))

    def replace_run(self, name: str, daemon_run: TrackedRun) -> None:
        """Accept notifications from a run that another object tracks from now on."""
        peer = self._peers.get(name)
        if peer is not None:
            peer.daemon_run, daemon_run.before_exit = daemon_run, self._read_last_messages

    def forget(self, name: str, daemon_run: TrackedRun) -> None:
        """Stop accepting notifications from a finished run."""
        peer = self._peers.get(name)
        if peer is not None and peer.daemon_run is daemon_run:
            self._remove(name)

    def rename(self, name: str, new: str) -> None:
        """Move a daemon's notification state and watchdog to a new name."""
        peer = self._peers.get(name)
        if peer is None:
            return
        was_armed = peer.watchdog_armed
        self._disarm_watchdog(peer)
        self._peers.rename(peer, new)
        if was_armed:
            peer.watchdog_armed = True
            self._set_watchdog_timer(peer, peer.last_ping + peer.interval)

    def _remove(self, name: str) -> None:
        peer = self._peers.remove(name)
        if peer is not None:
            self._disarm_watchdog(peer)
            # Unlike `is_running`, this test cannot fail for lack of descriptors.
            if peer.is_smart and os.path.exists(f"/proc/{peer.daemon_run.known_pid}"):
                self._released[name] = peer

    def _take_over_released(self, peer: NotifyPeer) -> None:
        """Restore the state of a process that this master has supervised before."""
        earlier = self._released.pop(peer.name, None)
        if earlier is not None and earlier.daemon_run.known_pid == peer.daemon_run.known_pid:
            peer.take_over(earlier)
            self._peers.set_main(peer, *earlier.main)

    def is_ready(self, name: str, run: RunId) -> bool:
        """Return whether a run has sent READY=1."""
        peer = self._peers.get(name)
        return peer is not None and peer.run == run and peer.is_ready

    def status_of(self, name: str) -> str | None:
        """Return the daemon's last STATUS= text, or None."""
        peer = self._peers.get(name)
        return peer.status if peer is not None and peer.status else None

    def post_ready(self, name: str) -> None:
        """Post a daemon's readiness event again."""
        peer = self._peers.get(name)
        if peer is not None:
            self._post(name, Ready(peer.run))

    def extended_deadline(self, name: str, run: RunId) -> Ns:
        """Return the start deadline requested with EXTEND_TIMEOUT_USEC=, or 0."""
        peer = self._peers.get(name)
        return (
            0 if peer is None or peer.run != run or not peer.is_starting else peer.extended_deadline
        )

    def set_readiness(self, name: str, *, ready: bool | None) -> None:
        """Record whether a daemon is ready; None means that it is not running.

        The watchdog starts when the daemon becomes ready. For a daemon that another master started,
        it starts with the first ping, because the daemon's socket may no longer exist.
        """
        peer = self._peers.get(name)
        if peer is None:
            return
        if ready is not None:
            self._take_over_released(peer)
        peer.is_starting = ready is False
        if peer.is_up == bool(ready):
            return
        peer.is_up = bool(ready)
        if not ready:
            self._disarm_watchdog(peer)
        elif not (peer.watchdog_armed or peer.needs_first_ping or peer.phase == STOPPING):
            self._ping_watchdog(peer)

    # Watchdogs.

    def set_suspended(self, name: str, *, is_suspended: bool) -> None:
        """Hold a daemon's watchdog, or restart its interval."""
        if (peer := self._peers.get(name)) is not None:
            peer.last_ping = self._last_ping(peer)
        if is_suspended:
            self._suspended.add(name)
        else:
            self._suspended.discard(name)

    def _last_ping(self, peer: NotifyPeer) -> Ns:
        return self._loop.now() if peer.name in self._suspended else peer.last_ping

    def _ping_watchdog(self, peer: NotifyPeer) -> None:
        peer.last_ping = self._loop.now()
        peer.needs_first_ping = False
        if not peer.interval:
            self._disarm_watchdog(peer)
        elif not peer.watchdog_armed:
            peer.watchdog_armed = True
            self._set_watchdog_timer(peer, peer.last_ping + peer.interval)

    def _disarm_watchdog(self, peer: NotifyPeer) -> None:
        if peer.watchdog_armed:
            peer.watchdog_armed = False
            self._loop.cancel_timer((TIMER_KEY, peer.name))

    def _set_watchdog_timer(self, peer: NotifyPeer, at: Ns) -> None:
        self._loop.set_timer((TIMER_KEY, peer.name), at, lambda: self._on_watchdog_timer(peer))

    def _on_watchdog_timer(self, peer: NotifyPeer) -> None:
        """Check a watchdog deadline, first reading any pings that are still queued."""
        for sock in self._sockets.bound.values():
            self._on_readable(sock)
        if not peer.watchdog_armed or self._peers.get(peer.name) is not peer:
            return
        # A daemon that executes itself again, such as Puma, sends no pings until it is ready.
        interval = max(peer.interval, peer.reload_timeout if peer.phase == RELOADING else 0)
        now = self._loop.now()
        due = max(self._last_ping(peer), self._stalled_at) + interval
        if peer.access_all:  # the unidentified sender may have been one of its processes
            due = max(due, self._unidentified_at + peer.interval)
        if self._is_paused and due <= now < due + FLOOD_GRACE:
            due = now + WINDOW  # the ping may be queued behind a flood
        if now < due:
            # Pings do not reset the timer, because there may be thousands per second.
            self._set_watchdog_timer(peer, due)
        else:
            self._expire_watchdog(peer)

    def _expire_watchdog(self, peer: NotifyPeer) -> None:
        self._disarm_watchdog(peer)
        silence = self._loop.now() - peer.last_ping
        self._post(peer.name, WatchdogMissed(peer.run, silence))

    # Reading datagrams.

    def _on_readable(self, sock: _socket.socket) -> None:
        """Read datagrams until none are left or the time budget is used up."""
        if self._is_paused:
            return
        started = now = self._loop.now()
        if started - self._window >= WINDOW:
            self._window = started
            self._spent = 0
            self._has_read_fds = False
        deadline = started + min(ITERATION_BUDGET, WINDOW_BUDGET - self._spent)
        self._peers.mark_stale()
        while now < deadline and self._receive_one(sock):
            now = self._loop.now()
        self._spent += now - started
        if self._spent >= WINDOW_BUDGET:
            self._is_paused = True
            for each in self._sockets.bound.values():
                self._loop.unwatch(each.fileno())
            self._loop.set_timer(TIMER_KEY, self._window + WINDOW, self._on_pause_end)

    def _read_last_messages(self) -> None:
        """Read ahead of an exit event, because the process may have just named its successor."""
        if self._is_reading:
            return
        started = self._loop.now()
        if started - self._window >= WINDOW:
            self._window = started
            self._spent = 0
            self._has_read_fds = False
        self._peers.mark_stale()
        for sock in self._sockets.bound.values():
            while (
                self._receive_one(sock) and self._loop.now() < started + EXIT_BUDGET - self._spent
            ):
                pass
        self._spent += self._loop.now() - started

    def _on_pause_end(self) -> None:
        self._is_paused = False
        for sock in self._sockets.bound.values():
            # A flood of descriptors is read too slowly for FLOOD_GRACE.
            if self._has_read_fds and wait_readable(sock.fileno(), 0):
                self._stalled_at = self._loop.now()
            self._watch(sock)

    def _watch(self, sock: _socket.socket) -> None:
        if not self._is_paused:
            self._loop.watch(sock.fileno(), READ, lambda: self._on_readable(sock))

    def _receive_one(self, sock: _socket.socket) -> bool:
        """Read and handle one datagram; return False if none is pending."""
        self._is_reading = True
        try:
            result = discard.receive_datagram(sock, MAX_DATAGRAM + 1, self._dispatch)
        except KernelError as error:
            now = self._stalled_at = self._loop.now()
            self._spent = WINDOW_BUDGET  # try again in the next window
            if now >= self._stall_quiet_until:
                self._stall_quiet_until = now + LOG_INTERVAL
                self._log_line(f"notifications are delayed: {error}")
            return False
        finally:
            self._is_reading = False
        self._has_read_fds |= result == discard.WITH_FDS
        return result != discard.EMPTY

    def _dispatch(self, pid: int, uid: int, pidfd: int, data: bytes) -> None:
        """Apply a datagram. Failure to identify its sender must not count against a daemon."""
        try:
            peer = self._authenticate(pid, uid, pidfd, names_main=b"\nMAINPID=" in b"\n" + data)
        except OSError as error:
            now = self._unidentified_at = self._loop.now()
            if now >= self._quiet_until:
                self._quiet_until = now + LOG_INTERVAL
                self._log_line(f"cannot identify the sender of a notification: {error}")
            if b"READY=1" in data.split(b"\n") and len(self._unidentified) < MAX_UNIDENTIFIED:
                self._unidentified.add((pid, uid))
                self._loop.set_timer(RETRY_KEY, now + SECOND // 4, self._retry_ready)
            return
        if peer is not None:
            self._apply_message(peer, uid, data)

    def _retry_ready(self) -> None:
        senders, self._unidentified = self._unidentified, set()
        for pid, uid in senders:
            self._dispatch(pid, uid, -1, b"READY=1")

    # Sender authentication.

    def _authenticate(
        self, pid: int, uid: int, pidfd: int, *, names_main: bool
    ) -> NotifyPeer | None:
        """Return the daemon of an authorized sender, or log the rejection and return None."""
        if pid <= 0:  # from outside of our pid namespace
            return None
        peer = self._peers.find_main(pid)
        if peer is not None and is_main_process(pidfd, peer, pid):
            return peer
        peer = self._peers.find_by_domain(pid, pidfd)
        if peer is None:
            now = self._loop.now()
            if now >= self._quiet_until:
                self._quiet_until = now + LOG_INTERVAL
                reason = "the sender does not belong to any daemon"
                if not is_running(pid):
                    reason = (
                        "the sender exited before it could be identified; it should wait "
                        "for an acknowledgement with BARRIER=1"
                    )
                self._log_line(f"rejected notification from pid {pid} (uid {uid}): {reason}")
            return None
        if peer.access_all or is_unreported_main(peer.daemon_run, pid):
            return peer
        if names_main and is_from_command(peer.daemon_run, pid):
            return peer
        main = peer.main[0] or peer.daemon_run.known_pid
        self._log_once(
            peer,
            "refused",
            f"rejected notification from pid {pid} (uid {uid}): the main process is "
            f"{main}; set notify_access = all to accept notifications "
            "from any of the daemon's processes",
        )
        return None

    # Message handling.

    def _apply_message(self, peer: NotifyPeer, uid: int, data: bytes) -> None:
        if len(data) > MAX_DATAGRAM:
            self._log_once(peer, "long", f"ignored a notification longer than {MAX_DATAGRAM} bytes")
            return
        before = peer.status, peer.phase
        fields: dict[bytes, bytes] = {}
        for line in data.split(b"\n"):
            name, equals, value = line.partition(b"=")
            if equals:
                fields[name] = value
        if b"STATUS" in fields:
            peer.status = sanitize_status(fields[b"STATUS"])
        if (number := _parse_number(fields.get(b"ERRNO"))) and number < 4096:
            peer.status = f"{peer.status} ({os.strerror(number)})".strip()
        self._apply_phase(peer, fields)
        if (duration := _parse_number(fields.get(b"EXTEND_TIMEOUT_USEC"))) is not None:
            peer.extended_deadline = self._loop.now() + min(duration * 1000, MAX_EXTENSION)
        self._apply_watchdog(peer, fields)
        if b"MAINPID" in fields:
            self._apply_main_pid(peer, uid, fields[b"MAINPID"])
        if b"FDSTORE" in fields:
            self._log_once(peer, "store", "FDSTORE is unsupported; descriptors were not stored")
        if (peer.status, peer.phase) != before:
            self._on_change(peer.name)

    def _apply_phase(self, peer: NotifyPeer, fields: dict[bytes, bytes]) -> None:
        if fields.get(b"STOPPING") == b"1":
            peer.phase = STOPPING
            self._disarm_watchdog(peer)
        elif fields.get(b"RELOADING") == b"1":
            self._change_phase(peer, RELOADING)
        elif fields.get(b"READY") == b"1":
            self._change_phase(peer, "")
        if fields.get(b"READY") == b"1" and not peer.is_ready:
            peer.is_ready = True
            self._post(peer.name, Ready(peer.run))

    def _change_phase(self, peer: NotifyPeer, phase: str) -> None:
        """Begin or end a reload. Either starts a new watchdog interval."""
        before = peer.phase
        peer.phase = phase
        if phase != before and peer.watchdog_armed:
            self._disarm_watchdog(peer)
            self._ping_watchdog(peer)

    def _apply_watchdog(self, peer: NotifyPeer, fields: dict[bytes, bytes]) -> None:
        interval = _parse_number(fields.get(b"WATCHDOG_USEC"))
        if interval is not None:
            peer.interval = 0 if interval in _DISABLED else min(interval * 1000, MAX_WATCHDOG)
            self._disarm_watchdog(peer)
            self._ping_watchdog(peer)
        if fields.get(b"WATCHDOG") == b"1":
            self._ping_watchdog(peer)
        elif fields.get(b"WATCHDOG") == b"trigger":
            if not peer.watchdog_armed:
                peer.last_ping = self._loop.now()
            self._expire_watchdog(peer)

    def _apply_main_pid(self, peer: NotifyPeer, uid: int, value: bytes) -> None:
        """Apply MAINPID= if the process is in the daemon's kill domain or `reload_command`.

        The sender, `uid`, must not take over a command that runs as another user.
        """
        number = _parse_number(value) or 0
        daemon_run = peer.daemon_run
        pid = number
        is_command = is_from_command(daemon_run, number)
        if not is_command:  # commands may use the master's pid namespace
            pid = process_identity.translate_pid(number, find_top_pid(daemon_run)) or number
        if pid == daemon_run.known_pid:
            return
        # Another user's process can block a read of its command line, so check the domain first.
        is_helper = number == 1 or pid in (0, daemon_run.keeper_pid)  # 1: an init or the reaper
        is_candidate = not is_helper and self._is_own(peer, pid, -1)
        opened = process_identity.open_process(pid) if is_candidate else None
        if opened is not None:
            pidfd, process = opened.pidfd, opened.process
            with closing_fd(pidfd):
                is_permitted = not is_command or uid in (0, process.uid)
                if is_permitted and self._is_own(peer, pid, pidfd) and not has_exited(pidfd):
                    self._peers.set_main(peer, pid, process.id.inode)
                    if self.on_main_pid is not None:
                        self.on_main_pid(peer.name, pidfd, process)
                    return
        self._log_once(peer, "foreign", f"ignored MAINPID={number}: not a process of this daemon")

    def _is_own(self, peer: NotifyPeer, pid: int, pidfd: int) -> bool:
        return self._peers.find_by_domain(pid, pidfd) is peer

    def _log_once(self, peer: NotifyPeer, kind: str, text: str) -> None:
        if kind not in peer.logged:
            peer.logged.add(kind)
            self._log_line(f"{peer.name}: {text}")


def _parse_number(value: bytes | None) -> int | None:
    if value is None or not value.isdigit() or len(value) > 20:
        return None
    return int(value)


def sanitize_status(value: bytes) -> str:
    """Decode, sanitize and truncate text from a daemon for display on one line."""
    text = value[: 4 * MAX_STATUS].decode("utf-8", "replace")
    kept = "".join(char if char.isprintable() else "?" for char in text)
    return kept.strip()[:MAX_STATUS]
