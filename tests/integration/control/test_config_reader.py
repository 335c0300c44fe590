"""A worker rereads the configuration while the master stays responsive."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from pathlib import Path

import pytest

from tests.support.control import Client, socket_of
from tests.support.events import RELOAD_REFUSED
from tests.support.masters import DEADLINE, needs_root, wait_gone

WEB = "attach-daemon2 = name=web,cmd=sleep {}\n"


@pytest.fixture
def part(masters):
    """A file that the configuration needs and that blocks its reader until `end`."""

    class Part:
        path = masters.directory / "part"
        writer = -1

        def hang(self) -> None:
            self.path.unlink()
            os.mkfifo(self.path)
            self.writer = os.open(self.path, os.O_RDWR)

        def end(self) -> None:
            self.path.unlink()
            self.path.write_text("1")
            if self.writer >= 0:
                os.close(self.writer)
                self.writer = -1

    part = Part()
    part.path.write_text("1")
    yield part
    part.end()


def find_reader(master, part) -> int:
    """Wait until a process reads that file, and return its pid: it is a child of the master."""
    children = Path(f"/proc/{master.pid}/task/{master.pid}/children")
    end = time.monotonic() + DEADLINE
    while time.monotonic() < end:
        for pid in children.read_text().split():
            with contextlib.suppress(FileNotFoundError):
                if part.path in [each.readlink() for each in Path(f"/proc/{pid}/fd").iterdir()]:
                    return int(pid)
    master.drain()
    raise AssertionError(f"nobody reads: {children.read_text()}\n{master.text}")


@pytest.mark.slow_matrix
@pytest.mark.parametrize("verb", ["diff", "reload", "apply"])
@needs_root
def test_blocked_configuration_read_does_not_block_the_master(masters, part, verb):
    master = masters.start(WEB.format(1000) + "x = @({T}/part)\n")
    pid = master.pid_of("web")
    part.hang()
    with Client(socket_of(masters)) as client, Client(socket_of(masters)) as other:
        client.send(f'{{"do":"{verb}"}}\n'.encode())
        reader = find_reader(master, part)
        assert other.daemon("web")["pid"] == pid
        other.done("restart", "web")
        assert master.wait_started("web") != pid
        master.signal(signal.SIGTERM)
        if verb != "diff":
            assert client.next()["message"] == "the master is stopping"
        assert master.wait() == 0
        wait_gone(reader)


@needs_root
def test_reload_during_read_sees_corrected_file(masters, part):
    """The first reload has already read some of the files."""
    text = WEB.format("{}") + "x = @({{T}}/part)\n"
    master = masters.start(text.format(1000))
    part.hang()
    with Client(socket_of(masters)) as client, Client(socket_of(masters)) as other:
        client.send(b'{"do":"apply"}\n')
        find_reader(master, part)
        masters.write(text.format(1001))
        other.send(b'{"do":"apply"}\n')
        master.expect_no_event("ApplyStarted", changed=("web",))
        part.end()
        assert client.next()["changes"]["changed"] == {}
        assert other.next()["changes"]["changed"] == {"web": ["command"]}
    master.wait_started("web")


@needs_root
def test_reader_that_is_killed_changes_nothing(masters, part):
    master = masters.start(WEB.format(1000) + "x = @({T}/part)\n")
    part.hang()
    master.signal(signal.SIGHUP)
    os.kill(find_reader(master, part), signal.SIGKILL)
    master.wait_line("the worker exited unexpectedly")
    master.wait_line(RELOAD_REFUSED)
    part.end()
    master.signal(signal.SIGHUP)
    master.wait_event("ReloadCompleted")
