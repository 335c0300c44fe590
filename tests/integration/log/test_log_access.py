"""The owner and mode of a log across rotations and reloads, and logs in place of trusted files."""

from __future__ import annotations

import os
import re
import struct
from contextlib import suppress

import pytest

from lowsuper.check.command import read_and_check
from lowsuper.core.base.errors import KernelError
from lowsuper.linux.native import lib
from lowsuper.linux.paths import pathpolicy, safepath
from lowsuper.pidfile.file import read_pidfile
from lowsuper.process.env import envfile
from tests.support.control import Client, socket_of, wait_listening
from tests.support.masters import needs_root, wait_text
from tests.support.polling import attempts

pytestmark = needs_root

USER, GROUP = 4321, 4400
ACL = "system.posix_acl_access"
TALKER = "[daemon:d]\ncommand = sh -c 'while echo line; do sleep 0.05; done'\n"


def access_of(path) -> tuple[int, int, int]:
    status = path.stat()
    return status.st_uid, status.st_gid, status.st_mode & 0o777


def begin(masters, options: str, log, keys: str = ""):
    """Start a master, and wait until its daemon's output has reached the log."""
    master = masters.begin(f"master-fifo = {{T}}/fifo\n{options}\n{TALKER}{keys}")
    wait_text(log, "line")
    wait_listening(socket_of(masters))
    return master


def wait_replaced(log, inode: int) -> None:
    for _ in attempts("the log was not replaced"):
        with suppress(FileNotFoundError):  # in the middle of the rotation
            if log.stat().st_ino != inode and "line" in log.read_text():
                return


@pytest.fixture
def home(open_masters):
    path = open_masters.directory / "home"
    path.mkdir()
    os.chown(path, USER, GROUP)
    return path


def write_log(path, uid: int, text: str) -> None:
    with open(pathpolicy.open_log(str(path), "log", uid), "w") as file:
        file.write(text)


@pytest.mark.parametrize("place", [os.rename, os.symlink])
def test_log_of_another_user_is_not_an_envfile(home, place):
    write_log(home / "log", USER, "LD_PRELOAD=evil\n")
    place(home / "log", home / "env")
    for uid in (0, USER + 1):
        with pytest.raises(KernelError):
            envfile.read_envfile(str(home / "env"), uid)
    assert envfile.read_envfile(str(home / "env"), USER)


def test_file_of_root_in_a_users_directory_is_still_an_envfile(home):
    write_log(home / "env", 0, "A=1\n")
    assert envfile.read_envfile(str(home / "env"), 0)


def test_log_that_no_user_can_move_may_be_an_envfile(tmp_path):
    write_log(tmp_path / "env", USER, "A=1\n")
    assert envfile.read_envfile(str(tmp_path / "env"), 0)


def test_log_as_a_pidfile_belongs_to_its_writer(home):
    write_log(home / "pid", USER, "1234\n")
    assert read_pidfile(str(home / "pid")).owner == USER
    write_log(home / "pid", USER + 1, "")
    assert not read_pidfile(str(home / "pid")).pid


@pytest.mark.parametrize(("owner", "mode"), [(USER, 0o644), (0, 0o664)])
def test_writer_of_a_pidfile_cannot_pose_as_another_user(home, owner, mode):
    path = home / "pid"
    path.write_text("1234\n")
    os.chown(path, owner, GROUP)
    path.chmod(mode)
    assert read_pidfile(str(path)).pid
    os.setxattr(path, f"user.lowsuper.writer.{USER + 1}", b"")
    assert not read_pidfile(str(path)).pid


@pytest.mark.parametrize("place", ["logto", "rotated logto", "log"])
def test_rotation_keeps_the_owner_mode_and_acl(masters, place):
    log = masters.directory / "log"
    log.touch()
    os.chown(log, USER, GROUP)
    entries = [(1, 6, 0), (2, 6, USER + 1), (4, 0, 0), (16, 6, 0), (32, 0, 0)]
    os.setxattr(log, ACL, b"\2\0\0\0" + b"".join(struct.pack("<HHI", *each) for each in entries))
    acl, inode = os.getxattr(log, ACL), log.stat().st_ino
    if place == "log":
        begin(masters, "", log, f"log = {log}\nlog_maxsize = 1M")
    else:
        begin(masters, f"logto = {log}\n" + "log-maxsize = 1M" * (place != "logto"), log)
    (masters.directory / "fifo").write_text("L")
    wait_replaced(log, inode)
    assert (access_of(log), os.getxattr(log, ACL)) == ((USER, GROUP, 0o660), acl)
    with log.open() as file:
        assert (safepath.ANY_USER in safepath.list_log_writers(file.fileno())) == (place != "log")


