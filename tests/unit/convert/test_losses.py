"""Settings of systemd and supervisord are converted exactly, reported or refused."""

from __future__ import annotations

import pytest

from lowsuper.convert.command import convert_with_losses, main
from lowsuper.convert.model import UNDETERMINED_USER, ConvertError
from lowsuper.convert.systemd.syntax import convert_time
from lowsuper.core.spec.template import expand
from tests.support.pure.config_world import load_text

HEADERS = {"a.service": "[Service]\nExecStart=/bin/a\n", "a.conf": "[program:a]\ncommand=a\n"}


@pytest.fixture
def convert(tmp_path):
    """Return a function that converts settings on line 3; it returns the text and the losses."""

    def run(name, lines, files=None):
        for path, content in {name: HEADERS[name] + lines, **(files or {})}.items():
            (tmp_path / path).parent.mkdir(exist_ok=True)
            (tmp_path / path).write_text(content)
        return convert_with_losses(str(tmp_path / name))

    return run


@pytest.mark.parametrize(
    ("name", "lines", "expected"),
    [
        ("a.conf", "stdout_logfile=syslog\nstderr_logfile=NONE", "log = syslog"),
        ("a.service", "ExecStartPre=-+/bin/b", "pre_start = +-/bin/b"),
        ("a.service", "PermissionsStartOnly=1\nExecStopPost=/bin/b", "post_stop = +/bin/b"),
        ("a.service", "ExecReload=/bin/kill $MAINPID", "reload_command = /bin/kill $MAINPID"),
        ("a.service", "Type=oneshot\nExecStart=-/bin/b", "success_codes = 0-255"),
        ("a.service", "Type=oneshot\nExecStart=/bin/b", "pre_start = /bin/a"),
        ("a.service", "Type=oneshot", "restart = never"),
        ("a.service", "Type=notify\nRestart=always", "start_timeout = 90s"),
        ("a.service", "Restart=always\nRestartPreventExitStatus=78", "no_restart_codes = 78"),
        ("a.service", "Type=forking\nPIDFile=a.pid\nTimeoutSec=5", "start_timeout = 5s"),
        ("a.service", "ExecStartPre=/bin/b\nTimeoutStartSec=5", "start_timeout = 5s"),
        ("a.service", "PrivatePIDs=yes\nPrivateMounts=yes", "ns_pid = true"),
        ("a.service", "PrivateDevices=on", "private_devices = true"),
        ("a.service", "ProtectHome=read-only", "protect_home = read-only"),
        (
            "a.service",
            "ProtectSystem=strict\nProtectHome=1\nLogsDirectory=a",
            "mounts = /var/log/a:/var/log/a",
        ),
        ("a.service", "User=b\nConfigurationDirectory=a", "hook-as-root = mkdirs:/etc/a 0755"),
        ("a.service", "CapabilityBoundingSet=", "caps = none"),
        ("a.service", "User=b\nNoNewPrivileges=1\nCapabilityBoundingSet=CAP_KILL", "caps = none"),
        ("a.service", "UMask=027\nStandardError=append:/e", "log_stderr = /e"),
        ("a.service", "LimitRTTIME=5", "rlimit_rttime = 5us"),
        ("a.conf", "startsecs=1", "min_uptime = 1s"),
        ("a.conf", "stdout_logfile=\nstderr_logfile=/dev/e", "log_stderr = /dev/e"),
        ("a.conf", "directory=%(ENV_HOME)s/a\npriority=-1", "chdir = $(HOME)/a"),
        ("a.conf", "[DEFAULT]\nuser=b", "uid = b"),
    ],
)
def test_setting_is_converted_without_a_loss(convert, name, lines, expected):
    text, losses = convert(name, lines)
    assert expected in text.splitlines()
    assert losses == []
    assert load_text(text, environ={"HOME": "/root"}).daemons


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("a.service", "Slice=\x1b[2J"),
        ("a.service", "Nice=high"),
        ("a.service", "Environment=A=%b"),
        ("a.service", "Restart=on-success"),
        ("a.conf", "stdout_capture_maxbytes=1MB"),
        ("a.conf", "stopsignal=NOPE"),
        ("a.conf", "stdout_logfile=~/a\nuser=b"),
        ("a.conf", "command=service nginx start"),
        ("a.service", "StandardOutput=append:/no/such/file\nUser=b"),
        ("a.service", "SendSIGKILL=no"),
        ("a.conf", "autostart=%(ENV_FLAG)s"),
    ],
)
def test_loss_has_a_location_and_fails_strict(convert, tmp_path, capfd, monkeypatch, name, line):
    monkeypatch.setenv("FLAG", "no")
    convert(name, line)
    assert main([str(tmp_path / name)]) == 0
    for stream in capfd.readouterr():
        assert f"{name}:3" in stream
        assert "\x1b" not in stream
    assert main(["--strict", str(tmp_path / name)]) == 1
    convert(name, "")
    assert main(["--strict", str(tmp_path / name)]) == 0


@pytest.mark.parametrize(
    ("name", "line"),
    [
        *(("a.service", f"{key}=maybe") for key in ("Type", "Restart", "DynamicUser", "KillMode")),
        ("a.service", "RestartSec=5s!"),
        ("a.conf", "autorestart=sometimes"),
        ("a.conf", "autostart=%(ENV_SECRET)s"),
    ],
)
def test_invalid_value_is_refused(convert, monkeypatch, name, line):
    monkeypatch.setenv("SECRET", "hunter2")
    with pytest.raises(ConvertError, match=f"{name}:3") as caught:
        convert(name, line)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("place", ["a.service.d", "service.d"])
def test_dynamic_user_in_a_drop_in_needs_a_choice(convert, place):
    text, [loss, *_] = convert("a.service", "", {f"{place}/b.conf": "[Service]\nDynamicUser=yes"})
    assert f"{place}/b.conf:2" in loss
    assert f"\nuid = {UNDETERMINED_USER}\n" in text


@pytest.mark.parametrize(
    ("lines", "mode"),
    [("", 0o666), ("SocketMode=0660", 0o600), ("SocketMode=660\nSocketGroup=b", 0o660)],
)
def test_socket_mode_admits_no_other_group(convert, lines, mode):
    files = {"a.socket": f"[Socket]\nListenStream=/s\n{lines}"}
    text, _ = convert("a.service", "User=b\nSockets=a.socket", files)
    assert load_text(text).socket_mode == mode


def test_month_is_not_a_minute():
    assert [convert_time(each) for each in ("1M", "1m", "1.5h 30")] == ["43830m", "1m", "5430s"]


def test_template_expands_values_only_once():
    variables = {"A": "$B", "E": ""}
    assert expand("$A ${E:-${A}} ${E-x}${A:+y}${E+z} $$${#65}}", variables) == "$B $B yz $A}"


@pytest.mark.parametrize("text", ["${A", "${A:-", "${A?}", "${#0}", "${A-" * 99, "$L" * 999])
def test_invalid_template_is_refused(text):
    with pytest.raises(ValueError, match=r"expected|missing|not set|nested|exceeds"):
        expand(text, {"L": "x" * 999})


def test_forking_unit_without_a_pidfile_is_offered_a_health_key(tmp_path):
    (tmp_path / "a.service").write_text("[Service]\nType=forking\nExecStart=/bin/true\n")
    assert any("health" in each for each in convert_with_losses(str(tmp_path / "a.service"))[1])
