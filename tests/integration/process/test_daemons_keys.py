"""Daemon keys and their interaction with instance options."""

import errno
import grp
import os
import pwd
import re
import resource
import signal
import stat
import time

import pytest

from lowsuper.core.base.units import SECOND
from tests.support.events import NONZERO, exited, killed
from tests.support.masters import (
    IS_ROOT,
    is_alive,
    needs_root,
    overwrite_file,
    replace_file,
    shown,
    wait_gone,
)


def show(masters, text, **keywords):
    """Start a master with the daemon `show.py` in place of SHOW; return both."""
    master = masters.start(text.replace("SHOW", "{D}/show.py {T}/shown"), **keywords)
    return master, shown(masters.directory / "shown")


# Termination.


@pytest.mark.slow_matrix
@pytest.mark.parametrize(("word", "code"), [("0", 0), ("7", 7), ("-s KILL", 137), ("-s INT", 130)])
@pytest.mark.parametrize("domain_type", ["cgroup", "shim"])
def test_control_daemon_stops_the_master_with_its_status(masters, word, code, domain_type):
    """uWSGI exits with 0 regardless of the daemon's status."""
    if domain_type == "cgroup" and not IS_ROOT:
        pytest.skip("needs: root")
    master = masters.begin(
        f"kill-domain = {domain_type}\nattach-daemon2 = cmd=sleep 1000,name=other\n"
        f"attach-control-daemon = {{D}}/exits.sh {word}"
    )
    assert master.wait() == code
    assert master.has_event("DaemonDied", control=True)
    assert master.has_event("ShutdownCompleted", code=code)
    assert not master.family()


def test_control_key_is_equivalent_to_attach_control_daemon(masters):
    master = masters.begin("attach-daemon2 = cmd={D}/exits.sh 5,control")
    assert master.wait() == 5


def test_control_0_is_off(masters):
    """In uWSGI, the presence of a flag enables it regardless of its value."""
    master = masters.begin("attach-daemon2 = cmd={D}/exits.sh 5,control=0,name=one")
    master.wait_event("DaemonDied", name="one", status=exited(5), retry_delay=NONZERO)
    assert master.stop() == 0


def test_master_exits_after_the_leftovers_of_a_control_daemon(masters):
    master = masters.begin("attach-daemon2 = cmd={D}/leaves_children.sh,control,name=one")
    assert master.wait() == 3
    assert not master.family()


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    "keys",
    [
        "cmd=/nonexistent/program",
        "cmd=/nonexistent/program,post_stop=true",
        "cmd=/nonexistent/program,backoff=10ms,max_restarts=2",
        "cmd=true,pre_start=false,restart=never",
        "cmd=sleep 1000,ready=file:never,start_timeout=50ms,restart=never",
    ],
)
def test_failed_control_daemon_stops_the_master(masters, keys):
    master = masters.begin(f"attach-daemon = sleep 1000\nattach-daemon2 = control,{keys}")
    assert master.wait() > 0
    assert master.has_event("DaemonFailed")
    assert not master.family()


def test_failed_pre_start_of_a_control_daemon_is_retried(masters):
    master = masters.begin("attach-daemon2 = control,cmd=true,pre_start=false")
    master.wait_event("StartFailed", step="pre_start", retry_delay=NONZERO)
    assert master.stop() == 0


def test_control_daemon_with_a_restart_policy_is_retried(masters):
    master = masters.begin("attach-daemon2 = control,cmd=/nonexistent/program,restart=always")
    master.wait_event(
        "StartFailed",
        step="execve",
        subject="/nonexistent/program",
        retry_delay=SECOND,
        errno=errno.ENOENT,
    )
    assert master.stop() == 0


def test_stopped_control_daemon_leaves_the_status_0(masters):
    master = masters.start("attach-control-daemon = sleep 1000")
    assert master.stop() == 0


# Signals.


