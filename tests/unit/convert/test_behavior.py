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
        ("a\nstopwaitsecs=3600\nkillasgroup=true\nstartretries=0\nautorestart=false", []),
        ("a\nkillasgroup=false", ["killasgroup"]),
        ("a\nautorestart=false", ["autorestart"]),
        ("a\nstartretries=99", ["startretries"]),
        ("a\nstartsecs=5", ["startsecs"]),
        ("a\nexitcodes=0,2", ["exitcodes"]),
        ("a\nstartsecs=0\nstopasgroup=true", ["startsecs"]),
        ('sh -c "a $SUPERVISOR_SERVER_URL"', ["command"]),
        ('sh -c "ulimit -f 9; exec a"', ["command"]),
        ('sh -c "nohup a &"', ["command"]),
        ('bash -c "service a start"', ["command"]),
        ('sh -c "a && kill -TERM $PPID"', ["command"]),
        ("/usr/sbin/postfix start", ["command"]),
        ("launch\nstartsecs=0", []),
        ("serve\nstartsecs=0\nautorestart=true", []),
        ("a\nstdout_logfile=/no/log", ["stderr_logfile"]),
        ("a\nstdout_logfile=/no/log\nredirect_stderr=true", []),
        ("a\nstdout_logfile=/no/log\nredirect_stderr=true\nuser=nobody", ["stdout_logfile"]),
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


@pytest.mark.parametrize(
    ("lines", "is_kept"), [("", True), ("autorestart=true", False), ("stopasgroup=true", False)]
)
def test_program_that_may_exit_at_once_keeps_its_server(convert, lines, is_kept):
    [daemon], _ = convert("a.conf", f"[program:a]\ncommand=a\nstartsecs=0\n{lines}")
    assert daemon.keep_children == is_kept


def test_kept_processes_are_announced(tmp_path):
    (tmp_path / "a.conf").write_text("[program:a]\ncommand=a\nstartsecs=0")
    notes = []
    convert_with_losses(str(tmp_path / "a.conf"), on_note=notes.append)
    assert "keep_children" in str(notes)


def test_fastcgi_program_keeps_no_worker_on_its_socket(convert):
    text = "[fcgi-program:a]\ncommand=a\nsocket=tcp://127.0.0.1:9000\nstartsecs=0"
    [daemon], _ = convert("a.conf", text)
    assert not daemon.keep_children


def test_only_process_of_a_program_is_in_its_group(convert):
    [daemon], _ = convert("a.conf", "[program:a]\ncommand=a\nprocess_name=a_%(process_num)d")
    assert daemon.groups == ("a",)


@pytest.mark.parametrize(
    ("commands", "names"),
    [
        (["nice -n 5 celery -A a worker", "env A=b celery beat"], ["celery-worker", "celery-beat"]),
        (["python3 -m daphne a", "./manage.py a", "./manage.py b"], None),
        (["nice celery beat", "celery worker"], ["celery-beat", "celery"]),
    ],
)
def test_uwsgi_daemon_is_not_named_after_its_wrapper(convert, commands, names):
    lines = "".join(f"attach-daemon = {each}\n" for each in commands)
    daemons, _ = convert("a.ini", f"[uwsgi]\n{lines}")
    assert [each.name for each in daemons] == (names or ["daphne", "manage.py", "manage.py-2"])


def test_stop_of_a_smart_daemon_spares_its_pool(convert):
    daemons, _ = convert("a.ini", "[uwsgi]\nsmart-attach-daemon = /a.pid a\nattach-daemon = b\n")
    assert [each.stop_group for each in daemons] == [False, True]


@pytest.mark.parametrize(("key", "is_kept"), [("processes", False), ("threads", True)])
def test_application_option_of_another_section_stays_only_if_used(tmp_path, key, is_kept):
    text = "[uwsgi]\nprocesses = 2\nthreads = 3\n[b]\nini = :uwsgi\nattach-daemon = a %(threads)\n"
    (tmp_path / "a.ini").write_text(text)
    assert (f"\n{key} = " in convert_with_losses(f"{tmp_path}/a.ini:b")[0]) == is_kept


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ("shm_size: 2gb", "shm_size"),
        ("restart: 'on-failure:3'", "restart"),
        ("environment: {A: 1.10, B: 2}", "environment"),
        ("volumes: [/a], working_dir: /a/b", "working_dir"),
        ("entrypoint: a $A, command: [$B]", "command"),
    ],
)
def test_losses_of_a_compose_service(convert, settings, key):
    pytest.importorskip("yaml")
    assert convert("a.yml", f"services: {{a: {{image: a, {settings}}}}}", images=True)[1] == [key]


@pytest.mark.parametrize(("image", "waits"), [("rabbitmq:4", True), ("redis", False)])
def test_check_of_rabbitmq_waits_for_its_port(convert, image, waits):
    pytest.importorskip("yaml")
    text = f"services: {{a: {{image: '{image}', healthcheck: {{test: check}}}}}}"
    daemons, _ = convert("a.yml", text, images=True)
    assert (f":{5672:04X} " in str(daemons[-1].ready)) == waits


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
        ("ExecReload=/bin/b\nRuntimeDirectory=a\nRestart=always", []),
        ("KillMode=mixed", ["KillMode"]),
        ("Type=notify", ["Type"]),
        ("Type=notify\nRestart=always", []),
        ("Type=notify-reload\nRestart=always", ["Type"]),
        ("NotifyAccess=exec", ["NotifyAccess"]),
        ("ExecStop=/bin/b", ["ExecStop"]),
        ("Nice=5\nExecStartPre=+/bin/b", ["Nice"]),
        ("Nice=5\nExecStartPre=/bin/b", []),
        ("TasksMax=9\nExecReload=/bin/b", ["cgroup_pids_max"]),
        ("EnvironmentFile=-/no/file\nExecStartPre=/bin/b", ["EnvironmentFile"]),
        ("ExecStartPre=/bin/b\nExecStartPre=/bin/c", ["TimeoutStartSec"]),
        ("Restart=always\nStartLimitBurst=1", ["StartLimitBurst"]),
        ("ExecStart=\nExecStart=/usr/bin/timeout 9 a", ["ExecStart"]),
        ("ExecStart=\nExecStart=/bin/a $SHELL", ["ExecStart"]),
        ("PrivateTmp=yes", ["PrivateTmp"]),
        ("ProtectSystem=strict", ["ProtectSystem"]),
        ("[Install]\nWantedBy=default.target", ["WantedBy"]),
        ("ExecStartPost=/bin/b\nPrivateNetwork=yes", ["ExecStartPost"]),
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
    assert ("KillMode" in losses) == (not is_kept)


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
