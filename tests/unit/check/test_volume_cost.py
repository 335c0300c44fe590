"""The check of a start finds the volumes around its own, without resolving all the others."""

from __future__ import annotations

import cProfile
import pstats

from lowsuper.check.conditions import StartConditions
from lowsuper.check.file_tree import FileTree
from lowsuper.check.start import check_start
from lowsuper.process.plan import Environment
from tests.support.pure.config_world import load_text


def expect_volumes(sources) -> StartConditions:
    """Return the conditions for daemons that each have one volume."""
    sections = (
        f"[daemon:d{number}]\ncommand = db\nimage = docker://db\nmounts = {source}:/data:copy\n"
        for number, source in enumerate(sources)
    )
    return StartConditions(load_text("".join(sections)), FileTree(), "/", Environment({}), ())


def test_volume_is_around_itself_and_what_it_contains():
    conditions = expect_volumes(["/v/a", "/v/a/b", "/v/a/b/c", "/v/ab"])
    assert conditions.find_volumes_around("/v/a/b") == ["/v/a", "/v/a/b"]
    assert conditions.find_volumes_around("/v/ab") == ["/v/ab"]


def test_other_volumes_cost_little(tmp_path):
    def count_calls(volumes):
        conditions = expect_volumes(tmp_path / str(number) for number in range(volumes))
        check_start(conditions, conditions.spec.daemons[0])  # loads the modules
        profile = cProfile.Profile()
        profile.runcall(check_start, conditions, conditions.spec.daemons[0])
        return pstats.Stats(profile).total_calls

    calls_per_volume = (count_calls(22) - count_calls(2)) / 20
    assert calls_per_volume < 5
