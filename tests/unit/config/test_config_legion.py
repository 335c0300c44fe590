"""Parsing and validation of the legion options."""

from __future__ import annotations

import pytest

from lowsuper.config.advice.diagnostics import describe_problem, format_error_lines, format_problem
from lowsuper.config.instance.legion import default_stop_timeout, max_stop_timeout
from lowsuper.config.read.arguments import parse_arguments
from lowsuper.config.secrets import hide_value
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.legion import EtcdSpec
from lowsuper.legion.etcd.driver import build_config
from tests.support.pure.config_world import (
    errors_of,
    load_lines,
    load_text,
    problems_of,
    warnings_of,
)

SECRET = "a-secret-of-some-length"
CIPHER = f"aes-256-gcm:{SECRET}"
ONE = f"legion = l 10.0.0.1:9191 5 {CIPHER}"
THREE = (ONE, "legion-node = l 10.0.0.2:9191", "legion-node = l 10.0.0.3:9191")


def legion_of(*lines):
    (found,) = load_lines(*lines).legions
    return found


def test_lines_may_come_in_any_order():
    assert legion_of(*THREE, "legion-quorum = l 2") == legion_of(
        "legion-quorum = l 2", THREE[1], THREE[2], ONE
    ).replace(origin=legion_of(*THREE).origin)


def test_only_a_legion_daemon_can_resign():
    daemon = ("[daemon:a]", "command = a", "on_give_up = resign")
    assert load_lines(*THREE, *daemon, "legion = l").daemons[0].on_give_up == "resign"
    assert len(errors_of(*THREE, *daemon)) == len(errors_of(*daemon)) == 1


def test_times_default_to_those_of_uwsgi():
    found = legion_of(*THREE)
    times = (found.freq, found.tolerance, found.skew_tolerance)
    assert times == (3 * SECOND, 15 * SECOND, 60 * SECOND)
    found = legion_of(*THREE, "legion-freq = 0", "legion-tolerance = 30")
    assert (found.freq, found.tolerance) == (3 * SECOND, 30 * SECOND)


def test_limits_on_clock_skew_and_scrolls_can_be_set():
    found = legion_of(*THREE, "legion-skew-tolerance = 5", "legion-scroll-max-size = 100")
    assert (found.skew_tolerance, found.scroll_max_size) == (5 * SECOND, 100)


def test_multicast_goes_to_its_group():
    found = legion_of(f"legion-mcast = l 225.1.1.1:9191 5 {CIPHER}", "multicast-ttl = 4")
    assert [node.text for node in found.nodes] == ["225.1.1.1:9191"]
    assert (found.multicast, found.multicast_ttl) == (True, 4)


def test_etcd_servers_valor_and_credentials():
    found = legion_of(
        "legion-etcd = l https://a:2379,b:2379 9",
        "legion-etcd-valor = l 7",
        "legion-etcd-ca = l /ca",
        "legion-etcd-user = l beat:of-beat",
    )
    assert found.valor == 7
    assert found.etcd == EtcdSpec(
        ("https://a:2379", "https://b:2379"),
        9 * SECOND,
        ca="/ca",
        user="beat",
        password=found.etcd.password,
    )
    assert "of-beat" not in repr(found)


