"""Parsing and validation of the jail options."""

from __future__ import annotations

import pytest

from lowsuper.config.instance.jail import NAMESPACES
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.spec.jail import CHROOT, PIVOT, UNSHARE, JailSpec
from lowsuper.core.spec.values import BindMount
from tests.support.pure.config_world import load_lines, problems_of


def test_without_namespace_there_is_no_jail():
    assert load_lines("chdir = /").jail is None


@pytest.mark.parametrize(
    ("line", "jail"),
    [
        ("namespace = /ns/001/:testns", JailSpec("/ns/001", "testns")),
        ("ns = /ns/001:a.b-c", JailSpec("/ns/001", "a.b-c")),
        ("namespace = //a b/./ü/", JailSpec("/a b/ü", None)),
        ("namespace = /x:", JailSpec("/x", None)),
    ],
)
def test_namespace_has_a_root_and_a_host_name(line, jail):
    assert load_lines(line).jail == jail


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("ns/001", "ns/001 must be an absolute path"),
        ("", "the value must be an absolute path"),
        ("/ns/../etc", "path /ns/../etc must not contain .."),
        ("/", "the jail root must not be /; specify another directory"),
        ("/x:two words", "invalid hostname two words; use only letters, digits, hyphens and dots"),
        (f"/x:{'a' * 65}", "hostname must be at most 64 characters long"),
    ],
)
def test_bad_namespace_is_an_error(value, reason):
    with pytest.raises(ConfigError) as caught:
        load_lines(f"namespace = {value}")
    assert [problem.reason for problem in caught.value.problems] == [reason]


@pytest.mark.parametrize(
    ("value", "keep"),
    [
        ("/dev/pts", BindMount("/dev/pts", "/dev/pts")),
        ("/ns/001/data/", BindMount("/ns/001/data", "/data")),
        ("/ns/0010", BindMount("/ns/0010", "/ns/0010")),
        ("/srv/a b:/x/y", BindMount("/srv/a b", "/x/y")),
        ("ro:/etc/ssl", BindMount("/etc/ssl", "/etc/ssl", read_only=True)),
        ("optional:ro:/a:/b", BindMount("/a", "/b", read_only=True, optional=True)),
        ("mapped:/a:/b", BindMount("/a", "/b", mapped=True)),
    ],
)
def test_keep_mount_has_a_source_and_a_target(value, keep):
    jail = load_lines("namespace = /ns/001", f"namespace-keep-mount = {value}").jail
    assert jail.keeps == (keep,)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("dev", "dev is not an absolute path"),
        ("/a:b", "b must be an absolute path"),
        ("/a:/b/../..", "path /b/../.. must not contain .."),
        ("/a:/", "cannot mount over the jail root, which is set by the namespace option"),
        ("/ns/001", "cannot mount over the jail root, which is set by the namespace option"),
        ("/proc", "cannot mount over the jail's private /proc"),
        ("/x:/proc/sys", "cannot mount over the jail's private /proc"),
    ],
)
def test_bad_keep_mount_is_an_error_and_all_are_reported(value, reason):
    with pytest.raises(ConfigError) as caught:
        load_lines(
            "namespace = /ns/001", f"namespace-keep-mount = {value}", "namespace-keep-mount = x"
        )
    assert [problem.reason.partition(";")[0] for problem in caught.value.problems] == [
        reason,
        "x is not an absolute path",
    ]


def test_jail_flags():
    jail = load_lines("namespace = /x", "ns-net = true", "namespace-overlay = yes").jail
    assert (jail.net, jail.overlay) == (True, True)
    assert not load_lines("namespace = /x", "namespace-net = false").jail.net
    assert load_lines("namespace = /x", "namespace-hide-mounts = true").jail.hides_mounts
    spec = load_lines("chroot = /x", "namespace-hide-mounts = true")
    assert not spec.jail.hides_mounts
    assert [notice.reason for notice in spec.notices] == [
        "has no effect with chroot; requires the namespace option"
    ]
    with pytest.raises(ConfigError):
        load_lines("namespace = /x", "namespace-overlay = eth0")


