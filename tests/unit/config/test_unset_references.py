"""In edition 2, a `$(NAME)` that is not set is never used as text, or as nothing."""

from __future__ import annotations

import os
import subprocess

import pytest

from lowsuper.core.base.errors import ConfigError
from lowsuper.core.spec.lifecycle import parse_lifecycle_command
from lowsuper.core.spec.required_variables import list_required
from tests.support.pure.config_world import MAIN, FakeEnvironment, load_text

HEAD = "[lowsuper]\nedition = 2\n"
APP = "[daemon:app]\ncommand = app\n"
FILE = "\nenvfile = vars\n"  # it may have the variable
SSH = "\n[daemon:ssh]\ncommand = sshd\n"


def load_command(text):
    return load_text(f"{HEAD}[daemon:a]\ncommand = {text}{FILE}").daemons[0].command


def run(command, **variables):
    env = {"PATH": "/usr/bin:/bin", **variables}
    result = subprocess.run(command.argv, env=env, capture_output=True, text=True, check=False)
    return result.returncode == 0, result.stdout.strip()


def list_errors(text):
    """Return the lines of the errors that `lowsuper check` finds while it reads a file."""
    try:
        FakeEnvironment({MAIN: text}).load("main.ini", is_check=True)
    except ConfigError as error:
        return [each.origin.line for each in error.problems if each.is_error]
    return []


def list_failing(spec):
    return [each.name for each in spec.daemons if each.refusal]


@pytest.mark.parametrize(
    "text",
    [
        "echo a/$(DATA)",
        'echo "a/$(DATA)"',
        "printf a/; echo $(DATA)",
        "echo a/$(echo $(DATA))",
        "echo a/`echo $(DATA)`",
        "env DATA=a/$(DATA) awk 'BEGIN { print ENVIRON[\"DATA\"] }'",
        ': "a" . && echo a/$(echo $(DATA))',
        "sh -c 'echo a/$(DATA)'",
        "sh -c 'echo \"a/$(DATA)\" | cat'",
        "sh -c \"echo 'a/$(DATA)'\"",
        'sh -c "echo a/\\$(DATA)"',
        pytest.param(
            "cd / && nice /bin/bash --norc -o pipefail -ec 'echo a/$(DATA) | cat'",
            marks=pytest.mark.skipif(not os.path.exists("/bin/bash"), reason="needs: bash"),
        ),
        "sh -c 'sh -c '\\''echo a/$(DATA)'\\'",
    ],
)
def test_command_runs_only_with_the_variable_of_its_daemon(text):
    command = load_command(text)
    assert list_required(command.text) == ["DATA"]
    assert run(command) == (False, "")
    assert run(command, DATA="b") == (True, "a/b")


@pytest.mark.parametrize(
    ("text", "output"),
    [
        ("echo $(echo a)", "a"),
        ("awk 'BEGIN { $0 = \"a b\"; print $(NF) }'", "b"),
        ("echo \"$(echo a b | awk '{print $(NF)}')\"", "b"),
        ("sh -c 'echo a b | awk \"{print \\$(NF)}\"'", "b"),
        ("sh -c 'echo $(pwd) >/dev/null; echo a b | awk '\\''{print $(NF)}'\\'", "b"),
        ("sh -c 'echo \"$1\"' sh '$(DATA)'", "$(DATA)"),
        ("DATA=a; echo $(DATA)", "a"),
        ("for DATA in a; do echo $(DATA); done", "a"),
        ("sh -c 'eval DAT\"A\"=a; echo $(DATA)'", "a"),
    ],
)
def test_command_needs_no_variable(text, output):
    command = load_command(text)
    assert not list_required(command.text)
    assert run(command) == (True, output)


@pytest.mark.parametrize(
    ("text", "is_required"),
    [
        ("su -c 'rm a/$(DATA)' app", True),
        ("/bin/su -s /bin/sh - app -lc 'rm a/$(DATA)'", True),
        ("runuser app --command 'rm a/$(DATA)'", True),
        ("runuser -u app -- sh -c 'rm a/$(DATA)'", True),
        ("flock -n /run/lock -c 'rm a/$(DATA)'", True),
        ("flock /run/lock sh -c 'rm a/$(DATA)'", True),
        ("su app -c '. ./vars; rm a/$(DATA)'", False),
        ("runuser -u app -- make -c 'A=$(DATA)'", False),
        ("flock -w 5 /run/lock make -c 'A=$(DATA)'", False),
    ],
)
def test_script_that_a_program_passes_to_a_shell(text, is_required):
    assert bool(list_required(load_command(text).text)) == is_required


