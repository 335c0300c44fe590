"""A probe command that exceeds its time limit."""

from __future__ import annotations

import os
import signal
from contextlib import closing

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import NotReady, Ready
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin
from lowsuper.linux.loop import EventLoop
from lowsuper.probes.command import ExecProbe
from lowsuper.probes.runner import MIN_RETRY_DELAY, ProbeRunner
from lowsuper.process.context import ProcessContext
from lowsuper.process.namespaces import NamespaceView
from lowsuper.process.plan import SHIM
from lowsuper.process.spawn import Spawner
from tests.support.masters import DEADLINE
from tests.support.spawn.spawning import make_plan

SPEC = DaemonSpec("web", Command("true", ("true",)), ConfigOrigin("f", 1, "command", "true"))


@pytest.fixture
def context():
    with closing(EventLoop()) as loop, closing(Spawner()) as spawner, open(os.devnull) as null:
        loop.set_timer("test", loop.now() + int(DEADLINE * SECOND), pytest.fail)
        yield ProcessContext(loop, spawner, pytest.fail, pytest.fail, null_fd=null.fileno())


def test_command_that_survives_sigkill_delays_the_next_attempt(context, tmp_path):
    """A stopped shim simulates a process in uninterruptible sleep."""
    loop, events, flag = context.loop, [], tmp_path / "flag"
    prober = ProbeRunner(loop, "web", 1, lambda _, event: events.append(event), timeout=1)
    plan = make_plan("/bin/sh", "-c", f"test -e {flag} || exec sleep 1000", role=SHIM)
    prober.probe = ExecProbe(prober, context, NamespaceView(SPEC, 0), plan)
    (shim,) = context.children
    os.kill(shim, signal.SIGSTOP)
    try:
        loop.set_timer("retries", loop.now() + 5 * MIN_RETRY_DELAY, lambda: None)
        while loop.timer_deadline("retries"):
            loop.run_once(lambda: None)
        assert [type(event) for event in events] == [NotReady]
        assert list(context.children) == [shim]
    finally:
        prober.timeout = int(DEADLINE * SECOND)
        flag.touch()
        os.kill(shim, signal.SIGCONT)
    while Ready(1) not in events:
        loop.run_once(lambda: None)
    for pid in context.children:
        os.waitpid(pid, 0)
    context.release_finished()
