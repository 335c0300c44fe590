"""Files with `edition = 2`, written with the habits of other supervisors, and really run."""

from __future__ import annotations

import json
import os
import re
import signal
import stat
import subprocess
from contextlib import nullcontext

import pytest

from tests.support.control import Client, socket_of
from tests.support.hosts.image_host import IMAGE, Host, in_both_layouts
from tests.support.masters import needs_root, wait_file, wait_text

HEAD = "[lowsuper]\nedition = 2\n"
STAMP = r"(?m)^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z "
SHOW = '#!/bin/sh\nIFS="|"; echo "${PWD##*/}|$A|$B|$*"; exec sleep 1000\n'

SUPERVISORD = """
logto = logs/master.log  # like logfile

[daemon:web]
command = %(here)/app/show
    --access-logformat '%(h)s %(r)s'
;   --reload
    --date=%Y-%m-%d
chdir = app
env = A="s3%cr3t #1"
env = B=redis://cache/0#main
log = logs/web.log
log_maxsize = 10M
"""
SYSTEMD = """
[daemon:web]
command = show \\
          --port ${PORT} \\
          50%
chdir = "app"
env = "A=two words"
env = PATH=%(here)/app:$PATH
env = B='$2b$12$hash'
envfile = -.env
pre_start = +true
log = logs/web.log
log_stderr = stderr
"""
COMPOSE = """
set-placeholder = user=shop
env = A=${NO_SUCH_HOST:-localhost}

[daemon:web]
command = ./show
chdir = app
envfile = .env
env = B=db://%(user):@(password)@$A:$PORT/$REPLICA$$
replicas = 2
log = logs/web.log
"""
YAML = """
lowsuper:
  edition: 2
  chdir: app
daemon:web:
  command: >-
    ./show 100%
    '# kept'
  envfile: .env
  env: [A=$PORT, 'B="x y"']
  log: ../logs/web.log
"""


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("name", "text", "line"),
    [
        (
            "supervisord.ini",
            HEAD + SUPERVISORD,
            "app|s3%cr3t #1|redis://cache/0#main|--access-logformat|%(h)s %(r)s|--date=%Y-%m-%d",
        ),
        ("systemd.ini", HEAD + SYSTEMD, "app|two words|$2b$12$hash|--port|80|50%"),
        ("compose.ini", HEAD + COMPOSE, "app|localhost|db://shop:p$w@localhost:80/2$|"),
        ("compose.yaml", YAML, "app|80|x y|100%|# kept"),
    ],
    ids=["supervisord", "systemd", "compose", "yaml"],
)
def test_file_means_what_it_appears_to_mean(masters, name, text, line):
    directory = masters.directory
    (directory / "app").mkdir()
    (directory / "app/.env").write_text("PORT=80\n")
    (directory / "app/show").write_text(SHOW)
    (directory / "app/show").chmod(0o755)
    (directory / "password").write_text("p$w\n")
    (directory / name).write_text(text)
    check = masters.launch("check", str(directory / name), cwd="/")
    assert check.wait() == 0, check.text
    assert "warning:" not in check.text
    masters.launch("--umask=077", "--instance=test", str(directory / name), cwd="/")
    wait_file(directory / "logs")
    wait_text(directory / "logs/web.log", f"{STAMP}{re.escape(line)}$")
    assert stat.S_IMODE((directory / "logs").stat().st_mode) == 0o755
    if "logto" in text:
        wait_text(directory / "logs/master.log", f"{STAMP}lowsuper: ready")


@pytest.mark.slow
@needs_root
@in_both_layouts
def test_variables_come_from_the_image(tmp_path, layout):
    with Host(tmp_path) as host:
        host.build(Env=["PATH=/bin:/usr/bin", "FROM=image"])
        assert IMAGE in layout
        options = "env = ALL=$FROM\n" if "namespace-image" in layout else ""
        keys = "env = OWN=${ALL:-$FROM}-${SECRET:-hidden}\ncommand = sh -c 'echo $OWN >/out/result'"
        host.write(f"edition = 2\n{options}{layout}{keys}\ncontrol = true")
        host.output(f"(cd /; lowsuper check {tmp_path}/app.ini && lowsuper {tmp_path}/app.ini)")
        assert host.output("cat /run/out/result").strip() == "image-hidden"


