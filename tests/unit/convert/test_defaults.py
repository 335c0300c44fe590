"""Behavior that a source format implies is converted, and only real losses are reported."""

from __future__ import annotations

import os
import resource

import pytest

from lowsuper.convert import systemd, systemd_unit
from lowsuper.convert.command import convert_with_losses
from lowsuper.convert.writer import write
from lowsuper.core.spec.hook import MakeDirectories, WriteFile
from tests.support.config_world import load_text

SERVICE = "[Service]\nExecStart=/bin/a\n"
SOCKET = "[Socket]\nListenStream=127.0.0.1:80\n"
TIMER = "[Timer]\nOnCalendar=daily\n"


@pytest.fixture
def convert(tmp_path):
    """Return a function that writes files, and returns the daemons and losses of the first."""

    def run(files):
        for path, content in files.items():
            (tmp_path / path).parent.mkdir(exist_ok=True)
            (tmp_path / path).write_text(content)
        text, losses = convert_with_losses(str(tmp_path / next(iter(files))))
        return load_text(text, environ={"HOME": "/start"}).daemons, losses

    return run


@pytest.mark.parametrize(
    ("files", "is_system", "listens", "is_loss"),
    [
        ({}, True, False, False),
        ({}, False, False, True),
        ({"sockets.target.wants/a.socket": ""}, True, True, False),
        ({"a.service.d/b.conf": "[Unit]\nRequires=a.socket\nAfter=a.socket"}, False, True, False),
        (
            {"a.service.d/b.conf": "[Unit]\nAfter=a.socket\n[Install]\nAlso=a.socket"},
            False,
            False,
            True,
        ),
        (
            {"b.socket": SOCKET + "Service=a.service", "c.target.wants/b.socket": ""},
            True,
            True,
            False,
        ),
    ],
)
def test_socket_is_opened_only_if_systemd_would_open_it(
    convert, tmp_path, monkeypatch, files, is_system, listens, is_loss
):
    if is_system:
        monkeypatch.setattr(systemd_unit, "_SYSTEM_PATH", (str(tmp_path),))
    [daemon], losses = convert({"a.service": SERVICE, "a.socket": SOCKET, **files})
    assert (len(daemon.listen), bool(losses)) == (listens, is_loss)


def test_masked_socket_is_not_opened(convert, tmp_path, monkeypatch):
    monkeypatch.setattr(systemd_unit, "_SYSTEM_PATH", (f"{tmp_path}/etc", f"{tmp_path}/lib"))
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/a.socket").symlink_to(os.devnull)
    [daemon], _ = convert({"lib/a.service": SERVICE + "Sockets=a.socket", "lib/a.socket": SOCKET})
    assert not daemon.listen


def test_job_without_its_timer_does_not_run_at_startup(convert):
    [daemon], losses = convert({"a.service": SERVICE + "Type=oneshot", "a.timer": TIMER})
    assert (daemon.at, daemon.start, len(losses)) == ((), "manual", 1)


def test_boot_order_and_installation_are_not_losses(convert):
    unit = "[Unit]\nAfter=network.target\nWants=network-online.target\nDocumentation=man:a\n"
    assert not convert({"a.service": f"{unit}{SERVICE}[Install]\nAlias=b.service"})[1]
    [loss] = convert({"a.service": f"{unit}After=syslog.target db.service\n{SERVICE}"})[1]
    assert "After = db.service:" in loss


def test_losses_for_security_and_data_come_first(convert):
    lines = "IOSchedulingClass=idle\nKillMode=process\nProtectClock=yes"
    _, losses = convert({"a.service": SERVICE + lines})
    assert [each.split()[1] for each in losses] == ["ProtectClock", "KillMode", "IOSchedulingClass"]


