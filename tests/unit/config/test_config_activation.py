"""The `start` and `idle_stop` daemon keys."""

from __future__ import annotations

import pytest

from tests.support.pure.config_world import load_text, problems_of

TOOL = "[daemon:tool]\ncommand = x\nlisten = 127.0.0.1:80\nstart = on-demand\n"


def test_on_demand_daemon_waits_after_a_successful_exit():
    (tool,) = load_text(TOOL).daemons
    assert (tool.start, tool.restart) == ("on-demand", "on-failure")
    (tool,) = load_text(f"{TOOL}restart = always\n").daemons
    assert tool.restart == "always"


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (TOOL.replace("listen", "envfile"), "requires a listening socket"),
        (f"{TOOL}pidfile = /run/x\n", "conflicts with pidfile"),
        (f"{TOOL}type = oneshot\n", "type = oneshot"),
        (f"{TOOL}every = 5m\n", "conflicts with `at` and `every`"),
        (f"{TOOL}[daemon:web]\ncommand = y\nrequires = tool\n", "sockets are already open"),
        ("[daemon:a]\ncommand = x\nidle_stop = 5m\n", "requires on-demand start"),
        (
            "[daemon:a]\ncommand = x\nstart = manual\ncontrol = true\n",
            "conflicts with the control key",
        ),
        ("[daemon:a]\ncommand = x\nstart = manual\npidfile = /run/x\n", "conflicts with pidfile"),
        ("[daemon:a]\ncommand = x\noverlap = true\npidfile = /run/x\n", "only one process"),
        ("[daemon:a]\ncommand = x\noverlap = true\ntype = oneshot\n", "conflicts with type"),
        ("[daemon:a]\ncommand = x\noverlap = true\n", "is not ready; add ready"),
        ("[daemon:a]\ncommand = x\nstart = on-demnd\n", "did you mean on-demand"),
        (
            "[daemon:a]\ncommand = x\nstart = early\nlisten = 127.0.0.1:80\n",
            "conflicts with listen",
        ),
        ("[daemon:a]\ncommand = x\nstart = early\nready = tcp:1.2.3.4:5\n", "conflicts with ready"),
        ("[daemon:a]\ncommand = x\nstart = early\nevery = 5m\n", "conflicts with `at` and `every`"),
    ],
)
def test_conflicting_start_mode_is_refused(text, why):
    assert any(why in f"{each.reason}; {each.advice}" for each in problems_of(text))


@pytest.mark.parametrize("key", ["requires", "wants"])
def test_only_a_manual_daemon_may_need_a_manual_daemon(key):
    text = f"[daemon:a]\ncommand = x\nstart = manual\n[daemon:b]\ncommand = y\n{key} = a\n"
    assert [each.origin.key for each in problems_of(text)] == [key]
    assert getattr(load_text(f"{text}start = manual\n").daemons[1], key) == ("a",)


def test_daemon_may_be_ordered_after_a_manual_daemon():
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
