"""Daemons with a controlling terminal."""

from __future__ import annotations

import errno
import os
import select
import time

import pytest

from tests.support.events import exited
from tests.support.hosts.jails import BUSYBOX
from tests.support.masters import DEADLINE, need, needs_root


class Terminal:
    """A terminal, of which the test is the screen and the keyboard."""

    def __init__(self):
        self.fd, other = os.openpty()
        self.path = os.ttyname(other)
        os.close(other)
        self.text = ""

    def wait(self, text, timeout=DEADLINE):
        """Wait until the terminal shows a text, and discard the preceding output."""
        end = time.monotonic() + timeout
        while text not in self.text:
            ready, _, _ = select.select([self.fd], [], [], max(0.0, end - time.monotonic()))
            assert ready, f"{text!r} is not in {self.text!r}"
            try:
                self.text += os.read(self.fd, 4096).decode()
            except OSError:  # no process has the terminal open
                time.sleep(0.01)  # select() reports the hangup until a process opens it again
        self.text = self.text.partition(text)[2]

    def type(self, text):
        os.write(self.fd, text.encode())


@pytest.fixture
def terminal():
    found = Terminal()
    yield found
    os.close(found.fd)


def interrupt_cat(terminal):
    """Run a program and end it with ^C, which the shell survives."""
    terminal.type("(echo runs $((5 * 5)); exec cat)\n")
    terminal.wait("runs 25")
    terminal.type("\x03")
    terminal.wait("go>")  # earlier input is discarded


@needs_root
def test_shell_on_a_terminal_has_job_control_and_gets_its_keys(masters, terminal):
    master = masters.start(
        f"[daemon:console]\ncommand = sh -i\ntty = {terminal.path}\nenv = PS1=go>\n"
    )
    pid = master.pid_of("console")
    terminal.type("echo I am $$ on `tty`\n")
    terminal.wait(f"I am {pid} on {terminal.path}")
    interrupt_cat(terminal)
    terminal.type("echo still $((6 * 7)) >&2\n")
    terminal.wait("still 42")
    terminal.type("exit 3\n")
    master.wait_event("DaemonDied", name="console", status=exited(3))
    # The new instance acquires the terminal of the previous session.
    assert master.wait_started("console") != pid
    terminal.type("echo again $((1 + 1))\n")
    terminal.wait("again 2")
    assert master.stop() == 0


@needs_root
def test_getty_gets_a_login_on_its_terminal(masters, terminal, tmp_path):
    need(os.path.exists(BUSYBOX), "busybox-static")
    login = tmp_path / "login"
    login.write_text("#!/bin/sh\necho welcome on `tty`\nPS1='go>' exec sh -i\n")
    login.chmod(0o755)
    name = terminal.path.removeprefix("/dev/")
    master = masters.start(
        f"[daemon:console]\ncommand = {BUSYBOX} getty -n -l {login} 0 {name}\ntty = {name}\n"
    )
    terminal.wait(f"welcome on {terminal.path}")
    interrupt_cat(terminal)
    terminal.type("echo still $((6 * 7))\n")
    terminal.wait("still 42")
    assert master.stop() == 0


@needs_root
def test_non_terminal_is_reported(masters):
    master = masters.begin("[daemon:console]\ncommand = sh\ntty = /dev/null\n")
    master.wait_event(
        "StartFailed", name="console", step="tty", subject="/dev/null", errno=errno.ENOTTY
    )
    master.stop()


def test_tty_conflicts_with_log(masters):
    master = masters.begin("[daemon:console]\ncommand = sh\ntty = ttyS0\nlog = /tmp/x\n")
    master.wait_line("log=/tmp/x: conflicts with tty")
    assert master.wait() == 78
