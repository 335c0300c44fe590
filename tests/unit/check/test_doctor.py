"""Host requirements of a configuration, and the output of `doctor`."""

from __future__ import annotations

import json
import resource

import pytest

from lowsuper.cgroup import paths
from lowsuper.check.doctor import command, host
from lowsuper.check.doctor.command import (
    all_ok,
    format_json,
    format_table,
    format_verdict,
    required_features,
)
from lowsuper.check.doctor.kernel_features import ReportRow, probe_controllers
from lowsuper.check.privileges import Privileges
from tests.support.pure.config_world import load_text

ROWS = (
    ReportRow("clone3", "degraded", "refused", "clone is used", "a newer kernel"),
    ReportRow("pidfd_open", "ok", "works"),
    ReportRow("pivot_root", "missing", "EINVAL", "no jails", "a newer kernel"),
)


def needs_of(text):
    return required_features(load_text(f"[uwsgi]\n{text}"))


PLAIN = needs_of("attach-daemon = true")


@pytest.mark.parametrize(
    ("keys", "capability"),
    [
        ("nice = -5", "sys_nice"),
        ("oom_score = -5", "sys_resource"),
        ("rlimit_nofile = 2048", "sys_resource"),
        ("listen = 127.0.0.1:80", "net_bind_service"),
        ("caps = net_raw", "net_raw"),
    ],
)
def test_capability_that_check_finds_lacking_is_required(monkeypatch, keys, capability):
    privileges = Privileges(1000, frozenset(), 0, 0, {"nofile": 1024}, 1024)
    monkeypatch.setattr(command, "read_privileges", lambda: privileges)
    needs = needs_of(f"[daemon:a]\ncommand = true\n{keys}")
    assert {"capabilities", f"capability {capability}"} <= needs
    harmless = "nice = 5\nrlimit_nofile = unlimited"
    assert "capabilities" not in needs_of(f"[daemon:a]\ncommand = true\n{harmless}")


def test_oom_score_that_the_user_may_have_raised_requires_nothing(monkeypatch):
    privileges = Privileges(1000, frozenset(), 0, 500, {}, 1024)
    monkeypatch.setattr(command, "read_privileges", lambda: privileges)
    assert "capabilities" not in needs_of("[daemon:a]\ncommand = true\noom_score = 100")


def test_unlimited_resource_is_not_shown_as_a_number(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY,) * 2)
    _, processes = host._check_limits()
    assert processes.seen.startswith("RLIMIT_NPROC no limit, ")


def test_plain_daemon_has_only_basic_requirements():
    assert "pidfd_open" in PLAIN
    assert not {name for name in PLAIN if "namespace" in name or "mount" in name}


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("attach-daemon2 = cmd=true,ns_pid=true", "namespace pid"),
        ("attach-daemon2 = cmd=true,namespaces=net", "namespace net"),
        ("attach-daemon2 = cmd=true,mounts=/a:/b", "open_tree, move_mount"),
        ("attach-daemon2 = cmd=true,mounts=/a:/b:ro", "mount_setattr"),
        ("attach-daemon2 = cmd=true,uid=1,gid=1", "capability setuid"),
        ("attach-daemon2 = cmd=true,caps=kill", "capability setpcap"),
        ("attach-daemon2 = cmd=true,touch=/a", "inotify"),
        ("smart-attach-daemon = /run/a true", "state directory"),
        ("smart-attach-daemon = /run/a true", "systemd unit"),
        ("attach-daemon = true\nkill-domain = cgroup", "cgroup v2"),
        ("attach-daemon = true\nlegion-etcd = web http://127.0.0.1:2379", "module prctl"),
        ("attach-daemon = true\ntouch-reload = /a", "inotify"),
        ("attach-daemon = true\nnamespace = /ns", "pivot_root"),
        ("attach-daemon = true\nnamespace = /ns", "namespace mount"),
        ("attach-daemon = true\nnamespace = /ns\nnamespace-net = true", "namespace net"),
        ("attach-daemon = true\nnamespace = /ns\nnamespace-overlay = true", "overlay"),
        ("attach-daemon = true\nnamespace = /n\nnamespace-keep-mount = ro:/a", "mount_setattr"),
        ("attach-daemon = true\nnamespace = /n\nnamespace-user = true", "idmapped mounts"),
    ],
)
def test_option_requires_its_feature(text, wanted):
    assert wanted in needs_of(text) - PLAIN


def test_table_shows_effect_and_advice():
    assert format_table(ROWS, color=False) == (
        "  degraded  clone3      refused\n"
        "                        clone is used\n"
        "                        fix: a newer kernel\n"
        "  ok        pidfd_open  works\n"
        "  missing   pivot_root  EINVAL\n"
        "                        no jails\n"
        "                        fix: as above\n"
    )


def test_verdict_names_what_is_lacking():
    assert "pivot_root" in format_verdict("web", ROWS)
    assert "lacks" not in format_verdict("web", [row for row in ROWS if row.state == "ok"])


@pytest.mark.parametrize(
    ("key", "is_needed"),
    [("credential = c:/c", True), ("mounts = /a:/b:ro", True), ("private_tmp = true", False)],
)
def test_settings_that_fail_on_linux_5_10(key, is_needed):
    spec = load_text(f"[daemon:a]\ncommand = a\n{key}")
    assert ("mount_setattr" in required_features(spec)) == is_needed


