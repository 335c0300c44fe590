"""Play one scenario. `runner` starts this module in new namespaces and exchanges JSON with it."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
import traceback
from pathlib import Path

from tests.integration.combinations import output, states
from tests.integration.combinations.checker import Checker
from tests.integration.combinations.features import JOBS, ON_DEMAND, TIMERS, UNRELEASED_KEYS
from tests.integration.combinations.operations import OPERATIONS, stop_master
from tests.integration.combinations.plan import TARGETS, Scenario
from tests.integration.combinations.subject import SWITCHES, Subject
from tests.integration.combinations.testbed import Testbed, ViolationError, list_processes

OBSERVATION_SECONDS = 2.0
"""The time for side effects to show: longer than `freq` and than five failed health checks."""


class Player:
    def __init__(self, scenario: Scenario, base: Path, program: str):
        self.scenario = scenario
        self.plans = {
            Subject(base, f"d{index}", daemon["features"], 8000 + index): daemon
            for index, daemon in enumerate(scenario["daemons"])
        }
        self.is_upgrade = scenario["operations"][0] == "upgrade"
        if self.is_upgrade:
            for subject in self.plans:
                subject.keys = {k: v for k, v in subject.keys.items() if k not in UNRELEASED_KEYS}
        dependencies = [each for subject in self.plans for each in subject.create_dependencies()]
        self.bed = Testbed(base, program, [*self.plans, *dependencies], scenario["options"])
        self.checker = Checker(self.bed)
        self.step = "setup"
        self.observed: list[tuple[str, str, list[str]]] = []  # operation, state, features

    def play(self, previous: str) -> None:
        bed = self.bed
        bed.check = self.checker.check
        bed.install(previous if self.is_upgrade else bed.program)
        self.boot()
        self.enter_states()
        for name in self.scenario["operations"]:
            self.operate(name)
        self.recover()
        self.shut_down()

    def begin(self, step: str, invariant: int) -> None:
        self.bed.observe()
        self.step, self.bed.invariant = step, invariant
        self.bed.log("==", step)
        self.checker.begin()

    def boot(self) -> None:
        bed = self.bed
        bed.invariant = 2
        for subject, plan in self.plans.items():
            state = plan["state"]
            subject.may_be_down |= state in ("stopping", "stopped", "failed", "quitting")
            subject.may_be_down |= state == "covering" and subject.has(*states.GIVES_UP)
            subject.has_clients = subject.has(*ON_DEMAND) and state not in ("listening", "quitting")
            plan["is_cold"] &= not subject.has(*TIMERS)
            if plan["is_cold"]:
                subject.set(states.STATES[state].switch)
        bed.start_master()
        if manual := [subject for subject in self.plans if subject.has("manual")]:
            bed.call("start", *manual)
        warm = [subject for subject, plan in self.plans.items() if not plan["is_cold"]]
        bed.wait_all(warm, states.is_healthy, 5, "does not start")

    def enter_states(self) -> None:
        def has_arrived(subject: Subject) -> bool:
            return states.recognize(subject) == self.plans[subject]["state"]

        for subject, plan in self.plans.items():
            if not plan["is_cold"]:
                if verbs := states.STATES[plan["state"]].verbs:
                    self.checker.permit_restart([subject], overlap="stop" not in verbs)
                states.enter(self.bed, subject, plan["state"])
        self.bed.wait_all(list(self.plans), has_arrived, 5, "does not reach its planned state")

    def operate(self, name: str) -> None:
        operation, subjects = OPERATIONS[name], list(self.plans)[:TARGETS]
        self.begin(name, operation.invariant)
        observed = [(name, states.recognize(each), sorted(each.features)) for each in subjects]
        # The exit of a control daemon would stop the master, so it is always a bystander.
        operation.act(
            self.bed, self.checker, [each for each in subjects if not each.has("control")]
        )
        self.bed.watch(OBSERVATION_SECONDS)
        self.observed += observed

    def recover(self) -> None:
        """Remove all faults. Every daemon that was not stopped or failed must recover unaided."""
        bed = self.bed
        self.begin("recovery", 2)
        bed.repair()
        for subject in bed.subjects:
            subject.clear(*SWITCHES)
            subject.has_clients = "listen" in subject.keys and not subject.has(*JOBS)
        bed.watch(0.5)  # for runs that have already seen a switch
        since = time.monotonic()

        def has_recovered(subject: Subject) -> bool:
            if (
                subject.may_be_down
                and subject.state in ("stopped", "failed", "done")
                and not states.is_healthy(subject)
            ):
                self.checker.permit_start([subject])
                bed.call("start", subject)
            # If the old process could answer the probe, only a requested restart retires it.
            is_ambiguous = not subject.has("ready-notify", "ready-fd", "ready-log", "ready-file")
            is_refused = subject.status.get("rollout") == "failed" and len(subject.serving) > 1
            if is_ambiguous and is_refused:
                self.checker.permit_restart([subject], overlap=True)
                bed.call("restart", subject)
            has_served = any(run.times.get("served", 0) > since for run in subject.active)
            return states.is_healthy(subject) and (has_served or not subject.has_clients)

        bed.wait_all(bed.subjects, has_recovered, 5, "does not recover")
        self.checker.check_descriptors()
        for subject in bed.subjects:
            subject.has_clients = False
            if subject.has("log-ring"):
                output.check_ring(bed, subject)
        idle = [each for each in bed.subjects if each.keys.get("idle_stop", "1h") != "1h"]
        bed.wait_all(idle, lambda subject: not subject.active, 2, "is not stopped when idle")

    def shut_down(self) -> None:
        bed = self.bed
        self.begin("shutdown", 6)
        stop_master(bed, self.checker, signal.SIGTERM)
        self.checker.permit_restart(bed.subjects)

        def is_empty() -> bool:
            for subject in bed.subjects:
                for run in subject.active:
                    run.send(signal.SIGTERM)
            return not list_processes()

        bed.wait(is_empty, 5, "an auxiliary process outlives the master and all daemons")
        os.close(bed.output_fd)
        bed.reader.join()
        bed.observe()
        output.check_delivery(bed)

    def describe(self) -> str:
        """Return the configuration and a timeline, for the analysis of a violation."""
        plans = [f"{subject.name} {plan}" for subject, plan in self.plans.items()]
        return "\n".join([str(self.bed.options), *plans, *self.bed.describe()])


def main(player_class: type = Player) -> None:
    if os.getppid() != 1 or list_processes():
        sys.exit("a scenario needs a private pid namespace; use life.py")
    job = json.load(sys.stdin)
    player = player_class(job["scenario"], Path(job["base"]), job["program"])
    player.bed.prepare(job["subject"])
    violation = details = ""
    try:
        player.play(job["previous"])
    except ViolationError as error:
        violation, details = f"{player.step}: {error}", player.describe()
    except Exception as error:
        violation = f"{player.step}: error in the campaign: {error!r}"
        details = player.describe() + traceback.format_exc()
    json.dump({"violation": violation, "details": details, "observed": player.observed}, sys.stdout)


if __name__ == "__main__":
    main()