def test_master_log_that_the_logger_creates_counts_as_every_users(masters):
    log = masters.directory / "log"
    begin(masters, f"logto = {log}\nlog-maxsize = 1M", log)
    log.rename(masters.directory / "moved")
    (masters.directory / "fifo").write_text("l")
    wait_text(log, "line")
    with log.open() as file:
        assert safepath.list_log_writers(file.fileno()) == {safepath.ANY_USER}


def test_rotation_leaves_a_file_alone_that_was_moved_into_place(tmp_path):
    (tmp_path / "secret").touch(0o600)
    with (tmp_path / "old").open("w") as old, pathpolicy.pin("", f"{tmp_path}/old", "stat") as file:
        os.fchmod(old.fileno(), 0o666)
        lib.lowsuper_log_create_like(file.dir_fd, b"secret", old.fileno())
    assert access_of(tmp_path / "secret") == (0, 0, 0o600)


def test_user_can_open_the_successor_of_another_users_log(home):
    with (home / "old").open("w") as old, pathpolicy.pin("", f"{home}/old", "stat") as file:
        os.fchmod(old.fileno(), 0o066)
        os.seteuid(USER)
        try:
            lib.lowsuper_log_create_like(file.dir_fd, b"new", old.fileno())
        finally:
            os.seteuid(0)
    assert access_of(home / "new") == (USER, 0, 0o666)


def test_rotations_within_a_second_lose_nothing(masters):
    log = masters.directory / "log"
    count = "for n in `seq 99999`; do echo number $n; sleep 0.01; done"
    begin(masters, f"logto = {log}", log, f"[daemon:counter]\ncommand = sh -c '{count}'\n")
    wait_text(log, "number 2\n")
    (masters.directory / "fifo").write_text("LLL")
    for _ in attempts("a rotated file was overwritten"):
        if len(rotated := list(masters.directory.glob("log.*"))) == 3:
            break
    # Once the output has reached the new log, the rotated files are complete.
    text = wait_text(log, r"number \d+\n").string + "".join(each.read_text() for each in rotated)
    numbers = sorted(map(int, re.findall(r"number (\d+)\n", text)))
    assert numbers == list(range(1, numbers[-1] + 1))


@pytest.mark.parametrize("name", ["log", "other"])
def test_logfile_options_apply_to_the_file_that_a_reload_opens(masters, name):
    log, new = masters.directory / "log", masters.directory / name
    options = (
        f"logfile-chmod = 604\nlogfile-chown\nuid = {USER}\ngid = {GROUP}\nmaster-as-root = true\n"
    )
    begin(masters, f"{options}logto = {log}", log)
    log.rename(masters.directory / "moved")
    masters.write(f"{options}logto = {new}\n{TALKER}")
    with Client(socket_of(masters)) as client:
        client.done("reload")
    assert access_of(new) == (USER, GROUP, 0o604)


def test_master_rotates_its_log_after_switching_user(open_masters, home):
    log, options = home / "log", f"uid = {USER}\ngid = {GROUP}\nstate-dir = {{T}}/state\n"
    begin(open_masters, f"{options}logto = {log}\nlog-maxsize = 1M", log)
    inode = log.stat().st_ino
    (open_masters.directory / "fifo").write_text("L")
    wait_replaced(log, inode)


def test_directory_of_logto_is_created_as_the_configured_user(open_masters, home):
    logs = home / "new" / "logs"
    options = f"uid = {USER}\ngid = {GROUP}\nlog-mkdir = true\nlogto = {logs}/master"
    open_masters.begin(f"{options}\n{TALKER}log = {logs}/daemon")
    wait_listening(socket_of(open_masters))
    wait_text(logs / "daemon", "line")
    assert access_of(logs) == access_of(logs.parent) == (USER, GROUP, 0o755)


def test_directory_of_logto_is_created_inside_a_missing_chdir(masters):
    app = masters.directory / "app"
    masters.begin(f"log-mkdir = true\nlogto = {app}/log/master\n{TALKER}chdir = {app}")
    wait_listening(socket_of(masters))
    wait_text(app / "log/master", "line")


