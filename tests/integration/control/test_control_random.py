"""Random concurrent requests to a real master.

Several clients start, stop, signal and kill daemons and load different configurations. Restoring
the first configuration must then restore the initial state.

SEED=n repeats the random choices, but not their timing. LOWSUPER_EFFORT=20 runs 20 rounds.
"""

from __future__ import annotations

import contextlib
import os
import random
import re
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import lowsuper
from tests.support.control import Client, socket_of
from tests.support.effort import times
from tests.support.live.descriptors import read_idle_fds
from tests.support.live.smart_daemons import SOLE
from tests.support.masters import (
    DEADLINE,
    IS_ROOT,
    NOBODY,
    children_of,
    describe,
    members_of,
    name_of,
    read_environ,
    wait_gone,
)
from tests.support.pidfds import pidfd_open, pidfd_send_signal
from tests.support.seeds import SEED

CLIENTS = 4
OPERATIONS = 60  # per client and round
ROUNDS = times(1)
SOON = DEADLINE - 2  # lets the master name the late daemon before the client times out
PLAIN, SMART = "abcde", "xy"
REFUSALS = {"not-possible", "unknown-name", "failed", "timeout"}

ALONE = f"command = {SOLE} {{T}}/NAME end=TERM"
CALM = {
    ALONE: 1,
    f"command = {SOLE} {{T}}/NAME\nstop_timeout = 0.1s": 1,
    "command = {D}/double_fork.sh": 2,
    "command = {D}/setsid_children.sh\nstop_timeout = 0.1s": 4,
}
"""Daemons that come to rest, and how many processes each has then."""

WILD = (
    *CALM,
    "command = sh -c 'sleep 0.02; exit 1'\nbackoff = 1ms..50ms",
    "command = sh -c 'exit 1'\nbackoff = 1ms..1ms\nmax_restarts = 5/60s",
    "command = {D}/leaves_children.sh\nbackoff = 10ms..50ms",
    "command = /nonexistent/program\nbackoff = 1ms..20ms",
    "command = sleep 1000\nready = file:{T}/never\nstart_timeout = 0.1s\nbackoff = 1ms..1ms",
    "command = true\ntype = oneshot",
)
LOGS = ("", "log = ring", "log = {T}/NAME.log", "log = {T}/NAME.log\nlog_maxsize = 1M")


def pick_config(rng: random.Random, kinds: dict[str, str]) -> str:
    """Return a configuration of these daemons, whose processes are known by the variable WHO."""
    names = list(kinds)
    return "".join(
        pick_daemon(rng, name, kind, names[:place])
        for place, (name, kind) in enumerate(kinds.items())
    )


def pick_daemon(rng: random.Random, name: str, kind: str, before: list[str]) -> str:
    lines = [f"[daemon:{name}]", kind, f"env = WHO={name}"]
    if name in SMART:
        lines += ["pidfile = {T}/NAME.pid", "daemonize = true"]
    lines += [rng.choice(LOGS), rng.choice(("", "groups = odd"))]
    if before and rng.random() < 0.3:
        lines.append(f"requires = {rng.choice(before)}")
    if IS_ROOT and ("sleep" in kind or "children" in kind):
        lines.append(rng.choice(("", "ns_pid = true", f"uid = {NOBODY}\ngid = {NOBODY}")))
    return "\n".join(lines).replace("NAME", name) + "\n"


