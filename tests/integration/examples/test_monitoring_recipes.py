"""The cron line and the HEALTHCHECK of the Monitoring guide detect what they are there for."""

from __future__ import annotations

import re

import pytest

from tests.support import shell as commands
from tests.support.guides import DOCS, Shell, Step, parse_guide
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
    """Return the arguments of lowsuper in a HEALTHCHECK line of either form."""
    [command] = re.findall(r"HEALTHCHECK CMD (.*)", text)
    return re.findall(r"[\w-]+", command)[1:]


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
    shell = commands.Shell(masters.directory / ".run")
    assert shell.pipe(*read_health_check(GUIDE)).returncode == 0
    (masters.directory / "broken").touch()
    assert shell.pipe(*read_health_check(GUIDE)).returncode == 124


@needs_root
@pytest.mark.slow
def test_cron_line_reports_a_dead_master_beside_a_healthy_one(tmp_path):
    [line] = re.findall(r"\* cd /srv/app && (.*)", GUIDE)
    with Shell(tmp_path) as shell:
        shell.check(Step(f"{MAIL} && PATH=~/bin:$PATH && {BLOG}"))
        for step in parse_guide(GUIDE):
            if step.command.startswith("lowsuper run"):
                break
            shell.check(step)
        shell.check(Step("lowsuper run blog/blog.ini -d blog/log"))
        shell.check(Step(f"{line}; cat mailbox", "...no master is running ./lowsuper.ini..."))
        shell.check(Step("lowsuper shutdown -q -n blog"))