def test_jail_options_without_a_jail_cause_a_warning():
    spec = load_lines("namespace-keep-mount = /dev", "namespace-net = true")
    assert spec.jail is None
    assert [notice.reason for notice in spec.notices] == [
        "has no effect without the namespace option"
    ] * 2


def test_last_namespace_wins():
    assert load_lines("namespace = /a:x", "namespace = /b").jail == JailSpec("/b")


def test_cgroup_kill_domain_is_refused_in_a_jail():
    with pytest.raises(ConfigError) as caught:
        load_lines("kill-domain = cgroup", "namespace = /x")
    assert [problem.reason for problem in caught.value.problems] == [
        "per-daemon cgroups are unavailable in this jail"
    ]


# Other jail modes.


def bare(way, root=None, **more):
    return JailSpec(root, way=way, namespaces=(), post_jail="").replace(**more)


@pytest.mark.parametrize(
    ("lines", "jail"),
    [
        (("chroot = /x/",), bare(CHROOT, "/x")),
        (("pivot-root = /x",), bare(PIVOT, "/x")),
        (("pivot_root = /x /x/old",), bare(PIVOT, "/x", old_root="/old")),
        (("unshare = files",), bare(UNSHARE, post_jail="inside")),
        (
            ("unshare = fs,ipc", "unshare = net,hostname"),
            bare(UNSHARE, namespaces=("mount", "ipc", "uts"), net=True, post_jail="inside"),
        ),
        (("unshare2 = pid,cgroup",), bare(UNSHARE, namespaces=("pid", "cgroup"))),
        (("chroot = /x", "unshare2 = mnt"), bare(CHROOT, "/x", namespaces=("mount",))),
        (
            ("chroot = /x", "unshare = pid"),
            bare(CHROOT, "/x", namespaces=("pid",), post_jail="inside"),
        ),
        (("namespace = /x", "unshare = net,pid"), JailSpec("/x", net=True)),
        (
            ("namespace = /x", "unshare = cgroup"),
            JailSpec("/x", namespaces=("pid", "mount", "uts", "ipc", "cgroup")),
        ),
        (("setns = /run/s",), bare(UNSHARE, joins="/run/s")),
        (("namespace = /x", "setns = /run/s"), JailSpec("/x", joins="/run/s")),
    ],
)
def test_jail_methods(lines, jail):
    assert load_lines(*lines).jail == jail


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("chroot = x", "x must be an absolute path"),
        ("chroot = /", "the jail root must not be /; specify another directory"),
        ("pivot-root =", "expected NEW_ROOT [OLD_ROOT]"),
        ("pivot-root = /a /b /c", "expected NEW_ROOT [OLD_ROOT]"),
        ("pivot-root = /a /b", "the old root's mount point /b must be below /a"),
        ("unshare = piid", "unknown namespace piid; did you mean pid?"),
        (
            "unshare =",
            f"must not be empty; expected any of {', '.join(NAMESPACES)}",
        ),
        ("unshare2 = io", "io cannot be unshared: see unshare(2)"),
        ("setns = s", "s must be an absolute path"),
        (f"setns-socket = /{'a' * 107}", "socket path must be at most 107 bytes long"),
        ("setns-skip = nett", "unknown namespace nett; did you mean net?"),
    ],
)
def test_invalid_jail_method_is_an_error(line, reason):
    with pytest.raises(ConfigError) as caught:
        load_lines(line)
    assert [problem.reason for problem in caught.value.problems] == [reason]


def test_user_namespaces_are_refused_with_the_reason():
    with pytest.raises(ConfigError) as caught:
        load_lines("unshare = user")
    assert "use namespace with namespace-user = true" in caught.value.problems[0].reason


