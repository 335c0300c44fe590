"""Selection of the daemons that get a spare process for quick restarts."""

from __future__ import annotations

import pytest

from lowsuper.core.daemon.spare_policy import (
    MAX_SPARES,
    find_dependencies,
    stays_active,
    supports_spare,
    wants_spare,
)
from lowsuper.core.daemon.states import DOWN, UNREADY, Down, Starting, Stopping, Up
from tests.support.pure.config_world import load_text
from tests.support.pure.daemon_steps import FREQ, daemon


def wants(line="", run=3, *, is_awaited=False, others=0):
    spec = load_text(f"[daemon:web]\ncommand = sleep 1000\n{line}\n").daemons[0]
    return wants_spare(spec, run, has_dependents=is_awaited, spare_count=others)


def test_restarted_or_awaited_daemon_gets_a_spare():
    assert wants()
    assert all(map(wants, ("private_tmp = true", "post_stop = true", "ready = notify")))
    assert not wants(run=2)
    assert wants(run=2, is_awaited=True)


def test_automatic_spares_are_limited():
    assert not wants(others=MAX_SPARES)
    assert wants("quick_restart = true", run=2, others=MAX_SPARES)
    assert not wants("quick_restart = false")


@pytest.mark.parametrize(
    "line",
    [
        "restart = never",
        "type = oneshot",
        "stdin = pipe",
        "private_tmp = true\npost_stop = true",
        "control = true",
        "pidfile = /run/web.pid",
        "ns_pid = true",
        "every = 1h",
        "listen = 127.0.0.1:80",
        "credential = a:/etc/a",
        "ready = fd:3",
        "backoff = 1s..2s",
    ],
)
def test_daemon_with_per_start_resources_gets_no_spare(line):
    assert not wants(f"{line}\nquick_restart = true")


def test_dependencies_are_awaited():
    text = "".join(f"[daemon:{name}]\ncommand = sleep 1\n" for name in ("a", "b", "c"))
    assert find_dependencies(load_text(f"{text}requires = a\nwants = b\n")) == {"a", "b"}


def test_spare_is_kept_while_the_daemon_should_run():
    stopping = Stopping(run=1, since=0, deadline=0, started_at=0, spawns=1, pid=7, then=UNREADY)
    active = Up(run=1, since=0, spawns=1, pid=7), Starting(run=2, since=0, spawns=1), stopping
    assert all(map(stays_active, active))
    assert not any(map(stays_active, (Down(), stopping.replace(then=DOWN))))


@pytest.mark.parametrize("fields", [{"legion": "l"}, {"every": FREQ}])
def test_legion_daemons_and_jobs_get_no_spare(fields):
    assert supports_spare(daemon())
    assert not supports_spare(daemon().replace(**fields))
