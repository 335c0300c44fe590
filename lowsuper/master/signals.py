"""Turns the signals that a supervising process receives, such as SIGHUP, into events."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress

from lowsuper.core.base.signals import (
    SIGCHLD,
    SIGCONT,
    SIGHUP,
    SIGINT,
    SIGQUIT,
    SIGTERM,
    SIGUSR1,
    SIGUSR2,
)
from lowsuper.core.events import SignalReceived
from lowsuper.linux import proc
from lowsuper.linux.loop import DuplicateSignals, EventLoop
from lowsuper.linux.primitives import _signal
lazy from lowsuper.core.events import MasterEvent
lazy from lowsuper.linux.native import SignalInfo

STOP_SIGNALS = (SIGTERM, SIGINT, SIGQUIT)  # the second one kills the daemons
DUPLICATE_WINDOW = 250_000_000  # short, because a script may repeat the signal on purpose
SIGNALS = (SIGHUP, SIGINT, SIGQUIT, SIGUSR1, SIGUSR2, SIGTERM, SIGCHLD)
SI_KERNEL = 0x80  # see sigaction(2)


def _find_foreground_group() -> int | None:
    """Return the controlling terminal's foreground process group, or None without a terminal."""
    with suppress(OSError):
        fd = os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            return os.tcgetpgrp(fd)
        finally:
            os.close(fd)
    return None


class ControllingTerminal:
    """Tells the SIGHUP of a terminal's hangup from a request to reload.

    A hangup erases the terminal's state, and a shell passes it on to background jobs too. Whether
    this process is in the foreground must therefore be known beforehand.
    """

    def __init__(self, foreground_group: int) -> None:
        self._is_foreground = foreground_group == os.getpgrp()
        # A shell without job control marks `COMMAND &` only by ignoring SIGINT and replacing stdin.
        is_asynchronous = _signal.getsignal(SIGINT) == _signal.SIG_IGN and not os.isatty(0)
        self._is_detached = is_asynchronous or _signal.getsignal(SIGHUP) == _signal.SIG_IGN
        session = os.getsid(0)
        pid = os.getppid()
        self._shells = {session}  # the ancestors that may pass on a hangup
        with suppress(OSError):
            while pid and os.getsid(pid) == session:
                self._shells.add(pid)
                pid = proc.stat(pid).ppid

    def on_continued(self) -> None:
        """Notice that `fg` or `bg` has resumed this process."""
        if (group := _find_foreground_group()) is not None:
            self._is_foreground = group == os.getpgrp()

    def is_hangup(self, info: SignalInfo) -> bool:
        """Return whether a SIGHUP reports the loss of the terminal."""
        if info.code == SI_KERNEL:
            return True
        return info.pid in self._shells and _find_foreground_group() is None

    def stops_master(self, info: SignalInfo) -> bool:
        """Return whether a hangup stops the master. The kernel spares background jobs."""
        return not self._is_detached and (self._is_foreground or info.code == SI_KERNEL)


class SignalReceiver:
    """Posts an event for each signal, except for SIGCHLD, duplicates and harmless hangups."""

    def __init__(
        self, post_master: Callable[[MasterEvent], None], on_sigchld: Callable[[], None]
    ) -> None:
        self._post_master = post_master
        self._on_sigchld = on_sigchld
        # replaced by `master.poweroff`, and in a jail by `master.jail.inner`
        self.on_stop_signal: Callable[[SignalReceived], None] = post_master
        self._duplicates = DuplicateSignals(DUPLICATE_WINDOW)
        group = _find_foreground_group()
        self._terminal = None if group is None else ControllingTerminal(group)

    def attach(self, loop: EventLoop) -> None:
        """Start receiving signals."""
        loop.watch_signals((*SIGNALS, SIGCONT) if self._terminal else SIGNALS, self._on_signal)

    def _on_signal(self, info: SignalInfo) -> None:
        terminal = self._terminal
        if info.signo == SIGCHLD:
            self._on_sigchld()
        elif terminal and info.signo == SIGCONT:
            terminal.on_continued()
        elif terminal and info.signo == SIGHUP and terminal.is_hangup(info):
            if terminal.stops_master(info):
                self._post_master(SignalReceived(SIGHUP, is_hangup=True))
        elif info.signo not in STOP_SIGNALS:
            self._post_master(SignalReceived(info.signo))
        elif not self._duplicates.is_duplicate(info):
            self.on_stop_signal(SignalReceived(info.signo))
