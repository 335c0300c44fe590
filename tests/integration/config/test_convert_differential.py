"""Differential tests of `lowsuper convert` against supervisord and honcho.

Each test compares the programs' behaviour under the original and the converted configuration.
"""

from __future__ import annotations

import os
import pwd
import subprocess

import pytest

from lowsuper.convert.command import convert
from tests.integration.campaigns.real_files import compare
from tests.support.masters import DAEMONS, IS_ROOT, needs_root, wait_text
from tests.support.programs.other_supervisors import (
    THEIRS,
    find_other,
    running,
    take,
)

THEIRS |= {"HONCHO_PROCESS_NAME", "PYTHONUNBUFFERED"}


WORDS = r"""
[supervisord]
nodaemon=true
logfile={T}/supervisord.log   ; where it writes
pidfile={T}/supervisord.pid
environment=EVERY="one, $(two)"

[program:words]
command={D}/show.py {T}/words "a  b" 'it''s "$HOME"' $(id) *.py %%(message)s 100%%h a;b \\x `id` > out
  --more="on the next line" @(/etc/passwd) %(program_name)s %(ENV_GREETING)s "%(ENV_SECRET)s" -p=%(ENV_SECRET)s
user={U}
umask=027
environment=A="x,y",B='$(GREETING)',C=plain/text,D="%%(uid)s",E="%(ENV_GREETING)s!",PATH="/opt:%(ENV_PATH)s"

[program:many]
command={D}/show.py {T}/%(program_name)s-%(process_num)02d %(process_num)d %(numprocs)s %(group_name)s
process_name=%(program_name)s_%(process_num)02d
numprocs=2
numprocs_start=1
directory={T}
environment=NUMBER="%(process_num)s"

[fcgi-program:fast]
socket=unix://{T}/fast.sock
command={D}/show.py {T}/fast --fd 0
"""  # noqa: E501


def test_programs_have_the_same_environment_as_under_supervisord(open_masters):
    directory = open_masters.directory
    user = "nobody" if IS_ROOT else subprocess.check_output(["id", "-un"], text=True).strip()
    text = WORDS.replace("{D}", str(DAEMONS)).replace("{T}", str(directory)).replace("{U}", user)
    (directory / "all.conf").write_text(text)
    env = {"GREETING": "hello", "SECRET": "a$1&b;(c)#%(d)s"}
    names = ("words", "many-01", "many-02", "fast")
    with running(
        find_other("supervisord"), "-c", str(directory / "all.conf"), cwd=directory, env=env
    ):
        wanted = take(directory, names)
    master = open_masters.start(convert(str(directory / "all.conf")), env=env)
    assert take(directory, names) == wanted
    assert master.stop() == 0
    assert len(wanted["words"]["argv"]) > 15, "supervisord has read less than was written"


ENDS = """
[supervisord]
nodaemon=true
logfile=/dev/null
logfile_maxbytes=0
pidfile={T}/supervisord.pid
[program:expected]
command=/bin/sh -c "echo run >> {T}/expected; exit 3"
exitcodes=0,3
startsecs=0
[program:unexpected]
command=/bin/sh -c "echo run >> {T}/unexpected; [ $(wc -l < {T}/unexpected) = 2 ] && exec sleep 99"
exitcodes=0,7
startsecs=0
[program:always]
command=/bin/sh -c "echo run >> {T}/always; [ $(wc -l < {T}/always) = 1 ] || exec sleep 1000"
autorestart=true
startsecs=0
[program:never]
command=/bin/sh -c "echo run >> {T}/never; exit 1"
autorestart=false
startsecs=0
[program:hopeless]
command=/bin/sh -c "echo run >> {T}/hopeless; exit 1"
startretries=1
startsecs=10
[program:later]
command=/bin/sh -c "echo run >> {T}/later"
autostart=false
[program:signals]
command={D}/say_signals.py INT
stopsignal=INT
redirect_stderr=true
stdout_logfile={T}/signals
"""


