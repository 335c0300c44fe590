"""Which published ports are bound, and the warnings about those that may reach the wrong daemon."""

from __future__ import annotations

import pytest

from lowsuper.check.networks import list_warnings
from lowsuper.config.instance.publish import parse_port
from lowsuper.core.daemon import Down, Up
from lowsuper.core.master import RELOADING, RUNNING, MasterState
from lowsuper.core.master.published_ports import (
    assign_ports,
    decide_pasta_ports,
    is_connected,
    is_occasional,
    list_publishers,
)
from lowsuper.core.spec.model import connector_name
from lowsuper.jail import resolver
from tests.support.pure.config_world import load_text

LEGION = "[lowsuper]\nlegion = l 127.0.0.1:9191 5 aes-128-cbc:0123456789abcdef0123456789abcdef\n"
WEB = "[daemon:web]\ncommand = web\nnetwork = shop\npublish = 8080:80\n"
TOOL = "[daemon:tool]\ncommand = tool\nnetwork = shop\n"
STATE = MasterState(phase=RUNNING)
UP = Up(run=1, since=0, spawns=1, pid=7)
MEMBERS = """
[daemon:web]
command = web
network = shop
publish = 8080:80
[daemon:db]
command = db
network = shop
"""


def list_inner_ports(spec, state, started, daemons):
    owners = assign_ports(list_publishers(spec, state, started, daemons), spec.daemons[0])
    return [each.port for each in owners]


@pytest.mark.parametrize(
    ("key", "state", "daemon", "is_bound"),
    [
        ("publish = 53:53/udp", STATE, Down(), True),
        ("", STATE.replace(manually_stopped=("web",)), Down(), True),
        ("", STATE.replace(disabled=("web",)), UP, False),
        ("start = manual", STATE, Down(), False),
        ("start = manual", STATE, UP, True),
        ("start = manual", STATE.with_order(restarting=frozenset(["web"])), Down(), True),
        ("legion = l", STATE, UP, False),
        ("legion = l", STATE.replace(lord_of=("l",)), Down(), True),
    ],
)
def test_port_is_bound_unless_its_daemon_is_idle(key, state, daemon, is_bound):
    spec = load_text(f"{LEGION}{WEB}{key}\n")
    assert list_inner_ports(spec, state, spec.daemons, {"web": daemon}) == [80] * is_bound


@pytest.mark.parametrize(
    ("key", "is_awaited"), [("", True), ("start = manual", False), ("legion = l", False)]
)
def test_network_waits_for_a_port_unless_its_daemon_runs_only_at_times(key, is_awaited):
    member = load_text(f"{LEGION}{WEB}{key}\n").daemons[-1]
    assert is_occasional(member) != is_awaited


@pytest.mark.parametrize(("new", "port"), [(UP.replace(ready=False), 80), (UP, 81)])
def test_old_instance_keeps_a_port_until_the_new_one_is_ready(new, port):
    old = load_text(WEB).daemons[-1].replace(name="web~1")
    spec = load_text(WEB.replace(":80", ":81"))
    assert list_inner_ports(spec, STATE, (*spec.daemons, old), {"web": new, "web~1": UP}) == [port]


@pytest.mark.parametrize(("selected", "ports"), [("tool", []), ("web", [80])])
def test_port_of_a_daemon_that_is_left_out_is_not_bound(selected, ports):
    spec = load_text(WEB + TOOL).replace(only=("tool",))
    state = STATE.replace(selected=frozenset(["tool", selected]))
    assert list_inner_ports(spec, state, spec.daemons, {}) == ports


@pytest.mark.parametrize(
    ("connector", "member", "ports"),
    [
        ("8080:80/pasta", "8080:80", []),
        ("8080:80", "8080:80/pasta", []),
        ("[::]:8080:80/pasta", "8080:80", [80]),
        ("8080:8080/udp", "8080:80", [80]),
    ],
)
def test_port_is_not_forwarded_while_either_version_gives_it_to_pasta(connector, member, ports):
    running = load_text(WEB.replace("8080:80", connector)).daemons[0]
    publisher = load_text(WEB.replace("8080:80", member)).daemons[-1]
    assert [each.port for each in assign_ports([publisher], running)] == ports


