"""Decide which problems run `on-failure`: each does so once, unless this module exempts it.

A new reason of `problems` therefore needs nothing here. The alerts that an event raises at once are
those of `core.daemon.commands`. Times are CLOCK_MONOTONIC.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

from lowsuper.core.base.units import SECOND
from lowsuper.core.report.evidence import NO_SYMPTOMS
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.report.problem_types import Facts, Problem
lazy from lowsuper.core.report.problems import find_problems
lazy from lowsuper.core.saved_state import SavedProblemAlerts

type Key = tuple[str, str]  # the subject and the reason of a problem

ALERT_AFTER = 60 * SECOND
SILENT_REASONS = ("shutdown", "alert-failed")

_OUTAGES = ("failed", "unhealthy", "restarting", "stuck")
_SYMPTOMS = (*_OUTAGES, "not-deployed")
"""While one of a daemon's `_OUTAGES` lasts and has had its alert, these tell nothing new."""

_REPORTED_BY = {
    "failed": ("failed",),
    "job-failed": ("failed",),
    "crash-loop": _SYMPTOMS,
    "unhealthy": ("unhealthy", "restarting"),
    "job-missed": ("job-missed", "job-late"),
    "stuck": ("stuck",),
    "reload-failed": ("not-deployed",),
}
"""The problems that each immediate alert has already told of."""

_EXPECTED_WITHIN = 60 * SECOND  # after such an alert
_FAR_FUTURE = 365 * 24 * 3600 * SECOND
_MAX_FORESEEN = 32  # a master that awaits more subjects is busy, and just looks again
_MIN_REVIEW_DELAY = SECOND // 2
_REVIEW_DELAY_PER_DAEMON = SECOND // 200  # a review visits every daemon


def review_delay(daemons: int) -> Ns:
    """Return how soon after any activity the problems are reviewed."""
    return _MIN_REVIEW_DELAY + daemons * _REVIEW_DELAY_PER_DAEMON


class ProblemLedger:
    """Remembers since when each problem has been seen, and which have had their alert.

    `Problem.since` cannot serve: it is the time of the cause, which may long precede the problem.
    """

    def __init__(self) -> None:
        self._waiting: dict[Key, Ns] = {}
        self._alerted: set[Key] = set()
        self._expected: dict[Key, Ns] = {}  # until when the problem counts as that of an alert

    def note_alert(self, subject: str, reason: str, now: Ns) -> None:
        """Record an immediate alert. Its problem may appear a little later, or never."""
        for each in _REPORTED_BY.get(reason, ()):
            self._expected[subject, each] = now + _EXPECTED_WITHIN

    def list_told(self) -> frozenset[str]:
        """Return the problems that need no further alert, for `inherit` in a recreated jail."""
        keys = self._alerted | self._expected.keys()
        return frozenset(f"{reason} {subject}" for subject, reason in keys)

    def inherit(self, told: Iterable[str], now: Ns) -> None:
        """Take over the result of `list_told`, since these problems may outlast a jail."""
        for reason, _, subject in (each.partition(" ") for each in told):
            self._expected[subject, reason] = now + _EXPECTED_WITHIN

    def review(self, facts: Facts, now: Ns) -> tuple[list[Problem], Ns | None]:
        """Return the problems whose alert is due, and when to review them if nothing happens."""
        for name in _list_inherited_failures(facts):
            self.note_alert(name, "job-failed", now)
        present = _index(find_problems(facts, now).problems)
        due = self._update(present.keys(), now)
        times = [since + ALERT_AFTER for since in self._waiting.values()]
        if (begins_at := _foresee(facts, now, present.keys())) is not None:
            times.append(begins_at)
        return [present[key] for key in due], min(times, default=None)

    def _update(self, present: Iterable[Key], now: Ns) -> list[Key]:
        """Forget the problems that have ended, and return those whose alert is due."""
        keys = sorted(present, key=lambda key: key[1] not in _OUTAGES)  # causes first
        expected = {key: until for key, until in self._expected.items() if now < until}
        self._alerted = {key for key in keys if key in self._alerted or key in expected}
        self._expected = {key: until for key, until in expected.items() if key not in self._alerted}
        ages = {key: self._waiting.get(key, now) for key in keys if key not in self._alerted}
        due = []
        for key, since in ages.items():
            if now - since >= ALERT_AFTER and not self._is_symptom(key):
                self._alerted.add(key)
                due.append(key)
        self._alerted.update(filter(self._is_symptom, ages))
        self._waiting = {key: since for key, since in ages.items() if key not in self._alerted}
        return due

    def _is_symptom(self, key: Key) -> bool:
        subject, reason = key
        return reason in _SYMPTOMS and any((subject, each) in self._alerted for each in _OUTAGES)

    def save_state(self) -> SavedProblemAlerts:
        """Return the state for `resume`."""
        return {
            "waiting": [(*key, since) for key, since in self._waiting.items()],
            "alerted": sorted(self._alerted),
            "expected": [(*key, until) for key, until in self._expected.items()],
        }

    def resume(self, saved: SavedProblemAlerts) -> None:
        """Continue after a re-exec."""
        self._waiting = {(subject, reason): at for subject, reason, at in saved["waiting"]}
        self._alerted = {(subject, reason) for subject, reason in saved["alerted"]}
        self._expected = {(subject, reason): at for subject, reason, at in saved["expected"]}


def _index(problems: Iterable[Problem]) -> dict[Key, Problem]:
    return {(x.subject, x.reason): x for x in problems if x.reason not in SILENT_REASONS}


def _foresee(facts: Facts, now: Ns, present: Set[Key]) -> Ns | None:
    """Return when the next problem will have begun if nothing happens, to within a second.

    No event marks the moment at which a daemon or a device runs out of time.
    """

    def find_new(after: Ns, names: set[str] | None) -> set[Key]:
        return _index(find_problems(facts, now + after, names).problems).keys() - present

    subjects = {subject for subject, _ in find_new(_FAR_FUTURE, None)}
    if not subjects:
        return None
    if len(subjects) > _MAX_FORESEEN:
        return now + SECOND + review_delay(len(facts.spec.daemons))
    early, late = 0, SECOND
    while late < _FAR_FUTURE and not find_new(late, subjects):
        early, late = late, 2 * late
    while late - early > SECOND:
        middle = (early + late) // 2
        early, late = (early, middle) if find_new(middle, subjects) else (middle, late)
    return now + late


def _list_inherited_failures(facts: Facts) -> list[str]:
    """Return the jobs that have failed under an earlier master, which has raised their alerts."""
    symptoms = facts.evidence.symptoms
    failed = facts.master.failed_oneshots
    return [name for name in failed if symptoms.get(name, NO_SYMPTOMS).last_failure is None]
