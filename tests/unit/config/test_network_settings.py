"""The keys `network` and `publish`: their errors, the connector, and the plans for changes."""

from __future__ import annotations

import pytest

from lowsuper.core.daemon import Up
from lowsuper.core.master import MasterState
from lowsuper.core.master.deploy.plan import make_plan
from lowsuper.core.reload.changes import compare
from lowsuper.core.spec.container import list_host_entries, list_peers
from lowsuper.core.spec.model import apply_defaults
from tests.support.pure.config_world import load_text, problems_of

WEB = "[daemon:web]\ncommand = web\n"
OLD = "[daemon:old]\ncommand = old\n"
MEMBER = f"{WEB}network = shop\n"
PUBLISHER = f"{MEMBER}publish = 8080:80\n"


@pytest.mark.parametrize(
    "text",
    [
        f"{WEB}publish = 80:80",
        f"{WEB}publish = 80:80\nnetwork = a b",
        f"{WEB}network = host",
        f"{WEB}network = {'n' * 61}",
        f"{WEB}netns = blue\nnetwork = shop",
        f"{WEB}namespaces = net\nnetwork = shop",
        f"{WEB}pidfile = /p\nnetwork = shop",
        f"{MEMBER}start = early",
        f"[lowsuper]\nnamespace = /jail\n{MEMBER}".rstrip(),
        f"[lowsuper]\nuid = app\n{MEMBER}".rstrip(),
        f"[daemon:net-shop]\ncommand = x\n{MEMBER}".rstrip(),
        f"{MEMBER}publish = 80",
        f"{MEMBER}replicas = 3\npublish = 8080:80",
        f"{MEMBER}listen = 0.0.0.0:8080\npublish = 8080:80",
        f"{PUBLISHER}publish = 0.0.0.0:8080:81",
        f"{MEMBER}publish = 53:53/udp\npublish = [::1]:53:53/udp",
        f"{PUBLISHER}{OLD}network = other\npublish = 0.0.0.0:8080:81",
    ],
)
def test_one_error_names_the_last_line(text):
    (problem,) = [each for each in problems_of(f"{text}\n") if each.is_error]
    assert problem.origin.line == text.count("\n") + 1


@pytest.mark.parametrize(
    "text",
    [
        f"{PUBLISHER}publish = 8080:80/udp",
        f"{PUBLISHER}publish = [::]:8080:80",
        f"{PUBLISHER}{OLD}network = other\npublish = 127.0.0.2:8080:80",
        f"{MEMBER}replicas = 2\npublish = 808%(replica):900%(replica)",
        "[uwsgi]\nattach-daemon2 = cmd=web,network=shop,publish=8080:80",
    ],
)
def test_connector_has_the_ports_of_its_members(text):
    daemons = {each.name: each for each in load_text(f"{text}\n").daemons}
    members = [each for each in daemons.values() if each.network == "shop"]
    assert {each.requires for each in members} == {("net-shop",)}
    assert {*daemons["net-shop"].publish} == {port for each in members for port in each.publish}


def test_connector_keeps_its_capabilities():
    options = "[lowsuper]\nmaster-as-root = true\nuid = app\ncap = kill\n"
    connector, web = apply_defaults(load_text(options + MEMBER)).daemons
    assert connector.caps is None
    assert web.caps


def test_hosts_key_takes_precedence_over_a_member():
    text = f"{MEMBER}image = oci:/i\nhosts = 10.0.0.1 old\nreplicas = 1\n{OLD}network = shop\n"
    daemons = load_text(f"{text}[daemon:far]\ncommand = x\nnetwork = far\n").daemons
    web = next(each for each in daemons if each.image)
    entries = list_host_entries(web, sorted(list_peers(daemons)["shop"]))
    assert entries == ("10.0.0.1 old", "127.0.0.1 web", "127.0.0.1 web-1")


def test_peers_are_the_configured_members_of_a_network():
    daemons = {each.name: each for each in load_text(MEMBER + OLD).daemons}
    web = daemons["web"]
    assert list_peers((web, web.replace(name="web~1"), daemons["old"])) == {"shop": {"web"}}


def plan(before, after):
    old, new = load_text(before), load_text(after)
    started = {each.name: each for each in old.daemons}
    states = dict.fromkeys(started, Up(run=1, since=0, spawns=1, pid=7))
    return make_plan(compare(old, started, new), old, started, new, MasterState(), states, str)


def list_connector_waits(before, after):
    waits = map(tuple, plan(before, after).waits)
    return [(old, new) for old, new in waits if any(x.startswith("net-") for x in old + new)]


@pytest.mark.parametrize(
    ("before", "after", "restarted"),
    [
        (PUBLISHER, PUBLISHER.replace("8080", "8081"), set()),
        (PUBLISHER, f"{PUBLISHER}publish = 53:53/udp\n", {"net-shop"}),
        (f"{PUBLISHER}publish = 1:1\n", f"{MEMBER}publish = 1:1\npublish = 8080:80\n", set()),
        (PUBLISHER, f"{OLD}network = shop\n{PUBLISHER}", {"old"}),
    ],
)
def test_change_restarts_no_member(before, after, restarted):
    assert plan(before, after).started == restarted


@pytest.mark.parametrize(
    ("before", "after", "holder", "connector"),
    [
        (WEB, PUBLISHER, "web", "net-shop"),
        (OLD, PUBLISHER, "old", "net-shop"),
        (f"{OLD}ready = tcp:8080\n", f"{OLD}ready = tcp:1\n{PUBLISHER}", "old", "net-shop"),
        (f"{OLD}listen = 0.0.0.0:8080\n", OLD + PUBLISHER, "old", "net-shop"),
        (PUBLISHER.replace("shop", "a"), PUBLISHER, "net-a", "net-shop"),
    ],
)
def test_port_is_handed_over_in_both_directions(before, after, holder, connector):
    assert list_connector_waits(before, after) == [((holder,), (connector,))]
    assert list_connector_waits(after, before) == [((connector,), (holder,))]


def test_member_of_a_running_network_exchanges_ports_without_its_connector():
    holder = f"{MEMBER}{OLD}ready = tcp:8080\n"
    tool = f"{MEMBER}{PUBLISHER.replace('web', 'tool')}"
    assert [*map(tuple, plan(holder, tool).waits)] == [(("old",), ("tool",))]
    assert [*map(tuple, plan(tool, holder).waits)] == [(("tool",), ("old",))]
    assert plan(PUBLISHER, holder).started == {"old"}


def test_stack_moves_into_a_network_as_a_whole():
    waits = plan(OLD + WEB, f"{OLD}network = shop\n{PUBLISHER}").waits
    assert [*map(tuple, waits)] == [(("old", "web"), ("net-shop",))]


def test_daemon_with_another_port_does_not_delay_a_connector():
    for keys in ("ready = tcp:81", "type = oneshot", "netns = /other"):
        assert not list_connector_waits(PUBLISHER, f"{OLD}{keys}\n")
    assert not plan(f"{OLD}pidfile = /old.pid\n", PUBLISHER).waits
    assert not plan(OLD, OLD + PUBLISHER).waits
    assert not list_connector_waits(f"{OLD}ready = tcp:80\n", f"{PUBLISHER}ready = tcp:80\n")
