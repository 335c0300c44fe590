"""An action that keeps triggering itself is slowed down."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import HookFileTouched, StartTriggered
from lowsuper.core.report.log_events import ActionThrottled
from lowsuper.core.spec.backoff import BURST
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon, hook


@pytest.mark.parametrize("kind", ["connection", "touch", "reload", "hook"])
def test_repeated_trigger_is_delayed_but_not_lost(kind):
    touch_hook = hook("touch")
    tool = daemon("tool", start="on-demand", restart="on-failure")
    spec = config(daemon("a"), tool, hooks=(touch_hook,))
    world = SimulatedMaster(spec, scripts={"tool": [Behaviour(lives=1)]}).boot().run(SECOND)
    trigger, count = {
        "connection": (
            lambda: world.ask(StartTriggered(("tool",))),
            lambda: world.state("tool").run,
        ),
        "touch": (lambda: world.touch("a"), lambda: world.state("a").run - 1),
        "reload": (lambda: world.reload(spec), lambda: world.state("a").run - 1),
        "hook": (
            lambda: world.ask(HookFileTouched(touch_hook)),
            lambda: world.done.count(("hook", "touch")),
        ),
    }[kind]
    for _ in range(350):
        trigger()
        world.run(SECOND // 100)
    assert count() == BURST + 3
    world.run(60 * SECOND)
    assert count() == BURST + 4
    assert len(world.logged(ActionThrottled)) == 4
    assert not world.timers