MISTAKES = {
    "valor": (
        [f"legion = l 10.0.0.1:1 70000 {CIPHER}"],
        "invalid valor: must be between 0 and 65535; ",
    ),
    "no secret": (
        ["legion = l 10.0.0.1:1 5 aes-256-gcm:"],
        "missing secret after the cipher name; ",
    ),
    "too few words": (
        ["legion = l 10.0.0.1:1 5"],
        "expected NAME ADDRESS VALOR CIPHER:SECRET [IV]; ",
    ),
    "cipher": (
        [f"legion = l 10.0.0.1:1 5 aes-256-gmc:{SECRET}"],
        "unknown cipher aes-256-gmc; did you mean aes-256-gcm?; ",
    ),
    "no port": (
        [f"legion = l 10.0.0.1 5 {CIPHER}"],
        "invalid address; expected HOST:PORT or [IPV6]:PORT; ",
    ),
    "no group": (
        [f"legion-mcast = l 10.0.0.1:1 5 {CIPHER}"],
        "10.0.0.1:1 is not a multicast address; use the legion option instead; ",
    ),
    "twice": ([ONE, ONE], "duplicate legion name; first defined at main.ini:2; "),
    "node of another kind": (
        [ONE, "legion-node = l [fd00::2]:9191"],
        "node is unreachable from 10.0.0.1:9191; use an IPv4 address; ",
    ),
    "unknown legion": (
        [ONE, "legion-quorum = ll 2"],
        "unknown legion ll; did you mean l?",
    ),
    "short tolerance": (
        [*THREE, "legion-quorum = l 2", "legion-tolerance = 6"],
        "legion-tolerance is too short for a legion-freq of 3 s; use 15 s or more",
    ),
    "hook of an application": (
        [ONE, "legion-lord = l signal:17"],
        "unsupported uWSGI action signal; use cmd:COMMAND; ",
    ),
    "long stop": (
        [*THREE, "[daemon:x]", "command = sleep 9", "legion = l", "stop_timeout = 20"],
        (
            "stop_timeout of 20 s is too long: another node could start the daemon before it "
            "has stopped on this node; use at most 8 s, or legion-tolerance = 27"
        ),
    ),
    "long stop with etcd": (
        [
            "legion-etcd = l http://a:1",
            "[daemon:x]",
            "command = x",
            "legion = l",
            "stop_timeout=10",
        ],
        (
            "stop_timeout of 10 s is too long: another node could start the daemon before it "
            "has stopped on this node; use at most 9 s"
        ),
    ),
    "user without etcd": (
        [ONE, "legion-etcd-user = l a:b"],
        "requires legion l to be defined with legion-etcd; ",
    ),
    "etcd without a scheme": (
        ["legion-etcd = l 10.0.0.1:2379"],
        "expected NAME http://HOST:PORT[,http://HOST:PORT...] [TTL]; ",
    ),
    "jail": (
        [ONE, "namespace = /ns"],
        (
            "not supported with namespace: the legion agent cannot be started in a jail; "
            "isolate individual daemons with the root and namespaces keys instead"
        ),
    ),
    "comes after one that runs elsewhere": (
        [
            *(ONE, "[daemon:x]", "command = x", "legion = l"),
            *("[daemon:y]", "command = y", "requires = x"),
        ],
        "depends on x, which runs only on the lord (leader) of l; add legion = l",
    ),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_mistake_is_reported_once_with_advice(name):
    lines, text = MISTAKES[name]
    (found,) = errors_of(*lines)
    assert found == text


def test_invalid_legion_causes_no_follow_up_errors():
    lines = (ONE.replace(" 5 ", " x "), *THREE[1:], "legion-attach-daemon = l sleep 9")
    assert len(errors_of(*lines)) == 1


def test_weak_legion_is_reported_at_its_line():
    lines = [
        *("[uwsgi]", ONE, "legion-node = l 10.0.0.2:1", "legion-quorum = l 9"),
        *(f"legion = m 10.0.0.1:2 5 {CIPHER}", "legion-node = m 10.0.0.2:1", "legion-quorum = m 2"),
    ]
    (found,) = [each for each in problems_of("\n".join(lines)) if "quorum exceeds" in each.reason]
    assert found.origin.line == 4


@pytest.mark.parametrize(
    ("lines", "text"),
    [
        ([ONE.replace(CIPHER, f"bf-cbc:{SECRET}"), *THREE[1:]], "weak cipher: bf-cbc"),
        (
            [ONE.replace(CIPHER, f"aes-256-ctr:{SECRET}"), *THREE[1:]],
            "weak cipher: aes-256-ctr is incompatible with uWSGI",
        ),
        ([*THREE, "legion-secret-next = l aes-256-cbc:short"], "the secret is short"),
        ([ONE.replace(SECRET, "short"), *THREE[1:]], "the secret is short enough to be guessed"),
        ([*THREE], "no quorum is set"),
        ([*THREE, "legion-nopreempt = l"], "legion-nopreempt has no effect"),
        ([*THREE, "legion-quorum = l 4"], "quorum exceeds the number of configured nodes (3)"),
        ([*THREE, "legion-quorum = l 1"], "quorum is not a majority of 3 nodes, so two lords"),
        (
            [*THREE, "legion-node = l 10.0.0.1:9191", "legion-quorum = l 1"],
            "quorum is not a majority of 3 nodes",
        ),
        (
            [ONE, "legion-quorum = l 1"],
            "no other nodes are configured; add legion-node = l ADDRESS",
        ),
    ],
)
def test_weak_setting_causes_a_warning(lines, text):
    assert [each for each in warnings_of(*lines) if each.startswith(text)]


def test_secret_is_absent_from_messages_and_listings():
    assert SECRET not in repr(load_lines(*THREE))
    for lines, _ in MISTAKES.values():
        for problem in problems_of("[uwsgi]\n" + "\n".join(lines)):
            assert SECRET not in repr(problem)


@pytest.mark.parametrize(
    "text",
    [
        f"{ONE}\n[uwsgi]\nattach-daemon = true",
        f"[uwsgi]\nstrict = true\nlegionn = l 10.0.0.1:9191 5 {CIPHER}",
        f"[uwsgi]\nlegion = l 10.0.0.1:9191 5 {CIPHER}%(unknown)",
        f"[daemon:web]\ncommand = true\nlegion-etcd-user = beat:{SECRET}",
    ],
)
def test_secret_is_hidden_in_any_section(text):
    problems = [each for each in problems_of(text) if "legion" in each.origin.key]
    assert problems
    for problem in problems:
        assert SECRET not in format_problem(problem)
        assert SECRET not in str(describe_problem(problem))


def test_secret_of_a_misspelt_option_is_not_reported():
    with pytest.raises(ConfigError) as caught:
        parse_arguments([f"--legionn=l 10.0.0.1:9191 5 {CIPHER}"])
    (line,) = format_error_lines(caught.value)
    assert "--legionn: unknown option" in line


@pytest.mark.parametrize(
    ("name", "value", "shown"),
    [
        ("legion", "l 10.0.0.1:1 5 bf-cbc:my secret", "l 10.0.0.1:1 5 bf-cbc:***"),
        ("legion", "l 10.0.0.1:1 bf-cbc:secret", "l ***"),
        ("legion", "l secret", "l ***"),
        ("legion", "l bf-cbc:secret 5 10.0.0.1:1", "l ***"),
        ("legion", "bf-cbc:secret", "bf-cbc ***"),
        ("legion", "l", "***"),
        ("legion-mcast", "l  10.0.0.1:1 5 secret", "l ***"),
        ("legion-etcd-user", "l beat:secret", "l beat:***"),
        ("legion-secret-next", "l aes-256-gcm:secret", "l aes-256-gcm:***"),
        ("legion-secret-next", "l secret", "l ***"),
        ("legion-node", "l 10.0.0.1:1", "l 10.0.0.1:1"),
    ],
)
def test_possible_secret_is_redacted(name, value, shown):
    assert hide_value(name, value) == shown


def test_default_stop_timeout_fits_the_lease():
    spec = load_lines(*THREE, "legion-attach-daemon = l sleep 9", "reload-mercy = 60")
    assert spec.daemons[0].stop_timeout == max_stop_timeout(spec.legions[0]) == 8 * SECOND
    spec = load_lines(*THREE, "legion-attach-daemon = l sleep 9")
    assert spec.daemons[0].stop_timeout == default_stop_timeout(spec.legions[0]) == 5 * SECOND


@pytest.mark.parametrize("own", ["10.0.0.1:9191", ":9191"])
def test_local_node_is_counted_once(own):
    nodes = [f"legion-node = l 10.0.0.{number}:9191" for number in (1, 2, 3)]
    lines = [f"legion = l {own} 5 {CIPHER}", *nodes, "legion-quorum = l 2"]
    assert warnings_of(*lines) == []


def test_next_secret_may_have_another_cipher():
    found = legion_of(*THREE, f"legion-secret-next = l AES-256-GCM:{SECRET}")
    assert (found.next_cipher, found.next_secret.text) == ("aes-256-gcm", SECRET)
    for value, text in (
        ("l x", "expected NAME CIPHER:SECRET [IV]"),
        ("l x:y", "unknown cipher"),
    ):
        (error,) = errors_of(*THREE, f"legion-secret-next = {value}")
        assert text in str(error)
    assert errors_of("legion-etcd = l http://e:1", f"legion-secret-next = l {CIPHER}")


def test_nopreempt_is_a_flag():
    assert not legion_of(*THREE).nopreempt
    assert legion_of(*THREE, "legion-nopreempt = l").nopreempt
    assert not legion_of(*THREE, "legion-nopreempt = l false").nopreempt


def test_legions_can_share_only_a_multicast_address():
    other = f"legion = m 10.0.0.1:9191 5 {CIPHER}"
    (error,) = errors_of(*THREE, "legion-quorum = l 2", other, "legion-quorum = m 1")
    assert "address is already used by legion l" in str(error)
    groups = [f"legion-mcast = {name} 225.1.1.1:9191 5 {CIPHER}" for name in "lm"]
    assert len(load_lines(*groups).legions) == 2


def test_link_local_address_gets_the_interface():
    """A `%` would have to be doubled, because a single one starts a variable."""
    node = "legion-node = l [fe80::2]:9191"
    for link, own in (("legion-link = l eth0", "fe80::1"), ("", "fe80::1%%eth0")):
        other = node if link else node.replace("::2", "::2%%eth0")
        found = legion_of(f"legion = l [{own}]:9191 5 {CIPHER}", other, link)
        assert (found.address.host, found.nodes[0].host) == ("fe80::1%eth0", "fe80::2%eth0")
    found = legion_of(f"legion-mcast = l [ff02::91]:9191 5 {CIPHER}", "legion-link = l eth1")
    assert (found.address.host, found.nodes[0].host) == ("ff02::91%eth1", "ff02::91%eth1")
    (error,) = errors_of(f"legion = l [fe80::1]:9191 5 {CIPHER}", "legion-quorum = l 1")
    assert "add legion-link = l INTERFACE" in str(error)


@pytest.mark.parametrize("url", ["http://::1:2379", "http://[::1:2379", "http://a:1;b:2"])
def test_etcd_url_that_the_agent_cannot_read_is_refused(url):
    with pytest.raises(ConfigError):
        load_text(configure_etcd(url), facts={"reload": "1"})
    assert load_text(configure_etcd(url)).legions  # the host still boots
    assert load_text(configure_etcd("http://[::1]:2379"), facts={"reload": "1"}).legions


def test_password_in_an_etcd_url_reaches_no_message():
    spec = load_text(configure_etcd("http://bob:hunter?2@a:1,[::1]:2"))
    assert build_config(spec.legions[0], "n", SECOND).servers == ("http://a:1", "http://[::1]:2")
    assert "legion-etcd-user" in str(spec.notices)
    assert "hunter" not in str(spec.notices)


def configure_etcd(url):
    return f"[lowsuper]\nlegion-etcd = l {url}\nlegion-attach-daemon = l x\nattach-daemon = y\n"
