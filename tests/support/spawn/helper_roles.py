"""Run a test daemon under a helper role (shim or namespace init) and clean it up."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from lowsuper.linux import pidfd
from lowsuper.process import spawn
from lowsuper.process.plan import NSINIT, FdSource
from lowsuper.process.spawn import ExecOk, MainStarted
from tests.support.spawn.spawning import (
    DEADLINE_MS,
    NULL,
    SpawnedChild,
    make_plan,
    poll_fd,
    read_exactly,
    wait_for,
)

SIGTERM, SIGKILL, SIGQUIT = int(signal.SIGTERM), int(signal.SIGKILL), int(signal.SIGQUIT)

ANSWERING = "trap 'printf u >&3' USR1; sleep 1000 & printf x >&3; while :; do wait; done"
"""A daemon that has a child and acknowledges SIGUSR1."""

DEEP = """
(setsid sleep 1000 &)
setsid sh -c '(setsid sleep 1000 &); printf x >&3; exec sleep 1000' &
printf x >&3
"""
"""A script that starts detached descendants, all of which inherit the pipe."""


class RoleRun(SpawnedChild):
    """A shell script run under a helper role, with a pipe to the test on descriptor 3."""

    def __init__(
        self, spawner: spawn.Spawner, role: str, script: str, *, fence: int = 0, **fields
    ) -> None:
        self.pipe, writer = os.pipe()
        plan = make_plan(
            "/bin/sh",
            "-c",
            script,
            role=role,
            new_pid_ns=role == NSINIT,
            fds=(NULL, FdSource(1, 2), FdSource(2, 2), FdSource(3, writer)),
        )
        try:
            super().__init__(spawner, plan.replace(**fields), fence=fence)
        finally:
            os.close(writer)
        self.main_pidfd = -1
        self._role = role

    def __exit__(self, *details) -> None:
        if self.status is None:
            # Try this first: a shim's descendants would survive a SIGKILL of the shim.
            if self.child.channel_fd >= 0:
                spawn.send_kill(self.child.channel_fd)
            else:
                pidfd.send_signal(self.child.pidfd, SIGKILL if self._role == NSINIT else SIGQUIT)
            wait_for(self.child.pidfd)
        super().__exit__(*details)
        os.close(self.pipe)
        if self.main_pidfd >= 0:
            os.close(self.main_pidfd)

    def start(self) -> int:
        """Wait until the daemon runs; return its pid."""
        assert self.outcome() == ExecOk()
        started = self.receive()
        assert isinstance(started, MainStarted)
        self.main_pidfd = started.pidfd
        return started.pid

    def orphan(self) -> None:
        """Tell the helper to survive its master, then close the channel."""
        assert spawn.send_survive(self.child.channel_fd)
        os.close(self.child.channel_fd)
        self.child.channel_fd = -1

    def expect_response(self) -> None:
        """Wait until the helper has drained its channel and the daemon has responded."""
        assert spawn.send_signal(self.child.channel_fd, int(signal.SIGUSR1))
        self.expect(b"u")
        self.expect_idle()

    def expect_idle(self) -> None:
        """Wait until the helper has handled all pending signals and is idle.

        The helper also reads its channel while handling a signal. A response therefore does not
        prove that it is idle, and using the channel then would affect how that signal is handled.
        """
        deadline = time.monotonic() + DEADLINE_MS / 1000
        while not self.is_idle():
            assert time.monotonic() < deadline, "the helper did not become idle"
            assert not poll_fd(self.child.pidfd, timeout_ms=1), "the helper exited"

    def is_idle(self) -> bool:
        text = Path(f"/proc/{self.child.pid}/status").read_text()
        fields = dict(line.split(":\t", 1) for line in text.splitlines())
        # Check pending signals before the state: a new signal wakes the helper.
        pending = int(fields["SigPnd"], 16) | int(fields["ShdPnd"], 16)
        return (
            not pending & 1 << (SIGTERM - 1)
            and not pending & 1 << (SIGQUIT - 1)
            and (fields["State"].startswith("S"))
        )

    def expect(self, text: bytes) -> None:
        """Assert that the script writes `text` to its pipe."""
        assert read_exactly(self.pipe, len(text)) == text
