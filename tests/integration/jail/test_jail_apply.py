"""`lowsuper apply` changes every option of a jailed master that needs no new jail."""

from __future__ import annotations

import json
import socket

import pytest

from lowsuper.config.instance.options import OPTIONS
from tests.support.hosts.jails import find_jail_init, make_root
from tests.support.masters import needs_root
from tests.support.polling import wait_until

pytestmark = [needs_root, pytest.mark.usefixtures("own_mounts")]

QUIET = """
run-env = A=1
auto-revert = true
die-on-term = false
exit-on-reload = true
on-failure = echo alert
exit-when-done = true
pidfile = {T}/1.pid
pidfile2 = {T}/2.pid
safe-pidfile = {T}/3.pid
state-dir = {T}/state
control-mode = 660
control-owner = root:root
control-allow = daemon status
logto = {T}/first.log
logto2 = {T}/log
log-maxsize = 1000000
log-max-age = 1d
log-backups = 2
log-format = json
touch-logrotate = {T}/rotate
touch-logreopen = {T}/reopen
log-date = true
log-mkdir = true
syslog-socket = /tmp/syslog
log-prefix = false
touch-reload = {T}/reload
touch-settle = 2s
auto-procname = true
procname-master = boss
procname-prefix = a
procname-append = z
vacuum = true
master-fifo = {T}/fifo
instance = other
image-dir = {T}/images
fetch-unused-images = false
discard-volumes = true
setns-socket = {T}/setns
setns-socket-skip = net
stats = {T}/stats
stats-http = true
stats-allow-origin = *
stats-minified = true
metrics = {T}/metrics
chmod-socket = 600
reload-mercy = 3
binsh = /bin/sh
"""
"""Options whose change restarts no daemon."""

INHERITED = """
daemons-honour-stdin = true
env = COLOR=red
unenv = TERM
envdir = {T}/env
chdir = /etc
umask = 027
max-fd = 500
limit-nproc = 5000
limit-as = 4000
prio = 3
log-timestamps = true
kill-domain = shim
log-backupname = {T}/old.log
logto = {T}/log
log-maxsize = 1000000
procname-prefix-spaced = a
"""

IDENTITY = ("uid = web", "gid = web", "add-gid = logs", "no-initgroups = true", "cap = kill")
NEW_JAIL = (*IDENTITY, "master-as-root = true")
NEW_MASTER = ("runtime-dir = {T}/run", "control-socket = {T}/d", "daemonize = {T}/log")
NEW_MASTER += ("daemonize2 = {T}/log", "cgroup-dir-mode = 700\ncgroup = /sys/fs/cgroup/absent")


@pytest.fixture
def jail(tmp_path):
    root = make_root(tmp_path / "root")
    script = "echo up $COLOR $PWD $(umask) $(id -u); exec sleep 1000"
    daemon = f"[daemon:db]\ncommand = /bin/sh -c '{script}'\nmin_uptime = 0\n"
    return f"[uwsgi]\nnamespace = {root}\ncontrol-socket = {tmp_path}/c\n{{}}\n{daemon}".format


def ctl(masters, *arguments):
    return masters.run(*arguments, "-n", masters.directory / "c")


def test_every_option_of_the_table_has_a_test():
    lines = "\n".join((QUIET, INHERITED, *NEW_JAIL, *NEW_MASTER)).splitlines()
    tested = {line.partition(" ")[0] for line in lines} | {"legion-user"}  # no jail has a legion
    own = (x for x in OPTIONS if x.field and x.target in ("spec", "limit", "title"))
    assert {each.names[0] for each in own} <= tested


def test_options_change_while_the_daemons_keep_running(masters, jail, tmp_path):
    master = masters.start(jail(""))
    init = find_jail_init(master)
    pid = ctl(masters, "pid", "db").stdout
    masters.write(
        jail(QUIET)
        + "[daemon:job]\ntype = oneshot\nstart = manual\ncommand = /bin/sh -c 'exit 1'\n"
    )
    planned = json.loads(ctl(masters, "diff", "--json").stdout)["changes"]
    result = ctl(masters, "apply", "--json")
    assert result.returncode == 0, result.stdout + result.stderr
    assert json.loads(result.stdout)["changes"]["master"] == planned["master"]
    assert {"pidfile", "on_failure"} <= {x.replace("-", "_") for x in planned["master"]}
    assert not json.loads(ctl(masters, "diff", "--json").stdout)["changes"]["master"]
    assert (find_jail_init(master), ctl(masters, "pid", "db").stdout) == (init, pid)
    assert int((tmp_path / "1.pid").read_text()) == master.pid
    assert (tmp_path / "fifo").is_fifo()
    assert (tmp_path / "stats").is_socket()
    assert (tmp_path / "root/tmp/syslog").is_socket()
    assert ctl(masters, "start", "job").returncode == 1
    wait_until(lambda: "alert" in (tmp_path / "log").read_text())
    assert ctl(masters, "shutdown").returncode == 0
    assert master.wait() == 143  # with exit-when-done, since db has not finished


@pytest.mark.slow
def test_daemons_get_the_options_that_they_inherit(masters, jail, tmp_path):
    (tmp_path / "env").mkdir()
    master = masters.start(jail(""))
    init = find_jail_init(master)
    masters.write(jail(INHERITED))
    result = ctl(masters, "apply")
    assert result.returncode == 0, result.stderr
    wait_until(lambda: "up red /etc 0027 0" in (tmp_path / "log").read_text())
    assert find_jail_init(master) == init
    assert master.stop() == 0


@pytest.mark.slow
def test_identity_of_the_daemons_changes_if_the_master_stays_root(masters, jail):
    master = masters.start(jail("master-as-root = true"))
    masters.write(jail("\n".join(("master-as-root = true", *IDENTITY))))
    result = ctl(masters, "apply")
    assert result.returncode == 0, result.stderr
    master.wait_output("^up .* 1234$")
    assert master.stop() == 0


@pytest.mark.slow
def test_other_options_are_refused(masters, jail):
    master = masters.start(jail(""))
    setup = ("namespace-readonly = true", "exec-as-root = true", *NEW_JAIL)
    for lines, remedy in ((setup, "use reload"), (NEW_MASTER, "restart the master")):
        for line in lines:
            masters.write(jail(line))
            result = ctl(masters, "apply")
            assert result.returncode != 0, line
            assert remedy in result.stderr, line
    assert master.stop() == 0


def test_nothing_changes_if_the_outer_process_cannot_take_its_option(masters, jail, tmp_path):
    master = masters.start(jail(""))
    pid = ctl(masters, "pid", "db").stdout
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        masters.write(jail(f"pidfile = {{T}}/pid\nenv = COLOR=red\nmetrics = {address}"))
        result = ctl(masters, "apply")
    assert result.returncode != 0
    assert address in result.stderr
    assert not (tmp_path / "pid").exists()
    assert ctl(masters, "pid", "db").stdout == pid
    assert master.stop() == 0
