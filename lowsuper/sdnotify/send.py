"""Report the master's state to its own service manager with sd_notify(3).

This is used only if NOTIFY_SOCKET is set; daemons and hooks never inherit that value. Sending never
blocks: messages are queued and retried.

RELOADING=1 and READY=1 surround even a rejected reload. A shutdown sends STOPPING=1, and
EXIT_STATUS from PID 1. The event loop sends WATCHDOG=1 twice per interval, and MAINPID follows a
fork into the background.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from errno import EAGAIN, EINVAL, ENOBUFS

from lowsuper.core.base.errors import KernelError, escape_unprintable
from lowsuper.core.base.units import SECOND
from lowsuper.linux import discard
from lowsuper.linux.loop import READ
from lowsuper.linux.primitives import _socket
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.linux.loop import EventLoop

BOOTING = "booting"

# Timer keys.
KEY = "parent"
WATCHDOG_KEY = "parent watchdog"
RELAY_KEY = "parent relay"

RETRY_DELAY: Ns = SECOND // 10
MAIN_PID_TIMEOUT = 30.0  # seconds
MAX_QUEUED = 16
MAX_FORWARDED = 64  # datagrams per loop iteration
PAUSE_KEY = "notify relay pause\0"
MAX_BYTES = 8192
MAX_STATUS = 3000  # systemd ignores a message of more than PIPE_BUF bytes
_RETRY_ERRNOS = (EAGAIN, ENOBUFS)


def _parse_address(address: str) -> bytes:
    if address[:1] not in ("/", "@") or len(address) < 2:
        raise KernelError("NOTIFY_SOCKET", EINVAL, address)
    name = os.fsencode(address)
    return b"\0" + name[1:] if name.startswith(b"@") else name


class NotifyQueue:
    """Sends datagrams to the service manager, queueing them while its socket is full."""

    def __init__(self, address: str, key: str) -> None:
        """Open a socket for the NOTIFY_SOCKET `address`. `key` identifies the retry timer.

        Raises:
            KernelError: The address is invalid.
        """
        self._address = _parse_address(address)
        self._key = key
        self._waiting: list[bytes] = []
        self._has_failed = False
        self._loop: EventLoop
        self._log_line: Callable[[str], None]
        self._socket = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM | _socket.SOCK_NONBLOCK)

    def attach(self, loop: EventLoop, log_line: Callable[[str], None]) -> None:
        """Set the event loop for retries and the callback for logging errors."""
        self._loop = loop
        self._log_line = log_line

    def close(self) -> None:
        """Close the socket."""
        self._loop.cancel_timer(self._key)
        self._socket.close()

    def send(self, text: bytes) -> None:
        """Send or queue a message. It is dropped if the queue is full."""
        if text.startswith(b"STATUS="):  # outdated lines must not crowd out READY=1
            self._waiting = [each for each in self._waiting if not each.startswith(b"STATUS=")]
        if len(self._waiting) < MAX_QUEUED:
            self._waiting.append(text)
        self._flush()

    def _flush(self) -> None:
        while self._waiting:
            try:
                self._socket.sendto(self._waiting[0], _socket.MSG_NOSIGNAL, self._address)
            except OSError as error:
                if error.errno in _RETRY_ERRNOS:
                    self._loop.set_timer(self._key, self._loop.now() + RETRY_DELAY, self._flush)
                    return
                if not self._has_failed:
                    self._has_failed = True
                    name = os.fsdecode(self._address).replace("\0", "@", 1)
                    self._log_line(str(KernelError("sendto", error.errno or 0, name)))
            del self._waiting[0]


class NotifyClient:
    """Reports the master's state and watchdog pings to the service manager."""

    def __init__(self, loop: EventLoop, outbox: NotifyQueue, *, interval: Ns, pid: int) -> None:
        """Take ownership of `outbox`, and start sending watchdog pings from the event loop.

        Args:
            interval: The time between watchdog pings, or 0 for none.
            pid: The value for MAINPID=, or 0 to omit it.
        """
        self._loop = loop
        self._outbox = outbox
        self._interval = interval
        self._pid = pid
        self._phase = BOOTING
        self._status = ""
        if interval:
            self._ping_watchdog()

    def report_phase(self, phase: str, status: str) -> None:
        """Report the master's phase and its STATUS= text if either has changed."""
        if (phase, status) == (self._phase, self._status):
            return
        entered = phase if phase != self._phase else ""
        self._phase = phase
        self._status = status
        text = os.fsencode(escape_unprintable(status))[:MAX_STATUS]
        match entered:
            case "ready":
                main = b"\nMAINPID=%d" % self._pid if self._pid else b""
                self._outbox.send(b"READY=1" + main + b"\nSTATUS=" + text)
            case "reloading":
                at = self._loop.now() // 1000
                self._outbox.send(b"RELOADING=1\nMONOTONIC_USEC=%d\nSTATUS=%s" % (at, text))
            case "stopping":
                self._outbox.send(b"STOPPING=1\nSTATUS=" + text)
            case _:
                self._outbox.send(b"STATUS=" + text)

    def close(self, code: int) -> None:
        """Close the socket, first sending EXIT_STATUS= if this process is pid 1."""
        if os.getpid() == 1:
            self._outbox.send(b"EXIT_STATUS=%d" % code)
        self._loop.cancel_timer(WATCHDOG_KEY)
        self._outbox.close()

    def _ping_watchdog(self) -> None:
        self._outbox.send(b"WATCHDOG=1")
        self._loop.set_timer(WATCHDOG_KEY, self._loop.now() + self._interval, self._ping_watchdog)