def test_percentages_and_fractions_become_numbers(convert):
    lines = "MemoryMax=50%\nMemoryHigh=1.5G\nTasksMax=1%\nLimitAS=1T"
    [daemon], losses = convert({"a.service": SERVICE + lines})
    values = {each.file: int(each.value) for each in daemon.cgroup}
    assert values["memory.max"] == os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
    assert (values["memory.high"], daemon.limits[0].soft) == (3 << 29, 1 << 40)
    assert values["pids.max"] > 1
    assert len(losses) == 2


@pytest.mark.parametrize(("user", "is_set"), [("b", True), ("root", False)])
def test_system_call_filter_implies_no_new_privileges(convert, user, is_set):
    [daemon], _ = convert({"a.service": f"{SERVICE}User={user}\nRestrictRealtime=yes"})
    assert daemon.no_new_privs == is_set


def test_path_conditions_are_tested_before_the_start(convert):
    unit = "[Unit]\nConditionPathExists=!/\nAssertPathIsDirectory=/\nRequiresMountsFor=/proc/1\n"
    [daemon], [loss] = convert({"a.service": unit + SERVICE})
    assert daemon.pre_start == ("+test ! -e /", "+test -d /")
    assert daemon.devices == ("mount:/proc",)
    assert "ConditionPathExists" in loss


def test_command_after_the_start_becomes_a_job_of_the_same_user(convert):
    [_, job], [_] = convert({"a.service": SERVICE + "User=b\nExecStartPost=/bin/b"})
    assert (job.kind, job.user, job.requires, job.command.argv) == (
        "oneshot",
        "b",
        ("a",),
        ("/bin/b",),
    )


def test_file_with_only_a_fastcgi_program_is_detected(convert):
    [daemon], _ = convert({"a.conf": "[fcgi-program:a]\nsocket=tcp://localhost:80\ncommand=a"})
    assert daemon.listen


def test_home_is_not_replaced_by_that_of_another_user(convert):
    master = '[supervisord]\nuser=root\nenvironment=USER="c"\n'
    program = '[program:a]\ncommand=a %(ENV_HOME)s\nuser=b\nenvironment=A="%(ENV_HOME)s"'
    [daemon], _ = convert({"a.conf": master + program})
    assert daemon.command.argv == ("a", "/start")
    assert {("A", "/start"), ("USER", "c")} < {(each.name, each.value) for each in daemon.env}


@pytest.mark.parametrize(("required", "key"), [("true", "requires"), ("false", "wants")])
def test_service_waits_for_a_healthy_dependency(convert, required, key):
    pytest.importorskip("yaml")
    text = f"""services:
      db: {{command: a, healthcheck: {{test: b}}}}
      app: {{command: c, depends_on: {{db: {{condition: service_healthy, required: {required}}}}}}}
    """
    [_, app], _ = convert({"a.yml": text})
    assert getattr(app, key) == ("db",)


def test_limits_and_capabilities_are_lowered_to_what_a_container_permits():
    unit = SERVICE + "LimitNOFILE=1:infinity\nCapabilityBoundingSet=CAP_KILL CAP_CHOWN"
    files = {"/proc/self/status": "CapBnd:\t0000000000000001\n"}
    config = systemd.parse(unit, "/a/a.service", lambda path: files.get(path, ""))
    [daemon] = config.daemons
    assert daemon.get("rlimit_nofile") == f"1:{resource.getrlimit(resource.RLIMIT_NOFILE)[1]}"
    assert daemon.get("caps") == "chown"
    assert len(write(config, "/a/a.service", "systemd")[1]) == 2


def test_missing_mount_points_are_created(tmp_path):
    unit = tmp_path / "a.service"
    unit.write_text(f"{SERVICE}BindPaths={unit}:{tmp_path}/b/file {tmp_path}:{tmp_path}/c")
    assert [hook.action for hook in load_text(convert_with_losses(str(unit))[0]).hooks] == [
        MakeDirectories(f"{tmp_path}/b"),
        WriteFile(f"{tmp_path}/b/file", "", append=True),
        MakeDirectories(f"{tmp_path}/c"),
    ]
