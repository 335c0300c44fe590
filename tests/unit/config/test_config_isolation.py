"""Parsing of the resource limit and isolation keys."""

from __future__ import annotations

import pytest

from lowsuper.config.daemon import isolation, keys
from lowsuper.core.spec.values import BindMount, ResourceLimit


@pytest.mark.parametrize(
    ("resource", "text", "soft", "hard"),
    [
        ("nofile", "1024", 1024, 1024),
        ("nofile", "1024:4096", 1024, 4096),
        ("nofile", " 1 : 2 ", 1, 2),
        ("nproc", "0:unlimited", 0, -1),
        ("core", "unlimited", -1, -1),
        ("core", "Infinity", -1, -1),
        ("core", "0", 0, 0),
        ("as", "2G", 2 << 30, 2 << 30),
        ("stack", "64k:1M", 64 << 10, 1 << 20),
        ("memlock", "4096", 4096, 4096),
        ("cpu", "90", 90, 90),
        ("cpu", "1.2s:1h", 2, 3600),
        ("rttime", "500ms:1s", 500_000, 1_000_000),
        ("rttime", "0", 0, 0),
        ("nice", "-5", 25, 25),
        ("nice", "+19", 1, 1),
        ("nice", "40", 40, 40),
        ("rtprio", "99", 99, 99),
    ],
)
def test_limit(resource, text, soft, hard):
    assert keys.NAMES[f"rlimit_{resource}"].parse(text) == (ResourceLimit(resource, soft, hard),)


@pytest.mark.parametrize(
    ("resource", "text", "reason"),
    [
        ("nofile", "", "must be an integer"),
        ("nofile", "1k", "must be an integer"),
        ("nofile", "-1", "must be between 0 and 9223372036854775807"),
        ("nofile", "2:1", "soft limit must not exceed the hard limit"),
        ("nofile", "unlimited:1", "soft limit must not exceed the hard limit"),
        ("nofile", "1:2:3", "expected SOFT or SOFT:HARD"),
        ("nofile", "1:", "must be an integer"),
        ("as", "1.5G", "invalid size"),
        ("as", "9999999999999T", "must be at most 9223372036854775807"),
        ("cpu", "soon", "invalid duration"),
        ("rttime", "500", "must include a unit, as in 500ms"),
        ("nice", "-21", "must be between -20 and 19"),
        ("nice", "41", "must be between 0 and 40"),
        ("rtprio", "100", "must be between 0 and 99"),
    ],
)
def test_invalid_limit_is_refused(resource, text, reason):
    with pytest.raises(ValueError, match=reason):
        isolation.parse_limit(resource, text)


def test_every_resource_has_a_key():
    wanted = {f"rlimit_{resource}" for resource in isolation.RESOURCES}
    assert {name for name in keys.NAMES if name.startswith("rlimit_")} == wanted


@pytest.mark.parametrize(
    ("text", "caps"),
    [
        ("kill", (5,)),
        ("CAP_NET_BIND_SERVICE, chown", (10, 0)),
        ("chown;Kill  cap_checkpoint_restore", (0, 5, 40)),
        ("none", ()),
        ("NONE", ()),
    ],
)
def test_caps(text, caps):
    assert keys.NAMES["caps"].parse(text) == caps


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "must not be empty"),
        (",", "must not be empty"),
        (
            "net_bind_servise",
            r"unknown capability net_bind_servise; did you mean net_bind_service\?",
        ),
        ("cap_net_rwa", r"unknown capability net_rwa; did you mean net_raw\?"),
        ("none,kill", "unknown capability none"),
        ("5", "unknown capability 5"),
    ],
)
def test_invalid_caps_are_refused(text, reason):
    with pytest.raises(ValueError, match=reason):
        isolation.parse_caps(text)


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("pid,mount", ("pid", "mount")),
        ("NET", ("net",)),
        ("uts ipc;cgroup", ("uts", "ipc", "cgroup")),
    ],
)
def test_namespaces(text, names):
    assert keys.NAMES["namespaces"].parse(text) == names


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "must not be empty"),
        ("mnt", "namespace mnt; did you mean mount"),
        ("user", "expected one of pid, mount, net, uts, ipc, cgroup"),
    ],
)
def test_invalid_namespaces_are_refused(text, reason):
    with pytest.raises(ValueError, match=reason):
        isolation.parse_namespaces(text)


@pytest.mark.parametrize(
    ("text", "mounts"),
    [
        ("/a:/b", (BindMount("/a", "/b"),)),
        ("/a:/b:ro; /c:/d", (BindMount("/a", "/b", True), BindMount("/c", "/d"))),
        ("'/a;x:/b';/with space:/é", (BindMount("/a;x", "/b"), BindMount("/with space", "/é"))),
    ],
)
def test_mounts(text, mounts):
    assert keys.NAMES["mounts"].parse(text) == mounts


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "must not be empty"),
        ("/a", "expected SOURCE:TARGET"),
        ("/a:/b:ro,rw", "expected SOURCE:TARGET"),
        ("/a:/b:ro:x", "expected SOURCE:TARGET"),
        ("a:/b", "a is not an absolute path"),
        ("/a:", "/a: is not an absolute path"),
        ("/a:b", "b is not an absolute path"),
    ],
)
def test_invalid_mounts_are_refused(text, reason):
    with pytest.raises(ValueError, match=reason):
        keys.NAMES["mounts"].parse(text)


@pytest.mark.parametrize("text", ["", "x" * 65, "a b", "a/b", "é"])
def test_invalid_hostname_is_refused(text):
    with pytest.raises(ValueError, match=r"1 to 64 bytes|invalid character"):
        isolation.parse_hostname(text)


def test_root_is_absolute():
    assert keys.NAMES["root"].parse("/ns/1") == "/ns/1"
    for text in ("", "ns/1", "/a\0b"):
        with pytest.raises(ValueError, match="absolute"):
            keys.NAMES["root"].parse(text)
