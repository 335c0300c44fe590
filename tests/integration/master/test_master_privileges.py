"""The master drops privileges permanently and still supervises its daemons."""

import os
import signal

import pytest

from tests.support.events import GUARD_REPLACED, Event, killed
from tests.support.masters import (
    has_cgroups,
    is_alive,
    need,
    needs_root,
    own_cgroup,
    send,
    shown,
    status_of,
    wait_text,
)

pytestmark = needs_root


@pytest.fixture
def dropped(open_masters):
    """Return a function that starts a master which becomes www-data."""

    def start(text, **keywords):
        return open_masters.start("uid = www-data\ngid = www-data\n" + text, **keywords)

    return start


def test_master_switches_all_ids_to_the_user(dropped):
    master = dropped("attach-daemon2 = cmd=sleep 1000,name=one")
    for pid in (master.pid, master.pid_of("one")):
        status = status_of(pid)
        assert status["Uid"].split() == ["33"] * 4
        assert status["Gid"].split() == ["33"] * 4
        assert set(status["Groups"].split()) <= {"33"}
        for field in ("CapEff", "CapPrm", "CapInh", "CapAmb"):
            assert int(status[field], 16) == 0, field
    assert master.has_event("DaemonStarted", name="one", uid=33, gid=33)
    assert master.stop() == 0


def test_add_gid_adds_a_group(dropped):
    master = dropped("add-gid = daemon\nattach-daemon2 = cmd=sleep 1000,name=one")
    assert "1" in status_of(master.pid)["Groups"].split()
    assert "1" in status_of(master.pid_of("one"))["Groups"].split()
    assert master.stop() == 0


def test_add_gid_alone_does_not_hold_back_a_smart_daemon(masters):
    daemon = "attach-daemon2 = cmd=sleep 1000,name=one,pidfile={T}/pid,daemonize=1"
    master = masters.start(f"add-gid = daemon\n{daemon}")
    master.pid_of("one")
    assert masters.run("stop", "one").returncode == 0
    assert master.stop() == 0


def test_environment_of_the_daemons_follows_the_user(dropped, open_masters):
    master = dropped("attach-daemon2 = cmd={D}/show.py {T}/shown")
    env = shown(open_masters.directory / "shown")["env"]
    assert (env["USER"], env["LOGNAME"], env["HOME"]) == ("www-data", "www-data", "/var/www")
    assert master.stop() == 0


def test_alert_of_root_ignores_a_home_that_is_meant_for_daemons(masters):
    masters.begin(
        "env = HOME=/var/www\non-failure = echo home=$HOME. >{T}/alert\n"
        "[daemon:one]\ncommand = false\nuid = www-data\nrestart = never\n",
        env={"HOME": "/root"},
    )
    assert wait_text(masters.directory / "alert", r"home=(.*)\.")[1] == "/root"


def test_commands_of_the_master_follow_its_user(dropped, open_masters):
    master = dropped(
        "on-failure = echo $HOME >{T}/alert\n"
        "[daemon:one]\ncommand = false\nrestart = never\npre_start = +echo $HOME >{T}/plus\n"
    )
    for name in ("plus", "alert"):
        wait_text(open_masters.directory / name, "/var/www")
    master.stop()


@pytest.mark.parametrize("domain_type", ["cgroup", "shim"])
@pytest.mark.parametrize("program", ["setsid_children.sh", "double_fork.sh"])
def test_unprivileged_master_kills_process_trees(dropped, open_masters, domain_type, program):
    if domain_type == "cgroup":
        need(has_cgroups(), "cgroup v2 that can be written")
    open_masters.checks_leftovers = False  # see the test of the directories below
    master = dropped(
        f"kill-domain = {domain_type}\n"
        f"attach-daemon2 = cmd={{D}}/{program},name=one,stop_timeout=300ms"
    )
    for _ in range(3 if program == "setsid_children.sh" else 1):
        master.wait_output("settled")
    first = master.family()
    master.signal(signal.SIGHUP)
    master.wait_started("one")
    assert not [pid for pid in first if is_alive(pid)]
    assert master.stop() == 0
    assert not master.family()


@pytest.mark.parametrize("domain_type", ["cgroup", "shim"])
def test_killed_unprivileged_master_leaves_no_processes(dropped, domain_type):
    if domain_type == "cgroup":
        need(has_cgroups(), "cgroup v2 that can be written")
    master = dropped(
        f"kill-domain = {domain_type}\nattach-daemon2 = cmd={{D}}/setsid_children.sh,name=one"
    )
    for _ in range(3):
        master.wait_output("settled")
    master.kill()
    master.wait_family_gone()


def test_unprivileged_master_uses_and_removes_its_cgroup(dropped, open_masters):
    need(has_cgroups(), "cgroup v2 that can be written")
    master = dropped("kill-domain = cgroup\nattach-daemon2 = cmd=sleep 1000,name=one")
    (base,) = open_masters.cgroups()
    assert str(master.pid) in (base / "master" / "cgroup.procs").read_text().split()
    assert (base / "dumb").stat().st_uid == 33
    assert own_cgroup() == base.parent
    assert master.stop() == 0
    # Teardown waits for the guard, which is still root and removes the directories.


def test_guard_of_an_unprivileged_master_is_replaced(dropped, open_masters):
    need(has_cgroups(), "cgroup v2 that can be written")
    master = dropped("kill-domain = cgroup\nattach-daemon2 = cmd={D}/setsid_children.sh,name=one")
    for _ in range(3):
        master.wait_output("settled")
    first = master.guard()
    assert status_of(first)["Uid"].split()[0] == "0"
    send(first, signal.SIGKILL)
    master.wait_line(GUARD_REPLACED)
    assert is_alive(master.guard())
    master.kill()
    master.wait_family_gone()
    # The new guard is unprivileged and cannot remove root's directory; the next master does.
    open_masters.wait_orphans()
    again = open_masters.launch("test.ini").wait_ready()
    assert again.stop() == 0