@pytest.mark.parametrize("key", ["env_default", "env_expand"])
def test_template_of_a_variable_requires_its_own(key):
    [daemon] = load_text(f"{HEAD}{APP}{key} = A=$(DATA) $$(DATA)\nexpand_file = v").daemons
    [change] = getattr(daemon, key)
    assert change.value == "${DATA?unset} $$(DATA)"


def test_shell_is_still_replaced_by_its_program():
    command = load_command("sh -c 'echo $$ $(DATA)'")
    with subprocess.Popen(command.argv, env={"DATA": ""}, stdout=subprocess.PIPE) as process:
        assert int(process.communicate()[0]) == process.pid


@pytest.mark.parametrize(
    "line",
    [
        "attach-daemon = echo a/$(DATA)",
        "attach-daemon2 = name=a,cmd=sh -c 'echo a/$(DATA)'",
        "smart-attach-daemon = /run/a.pid echo a/$(DATA)",
        "cron = 0 4 -1 -1 -1 echo a/$(DATA)",
        "set-placeholder = data=$(DATA)\n[daemon:a]\ncommand = echo a/%(data)",
        "[daemon:a]\ncommand = echo a/$(OTHER:-$(DATA))\nreplicas = 2",
    ],
)
def test_every_form_of_a_daemon_requires_the_variable(line):
    assert all(each.refusal for each in load_text(HEAD + line).daemons)
    command = load_text(f"{HEAD}env = DATA=b\n{line}").daemons[-1].command
    assert run(command) == (False, "")
    assert run(command, DATA="b") == (True, "a/b")


def test_lifecycle_command_keeps_its_prefixes_and_its_line():
    spec = load_text(f"{HEAD}{APP}pre_start = +-echo a; echo $(DATA)\npre_start = b{FILE}")
    [daemon] = spec.daemons
    line = parse_lifecycle_command(daemon.pre_start[0])
    assert (line.privileged, line.may_fail, run(line.command)) == (True, True, (False, ""))
    assert daemon.origin.of_key("pre_start", daemon.pre_start[0]).line == 5
    assert not spec.notices


def test_probe_requires_the_variable():
    [daemon] = load_text(f"{HEAD}{APP}health = exec:test -d /$(DATA){FILE}").daemons
    assert list_required(daemon.health.target) == ["DATA"]


@pytest.mark.parametrize(
    "lines", [f"{APP}env = A=a/$(B){FILE}", "attach-daemon2 = cmd=a,env=A=a/$(B),envfile=vars"]
)
def test_env_takes_the_variable_of_its_daemon(lines):
    [change] = load_text(HEAD + lines).daemons[0].env
    assert (change.value, change.expands) == ("a/${B}", True)


@pytest.mark.parametrize(
    "line", ["stop_command = kill $(MAINPID)", "env = A=$(B)\nenv = B=1", "pre_start = a $(HOME)"]
)
def test_variable_of_the_start_is_accepted_silently(line):
    assert not load_text(f"{HEAD}{APP}{line}\n").notices


def test_inserted_reference_stays():
    text = f"{HEAD}[daemon:a]\ncommand = a $(LABEL)\nenv = A=$(LABEL)\nchdir = /$(LABEL)\n"
    [daemon] = load_text(text, environ={"LABEL": "$(POD)"}).daemons
    values = daemon.command.text, daemon.env[0].value, daemon.chdir
    assert values == ("a $(POD)", "$(POD)", "/$(POD)")


def test_edition_1_keeps_the_text():
    [daemon] = load_text("[uwsgi]\n[daemon:a]\ncommand = a $(B)\nchdir = /$(B)\n").daemons
    assert (daemon.command.text, daemon.chdir) == ("a $(B)", "/$(B)")


