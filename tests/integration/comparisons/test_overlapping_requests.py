"""For any two overlapping requests, both end, and each result agrees with what the daemons did.

The daemons can neither become ready nor exit while the test holds a lock, the gate. It sends two
requests, and then opens the gate. The daemons and the clients append to one journal, whose order
is the only clock, so the load of the host changes which cases are played, but no expectation.
"""

from __future__ import annotations

import fcntl
import random
import shutil
import threading
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from lowsuper.client import Client, ClientError
from tests.integration.comparisons.seeds import play_rounds
from tests.integration.conftest import run_masters
from tests.support.control import socket_of
from tests.support.polling import wait_until

PATIENCE = 300.0  # seconds until a request counts as hanging
DEFERRAL = 0.5  # the master may defer an apply, reload or re-exec until the gate opens
BROKEN = "broken"

PROGRAM = """
note() { echo "$1 $$ ${REPLICA:-1} $RELEASE" >>journal; }
trap 'trap "" TERM; flock -s gate true; note exit; exit 0' TERM
note born
flock -s gate true
if [ "$RELEASE" = broken ]; then note exit; exit 3; fi
note ready
echo "up $$"
sleep 100000 &
wait
"""
SHAPES = (
    "",
    "overlap = true",
    "replicas = 2",
    "replicas = 2\noverlap = true",
    "auto_revert = true",
    "requires = db",
    "requires = migrate",
    "post_stop = true",
    "pidfile = {T}/web.pid\ndaemonize = true\nlog = {T}/web.log",
)
STOPS = ("stop", "disable")
RESTARTS = ("restart", "try-restart", "roll")
APPLIES = ("apply", "apply-broken", "apply-again")
VERBS = ("start", "start", "stop", "enable", "reload", "reexec", *STOPS, *RESTARTS, *APPLIES)


@dataclass
class Goal:
    """What the success of a request promises."""

    is_up: bool
    is_new: bool = False  # the processes are younger than the request
    release: str | None = None


@dataclass
class Request:
    verb: str
    label: str
    goal: Goal | None
    error: BaseException | None = None
    accepted: threading.Event = field(default_factory=threading.Event)
    ended: threading.Event = field(default_factory=threading.Event)


class ObservedClient(Client):
    """Tells when the master has responded to a request, before the wait for its result."""

    def __init__(self, path: str, accepted: threading.Event) -> None:
        super().__init__(path)
        self._accepted = accepted

    def open_another(self) -> Client:
        return ObservedClient(self.path, self._accepted)

    def request(self, do, **fields):
        response = super().request(do, **{"patience": PATIENCE, **fields})
        if do in VERBS:
            self._accepted.set()
        return response


