"""Which changes of its own options a running master refuses."""

from __future__ import annotations

import pytest

from lowsuper.check.option_changes import postpone_changes, require_changeable
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.reload.changes import compare
from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.model import DaemonSpec, MasterSpec, master_log_of
from lowsuper.core.spec.values import NO_ORIGIN, CgroupSetting

USER = {"user": "4321", "group": "4321"}
AS_ROOT = {**USER, "master_as_root": True}


@pytest.mark.parametrize(
    ("before", "after", "option"),
    [
        ({}, {"runtime_dir": "/a"}, "runtime-dir"),
        ({"control_socket": "/a"}, {}, "control-socket"),
        ({}, {"daemonize": "/a"}, "daemonize"),
        ({"daemonize2": "/a"}, {"logto": "/a"}, "daemonize2"),
        ({"logto": "/a"}, {}, "logto"),
        (USER, {"group": "4321"}, "uid"),
        (USER, {**USER, "no_initgroups": True}, "no-initgroups"),
        (USER, {**USER, "add_groups": ("5",)}, "add-gid"),
        (USER, AS_ROOT, "master-as-root"),
        ({"caps": (1,)}, {}, "cap"),
        ({"cgroup_mode": 0o700}, {}, "cgroup-dir-mode"),
    ],
)
def test_refusal_names_the_option(before, after, option):
    with pytest.raises(ConfigError) as caught:
        require_changeable(MasterSpec("a", **before), MasterSpec("a", **after))
    assert [each.origin.key for each in caught.value.problems] == [option]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"daemonize": "/a"}, {"daemonize2": "/b"}),
        ({"logto": "/a"}, {"logto2": "/b"}),
        ({}, {"logto": "/a"}),
        ({}, AS_ROOT),
        (AS_ROOT, {**AS_ROOT, "user": "5", "caps": (1,), "no_initgroups": True}),
        ({**USER, "add_groups": ("5", "6")}, {**USER, "add_groups": ("6", "5")}),
    ],
)
def test_change_is_made_in_place(before, after):
    require_changeable(MasterSpec("a", **before), MasterSpec("a", **after))


def test_daemons_inherit_no_initgroups():
    daemon = DaemonSpec("web", parse_command("true"), NO_ORIGIN)
    before = MasterSpec("a", daemons=(daemon,), **AS_ROOT)
    after = before.replace(no_initgroups=True)
    assert compare(before, {"web": daemon}, after).restarted == ("web",)


def test_logto2_replaces_the_log_of_daemonize_after_a_switch_of_user():
    spec = MasterSpec("a", daemonize="/first", logto2="/second")
    assert master_log_of(spec) == "/first"
    assert master_log_of(spec.replace(**USER)) == "/second"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"runtime_dir": "/a", "control_socket": "/b"}),
        ({"daemonize": "/a"}, {}),
        ({"logto": "/a"}, {"daemonize": "/b"}),
        ({"logto": "/a", "logto2": "/b"}, {}),
    ],
)
def test_reload_keeps_what_only_a_start_can_change(before, after):
    active = MasterSpec("a", **before)
    spec, warnings = postpone_changes(active, MasterSpec("a", umask=0o77, **after))
    assert spec == active.replace(umask=0o77)
    assert warnings
    assert not any(each.is_error for each in warnings)


def test_reload_does_not_postpone_a_change_of_privileges():
    spec = MasterSpec("a", group="4321")
    assert postpone_changes(MasterSpec("a", **USER), spec) == (spec, [])


def limited(*settings, cgroup="/a"):
    parsed = tuple(CgroupSetting(*each.split("=", 1)) for each in settings)
    return MasterSpec("a", cgroup=cgroup, cgroup_settings=parsed)


@pytest.mark.parametrize(
    ("removed", "other"),
    [("pids.max=5", "memory.max=1"), ("io.max=8:0 wbps=1", "io.max=8:16 wbps=1")],
)
def test_removed_cgroup_setting_is_refused_or_kept(removed, other):
    active = limited(removed, other)
    changed = limited(f"{other}0")
    with pytest.raises(ConfigError):
        require_changeable(active, changed)
    spec, warnings = postpone_changes(active, changed)
    assert spec == limited(removed, f"{other}0")
    assert [removed in each.reason for each in warnings] == [True]
    require_changeable(active, spec)


def test_cgroup_setting_without_a_cgroup_can_be_removed():
    require_changeable(limited("pids.max=5", cgroup=None), limited(cgroup=None))


@pytest.mark.parametrize("lifted", ["pids.max=max", "cpu.max=max 100000"])
def test_lifted_limit_can_be_removed(lifted):
    require_changeable(limited(lifted), limited())