@pytest.mark.slow_matrix
@pytest.mark.parametrize("signal_name", ["QUIT", "SIGUSR1", "2", "sigint"])
def test_stopsignal_by_name_and_number(masters, signal_name):
    """uWSGI parses a signal name as 0 and sends no signal."""
    wanted = {"QUIT": "QUIT", "SIGUSR1": "USR1", "2": "INT", "sigint": "INT"}[signal_name]
    master = masters.start(
        f"attach-daemon2 = cmd={{D}}/say_signals.py {wanted},name=one,stopsignal={signal_name}"
    )
    master.wait_output("settled")
    assert master.stop() == 0
    assert master.has_event(
        "DaemonStopping", name="one", reason="stop", signal=signal.Signals[f"SIG{wanted}"]
    )
    assert master.has_line(rf"got SIG{wanted}")


def test_realtime_stopsignal(masters):
    master = masters.start("attach-daemon2 = cmd=sleep 1000,name=one,stopsignal=RTMIN+3")
    assert master.stop() == 0
    assert master.has_event("DaemonStopping", name="one", reason="stop", signal=signal.SIGRTMIN + 3)
    assert master.has_event("DaemonStopped", status=killed(signal.SIGRTMIN + 3))


def test_stop_timeout_is_set_per_daemon(masters):
    master = masters.start(
        "reload-mercy = 600\nattach-daemon2 = cmd={D}/ignore_term.sh,name=one,stop_timeout=200ms"
    )
    master.wait_output("settled")
    assert master.stop() == 0
    assert master.has_event(
        "DaemonStopping", name="one", reason="stop", timeout=200 * SECOND // 1000
    )


def test_reload_mercy_is_the_default_of_stop_timeout(masters):
    master = masters.start("reload-mercy = 1\nattach-daemon2 = cmd={D}/ignore_term.sh,name=one")
    master.wait_output("settled")
    assert master.stop() == 0
    assert master.has_event("DaemonStopping", name="one", reason="stop", timeout=SECOND)


# Touch.


def test_touch_restarts_the_daemon_for_every_kind_of_change(masters):
    directory = masters.directory / "touch"
    directory.mkdir()
    one, two = directory / "one", directory / "two"
    two.write_text("old")
    master = masters.start(
        "touch-settle = 200ms\n"
        f"attach-daemon2 = cmd=sleep 1000,name=web,touch={one};{two};{directory}/link\n"
        "attach-daemon2 = cmd=sleep 1000,name=other"
    )
    other = master.pid_of("other")
    (directory / "v1").write_text("1")
    (directory / "v2").write_text("2")
    link = directory / "link"

    def switch_link():
        (directory / "link.new").symlink_to("v2")
        (directory / "link.new").rename(link)

    changes = [
        (lambda: replace_file(one, "made"), one),
        (lambda: overwrite_file(one, "written again"), one),
        (lambda: os.utime(one, (1, 1)), one),  # backwards: uWSGI would not see it
        (one.unlink, one),
        (lambda: replace_file(two, "new"), two),
        (lambda: link.symlink_to("v1"), link),
        (switch_link, link),
        (lambda: overwrite_file(directory / "v2", "longer"), link),
        (lambda: two.rename(directory / "away"), two),
    ]
    for number, (change, path) in enumerate(changes):
        old = master.pid_of("web")
        change()
        master.wait_event(
            "DaemonStopping", name="web", reason=f"touch {path}", signal=signal.SIGTERM, pid=old
        )
        assert master.wait_started("web") != old, number
    assert master.pid_of("other") == other
    assert master.stop() == 0


def test_touch_of_a_file_whose_directory_is_created_later(masters):
    directory = masters.directory / "later" / "deep"
    master = masters.start(f"attach-daemon2 = cmd=sleep 1000,name=web,touch={directory}/file")
    directory.mkdir(parents=True)
    (directory / "file").write_text("made")
    master.wait_event(
        "DaemonStopping",
        name="web",
        reason=re.compile("touch .*/later/deep/file"),
        signal=signal.SIGTERM,
    )
    master.wait_started("web")
    assert master.stop() == 0


def test_touch_sends_the_stop_signal_and_kills_at_the_deadline(masters):
    """uWSGI sends no SIGKILL: a daemon that ignores the signal is never restarted."""
    file = masters.directory / "file"
    master = masters.start(
        f"attach-daemon2 = cmd={{D}}/ignore_term.sh,name=web,touch={file},stop_timeout=200ms"
    )
    master.wait_output("settled")
    replace_file(file, "made")
    master.wait_event("DaemonKilled", name="web", waited=NONZERO)
    master.wait_started("web")
    assert master.stop() == 0


