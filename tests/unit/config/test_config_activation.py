"""The keys `start` and `idle_stop`."""

from __future__ import annotations

import pytest

from tests.support.config_world import load_text, problems_of

TOOL = "[daemon:tool]\ncommand = x\nlisten = 127.0.0.1:80\nstart = on-demand\n"


def test_daemon_that_ends_well_waits_for_the_next_connection():
    (tool,) = load_text(TOOL).daemons
    assert (tool.start, tool.restart) == ("on-demand", "on-failure")
    (tool,) = load_text(f"{TOOL}restart = always\n").daemons
    assert tool.restart == "always"


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (TOOL.replace("listen", "envfile"), "no socket at which"),
        (f"{TOOL}pidfile = /run/x\n", "contradicts pidfile"),
        (f"{TOOL}type = oneshot\n", "type = oneshot"),
        (f"{TOOL}every = 5m\n", "contradicts at and every"),
        (f"{TOOL}[daemon:web]\ncommand = y\nrequires = tool\n", "its sockets are open before"),
        ("[daemon:a]\ncommand = x\nidle_stop = 5m\n", "nobody would start it again"),
        ("[daemon:a]\ncommand = x\nstart = manual\ncontrol = true\n", "contradicts control"),
        ("[daemon:a]\ncommand = x\nstart = manual\npidfile = /run/x\n", "contradicts pidfile"),
        ("[daemon:a]\ncommand = x\noverlap = true\npidfile = /run/x\n", "names one process"),
        ("[daemon:a]\ncommand = x\noverlap = true\ntype = oneshot\n", "contradicts type"),
        ("[daemon:a]\ncommand = x\noverlap = true\n", "ready or not; add ready"),
        ("[daemon:a]\ncommand = x\nstart = on-demnd\n", "did you mean on-demand"),
        ("[daemon:a]\ncommand = x\nstart = early\nlisten = 127.0.0.1:80\n", "contradicts listen"),
        ("[daemon:a]\ncommand = x\nstart = early\nready = tcp:1.2.3.4:5\n", "contradicts ready"),
        ("[daemon:a]\ncommand = x\nstart = early\nevery = 5m\n", "contradicts at and every"),
    ],
)
def test_start_that_cannot_come_about_is_refused(text, why):
    assert any(why in f"{each.reason}; {each.advice}" for each in problems_of(text))


def test_daemon_may_come_after_one_that_is_started_by_hand():
    text = "[daemon:a]\ncommand = x\nstart = manual\n[daemon:b]\ncommand = y\nafter = a\n"
    assert load_text(text).daemons[1].after == ("a",)


@pytest.mark.parametrize(
    ("keys", "warned"),
    [
        ("overlap = true\nready = http://127.0.0.1:80/", ["ready"]),
        ("overlap = true\nready = notify", []),
        ("ready = http://127.0.0.1:80/", []),
        ("type = oneshot\nmin_uptime = 1s", ["min_uptime"]),
    ],
)
def test_ineffective_protection_causes_a_warning(keys, warned):
    spec = load_text(f"[daemon:a]\ncommand = x\nlisten = 127.0.0.1:80\n{keys}\n")
    assert [each.origin.key for each in spec.notices] == warned