@pytest.mark.slow
def test_restart_reports_a_release_that_crashes_at_once(masters):
    masters.start(
        f"{HEAD}[daemon:worker]\nlog = ring\n"
        "command = if test -e broken; then echo bad release; exit 3; fi; exec sleep 1000\n"
    )
    assert masters.launch("restart", "-n", "test", "worker").wait() == 0
    (masters.directory / "broken").touch()
    restart = masters.launch("restart", "-n", "test", "worker")
    assert restart.wait() == 1, restart.text
    assert "bad release" in restart.text


@pytest.mark.slow
def test_variables_expand_at_each_start_and_after_a_reexec(masters):
    envfile, log = masters.directory / ".env", masters.directory / "web.log"
    envfile.write_text("A=1\n")
    master = masters.start(
        f"{HEAD}[daemon:web]\ncommand = sh -c 'echo $B; exec sleep 1000'\n"
        "envfile = .env\nenv = B=<$A>\nlog = web.log\n"
    )
    wait_text(log, "<1>")
    envfile.write_text("A=2\n")
    pid = master.pid_of("web")
    assert masters.launch("reexec", "-n", "test").wait() == 0
    os.kill(pid, signal.SIGKILL)
    wait_text(log, f"{STAMP}<2>")


def test_crash_in_the_trial_is_reverted_despite_the_immediate_restart(masters):
    text = f"{HEAD}[daemon:web]\ncommand = "
    masters.start(f"{text}sleep 1000\nmin_uptime = 0.5s\n")
    masters.write(f"{text}sh -c 'sleep 0.1; exit 1'\nmin_uptime = 1h\n")
    assert masters.launch("apply", "-n", "test").wait() == 1
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
        assert client.daemon("web")["command"] == "sleep 1000"


def check(masters, keys):
    """Return the key of each problem with a daemon's keys, and whether it is an error."""
    path = masters.write(f"{HEAD}[daemon:web]\ncommand = sleep 1000\n{keys}\n")
    checker = masters.launch("check", "--json", str(path))
    checker.wait()
    problems = json.loads(checker.text)["problems"]
    return [(each["key"], each["severity"] == "error") for each in problems]


@pytest.mark.parametrize(
    ("keys", "is_warned"),
    [
        ("chdir = web\nenvfile = -.env", True),
        ("release = web\nenvfile = -.env\nenvfile = -.missing", True),
        ("chdir = web\nenvfile = -%(here)/.env\nenvfile = -.env", False),
        ("envfile = -.env", False),
    ],
)
def test_optional_envfile_beside_the_configuration_is_not_skipped_silently(
    masters, keys, is_warned
):
    (masters.directory / "web").mkdir()
    (masters.directory / ".env").write_text("A=1\n")
    assert check(masters, keys) == [("envfile", False)] * is_warned


@pytest.mark.parametrize("excess", [0, 1])
def test_check_agrees_with_the_kernel_on_the_size_of_a_variable(masters, excess):
    value = "x" * (32 * os.sysconf("SC_PAGE_SIZE") - len("A=\0") + excess)
    assert check(masters, f"env = A={value}") == [("env", True)] * excess
    with pytest.raises(OSError, match="too long") if excess else nullcontext():
        subprocess.run(["/bin/true"], env={"A": value}, check=True)


@pytest.mark.parametrize(
    ("keys", "count"), [("at = @daily", 1), ("at = @daily\ntimezone = UTC", 0), ("every = 1h", 0)]
)
def test_variable_of_a_job_is_not_its_time_zone(masters, keys, count):
    assert check(masters, f"{keys}\nenv = TZ=Pacific/Fiji") == [("at", False)] * count
