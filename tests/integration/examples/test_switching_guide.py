"""The guide's file runs a service tree as runit and s6 do."""

from __future__ import annotations

import pytest

from tests.support.guides import HEALTHY, IsolatedShell, Step
from tests.support.masters import need, needs_root

pytestmark = [needs_root, pytest.mark.slow]

SERVER = """#!/bin/sh
trap 'rm ready; exit 0' TERM
echo "web in ${PWD##*/} with $GREETING, and $(ulimit -n) files"
touch ready
sleep 1000 &
wait
"""
FILES = {
    "web/server": SERVER,
    "web/finish": '#!/bin/sh\necho "$1 $2" >finished\n',
    "web/data/check": "#!/bin/sh\ntest -e ready\n",
    "mail/run": '#!/bin/sh\n[ -n "$MAIL_HOST" ] || exit 0\nexec sleep 1000\n',
}
# Like with-contenv, this gives up the environment unless S6_KEEP_ENV is set.
KEEP = '[ "${S6_KEEP_ENV:-0}" != 0 ] || unset GREETING'
RUNIT = {
    "web/run": "#!/bin/sh\nexec chpst -o 99 ./server\n",
    "web/log/run": "#!/bin/sh\nexec svlogd .\n",
}
S6 = {
    "web/run": f"#!/bin/sh\n{KEEP}\nexec s6-softlimit -o 99 ./server\n",
    "web/log/run": "#!/bin/sh\nexec s6-log ./\n",
}
OUTPUT = "...web in web with hello, and 99 files"


@pytest.fixture
def shell(tmp_path):
    with IsolatedShell(tmp_path, {"GREETING": "hello"}) as shell:
        yield shell


def install(directory, files):
    for name, text in (FILES | files).items():
        path = directory / "service" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)


@pytest.mark.parametrize(
    ("program", "stop", "files"),
    [("runsvdir", "sv down", RUNIT), ("s6-svscan", "s6-svc -d", S6)],
    ids=["runit", "s6"],
)
def test_tree_runs_as_under_its_own_supervisor(shell, tmp_path, program, stop, files):
    need(shell.run(f"command -v {program}")[0] == 0, program)
    for directory in (tmp_path, tmp_path / "theirs"):
        install(directory, files)
    shell.check(Step(f"S6_KEEP_ENV=1 {program} theirs/service >/dev/null 2>&1 &"))
    shell.check(Step("theirs=theirs/service/web; test -e $theirs/ready", retry=True))
    shell.check(Step("cat $theirs/log/current", OUTPUT, retry=True))
    shell.check(Step(f"{stop} ./$theirs"))
    shell.check(Step("cat $theirs/finished", "0 0", retry=True))

    shell.run_guide("switching.rst")
    shell.check(Step("cat log/web.log", OUTPUT, retry=True))
    shell.check(Step("lowsuper status mail | grep -c 'stopped.* 0 *exit 0' || :", "1", retry=True))
    shell.check(HEALTHY)
    shell.check(Step("lowsuper stop -q web && cat service/web/finished", "0 0"))
    shell.check(Step("test ! -e service/web/ready"))


def test_notifyoncheck_must_be_removed(shell, tmp_path):
    need(shell.run("command -v s6-notifyoncheck")[0] == 0, "s6-notifyoncheck")
    install(tmp_path, {"web/run": "#!/bin/sh\nexec s6-notifyoncheck -d -3 3 ./server\n"})
    section = "[daemon:web]\nchdir = service/web\ncommand = ./run\nready = fd:3\n"
    (tmp_path / "old.ini").write_text(section)
    status, output = shell.run("lowsuper run old.ini -- true")
    assert status == 125
    assert "s6-supervise" in output
