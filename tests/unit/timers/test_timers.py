"""Timer scheduling across time zones, clock changes and system suspend."""

from __future__ import annotations

import errno
import os
import struct
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import StartTriggered
from lowsuper.core.spec.crontab import find_next, parse_schedule
from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from lowsuper.core.spec.values import Command, ConfigOrigin, EnvChange
from lowsuper.timers import scheduler, zones
from lowsuper.timers.decide import ClockReading
from lowsuper.timers.zones import find_zone

MINUTE, HOUR, DAY = 60 * SECOND, 3600 * SECOND, 86400 * SECOND
BERLIN = "CET-1CEST,M3.5.0,M10.5.0/3"


def at(text):
    """Return a time of UTC in nanoseconds."""
    return int(datetime.fromisoformat(f"{text}+00:00").timestamp()) * SECOND


@pytest.mark.parametrize(
    ("fields", "after", "found"),
    [
        ("30 4 * * *", "2026-12-23 03:29:59", "2026-12-23 03:30"),
        ("30 4 * * *", "2026-12-23 03:30:00", "2026-12-24 03:30"),
        ("0 0 29 2 *", "2026-12-23 03:30:00", "2028-02-28 23:00"),
        # In spring, 02:30 is skipped.
        ("30 2 * * *", "2026-03-28 12:00:00", "2026-03-29 01:00"),
        # In autumn the hour repeats; an hourly job runs both times.
        ("30 2 * * *", "2026-10-24 12:00:00", "2026-10-25 00:30"),
        ("30 2 * * *", "2026-10-25 00:30:00", "2026-10-26 01:30"),
        ("30 * * * *", "2026-10-25 00:30:00", "2026-10-25 01:30"),
    ],
)
def test_next_time_of_day(fields, after, found):
    assert find_next(fields, at(after), find_zone(BERLIN)) == at(found)


def test_impossible_schedule_has_no_next_run():
    with pytest.raises(ValueError, match="day-of-month"):
        parse_schedule("0 0 31 2 *")


@pytest.mark.parametrize(
    ("name", "hours"),
    [("", 0), ("UTC", 0), ("CET-1", 1), (":CET-1", 1), ("EST5EDT,M3.2.0,M11.1.0", -5)],
)
def test_zone_as_in_tz(name, hours):
    winter = datetime(2026, 12, 23, tzinfo=UTC).astimezone(find_zone(name))
    assert winter.utcoffset().total_seconds() == hours * 3600


@pytest.mark.parametrize("name", ["No/Such", "../../etc/passwd", "\u00e4", "Europe"])
def test_unknown_zone_is_an_error(name):
    with pytest.raises(ValueError, match="unknown time zone"):
        find_zone(name)


def test_untrusted_zone_file_is_rejected_without_blocking(monkeypatch, tmp_path):
    monkeypatch.setattr(zones, "LOCALTIME_PATH", str(tmp_path / "localtime"))
    os.mkfifo(zones.LOCALTIME_PATH)
    assert find_zone(None).utcoffset(datetime(2026, 7, 1)) == timedelta(0)
    os.unlink(zones.LOCALTIME_PATH)
    Path(zones.LOCALTIME_PATH).write_bytes(b"TZif2" + b"\xff" * 100)
    assert find_zone(None).utcoffset(datetime(2026, 7, 1)) == timedelta(0)


class Clock:
    """A fake `timers.clock.Clock` that the test advances."""

    def __init__(self, _loop, on_alarm):
        self.time, self.alarm, self.on_alarm = (
            ClockReading(at("2026-12-23 12:00:30"), 5 * SECOND),
            0,
            on_alarm,
        )

    def now(self):
        return self.time

    def set_alarm(self, when):
        self.alarm = when

    def pass_time(self, length):
        self.time = ClockReading(self.time.wall + length, self.time.boot + length)
        if self.alarm and self.time.wall >= self.alarm:
            self.on_alarm()

    def sleep_until_alarm(self):
        self.pass_time(self.alarm - self.time.wall)

    def be_set(self, step):
        self.time = ClockReading(self.time.wall + step, self.time.boot)
        self.on_alarm()


class Owner:
    """A fake master."""

    def __init__(self):
        self.due, self.lines = [], []

    def post_master(self, event):
        assert isinstance(event, StartTriggered)
        self.due += event.names

    def log_line(self, line):
        self.lines.append(line)


def daemon(name="a", **fields):
    return DaemonSpec(
        name, Command("x", ("x",)), ConfigOrigin("f", 1, "", ""), kind="oneshot", **fields
    )


@pytest.fixture
def begin(monkeypatch):
    """Return a function that schedules daemons and returns the timetable, clock and owner."""

    def start(*daemons, zone="UTC0"):
        monkeypatch.setattr(scheduler, "AlarmClock", Clock)
        owner = Owner()
        table = scheduler.DaemonScheduler(None, owner)
        table.configure(MasterSpec("m", daemons=daemons, env=(EnvChange("TZ", zone),)))
        return table, table._clock, owner

    return start


