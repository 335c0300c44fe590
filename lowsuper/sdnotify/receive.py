"""Receive and authenticate sd_notify(3) messages from daemons.

A datagram is accepted from a daemon's main process or, with `notify_access = all`, from any process
in its kill domain. The kernel identifies the sender with SCM_CREDENTIALS and, since Linux 6.5,
SCM_PIDFD. Unprivileged processes cannot forge these; see unix(7).
`core.daemon.notifications` decides what a message means.

Any process can send, so reading time is limited per loop iteration and per time window. Excess
senders block in the kernel.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import AwaitingPidfile, Down, Up, notifications
from lowsuper.linux import discard, process_identity
from lowsuper.linux.files import closing_fd
from lowsuper.linux.inherited_fds import InheritedFd
from lowsuper.linux.loop import READ
from lowsuper.linux.pidfd import has_exited, is_running
from lowsuper.process.spawn import wait_readable
from lowsuper.sdnotify.addresses import NotifySockets
from lowsuper.sdnotify.messages import parse_message, parse_number, split_fields, update_status
from lowsuper.sdnotify.peers import (
    NotifyPeer,
    NotifyPeerTable,
    ReleasedRun,
    find_top_pid,
    is_from_command,
    is_main_process,
    is_unreported_main,
)
lazy from lowsuper.core.base.units import Ns, RunId
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.events import DaemonEvent
lazy from lowsuper.core.saved_state import SavedNotifications
lazy from lowsuper.core.spec.identity import ProcessInfo
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.linux.primitives import _socket
lazy from lowsuper.process.plan import UserIdentity
lazy from lowsuper.process.protocols import TrackedRun
lazy from lowsuper.sdnotify.addresses import FileGuard

type MainPidHandler = Callable[[str, int, ProcessInfo], None]
"""Receives a daemon's name, and a pidfd and the attributes of the process that it has named."""


MAX_DATAGRAM = 4096  # bytes, as in systemd

ITERATION_BUDGET: Ns = SECOND // 1000  # reading time per loop iteration
WINDOW_BUDGET: Ns = SECOND // 200  # reading time per WINDOW: 10% of one CPU
WINDOW: Ns = SECOND // 20
EXIT_BUDGET: Ns = SECOND // 20  # reading time per WINDOW for the last messages of a process
LOG_INTERVAL: Ns = 60 * SECOND  # between log lines about unknown senders
TIMER_KEY = "notify"
RETRY_KEY = "notify retry"
MAX_UNIDENTIFIED = 256