def test_touch_of_other_files_in_the_directory_does_nothing(masters):
    master = masters.start("attach-daemon2 = cmd=sleep 1000,name=web,touch={T}/file")
    for number in range(200):
        (masters.directory / f"other{number}").write_text("x")
    replace_file(masters.directory / "file", "x")
    master.wait_event(
        "DaemonStopping", name="web", reason=re.compile("touch .*/file"), signal=signal.SIGTERM
    )
    master.wait_started("web")
    assert master.stop() == 0
    assert sum("web: touch" in line for line in master.lines) == 1


# Descriptors and the like.


def test_daemon_has_exactly_0_1_2(masters):
    read_fd, write_fd = os.pipe()
    try:
        os.set_inheritable(write_fd, True)
        master, found = show(
            masters,
            "master-fifo = {T}/fifo\nattach-daemon2 = cmd=SHOW,touch={T}/x",
            pass_fds=(write_fd,),
        )
    finally:
        os.close(read_fd)
        os.close(write_fd)
    assert sorted(found["fds"]) == ["0", "1", "2"]
    assert found["fds"]["0"] == "/dev/null"
    assert found["fds"]["1"] == found["fds"]["2"]
    assert master.stop() == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize("domain_type", ["pidns", "cgroup", "shim"])
def test_daemon_starts_with_clean_signals(masters, domain_type):
    if not IS_ROOT:
        pytest.skip("needs: root")
    keys = ",ns_pid" if domain_type == "pidns" else f"\nkill-domain = {domain_type}"
    master, found = show(masters, f"attach-daemon2 = cmd=SHOW{keys}")
    status = found["status"]
    for field in ("SigBlk", "SigPnd", "ShdPnd"):
        assert int(status[field], 16) == 0, field
    # Python itself ignores SIGPIPE and SIGXFSZ, and handles SIGINT.
    assert int(status["SigIgn"], 16) == 1 << (signal.SIGPIPE - 1) | 1 << (signal.SIGXFSZ - 1)
    assert int(status["SigCgt"], 16) & ~(1 << (signal.SIGINT - 1)) in (0, 1 << 31, 3 << 31)
    assert found["sid"] == found["pgid"] == found["pid"]
    assert master.stop() == 0


def test_shell_daemon_has_no_ignored_signal(masters):
    """A program that does not change its signal dispositions shows the inherited ones."""
    master = masters.start("attach-daemon2 = cmd=sleep 1000,name=one")
    with open(f"/proc/{master.pid_of('one')}/status") as file:
        status = dict(line.split(":", 1) for line in file)
    for field in ("SigBlk", "SigIgn", "SigCgt", "SigPnd"):
        assert int(status[field], 16) == 0, field
    assert master.stop() == 0


@pytest.mark.slow
def test_daemon_keeps_the_limit_of_open_files(masters):
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (300, before[1]))
    try:
        master, found = show(masters, "attach-daemon2 = cmd=SHOW")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
    assert found["nofile"] == [300, before[1]]
    assert master.stop() == 0


@pytest.mark.parametrize(
    "text",
    [
        "honour-stdin = true\nattach-daemon2 = cmd=SHOW,stdin",
        "honour-stdin = true\ndaemons-honour-stdin = true\nattach-daemon2 = cmd=SHOW",
    ],
)
def test_stdin_is_inherited_on_request(masters, text):
    read_fd, write_fd = os.pipe()
    try:
        inode = os.fstat(read_fd).st_ino
        master, found = show(masters, text, stdin=read_fd)
    finally:
        os.close(read_fd)
        os.close(write_fd)
    assert found["fds"]["0"] == f"pipe:[{inode}]"
    assert master.stop() == 0


def test_daemon_inherits_the_masters_output(masters):
    master = masters.start("attach-daemon2 = cmd=sh -c 'echo to out; echo to err >&2; sleep 1000'")
    master.wait_output("to out")
    master.wait_output("to err")
    assert master.stop() == 0


# Working directory and environment.


