"""Soak test: randomly start and kill masters and smart daemons, and corrupt pidfiles.

After each burst of operations, exactly one instance of each daemon must run, and a master must
report it as up. Its pidfile must be correct unless the test corrupted it, and its PID unchanged
unless the test killed it. Bystanders must receive no signal. Each daemon holds a lock or a port
to detect a duplicate instance.

Environment: LOWSUPER_SOAK_SEED (a number, or `random`), LOWSUPER_SOAK_OPERATIONS.
"""

from __future__ import annotations

import os
import random
import re
import signal
import time
from pathlib import Path

import pytest

from tests.support.effort import times
from tests.support.live.smart_daemons import (
    SOLE,
    Bystanders,
    MarkedDaemon,
    pid_up,
    query_states,
    show,
)
from tests.support.masters import (
    DEADLINE,
    DOMAIN_TYPES,
    Master,
    domain_type_options,
    find_program,
    kill_all,
    status_of,
)
from tests.support.ports import free_port

SEED = os.environ.get("LOWSUPER_SOAK_SEED", "3")
OPERATIONS = int(os.environ.get("LOWSUPER_SOAK_OPERATIONS", "0")) or times(120)
SOAKS = {"cgroup": OPERATIONS, "shim": OPERATIONS // 3, "pidns": OPERATIONS // 3}
BURSTS = (1, 1, 1, 2, 2, 3)
KEYS = "start_timeout=5,freq=5,max_throttle=20ms,stop_timeout=5"
CLASH = r"clash|Address already in use|failed to listen"


class Walk:
    """A random walk: two master slots, their shared daemons, and the expected state."""

    def __init__(self, masters, bystanders: Bystanders, *, seed: int, domain_type: str):
        self.masters, self.bystanders, self.random = masters, bystanders, random.Random(seed)
        self.directory = masters.directory
        port, memcached = free_port(), find_program("memcached")
        pidfiles = {name: self.directory / f"{name}.pid" for name in ("cache", "self", "fore")}
        journals = {name: self.directory / f"{name}.journal" for name in ("self", "fore")}
        self.journals = list(journals.values())
        self.daemons = [
            MarkedDaemon("cache", pidfiles["cache"], str(pidfiles["cache"])),
            MarkedDaemon("self", pidfiles["self"], str(journals["self"])),
            MarkedDaemon("fore", pidfiles["fore"], str(journals["fore"])),
        ]
        commands = {
            "cache": f"{memcached} -d -P {pidfiles['cache']} -l 127.0.0.1 -p {port} -U 0 -u root",
            "self": f"{SOLE} {journals['self']} background pidfile={pidfiles['self']}",
            "fore": f"{SOLE} {journals['fore']}",
        }
        self.is_inner = domain_type == "pidns"  # which pid the daemons write to their pidfiles
        keys = f"{KEYS},{DOMAIN_TYPES[domain_type]}" if DOMAIN_TYPES[domain_type] else KEYS
        text = domain_type_options(domain_type)
        text += "".join(
            f"attach-daemon2 = cmd={command},pidfile={pidfiles[name]},name={name},{keys}"
            f"{',daemonize' if name == 'fore' else ''}\n"
            for name, command in commands.items()
        )
        self.files = [masters.write(text, f"{place}.ini") for place in "ab"]
        self.live: list[Master | None] = [None, None]
        self.all: list[Master] = []
        self.expected: dict[str, int] = {}  # pids at the last steady state
        self.found: dict[str, int] = {}
        self.spoiled: set[str] = set()  # pidfiles that the walk has spoiled
        self.killed: set[str] = set()  # daemons that the walk has killed since
        self.done: list[str] = []

    # Operations.

    def launch(self, place: int, *, wait: bool = True) -> Master:
        master = self.live[place] = self.masters.launch(str(self.files[place]))
        self.all.append(master)
        if wait:
            master.wait_ready()
        return master

    def start(self, place: int) -> None:
        """Start the first master, or a concurrent second one, unless it is already running."""
        if self.live[place] is None:
            self.launch(place)

    def kill_master(self, place: int) -> None:
        master = self.live[place]
        if master is not None:
            master.kill()
            self.live[place] = None

    def stop(self, place: int) -> None:
        master = self.live[place]
        if master is not None:
            assert master.stop() == 0, master.text
            self.live[place] = None

    def reload(self, place: int) -> None:
        master = self.live[place]
        if master is not None:
            master.signal(signal.SIGHUP)
            master.wait_event("ReloadCompleted")

    def restart(self, place: int) -> None:
        """Kill a master and start the next one at once; it may be killed before it is ready."""
        self.kill_master(place)
        master = self.launch(place, wait=False)
        if self.random.random() < 0.3:
            master._read(self.random.uniform(0.0, 0.2))
            self.kill_master(place)
            master = self.launch(place, wait=False)
        master.wait_ready()

    def kill_daemon(self, _: int) -> None:
        daemon = self.random.choice(self.daemons)
        self.killed.add(daemon.name)
        kill_all(daemon.running())

    def remove(self, _: int) -> None:
        self._spoil().unlink(missing_ok=True)

    def garble(self, _: int) -> None:
        text = self.random.choice(
            ["", "nonsense\n", "-1\n", "0\n", "99999999999\n", "\0\0", "12 34\n"]
        )
        self._spoil().write_text(text)

    def swap(self, _: int) -> None:
        """Write the pid of an unrelated live process to a pidfile."""
        path = self._spoil()
        strangers = [one.pid for one in self.bystanders.all] + [1, os.getpid()]
        strangers += [master.pid for master in self.live if master is not None]
        strangers += [daemon.named() for daemon in self.daemons if daemon.pidfile != path]
        text = f"{self.random.choice(strangers)}\n"
        if self.random.random() < 0.5:
            path.write_text(text)
        else:
            other = path.with_suffix(".other")
            other.write_text(text)
            other.rename(path)

    def _spoil(self) -> Path:
        daemon = self.random.choice(self.daemons)
        self.spoiled.add(daemon.name)
        return daemon.pidfile

    # The walk.

    def run(self, operations: int) -> None:
        weighted = [
            (self.start, 5), (self.kill_master, 3), (self.stop, 2), (self.reload, 3),
            (self.restart, 3), (self.kill_daemon, 6), (self.remove, 2), (self.garble, 2),
            (self.swap, 3),
        ]  # fmt: skip
        choices, weights = zip(*weighted, strict=True)
        while len(self.done) < operations:
            for _ in range(self.random.choice(BURSTS)):
                (operation,) = self.random.choices(choices, weights)
                place = 0 if self.random.random() < 0.7 else 1
                self.done.append(f"{operation.__name__} {place}")
                operation(place)
            self.settle()

    def settle(self) -> None:
        """Wait for a steady state and check the invariants."""
        end = time.monotonic() + DEADLINE
        while wrong := self.find_wrong():
            assert time.monotonic() < end, wrong
            for master in self.live:
                if master is not None:
                    master._read(0.01)
        for daemon in self.daemons:
            pid = self.found[daemon.name]
            before = self.expected.get(daemon.name, 0)
            if before and daemon.name not in self.killed:
                assert pid == before, f"{daemon.name} is {pid} now, and nobody killed {before}"
            self.expected[daemon.name] = pid
            if self.has_correct_pid(daemon, pid):
                self.spoiled.discard(daemon.name)
        if self.masters_live():
            self.killed.clear()
        assert not self.bystanders.problems()

    def masters_live(self) -> list[Master]:
        return [master for master in self.live if master is not None]

    def find_wrong(self) -> str:
        """Return why the state is not yet steady, or ""."""
        states = [query_states(master, self.names) for master in self.masters_live()]
        for daemon in self.daemons:
            running = daemon.running()
            if len(running) > 1:
                return f"{daemon.name} runs more than once: {show(running)}"
            (self.found[daemon.name],) = running or {0}
            if not states:
                continue
            said = [state[daemon.name] for state in states]
            up = [pid for pid in map(pid_up, said) if pid]
            if len(up) != 1 or running != {up[0]}:
                return f"{daemon.name}: {said}, and there run {show(running)}"
            others = len(said) - said.count("another master manages its pidfile")
            if others != 1:
                return f"{daemon.name}: {said}"
            may_lie = daemon.name in self.spoiled and daemon.name != "fore"
            if not self.has_correct_pid(daemon, up[0]) and not may_lie:
                return f"{daemon.name} is {up[0]}, but its pidfile names {daemon.named()}"
        return ""

    def has_correct_pid(self, daemon: MarkedDaemon, pid: int) -> bool:
        """Return whether a pidfile holds this process's pid in the writer's namespace."""
        if not pid:
            return False
        if self.is_inner and daemon.name != "fore":
            pid = int(status_of(pid)["NSpid"].split()[-1])
        return daemon.named() == pid

    @property
    def names(self) -> list[str]:
        return [daemon.name for daemon in self.daemons]

    # Afterwards.

    def check_whole(self) -> None:
        """Check the properties that apply to the walk as a whole."""
        for master in self.all:
            assert not master.has_line(CLASH), master.text
            assert not master.has_line("Traceback|Error"), master.text
        # If a master is killed before it records a start, the next master stops that instance.
        known = {
            pid
            for master in self.all
            for pid in re.findall(r"(?:started|adopted, running .*?), pid (\d+)", master.text)
        }
        may_signal = any(master.has_line("not ready after") for master in self.all)
        for journal in self.journals:
            text = journal.read_text()
            assert "clash" not in text, text
            ended = set(re.findall(r"^(\d+) TERM", text, re.MULTILINE))
            assert may_signal or self.is_inner or not ended & known, text

    def end(self) -> None:
        """Stop everything and check for leftovers."""
        for place in (0, 1):
            self.stop(place)
        for daemon in self.daemons:
            kill_all(daemon.running())
        for place, path in enumerate(self.files):
            self.masters.write("attach-daemon = {D}/say_signals.py TERM\n", path.name)
            self.launch(place)
            self.stop(place)
        assert self.masters.survivors() <= {one.pid for one in self.bystanders.all}
        assert not self.masters.cgroups()
        kept = {path.suffix for path in (self.directory / "state").iterdir()}
        assert kept <= {".lock", ".record"}, kept
        assert len(list((self.directory / "state").iterdir())) <= 2 * len(self.daemons)

    def history(self) -> str:
        texts = [f"master {master.pid}:\n{master.text}" for master in self.all[-4:]]
        return "\n".join([*texts, "operations: " + ", ".join(self.done[-20:])])


@pytest.fixture
def bystanders(tmp_path):
    found = Bystanders(tmp_path)
    yield found
    found.close()


@pytest.mark.slow
@pytest.mark.parametrize(("domain_type", "operations"), SOAKS.items())
def test_soak(masters, bystanders, domain_type, operations):
    """Hundreds of random operations on a real memcached and two other daemons."""
    seed = random.randrange(1 << 32) if SEED == "random" else int(SEED)
    masters.allow_survivors()
    for name in ("one", "two"):
        bystanders.add(name)
    walk = Walk(masters, bystanders, seed=seed, domain_type=domain_type)
    try:
        walk.run(operations)
        walk.check_whole()
        walk.end()
    except BaseException as error:
        done = f"LOWSUPER_SOAK_SEED={seed}, after {len(walk.done)} operations"
        error.add_note(f"{done}\n{walk.history()}")
        raise
