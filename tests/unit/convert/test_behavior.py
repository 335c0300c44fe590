"""Behavior that cannot be converted is reported only for the files that depend on it."""

from __future__ import annotations

import pytest

from lowsuper.convert.command import convert_with_losses
from lowsuper.core.base.capabilities import CAPABILITIES
from tests.support.pure.config_world import load_text
from tests.support.pure.convert_inputs import omit_unpublished

SERVICE = "[Service]\nExecStart=/bin/a\n"
HELD = "Type=oneshot\nRemainAfterExit=yes\n"


@pytest.fixture
def convert(tmp_path):
    """Return a function that converts a file to its daemons and the key of each loss."""

    def run(name, text, *, images=False):
        (tmp_path / name).write_text(text)
        result, losses = convert_with_losses(str(tmp_path / name), images=images)
        return load_text(result).daemons, [
            each.split()[1].rstrip(":") for each in omit_unpublished(losses)
        ]

    return run


@pytest.mark.parametrize(
    ("lines", "keys"),
    [
        ("a\nstopwaitsecs=3600\nkillasgroup=false\nstartretries=99\nautorestart=false", []),
        ('sh -c "nohup a &"', ["command"]),
        ('bash -c "service a start"', ["command"]),
        ('sh -c "a && kill -TERM $PPID"', ["command"]),
        ("/usr/sbin/postfix start", ["command"]),
        ("launch\nstartsecs=0", []),
        ("serve\nstartsecs=0\nautorestart=true", []),
        ("a\nstdout_logfile=/no/log", []),
        ("a\nstdout_logfile=/no/log\nuser=nobody", ["stdout_logfile"]),
        ("a\nstderr_syslog=true", ["stderr_logfile"]),
        ("npm start", []),
    ],
)
def test_losses_of_a_supervisord_program(convert, lines, keys):
    assert convert("a.conf", f"[program:a]\ncommand={lines}")[1] == keys


@pytest.mark.parametrize("lines", ["", "killasgroup=false"])
def test_supervisord_program_keeps_no_orphans(convert, lines):
    """An orphan could hold the port of the next run."""
    [daemon], _ = convert("a.conf", f"[program:a]\ncommand=a\n{lines}")
    assert not daemon.keep_children


def test_autorestart_hides_no_exit_in_a_shell_loop(convert):
    [daemon], _ = convert("a.conf", "[program:a]\ncommand=a --max-requests 9\nautorestart=true")
    assert daemon.command.argv == ("a", "--max-requests", "9")
    assert daemon.min_uptime == 10**9


def test_launcher_of_celery_workers_is_kept_running(convert):
    [daemon], _ = convert("a.conf", "[program:a]\ncommand=/v/celery -A a multi start w")
    assert "sleep infinity" in daemon.command.argv[2]
    assert daemon.command.argv[4:] == ("/v/celery", "-A", "a", "multi", "start", "w")


@pytest.mark.parametrize(
    ("lines", "keys"),
    [
        (f"{HELD}ExecReload=/bin/b", ["ExecReload"]),
        ("ExecReload=/bin/b\nRuntimeDirectory=a\nKillMode=mixed\nRestart=always", []),
        ("ExecStartPost=/bin/b\nPrivateTmp=yes", ["ExecStartPost"]),
        ("ExecStart=\nExecStart=!/bin/a\nUser=nobody", ["User"]),
        ("StandardOutput=journal", ["StandardOutput"]),
        ("StandardError=syslog+console", ["StandardError"]),
    ],
)
def test_losses_of_a_service(convert, lines, keys):
    assert convert("a.service", SERVICE + lines)[1] == keys


@pytest.mark.parametrize(
    ("lines", "is_kept"),
    [
        ("", True),
        ("Type=notify\nTasksMax=infinity", True),
        ("KillMode=mixed", False),
        ("Type=oneshot", False),
        ("Type=forking\nPIDFile=/run/a.pid", False),
        ("Type=forking", False),
        ("MemoryMax=1G", False),
        ("StandardInput=tty", False),
    ],
)
def test_kill_mode_process_keeps_children_where_that_is_valid(convert, lines, is_kept):
    [daemon], losses = convert("a.service", f"{SERVICE}KillMode=process\n{lines}")
    assert daemon.keep_children == is_kept
    assert ("KillMode" in losses) == (not is_kept and "mixed" not in lines)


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
        ("restart: always, healthcheck: {test: b, timeout: 10s, interval: 1m30s}", 0),
        ("restart: always, healthcheck: {test: b, timeout: 10s, interval: 5s}", 0),
        ("healthcheck: {test: b, timeout: 20s}", 0),
        ("image: a, container_name: b, networks: [n], expose: [1], ports: [1]", 0),
        ("ports: ['8000:8000', '0.0.0.0:53:53/udp', 81, {target: 82, published: 82}]", 0),
        ("ports: ['8080:80', {target: 82, published: 83}]", 1),
        ("ports: ['127.0.0.1:80:80']", 1),
        ("ports: ['[::1]:80:80']", 1),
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
