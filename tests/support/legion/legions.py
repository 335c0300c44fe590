"""Legions of real masters in network namespaces that can be partitioned.

The test daemon holds a lock while it runs and writes `clash` to a journal if the lock is already
held. Tests rely on that journal rather than on the masters' logs.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from pathlib import Path

from tests.support.legion.virtual_network import MULTICAST, VirtualNetwork
from tests.support.masters import DEADLINE, Master, Masters, children_of, cmdline_of, kill_all, need
from tests.support.polling import attempts

SOLE = Path(__file__).parents[2] / "daemons/sole.py"
DAEMON = Path(sys.executable).name
"""The daemon's default name, derived from its program."""
PORT = 9191
SECRET = "one secret for all that is long enough"
FREQ, TOLERANCE = 1, 5
"""In seconds; shorter than the defaults to speed up the tests."""
POLL = 0.1
"""Seconds between two checks for the result of an election."""


class Uwsgi(Master):
    """A legion node that runs uWSGI."""

    program = ()

    def wait_ready(self) -> Uwsgi:
        self.wait_output("legion manager thread enabled")
        return self


def uwsgi_binary() -> str:
    """Return the uWSGI to compare with: TEST_UWSGI, or Debian's."""
    path = os.environ.get("TEST_UWSGI") or shutil.which("uwsgi-core") or shutil.which("uwsgi")
    need(path is not None, "uWSGI (uwsgi-core)")
    return path


class Journal:
    """The journal file written by a legion's daemons."""

    def __init__(self, path: Path):
        self.path = path

    @property
    def lines(self) -> list[list[str]]:
        """The fields of each line: the PID, then the event."""
        if not self.path.exists():
            return []
        return [line.split() for line in self.path.read_text().splitlines()]

    @property
    def pids(self) -> list[int]:
        """Return the PIDs of the daemons in start order."""
        return [int(words[0]) for words in self.lines if words[1] == "up"]

    def wait(self, count: int, timeout: float = DEADLINE) -> int:
        """Wait for the nth daemon to start and return its PID."""
        for _ in attempts(lambda: f"no daemon start {count} in {self.lines}", timeout, POLL):
            if len(self.pids) >= count:
                break
        return self.pids[count - 1]

    def check(self) -> None:
        """Assert that no two daemons ran concurrently."""
        assert not [words for words in self.lines if words[1] == "clash"], self.lines


class Legion:
    """The nodes of a test legion. Add nodes with `start`."""

    def __init__(self, masters: Masters, wire: VirtualNetwork, **options: object):
        """Create an empty legion. `options` are passed to `configure` for every node."""
        self.masters, self.wire, self.options = masters, wire, options
        self.journal = Journal(masters.directory / "journal")
        self.nodes: dict[int, Master] = {}

    def configure(
        self,
        number: int,
        *,
        valor: int = 10,
        quorum: int = 2,
        freq: int = FREQ,
        tolerance: int = TOLERANCE,
        cipher: str = "aes-256-cbc",
        secret: str = SECRET,
        unicast: bool = False,
        ipv6: bool = False,
        smart: bool = False,
        smart2: bool = False,
        etcd: str = "",
        before: str = "",
        words: str = "end=TERM",
        more: str = "",
    ) -> str:
        """Return the configuration of a node."""
        places = self.wire.places

        def address(each: int) -> str:
            place = places[each]
            return f"[{place.address6}]:{PORT}" if ipv6 else f"{place.address}:{PORT}"

        if etcd:
            lines = [f"legion-etcd = l {etcd} {tolerance}", f"legion-etcd-valor = l {valor}"]
        elif unicast:
            lines = [f"legion = l {address(number)} {valor} {cipher}:{secret.replace(' ', '-')}"]
            lines += [f"legion-node = l {address(each)}" for each in places if each != number]
        else:
            group = f"[ff15::91]:{PORT}" if ipv6 else f"{MULTICAST}:{PORT}"
            lines = [f"legion-mcast = l {group} {valor} {cipher}:{secret.replace(' ', '-')}"]
        if not etcd:
            lines += [
                f"legion-quorum = l {quorum}",
                f"legion-freq = {freq}",
                f"legion-tolerance = {tolerance}",
            ]
        command = f"{before}{sys.executable} -I -S {SOLE} {self.journal.path} {words}"
        pidfile = f"{self.masters.directory}/sole-{number}.pid"
        if smart2:
            lines.append(f"legion-smart-attach-daemon2 = l {pidfile} {command}")
        elif smart:
            lines.append(f"legion-smart-attach-daemon = l {pidfile} {command} pidfile={pidfile}")
        else:
            lines.append(f"legion-attach-daemon = l {command}")
        return "\n".join(["[lowsuper]", *lines, more, ""])

    def start(self, number: int, **options: object) -> Master:
        """Start a node's master and wait until it is ready, but not for an election."""
        text = self.configure(number, **{**self.options, **options})
        node = self.masters.begin(
            text, name=f"node{number}.ini", prefix=self.wire.places[number].prefix
        )
        self.nodes[number] = node
        return node.wait_ready()

    def start_uwsgi(self, number: int, **options: object) -> Master:
        """Start a uWSGI node whose daemon is a process group leader."""
        text = self.configure(number, **{**self.options, **options})
        text = text.replace("[lowsuper]", "[uwsgi]\nmaster = true")
        text = text.replace(f"l {sys.executable}", f"l exec {sys.executable}")
        path = self.masters.directory / f"node{number}.ini"
        path.write_text(text)
        node = Uwsgi(
            uwsgi_binary(),
            str(path),
            cwd=self.masters.directory,
            prefix=self.wire.places[number].prefix,
        )
        self.nodes[number] = self.masters.adopt(node)
        return node.wait_ready()

    def start_all(self, **options: object) -> None:
        for number in self.wire.places:
            self.start(number, **options)

    def pass_time(self, seconds: float) -> None:
        """Wait while draining the masters' output, so that they never block on a pipe."""
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            for node in self.nodes.values():
                node.drain()
            time.sleep(min(left, 0.05))  # short, so that no pipe fills up

    def agent_of(self, number: int) -> int:
        """Return the pid of a node's agent."""
        for pid in children_of(self.nodes[number].pid):
            if "lowsuper.legion.agent" in cmdline_of(pid):
                return pid
        raise AssertionError(f"node {number} has no agent")

    def lord(self) -> int:
        """Return the number of the node whose daemon runs."""
        pid = self.journal.pids[-1]
        for number, node in self.nodes.items():
            if pid in node.family():
                return number
        for node in self.nodes.values():
            node.drain()
        texts = "\n".join(node.text for node in self.nodes.values())
        raise AssertionError(f"process {pid} belongs to no node: {self.journal.lines}\n{texts}")

    def close(self) -> None:
        """Stop all nodes and kill any processes that uWSGI left behind."""
        uwsgi_nodes = [node for node in self.nodes.values() if isinstance(node, Uwsgi)]
        for node in uwsgi_nodes:
            node.kill_if_alive()
        for node in uwsgi_nodes:
            kill_all(node.family())
        self.masters.end()

    def others(self, number: int) -> list[int]:
        return [each for each in self.nodes if each != number]


def freeze(pid: int) -> None:
    os.kill(pid, signal.SIGSTOP)


def thaw(pid: int) -> None:
    os.kill(pid, signal.SIGCONT)