def open_notify_client(
    environ: Mapping[str, str],
    loop: EventLoop,
    log_line: Callable[[str], None],
    *,
    in_background: bool,
) -> NotifyClient | None:
    """Return an sd_notify client, or None if NOTIFY_SOCKET is unset or unusable.

    `in_background` means that the master is a child of the process that the service manager
    started.
    """
    address = environ.get("NOTIFY_SOCKET", "")
    if not address:
        return None
    pid = os.getpid()
    watchdog_usec = environ.get("WATCHDOG_USEC", "")
    watchdog_pid = environ.get("WATCHDOG_PID", "")
    is_valid = watchdog_usec.isdigit() and len(watchdog_usec) < 20
    is_ours = in_background or watchdog_pid in ("", str(pid))
    timeout = int(watchdog_usec) * 1000 if is_valid and is_ours else 0
    # Half the timeout, as sd_watchdog_enabled(3) recommends.
    interval = max(timeout // 2, SECOND // 1000) if timeout else 0
    try:
        outbox = NotifyQueue(address, KEY)
    except OSError as error:
        log_line(f"{error}; readiness will not be reported to the service manager")
        return None
    outbox.attach(loop, log_line)
    return NotifyClient(loop, outbox, interval=interval, pid=pid if in_background else 0)


def report_main_pid(address: str, pid: int) -> None:
    """Name the successor of this process. With NotifyAccess=main, no other process can."""
    sender = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    sender.settimeout(MAIN_PID_TIMEOUT)
    with suppress(OSError):  # the master reports an unusable address
        sender.sendto(b"MAINPID=%d" % pid, _parse_address(address))
    sender.close()


class NotifyRelay:
    """Forwards notifications from a master in a child process to the service manager.

    With NotifyAccess=main, systemd accepts messages only from the process that it started. That
    process therefore gives the master a separate socket and forwards only the master's messages.
    """

    def __init__(self, address: str) -> None:
        """Open the relay socket. `address` is the original NOTIFY_SOCKET.

        Raises:
            KernelError: The address is invalid.
        """
        self._outbox = NotifyQueue(address, RELAY_KEY)
        self._socket = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM | _socket.SOCK_NONBLOCK)
        self._socket.setsockopt(_socket.SOL_SOCKET, _socket.SO_PASSCRED, 1)
        self._socket.bind(b"")  # the kernel chooses a name: see unix(7)
        self._loop: EventLoop
        self._pid = 0

    def redirect_environment(self, environ: MutableMapping[str, str], parent: int) -> None:
        """Set NOTIFY_SOCKET to this relay, and take over WATCHDOG_PID if it is `parent`."""
        name: bytes = self._socket.getsockname()
        environ["NOTIFY_SOCKET"] = "@" + name[1:].decode()
        if environ.get("WATCHDOG_PID") == str(parent):
            environ["WATCHDOG_PID"] = str(os.getpid())

    def attach(self, pid: int, loop: EventLoop, log_line: Callable[[str], None]) -> None:
        """Start forwarding messages from the master with this pid."""
        self._pid = pid
        self._loop = loop
        self._outbox.attach(loop, log_line)
        self._watch()

    def forward(self) -> None:
        """Forward pending messages from the master. Any user can send others."""
        try:
            for _ in range(MAX_FORWARDED):
                result = discard.receive_datagram(self._socket, MAX_BYTES, self._forward_one)
                if result == discard.EMPTY:
                    return
        except KernelError:
            self._loop.unwatch(self._socket.fileno())
            self._loop.set_timer(PAUSE_KEY, self._loop.now() + SECOND, self._watch)

    def _forward_one(self, pid: int, _uid: int, _pidfd: int, text: bytes) -> None:
        if pid == self._pid:
            self._outbox.send(text)

    def _watch(self) -> None:
        self._loop.watch(self._socket.fileno(), READ, self.forward)

    def close(self, code: int) -> None:
        """Forward the last messages, send EXIT_STATUS= if this is pid 1, and close."""
        self.forward()
        if os.getpid() == 1:
            self._outbox.send(b"EXIT_STATUS=%d" % code)
        self._loop.unwatch(self._socket.fileno())
        self._loop.cancel_timer(PAUSE_KEY)
        discard.close_bound(self._socket.detach())
        self._outbox.close()
