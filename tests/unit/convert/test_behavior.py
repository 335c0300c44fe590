"""Behavior that cannot be converted is reported only for the files that depend on it."""

from __future__ import annotations

import pytest

from lowsuper.convert.command import convert_with_losses
from lowsuper.core.base.capabilities import CAPABILITIES
from tests.support.config_world import load_text

SERVICE = "[Service]\nExecStart=/bin/a\n"
HELD = "Type=oneshot\nRemainAfterExit=yes\n"
STDOUT = "\nstdout_logfile=/dev/stdout\nredirect_stderr=true"


@pytest.fixture
def convert(tmp_path):
    """Return a function that converts a file in which SCRIPT is the path of a shell script.

    The function returns the daemons, and the key of each loss.
    """

    def run(name, text, script="", *, images=False):
        (tmp_path / "script").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).write_text(text.replace("SCRIPT", f"{tmp_path}/script"))
        result, losses = convert_with_losses(str(tmp_path / name), images=images)
        return load_text(result).daemons, [each.split()[1].rstrip(":") for each in losses]

    return run


@pytest.mark.parametrize(
    ("lines", "script", "keys"),
    [
        (f"SCRIPT{STDOUT}", "echo a > /dev/stdout", ["command"]),
        (f"SCRIPT{STDOUT}", "echo a >> /dev/stdout", []),
        (f"SCRIPT{STDOUT}\nuser=nobody", "echo a > /dev/stdout", []),
        ("SCRIPT\nredirect_stderr=true", "echo a > /dev/stdout", []),
        ("SCRIPT\nstdout_logfile=/dev/stdout\nstderr_logfile=/dev/stderr", "echo >/dev/stdout", []),
        ("a\nstopwaitsecs=3600", "", ["stopwaitsecs"]),
        ("a\nstopwaitsecs=3600\nautorestart=false\nstartsecs=0", "", []),
        ("a\nstopwaitsecs=30", "", []),
        ('sh -c "nohup a &"', "", ["command"]),
        ('bash -c "service a start"', "", ["command"]),
        ('sh -c "a && kill -TERM $PPID"', "", ["command"]),
        ("/usr/sbin/postfix start", "", ["command"]),
        ("SCRIPT", "supervisorctl start b", ["command"]),
        ("bash -e SCRIPT", "kill $(cat /run/supervisord.pid)", ["command"]),
        ("./script\ndirectory=%(here)s", "service a start\nexit 0", ["command"]),
        ("SCRIPT", "# see supervisorctl\nservice a start\nb &\nexec c", []),
        ("npm start", "", []),
    ],
)
def test_losses_of_a_supervisord_program(convert, lines, script, keys):
    assert convert("a.conf", f"[program:a]\ncommand={lines}", script)[1] == keys


@pytest.mark.parametrize(
    ("lines", "script", "keys"),
    [
        (f"{HELD}ExecReload=SCRIPT", "server &", ["ExecReload"]),
        (f"{HELD}ExecReload=/bin/b restart", "", ["ExecReload"]),
        (f"{HELD}ExecReload=SCRIPT", "nft -f rules", []),
        ("EnvironmentFile=-/no/file\nExecReload=/bin/b $X", "", ["ExecReload"]),
        ("EnvironmentFile=-/no/file\nExecStop=/bin/b a${X}", "", ["ExecStop"]),
        ("EnvironmentFile=-/no/file\nExecReload=/bin/kill $MAINPID", "", []),
        ("Environment=X=1\nExecReload=/bin/b $X", "", []),
        ("ExecStartPost=SCRIPT", "", ["ExecStartPost"]),
        ("ExecStartPost=SCRIPT", "echo $MAINPID", ["ExecStartPost"] * 2),
        ("ExecStartPost=SCRIPT\nPrivateTmp=yes", "", ["ExecStartPost"] * 2),
        ("ExecStartPost=SCRIPT\nPrivateNetwork=yes", "", ["ExecStartPost"] * 2),
        ("Type=forking\nPIDFile=a.pid\nRestart=always", "", ["Restart"]),
        ("Type=forking\nPIDFile=a.pid\nRestart=on-failure", "", []),
        ("ExecStart=\nExecStart=!/bin/a\nUser=nobody", "", ["User"]),
        ("Nice=3\nExecStartPre=+/bin/b", "", ["Nice"]),
        ("Nice=3\nExecStartPre=/bin/b", "", []),
    ],
)
def test_losses_of_a_service(convert, lines, script, keys):
    assert convert("a.service", SERVICE + lines, script)[1] == keys


@pytest.mark.parametrize(
    ("lines", "seconds"),
    [
        ("ExecStop=/bin/b\nExecStop=/bin/c", 6),
        ("ExecStopPost=/bin/b\nExecStopPost=/bin/c", 6),
        ("ExecStop=/bin/b\nExecStopPost=/bin/c\nType=forking\nPIDFile=a.pid", 3),
    ],
)
def test_each_stop_command_has_the_time_of_the_unit(convert, lines, seconds):
    [daemon], _ = convert("a.service", f"{SERVICE}TimeoutStopSec=3\n{lines}")
    assert daemon.stop_timeout == seconds * 10**9


@pytest.mark.parametrize(
    ("keys", "count"),
    [
        ("deploy: {mode: replicated}", 0),
        ("deploy: {mode: global}", 1),
        ("restart: always, healthcheck: {test: b, timeout: 10s, interval: 1m30s}", 1),
        ("restart: always, healthcheck: {test: b, timeout: 10s, interval: 5s}", 2),
        ("restart: always, healthcheck: {test: b, timeout: 3s}", 2),
        ("healthcheck: {test: b, timeout: 10s}", 1),
    ],
)
def test_compose_setting_that_lowsuper_matches_is_no_loss(convert, keys, count):
    pytest.importorskip("yaml")
    assert len(convert("a.yml", f"services: {{a: {{command: a, {keys}}}}}")[1]) == count


@pytest.mark.parametrize(
    ("options", "count"), [("", 0), ("{driver: local}", 0), ("{driver_opts: {type: nfs}}", 1)]
)
def test_volume_definition_is_a_loss_only_with_options(convert, options, count):
    pytest.importorskip("yaml")
    text = f"services: {{a: {{image: a}}}}\nvolumes:\n  data: {options}"
    assert convert("a.yml", text, images=True)[1].count("volumes") == count


@pytest.mark.parametrize("added", ["NET_ADMIN", "NET_RAW", "ALL"])
@pytest.mark.parametrize(
    ("mode", "is_granted"), [("bridge", False), ("host", True), ("none", True)]
)
def test_service_gets_no_control_of_the_host_network(convert, added, mode, is_granted):
    pytest.importorskip("yaml")
    text = f"services: {{a: {{image: a, user: root, cap_add: [{added}], network_mode: {mode}}}}}"
    [daemon], keys = convert("a.yml", text, images=True)
    granted = {CAPABILITIES[number] for number in daemon.caps} & {"net_admin", "net_raw"}
    assert (bool(granted), "cap_add" in keys) == (is_granted, not is_granted)
