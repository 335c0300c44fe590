"""Three seeded campaigns with real processes. All need root.

    python tests/integration/campaigns/life.py [--seed N] [--for 1h]
        [--only combinations|deployments|faults]

combinations: daemon features, states and operations are combined pairwise, and a checker asserts
the six invariants. See the package `combinations`.

deployments: good and faulty releases are deployed while a client sends requests. See the module
`combinations.deployment`. This campaign gets a tenth of the time unless it is the only one.

faults: a master runs thirty daemons. Daemons, their children, masters and auxiliary processes are
killed or stopped, pidfiles are corrupted and disks fill up, while clients send requests. Afterwards
each daemon must run exactly once, with the pid that status and pidfile show, and no log line may be
missing. This campaign gets a tenth of the time unless it is the only one.

A seed determines the configuration and the actions, but not their exact timing. A run continues
after a violation, prints its seed, and exits with status 1 at the end.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

if not __package__:  # run as a script
    sys.path[0] = str(Path(__file__).resolve().parents[3])

from lowsuper.core.base.units import SECOND, parse_duration
from lowsuper.linux import native
from tests.integration.combinations import deployment, plan, runner
from tests.support.control import Client, socket_of
from tests.support.hosts import jails
from tests.support.live.hostile_clients import mount
from tests.support.live.smart_daemons import Bystanders, read_number
from tests.support.masters import (
    DAEMONS,
    DEADLINE,
    Master,
    Masters,
    children_of,
    describe,
    is_alive,
    kill_all,
    members_of,
    name_of,
)
from tests.support.pidfds import pidfd_open, pidfd_send_signal

ROUNDS = 5  # in a whole life
DISKS = {"state": "3m", "logs": "4m", "pids": "256k", ".run": "256k"}
PLAIN = {
    **{f"plain{number}": f"kids={number % 3}" for number in range(6)},
    "deaf": "kids=1 deaf\nstop_timeout = 0.3s",
    "forks": "background",
    "shell": "; true",
    "short": "ends=900",
    "longer": "ends=3500 kids=1",
    "inner0": "kids=2\nns_pid = true",
    "inner1": "background\nns_pid = true",
    "ready": "fd=5\nready = fd:5",
    "after": "kids=1\nrequires = ready",
    "last": "fd=7\nready = fd:7\nwants = after",
    "ring": "lines=50\nlog = ring",
    "lines": "lines=100\nlog = {T}/logs/NAME.log\nlog_maxsize = 20k\nlog_backups = 99",
    "tail": "lines=20 kids=1\nlog = {T}/logs/NAME.log",
}
OWN = "pidfile={T}/pids/NAME.pid"
SMART = {
    **{f"own{number}": f"{OWN} kids={number}" for number in range(3)},
    **{f"back{number}": f"{OWN} background kids={number}" for number in range(3)},
    **{f"fore{number}": f"kids={number}\ndaemonize = true" for number in range(3)},
    "pidns": "\ndaemonize = true\nns_pid = true",
    "smartlines": f"{OWN} lines=50\nlog = {{T}}/logs/NAME.log\nlog_maxsize = 20k\nlog_backups = 99",
}
DAEMON = """
[daemon:NAME]
command = {P} {T}/NAME {0}
backoff = 0.1s..1s
env = ROUND={1}
"""
ALL = (*PLAIN, *SMART)
RESTLESS = ("short", "longer")  # they may be between two runs
UNNAMED = ("shell", "forks", "inner1")  # their first process is not the one that stays
LOGGED = ("lines", "tail", "smartlines")


def build(directory: Path) -> str:
    """Return the program that the daemons are; it is made if it is not there."""
    path = directory / "lives"
    if not path.exists():
        subprocess.run(["cc", "-static", "-o", path, DAEMONS / "lives.c"], check=True)
    return str(path)


class FaultRun:
    """One life. `play` raises AssertionError when the judge finds something."""

    def __init__(self, masters: Masters, bystanders: Bystanders, program: str, seed: int):
        masters.allow_survivors()
        self.masters, self.program, self.rng = masters, program, random.Random(seed)
        self.place = masters.directory
        self.bystander = bystanders.add("bystander")
        self.changed: dict[str, int] = {}  # in which round a daemon was last changed
        self.absent: set[str] = set()
        self.all: list[Master] = []
        self.story: list[str] = []
        self.clients: list[threading.Thread] = []
        self.stopped: list[int] = []
        self.begun = time.monotonic()
        self.has_filled = False
        self.has_lost_count = False
        self.is_idle: list[tuple[float, str]] = []  # how long each took to come, and what last
        self.write()
        self.start()
        self.master.wait_ready()

    def note(self, *words: object) -> None:
        self.story.append(f"{time.monotonic() - self.begun:7.2f} {' '.join(map(str, words))}")

    def write(self) -> None:
        """Write the configuration as it is now."""
        text = ""
        for name, words in {**PLAIN, **SMART}.items():
            if name not in self.absent:
                text += DAEMON.replace("{0}", words).replace("{1}", str(self.changed.get(name, 0)))
                if name in SMART:
                    # A launch whose pidfile is lost cannot be told from a slow one.
                    text += "pidfile = {T}/pids/NAME.pid\nstart_timeout = 15s\n"
                text = text.replace("NAME", name)
        self.masters.write(text.replace("{P}", self.program))

    def start(self) -> None:
        self.master = self.masters.launch(str(self.place / "test.ini"))
        self.all.append(self.master)
        self.note("master", self.master.pid)

    def has_master(self) -> bool:
        return self.master._process.poll() is None

    # What there is.

    def find_processes(self) -> dict[str, set[int]]:
        """Return the first processes of each daemon, whatever they are in."""
        found: dict[str, set[int]] = {}
        start = f"{self.program}\0{self.place}/".encode()
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(OSError):
                line = Path(f"/proc/{pid}/cmdline").read_bytes()
                if line.startswith(start) and name_of(pid) == "lives" and is_alive(pid):
                    name = line.removeprefix(start).partition(b"\0")[0].decode()
                    found.setdefault(name, set()).add(pid)
        return found

    def find_helpers(self, name: str) -> list[int]:
        """Return the pids of guards, log processes or first processes of namespaces."""
        pids = {*children_of(self.master.pid), *children_of(os.getpid())}
        pids = pids.union(*map(members_of, self.masters.cgroups()))
        return sorted(pid for pid in pids if name_of(pid) == f"lowsuper-{name}" and is_alive(pid))

    # What happens.

    def send(self, pid: int, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            pidfd = pidfd_open(pid)
            try:
                pidfd_send_signal(pidfd, number)
            finally:
                os.close(pidfd)

    def pick(self) -> list[str]:
        present = [name for name in ALL if name not in self.absent]
        return self.rng.sample(present, self.rng.randint(1, 4))

    def kill(self) -> None:
        """Kill daemons, or some of their children."""
        names, processes = self.pick(), self.find_processes()
        for name in names:
            for pid in processes.get(name, ()):
                victims = [pid, *children_of(pid)] if self.rng.random() < 0.5 else [pid]
                victim = self.rng.choice(victims)
                self.note("  kills", name, victim)
                self.send(victim, signal.SIGKILL)

    def kill_all(self) -> None:
        for pids in self.find_processes().values():
            for pid in pids:
                self.send(pid, signal.SIGKILL)

    def stop(self) -> None:
        """Stop a daemon for a while."""
        for pid in self.find_processes().get(self.pick()[0], ()):
            self.stopped.append(pid)
            self.send(pid, signal.SIGSTOP)

    def ask(self, verb: str, *names: str) -> None:
        """Have one more client ask for something, and wait for the answer elsewhere."""

        def run() -> None:
            with contextlib.suppress(OSError, AssertionError, ValueError):
                with Client(socket_of(self.masters)) as client:
                    answer = client.ask(verb, *names)
                problem = "" if answer["ok"] else answer["error"]
                self.note("  done" if not problem else f"  {problem}", verb, *names)

        self.note("  asks", verb, *names)
        self.clients.append(threading.Thread(target=run, daemon=True))
        self.clients[-1].start()

    def send_random_request(self) -> None:
        verbs = ("start", "stop", "restart", "restart", "try-restart")
        self.ask(self.rng.choice(verbs), *self.pick())

    def configure(self) -> None:
        """Change some daemons, take others away, and bring them back."""
        for name in self.pick():
            if self.rng.random() < 0.7 or name in ("ready", "after"):
                self.changed[name] = self.changed.get(name, 0) + 1
            else:
                self.absent ^= {name}
        self.write()
        self.ask(self.rng.choice(("apply", "apply", "reload")))

    def load(self) -> None:
        self.ask(self.rng.choice(("apply", "reload")))

    def hang_up(self) -> None:
        # Before it has a handler a SIGHUP ends it, as any program.
        if self.has_master() and self.master.has_event("StartupCompleted"):
            self.master.signal(signal.SIGHUP)

    def kill_master(self) -> None:
        self.master.kill()
        self.start()

    def shut_down(self) -> None:
        if self.has_master():
            self.master.signal(signal.SIGTERM)
            self.master.signal(signal.SIGCONT)
            self.note("  it ends with", self.master.wait())
        self.start()

    def stop_master(self) -> None:
        self.stopped.append(self.master.pid)
        self.send(self.master.pid, signal.SIGSTOP)

    def kill_helper(self) -> None:
        kind = self.rng.choice(("guard", "logger", "nsinit"))
        pids = self.find_helpers(kind)
        if pids:
            self.note("  kills", kind)
            # How many lines found no room is told when there is some, by who has counted them.
            self.has_lost_count |= kind == "logger" and (self.place / "logs/.full").exists()
            self.send(self.rng.choice(pids), signal.SIGKILL)

    def stop_helper(self) -> None:
        pids = self.find_helpers(self.rng.choice(("guard", "logger")))
        if pids:
            self.stopped.append(self.rng.choice(pids))
            self.note("  stops", name_of(self.stopped[-1]))
            self.send(self.stopped[-1], signal.SIGSTOP)

    def remove_socket(self) -> None:
        Path(socket_of(self.masters)).unlink(missing_ok=True)

    def send_partial_requests(self) -> None:
        """Have many clients come, say half of something, and go."""
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            for _ in range(30):
                client = stack.enter_context(Client(socket_of(self.masters)))
                client.send(b'{"do":"status"}\n{"do":"restart","names":["*')

    def corrupt_pidfile(self) -> None:
        """Remove a pidfile, or let it say something else."""
        name = self.rng.choice(list(SMART))
        path = self.place / "pids" / f"{name}.pid"
        text = self.rng.choice(("", "x\n", "1\n", "1", f"{self.master.pid}\n", "4194000\n", None))
        if self.rng.random() < 0.4:
            others = self.find_processes().get(self.pick()[0], ())
            text = f"{self.rng.choice((self.bystander.pid, *others))}\n"
        self.note("  pidfile of", name, repr(text))
        with contextlib.suppress(OSError):
            if text is None:
                path.unlink()
            else:
                other = path.with_suffix(".other")
                other.write_text(text)
                other.rename(path)

    def fill(self) -> None:
        disk = self.rng.choice(list(DISKS))
        self.note("  full:", disk)
        self.has_filled = True
        with contextlib.suppress(OSError), (self.place / disk / ".full").open("wb", 0) as file:
            while True:
                file.write(b"x" * 4096)

    def pause(self) -> None:
        self.wait(self.rng.choice((0.01, 0.1, 0.5)))

    def wait(self, seconds: float) -> None:
        """Let time pass; what the masters say is read meanwhile."""
        end = time.monotonic() + seconds
        known = {self.bystander.pid, *(master.pid for master in self.all)}
        for pid in {*children_of(os.getpid())} - known:
            # As init does it: who leaves no zombies would have a master wait for one.
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
        while (left := end - time.monotonic()) > 0:
            if not self.master._read(min(left, 0.05)):
                time.sleep(min(left, 0.05))  # the master has exited, so the read did not wait

    # The judge.

    def stop_faults(self) -> None:
        """End all trouble, and have everything run that is configured."""
        for disk in DISKS:
            (self.place / disk / ".full").unlink(missing_ok=True)
        for pid in self.stopped:
            self.send(pid, signal.SIGCONT)
        self.stopped.clear()
        for client in self.clients:
            while client.is_alive():
                self.wait(0.01)
        self.clients.clear()
        if not self.has_master():
            code = self.master.wait()
            self.note("  the master has ended with", code)
            assert self.has_filled, f"the master has ended with {code}"
            self.start()  # it may refuse to begin without a place for its socket
        self.has_filled = False

    def verify(self) -> None:
        """Wait until all is as it must be."""
        self.stop_faults()
        begun, asks = time.monotonic(), 0.0
        wrong = last = "nobody has looked"
        while wrong:
            if time.monotonic() > asks:
                asks = time.monotonic() + 5  # what a full disk has spoiled is asked for once more
                self.ask("apply")
                self.ask("start", "*")
            self.wait(0.1)
            wrong = self.find_wrong()
            last = wrong or last
            assert not wrong or time.monotonic() < begun + 2 * DEADLINE, wrong
        self.is_idle.append((time.monotonic() - begun, last))
        clashes = [name for name in ALL if "clash" in self.read(self.place / name)]
        assert not clashes, f"ran beside themselves: {clashes}"

    def read(self, path: Path) -> str:
        return path.read_text(errors="replace") if path.exists() else ""

    def find_wrong(self) -> str:
        """Return what is not as it must be, or ""."""
        assert self.has_master(), f"the master has ended with {self.master.wait()}"
        try:
            with Client(socket_of(self.masters)) as client:
                said = {each["name"]: each for each in client.done("status")["daemons"]}
        except (OSError, AssertionError) as error:
            return f"no answer: {error!r}"
        processes = self.find_processes()
        wanted = {*ALL} - self.absent
        if said.keys() != wanted:
            return f"it has {said.keys() ^ wanted} or has them not"
        for name, each in said.items():
            pids = processes.get(name, set())
            if len(pids) > 1:
                return f"{name} runs {len(pids)} times: {describe(pids)}"
            if name in RESTLESS and each["state"] in ("running", "ready", "backoff", "starting"):
                continue
            if each["state"] not in ("running", "ready") or not pids:
                return f"{name} is {each['state']} ({each['words']}) and runs as {describe(pids)}"
            if name not in UNNAMED and {each["pid"]} != pids:
                return f"{name} is said to be {each['pid']}, and is {describe(pids)}"
            if name.startswith("fore") and {read_number(Path(each["pidfile"]))} != pids:
                return f"the pidfile of {name} names {read_number(Path(each['pidfile']))}: {pids}"
        left = processes.keys() - wanted - {*SMART}
        return f"{left} are not configured and run" if left else ""

    def verify_log(self, name: str) -> None:
        """See that no line is missing that the log does not say is missing."""
        path = self.place / "logs" / f"{name}.log"
        files = sorted(path.parent.glob(f"{path.name}.*"), key=lambda file: -int(file.suffix[1:]))
        next_, lost, reported = Counter(), 0, 0
        for line in "".join(map(self.read, (*files, path))).splitlines():
            if match := re.fullmatch(rf"{name} (\d+) (\d+)", line):
                pid, number = map(int, match.groups())
                assert number >= next_[pid], f"{path}: {line!r} comes late, or twice"
                lost += number - next_[pid]
                next_[pid] = number + 1
            elif line != f"{self.place}/pids/{name}.pid: No space left on device":  # it says itself
                match = re.fullmatch(r"lowsuper: lines dropped: .*: (\d+)", line)
                assert match, f"{path}: {line!r} is no whole line"
                reported += int(match[1])
        if not self.has_lost_count:
            assert lost <= reported, f"{path}: {lost} lines are missing, and it tells of {reported}"

    # A whole life.

    def play(self, rounds: int) -> None:
        choices = {
            self.kill: 6, self.kill_all: 1, self.stop: 2, self.send_random_request: 6,
            self.configure: 3,
            self.load: 2, self.hang_up: 1, self.kill_master: 2, self.shut_down: 1,
            self.stop_master: 1, self.kill_helper: 3, self.stop_helper: 1, self.corrupt_pidfile: 3,
            self.fill: 2, self.remove_socket: 1, self.send_partial_requests: 1, self.pause: 12,
        }  # fmt: skip
        for number in range(rounds):
            self.note("round", number)
            for _ in range(self.rng.randint(2, 16)):
                (act,) = self.rng.choices(list(choices), choices.values())
                if act != self.pause:
                    self.note(act.__name__)
                act()
            self.verify()
        self.end()

    def end(self) -> None:
        """Stop the master, and see that only smart daemons are left, and no line is lost."""
        assert self.master.stop() == 0
        end = time.monotonic() + DEADLINE
        while plain := self.find_processes().keys() - SMART.keys():
            assert time.monotonic() < end, f"{plain} outlive their master"
            self.wait(0.02)
        for pids in self.find_processes().values():
            kill_all(pids)
        while self.find_helpers("logger"):
            assert time.monotonic() < end, "the log process stays"
            self.wait(0.02)
        for name in LOGGED:
            self.verify_log(name)
        for master in self.all:
            assert not master.has_line("Traceback"), master.text[-4000:]
        left = [file.name for file in (self.place / ".run").iterdir()]
        assert not [name for name in left if not name.endswith(".lock")], f"left in .run: {left}"


@contextlib.contextmanager
def small_disks(place: Path) -> Iterator[None]:
    """Have a small file system for each kind of file, which nobody else sees."""
    with jails.own_mounts():
        for name, size in DISKS.items():
            (place / name).mkdir()
            mount("tmpfs", place / name, "tmpfs", data=f"size={size},mode=0755")
        try:
            yield
        finally:
            for name in DISKS:
                native.lib.lowsuper_umount(bytes(place / name), 2)  # MNT_DETACH


def live(place: Path, program: str, seed: int, rounds: int = ROUNDS) -> tuple[float, str]:
    """Play the life of a seed, or how it begins, in an empty directory.

    Returns:
        How long it took at most until all was in order again, and what was so last.

    Raises:
        AssertionError: the judge has found something.
    """
    native.set_child_subreaper()
    masters, bystanders = Masters(place), Bystanders(place)
    try:
        with small_disks(place):
            try:
                daemon_run = FaultRun(masters, bystanders, program, seed)
                try:
                    daemon_run.play(rounds)
                    return max(daemon_run.is_idle)
                except BaseException as error:
                    text = "\n".join(master.text[-4000:] for master in daemon_run.all[-3:])
                    error.add_note("\n".join((f"SEED={seed}", *daemon_run.story[-80:], text)))
                    raise
            finally:
                try:
                    bystanders.close()
                finally:
                    masters.close()
    finally:
        native.set_child_subreaper(False)


def run_faults(first_seed: int, seconds: float) -> bool:
    """Run the fault campaign, and return whether it found a problem."""
    end = time.monotonic() + seconds
    seed, problems = first_seed, 0
    with tempfile.TemporaryDirectory(prefix="lowsuper-test-") as name:
        Path(name).chmod(0o755)
        program = build(Path(name))
        while seed == first_seed or time.monotonic() < end:
            begun, place = time.monotonic(), Path(name, str(seed))
            place.mkdir()
            try:
                rest, last = live(place, program, seed)
            except AssertionError as error:
                problems += 1
                print(f"seed {seed}: {error}", traceback.format_exc(), flush=True)  # noqa: T201
            else:
                took = time.monotonic() - begun
                said = f"ok, {took:.0f} s; slowest recovery {rest:.1f} s: {last}"
                print(f"seed {seed}: {said}", flush=True)  # noqa: T201
            seed += 1
    print(f"{seed - first_seed} seeds, {problems} with a violation")  # noqa: T201
    return bool(problems)


def run_combinations(arguments: argparse.Namespace, seconds: float) -> bool:
    """Run the combination campaign, and return whether it found a violation."""
    with tempfile.TemporaryDirectory(prefix="lowsuper-test-") as name:
        directory = Path(name)
        directory.chmod(0o755)
        previous = arguments.previous or runner.install_previous(directory, directory)
        program = arguments.program or runner.PROGRAM
        campaign = runner.Campaign(directory, program, previous, arguments.logs)
        campaign.run(plan.scenarios(arguments.seed), seconds, arguments.jobs)
    return bool(campaign.violations)


def run_deployments(arguments: argparse.Namespace, seconds: float) -> bool:
    """Run the deployment campaign, and return whether it found a violation."""
    with tempfile.TemporaryDirectory(prefix="lowsuper-test-") as name:
        program = arguments.program or runner.PROGRAM
        campaign = runner.Campaign(Path(name), program, [program], arguments.logs, "deployment")
        campaign.run(deployment.scenarios(arguments.seed), seconds, arguments.jobs)
    return bool(campaign.violations)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--seed", type=int, default=random.randrange(1 << 20) * plan.BLOCK, help="the first seed")
    add("--for", dest="time", type=parse_duration, default="0s", help="default: one seed")
    add("--only", choices=("combinations", "deployments", "faults"), help="run only this campaign")
    add = parser.add_argument_group("combination and deployment campaigns").add_argument
    add("--program", type=Path, help="the lowsuper to test; without --only, runs combinations")
    add("--previous", type=Path, nargs="+", help="programs to upgrade from; default: releases")
    add("--jobs", type=int, default=4, help="scenarios to run in parallel; default: 4")
    add("--logs", type=Path, help="write the details of each violation to LOGS/SEED.log")
    arguments = parser.parse_args()
    if arguments.program and arguments.only == "faults":
        parser.error("--program cannot be used with --only faults")
    seconds = arguments.time / SECOND
    if arguments.only == "faults":
        return run_faults(arguments.seed, seconds)
    if arguments.only == "deployments":
        return run_deployments(arguments, seconds)
    if arguments.only or arguments.program:
        return run_combinations(arguments, seconds)
    return (
        run_faults(arguments.seed, seconds / 10)
        | run_deployments(arguments, seconds / 10)
        | run_combinations(arguments, seconds * 0.8)
    )


if __name__ == "__main__":
    sys.exit(main())
