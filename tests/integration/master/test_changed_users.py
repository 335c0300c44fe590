"""Daemons whose user or groups change while the master runs."""

from __future__ import annotations

import pytest

from tests.support.guides import IsolatedShell, Step
from tests.support.masters import needs_root

pytestmark = needs_root

SETUP = """cd /run && mkdir -m 777 out && mkdir upper work &&
mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work overlay /etc &&
echo app:x:54321:54321::/:/bin/sh >>/etc/passwd && echo extra:x:54330:app >>/etc/group
"""
NEW_UID = "sed -i s/^app:x:54321/app:x:54322/ /etc/passwd"
WEB = "[daemon:web]\nuid = app\ncommand = id -u; exec sleep 1000\nlog = web.log\n"
WEB += "log_timestamps = false\n"
IDS = "lowsuper exec web -- sh -c 'id -u; id -G' | xargs"


@pytest.fixture
def shell(tmp_path):
    with IsolatedShell(tmp_path) as shell:
        shell.check(Step(SETUP))
        yield shell


def start(shell, text):
    header = "[lowsuper]\nedition = 2\nkill-domain = shim\n"
    shell.run(f"cat >app.ini <<'END'\n{header}{text}END\nlowsuper app.ini 2>log &")
    shell.check(Step("cat log; grep -q ready: log", "...", retry=True))


@pytest.mark.parametrize(
    "keys",
    [
        f"requires = ids\n[daemon:ids]\ntype = oneshot\ncommand = {NEW_UID}\n",
        f"pre_start = +{NEW_UID}\n",
    ],
    ids=["oneshot", "pre_start"],
)
def test_start_uses_the_id_that_a_setup_task_has_assigned(shell, keys):
    start(shell, WEB + keys)
    shell.check(Step("cat web.log", "54322", retry=True))


def test_run_keeps_its_identity_and_the_next_one_loses_a_group(shell):
    other = "[daemon:other]\nuid = app\ncommand = sleep 1000\n"
    start(shell, f"{WEB}post_stop = id -G >out/groups\npre_start = true\n{other}")
    shell.check(Step(f"{NEW_UID}; sed -i s/54330:app/54330:/ /etc/group"))
    shell.check(Step("lowsuper restart -q other && lowsuper apply -q && lowsuper reexec -q"))
    shell.check(Step(IDS, "54321 54321 54330"))
    shell.check(Step("lowsuper restart -q web; cat out/groups", "54321 54330"))
    shell.check(Step(IDS, "54322 54321"))
    shell.check(Step("xargs <web.log", "54321 54322", retry=True))


def test_exec_outside_the_identity_of_a_run_has_the_present_groups(shell):
    start(shell, f"{WEB}[daemon:job]\nuid = app\ncommand = true\nstart = manual\n")
    shell.check(Step("sed -i s/54330:app/54330:/ /etc/group"))
    shell.check(Step("lowsuper exec job -- id -G", "54321"))
    shell.check(Step("echo new:x:54331:app >>/etc/group"))
    shell.check(Step("lowsuper exec --user app web -- id -G", "54321 54331"))
    shell.check(Step(IDS, "54321 54321 54330"))


def test_removed_user_keeps_its_ids_with_a_warning(shell):
    start(shell, WEB)
    shell.check(Step("sed -i /^app:/d /etc/passwd; lowsuper restart -q web"))
    shell.check(Step(IDS, "54321 54321 54330"))
    shell.check(Step("grep -c 'warning: web: app' log", "1"))


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["", "pre_start = true\n"])
def test_hanging_lookup_delays_only_the_start(shell, keys):
    start(shell, f"{WEB}start = manual\n{keys}")
    shell.check(Step("rm /etc/group; mkfifo /etc/group"))
    shell.check(Step("lowsuper start -q --no-block web && lowsuper stop -q --timeout 3 web"))
    shell.check(Step("lowsuper start -q web && grep -q 'warning: .*timed out' log"))
    shell.check(Step("cat web.log", "54321", retry=True))