class Round:
    """One master, and two requests for its daemon `web`."""

    def __init__(self, masters, seed: int) -> None:
        self.masters = masters
        self.random = random.Random(seed)
        self.shape = self.random.choice(SHAPES)
        self.min_uptime = self.random.choice(("0", "0.2s"))
        self.replicas = {"1", "2"} if "replicas" in self.shape else {"1"}
        self.journal: Path = masters.directory / "journal"
        self.release = "first"  # in the file
        self.is_stopped = self.random.random() < 0.25  # after the requests so far
        self.is_disabled = False
        self.is_deploying = False

    def write_file(self) -> None:
        self.masters.write(
            "[daemon:db]\ncommand = sleep 100000\n"
            "[daemon:migrate]\ntype = oneshot\ncommand = flock -s {T}/gate true\n"
            f"env = RELEASE={self.release if 'migrate' in self.shape else ''}\n"
            "[daemon:web]\ncommand = sh program\nchdir = {T}\nready = log:^up\n"
            f"env = RELEASE={self.release}\nmin_uptime = {self.min_uptime}\n"
            f"start_timeout = 1h\nstop_timeout = 1h\n{self.shape}\n"
        )

    def note(self, text: str) -> None:
        with self.journal.open("a") as journal:
            journal.write(f"{text}\n")

    def prepare(self, label: str) -> Request:
        """Choose a request, and say what it promises after the earlier one."""
        verb = self.random.choice(VERBS)
        goal = None
        if verb in STOPS:
            goal = Goal(is_up=False)
            self.is_stopped = True
            self.is_disabled |= verb == "disable"
        elif verb in APPLIES:
            goal = self.prepare_apply(verb, label)
        elif verb == "enable":
            goal = Goal(is_up=True) if self.is_stopped else None
            self.is_stopped = self.is_disabled = False
        elif verb == "try-restart":
            goal = None if self.is_stopped else Goal(is_up=True, is_new=True)
        elif verb in ("start", *RESTARTS):
            goal = Goal(is_up=True, is_new=verb != "start")
            self.is_stopped = self.is_disabled
        return Request(verb, label, goal)

    def prepare_apply(self, verb: str, label: str) -> Goal | None:
        if verb != "apply-again":
            self.release = BROKEN if verb == "apply-broken" else label
            self.is_deploying = True
            self.write_file()
        if self.is_stopped or not self.is_deploying:
            return None
        return Goal(is_up=True, release=self.release)

    def send(self, request: Request) -> None:
        self.note(f"begin {request.label}")
        try:
            with ObservedClient(socket_of(self.masters), request.accepted) as client:
                perform(client, request.verb)
        except BaseException as error:  # the main thread judges it
            request.error = error
        self.note(f"end {request.label}")
        request.ended.set()
        request.accepted.set()

    def begin(self, label: str, patience: float) -> tuple[Request, bool]:
        """Send a request; return it, and whether the master has responded to it."""
        request = self.prepare(label)
        self.note(f"({request.verb})")
        threading.Thread(target=self.send, args=(request,), daemon=True).start()
        return request, request.accepted.wait(patience)

    def play(self, client: Client) -> None:
        client.start("*", timeout=PATIENCE)
        if self.is_stopped:
            client.stop("web", timeout=PATIENCE)
        with (self.masters.directory / "gate").open() as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            first, is_accepted = self.begin("one", PATIENCE)
            assert is_accepted, f"no response to {first.verb}"
            # Nothing is awaited here. The pause only varies how far the first request has come.
            first.ended.wait(self.random.choice((0, 0.02, 0.2)))
            second, is_overlapping = self.begin("two", DEFERRAL)
            self.note("open")
        for request in (first, second):
            assert request.ended.wait(PATIENCE), f"{request.verb} ({request.label}) hangs"
        self.check(first, second, is_final=is_overlapping)
        self.check(second, first, is_final=True)

    def check(self, request: Request, other: Request, *, is_final: bool) -> None:
        """Compare a result with the journal. `is_final`: no request has taken effect after it."""
        subject = f"{request.verb} ({request.label}) beside {other.verb}"
        if request.error is not None:
            assert self.may_fail(request, other), f"{subject} has failed: {request.error!r}"
            return
        goal = request.goal
        if goal is None:
            return
        assert self.has_held(request, f"end {request.label}"), f"{subject} has succeeded too soon"
        if not is_final or self.has_held(request, "open") or other.verb == "apply-broken":
            return  # it may have been true, and have been undone since
        if goal.is_up:
            text = f"{subject} has succeeded, but is not in effect"
            wait_until(lambda: self.is_serving(goal.release), text, timeout=PATIENCE / 5)
        else:
            assert not self.list_alive(), f"{subject} has succeeded, but a process runs"

    def may_fail(self, request: Request, other: Request) -> bool:
        error = request.error
        if not isinstance(error, ClientError):
            return False
        if request.verb == "reexec":
            return True  # it has time limits of its own, and takes part only to disturb the other
        if error.code == "not-possible":
            return other.verb == "disable"
        if error.code != "failed":
            return False
        if "apply-broken" in (request.verb, other.verb) and request.verb not in STOPS:
            return True
        if request.label == "two" or other.verb in ("reexec", "apply-again"):
            return False  # nothing has come after it
        is_stop = request.verb in STOPS
        return other.verb not in (STOPS if is_stop else ("start", "enable"))

    def read_journal(self) -> list[str]:
        return self.journal.read_text().splitlines()

    def has_held(self, request: Request, until: str) -> bool:
        """Return whether a goal was reached between its request and a line of the journal."""
        lines = self.read_journal()
        lines = lines[: lines.index(until)]
        begin = f"begin {request.label}"
        earlier = lines[: lines.index(begin)] if begin in lines else lines
        old = select(earlier, "born")
        goal = request.goal
        if not goal.is_up:
            return old <= select(lines, "exit") | self.list_killed()
        candidates = select(lines, "ready") - (old if goal.is_new else select(earlier, "exit"))
        return self.covers(candidates, goal.release)

    def list_alive(self) -> set[tuple[str, ...]]:
        lines = self.read_journal()
        return select(lines, "born") - select(lines, "exit") - self.list_killed()

    def list_killed(self) -> set[tuple[str, ...]]:
        """Return the processes that a stop has killed before the master knew of their exec."""
        lines = self.read_journal()
        unready = select(lines, "born") - select(lines, "ready") - select(lines, "exit")
        return {each for each in unready if not Path("/proc", each[0]).exists()}

    def is_serving(self, release: str | None) -> bool:
        return self.covers(self.list_alive() & select(self.read_journal(), "ready"), release)

    def covers(self, processes: set[tuple[str, ...]], release: str | None) -> bool:
        replicas = {replica for _, replica, found in processes if release in (None, found)}
        return replicas == self.replicas


def select(lines: list[str], event: str) -> set[tuple[str, ...]]:
    """Return the pid, replica and release of each process that has noted an event."""
    return {tuple(line.split()[1:]) for line in lines if line.startswith(f"{event} ")}


def perform(client: Client, verb: str) -> None:
    if verb in APPLIES:
        client.apply(wait=True)
    elif verb == "roll":
        client.restart("web", rolling=True)
    elif verb in ("reload", "reexec"):
        getattr(client, verb)()
    else:
        getattr(client, verb.replace("-", "_"))("web")


def play(directory: Path, seed: int) -> None:
    directory.mkdir()
    with contextmanager(run_masters)(directory) as masters:
        masters.allow_survivors()
        masters.timeout = PATIENCE
        game = Round(masters, seed)
        (directory / "program").write_text(PROGRAM)
        (directory / "gate").touch()
        game.journal.touch()
        game.write_file()
        master = masters.launch(str(directory / "test.ini"))
        try:
            wait_until(lambda: is_listening(masters), "no master", timeout=PATIENCE)
            with ObservedClient(socket_of(masters), threading.Event()) as client:
                game.play(client)
                client.stop("*", kill=True)  # a smart daemon would outlive its master
        except BaseException as error:
            master.drain()
            error.add_note(f"{game.shape}\n{game.journal.read_text()}\n{master.text}")
            raise
        master.stop(PATIENCE)
    shutil.rmtree(directory)


def is_listening(masters) -> bool:
    try:
        Client(socket_of(masters)).close()
    except ClientError:
        return False
    return True


def test_overlapping_requests_end_with_true_results(tmp_path):
    play_rounds(lambda seed: play(tmp_path / str(seed), seed), count=16)
