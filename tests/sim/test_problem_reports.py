"""The scenarios in `problem_reports.txt`, which also ask for the age and the advice of problems."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.report.evidence import Evidence
from lowsuper.core.report.history import DaemonHistory
from lowsuper.core.report.log_events import WatchLoopDetected
from lowsuper.core.report.problem_types import Facts, LegionFacts
from lowsuper.core.report.problems import find_problems
from tests.sim.scenario import Operator, read_scenarios

TEXT = Path(__file__).with_name("problem_reports.txt").read_text(encoding="utf-8")
POINTERS = (
    r"<.*?>|lowsuper (?:example )?[\w-]+(?: --rolling \w+)?|start_timeout|stop_timeout"
    r"|previous settings|exec-as-root|(?<=started; see the )master's log"
    r"|(?<=waiting for )(?!the|its)\w+|(?<=blocked by )\w+|also restarts [\w, -]+"
)


class Reader(Operator):
    """An operator who reads more of a problem than its reason."""

    def _find(self, names):
        supervisor = self.master.supervisor
        known = supervisor.spec, supervisor.master, supervisor.table, supervisor.evidence
        facts = Facts(*known, {}, self.devices, {}, {}, lambda spec: f"<{spec.name}>")
        found = find_problems(facts.replace(**self.faults), self.host.time, names.split() or None)
        return (*found.problems, *found.notes)

    def ages(self, names):
        """Return the problems and notes, and for how many seconds each has lasted."""
        return ", ".join(
            f"{each.subject} {each.reason} {(self.host.time - each.since) // SECOND}s"
            for each in self._find(names)
        )

    def advice(self, name):
        """Return the <outputs>, commands, keys and obstacles that a daemon's findings name."""
        return ", ".join(re.findall(POINTERS, " ".join(x.text for x in self._find(name))))

    def agent(self, text):
        """Let a legion's agent report that this node has `won` or `lost`, before any hook runs."""
        legion, result = text.split()
        self.faults = {"legions": (LegionFacts(legion, result == "won", ""),)}

    def allow(self, name):
        """Enable a triggered daemon, as `start '*'` does."""
        self.master.steer("allow", (name,))

    def upgrade(self, _):
        """Take over from a release that kept no evidence."""
        self.master.supervisor.evidence = Evidence()

    def succeed(self, name):
        """Process the successful exit of a job, which has raced with the last step."""
        supervisor = self.master.supervisor
        failed = supervisor.master.failed_oneshots - {name}
        supervisor.master = supervisor.master.replace(failed_oneshots=failed)

    def assume_reset(self, name):
        """Leave the mark of an earlier `reset-failed` in place."""
        symptoms = self.master.supervisor.evidence.symptoms
        symptoms[name] = symptoms[name].replace(is_reset=True)

    def other_lead(self, _):
        """Gain or lose the lead of another legion."""
        supervisor = self.master.supervisor
        known = supervisor.master, supervisor.table
        supervisor.evidence.observe_lead(*known, self.master.time_to_next_run, self.host.time)

    def suspects(self, _):
        """Return the daemons that need more than a quick look."""
        return " ".join(self.master.supervisor.evidence.symptoms)

    def looped(self, name):
        """Detect a loop in which a watched file changes every 10 seconds."""
        history = DaemonHistory()
        history.record(WatchLoopDetected(name, "/src", 3, 10 * SECOND), self.host.time)
        self.faults = {"histories": {name: history}}


@pytest.mark.parametrize("steps", [pytest.param(x, id=rule) for rule, x in read_scenarios(TEXT)])
def test_report(steps):
    assert any(expected for _, expected in steps)
    reader = Reader()
    for step, expected in steps:
        seen = reader.play(step)
        assert seen == expected or not expected, f"{step} -> {seen}"


def test_dhcp_client_without_a_lease_gets_no_advice_about_keys():
    reader = Reader()
    reader.play("boot dhcp: ready=file:/lease --ready=900 (100s)")
    assert "start_timeout" in reader.advice("dhcp")
    specs = reader.master.supervisor.table.specs
    specs["dhcp"] = specs["dhcp"].replace(origin=specs["dhcp"].origin.replace(key="link"))
    assert reader.ages("dhcp") == "dhcp stuck 100s"
    assert reader.advice("dhcp") == ""
