"""The configuration diff reported through the control socket."""

from __future__ import annotations

import pytest

from lowsuper.commands.reload import format_changes
from lowsuper.config.daemon import keys
from lowsuper.config.values import TIME
from lowsuper.control.describe_changes import describe_changes
from lowsuper.core.base.units import SECOND
from lowsuper.core.reload.changes import ConfigDiff, FieldChange, compare
from lowsuper.core.spec.values import EnvChange
from tests.support.pure.config_world import load_text

BEFORE = "[daemon:web]\ncommand = ./web --port 80\n"


def values(line, before=""):
    """Return the values reported for an added line and for the line it replaces."""
    old = load_text(f"{BEFORE}{before}\n")
    new = load_text(f"{BEFORE}{line}\n")
    found = describe_changes(compare(old, {each.name: each for each in old.daemons}, new))
    assert list(found["changed"]) == ["web"]
    assert {each["daemon"] for each in found["values"]} == {"web"}
    return [(each["key"], each["old"], each["new"]) for each in found["values"]]


@pytest.mark.parametrize(
    ("line", "key", "new"),
    [
        ("uid = www-data", "uid", "www-data"),
        ("stop_timeout = 90", "stop_timeout", "1 min 30 s"),
        ("stop_timeout = 1.25s", "stop_timeout", "1.25 s"),
        ("stop_timeout = 1d30m", "stop_timeout", "88200 s"),
        ("rlimit_nofile = unlimited", "limits", "nofile=unlimited:unlimited"),
        ("env_default = A=b", "env_default", None),
        ("reloadsignal = HUP", "reload_signal", "SIGHUP"),
        ("umask = 027", "umask", "027"),
        ("max_restarts = 5/10s", "max_restarts", "5 in 10 s"),
        ("ready = tcp:127.0.0.1:80", "ready", "tcp:127.0.0.1:80"),
        ("log = /var/log/web", "log", "/var/log/web"),
        ("rlimit_nofile = 10:20", "limits", "nofile=10:20"),
        ("caps = net_bind_service", "caps", "net_bind_service"),
        ("no_new_privs = true", "no_new_privs", "true"),
    ],
)
def test_value_is_reported_as_it_is_written(line, key, new):
    assert [(name, text) for name, _, text in values(line)] == [(key, new)]


@pytest.mark.parametrize("field", [key.field for key in keys.KEYS if key.value_type == TIME])
def test_every_duration_is_printed_with_a_unit(field):
    value = FieldChange("web", field, 5 * SECOND, 900 * SECOND)
    changes = describe_changes(ConfigDiff(changed=(("web", (field,)),), values=(value,)))
    assert f"{field}: 5 s -> 15 min" in format_changes(changes, color=False)


@pytest.mark.parametrize(
    ("daemon", "field", "value", "expected"),
    [
        ("web", "idle_stop", 900 * SECOND, "900000000000"),
        ("web", "backoff", (SECOND, 5 * SECOND), "1 s, 5 s"),
        ("", "reload_mercy", SECOND, "1 s"),
        ("", "touch_settle", SECOND, "1 s"),
        ("", "log_max_age", SECOND, "1 s"),
        ("", "umask", 0o27, "027"),
        ("", "cgroup_mode", 0o700, "700"),
        ("", "control_mode", 0o660, "660"),
        ("", "socket_mode", 0o666, "666"),
    ],
)
def test_json_values_keep_their_released_format(daemon, field, value, expected):
    changes = describe_changes(ConfigDiff(values=(FieldChange(daemon, field, None, value),)))
    assert changes["values"][0]["new"] == expected


def test_old_value_is_reported_too():
    assert values("nice = 5", "nice = 3") == [("nice", "3", "5")]
    assert values("", "nice = 3") == [("nice", "3", None)]


def test_variables_are_reported_without_their_values():
    old = load_text(f"{BEFORE}env = PASSWORD=secret1\nenv = SAME=1\n")
    new = load_text(f"{BEFORE}env = PASSWORD=secret2\nenv = SAME=1\nenv = TOKEN=secret3\n")
    found = describe_changes(compare(old, {each.name: each for each in old.daemons}, new))
    assert [each["variable"] for each in found["values"]] == ["PASSWORD", "TOKEN"]
    assert "secret" not in repr(found)


def test_default_that_follows_from_another_key_has_the_name_of_its_own_key():
    old = load_text(f"[lowsuper]\nedition = 2\n{BEFORE}")
    new = load_text(f"[lowsuper]\nedition = 2\n{BEFORE}ready = tcp:80\n")
    found = describe_changes(compare(old, {"web": old.daemons[0]}, new))
    assert set(found["changed"]["web"]) == {"ready", "min_uptime"}
    assert {each["key"] for each in found["values"]} == {"ready", "min_uptime"}


def test_only_the_changed_variables_of_an_image_are_reported():
    def with_version(version):
        spec = load_text(BEFORE)
        env = (EnvChange("PATH", "/bin"), EnvChange("VERSION", version))
        return spec.replace(daemons=(spec.daemons[0].replace(image_env=env),))

    old = with_version("1")
    found = describe_changes(compare(old, {"web": old.daemons[0]}, with_version("2")))
    assert [(x["key"], x["variable"]) for x in found["values"]] == [("image_env", "VERSION")]