def test_a_jail_has_one_root():
    with pytest.raises(ConfigError) as caught:
        load_lines("chroot = /a", "pivot-root = /b", "namespace = /c")
    assert [problem.reason for problem in caught.value.problems] == [
        "conflicts with namespace, which also sets the jail root"
    ] * 2


def test_options_requiring_namespace_cause_a_warning():
    spec = load_lines("chroot = /a", "namespace-keep-mount = /dev", "hook-post-jail = print:x")
    assert [notice.reason for notice in spec.notices] == [
        "has no effect with chroot; requires the namespace option",
        "has no effect with chroot; requires namespace or unshare",
    ]
    assert spec.jail.keeps == ()


@pytest.mark.parametrize(
    ("line", "has_cgroups"),
    [
        ("unshare = net", True),
        ("unshare = pid", False),
        ("chroot = /x", False),
        ("setns = /x", False),
    ],
)
def test_jail_modes_that_allow_cgroups(line, has_cgroups):
    lines = ("kill-domain = cgroup", line)
    if has_cgroups:
        assert load_lines(*lines).kill_domain == "cgroup"
        return
    with pytest.raises(ConfigError) as caught:
        load_lines(*lines)
    assert [each.reason for each in caught.value.problems] == [
        "per-daemon cgroups are unavailable in this jail"
    ]


def test_sharing_of_namespaces():
    spec = load_lines("setns-socket = /run/s", "setns-skip = pid,mnt", "setns-socket-skip = time")
    assert (spec.setns_socket, spec.setns_skip) == ("/run/s", ("pid", "mnt", "time"))
    assert spec.jail is None


@pytest.mark.parametrize(
    ("value", "users"),
    [
        ("true", (0, 65536)),
        ("false", None),
        ("100000", (100000, 65536)),
        ("100000:1000", (100000, 1000)),
        ("4294967294:1", (4294967294, 1)),
        ("yes  # a comment", (0, 65536)),
    ],
)
def test_id_range_is_automatic_or_explicit(value, users):
    assert load_lines("namespace = /x", f"namespace-user = {value}").jail.users == users


@pytest.mark.parametrize("value", ["anna", "-5", "100000:", "100000:0", "4294967294:2", "5:6:7"])
def test_bad_ids_are_an_error(value):
    with pytest.raises(ConfigError) as caught:
        load_lines("namespace = /x", f"namespace-user = {value}")
    (problem,) = caught.value.problems
    assert problem.reason.endswith("use true, or BASE:COUNT as in /etc/subuid")


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ((), "requires the namespace option"),
        (("chroot = /x",), "not supported with chroot"),
        (("unshare = pid",), "not supported with unshare"),
        (
            ("namespace = /x", "setns-socket = /run/ns"),
            "conflicts with namespace-user: a process joining the jail would be root on the host",
        ),
    ],
)
def test_unusable_namespace_user_is_an_error(lines, reason):
    with pytest.raises(ConfigError) as caught:
        load_lines(*lines, "namespace-user = true")
    assert [problem.reason for problem in caught.value.problems] == [reason]
    load_lines(*lines, "namespace-user = false")


@pytest.mark.parametrize(
    "lines",
    [
        "namespace-keep-mount = /a:/b:ro,Z",
        "namespace-keep-mount = /a:/b:copy",
        "namespace-keep-mount = ro:/a:/b:rw",
        "namespace-tmpfs = /",
        "namespace-tmpfs = relative",
        "namespace-tmpfs = /a:size=1m",
        "namespace-readonly = perhaps",
        "[daemon:a]\ncommand = a\nprotect_home = full",
        "[daemon:a]\ncommand = a\nprivate_tmp = true\npidfile = /tmp/a.pid",
    ],
)
def test_last_line_is_rejected(lines):
    """Invalid mount settings of jails and daemons."""
    text = f"[uwsgi]\nnamespace = /jail\nattach-daemon = b\n{lines}\n"
    (problem,) = [each for each in problems_of(text) if each.is_error]
    assert problem.origin.line == text.count("\n")
