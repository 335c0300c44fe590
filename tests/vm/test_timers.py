"""Test timers across changes of the system clock, which require a VM. See scenarios/timers.py."""

from __future__ import annotations


def test_setting_the_clock_reschedules_calendar_timers(results):
    assert results["steps"] == [
        [[], "2026-12-23 04:30"],  # the clock was wrong until now
        [["a"], "2026-12-24 04:30"],
        [["a"], "2026-12-24 04:30"],  # and not twice
        [["a"], "2026-12-24 04:30"],
    ]
    assert [line.partition(":")[0] for line in results["lines"]] == [
        "the clock was set forward to 2026-12-23 03"
    ]
