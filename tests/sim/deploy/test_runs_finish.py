"""A run in progress finishes once, with its dependency, whatever an edit does to either."""

from __future__ import annotations

import pytest

from tests.sim.scenario import Operator

KINDS = {
    "job": "every=1h",
    "overlapping job": "every=1h overlap=true",
    "retried job": "every=1h restart=on-failure",
    "manual oneshot": "type=oneshot start=manual",
    "oneshot": "type=oneshot",
}
# The edits of each row are applied in turn. {keys} are those of the kind.
EDITS = {
    "unchanged": [""],
    "changed in place": ["task: stop_timeout=3"],
    "changed": ["task: v2 --exit=1"],
    "renamed": ["-task; other: v2 {keys} requires=db"],
    "renamed with its command": ["-task; other: command=task v1 --exit=30 {keys} requires=db"],
    "removed": ["-task"],
    "made a service": ["task: v2 every= type= start= overlap= restart="],
    "change undone": ["task: v2", "task: v1 --exit=30"],
    "removal undone": ["-task", "task: v1 --exit=30 {keys} requires=db"],
    "dependency dropped": ["-db; task: requires="],
    "dependency replaced": ["-db; pg; task: requires=pg"],
    "dependency renamed": ["-db; pg: command=db; task: requires=pg"],
    "all removed": ["-task; -db; -disk"],
}
SEQUELS = ("wait", "apply", "reexec")


def play(kind, edit, sequel):
    """Return the log from the start of a run of 30 seconds to its end, and the log after that."""
    operator = Operator()
    keys = KINDS[kind]
    operator.play(f"boot disk; db: requires=disk; task: v1 --exit=30 {keys} requires=db")
    steps = ["start task", *(f"apply {each.format(keys=keys)}" for each in EDITS[edit]), sequel]
    during = [operator.play(f"{step} (1s)") for step in steps]
    if kind == "overlapping job" and "task" in operator.keys:
        operator.play("trigger task (0s)")
    rest = operator.play(f"wait ({29.5 - len(steps)}s)")
    return ", ".join((*during, rest)), operator.play("wait"), operator


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("edit", EDITS)
def test_run_finishes_once_and_keeps_its_dependencies(kind, edit):
    for sequel in SEQUELS:
        during, after, operator = play(kind, edit, sequel)
        assert "stop" not in during, sequel
        assert after.startswith("0.5s done task"), sequel
        assert "start task:v1" not in after, sequel
        supervisor = operator.master.supervisor
        assert supervisor.states.keys() == supervisor.table.configured.keys(), sequel
        assert not supervisor.master.deployment.is_unfinished, sequel
        assert operator.play("diff") == "nothing", sequel
