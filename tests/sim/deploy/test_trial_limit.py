"""The default `start_timeout` of a trial that `apply` can undo."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import NO_LIMIT, SECOND
from lowsuper.core.report.log_events import StartTimedOut
from lowsuper.core.spec.values import ProbeSpec
from tests.sim.host import Program
from tests.sim.trials import reexec, serving
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon

NOTIFY = ProbeSpec("notify")
QUICK, SLOW, HANGS = (Behaviour(ready_after=x) for x in (0, 200 * SECOND, None))
WEB = daemon("web", ready=NOTIFY, auto_revert=True)


def deploy(before, after, **scripts):
    world = SimulatedMaster(config(*before), 0, scripts).boot().run(300 * SECOND)
    world.apply(config(*after))
    return world


def timeouts(world):
    return [(each.name, each.waited // SECOND) for each in world.logged(StartTimedOut)]


@pytest.mark.parametrize(("limit", "waited"), [(None, 90), (120 * SECOND, 120)])
def test_hanging_release_is_reverted_to_one_that_may_be_slow(limit, waited):
    world = deploy([WEB], [WEB.replace(nice=1, start_timeout=limit)], web=[SLOW, HANGS, SLOW])
    world.run(500 * SECOND)
    assert (timeouts(world), serving(world)) == ([("web", waited)], {"web": None})


@pytest.mark.parametrize("keys", [{"auto_revert": False}, {"start_timeout": NO_LIMIT}], ids=str)
@pytest.mark.parametrize("overlap", [False, True])
def test_slow_release_succeeds_without_the_limit(keys, overlap):
    web = WEB.replace(overlap=overlap, **keys)
    world = deploy([web], [web.replace(nice=1)], web=[QUICK, SLOW]).run(500 * SECOND)
    assert (timeouts(world), serving(world)) == ([], {"web": 1})


def test_limit_ends_with_the_trial():
    runs = [QUICK, Behaviour(lives=20 * SECOND), SLOW]
    world = deploy([WEB], [WEB.replace(nice=1)], web=runs).run(500 * SECOND)
    assert (timeouts(world), serving(world)) == ([], {"web": 1})


def test_limit_covers_a_replica_that_is_added_with_the_release():
    first, second = (WEB.replace(name=f"web-{n}", replica=n, groups=("web",)) for n in (1, 2))
    after = [first.replace(nice=1), second.replace(nice=1)]
    world = deploy([first], after, **{"web-2": [HANGS]}).run(500 * SECOND)
    assert (timeouts(world), serving(world)) == ([("web-2", 90)], {"web-1": None})


def with_database(name, **keys):
    database = daemon(name, auto_revert=True, **(keys or {"ready": NOTIFY}))
    return [database, daemon("web", requires=(name,))]


def test_exchanged_dependency_may_be_slow_without_auto_revert():
    after = with_database("pg", ready=NOTIFY)
    after[0] = after[0].replace(auto_revert=None)
    world = deploy(with_database("db"), after, pg=[SLOW]).run(500 * SECOND)
    assert (timeouts(world), {*serving(world)}) == ([], {"pg", "web"})


@pytest.mark.parametrize("reexec_after", [None, 50, 100])
def test_exchanged_dependency_comes_back_after_two_hanging_trials(reexec_after):
    world = deploy(with_database("db"), with_database("pg"), db=[SLOW], pg=[HANGS])
    if reexec_after:
        reexec(world.run(reexec_after * SECOND))
    world.run(500 * SECOND)
    assert (timeouts(world), {*serving(world)}) == ([("pg", 90)] * 2, {"db", "web"})


def test_exchanged_dependency_comes_back_if_no_pidfile_appears():
    after = with_database("pg", pidfile="/pg.pid")
    world = deploy(with_database("db"), after, pg=[Program(writes="never")])
    assert {*serving(world.run(170 * SECOND))} == {"web"}
    assert {*serving(world.run(30 * SECOND))} == {"db", "web"}


def test_limit_ends_if_the_old_dependency_is_configured_again():
    before, after = with_database("db"), with_database("pg")
    world = deploy(before, after, pg=[SLOW]).run(10 * SECOND)
    world.audited = False  # the timer remains, and is ignored
    world.apply(config(before[0], *after))
    world.run(500 * SECOND)
    assert (timeouts(world), {*serving(world)}) == ([], {"db", "pg", "web"})


@pytest.mark.parametrize("bad", [Behaviour(lives=SECOND), HANGS])
def test_rejected_release_is_not_started_again(bad):
    web = WEB.replace(exponential_backoff=True)
    world = deploy([web], [web.replace(nice=1)], web=[QUICK, bad, QUICK]).run(500 * SECOND)
    assert (world.supervisor.states["web"].run, serving(world)) == (3, {"web": None})