def test_table_is_colored_only_on_request():
    assert "\033" not in format_table(ROWS, color=False)
    assert "\033[31mmissing \033[0m" in format_table(ROWS, color=True)


def test_table_wraps_at_the_terminal_width():
    rows = (ReportRow("name", "missing", "words " * 20, "words " * 20, "words " * 20),)
    lines = format_table(rows, color=False, columns=50).splitlines()
    assert max(map(len, lines)) <= 50
    assert " ".join(lines).count("words") == 60
    assert len(format_table(rows, color=False, columns=10).splitlines()) == 3


def test_json_has_every_field():
    found = json.loads(format_json(ROWS, {"clone3"}))
    assert found["schema"] == 1
    assert found["rows"][0] == {
        "name": "clone3",
        "state": "degraded",
        "seen": "refused",
        "effect": "clone is used",
        "advice": "a newer kernel",
        "needed": True,
    }
    assert "needed" not in json.loads(format_json(ROWS, None))["rows"][0]


def test_only_features_that_the_configuration_needs_are_probed():
    assert not all_ok(ROWS, None)
    assert all_ok(ROWS, {"pidfd_open"})
    assert not all_ok(ROWS, {"pidfd_open", "clone3"})
    assert all_ok(ROWS[1:2], None)


@pytest.mark.parametrize("above", ["", "cpu memory"])
def test_advice_names_the_parent_that_withholds_cgroup_controllers(tmp_path, above):
    (tmp_path / "cgroup.controllers").write_text(above)
    row = probe_controllers(f"{tmp_path}/ssh")
    assert (f"{tmp_path}/cgroup.subtree_control" in repr(row)) == bool(above)


@pytest.mark.parametrize(
    ("is_booted", "path", "section", "is_ok"),
    [
        (True, None, "", True),
        (True, "/etc/lowsuper/init.ini", "", True),
        (True, "/etc/lowsuper/fallback.ini", "", True),
        (True, "/data/other.ini", "[machine]\nhostname = a\n", True),
        (True, "/data/second-master.ini", "", False),
        (False, None, "", False),
        (False, "/etc/lowsuper/init.ini", "", False),
    ],
)
def test_cgroup_of_the_master_of_init_is_examined_without_moving_there(
    tmp_path, monkeypatch, capfd, is_booted, path, section, is_ok
):
    """A login on a device runs in the cgroup of a daemon, which has no controllers."""
    root, login = tmp_path / "cgroup", tmp_path / "cgroup/ssh"
    for cgroup, controllers in ((root, "cpu memory"), (login, "")):
        cgroup.mkdir()
        for name in ("controllers", "subtree_control"):
            (cgroup / f"cgroup.{name}").write_text(controllers)
        (cgroup / "cgroup.procs").touch()
    before = {file: file.read_text() for file in root.rglob("*.*")}
    spec = load_text(f"{section}[daemon:a]\ncommand = a\ncgroup_memory_max = 64M\n")
    monkeypatch.setattr(command, "BOOT_RECORD", str(tmp_path if is_booted else tmp_path / "none"))
    monkeypatch.setattr(command, "_INIT_CGROUP", str(root))
    monkeypatch.setattr(command, "_check", lambda _: spec.replace(files=(path,)))
    monkeypatch.setattr(command, "_run_probes", lambda _: [probe_controllers(str(login))])
    monkeypatch.setattr(paths, "own_directory", lambda: str(login))
    command.main(["--json", path] if path else ["--json"])
    (row,) = json.loads(capfd.readouterr().out)["rows"]
    assert row["state"] == ("ok" if is_ok else "degraded")
    assert {file: file.read_text() for file in root.rglob("*.*")} == before


@pytest.mark.parametrize("has_file", [False, True])
@pytest.mark.parametrize("mode", [None, "0", "1"], ids=["absent", "permissive", "enforcing"])
def test_only_an_enforcing_policy_is_reported(tmp_path, monkeypatch, capfd, mode, has_file):
    """`doctor` reports an enforcing SELinux policy, which does not change its exit status."""
    if mode is not None:
        (tmp_path / "enforce").write_text(mode)
    monkeypatch.setattr(host, "SELINUX_ENFORCE", str(tmp_path / "enforce"))
    rows = [ReportRow("pidfd_open", "ok", "works")]
    rows += [row for row in host.check_host() if row.name == host.SELINUX]
    monkeypatch.setattr(command, "_run_probes", lambda _: rows)
    config = tmp_path / "app.ini"
    config.write_text("[daemon:web]\ncommand = sleep 1000\nlog = ring\n")
    assert command.main([str(config)] if has_file else []) == 0
    output = capfd.readouterr().out
    assert ("SELinux" in output) == (mode == "1")
    assert ("log_direct" in output) == (mode == "1")


def test_own_user_needs_no_capabilities(monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 4321)
    monkeypatch.setattr("os.getegid", lambda: 4321)
    assert "capabilities" not in needs_of("attach-daemon2 = cmd=true,uid=4321,gid=4321")
    assert "capabilities" in needs_of("attach-daemon2 = cmd=true,uid=1,gid=1")
