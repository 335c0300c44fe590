"""Scheduling keys, and the cron options as parsed by uWSGI 2.0.31."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from tests.support.pure.config_world import load_lines, load_text, problems_of


@pytest.mark.parametrize(
    ("line", "at", "command"),
    [
        ("cron = -1 -1 -1 -1 -1 beat", "* * * * *", "beat"),
        ("cron = 59 2 -1 -1 -1 rm -f /x; sync", "59 2 * * *", "rm -f /x; sync"),
        ("unique-cron = -5 -2 -1 -1 -1 a", "*/5 */2 * * *", "a"),
        ("cron = 0 0 -10 -3 -1 a", "0 0 10,20,30 3,6,9,12 *", "a"),
        ("cron = 0 0 1 -1 5 a", "0 0 1 * 5", "a"),  # either day field may match
        ("cron = 0 0 1 -1 -2 a", "0 0 1 * */2", "a"),  # both have to fit
        ("cron = 0 0 -10 -1 7 a", "0 0 10,20,30 * */8", "a"),
        ("cron2 = minute=30,hour=4 a b", "30 4 * * *", "a b"),
        ("cron2 = a b", "* * * * *", "a b"),
        ("cron2 = week=7,unique=1 a", "* * * * 0", "a"),
    ],
)
def test_uwsgi_cron_defines_a_scheduled_daemon(line, at, command):
    (daemon,) = load_lines(line).daemons
    assert (daemon.at, daemon.command.text) == ((at,), command)
    assert (daemon.kind, daemon.restart, daemon.starts_late) == ("oneshot", "never", True)


@pytest.mark.parametrize(
    ("line", "doubles"),
    [
        ("cron = 0 0 1 1 1 a", True),
        ("unique-cron = 0 0 1 1 1 a", False),
        ("cron2 = unique=0 a", True),
        ("cron2 = unique=1 a", False),
        ("cron2 = unique=true a", False),
    ],
)
def test_uwsgi_cron_runs_overlap_unless_unique(line, doubles):
    (daemon,) = load_lines(line).daemons
    assert daemon.overlap == doubles


def test_harakiri_sets_the_timeout():
    lines = (
        "cron-harakiri = 30",
        "cron = 0 0 1 1 1 a",
        "cron2 = harakiri=5 b",
        "cron2 = harakiri=0 c",
    )
    found = [each.start_timeout for each in load_lines(*lines).daemons]
    assert found == [30 * SECOND, 5 * SECOND, None]


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("cron = 60 -1 -1 -1 -1 a", "cron job ignored: the schedule never matches any date"),
        ("cron = 0 0 31 2 -1 a", "cron job ignored: invalid schedule: bad day-of-month"),
        ("cron = 0 0 0 -1 -1 a", "cron job ignored: the schedule never matches any date"),
        (
            "cron = 0 0 -5 -1 3 a",
            "cron job ignored: a day interval cannot be combined with a weekday",
        ),
        ("cron = * * * * * a", "cron job ignored: must be an integer"),
        ("cron = 1 2 3", "cron job ignored: expected MINUTE HOUR DAY MONTH WEEKDAY COMMAND"),
        ("cron =", "cron job ignored: expected MINUTE HOUR DAY MONTH WEEKDAY COMMAND"),
        ('cron = 1 2 3 4 5 "a', "cron job ignored: unterminated double quote"),
        ("cron2 = minute=1", "cron job ignored: missing command after the KEY=VALUE list"),
        ("cron2 = minutes=1 a", "cron job ignored: unknown key minutes"),
    ],
)
def test_invalid_cron_does_not_prevent_startup(line, why):
    spec = load_lines("attach-daemon = top", line)
    assert [each.name for each in spec.daemons] == ["top"]
    (notice,) = spec.notices
    assert notice.reason.startswith("cron job ignored: ")
    assert why in notice.reason


def test_cron_of_an_unknown_legion_never_runs():
    lines = ("attach-daemon = top", "legion-cron = x 0 0 1 1 1 a", "cron2 = legion=y b")
    spec = load_lines(*lines)
    assert [each.name for each in spec.daemons] == ["top"]
    found = [each.reason for each in spec.notices if each.reason.startswith("cron job ignored")]
    assert found == ["cron job ignored: unknown legion x", "cron job ignored: unknown legion y"]


def test_schedule_keys_define_a_job():
    times = "at = 30 4 * * mon\nat = @daily\njitter = 5m\ntimezone = Asia/Tokyo"
    text = f"[daemon:a]\ncommand = b\n{times}\n"
    (daemon,) = load_text(text).daemons
    assert daemon.at == ("30 4 * * mon", "0 0 * * *")
    assert (daemon.kind, daemon.restart) == ("oneshot", "never")
    retried = load_text("[daemon:a]\ncommand = b\nevery = 10m\nrestart = on-failure\n").daemons[0]
    assert (retried.every, retried.restart) == (600 * SECOND, "on-failure")


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ("at = 61 4 * * *", "minute"),
        ("at = 0 0 30 2 *", "day-of-month"),
        ("at = 30 4 * *", "expected 5 fields (minute, hour, day, month, weekday), got 4"),
        ("at = 0 30 4 * * *", "expected 5 fields (minute, hour, day, month, weekday), got 6"),
        ("every = 100ms", "must be at least 1 s"),
        ("every = 5m\nat = @daily", "conflicts with `at`, which makes the daemon a scheduled job"),
        (
            "every = 5m\ntimezone = UTC",
            "conflicts with `every`, which makes the daemon a scheduled job",
        ),
        (
            "every = 5m\npidfile = /x",
            "conflicts with `every`, which makes the daemon a scheduled job",
        ),
        (
            "at = @daily\nready = tcp:80",
            "conflicts with `at`, which makes the daemon a scheduled job",
        ),
        ("jitter = 5m", "has no effect without `at` or `every`"),
        (f"at = {'1,' * 200}1 * * * *", "schedule must not exceed 200 characters"),
    ],
)
def test_invalid_schedule_is_refused(lines, reason):
    problems = [
        each for each in problems_of(f"[daemon:a]\ncommand = b\n{lines}\n") if each.is_error
    ]
    assert len(problems) == 1
    assert reason in problems[0].reason


def test_dependency_on_a_scheduled_daemon_is_refused():
    text = "[daemon:a]\ncommand = b\nevery = 5m\n[daemon:web]\ncommand = c\nrequires = a\n"
    (problem,) = problems_of(text)
    assert "cannot depend on scheduled daemon a" in problem.reason


def test_negative_harakiri_lifts_the_timeout():
    (job,) = load_lines("cron-harakiri = 30", "cron2 = harakiri=-1 a").daemons
    assert job.start_timeout is None
