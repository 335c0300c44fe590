"""The jobs, the cron line and the HEALTHCHECK of the Monitoring guide do what the text says."""

from __future__ import annotations

import re
import textwrap
import time

import pytest

from tests.support import shell as commands
from tests.support.events import Event
from tests.support.guides import DOCS, IsolatedShell, Step, parse_guide
from tests.support.masters import needs_root

GUIDE = (DOCS / "monitoring.rst").read_text(encoding="utf-8")
MAIL = r"mkdir bin && printf '#!/bin/sh\ncat >>~/mailbox\n' >bin/sendmail && chmod +x bin/*"
BLOG = r"mkdir blog && printf '[lowsuper]\nattach-daemon = sleep 1000\n' >blog/blog.ini"
CONTAINER = """\
[lowsuper]
edition = 2
[daemon:migrate]
type = oneshot
command = true
[daemon:backup]
command = false
every = 1s
[daemon:web]
command = until [ -e {T}/broken ]; do sleep 0.1; done; sleep 2; exit 1
requires = migrate
"""


def read_health_check(text):
    """Return the arguments of lowsuper on which the HEALTHCHECK lines of a text agree."""
    lines = re.findall(r"HEALTHCHECK CMD (.*)", text)
    [command] = {tuple(re.findall(r"[\w-]+", each)) for each in lines}
    return command[1:]


@pytest.mark.parametrize(
    "path",
    ["docs/containers.rst", "lowsuper/examples/container.ini", "vagrant/container/Containerfile"],
)
def test_health_check_is_the_same_everywhere(path):
    text = (DOCS.parent / path).read_text(encoding="utf-8")
    assert read_health_check(text) == read_health_check(GUIDE)


@pytest.mark.slow
def test_health_check_accepts_oneshots_and_jobs_but_no_crash_loop(masters):
    masters.start(CONTAINER)
    shell = commands.Shell(masters.runtime)
    assert shell.pipe(*read_health_check(GUIDE)).returncode == 0
    (masters.directory / "broken").touch()
    assert shell.pipe(*read_health_check(GUIDE)).returncode == 124


@needs_root
@pytest.mark.slow
def test_cron_line_reports_a_dead_master_beside_a_healthy_one(tmp_path):
    [line] = re.findall(r"\* cd /srv/app && (.*)", GUIDE)
    with IsolatedShell(tmp_path) as shell:
        shell.check(Step(f"{MAIL} && PATH=~/bin:$PATH && {BLOG}"))
        for step in parse_guide(GUIDE):
            if step.command.startswith("lowsuper run"):
                break
            shell.check(step)
        shell.check(Step("lowsuper run blog/blog.ini -d blog/log"))
        shell.check(Step(f"{line}; cat mailbox", "...no master is running ./lowsuper.ini..."))
        shell.check(Step("lowsuper shutdown -q -n blog"))


def run_job(masters, text):
    """Start a master, and return whether the first run of its job `backup` succeeds."""
    master = masters.begin(f"[lowsuper]\nedition = 2\n{text}")
    master.wait_any(Event("DaemonCompleted"), Event("DaemonDied"))
    master.stop()
    return master.has_event("DaemonCompleted")


@pytest.mark.slow
def test_daily_job_repeats_a_failure_and_then_waits_for_the_next_day(masters, tmp_path):
    [recipe] = re.findall(r"    \[daemon:backup\]\n    command = .*date.*\n.*\n", GUIDE)
    # The date must not change by itself during the test.
    text = f"{textwrap.dedent(recipe)}env = TZ=NOON{time.gmtime().tm_hour - 12:+}\n"
    (tmp_path / "backup.sh").write_text("echo run >>runs; test -e orders\n")

    def boot():
        return run_job(masters, text), (tmp_path / "runs").read_text().count("run")

    assert boot() == (False, 1)
    (tmp_path / "orders").touch()
    assert boot() == (True, 2)
    assert boot() == (True, 2)
    (tmp_path / "backup.done").write_text("2020-01-01\n")
    assert boot() == (True, 3)


@pytest.mark.slow
@pytest.mark.parametrize("dump", ["true", "false"])
def test_pipeline_has_the_result_of_its_dump(masters, dump):
    [command] = re.findall(r"command = bash .*", GUIDE)
    text = f"[daemon:backup]\n{command.replace('pg_dump', dump)}\nevery = 1h\n"
    assert run_job(masters, text) == (dump == "true")


@pytest.mark.slow
def test_health_check_must_name_the_daemons_while_a_manual_task_runs(masters):
    sleeper = "command = sleep 1000\n"
    backup = f"[daemon:backup]\n{sleeper}type = oneshot\nstart = manual\n"
    master = masters.start(f"[lowsuper]\nedition = 2\n[daemon:web]\n{sleeper}{backup}")
    shell = commands.Shell(masters.runtime)
    shell.pipe("start", "--no-block", "backup")
    master.wait_started("backup")
    check = read_health_check(GUIDE)
    assert shell.pipe(*check).returncode == 124
    assert shell.pipe(*(each.replace("--all", "web") for each in check)).returncode == 0
