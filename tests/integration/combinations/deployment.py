"""Deploy good and faulty releases while a client sends requests.

The system is a database, a migration, three replicas or an overlapping daemon, and a proxy. The
properties are those of tests/sim/exploration: availability, convergence, result and diff. They are
judged by the records of the processes, the client's responses and the exit status of commands.

A process fails only while the test keeps the master waiting for another one. The master therefore
knows of each fault before its next decision, however slow the host is.
"""

from __future__ import annotations

import itertools
import os
import random
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from tests.integration.combinations import scenario
from tests.integration.combinations.plan import Scenario
from tests.integration.combinations.subject import Run, Subject
from tests.integration.combinations.testbed import TIMEOUT, Testbed, ViolationError

ADDRESS = ("127.0.0.1", 8000)
MIN_UPTIME = 0.5
OBSERVATION_SECONDS = 2 * MIN_UPTIME
"""The time for a wrong decision to show."""

FAULTS = {
    "replicas = 3": ("crash-late", "hang", "turn-unhealthy", "crash-early"),
    "overlap = true": ("crash-early", "hang"),
}
WHILE_UNFINISHED = ("reexec", "apply-again", "restart-database", "crash-old-replica")
"""The last two need replicas: the old process of an overlapping daemon is never restarted."""
AFTERWARDS = ("deploy", "rolling-restart", "reload", "reexec", "toggle-replica")

CONFIGURATION = """
[daemon:db]
command = {program}/db
ready = notify

[daemon:migrate]
type = oneshot
restart = never
command = {program}/migrate job
requires = db

[daemon:web]
command = {program}/{home} graceful release={release}
{kind}
listen = {address}
ready = notify
requires = db, migrate
min_uptime = {min_uptime}s
max_throttle = 1s
stop_timeout = 5m
{health}

[daemon:proxy]
command = {program}/proxy
requires = web
"""
HEALTH = "health = exec:{program}/{home} probe\nhealth_every = 4s\nhealth_fails = 1000"


def scenarios(first_seed: int) -> Iterator[Scenario]:
    """Yield the scenarios of a seed and of all later ones. Any six in a row have every fault."""
    faults = [(kind, fault) for kind, names in FAULTS.items() for fault in names]
    for seed in itertools.count(first_seed):
        rng, (kind, fault) = random.Random(seed), faults[seed % len(faults)]
        before, after = rng.sample(AFTERWARDS, 2)
        if fault in ("crash-late", "turn-unhealthy") and before == "toggle-replica":
            before, after = after, before  # these faults need three replicas
        meanwhile = rng.sample(WHILE_UNFINISHED[: None if "replicas" in kind else 2], 2)
        operations = [before, fault, *meanwhile, "roll-back", after]
        yield Scenario(seed=seed, options={"kind": kind}, daemons=[], operations=operations)


def release_of(run: Run) -> int:
    return run.values["release"]


