"""Parsing and validation of the jail network options."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lowsuper.check.jail import find_network_problems
from lowsuper.config.instance.network import format_link, parse_link
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.spec.values import NetworkLink
from lowsuper.linux.installation import BUNDLE_PREFIX
from tests.support.pure.config_world import load_lines

BASE = ("namespace = /ns/001", "namespace-net = true")


def reasons_of(*lines):
    with pytest.raises(ConfigError) as caught:
        load_lines(*lines)
    return [problem.reason for problem in caught.value.problems]


@pytest.mark.parametrize(
    ("text", "link"),
    [
        ("veth:eth0", NetworkLink("veth", "eth0")),
        (
            "veth:eth0,address=10.9.0.2/24,gateway=10.9.0.1,bridge=br0",
            NetworkLink("veth", "eth0", ("10.9.0.2/24",), ("10.9.0.1",), bridge="br0"),
        ),
        (
            " veth : eth0 , address = FD00::2/64 , gateway=fe80::1, mtu=1400, host_name=web",
            NetworkLink("veth", "eth0", ("fd00::2/64",), ("fe80::1",), mtu=1400, host_name="web"),
        ),
        (
            "veth:a,address=10.0.0.2/31,peer-address=10.0.0.3/31,gateway=10.0.0.3",
            NetworkLink(
                "veth", "a", ("10.0.0.2/31",), ("10.0.0.3",), peer_addresses=("10.0.0.3/31",)
            ),
        ),
        (
            "macvlan:lan0,link=eth1,address=10.1.0.9/16,address=fd01::9/64,mac=02:00:00:00:00:AA",
            NetworkLink(
                "macvlan",
                "lan0",
                ("10.1.0.9/16", "fd01::9/64"),
                mac="02:00:00:00:00:aa",
                parent="eth1",
            ),
        ),
    ],
)
def test_link(text, link):
    assert parse_link(text) == (link, [])
    assert load_lines(*BASE, f"namespace-net-link = {text}").jail.links == (link,)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "unknown link type ''; expected veth:NAME or macvlan:NAME"),
        ("eth0", "unknown link type 'eth0'; expected veth:NAME or macvlan:NAME"),
        ("veht:eth0", "unknown link type 'veht'; did you mean veth:NAME?"),
        ("veth", "use veth:NAME"),
        ("veth:", "interface name must not be empty"),
        ("veth:lo", "interface name lo is reserved"),
        ("veth:..", "invalid interface name .."),
        ("veth:a/b", "invalid character '/' in interface name a/b"),
        ("veth:eth%d", "invalid character '%' in interface name eth%d"),
        ("veth:é", "invalid character 'é' in interface name é"),
        (f"veth:{'x' * 16}", f"{'x' * 16} is longer than 15 bytes"),
        ("veth:e,adress=10.0.0.1/8", "unknown link parameter 'adress'; did you mean address?"),
        (
            "veth:e,",
            (
                "unknown link parameter ''; expected one of address, gateway, mtu, mac, bridge, "
                "peer-address, host-name, link"
            ),
        ),
        ("veth:e,mtu", "missing value for mtu"),
        ("veth:e,mtu=9", "mtu=9: must be between 68 and 65535"),
        ("veth:e,mtu=x", "mtu=x: must be an integer"),
        ("veth:e,mtu=1000,address=fd00::1/64", "mtu=1000: IPv6 needs at least 1280"),
        ("veth:e,mtu=1400,mtu=1500", "duplicate parameter mtu"),
        ("veth:e,address=10.0.0.2", "address=10.0.0.2: missing prefix length in '10.0.0.2'"),
        ("veth:e,address=fd00::2", "address=fd00::2: missing prefix length in 'fd00::2'"),
        ("veth:e,address=10.0.0.2/33", "address=10.0.0.2/33: invalid address 10.0.0.2/33"),
        ("veth:e,address=10.0.0.2/255.0.0.0", "expected CIDR notation such as 10.9.0.2/24"),
        ("veth:e,address=10.0.0/24", "expected CIDR notation such as 10.9.0.2/24"),
        (
            "veth:e,address=10.0.0.0/24",
            "address=10.0.0.0/24: 10.0.0.0/24 is a network address, not a host address",
        ),
        ("veth:e,address=10.0.0.255/24", "is the broadcast address of its network"),
        (
            "veth:e,address=127.0.0.2/8",
            "address=127.0.0.2/8: 127.0.0.2/8 cannot be assigned to an interface",
        ),
        (
            "veth:e,address=224.0.0.2/8",
            "address=224.0.0.2/8: 224.0.0.2/8 cannot be assigned to an interface",
        ),
        (
            "veth:e,address=fe80::1%x/64",
            "address=fe80::1%x/64: unsupported zone ID in fe80::1%x/64",
        ),
        ("veth:e,address=10.0.0.2/8,address=10.0.0.2/8", "duplicate address=10.0.0.2/8"),
        ("veth:e,gateway=10.0.0.1", "gateway=10.0.0.1 is not in any of the interface's subnets"),
        (
            "veth:e,address=10.0.0.1/8,gateway=10.0.0.1",
            "gateway=10.0.0.1 is the interface's own address",
        ),
        (
            "veth:e,address=10.0.0.2/8,gateway=10.0.0.1/8",
            "gateway=10.0.0.1/8: gateway 10.0.0.1/8 must not have a prefix length",
        ),
        (
            "veth:e,address=10.0.0.2/8,gateway=router",
            "expected an address such as 10.9.0.1 or fd00::1",
        ),
        ("veth:e,mac=02:00", "expected an address such as 02:00:0a:09:00:02"),
        (
            "veth:e,mac=01:00:00:00:00:01",
            "mac=01:00:00:00:00:01: 01:00:00:00:00:01 is not a unicast MAC address",
        ),
        ("veth:e,bridge=br0,peer-address=10.0.0.1/8", "peer-address conflicts with bridge"),
        ("veth:e,address=10.0.0.1/8,peer-address=10.0.0.1/9", "are both 10.0.0.1"),
        ("veth:e,link=eth0", "link applies only to macvlan, not to veth"),
        ("macvlan:e,link=eth0,bridge=br0", "bridge applies only to veth, not to macvlan"),
        ("macvlan:e", "macvlan requires link=NAME, the parent interface on the host"),
    ],
)
def test_invalid_link_gives_one_error(text, reason):
    link, (found,) = parse_link(text)
    assert link is None
    assert reason in found
    if "%" not in text:  # % is special in a configuration file
        assert reasons_of(*BASE, f"namespace-net-link = {text}") == [found]


def test_all_link_errors_are_reported():
    text = "veth:lo,mtu=1,address=x,gatway=10.0.0.1"
    assert len(reasons_of(*BASE, f"namespace-net-link = {text}")) == 4


@pytest.mark.parametrize(
    ("first", "second", "reason"),
    [
        ("veth:a", "veth:a", "duplicate interface name a"),
        ("veth:a,host-name=h", "veth:b,host-name=h", "host-name=h is already used by another link"),
        (
            "veth:a,address=10.0.0.2/8",
            "macvlan:b,link=x,address=10.0.0.2/8",
            "address=10.0.0.2/8 is already used by another link",
        ),
        (
            "veth:a,mac=02:00:00:00:00:01",
            "veth:b,mac=02:00:00:00:00:01",
            "mac=02:00:00:00:00:01 is already used by another link",
        ),
        (
            "veth:a,address=10.0.0.2/8,gateway=10.0.0.1",
            "veth:b,address=10.1.0.2/16,gateway=10.1.0.1",
            (
                "gateway=10.1.0.1: a already has the IPv4 gateway 10.0.0.1; only one default "
                "route is allowed"
            ),
        ),
        (
            "veth:a",
            "veth:e,address=10.0.0.2/8,gateway=10.0.0.1,gateway=10.0.0.3",
            (
                "gateway=10.0.0.3: e already has the IPv4 gateway 10.0.0.1; only one default "
                "route is allowed"
            ),
        ),
    ],
)
def test_conflicting_links_are_refused(first, second, reason):
    lines = (f"namespace-net-link = {first}", f"namespace-net-link = {second}")
    assert reasons_of(*BASE, *lines) == [reason]


def test_one_default_route_of_each_kind_is_fine():
    jail = load_lines(
        *BASE,
        "namespace-net-link = veth:a,address=10.0.0.2/8,gateway=10.0.0.1",
        "namespace-net-link = veth:b,address=fd00::2/64,gateway=fd00::1",
    ).jail
    assert [link.name for link in jail.links] == ["a", "b"]


def test_link_requires_a_private_network():
    link = "namespace-net-link = veth:eth0"
    reason = "requires a private network namespace"
    assert reasons_of("namespace = /x", link) == [reason]
    assert reasons_of("namespace = /x", "namespace-net = no", link) == [reason]
    (found,) = reasons_of("namespace = /x", "namespace-net = blue", link)
    assert found == f"{reason}, but the jail joins blue"


def test_link_without_a_jail_does_nothing():
    spec = load_lines("namespace-net-link = veth:eth0", "namespace-net = blue")
    assert spec.jail is None
    assert {notice.reason for notice in spec.notices} == {
        "has no effect without the namespace option"
    }


@pytest.mark.parametrize(
    ("lines", "net", "netns"),
    [
        (("namespace-net = blue",), False, "/run/netns/blue"),
        (("namespace-net = /proc/7/ns/net",), False, "/proc/7/ns/net"),
        (("ns-net = true", "ns-net = blue"), False, "/run/netns/blue"),
        (("ns-net = blue", "ns-net = true"), True, None),
        (("ns-net = blue", "ns-net = red"), False, "/run/netns/red"),
    ],
)
def test_last_joined_network_wins(lines, net, netns):
    jail = load_lines("namespace = /x", *lines).jail
    assert (jail.net, jail.netns) == (net, netns)


@pytest.mark.parametrize("name", ["a/b", ".."])
def test_bad_name_of_a_network_is_an_error(name):
    (reason,) = reasons_of("namespace = /x", f"namespace-net = {name}")
    assert reason == "must be a network namespace name or an absolute path"


def test_daemon_joins_a_network():
    spec = load_lines("attach-daemon2 = cmd=true,netns=blue", "attach-daemon2 = cmd=a,netns=/x/y")
    assert [daemon.netns for daemon in spec.daemons] == ["/run/netns/blue", "/x/y"]
    (reason,) = reasons_of("attach-daemon2 = cmd=true,netns=blue,namespaces=net")
    assert reason.startswith("conflicts with namespaces = net")
    (reason,) = reasons_of("attach-daemon2 = cmd=true,netns=a/b")
    assert reason == "must be a network namespace name or an absolute path"


def find(spec, *, has=(), there=(), installed=True):
    return [
        (problem.origin.key, problem.reason, problem.is_error)
        for problem in find_network_problems(
            spec, there.__contains__, has.__contains__, lambda _: installed
        )
    ]


@pytest.mark.parametrize(("prefix", "word"), [("/usr", "pip"), (BUNDLE_PREFIX, "--full")])
def test_advice_for_pyroute2_suits_the_installation(monkeypatch, prefix, word):
    spec = load_lines(*BASE, "namespace-net-link = veth:a")
    monkeypatch.setattr("sys.prefix", prefix)
    (problem,) = find_network_problems(spec, bool, bool, lambda _: False)
    assert {"pip", "--full"} & set(problem.advice.split()) == {word}


def test_check_reports_missing_host_requirements():
    links = (
        "namespace-net-link = veth:a,bridge=br0",
        "namespace-net-link = macvlan:b,link=eth7",
    )
    spec = load_lines(*BASE, *links)
    missing = [
        ("namespace-net-link", "bridge br0 does not exist", True),
        ("namespace-net-link", "link eth7 does not exist", True),
    ]
    assert find(spec) == missing
    assert find(spec, has=("br0", "eth7")) == []
    (found,) = find(spec, has=("br0", "eth7"), installed=False)
    assert found == (
        "namespace-net-link",
        "pyroute2 is required to create network interfaces, but is not installed",
        True,
    )
    hooked = load_lines(*BASE, *links, "exec-pre-jail = make-bridge")
    assert find(hooked) == [(key, reason, False) for key, reason, _ in missing]


def test_check_reports_a_missing_network():
    spec = load_lines("namespace = /x", "namespace-net = blue")
    reason = "network namespace /run/netns/blue does not exist"
    assert find(spec) == [("namespace-net", reason, True)]
    assert find(spec, there=("/run/netns/blue",)) == []


NAMES = st.text("abz019-_.", min_size=1, max_size=15).filter(lambda name: name.strip("."))
V4 = st.tuples(st.integers(1, 223), st.integers(1, 254), st.integers(8, 24)).map(
    lambda each: f"{10 + each[0] % 90}.1.1.{each[1]}/{each[2]}"
)
V6 = st.integers(1, 0xFFFF).map(lambda number: f"fd00::{number:x}/64")
LINKS = st.builds(
    NetworkLink,
    st.just("veth"),
    NAMES.filter(lambda name: name not in ("all", "default", "lo")),
    st.lists(V4 | V6, max_size=3, unique=True).map(tuple),
    mtu=st.none() | st.integers(1280, 65535),
    mac=st.none()
    | st.integers(1, (1 << 40) - 1).map(
        lambda n: ":".join(["02", *(f"{b:02x}" for b in n.to_bytes(5, "big"))])
    ),
    bridge=st.none() | NAMES.filter(lambda name: name not in ("all", "default", "lo")),
    host_name=st.none() | NAMES.filter(lambda name: name not in ("all", "default", "lo")),
)


@given(LINKS)
def test_link_survives_the_command_line_of_the_helper(link):
    assert parse_link(format_link(link)) == (link, [])


@given(st.text("vethmacln:,=.0123456789/%adrs -_é\n", max_size=60))
def test_any_text_gives_a_link_or_errors(text):
    link, reasons = parse_link(text)
    assert (link is None) == bool(reasons)
