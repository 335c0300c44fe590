"""Behavior that a source format implies is converted, and only real losses are reported."""

from __future__ import annotations

import os
import pwd
import resource
import subprocess

import pytest

from lowsuper.convert.command import convert_with_losses
from lowsuper.convert.systemd import converter as systemd
from lowsuper.convert.systemd import exec as systemd_exec
from lowsuper.convert.systemd import unit as systemd_unit
from lowsuper.convert.writer import write
from lowsuper.core.spec.hook import MakeDirectories, WriteFile
from lowsuper.process.env.variables import read_dotenvs
from tests.support.pure.config_world import load_text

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


def test_percentages_and_fractions_become_numbers(convert):
    lines = "MemoryMax=50%\nMemoryHigh=1.5G\nTasksMax=1%\nLimitAS=1T"
    [daemon], losses = convert({"a.service": SERVICE + lines})
    values = {each.file: int(each.value) for each in daemon.cgroup}
    assert values["memory.max"] == os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
    assert (values["memory.high"], daemon.limits[0].soft) == (3 << 29, 1 << 40)
    assert values["pids.max"] > 1
    assert not losses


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
    assert len(write(config, "/a/a.service", "systemd")[1]) == 1


def test_missing_mount_points_are_created(tmp_path):
    unit = tmp_path / "a.service"
    unit.write_text(f"{SERVICE}BindPaths={unit}:{tmp_path}/b/file {tmp_path}:{tmp_path}/c")
    assert [hook.action for hook in load_text(convert_with_losses(str(unit))[0]).hooks] == [
        MakeDirectories(f"{tmp_path}/b"),
        WriteFile(f"{tmp_path}/b/file", "", append=True),
        MakeDirectories(f"{tmp_path}/c"),
    ]


@pytest.mark.parametrize(
    ("lines", "start", "restart"),
    [
        ("", "on-demand", "on-failure"),
        ("Restart=on-abnormal", "on-demand", "on-failure"),
        ("Restart=on-failure\n[Install]\nWantedBy=a.target", "auto", "always"),
    ],
)
def test_service_with_a_socket_is_started_again_after_any_exit(convert, lines, start, restart):
    [daemon], losses = convert({"a.socket": SOCKET, "a.service": SERVICE + lines})
    assert (daemon.start, daemon.restart, losses) == (start, restart, [])
    assert not daemon.no_restart_codes
    assert (daemon.max_restarts is None) == (start == "auto")


@pytest.mark.parametrize(
    ("lines", "limit"),
    [
        ("", (4, 8)),
        ("StartLimitIntervalSec=0", (4, 8)),  # not read in [Service]
        ("[Unit]\nStartLimitIntervalSec=1min\nStartLimitBurst=3", (2, 40)),
    ],
)
def test_start_limit_is_reached_at_the_same_rate(convert, lines, limit):
    [daemon], _ = convert({"a.service": f"{SERVICE}Restart=always\n{lines}"})
    assert daemon.max_restarts == (limit[0], limit[1] * 10**9)


def test_failed_migration_is_not_repeated(convert):
    [release], _ = convert({"Procfile": "release: a"})
    assert release.restart == "never"
    pytest.importorskip("yaml")
    waits = "depends_on: {a: {condition: service_completed_successfully}}"
    [job, _], _ = convert({"a.yml": f"services: {{a: {{command: a}}, b: {{command: b, {waits}}}}}"})
    assert job.restart == "never"


def test_forking_command_owns_the_sockets_of_its_holder(convert):
    command = "/bin/sh -c 'echo $$LISTEN_PID $$$$; exit 1'"
    service = f"[Service]\nType=forking\nExecStart={command}"
    [daemon], _ = convert({"a.socket": SOCKET, "a.service": service})
    result = subprocess.run(daemon.command.argv, capture_output=True, timeout=60, check=False)
    listen_pid, pid = result.stdout.split()
    assert listen_pid == pid


@pytest.mark.parametrize(
    ("trigger", "lines", "key"),
    [
        ("service", "Type=forking\nRemainAfterExit=yes\nExecStop=/bin/kill $MAINPID", "ExecStop"),
        ("service", "Type=oneshot\nExecStart=/bin/b\nSuccessExitStatus=3", "SuccessExitStatus"),
        ("service", "Type=forking\nPIDFile=/root/a\nProtectHome=yes", "pidfile"),
        ("service", "RootDirectory=/a\nLoadCredential=a:/b", "credential"),
        ("service", "User=1999999999", "uid"),
        ("socket", "Type=oneshot", "Type"),
        ("socket", "Type=forking\nPIDFile=a", "Type"),
        ("timer", "Restart=always", "Restart"),
    ],
)
def test_combination_without_an_equivalent_is_reported(tmp_path, trigger, lines, key):
    (tmp_path / f"a.{trigger}").write_text(SOCKET if trigger == "socket" else TIMER)
    (tmp_path / "a.service").write_text(SERVICE + lines)
    _, losses = convert_with_losses(str(tmp_path / f"a.{trigger}"))
    assert [each.split()[1].rstrip(":") for each in losses] == [key]


def test_privileged_command_gets_the_variables_of_the_user(convert):
    user = pwd.getpwnam("nobody")
    [daemon], _ = convert({"a.service": f"{SERVICE}User={user.pw_uid}\nExecStartPre=+/bin/b"})
    assert daemon.user == "nobody"
    assert {("USER", "nobody"), ("HOME", user.pw_dir)} < {(e.name, e.value) for e in daemon.env}