@pytest.mark.parametrize("has_forwarder", [True, False])
@pytest.mark.parametrize("disabled", [(), ("db",)])
def test_ports_of_pasta_are_open_unless_their_daemon_is_idle(disabled, has_forwarder):
    spec = load_text(f"{MEMBERS}publish = 53:53/udp\npublish = 54:53/pasta\n")
    publishers = list_publishers(spec, STATE.replace(disabled=disabled), spec.daemons, {})
    expected = {(53, "udp"): not disabled, (54, "tcp"): not disabled}
    if not has_forwarder:
        expected[8080, "tcp"] = True
    assert decide_pasta_ports(publishers, spec.daemons[0], has_forwarder=has_forwarder) == expected


def test_connector_forwards_only_the_ports_of_its_own_network():
    spec = load_text(f"{WEB}[daemon:blog]\ncommand = blog\nnetwork = blog\npublish = 8081:81\n")
    started = {each.name: each for each in spec.daemons}
    owners = assign_ports([started["blog"], started["web"]], started[connector_name("shop")])
    assert [each.name for each in owners.values()] == ["web"]


@pytest.mark.parametrize(
    ("first", "second", "conflicts"),
    [
        ("8080:80/pasta", "8080:81", True),
        ("8080:80/pasta", "[::]:8080:80/pasta", True),
        ("8080:80/pasta", "[::]:8080:80", False),
        ("8080:80/pasta", "8080:80/udp", False),
    ],
)
def test_pasta_takes_a_host_port_only_once(first, second, conflicts):
    assert parse_port(first).conflicts_with(parse_port(second)) == conflicts
    assert parse_port(str(parse_port(first))) == parse_port(first)


def test_ports_outlast_a_restart_of_the_connector_but_not_its_stop():
    spec = load_text(WEB)
    restarting = STATE.with_order(restarting=frozenset(["net-shop"]))
    assert is_connected(spec, restarting, "net-shop", {"net-shop": Down()})
    assert not is_connected(spec, STATE, "net-shop", {"net-shop": Down()})


@pytest.mark.parametrize(
    ("text", "daemons"),
    [
        ("publish = [::]:8080:80", []),
        (f"{TOOL}publish = 8081:80", ["tool"]),
        (f"{TOOL}publish = 80:80/udp", []),
        (f"{TOOL}publish = 8081:80".replace("shop", "far"), []),
    ],
)
def test_shared_inner_ports_get_a_warning(text, daemons):
    spec = load_text(f"{LEGION}{WEB}{text}\n")
    assert [x.daemon for x in list_warnings(spec, spec.daemons[0]) if x.daemon] == daemons


@pytest.mark.parametrize(
    ("servers", "count"),
    [("::1", 1), ("fe80::1%eth0 ::1", 1), ("::1 127.0.0.1", 0), ("fe80::1 fd00::1", 0), ("", 0)],
)
def test_unreachable_name_servers_get_a_warning(tmp_path, monkeypatch, servers, count):
    path = tmp_path / "resolv.conf"
    path.write_text("".join(f"nameserver {each}\n" for each in servers.split()))
    monkeypatch.setattr(resolver, "HOST_FILE", str(path))
    assert len(resolver.list_unreachable_servers()) == count


def test_ports_of_a_removed_member_close_with_its_process():
    spec = load_text(MEMBERS)
    without = spec.replace(daemons=tuple(each for each in spec.daemons if each.name != "web"))
    state = MasterState(phase=RUNNING)
    running = list_publishers(without, state, spec.daemons, {"web": UP})
    assert [each.name for each in running] == ["web"]
    assert list_publishers(without, state, spec.daemons, {"web": Down(1)}) == []


def test_network_keeps_its_ports_while_a_reload_runs_its_hooks():
    state = MasterState(phase=RELOADING)
    assert is_connected(load_text(MEMBERS), state, "net-shop", {})