def test_chdir_of_the_instance_and_of_the_daemon(masters):
    inner = masters.directory / "inner"
    inner.mkdir()
    master = masters.start(
        "chdir = {T}\n"
        "attach-daemon2 = cmd={D}/show.py {T}/one\n"
        "attach-daemon2 = cmd={D}/show.py {T}/two,chdir=inner\n"
    )
    assert shown(masters.directory / "one")["cwd"] == str(masters.directory)
    assert shown(masters.directory / "two")["cwd"] == str(inner)
    assert master.stop() == 0


def test_environment_is_inherited_except_for_master_variables(masters):
    mine = {
        "NOTIFY_SOCKET": "/run/x", "LISTEN_FDS": "3", "LISTEN_PID": "1", "LISTEN_FDNAMES": "x",
        "WATCHDOG_USEC": "1", "WATCHDOG_PID": "1", "LOWSUPER_SET_PH": "x=y", "MINE": "kept",
        "GONE": "taken away",
    }  # fmt: skip
    directory = masters.directory / "envdir"
    directory.mkdir()
    (directory / "FROM_DIR").write_text("of the directory\n")
    (directory / "EMPTY").write_text("")
    master, found = show(
        masters,
        "env = COLOUR=red\nenv = COLOUR=blue\nunenv = GONE\nenvdir = {T}/envdir\n"
        "attach-daemon2 = cmd=SHOW\nenv = LATER=too",
        env=mine | {"EMPTY": "x"},
    )
    env = found["env"]
    assert not [name for name in env if name.startswith(("NOTIFY", "LISTEN", "WATCHDOG", "LOWS"))]
    assert env["MINE"] == "kept"
    assert env["COLOUR"] == "blue"
    assert env["LATER"] == "too"
    assert env["FROM_DIR"] == "of the directory"
    assert "GONE" not in env
    assert env.get("EMPTY", "") == ""
    assert master.stop() == 0


def test_daemon_inherits_the_umask_of_the_instance(masters):
    master, found = show(masters, "umask = 027\nattach-daemon2 = cmd=SHOW")
    assert found["umask"] == 0o027
    assert stat.S_IMODE((masters.directory / "shown").stat().st_mode) == 0o640
    assert master.stop() == 0


@pytest.mark.slow
def test_daemon_section_has_the_same_keys(masters):
    inner = masters.directory / "inner"
    inner.mkdir()
    master = masters.start(
        "[uwsgi]\nmaster = true\n"
        "[daemon:web]\ncommand = {D}/show.py {T}/shown --flag 'a b'\n"
        "chdir = {T}/inner\nstop-signal = INT\nstop_timeout = 5s\n"
        "[daemon:db]\ncommand = sleep 1000\n"
    )
    found = shown(masters.directory / "shown")
    assert found["pid"] == master.pid_of("web")
    assert found["argv"][1:] == ["--flag", "a b"]
    assert found["cwd"] == str(inner)
    assert master.stop() == 0
    assert master.has_event(
        "DaemonStopping", name="web", reason="stop", signal=signal.SIGINT, timeout=5 * SECOND
    )
    assert master.has_event("DaemonStopping", name="db", reason="stop", signal=signal.SIGTERM)


def test_lowsuper_section_is_read_like_uwsgis(masters):
    master = masters.start("[lowsuper]\nattach-daemon2 = cmd=sleep 1000,name=one\n")
    assert is_alive(master.pid_of("one"))
    assert master.stop() == 0


def test_shell_syntax_keeps_the_pid_of_the_daemon(masters):
    """In uWSGI, dash remains as an intermediate process and the daemon is a grandchild."""
    master, found = show(masters, "attach-daemon2 = cmd=FOO=1 SHOW 2>&1 </dev/zero,name=web")
    assert found["pid"] == master.pid_of("web")
    assert found["env"]["FOO"] == "1"
    assert found["fds"]["0"] == "/dev/zero"
    assert master.stop() == 0


def test_compound_command_is_a_tree_under_its_shell(masters):
    master = masters.start("attach-daemon2 = cmd=sleep 999 & sleep 1000,name=web")
    assert is_alive(master.pid_of("web"))
    assert master.stop() == 0
    assert not master.family()


def test_command_line_options_need_no_file(masters):
    master = masters.launch("--attach-daemon", "sleep 1000", "--die-on-term").wait_ready()
    assert is_alive(master.pid_of("sleep"))
    assert master.stop() == 0