def test_daemon_of_an_unprivileged_master_restarts_after_a_crash(dropped):
    master = dropped("attach-daemon2 = cmd=sleep 1000,name=one")
    send(master.pid_of("one"), signal.SIGKILL)
    master.wait_event("DaemonDied", name="one", status=killed(signal.SIGKILL))
    master.wait_started("one")
    assert master.stop() == 0


@pytest.mark.parametrize("keys", ["uid=33,gid=33", "uid=www-data", "gid=33"])
def test_daemon_keeps_identity_shared_with_master(dropped, keys):
    master = dropped(f"attach-daemon2 = cmd=sleep 1000,name=one,{keys}")
    assert status_of(master.pid_of("one"))["Uid"].split() == ["33"] * 4
    master.signal(signal.SIGHUP)
    master.wait_started("one")
    assert master.stop() == 0


def test_daemon_with_another_identity_is_a_configuration_error(open_masters):
    master = open_masters.begin(
        "uid = www-data\nattach-daemon2 = cmd=sleep 1000,name=one,uid=daemon"
    )
    assert master.wait() == 78
    assert master.has_line(
        r"test\.ini:3: error: one: uid=daemon: "
        "cannot switch user .*; "
        "set master-as-root = true"
    )


def test_root_master_with_another_gid_runs_daemons_as_any_user(open_masters):
    master = open_masters.start("gid = www-data\nattach-daemon2 = cmd=sleep 1000,name=one,gid=1")
    assert status_of(master.pid)["Gid"].split() == ["33"] * 4
    assert status_of(master.pid_of("one"))["Gid"].split() == ["1"] * 4
    assert master.stop() == 0


def test_master_as_root_drops_privileges_only_for_daemons(open_masters):
    master = open_masters.start(
        "uid = www-data\nmaster-as-root = true\n"
        "attach-daemon2 = cmd=sleep 1000,name=one\n"
        "attach-daemon2 = cmd=sleep 1000,name=two,uid=daemon\n"
    )
    assert status_of(master.pid)["Uid"].split() == ["0"] * 4
    assert status_of(master.pid_of("one"))["Uid"].split() == ["33"] * 4
    assert status_of(master.pid_of("two"))["Uid"].split() == ["1"] * 4
    assert master.stop() == 0


@pytest.mark.parametrize("verb", ["status", "reexec"])
def test_daemon_with_only_a_group_gets_the_user_of_the_option(open_masters, verb):
    master = open_masters.start(
        "uid = www-data\nadd-gid = 7\nmaster-as-root = true\n"
        "attach-daemon2 = cmd=sleep 1000,name=serial,gid=daemon\n"
        "attach-daemon2 = cmd=sleep 1000,name=plain\n"
    )
    assert open_masters.run(verb).returncode == 0
    assert open_masters.run("restart", "serial").returncode == 0
    serial = status_of(master.wait_started("serial"))
    assert serial["Uid"].split() == ["33"] * 4
    assert serial["Gid"].split() == ["1"] * 4
    assert "7" in serial["Groups"].split()
    assert status_of(master.pid_of("plain"))["Gid"].split() == ["33"] * 4
    assert master.stop() == 0


def test_master_uid_without_a_passwd_entry_needs_a_group(open_masters):
    master = open_masters.begin("uid = 4242\nattach-daemon2 = cmd=sleep 1000,name=one")
    assert master.wait() == 78
    assert master.has_line("uid=4242: .*no passwd entry.*set gid")
    master = open_masters.start("uid = 4242\ngid = 4343\nattach-daemon2 = cmd=sleep 9,name=one")
    assert status_of(master.pid)["Uid"].split() == ["4242"] * 4
    assert status_of(master.pid)["Gid"].split() == ["4343"] * 4
    assert status_of(master.pid)["Groups"] == ""
    assert master.stop() == 0


def test_files_of_root_and_of_the_user(open_masters):
    """pidfile and logto are created before the privilege drop, pidfile2 and logto2 after it."""
    master = open_masters.begin(
        "uid = www-data\npidfile = {T}/first\npidfile2 = {T}/second\nlogto2 = {T}/log\n"
        "attach-daemon2 = cmd=sleep 1000,name=one\nvacuum = true"
    )
    wait_text(open_masters.directory / "log", Event("StartupCompleted"))
    first, second = open_masters.directory / "first", open_masters.directory / "second"
    assert first.read_text() == second.read_text() == f"{master.pid}\n"
    assert first.stat().st_uid == 0
    assert second.stat().st_uid == 33
    assert (open_masters.directory / "log").stat().st_uid == 33
    assert master.stop() == 0


def test_unprivileged_master_needs_no_file_that_only_root_can_read(open_masters):
    """Lazy imports must stay available after the privilege drop, or the master would fail late."""
    master = open_masters.start(
        "uid = 4242\ngid = 4343\nattach-daemon2 = cmd={D}/exits.sh 1,name=one\n"
        "attach-daemon2 = cmd=sleep 1000,name=two,touch={T}/file\nmaster-fifo = {T}/fifo\n"
    )
    for number in (signal.SIGUSR1, signal.SIGHUP):
        master.signal(number)
    master.wait_event("ReloadCompleted")
    master.expect_silence("Traceback|ModuleNotFound|PermissionError")
    assert os.getuid() == 0
    assert master.stop() == 0