def test_root_creates_the_directory_of_logto_if_the_user_cannot(open_masters):
    log = open_masters.directory / "closed" / "logs" / "log"
    log.parent.parent.mkdir(0o755)
    open_masters.begin(f"uid = {USER}\ngid = {GROUP}\nlog-mkdir = true\nlogto = {log}\n{TALKER}")
    wait_listening(socket_of(open_masters))
    wait_text(log, "line")
    assert access_of(log.parent) == (0, 0, 0o755)


@pytest.mark.parametrize(
    ("owner", "neighbor", "expected"),
    [(USER, USER, USER), (USER, USER + 1, 0), (USER, 0, 0), (0, USER, 0)],
)
def test_log_directory_belongs_to_the_only_user_of_a_tree(
    open_masters, home, owner, neighbor, expected
):
    os.chown(home, owner, GROUP)
    logs = home / "var" / "log"
    other = f"[daemon:e]\ncommand = true\nstart = manual\nuid = {neighbor}\ngid = {GROUP}\n"
    keys = f"uid = {USER}\ngid = {GROUP}\nlog = {logs}/d\n{other}log = {logs}/e\n"
    open_masters.start(f"log-mkdir = true\numask = 077\n{TALKER}{keys}")
    wait_text(logs / "d", "line")
    assert access_of(logs) == access_of(logs.parent) == (expected, expected and GROUP, 0o755)


@pytest.mark.parametrize("chdir", ["current", "current/server"])
def test_log_does_not_take_the_place_of_a_release_link(open_masters, home, chdir):
    text = f"log-mkdir = true\n{TALKER}chdir = {home}/{chdir}\nlog = {home}/current/log/d\n"
    master = open_masters.begin(text)
    master.wait_line("chdir")
    (home / "1" / "server").mkdir(parents=True)
    (home / "current").symlink_to("1")
    master.wait_started("d")
    wait_text(home / "1" / "log" / "d", "line")


def test_log_creates_a_chdir_below_the_run_directory(masters):
    keys = "chdir = %(run-dir)/new\nlog = %(run-dir)/new/d\n"
    path = str(masters.write(f"log-mkdir = true\n{TALKER}{keys}"))
    assert masters.launch("run", path, "--", "true").wait() == 0
    assert masters.launch("check", path, f"--set-ph=run-dir={masters.directory}").wait() == 0


@pytest.mark.parametrize(
    "keys",
    [
        "log = {T}/dangling/d",
        "log = {T}/dangling",
        "log = {T}/new/d\n[daemon:e]\ncommand = true\nchdir = {T}/new",
    ],
)
def test_check_and_start_agree_on_a_directory_that_is_not_created(masters, keys):
    (masters.directory / "dangling").symlink_to("new/log")
    path = masters.write(f"log-mkdir = true\n{TALKER}{keys}\n")
    check = masters.launch("check", str(path))
    assert check.wait() != 0
    assert check.has_line("error: d: log")
    master = masters.launch(str(path))
    master.wait_line("d: .*No such file")
    assert master.stop() == 0
    assert not (masters.directory / "new").exists()


def test_reopen_follows_the_replaced_directory_of_a_rotated_log(masters):
    log = masters.directory / "logs" / "log"
    log.parent.mkdir()
    begin(masters, "", log, f"log = {log}\nlog_maxsize = 1M")
    log.parent.rename(masters.directory / "old")
    log.parent.mkdir()
    (masters.directory / "fifo").write_text("l")
    wait_text(log, "line")


@pytest.mark.parametrize(("name", "is_valid"), [("log", False), ("../old", False), ("old", True)])
def test_check_rejects_an_unusable_backup_name(masters, name, is_valid):
    path = masters.write(f"logto = {{T}}/log\nlog-backupname = {{T}}/{name}\n{TALKER}")
    _, problems = read_and_check([str(path)], runs_commands=False)
    assert is_valid == all(each.origin.key != "log-backupname" for each in problems)


@pytest.mark.parametrize(("target", "count"), [("/dev/stdout", 1), ("other.log", 0)])
def test_check_names_a_log_that_is_linked_to_a_stream(tmp_path, target, count):
    (tmp_path / "a.log").symlink_to(target)
    path = tmp_path / "a.ini"
    path.write_text("[lowsuper]\nedition = 2\n[daemon:a]\ncommand = true\nlog = a.log\n")
    _, problems = read_and_check([str(path)], runs_commands=False, is_check=True)
    assert len([each for each in problems if "log = stdout" in each.reason]) == count