@pytest.mark.slow
def test_programs_exit_and_restart_as_under_supervisord(masters):
    directory = masters.directory
    text = ENDS.replace("{D}", str(DAEMONS)).replace("{T}", str(directory))
    (directory / "all.conf").write_text(text)
    names = ("expected", "unexpected", "always", "never", "hopeless", "later", "signals")

    def take_all():
        found = {}
        for name in names:
            path = directory / name
            found[name] = path.read_text() if path.exists() else None
            path.unlink(missing_ok=True)
        return found

    def wait_all():
        wait_text(directory / "signals", "settled")
        for name in ("expected", "never"):
            wait_text(directory / name, "run\n")
        for name in ("unexpected", "always", "hopeless"):
            wait_text(directory / name, "run\nrun\n")

    with running(find_other("supervisord"), "-c", str(directory / "all.conf"), cwd=directory):
        wait_all()
    wanted = take_all()
    assert wanted["signals"] == "settled say_signals\ngot SIGINT\n"
    master = masters.begin(convert(str(directory / "all.conf")))
    wait_all()
    master.wait_event("DaemonFailed", name="hopeless")
    assert master.stop() == 0
    assert take_all() == wanted


DEFAULTS = """
[supervisord]
nodaemon=true
logfile={T}/supervisord.log
pidfile={T}/supervisord.pid
user={M}
[program:a]
command=/bin/sh {T}/script {T}/seen %(ENV_HOME)s
user={U}
environment=PLACE="/home/%(ENV_USER)s"
stdout_logfile={T}/kept.log
"""
SCRIPT = """
ignored=0x$(sed -n 's/^SigIgn:\\s*//p' /proc/$$/status)
echo "$2 $PLACE $((ignored >> 12 & 1)) $(umask)" >"$1.part"
mv "$1.part" "$1"
echo output
exec cat
"""


def test_programs_get_the_same_defaults_as_under_supervisord(open_masters):
    directory, master = open_masters.directory, pwd.getpwuid(os.getuid()).pw_name
    text = DEFAULTS.format(T=directory, M=master, U="nobody" if IS_ROOT else master)
    (directory / "all.conf").write_text(text)
    (directory / "script").write_text(SCRIPT)
    env, log = {"HOME": "/start", "USER": "starter"}, directory / "kept.log"

    def observe(runs):
        wait_text(log, "output\n" * runs)
        return (directory / "seen").read_text(), log.stat().st_mode

    supervisord = find_other("supervisord")
    with running(supervisord, "-c", str(directory / "all.conf"), cwd=directory, env=env):
        wanted = observe(1)
    assert wanted[0].startswith("/start /home/starter 1 ")
    open_masters.start(convert(str(directory / "all.conf")), env=env)
    assert observe(2) == wanted


PROCFILE = r"""
# What a shell makes of it counts.
web: {D}/show.py {T}/web --port $PORT "$GREETING, %(x)s" '%(uid)s $(HOME) 50%' $(echo a b) *.none
worker: GREETING=other {D}/show.py {T}/worker "$GREETING" | cat
Not a process
other-one: cd / && exec {D}/show.py {T}/other ~ "${NOBODY:-none}" '@(/etc/passwd)' 2>/dev/null || {D}/show.py {T}/other "\"'\\"
"""  # noqa: E501


@pytest.mark.slow
def test_processes_have_the_same_environment_as_under_honcho(masters):
    directory = masters.directory
    text = PROCFILE.replace("{D}", str(DAEMONS)).replace("{T}", str(directory))
    (directory / "Procfile").write_text(text)
    (directory / ".env").write_text("# of the application\nGREETING='hello there'\nPORT=7000\n")
    names = ("web", "worker", "other")
    with running(find_other("honcho"), "start", cwd=directory):
        wanted = take(directory, names)
    assert (wanted["web"]["env"]["PORT"], wanted["web"]["stdin"]) == ("7000", "pipe")
    masters.start(convert(str(directory / "Procfile")))
    assert take(directory, names) == wanted


ABSENT = """
[supervisord]
nodaemon=true
[program:site]
command=/usr/sbin/no-such-server -g "daemon off;" --name=%(program_name)s
directory=/srv/no-such-place
user=nobody
environment=MODE="a,b"
stopsignal=QUIT
stdout_logfile=/var/log/no-such-place/site.log
redirect_stderr=true
[eventlistener:watch]
command=no-such-listener
events=PROCESS_STATE
"""


@pytest.mark.slow
@needs_root
def test_missing_programs_are_replaced_by_stubs(tmp_path):
    (tmp_path / "all.conf").write_text(ABSENT)
    assert compare(tmp_path / "all.conf") == [
        "2 programs",
        "not started: ['/usr/local/bin/no-such-listener']",
    ]
