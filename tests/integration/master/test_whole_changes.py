"""`apply` takes a change of the master's options whole, or leaves everything as it was."""

from __future__ import annotations

import os
import socket
import stat

import pytest

from tests.support.masters import needs_root

ONE = "attach-daemon2 = cmd=sleep 1000,name=one\n"


def apply(masters, text):
    masters.write(text + ONE)
    return masters.run("apply").returncode


def list_files(directory):
    return {path: path.lstat().st_ino for path in directory.glob("x-*")}


def test_late_refusal_undoes_every_earlier_step(masters):
    master = masters.start("stats = {T}/x-stats\nmaster-fifo = {T}/x-fifo\n" + ONE)
    before = list_files(masters.directory)
    options = "hook-as-root = mkdirs:{T}/x-new/below\npidfile = {T}/x-pid\n"
    options += "stats = {T}/x-stats2\nmaster-fifo = {T}/x-fifo2\nsetns-socket = {T}/x-setns\n"
    with socket.socket(socket.AF_UNIX) as holder:
        # Only opening it shows that a socket cannot be a log.
        holder.bind(str(masters.directory / "socket"))
        assert apply(masters, options + "logto = {T}/socket\n") == 1
    assert list_files(masters.directory) == before
    assert apply(masters, options) == 0
    assert (masters.directory / "x-pid").read_text() == f"{master.pid}\n"


def test_pidfile_moves(masters):
    master = masters.start("pidfile = {T}/old\n" + ONE)
    (masters.directory / "new").write_text("1\n")
    assert apply(masters, "pidfile = {T}/new\n") == 0
    assert (masters.directory / "new").read_text() == f"{master.pid}\n"
    assert not (masters.directory / "old").exists()


def test_new_directory_follows_the_new_chdir_and_umask(masters):
    (masters.directory / "next").mkdir()
    masters.start(ONE)
    assert apply(masters, "chdir = {T}/next\numask = 077\nhook-as-root = mkdirs:spool\n") == 0
    assert stat.S_IMODE((masters.directory / "next/spool").stat().st_mode) == 0o700


@needs_root
def test_refusal_restores_the_owner_of_a_directory(masters):
    data = masters.directory / "data"
    data.mkdir()
    before = os.stat(data)
    masters.start(ONE)
    assert apply(masters, f"hook-as-root = mkdirs:{data} 700 4321\ndaemonize = {data}.log\n") == 1
    assert (data.stat().st_uid, data.stat().st_mode) == (before.st_uid, before.st_mode)


def test_reload_leaves_a_change_to_the_next_start_and_takes_the_rest(masters):
    masters.start(ONE)
    options = "daemonize = {T}/later.log\npidfile = {T}/new\n"
    assert apply(masters, options) == 1
    result = masters.run("reload")
    assert result.returncode == 0
    assert "daemonize" in result.stderr
    assert (masters.directory / "new").exists()
    assert not (masters.directory / "later.log").exists()


@pytest.mark.parametrize("opener", ["if-not-reload =", "if-reload =\nelse ="])
def test_option_that_only_the_start_reads_is_no_change(masters, opener):
    options = f"{opener}\npidfile = {{T}}/pid\nruntime-dir = {masters.runtime}\nendif =\n"
    masters.start(options + ONE)
    assert apply(masters, options) == 0
    assert (masters.directory / "pid").exists()


@pytest.mark.parametrize(
    ("options", "is_created"),
    [
        ("runtime-dir = {T}/new\n", True),
        ("log-mkdir = true\nlogto = {T}/new/master.log\n", True),
        ("", False),
    ],
)
def test_check_expects_the_directories_that_the_master_creates(masters, options, is_created):
    path = masters.write(options + "stats = {T}/new/stats\nmaster-fifo = {T}/new/fifo\n" + ONE)
    assert (masters.run("check", path).returncode == 0) == is_created


def test_socket_can_get_another_path_to_the_same_file(masters):
    (masters.directory / "link").symlink_to(".")
    masters.start("setns-socket = {T}/setns\n" + ONE)
    options = "setns-socket = {T}/link/setns\n"
    for refused, status in (("pidfile = /proc/self/pid\n", 1), ("", 0)):
        assert apply(masters, options + refused) == status
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(masters.directory / "setns"))


def test_refusal_keeps_a_fifo_that_would_get_another_path(masters):
    (masters.directory / "link").symlink_to(".")
    masters.start("master-fifo = {T}/fifo\n" + ONE)
    options = "master-fifo = {T}/link/fifo\n"
    for refused, status in (("pidfile = /proc/self/pid\n", 1), ("", 0)):
        assert apply(masters, options + refused) == status
        os.close(os.open(masters.directory / "fifo", os.O_WRONLY | os.O_NONBLOCK))
