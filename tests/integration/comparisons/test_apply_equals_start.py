"""A master after `apply` of B equals a fresh master of B, or has refused and equals A."""

from __future__ import annotations

import re

from tests.integration.comparisons.configurations import (
    DAEMONS,
    Configuration,
    Generator,
    belongs_to,
)
from tests.integration.comparisons.sandbox import call_in_sandbox
from tests.integration.comparisons.seeds import play_rounds
from tests.integration.comparisons.sites import Site, describe_round, is_refused, observe_fresh
from tests.integration.comparisons.snapshot import HISTORY_FIELDS, Snapshot, compare, is_unused_log
from tests.support.masters import needs_root


def is_history_of(daemon: str, name: str, before: Snapshot, fresh: Snapshot) -> bool:
    """Return whether a fact about one daemon depends on its past."""
    subject = name.rpartition(": ")[0]
    if not belongs_to(daemon, subject):
        return False
    reports = (f"status {daemon}", f"status {daemon}-1")  # the latter is its first replica
    was_started = any(before.get(f"{each}: ready") for each in reports)
    is_unstarted = any(fresh.get(f"{each}: run") == 0 for each in reports)
    if was_started and is_unstarted:
        return True  # `apply` does not stop a daemon that a new master would start only on request
    # No master removes the socket file of a daemon that can outlive it.
    was_smart = any(before.get(f"{each}: smart") for each in reports)
    return was_smart and before.get(f"{subject}: type") == "s" and name not in fresh


def is_history(name: str, before: Snapshot, fresh: Snapshot) -> bool:
    """Return whether a fact depends on the past, as it would if the master had been restarted."""
    subject, _, fact = name.rpartition(": ")
    if any(is_history_of(each, name, before, fresh) for each in DAEMONS):
        return True
    if is_unused_log(name, fresh):
        return True
    if subject.startswith("status"):
        return fact in HISTORY_FIELDS
    is_early_log = re.match("file .*/master_(daemonize|logto|logger)(?!2)", subject)
    if is_early_log and "logto2" in fresh["master: log"]:
        return True  # only a start writes to it, until it opens logto2
    old_type = before.get(f"{subject}: type")
    is_root = all(fresh[f"master: {ids}"].startswith("0") for ids in ("Uid", "Gid"))
    if fact == "access" and not is_root:
        return True  # a new master creates some files while it is still root
    if old_type == "s" and not is_root and name not in fresh:
        return True  # it cannot remove root's file from a sticky directory
    if fact == "access" and old_type == "s":
        return before["master: Umask"] != fresh["master: Umask"]
    if old_type is None or old_type == "s" or fact == "pid":
        return False
    # A log or a directory is neither removed nor created again.
    return fact == "access" or name not in fresh


def apply(old: Configuration, new: Configuration, fresh: Snapshot | None) -> None:
    site = Site(old)
    if not site.start():
        return
    before = site.observe()
    site.write(new)
    response = site.run("apply")
    if is_refused(response):
        differences = compare(before, site.await_snapshot(before, is_problem), is_problem)
        assert not differences, describe_round(
            old, new, details=[response.get("warnings"), *differences]
        )
    elif fresh is not None and not announces_difference(response):

        def is_exempt(name: str) -> bool:
            return is_history(name, before, fresh)

        assert not response["exit"], describe_round(old, new, details=f"{response}\n{site.log}")
        differences = compare(fresh, site.await_snapshot(fresh, is_exempt), is_exempt)
        assert not differences, describe_round(
            old, new, details=[response.get("warnings"), *differences]
        )


def is_problem(name: str) -> bool:
    return name == "problems"  # which include the refusal itself


def announces_difference(response: dict) -> bool:
    """Return whether `apply` has said which part of the change is still to come."""
    pattern = "apply does not run this hook|not serving|unlink .*: Operation not permitted"
    pattern += "|log-backupname must be"
    is_warned = any(re.search(pattern, each) for each in response.get("warnings", ()))
    plan = response.get("changes", {}).get("plan", {}).get("daemons", {})
    return is_warned or any(each.get("survives") for each in plan.values())


def play(seed: int) -> None:
    generator = Generator(seed)
    old = generator.draw()
    new = generator.edit(old)
    if generator.random.random() < 0.25:
        new = generator.add_mistake(new)
    call_in_sandbox(apply, old, new, observe_fresh(new))


@needs_root
def test_apply_equals_a_fresh_master():
    play_rounds(play)