class Site:
    """A master and the state that clients have requested."""

    def __init__(self, masters, seed: int):
        rng = random.Random(seed)
        kinds = {name: rng.choice(list(CALM)) for name in PLAIN} | dict.fromkeys(SMART, ALONE)
        self.counts = {name: CALM[kind] for name, kind in kinds.items()}
        # Disable spare processes: on a busy host, only some daemons would have one by the end.
        calm = {name: f"{kind}\nquick_restart = false" for name, kind in kinds.items()}
        self.text = pick_config(rng, kinds | {name: calm[name] for name in PLAIN})
        self.masters, self.master = masters, masters.start(self.text)
        self.path = socket_of(masters)
        self.writing = threading.Lock()
        self.done: list[str] = []

    def write(self, text: str) -> None:
        with self.writing:
            self.masters.write(text)

    def find_all(self) -> set[int]:
        """Return all processes of the master, including the guard, which has no environment."""
        return {*self.master.family(), *children_of(self.master.pid)}

    def find_processes(self) -> dict[str, set[int]]:
        """Return the processes of each daemon, by their environment, and its own as ""."""
        found: dict[str, set[int]] = {"": set()}
        for pid in self.find_all():
            words = read_environ(str(pid)).split(b"\0")
            who = next((word[4:].decode() for word in words if word.startswith(b"WHO=")), "")
            found.setdefault("" if name_of(pid).startswith("lowsuper") else who, set()).add(pid)
        return found

    def find_clashes(self) -> list[str]:
        """Return the daemons that ever had two simultaneous instances."""
        journals = [self.masters.directory / name for name in self.counts]
        return [path.name for path in journals if path.exists() and "clash" in path.read_text()]

    def restart(self) -> None:
        """Restart all daemons, because descriptor use differs after a first start or adoption."""
        with Client(self.path) as client:
            runs = client.done("restart", "*")["runs"]
            client.wait("ready", "*", past=runs, timeout=SOON)
        self.expect_order()

    def expect_order(self) -> None:
        """Wait until the state matches the initial configuration."""
        end = time.monotonic() + DEADLINE
        with Client(self.path) as client:
            while wrong := self.find_wrong(client):
                assert time.monotonic() < end, wrong
                self.master._read(0.05)

    def find_wrong(self, client: Client) -> str:
        """Describe any deviation from the configuration, or return ""."""
        daemons = {each["name"]: each for each in client.done("status")["daemons"]}
        assert list(daemons) == list(self.counts)
        processes = self.find_processes()
        own = Counter(map(name_of, processes.pop("")))
        if own["lowsuper-guard"] > 1:
            return f"{own}"
        for name, each in daemons.items():
            pids = processes.pop(name, set())
            if each["state"] not in ("running", "ready") or each["pid"] not in pids:
                return f"{each} has {describe(pids)}"
            if len(pids) != self.counts[name]:
                return f"{name} is not {self.counts[name]} processes: {describe(pids)}"
            if each["leaf"] and not pids <= members_of(Path(each["leaf"])):
                return f"{name} is not in {each['leaf']}: {describe(pids)}"
        if processes:
            return f"nobody's: {processes}"
        leaves = {each["leaf"] for each in daemons.values() if each["leaf"]}
        there = {str(path) for base in self.masters.cgroups() for path in base.glob("*/*/")}
        return "" if there <= leaves else f"cgroups of nobody: {there - leaves}"


class RandomClient:
    """A client whose behaviour depends only on the seed."""

    def __init__(self, site: Site, seed: str):
        self.site, self.rng = site, random.Random(seed)
        self.client = Client(site.path)

    def run(self) -> None:
        choices = {
            self.ask: 8, self.wait: 3, self.send_query: 2, self.send: 2, self.kill: 3,
            self.send_command: 3,
            self.configure: 3, self.load: 2, self.leave: 1, self.pause: 3,
        }  # fmt: skip
        with self.client:
            for _ in range(OPERATIONS):
                (act,) = self.rng.choices(list(choices), choices.values())
                self.note(act.__name__)
                act()

    def note(self, *words: object) -> None:
        self.site.done.append(" ".join(map(str, words)))

    def pick_names(self) -> list[str]:
        if self.rng.random() < 0.2:
            return [self.rng.choice(("*", "[a-c]", "odd", "nobody"))]
        return self.rng.sample(PLAIN + SMART, self.rng.choice((1, 1, 2, 3)))

    def request(self, verb: str, *names: str, **fields) -> None:
        self.note(verb, *names, fields)
        found = self.client.ask(verb, *names, **fields)
        assert found["ok"] or found["error"] in REFUSALS, found

    # Client actions.

    def ask(self) -> None:
        verb = self.rng.choice(("start", "start", "stop", "restart", "try-restart", "reset-failed"))
        self.request(verb, *self.pick_names())

    def wait(self) -> None:
        goal = self.rng.choice(("running", "ready", "stopped", "exited"))
        timeout = self.rng.choice((0, 0.01, 0.1))
        self.request("wait", *self.pick_names(), **{"for": goal, "timeout": timeout})

    def send_query(self) -> None:
        verb = self.rng.choice(("status", "why", "logs", "diff"))
        named = {} if verb in ("status", "diff") else {"name": self.rng.choice(PLAIN + SMART)}
        self.request(verb, **named)

    def send(self) -> None:
        number = self.rng.choice(("HUP", "TERM", "KILL", "USR1"))
        self.request("signal", *self.pick_names(), signal=number)

    def kill(self) -> None:
        """Kill any process of the master's, except a shim, whose descendants would escape."""
        pids = sorted(self.site.find_all())
        if not pids:
            return  # even the guard is briefly absent
        pid = self.rng.choice(pids)
        with contextlib.suppress(ProcessLookupError):
            pidfd = pidfd_open(pid)
            try:
                is_reused = pid not in self.site.find_all()
                if not is_reused and name_of(pid) != "lowsuper-shim":
                    self.note("kill", describe([pid]))
                    pidfd_send_signal(pidfd, signal.SIGKILL)
            finally:
                os.close(pidfd)

    def send_command(self) -> None:
        """Send a request and wait for its result, as a script would."""
        with lowsuper.connect(self.site.path) as master:
            act = self.rng.choice((master.start, master.restart, master.try_restart, master.stop))
            try:
                act(self.pick_names(), timeout=self.rng.choice((0.01, 0.3)))
            except lowsuper.ClientError as error:
                if error.code not in REFUSALS:
                    raise

    def configure(self) -> None:
        names = [name for name in PLAIN + SMART if self.rng.random() < 0.8]
        kinds = {name: ALONE if name in SMART else self.rng.choice(WILD) for name in names}
        text = pick_config(self.rng, kinds)
        self.site.write(text if self.rng.random() < 0.9 else text + "nonsense = 1\n")
        self.load()

    def load(self) -> None:
        verb = self.rng.choice(("apply", "apply", "reload", "SIGHUP"))
        if verb == "SIGHUP":
            self.site.master.signal(signal.SIGHUP)
        else:
            self.request(verb)

    def leave(self) -> None:
        """Send a request and disconnect without reading the response."""
        with Client(self.site.path) as client:
            client.send(b'{"do":"restart","names":["*"]}\n{"do":"apply"}\n{"do":"events"}\n')

    def pause(self) -> None:
        """Sleep to vary the timing, not to wait for an event."""
        time.sleep(self.rng.choice((0.001, 0.01, 0.1)))


