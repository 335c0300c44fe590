"""The scenarios in `problem_alerts.txt`: which problems run `on-failure`, and when."""

from __future__ import annotations

import json
from pathlib import Path
from typing import get_args

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.report import problem_alerts
from lowsuper.core.report.problem_alerts import ProblemLedger
from lowsuper.core.report.problem_types import Facts, Findings, Problem, ProblemReason
from tests.sim.scenario import Operator, read_scenarios

TEXT = Path(__file__).with_name("problem_alerts.txt").read_text(encoding="utf-8")


class Pager(Operator):
    """An operator who sees only the alerts. Each step takes its time in `listen`."""

    def __init__(self):
        super().__init__()
        self.ledger = ProblemLedger()
        self.next_review = None

    def collect_facts(self):
        supervisor = self.master.supervisor
        known = supervisor.spec, supervisor.master, supervisor.table, supervisor.evidence
        return Facts(*known, {}, self.devices, {}, {}, lambda _: "").replace(**self.faults)

    def listen(self, seconds):
        """Return the alerts of a period. As in a master, only activity or a plan causes reviews."""
        alerts = []
        handled = None
        for second in range(int(seconds)):
            now = self.host.time
            reasons = [text[6:].split(":") for _, text in self.seen if text.startswith("alert ")]
            self.seen = []
            for name, reason in reasons:
                self.ledger.note_alert(name, reason, now)
                alerts.append(f"{name}:{reason}")
            is_planned = self.next_review is not None and now >= self.next_review
            if is_planned or handled != self.master.supervisor.handled:
                handled = self.master.supervisor.handled
                due, self.next_review = self.ledger.review(self.collect_facts(), now)
                alerts += (f"{second // 10 * 10}s {x.subject}:{x.reason}" for x in due)
            self.host.run(SECOND)
        return ", ".join(alerts)

    def sleeps(self, _):
        return "yes" if self.next_review is None else "no"

    def sleeps_for(self, _):
        return f"{round((self.next_review - self.host.time) / SECOND / 10) * 10}s"

    def recreate_jail(self, _):
        told = self.ledger.list_told()
        self.ledger = ProblemLedger()
        self.ledger.inherit(told, self.host.time)
        self.next_review = self.host.time

    def reexec(self, text):
        saved = json.loads(json.dumps(self.ledger.save_state()))
        self.ledger = ProblemLedger()
        self.ledger.resume(saved)
        return super().reexec(text)

    def inherit(self, name):
        self.master.supervisor.inherit_failed_jobs((name,))

    def failed_reload(self, _):
        self.ledger.note_alert("(master)", "reload-failed", self.host.time)


@pytest.mark.parametrize("steps", [pytest.param(x, id=rule) for rule, x in read_scenarios(TEXT)])
def test_rule(steps):
    pager = Pager()
    for step, expected in steps:
        if expected:
            verb, _, rest = step.partition(" ")
            assert (getattr(pager, verb)(rest) or "nothing") == expected, step
        else:
            pager.play(f"{step} (0s)")


@pytest.mark.parametrize("reason", [*get_args(ProblemReason.__value__), "added-later"])
def test_each_reason_alerts_unless_it_is_exempt(reason, monkeypatch):
    problem = Problem("web", reason, 0, "")
    monkeypatch.setattr(problem_alerts, "find_problems", lambda *_: Findings((problem,), ()))
    pager = Pager()
    pager.play("boot web:")
    is_exempt = reason in ("shutdown", "alert-failed")
    assert pager.listen("200") == ("" if is_exempt else f"60s web:{reason}")
    assert pager.next_review is None
