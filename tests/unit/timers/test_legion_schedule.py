"""All nodes of a legion compute the same times for its calendar jobs."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import RunLost, StartTriggered
from lowsuper.core.spec.model import MasterSpec
from lowsuper.timers import scheduler
from tests.unit.timers.test_timers import DAY, HOUR, MINUTE, Clock, at, daemon

JOB = daemon(at=("0 13 * * *",), timezone="UTC", jitter=HOUR, legion="l")
DUE = at("2026-12-23 13:00")


@pytest.fixture(autouse=True)
def fake_clock(monkeypatch):
    monkeypatch.setattr(scheduler, "AlarmClock", Clock)


class Node:
    """A master that starts at some time, and is the lord from `elected` on."""

    def __init__(self, job=JOB, start=DUE - MINUTE):
        self.events = []
        self.post_master = self.log_line = self.events.append
        self.elected = 0
        self.table = scheduler.DaemonScheduler(None, self, lambda _, time: time >= self.elected)
        self.clock = self.table._clock
        self.clock.pass_time(start - self.clock.time.wall)
        self.table.configure(MasterSpec("m", daemons=(job,)))


def test_delay_is_the_same_in_every_release():
    assert (Node().clock.alarm - DUE) // SECOND == 1197


def test_delay_depends_on_the_legion_the_job_and_the_due_time():
    renamed = Node(JOB.replace(legion="m")), Node(JOB.replace(name="b"))
    nodes = Node(), Node(start=DUE + HOUR), *renamed
    assert len({node.clock.alarm % HOUR for node in nodes}) == len(nodes)


@pytest.mark.parametrize("job", [JOB, JOB.replace(at=("* * * * *",), jitter=DAY)])
def test_node_that_starts_inside_the_window_agrees(job):
    first = Node(job)
    for _ in range(5):
        time = first.clock.alarm
        assert Node(job, time - 1).clock.alarm == time
        first.clock.sleep_until_alarm()
        assert Node(job, time + 1).clock.alarm == first.clock.alarm


def test_longer_jitter_does_not_repeat_a_run():
    node = Node()
    node.clock.sleep_until_alarm()
    node.table.configure(MasterSpec("m", daemons=(JOB.replace(jitter=5 * HOUR),)))
    assert node.clock.alarm > DUE + DAY


def test_delay_from_before_joining_a_legion_is_replaced():
    node = Node()
    node.table.resume({"latest_time": 0, "next_runs": {"a": (DUE, 0, SECOND)}})
    assert node.clock.alarm == Node().clock.alarm


def test_upgrade_inside_the_window_does_not_repeat_a_run():
    node = Node(start=DUE + SECOND)
    node.table.resume({"latest_time": 0, "next_runs": {"a": (DUE, 0, MINUTE)}})
    node.clock.sleep_until_alarm()
    assert node.events == [StartTriggered(("a",))]
    assert node.clock.alarm > DUE + DAY


@pytest.mark.parametrize(
    "change", [{"jitter": 5 * HOUR}, {"jitter": 0}, {"at": ("0 13 * * mon-fri",)}]
)
def test_changed_schedule_keeps_a_run_whose_delay_has_begun(change):
    node = Node(start=DUE + MINUTE)
    node.table.configure(MasterSpec("m", daemons=(JOB.replace(**change),)))
    assert node.clock.alarm == Node().clock.alarm
    node.clock.sleep_until_alarm()
    assert node.events == [StartTriggered(("a",))]
    assert node.clock.alarm >= DUE + DAY


@pytest.mark.parametrize(
    ("fields", "wait"), [("0 15 * * *", 2 * HOUR), ("*/5 * * * *", 5 * MINUTE)]
)
def test_changed_schedule_drops_a_run_that_it_omits_or_overtakes(fields, wait):
    node = Node(start=DUE + MINUTE)
    node.table.configure(MasterSpec("m", daemons=(JOB.replace(at=(fields,), jitter=0),)))
    assert node.clock.alarm == DUE + wait


def test_late_alarm_does_not_start_a_run_from_before_the_election():
    node = Node(JOB.replace(jitter=0, starts_late=True), start=DUE + 30 * SECOND)
    node.elected = node.clock.time.boot
    node.clock.pass_time(SECOND)
    assert node.events == []
    node.clock.sleep_until_alarm()
    assert node.events == [StartTriggered(("a",))]


@pytest.mark.parametrize(("legion", "length", "count"), [("l", 11, 1), ("l", 9, 0), ("m", 11, 0)])
def test_vacancy_reports_the_runs_that_were_to_start_in_it(legion, length, count):
    node = Node(start=Node().clock.alarm + 10 * SECOND)
    now = node.clock.time.boot
    node.table.report_vacancy(legion, "old", now - length * SECOND, now)
    assert node.events == [RunLost("a", "uncertain", "2026-12-23 13:00 UTC", "old")] * count


def test_long_vacancy_is_summarized():
    node = Node(JOB.replace(at=("* * * * *",), jitter=0), start=DUE)
    now = node.clock.time.boot
    node.table.report_vacancy("l", "", now - 365 * DAY, now)
    (event,) = node.events
    assert event.due.startswith("2025-12-23 13:01 UTC")
    assert event.due.endswith("2026-12-23 13:00 UTC")