class NotifyServer:
    """Reads the notifications of one master's daemons, and keeps their watchdog timers."""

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
        find_spec: Callable[[str], DaemonSpec | None] = lambda _: None,
        guard: FileGuard | None = None,
    ) -> None:
        """Create a server without opening any socket.

        `path` is the socket's path in a directory that only the master can write to, or "" for
        none. `identity` identifies the instance across master restarts. `instance` returns the
        instance ID in cgroup names, or "". `on_change` is called with the name of a daemon whose
        status text or phase has changed. `find_spec` returns the settings that a daemon has now.
        """
        self._loop = loop
        self._post = post
        self._log_line = log_line
        self._on_change = on_change
        self._find_spec = find_spec
        self._sockets = NotifySockets(path, identity, self._watch, log_line, guard)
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
        self._saved: SavedNotifications | None = None  # before a re-exec
        self._reachable: set[str] = set()  # see `SavedNotifications`
        self._suspended: set[str] = set()  # daemons that cannot send pings
        self._released = NotifyPeerTable(instance)  # smart daemons that a reload may adopt again

    # Re-exec: see `master.reexec.execute`.

    def save_state(self) -> SavedNotifications:
        """Return the state for `resume` after a re-exec."""
        bound = self._sockets.bound
        saved: SavedNotifications = {
            "private": self._sockets.random_address,
            "sockets": {key: InheritedFd(sock.fileno()) for key, sock in bound.items()},
            "deadlines": {},
            "peers": {},
            "reachable": [],
        }
        for peer in filter(None, map(self._peers.get, self._peers.names())):
            self._excuse_if_suspended(peer)
            name, state = peer.name, peer.state
            last_ping = state.last_ping if state.check_at else 0
            reports = state.interval, state.has_sent_ready, peer.status, state.phase
            saved["deadlines"][name] = last_ping, state.extended_until
            saved["peers"][name] = (peer.main, *reports)
            if not state.needs_first_ping:
                saved["reachable"].append(name)
        return saved

    def resume(self, saved: SavedNotifications) -> None:
        """Restore the sockets and peer state. Call `register` next for each running daemon."""
        self._saved = saved
        self._reachable = set(saved.get("reachable", ()))
        self._sockets.resume(saved["private"], saved["sockets"])

    def _resume_peer(self, peer: NotifyPeer, saved: SavedNotifications) -> None:
        main, interval, has_sent_ready, peer.status, phase = saved["peers"].pop(peer.name)
        last_ping, extended_until = saved["deadlines"].pop(peer.name, (0, 0))
        self._peers.set_main(peer, *main)
        peer.state = peer.state.replace(
            interval=interval,
            needs_first_ping=peer.state.needs_first_ping and peer.name not in self._reachable,
            has_sent_ready=has_sent_ready,
            phase=phase,
            extended_until=extended_until,
        )
        if last_ping:
            self._step(peer, notifications.Resumed(last_ping))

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
            self._released.remove(spec.name)
        peer = NotifyPeer(spec, run, daemon_run, adopted=adopted)
        self._peers.add(peer)
        daemon_run.before_exit = self._read_last_messages
        if self._saved is not None and spec.name in self._saved["peers"]:
            self._resume_peer(peer, self._saved)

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
        self._loop.cancel_timer((TIMER_KEY, name))
        self._peers.rename(peer, new)
        self._update_timer(peer)

    def _remove(self, name: str) -> None:
        peer = self._peers.remove(name)
        if peer is None:
            return
        self._loop.cancel_timer((TIMER_KEY, name))
        pid = peer.daemon_run.known_pid
        if peer.spec.pidfile is None or (not pid and self._released.get(name)):
            return
        # Unlike `is_running`, this test cannot fail for lack of descriptors.
        if peer.is_awaited or os.path.exists(f"/proc/{pid}"):
            peer.daemon_run = ReleasedRun(peer.daemon_run)
            self._released.remove(name)
            self._released.add(peer)

    def _take_over_released(self, peer: NotifyPeer, state: Up | AwaitingPidfile) -> None:
        """Restore the state of a process that this master has supervised before."""
        earlier = self._released.get(peer.name)
        if earlier is None:
            return
        # The pid of a daemon that was still starting may have been that of its start command.
        if earlier.is_awaited or earlier.daemon_run.known_pid == peer.daemon_run.known_pid:
            peer.status = peer.status or earlier.status
            if not peer.main[0]:
                self._peers.set_main(peer, *earlier.main)
            self._step(peer, notifications.Readopted(earlier.spec, earlier.state))
        if isinstance(state, Up):  # until then, only the earlier run knows the main process
            self._released.remove(peer.name)

    def status_of(self, name: str) -> str | None:
        """Return the daemon's last STATUS= text, or None."""
        peer = self._peers.get(name)
        return peer.status if peer is not None and peer.status else None

    def extended_deadline(self, name: str, run: RunId) -> Ns:
        """Return the deadline that a run has requested with EXTEND_TIMEOUT_USEC=, or 0."""
        peer = self._peers.get(name)
        return 0 if peer is None or peer.state.run != run else peer.state.extended_until

    # The state machine.

    def on_probe_started(self, name: str) -> None:
        """Note that a daemon's state machine has begun to wait for readiness."""
        if (peer := self._peers.get(name)) is not None:
            self._step(peer, notifications.ProbeStarted())

    def on_state_change(self, name: str, state: State) -> None:
        """Follow a daemon's state machine."""
        peer = self._peers.get(name)
        if peer is None:
            return
        if isinstance(state, Up | AwaitingPidfile):
            self._take_over_released(peer, state)
        peer.is_awaited |= isinstance(state, Down) and bool(state.awaited_signal)
        self._step(peer, notifications.StateChanged(state))

    def set_suspended(self, name: str, *, is_suspended: bool) -> None:
        """Hold a daemon's watchdog, or restart its interval."""
        if (peer := self._peers.get(name)) is not None:
            self._excuse_if_suspended(peer)
        if is_suspended:
            self._suspended.add(name)
        else:
            self._suspended.discard(name)

    def _excuse_if_suspended(self, peer: NotifyPeer) -> None:
        if peer.name in self._suspended:
            self._step(peer, notifications.Excused())

    def _step(self, peer: NotifyPeer, event: notifications.NotifyEvent) -> None:
        check_at = peer.state.check_at
        spec = self._find_spec(peer.name) or peer.spec
        peer.state, events = notifications.step(spec, peer.state, event, self._loop.now())
        if self._peers.get(peer.name) is not peer:
            return  # what a released daemon reports takes effect when it is adopted again
        if peer.state.check_at != check_at:
            self._update_timer(peer)
        for each in events:
            self._post(peer.name, each)

    def _update_timer(self, peer: NotifyPeer) -> None:
        key = TIMER_KEY, peer.name
        if peer.state.check_at:
            self._loop.set_timer(key, peer.state.check_at, lambda: self._on_watchdog_timer(peer))
        else:
            self._loop.cancel_timer(key)

    def _on_watchdog_timer(self, peer: NotifyPeer) -> None:
        """Check a watchdog deadline, first reading any pings that are still queued."""
        for sock in self._sockets.bound.values():
            self._on_readable(sock)
        self._excuse_if_suspended(peer)
        throttled_until = self._loop.now() + WINDOW if self._is_paused else 0
        due = notifications.WatchdogDue(self._stalled_at, self._unidentified_at, throttled_until)
        self._step(peer, due)
        if self._peers.get(peer.name) is peer:
            self._update_timer(peer)  # the timer is used up, even if its time has not changed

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
            # A flood of descriptors is read too slowly for `notifications.FLOOD_GRACE`.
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
            is_ready = parse_message(split_fields(data)).ready
            if is_ready and len(self._unidentified) < MAX_UNIDENTIFIED:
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
        peer = self._find_owner(pid, pidfd)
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
        is_released_main = peer is self._released.find_main(pid)
        is_main = is_released_main or is_unreported_main(peer.daemon_run, pid)
        if is_main or peer.spec.notify_access == "all":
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

    def _find_owner(self, pid: int, pidfd: int) -> NotifyPeer | None:
        """Return the daemon that a process belongs to, even while a reload has released it."""
        peer = self._peers.find_by_domain(pid, pidfd)
        released = self._released.find_main(pid)
        if released is not None and (peer is None or peer.name == released.name):
            return released
        if peer is None and self._released.names():
            return self._released.find_by_domain(pid, pidfd)
        return peer

    # Message handling.

    def _apply_message(self, peer: NotifyPeer, uid: int, data: bytes) -> None:
        if len(data) > MAX_DATAGRAM:
            self._log_once(peer, "long", f"ignored a notification longer than {MAX_DATAGRAM} bytes")
            return
        before = peer.status, peer.state.phase
        fields = split_fields(data)
        peer.status = update_status(peer.status, fields)
        self._step(peer, parse_message(fields))
        if isinstance(peer.daemon_run, ReleasedRun):
            self._forward_to_adopter(peer)
            return
        if b"MAINPID" in fields:
            self._apply_main_pid(peer, uid, fields[b"MAINPID"])
        if b"FDSTORE" in fields:
            self._log_once(peer, "store", "FDSTORE is unsupported; descriptors were not stored")
        if (peer.status, peer.state.phase) != before:
            self._on_change(peer.name)

    def _forward_to_adopter(self, released: NotifyPeer) -> None:
        """Update a run that has adopted a launch, but does not know its main process yet."""
        peer = self._peers.get(released.name)
        if peer is not None and released.is_awaited:
            self._step(peer, notifications.Readopted(released.spec, released.state))

    def _apply_main_pid(self, peer: NotifyPeer, uid: int, value: bytes) -> None:
        """Apply MAINPID= if the process is in the daemon's kill domain or `reload_command`.

        The sender, `uid`, must not take over a command that runs as another user.
        """
        number = parse_number(value) or 0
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