@pytest.mark.parametrize(
    ("lines", "number"),
    [
        ("[daemon:app]\ncommand = app $(DATA)", 4),
        (f"{APP}env = DATA=$(DATA)", 5),
        (f"{APP}env = KEY=@(exec://secret $(DATA)/key)", 5),
        (f"{APP}env_default = A=$(DATA)", 5),
        (f"{APP}post_stop = -clean $(DATA)", 5),
        (f"{APP}health = exec:probe $(DATA)", 5),
        (f"{APP}chdir = /srv/$(DATA)", 5),
        (f"{APP}chdir = /srv/$(data)", 5),
        (f"{APP}envfile = -$(DATA)/env", 5),
        (f"{APP}pidfile = /run/$(DATA).pid", 5),
        (f"{APP}listen = /run/$(DATA).sock", 5),
        (f"{APP}ready = file:$(DATA)/up", 5),
        (f"{APP}touch = $(DATA)/restart", 5),
        (f"{APP}mounts = /srv/$(DATA):/mnt", 5),
        (f"set-placeholder = data=$(DATA)\n{APP}chdir = /srv/%(data)", 6),
        ("attach-daemon = app @(exec://secret $(DATA)/key)", 3),
        (f"{APP}if-exists = $(DATA)/nice\nnice = 1\nendif =", 5),
        ("attach-daemon2 = cmd=app,chdir=/srv/$(DATA)", 3),
        ("smart-attach-daemon = /run/$(DATA).pid app", 3),
    ],
)
def test_reference_fails_check_and_at_boot_only_its_daemon(lines, number):
    text = HEAD + lines + SSH
    assert list_errors(text) == [number]
    assert list_failing(load_text(text)) == ["app"]


@pytest.mark.parametrize(
    "lines",
    [
        f"{APP}log = $(DATA)/app.log\nlog_maxsize = 1M",
        f"{APP}log_stderr = logs/$(DATA).log\nlog_direct = true",
        "attach-daemon2 = cmd=app,log=/var/log/$(DATA)",
        f"log = /var/log/$(DATA)\n{APP}log_backups = 2",
        f"logto = $(DATA)/master.log\n{APP}",
        f"pidfile = /run/$(DATA).pid\n{APP}",
        f"touch-reload = $(DATA)/reload\n{APP}",
        f"log-backupname = $(DATA)/old.log\n{APP}",
        f"dotenv = -$(DATA)/.env\n{APP}",
        f"for-glob = $(DATA)/*.pid\npidfile = %(_)\nendfor =\n{APP}",
    ],
)
def test_dispensable_path_fails_check_and_is_left_out_at_boot(lines):
    assert len(list_errors(HEAD + lines)) == 1
    spec = load_text(HEAD + lines)
    [daemon] = spec.daemons
    assert daemon.command.text == "app"
    assert not any((daemon.log, daemon.log_stderr, spec.logto, spec.pidfile, spec.touch_reload))


def test_log_falls_back_to_the_log_option():
    [daemon] = load_text(f"{HEAD}log = /var/log/all\n{APP}log = $(DATA)/app.log").daemons
    assert daemon.log.path == "/var/log/all"


def test_master_without_its_log_still_detaches():
    assert load_text(f"{HEAD}daemonize = $(DATA)/log\n{APP}").daemonize == "/dev/null"


@pytest.mark.parametrize("key", ["chdir", "state-dir", "chroot"])
def test_master_does_not_start_in_another_directory(key):
    with pytest.raises(ConfigError):
        load_text(f"{HEAD}{key} = /srv/$(DATA)\n{APP}")


@pytest.mark.parametrize("line", ["exec-asap = echo a/$(DATA)", "hook-asap = mkdir:a/$(DATA)"])
def test_hook_fails(line):
    text = f"{HEAD}{line}\n{APP}"
    assert list_errors(text) == [3]
    assert run(load_text(text).hooks[0].action.command) == (False, "")


@pytest.mark.parametrize(
    ("lines", "errors"),
    [
        ("on-failure = alert $(DATA)", [3]),
        ("env = A=$(DATA)", [3]),
        ("on-failure = alert $(LOWSUPER_DAEMON)", []),
        ("env = DATA=a\nexec-as-root = setup $(DATA)", []),
    ],
)
def test_master_needs_its_own_variables(lines, errors):
    text = f"{HEAD}{lines}\n{APP}"
    assert list_errors(text) == errors
    assert not list_failing(load_text(text))


def test_log_probe_of_a_lost_log_spares_the_boot():
    text = f"{HEAD}{APP}pidfile = app.pid\nready = log:up\nlog = /log/$(DATA)/app{SSH}"
    assert list_failing(load_text(text)) == []
    assert list_errors(text) == [7]