def test_programs_are_not_looked_up_in_the_path_of_the_unit(convert):
    unit = "[Unit]\nAssertPathExists=/\n[Service]\nEnvironment=PATH=/a\nExecStart=sleep 1"
    [daemon], _ = convert({"a.service": unit})
    assert daemon.command.argv[0].endswith("/bin/sleep")
    assert daemon.pre_start[0].startswith("+/")


@pytest.mark.parametrize("link", ["b.target.wants/a.service", "alias.service"])
def test_drop_ins_apply_under_every_name_of_a_unit(convert, tmp_path, link):
    (tmp_path / "b.target.wants").mkdir()
    for each in ("b.target.wants/a.service", "alias.service"):
        (tmp_path / each).symlink_to(tmp_path / "a.service")
    files = {
        "a.service.d/a.conf": "[Service]\nUser=b",
        "alias.service.d/b.conf": "[Service]\nGroup=c",
    }
    [daemon], _ = convert({link: SERVICE, **files})
    assert (daemon.name, daemon.user, daemon.group) == ("a", "b", "c")


def test_configuration_directory_stays_writable(tmp_path):
    (tmp_path / "a.service").write_text(SERVICE + "ConfigurationDirectory=a\nProtectSystem=full")
    assert "\nmounts = /etc/a:/etc/a\n" in convert_with_losses(str(tmp_path / "a.service"))[0]


def test_inaccessible_state_is_reported(convert, tmp_path, monkeypatch):
    monkeypatch.setitem(systemd_exec._DIRECTORIES, "StateDirectory", str(tmp_path))
    (tmp_path / "private").mkdir()
    (tmp_path / "owned").mkdir()
    (tmp_path / "dynamic").symlink_to("private/dynamic")
    _, losses = convert({"a.service": SERVICE + "User=b\nStateDirectory=new owned dynamic"})
    assert len(losses) == 2


def test_socket_group_is_compared_with_the_primary_group(convert):
    socket = "[Socket]\nListenStream=/run/a\nSocketMode=660\nSocketUser=nobody\nSocketGroup="
    service = SERVICE + "User=nobody"
    gid = pwd.getpwnam("nobody").pw_gid
    assert not convert({"a.socket": f"{socket}{gid}", "a.service": service})[1]
    assert convert({"a.socket": f"{socket}0", "a.service": service})[1]


def test_pidfile_is_removed_when_the_service_ends(convert):
    [daemon], _ = convert({"a.service": SERVICE + "Type=forking\nPIDFile=a.pid"})
    assert daemon.post_stop == ("-/bin/rm -f /run/a.pid",)


def test_start_timeout_limits_each_command_but_not_a_scheduled_run(convert):
    service = SERVICE + "ExecStartPre=/bin/b\nExecStartPre=/bin/c\nTimeoutStartSec=2"
    assert convert({"a.service": service})[0][0].start_timeout == 4 * 10**9
    assert convert({"a.timer": TIMER})[0][0].start_timeout is None


def test_environment_file_that_the_master_would_reject_is_reported(convert, tmp_path):
    (tmp_path / "env").touch(0o600)
    files = {"a.service": f"{SERVICE}EnvironmentFile={tmp_path}/env"}
    assert not convert(files)[1]
    (tmp_path / "env").chmod(0o666)
    assert len(convert(files)[1]) == 1


def test_supervisord_log_without_rotation_is_not_written_directly(convert):
    program = "[program:a]\ncommand=a\nstdout_logfile=/a/log\nstdout_logfile_maxbytes=0"
    [daemon], _ = convert({"a.conf": program})
    assert (daemon.log_direct, daemon.log_maxsize) == (False, None)


def test_masked_service_is_reported(convert, tmp_path, monkeypatch):
    monkeypatch.setattr(systemd_unit, "_SYSTEM_PATH", (f"{tmp_path}/etc", f"{tmp_path}/lib"))
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/a.service").symlink_to(os.devnull)
    assert len(convert({"lib/a.service": SERVICE})[1]) == 1


def test_ignored_failure_of_the_last_command_does_not_prevent_retries(convert):
    lines = "Type=oneshot\nRestart=on-failure\nExecStartPost=-/bin/b"
    assert convert({"a.service": SERVICE + lines})[0][0].restart == "on-failure"


def test_compose_service_has_the_restart_delay_of_docker(convert):
    pytest.importorskip("yaml")
    [daemon], _ = convert({"a.yml": "services: {a: {command: a, restart: always}}"})
    assert daemon.backoff == (10**8, 60 * 10**9)


def test_pidfile_of_supervisord_is_not_taken_over(tmp_path):
    (tmp_path / "a.conf").write_text("[supervisord]\npidfile=/run/a\n[program:a]\ncommand=a")
    assert load_text(convert_with_losses(str(tmp_path / "a.conf"))[0]).pidfile is None


def test_replicas_form_a_group_and_take_no_name_of_a_service(convert):
    pytest.importorskip("yaml")
    text = 'services: {w: {command: a, scale: 2}, w-2: {entrypoint: [""], command: b}}'
    daemons, _ = convert({"a.yml": text})
    assert [(each.name, each.groups, each.command.argv) for each in daemons] == [
        ("w-1", ("w",), ("a",)),
        ("w-3", ("w",), ("a",)),
        ("w-2", (), ("b",)),
    ]


def test_later_environment_file_refers_to_its_own_variables(convert, tmp_path):
    pytest.importorskip("yaml")
    for name in ("a", "b"):
        (tmp_path / name).touch(0o600)
    text = "services: {a: {command: a, env_file: [a, b]}}"
    [daemon], _ = convert({"a.yml": text, "a": "DB=dev\nX=x", "b": "DB=prod\nURL=$X/$DB"})
    assert read_dotenvs(daemon, {}, os.geteuid())[-1].value == "x/prod"