@pytest.mark.parametrize("words", [("test.ini",), ("run", "test.ini"), ("--ini", "test.ini")])
def test_ways_to_name_the_file(masters, words):
    masters.write("attach-daemon2 = cmd=sleep 1000,name=one")
    master = masters.launch(*words).wait_ready()
    assert master.stop() == 0


def test_max_throttle_bounds_the_restart_delay(masters):
    master = masters.begin("attach-daemon2 = cmd={D}/exits.sh 1,name=one,max_throttle=50ms")
    for _ in range(4):
        master.wait_event("DaemonDied", name="one", retry_delay=50 * SECOND // 1000)
    assert master.stop() == 0


def test_restart_delay_grows_as_in_uwsgi(masters):
    began = time.monotonic()
    master = masters.begin("attach-daemon2 = cmd={D}/exits.sh 1,name=one")
    starts = []
    for pause in (1, 2, 3):
        master.wait_started("one")
        starts.append(time.monotonic() - began)
        master.wait_event("DaemonDied", name="one", status=exited(1), retry_delay=pause * SECOND)
    assert starts[1] > 1
    assert starts[2] > 1 + 2
    assert master.stop() == 0


# Identity.

GROUPS = ("Uid", "Gid", "Groups")


def identity(found):
    status = found["status"]
    assert len(set(status["Uid"].split())) == 1, "real, effective, saved and fs are the same"
    assert len(set(status["Gid"].split())) == 1
    return (
        int(status["Uid"].split()[0]),
        int(status["Gid"].split()[0]),
        {int(group) for group in status["Groups"].split()},
    )


@needs_root
@pytest.mark.parametrize(
    ("keys", "wanted"),
    [
        ("uid=www-data", (33, 33, {33})),
        ("uid=33,gid=1", (33, 1, set())),
        ("uid=33", (33, 33, set())),
        ("uid=4242,gid=4343", (4242, 4343, set())),
        ("uid=www-data,gid=daemon", (33, 1, {1})),
        ("gid=daemon", (0, 1, set())),
        ("uid=www-data,ns_pid", (33, 33, {33})),
    ],
)
def test_daemon_runs_as_its_user(open_masters, keys, wanted):
    """uWSGI keeps root's supplementary groups and parses a user name as uid 0."""
    master, found = show(open_masters, f"attach-daemon2 = cmd=SHOW,name=one,{keys}")
    uid, gid, groups = identity(found)
    assert (uid, gid) == wanted[:2]
    assert groups == wanted[2], "supplementary groups"
    assert master.has_event("DaemonStarted", name="one", uid=uid, gid=gid)
    env = found["env"]
    if uid == 33:
        assert (env["USER"], env["LOGNAME"], env["HOME"]) == ("www-data", "www-data", "/var/www")
    elif uid:  # no user has this uid
        assert env.get("USER") == os.environ.get("USER")
        assert env.get("HOME") == os.environ.get("HOME")
    assert int(found["status"]["CapEff"], 16) == 0 or uid == 0
    assert master.stop() == 0


@needs_root
def test_daemon_of_a_user_gets_the_users_groups(open_masters):
    """The first user of the machine that is in another group than its own, as initgroups does."""
    for group in grp.getgrall():
        members = [name for name in group.gr_mem if name in {e.pw_name for e in pwd.getpwall()}]
        if members and pwd.getpwnam(members[0]).pw_gid != group.gr_gid:
            user = members[0]
            break
    else:
        pytest.skip("needs: a user in a second group")
    master, found = show(open_masters, f"attach-daemon2 = cmd=SHOW,uid={user}")
    assert identity(found)[2] == set(os.getgrouplist(user, pwd.getpwnam(user).pw_gid))
    assert master.stop() == 0


@needs_root
def test_daemon_that_changed_its_user_still_dies_with_a_killed_master(open_masters):
    """The parent-death signal is lost when the uid changes after it."""
    for domain_type in ("cgroup", "shim"):
        master = open_masters.start(
            f"kill-domain = {domain_type}\nattach-daemon2 = cmd=sleep 1000,name=one,uid=www-data",
            name=f"{domain_type}.ini",
        )
        pid = master.pid_of("one")
        master.kill()
        wait_gone(pid)