def test_timer_fires_on_schedule_and_repeats(begin):
    table, clock, owner = begin(daemon(at=("0 13 * * *", "0 15 * * *")))
    assert table.next_run("a") == clock.alarm == at("2026-12-23 13:00")
    clock.sleep_until_alarm()
    assert (owner.due, clock.alarm) == (["a"], at("2026-12-23 15:00"))
    assert owner.lines == []


def test_zone_of_the_environment_and_of_the_daemon(begin):
    mine = daemon("b", at=("0 14 * * *",), timezone="EST5")
    table, _, _ = begin(daemon(at=("0 14 * * *",)), mine, zone="CET-1")
    assert table.next_run("a") == at("2026-12-23 13:00")
    assert table.next_run("b") == at("2026-12-23 19:00")


def reconfigure(table, job, zone="UTC0"):
    table.configure(MasterSpec("m", daemons=(job,), env=(EnvChange("TZ", zone),)))


@pytest.mark.parametrize(("jitter", "zone"), [(SECOND, "UTC0"), (None, "CET-1")])
def test_other_settings_do_not_postpone_an_interval(begin, jitter, zone):
    table, clock, _ = begin(daemon(every=DAY))
    clock.sleep_until_alarm()
    due = table.next_run("a")
    clock.pass_time(HOUR)
    reconfigure(table, daemon(every=DAY, jitter=jitter), zone)
    assert due <= table.next_run("a") <= due + SECOND


@pytest.mark.parametrize(("jitter", "zone"), [(3 * HOUR, "UTC0"), (2 * HOUR, "CET-1")])
def test_other_settings_do_not_drop_a_delayed_run(begin, monkeypatch, jitter, zone):
    monkeypatch.setattr(scheduler, "_random_delay", lambda *_: 90 * MINUTE)
    job = daemon(at=("0 13 * * *",), jitter=2 * HOUR)
    table, clock, _ = begin(job)
    clock.pass_time(HOUR)
    reconfigure(table, job.replace(jitter=jitter), zone)
    assert table.next_run("a") == at("2026-12-23 14:30")


def test_reload_follows_a_zone_whose_file_has_changed(begin, monkeypatch):
    job = daemon(at=("0 14 * * *",))
    table, _, _ = begin(job)
    monkeypatch.setattr(scheduler, "find_zone", lambda *_: find_zone("CET-1"))
    reconfigure(table, job)
    assert table.next_run("a") == at("2026-12-23 13:00")


def test_unknown_zone_is_reported_and_others_run(begin):
    table, _, owner = begin(daemon(at=("0 0 * * *",), timezone="No/Such"), daemon("b", every=HOUR))
    assert table.next_run("a") is None
    assert table.next_run("b") is not None
    assert owner.lines == ["a: cannot schedule the next run: unknown time zone 'No/Such'"]


def test_interval_counts_from_the_start_and_not_by_the_wall_clock(begin):
    _, clock, owner = begin(daemon(every=10 * MINUTE))
    clock.sleep_until_alarm()
    assert owner.due == ["a"]
    clock.pass_time(9 * MINUTE)
    clock.be_set(5 * MINUTE)
    assert owner.due == ["a"]
    clock.pass_time(MINUTE)
    assert owner.due == ["a", "a"]
    clock.pass_time(35 * MINUTE)  # asleep for three of them
    assert owner.due == ["a", "a", "a"]
    clock.pass_time(5 * MINUTE)
    assert owner.due == ["a", "a", "a", "a"]


def test_run_missed_during_suspend_happens_once(begin):
    _, clock, owner = begin(daemon(at=("0 * * * *",)))
    clock.pass_time(5 * HOUR)
    assert owner.due == ["a"]
    assert owner.lines == ["a: scheduled run is 4 h 0 min overdue; starting a single run now"]
    assert clock.alarm == at("2026-12-23 18:00")


def test_small_clock_adjustment(begin):
    _, clock, owner = begin(daemon(at=("0 13 * * *",)))
    clock.be_set(2 * HOUR)
    assert owner.due == ["a"]
    clock.be_set(-2 * HOUR)
    assert clock.alarm == at("2026-12-24 13:00")  # not twice


def test_clock_that_is_set_back_a_little_delays_only_fixed_hour_timers(begin):
    """As in cron(8), a job that runs every N minutes follows the new time immediately."""
    table, clock, owner = begin(daemon(at=("*/5 * * * *",)), daemon("b", at=("5 12 * * *",)))
    clock.sleep_until_alarm()
    assert owner.due == ["a", "b"]
    clock.be_set(-HOUR)
    assert table.next_run("a") == clock.alarm == at("2026-12-23 11:10")
    assert table.next_run("b") == at("2026-12-24 12:05")
    clock.sleep_until_alarm()
    clock.pass_time(HOUR)
    assert owner.due == ["a", "b", "a", "a"]


