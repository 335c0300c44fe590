"""Shell job control for an indirectly started command: terminal, signals, exit status.

No pseudoterminal is created. The command runs on the caller's terminal in its own process group,
which is in the foreground whenever the caller would be. Terminal signals (^C, ^Z, resizing) reach
it directly, and signals sent to the caller are forwarded. When the command stops, the caller
reclaims the terminal and stops too, so that the user's shell takes over.

`TerminalJob` runs in the calling process and `monitor_command` in its child, the command's parent.
They share a SEQPACKET socket pair. The monitor sends `started PID`, `stopped SIGNAL` and `ended
STATUS`; the caller sends signal numbers for the command's process group. If the caller exits, the
command receives SIGHUP and later SIGKILL.

See credentials(7), tcsetpgrp(3) and termios(3).
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from select import POLLIN, poll
lazy import termios
lazy from typing import Never

from lowsuper.core.base.errors import EXIT_FAILED
from lowsuper.linux import native, proc
from lowsuper.linux.primitives import _signal, _socket

HANG_UP_MS = 2000  # from SIGHUP to SIGKILL after the caller has exited
_PACKET_SIZE = 64
_STOPS = (_signal.SIGTSTP, _signal.SIGTTIN, _signal.SIGTTOU)
FORWARDED_SIGNALS = (
    *(_signal.SIGHUP, _signal.SIGINT, _signal.SIGQUIT, _signal.SIGTERM),
    *(_signal.SIGUSR1, _signal.SIGUSR2, _signal.SIGTSTP),
)


# The monitor process.


def monitor_command(pid: int, channel_fd: int, *, kill_orphans: bool = False) -> Never:
    """Relay signals and status for the child `pid`, and exit when it does.

    All signals must be blocked. Set `kill_orphans` if this process is a subreaper: the command's
    leftover processes are then killed if the caller is no longer there to inherit them.
    """
    signal_fd = native.signalfd_create((_signal.SIGCHLD,))
    channel = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET, fileno=channel_fd)
    _send_status(channel, f"started {pid}")
    poller = poll()
    poller.register(channel_fd, POLLIN)
    poller.register(signal_fd, POLLIN)
    caller_exited = False
    timeout = -1
    while True:
        ready = [fd for fd, _ in poller.poll(timeout)]
        if not ready:
            _signal_group(pid, _signal.SIGKILL)
        if signal_fd in ready:
            native.signalfd_read(signal_fd)
            _reap(pid, channel, kill_orphans=kill_orphans and caller_exited)
        if channel_fd in ready and not caller_exited:
            try:
                packet = channel.recv(_PACKET_SIZE)
            except ConnectionResetError:
                packet = b""  # the caller died with unread messages
            if packet:
                _signal_group(pid, int(packet))
                continue
            caller_exited = True
            timeout = HANG_UP_MS
            poller.unregister(channel_fd)
            _signal_group(pid, _signal.SIGHUP)
            _signal_group(pid, _signal.SIGCONT)


def _reap(pid: int, channel: _socket.socket, *, kill_orphans: bool) -> None:
    while True:
        waited_pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
        if not waited_pid:
            return
        if waited_pid != pid:
            continue  # a reparented orphan
        if not os.WIFSTOPPED(status):
            _send_status(channel, f"ended {status}")
            if kill_orphans:
                _kill_children()
            os._exit(0)
        _send_status(channel, f"stopped {os.WSTOPSIG(status)}")


def _kill_children() -> None:
    """Kill all children, including newly reparented ones, until none remain."""
    while pids := list_children():
        for pid in pids:
            os.kill(pid, _signal.SIGKILL)  # the pid cannot be reused before it is reaped
            os.waitpid(pid, 0)


def list_children() -> list[int]:
    """Return the children of this single-threaded process, or [] if /proc cannot list them."""
    pid = os.getpid()
    try:
        is_visible = os.readlink("/proc/self") == str(pid)  # not in another namespace's /proc
    except FileNotFoundError:
        return []
    return proc.list_children(pid) if is_visible else []


def _signal_group(pid: int, signal: int) -> None:
    # The pid cannot be reused before it is reaped. The child may not have created its group yet.
    try:
        try:
            os.killpg(pid, signal)
        except ProcessLookupError:
            os.kill(pid, signal)
    except PermissionError:  # as after sudo; the command keeps running
        if signal == _signal.SIGKILL:  # the caller must not wait for it any longer
            raise


def _send_status(channel: _socket.socket, text: str) -> None:
    # If the caller has exited, `monitor_command` detects that.
    with suppress(BrokenPipeError, ConnectionResetError):
        channel.send(text.encode())


# The calling process.


class TerminalJob:
    """Runs a command as a shell job, forwarding signals and sharing the terminal."""

    def __init__(self, *extra_signals: int) -> None:
        """Open the terminal and a signalfd for the forwarded signals and `extra_signals`."""
        self.mask: set[int] = _signal.pthread_sigmask(_signal.SIG_BLOCK, ())
        signals = (*FORWARDED_SIGNALS, _signal.SIGCONT, *extra_signals)
        self.signal_fd = native.signalfd_create(signals)
        # Needed to call tcsetpgrp(3) from the background, and for `suspend`.
        _signal.pthread_sigmask(_signal.SIG_BLOCK, _STOPS)
        self._channel: _socket.socket | None = None
        self._command = 0
        try:
            self._terminal_fd = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
        except OSError:
            self._terminal_fd = -1  # no terminal, so no job control
        self.starts_in_foreground = self._is_lent = False  # set when the command starts
        self._modes: list[int | list[bytes | int]] | None = None
        self._status: int | None = None

    def _is_interactive(self) -> bool:
        """Return whether the command should start in the terminal's foreground.

        In a pipeline other commands may need the terminal, so the command only gets it on first
        access.
        """
        if not (os.isatty(0) and os.isatty(1)):
            return False
        try:
            return os.tcgetpgrp(0) == os.getpgrp()
        except OSError:
            return False  # not the controlling terminal

    def run(self, start: Callable[[int], Never]) -> int | None:
        """Run the command; return its raw wait status, or None if it could not be started.

        `start` is called in a child process with the channel descriptor for `monitor_command`.
        """
        pid, channel = self.start(start)
        try:
            self._wait(channel)
        finally:
            self.finish()
            os.waitpid(pid, 0)
        return self._status

    def start(self, start: Callable[[int], Never]) -> tuple[int, _socket.socket]:
        """Start the command like `run`, but return the child's pid and channel without waiting.

        The caller must call `read_packet` whenever the channel is readable, then call `finish` and
        reap the child.
        """
        self.starts_in_foreground = self._is_lent = self._is_interactive()
        self._modes = self._read_modes() if self.starts_in_foreground else None
        ours, theirs = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        pid = os.fork()
        if pid == 0:
            try:
                start(theirs.fileno())
            finally:
                os._exit(EXIT_FAILED)
        theirs.close()
        self._channel = ours
        return pid, ours

    def finish(self) -> int | None:
        """Reclaim the terminal; return the raw wait status, or None if the start failed."""
        assert self._channel is not None
        self._channel.close()
        self._channel = None
        self._reclaim_terminal()
        if self._status is not None and os.WIFSIGNALED(self._status):
            self._restore_modes()
        return self._status

    def close(self) -> None:
        """Close the descriptors."""
        os.close(self.signal_fd)
        if self._terminal_fd >= 0:
            os.close(self._terminal_fd)

    def _wait(self, channel: _socket.socket) -> None:
        poller = poll()
        poller.register(channel.fileno(), POLLIN)
        poller.register(self.signal_fd, POLLIN)
        while True:
            ready = [fd for fd, _ in poller.poll()]
            if channel.fileno() in ready and not self.read_packet():
                return
            if self.signal_fd in ready:
                for number in native.signalfd_read(self.signal_fd):
                    self.forward_signal(number)

    def read_packet(self) -> bool:
        """Handle one message from the monitor process; return False at end of file."""
        assert self._channel is not None
        try:
            packet = self._channel.recv(_PACKET_SIZE)
        except ConnectionResetError:
            return True  # the monitor exited with unread input; its messages are still queued
        if packet:
            self._handle_packet(packet.decode())
        return bool(packet)

    def _handle_packet(self, packet: str) -> None:
        word, number = packet.split()
        match word:
            case "started":
                self._command = int(number)
            case "ended":
                self._status = int(number)
            case "stopped":
                self._on_stop(int(number))
            case _:
                raise AssertionError(packet)

    def forward_signal(self, signal: int) -> None:
        """Forward a signal to the command's process group."""
        # As at the start, a command in a pipeline only gets the terminal on first access.
        if signal == _signal.SIGCONT and self.starts_in_foreground and self._is_in_foreground():
            self._lend_terminal()
        self._send(signal)

    def _send(self, signal: int) -> None:
        assert self._channel is not None
        # Race: the monitor may have exited; the next read reports that.
        with suppress(BrokenPipeError, ConnectionResetError):
            self._channel.send(b"%d" % signal)

    def _on_stop(self, signal: int) -> None:
        """Suspend this process because the command has stopped; return once continued."""
        if self._terminal_fd < 0:
            return  # without job control, the sender of the signal must continue the command
        wants_terminal = signal in (_signal.SIGTTIN, _signal.SIGTTOU)
        if wants_terminal and not self._is_lent and self._is_in_foreground():
            self._lend_terminal()
            self._send(_signal.SIGCONT)
            return
        self._reclaim_terminal()
        if self.suspend(signal if signal in _STOPS else _signal.SIGTSTP):
            return  # the signalfd reports SIGCONT
        # The kernel does not stop an orphaned process group, since no shell could continue it.
        if wants_terminal and not self._is_in_foreground():
            self._send(_signal.SIGHUP)
        elif self.starts_in_foreground:
            self._lend_terminal()
        self._send(_signal.SIGCONT)

    def suspend(self, signal: int) -> bool:
        """Stop this process group; return whether it was actually stopped and continued."""
        os.kill(0, signal)
        _signal.pthread_sigmask(_signal.SIG_UNBLOCK, (signal,))  # the process stops here
        _signal.pthread_sigmask(_signal.SIG_BLOCK, (signal,))
        return _signal.SIGCONT in _signal.sigpending()

    # Terminal operations. Errors are ignored because the terminal can hang up at any time.

    def _is_in_foreground(self) -> bool:
        try:
            return self._terminal_fd >= 0 and os.tcgetpgrp(self._terminal_fd) == os.getpgrp()
        except OSError:
            return False

    def _lend_terminal(self) -> None:
        self._is_lent = self._set_foreground(self._command)

    def _reclaim_terminal(self) -> None:
        if self._is_lent:
            self._is_lent = False
            self._set_foreground(os.getpgrp())

    def _set_foreground(self, group: int) -> bool:
        try:
            os.tcsetpgrp(self._terminal_fd, group)
        except OSError:
            return False
        return True

    def _read_modes(self) -> list[int | list[bytes | int]] | None:
        try:
            return termios.tcgetattr(0)
        except termios.error:
            return None

    def _restore_modes(self) -> None:
        """Restore the terminal settings after the command was killed."""
        if self._modes is not None:
            with suppress(termios.error):  # the terminal has hung up
                termios.tcsetattr(0, termios.TCSADRAIN, self._modes)