TEE = Counter(
    {
        "/memfd:lowsuperoutput (deleted)": 1,
        "/dev/null": 2,
        "anon_inode:[pidfd]": 1,
        "socket:[]": 1,
    }
)
"""What passes on the output of daemons is there from the first on that has such an output."""


def list_fds(pid: int) -> Counter[str]:
    """Return the descriptor targets of a process, with numbers removed.

    Whether a cgroup is watched for becoming empty depends on how its last process exited.
    """
    links = read_idle_fds(pid).values()
    number = re.compile(r"=[\da-f]+|[\d-]+")  # run FIFOs have a hexadecimal one
    return Counter(number.sub("", each) for each in links if "cgroup.events" not in each)


def make_noise(site: Site, seed: str) -> None:
    crowd = [RandomClient(site, f"{seed} {number}") for number in range(CLIENTS)]
    with ThreadPoolExecutor(CLIENTS) as pool:
        runs = [pool.submit(each.run) for each in crowd]
        while not all(run.done() for run in runs):
            site.master._read(0.1)
    for run in runs:
        run.result()


def play(site: Site, seed: int) -> None:
    site.restart()
    site.master.wait_idle()
    fds = list_fds(site.master.pid)
    # Another configuration may give a log a run FIFO, and a rotated log keeps its last one.
    fds.update({each for each in fds if each.endswith(".fifo")})
    for number in range(ROUNDS):
        make_noise(site, f"{seed} {number}")
        site.write(site.text)
        with Client(site.path) as client:
            client.done("reload")
            client.done("start", "*")
        site.expect_order()
        site.restart()
        site.master.wait_idle(1.2)  # longer than it takes to start another log process
        more = list_fds(site.master.pid) - fds - TEE
        assert not more
        site.master.expect_silence("Traceback")
        assert not site.find_clashes()
    with Client(site.path) as client:
        client.done("stop", "*")
        client.wait("stopped", "*", timeout=SOON)
    assert site.master.stop() == 0
    for pid in site.masters.survivors():  # a log process exits when its last writer does
        wait_gone(pid, DEADLINE)
    assert not site.masters.cgroups()


@pytest.mark.slow
def test_concurrent_random_operations_keep_the_master_consistent(masters):
    masters.allow_survivors()
    site = Site(masters, SEED)
    try:
        play(site, SEED)
    except BaseException as error:
        done = "\n".join(site.done[-40:])
        with contextlib.suppress(OSError):
            site.master.signal(signal.SIGUSR1)  # a responsive master logs each daemon's status
            site.master._read(1.0)
        site.master.drain()
        error.add_note(f"SEED={SEED}\n{site.master.text[-8000:]}\nthe last operations:\n{done}")
        raise
