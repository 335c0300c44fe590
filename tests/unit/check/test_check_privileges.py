"""Warnings from `check` about settings that require privileges."""

from __future__ import annotations

import resource

import pytest

from lowsuper.check.privileges import Privileges, privilege_warnings, read_privileges
from tests.support.pure.config_world import load_text

POWERS = Privileges(1000, frozenset(("net_raw",)), 0, 0, {"nofile": 1024, "core": -1}, 1024)


def find(text, powers=POWERS):
    spec = load_text(text)
    return [
        (
            each.daemon,
            each.origin.key,
            each.reason.rpartition("CAP_")[2].split(",")[0].lower(),
            each.is_error,
        )
        for each in privilege_warnings(spec, powers)
    ]


@pytest.mark.parametrize(
    ("line", "key", "cap"),
    [
        ("nice = -1", "nice", "sys_nice"),
        ("oom_score = -1", "oom_score", "sys_resource"),
        ("rlimit_nofile = 1025", "rlimit_nofile", "sys_resource"),
        ("listen = 127.0.0.1:80", "listen", "net_bind_service"),
        ("ns_pid = true", "ns_pid", "sys_admin"),
        ("root = /srv", "root", "sys_admin"),
        ("namespaces = net", "namespaces", "sys_admin"),
        ("caps = net_admin", "caps", "net_admin"),
    ],
)
def test_missing_capability_causes_a_warning(line, key, cap):
    assert find(f"[daemon:web]\ncommand = sleep 1\n{line}\n") == [("web", key, cap, False)]


def test_unprivileged_setting_causes_no_warning():
    lines = ("nice = 1", "rlimit_nofile = 1024", "rlimit_core = 5", "listen = 127.0.0.1:8000")
    more = ("caps = net_raw", "log = ring", "listen = /srv/web.sock")
    assert find("\n".join(("[daemon:web]", "command = sleep 1", *lines, *more, ""))) == []


def test_unlimited_hard_limit_allows_any_value(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (0, resource.RLIM_INFINITY))
    powers = read_privileges().replace(caps=frozenset())
    assert powers.min_nice == -20
    assert find("[daemon:web]\ncommand = sleep 1\nrlimit_core = unlimited\n", powers) == []


def test_warning_names_the_line_of_its_key():
    spec = load_text("[daemon:web]\ncommand = sleep 1\nnice = -1\nns_pid = true\n")
    warnings = privilege_warnings(spec, POWERS)
    assert {each.origin.line for each in warnings} == {3, 4}