def test_equal_schedules_are_computed_once(begin, monkeypatch):
    asked = []
    monkeypatch.setattr(
        scheduler, "find_next", lambda *given: asked.append(given) or find_next(*given)
    )
    _, clock, owner = begin(*(daemon(f"a{number}", at=("0 * * * *",)) for number in range(50)))
    clock.sleep_until_alarm()
    assert len(owner.due) == 50
    assert len(asked) == 2


def test_large_clock_jump_skips_the_runs_in_between(begin):
    table, clock, owner = begin(daemon(at=("0 13 * * *",)))
    clock.be_set(365 * DAY)
    assert owner.due == []
    assert table.next_run("a") == at("2027-12-23 13:00")
    clock.be_set(-365 * DAY)
    assert table.next_run("a") == at("2026-12-23 13:00")
    assert len(owner.lines) == 2


def test_current_minute_counts_as_in_uwsgi(begin):
    _, clock, owner = begin(
        daemon(at=("0 12 * * *",), starts_late=True), daemon("b", at=("0 12 * * *",))
    )
    clock.sleep_until_alarm()
    assert owner.due == ["a"]


def test_jitter_is_within_its_limit(begin):
    found = {begin(daemon(at=("0 13 * * *",), jitter=HOUR))[1].alarm for _ in range(20)}
    assert len(found) > 1
    assert all(0 <= each - at("2026-12-23 13:00") < HOUR for each in found)


def test_new_configuration_keeps_the_schedule_of_unchanged_timers(begin):
    table, clock, owner = begin(daemon(every=HOUR), daemon("b", every=HOUR))
    clock.sleep_until_alarm()
    clock.pass_time(MINUTE)
    before = table.next_run("a")
    env = (EnvChange("TZ", "UTC0"),)
    table.configure(MasterSpec("m", daemons=(daemon(every=HOUR), daemon("c", every=HOUR)), env=env))
    assert table.next_run("a") == before
    assert table.next_run("b") is None
    clock.sleep_until_alarm()
    assert owner.due == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("zone", "utc", "warnings"),
    [
        (":{T}/East", "15:00", 0),
        ("{T}/East", "15:00", 0),
        ("East", "15:00", 0),
        ("<+03>-3", "15:00", 0),
        ("CET-1CEST", "17:00", 0),
        (":", "18:00", 0),
        (":{T}/missing", "18:00", 1),
        (":{T}/truncated", "18:00", 1),
        ("No/Such", "18:00", 1),
    ],
)
def test_no_value_of_tz_disables_timers(begin, monkeypatch, tmp_path, zone, utc, warnings):
    block = b"TZif2" + bytes(15) + struct.pack(">7lBB", 0, 0, 0, 0, 1, 4, 10800, 0, 0) + b"EEE\0"
    (tmp_path / "East").write_bytes(2 * block + b"\nEEE-3\n")
    (tmp_path / "truncated").write_bytes(2 * block + b"\nEEE-")
    monkeypatch.setenv("TZDIR", str(tmp_path))
    table, clock, owner = begin(daemon(at=("0 18 * * *",)), zone=zone.format(T=tmp_path))
    assert table.next_run("a") == at(f"2026-12-23 {utc}")
    clock.sleep_until_alarm()
    assert (owner.due, len(owner.lines)) == (["a"], warnings)


@pytest.mark.parametrize("schedule", [{"every": MINUTE}, {"at": ("* * * * *",)}])
def test_jitter_longer_than_the_interval_drops_no_run(begin, schedule):
    _, clock, owner = begin(daemon(jitter=HOUR, **schedule))
    start = clock.time.wall
    while len(owner.due) < 50:
        clock.sleep_until_alarm()
    assert 49 * MINUTE <= clock.time.wall - start <= 51 * MINUTE


def test_job_keeps_its_schedule_when_its_zone_cannot_be_read_again(begin, monkeypatch):
    table, clock, owner = begin(daemon(at=("0 14 * * *",), timezone="CET-1"))
    monkeypatch.setattr(scheduler, "find_zone", lambda *_: find_zone("No/Such"))
    clock.sleep_until_alarm()
    assert owner.due == ["a"]
    assert table.next_run("a") == at("2026-12-24 13:00")


def test_system_zone_does_not_become_utc_for_lack_of_descriptors(begin, monkeypatch):
    def fail(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(zones, "_read_zone", lambda _: zones._zone_from_rule("CET-1"))
        table, clock, _ = begin(daemon(at=("0 14 * * *",)), zone=None)
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", fail)
        clock.sleep_until_alarm()
    assert table.next_run("a") == at("2026-12-24 13:00")