class Client(threading.Thread):
    """Sends one request after another. The master's socket queues them while no process runs."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.responses, self.error = 0, ""

    def run(self) -> None:
        while not self.error:
            try:
                with socket.create_connection(ADDRESS, TIMEOUT) as connection:
                    connection.sendall(b"GET /client HTTP/1.0\r\n\r\n")
                    if not connection.recv(100).startswith(b"HTTP/1.0 "):
                        self.error = "no response"
            except OSError as error:
                self.error = str(error)
            self.responses += 1
            time.sleep(0.05)


class DeploymentBed(Testbed):
    def __init__(self, base: Path, program: str, kind: str, *, has_health: bool):
        names = ("web-1", "web-2", "web-3") if kind.startswith("replicas") else ("web",)
        self.web = [Subject(base, name, (), 0) for name in names]
        others = [Subject(base, name, (), 0) for name in ("db", "migrate", "proxy")]
        self.db, self.migrate, self.proxy = others
        super().__init__(base, program, [*self.web, *others], {})
        self.release, self._kind, self._has_health = 1, kind, has_health

    def write_config(self) -> None:
        text = CONFIGURATION.replace("{health}", HEALTH * self._has_health).format(
            program=f"{self.base}/subject {self.base}",
            home="web-%(replica)" if len(self.web) > 1 else "web",
            kind=self._kind,
            release=self.release,
            address="{}:{}".format(*ADDRESS),
            min_uptime=MIN_UPTIME,
        )
        options = "".join(f"{key} = {value}\n" for key, value in self.options.items())
        lines = (f"{x} port=0" if x.startswith("command") else x for x in text.splitlines())
        self.config.write_text(f"[uwsgi]\n{options}" + "\n".join(lines))

    def command(self, *words: str) -> subprocess.Popen:
        self.log("$ lowsuper", *words)
        return subprocess.Popen(
            [self.program, *words, "-n", self.socket],
            stdout=subprocess.PIPE,
            stderr=self.output_fd,
            env={"PATH": os.environ["PATH"]},
        )

    def exit_status(self, command: subprocess.Popen) -> int:
        self.wait(
            lambda: command.poll() is not None, "result", f"{command.args[1]} does not return"
        )
        self.log("exit status", command.returncode)
        self.observe()
        return command.returncode


class Deployment:
    """One scenario. Each operation is the method of the same name."""

    def __init__(self, plan: Scenario, base: Path, program: str):
        self.operations = plan["operations"]
        has_health = "turn-unhealthy" in self.operations
        self.bed = DeploymentBed(base, program, plan["options"]["kind"], has_health=has_health)
        self.client, self.step, self.observed = Client(), "setup", []
        self.good = 1  # the last release that was deployed successfully
        self.releases = itertools.count(2)
        self.stopped: set[Subject] = set()
        self.affected: set[Subject] = set()  # the replicas that the faulty release has reached
        self.waiting: list[subprocess.Popen] = []  # commands that deploy the faulty release

    def describe(self) -> str:
        return "\n".join([self.bed.config.read_text(), *self.bed.describe()])

    def play(self, _previous: str) -> None:
        bed = self.bed
        bed.invariant = "availability"
        bed.install(bed.program)
        bed.start_master()
        self.succeed("start", "web", "proxy")
        self.client.start()
        bed.check = self.check_availability
        for name in self.operations:
            self.step = name
            bed.log("==", name)
            getattr(self, name.replace("-", "_"))()
            self.check_convergence()
            self.check_diff()

    @property
    def enabled(self) -> list[Subject]:
        return [each for each in self.bed.web if each not in self.stopped]

    def runs_of(self, release: int) -> list[Run]:
        return [run for each in self.bed.web for run in each.runs if release_of(run) == release]

    # The properties.

    def check_availability(self) -> None:
        """Check the client, and that each process was stopped for a reason and with cover."""
        if self.client.error:
            raise ViolationError("availability", f"a request failed: {self.client.error}")
        for subject in self.bed.subjects:
            for run in subject.runs:
                if "signal" in run.times and not run.may_stop:
                    self.check_stop(subject, run)
                    run.may_stop = True

    def check_stop(self, subject: Subject, run: Run) -> None:
        web = self.bed.web
        is_outdated = subject in web and release_of(run) != self.bed.release
        if not (is_outdated or subject in self.affected):
            raise ViolationError("availability", f"{run}: stopped without a reason")
        for each in web:  # these records must not be older than that of the signal
            each.refresh()
        others = [other for each in web for other in each.runs if other is not run]
        if "ready" in run.times and not any(_serves(x, run.times["signal"]) for x in others):
            raise ViolationError("availability", f"{run}: the last serving process was stopped")

    def check_convergence(self) -> None:
        bed, responses = self.bed, self.client.responses

        def is_running(subject: Subject) -> bool:
            has_one = subject in self.affected or len(subject.active) == 1
            return has_one and any(not run.may_stop for run in subject.serving)

        # The old process of an overlapping daemon keeps running next to the faulty one.
        should_run = [x for x in self.enabled if x not in self.affected or len(bed.web) == 1]
        bed.wait_all([bed.db, *should_run, bed.proxy], is_running, "convergence", "does not run")
        bed.wait(lambda: self.client.responses > responses + 1, "availability", "no responses")
        for subject in self.stopped:
            if subject.active:
                raise ViolationError("convergence", f"{subject}: runs although it was stopped")
        for subject in should_run:
            if not any(release_of(run) == self.good for run in subject.serving):
                raise ViolationError("availability", f"{subject}: has left the good release")
        if any(command.poll() == 0 for command in self.waiting):
            raise ViolationError("result", "the deployment of a faulty release succeeded")

    def check_diff(self) -> None:
        changes = self.bed.call("diff")["changes"]
        listed = {*changes["added"], *changes["removed"], *changes["changed"]}
        outdated = {
            each.name
            for each in self.enabled
            if any(release_of(run) != self.bed.release for run in each.active)
        }
        if listed - {each.name for each in self.stopped} != outdated:
            raise ViolationError("diff", f"lists {sorted(listed)} instead of {sorted(outdated)}")

    def succeed(self, *words: str) -> None:
        if status := self.bed.exit_status(self.bed.command(*words)):
            raise ViolationError("result", f"{' '.join(words)} exited with {status}")

    def check_deployed(self, before: list[Run]) -> None:
        """Check that each daemon has had a new process for `min_uptime` when a command returns."""
        for subject in self.enabled:
            new = [x for x in subject.serving if x not in before and release_of(x) == self.good]
            if not new or time.monotonic() - new[0].times["ready"] < MIN_UPTIME:
                raise ViolationError("result", f"{subject}: the command returned too early")

    def permit_stop(self, subjects: list[Subject]) -> None:
        for run in (run for each in subjects for run in each.runs):
            run.may_stop = True

    # Operations with a good release.

    def deploy(self) -> None:
        before = self.runs_of(self.good)
        self.good = self.bed.release = next(self.releases)
        self.bed.write_config()
        self.succeed("apply")
        self.check_deployed(before)

    def rolling_restart(self) -> None:
        before, names = self.runs_of(self.good), [each.name for each in self.enabled]
        self.bed.release = 0  # every process counts as outdated, so each must have cover
        self.succeed("restart", "--rolling", *names)
        self.bed.wait_all(before, lambda run: not run.pid, "result", "was not replaced")
        self.bed.release = self.good
        self.check_deployed(before)

    def reload(self) -> None:
        self.permit_stop(self.bed.subjects)
        self.succeed("reload")

    def reexec(self) -> None:
        self.succeed("reexec")

    def toggle_replica(self) -> None:
        """Take the last replica out of service, or put it back. The proxy is not affected."""
        subject = self.bed.web[-1]
        if subject in self.stopped:
            self.stopped.remove(subject)
            self.succeed("start", subject.name)
        elif len(self.bed.web) > 1:
            self.permit_stop([subject])
            self.succeed("stop", subject.name)
            self.stopped.add(subject)

    # Faulty releases.

    def apply_faulty(self, switch: str) -> subprocess.Popen:
        self.bed.release = next(self.releases)
        for subject in self.bed.web:
            subject.set(f"{switch}.{self.bed.release}")
        self.bed.write_config()
        self.waiting.append(self.bed.command("apply"))
        return self.waiting[-1]

    def await_next_replica(self) -> Subject:
        """Wait until the faulty release reaches one more daemon."""

        def find() -> list[Subject]:
            others = [each for each in self.bed.web if each not in self.affected]
            return [x for x in others if x.runs and release_of(x.runs[-1]) == self.bed.release]

        self.bed.wait(find, "convergence", "the deployment does not continue")
        self.affected.add(subject := find()[0])
        return subject

    def crash_early(self) -> None:
        self.bed.exit_status(self.apply_faulty("crash"))
        self.await_next_replica()
        self.bed.watch(OBSERVATION_SECONDS)

    def hang(self) -> None:
        self.apply_faulty("hold-ready")
        self.await_next_replica()
        self.bed.watch(OBSERVATION_SECONDS)

    def fail_late(self, fail, is_noticed) -> None:
        """Let the first replica fail while the second starts. The third must not be replaced."""
        self.apply_faulty("hold-ready")
        hold = f"hold-ready.{self.bed.release}"
        first = self.await_next_replica()
        first.clear(hold)
        second = self.await_next_replica()
        first.set(hold)  # if it is restarted, it hangs
        fail(first)
        self.bed.wait(lambda: is_noticed(first.status), "convergence", "a fault is not noticed")
        second.clear(hold)
        self.bed.watch(MIN_UPTIME + OBSERVATION_SECONDS)

    def crash_late(self) -> None:
        self.fail_late(
            lambda subject: subject.set(f"die.{self.bed.release}"),
            lambda status: status.get("ready") is False,
        )

    def turn_unhealthy(self) -> None:
        self.fail_late(
            lambda subject: subject.active[-1].send(signal.SIGUSR1),
            lambda status: status.get("failed_checks"),
        )

    # Operations during an unfinished deployment.

    def restart_database(self) -> None:
        self.permit_stop(self.bed.subjects)
        self.succeed("restart", "db")

    def apply_again(self) -> None:
        self.waiting.append(self.bed.command("apply"))
        self.bed.watch(OBSERVATION_SECONDS)

    def crash_old_replica(self) -> None:
        """A replica that the deployment has not reached must return with the good release."""
        subject = next(each for each in self.enabled if each not in self.affected)
        run = subject.serving[-1]
        subject.set("hold-ready")  # only a ready process obeys `die`
        subject.set("die")
        self.bed.wait(lambda: not run.pid, "convergence", "the test daemon does not exit")
        subject.clear("die", "hold-ready")

    def roll_back(self) -> None:
        for command in self.waiting:
            command.kill()
        self.bed.release = self.good
        self.bed.write_config()
        self.succeed("apply")
        for subject in self.affected:
            if not any(release_of(run) == self.good for run in subject.serving):
                raise ViolationError("result", f"{subject}: the rollback returned too early")

        def has_one_process(subject: Subject) -> bool:
            return sum(bool(run.pid) for run in subject.runs) == 1

        self.bed.wait_all(list(self.affected), has_one_process, "result", "is not rolled back")
        self.affected.clear()


def _serves(run: Run, moment: float) -> bool:
    end = min(run.times.get(event, float("inf")) for event in ("signal", "exit"))
    return run.times.get("ready", moment) < moment < end


if __name__ == "__main__":
    scenario.main(Deployment)
