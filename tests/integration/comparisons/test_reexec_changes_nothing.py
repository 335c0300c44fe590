"""A master that is re-executed at any moment behaves as one that is not."""

from __future__ import annotations

import time

from tests.integration.comparisons.configurations import Configuration, Generator
from tests.integration.comparisons.sandbox import call_in_sandbox
from tests.integration.comparisons.seeds import play_rounds
from tests.integration.comparisons.sites import Site, describe_round
from tests.integration.comparisons.snapshot import Snapshot, compare
from tests.support.masters import needs_root

COMMANDS = ("apply", "apply", "reload", "restart a", "restart b", "stop a", "stop b", "start a")
EXCLUDED = ("notifypid",)  # its signal ends sleep(1), in a race with the reload
Outcome = tuple[int, Snapshot]  # of a command: its exit status, and the state afterwards


def run_plainly(old: Configuration, new: Configuration, commands: list[str]) -> list[Outcome]:
    """Return the outcomes of the commands, as far as they do not depend on timing."""
    site = Site(old)
    if not site.start():
        return []
    site.observe()
    site.write(new)
    outcomes = []
    for command in commands:
        response = site.run(*command.split())
        if site.has_failures():  # the restarts of a failing daemon go on
            break
        outcomes.append((response["exit"], site.observe()))
    return outcomes


def run_with_reexec(
    old: Configuration, new: Configuration, steps: list[tuple[str, float, Outcome]]
) -> None:
    site = Site(old)
    assert site.start(), describe_round(old, details=site.log)
    site.observe()
    site.write(new)
    for command, delay, (code, expected) in steps:
        # A negative delay lets the command arrive during the re-exec.
        first, second = (command, "reexec") if delay > 0 else ("reexec", command)
        clients = {first: site.begin(*first.split())}
        time.sleep(abs(delay))
        clients[second] = site.begin(*second.split())
        responses = {name: site.finish(client) for name, client in clients.items()}
        differences = compare(expected, site.await_snapshot(expected, is_exempt), is_exempt)
        details = f"{[each[:2] for each in steps]}\n{responses}\n{site.log}"
        assert not differences, describe_round(old, new, details=f"{details}\n{differences}")
        assert responses[command]["exit"] == code, describe_round(old, new, details=details)
        assert responses["reexec"]["exit"] == 0, describe_round(old, new, details=details)


def is_exempt(name: str) -> bool:
    return name == "problems"  # a re-exec also reports what the next start would refuse


def play(seed: int) -> None:
    generator = Generator(seed, EXCLUDED)
    old = generator.draw()
    new = generator.edit(old)
    commands = generator.random.choices(COMMANDS, k=3)
    delays = [generator.random.uniform(-0.6, 0.3) for _ in commands]
    if outcomes := call_in_sandbox(run_plainly, old, new, commands):
        steps = list(zip(commands, delays, outcomes, strict=False))
        call_in_sandbox(run_with_reexec, old, new, steps)


@needs_root
def test_reexec_changes_nothing():
    play_rounds(play, count=4)
