"""A rotated file that has several writers, or that another program moves."""

from __future__ import annotations

import fcntl
import os
import time

import pytest

from tests.support.control import Client, socket_of
from tests.support.live.logs import HEAD, SMART, daemon, request
from tests.support.masters import wait_text
from tests.support.polling import wait_until

ROTATED = "log = {T}/log\nlog_maxsize = 4k\nlog_backups = 2\n"
FULL = "x" * 4090 + "\n"


def echo(name, keys):
    return daemon("cat", f"stdin = pipe\nlog_timestamps = false\n{keys}", name)


def create_with_attributes(log):
    log.touch()
    try:
        os.setxattr(log, "user.test", b"")
    except OSError:
        pytest.skip("needs extended attributes")


def say(masters, name, text):
    with Client(socket_of(masters)) as client:
        client.done("attach", name=name, input=text)


@pytest.mark.parametrize("keys", ["", "log_direct = true", "log_backups = 0"])
def test_quiet_writer_follows_the_rotation_of_another(masters, tmp_path, keys):
    masters.start(HEAD + echo("loud", ROTATED) + echo("quiet", "log = {T}/log\n" + keys))
    say(masters, "loud", FULL + "overflow\n")
    wait_text(tmp_path / "log", "^overflow\n$")
    say(masters, "quiet", "late\n")
    wait_text(tmp_path / "log", "^overflow\nlate\n$")


def test_master_follows_the_rotation_of_a_daemon(masters, tmp_path):
    masters.begin(HEAD + "logto = {T}/log\n" + echo("loud", ROTATED))
    wait_text(tmp_path / "log", "loud: started")
    say(masters, "loud", FULL)
    wait_until((tmp_path / "log.1").exists, "no rotation")
    request(masters, "stop", "loud")
    wait_text(tmp_path / "log", "loud: stop")


@pytest.mark.parametrize("has_successor", [False, True])
def test_file_that_was_moved_is_not_rotated_again(masters, tmp_path, has_successor):
    log = tmp_path / "log"
    masters.start(HEAD + echo("web", ROTATED.replace("= 2", "= 1" if has_successor else "= 2")))
    say(masters, "web", FULL)
    wait_text(log, "x\n")
    log.rename(tmp_path / "log.1")
    if has_successor:
        log.write_text("other\n")
    say(masters, "web", "overflow\n")
    wait_text(log, "overflow")
    assert (tmp_path / "log.1").read_text() == FULL
    assert not (tmp_path / "log.2").exists()


def test_lock_of_a_reader_does_not_prevent_rotation(masters, tmp_path):
    masters.start(HEAD + echo("web", ROTATED))
    say(masters, "web", FULL)
    wait_text(tmp_path / "log", "x\n")
    with (tmp_path / "log").open() as reader:
        fcntl.lockf(reader, fcntl.LOCK_SH)
        say(masters, "web", "overflow\n")
        wait_text(tmp_path / "log", "^overflow\n$")


def test_file_is_left_to_the_logger_that_is_rotating_it(masters, tmp_path):
    masters.start(HEAD + echo("web", ROTATED))
    say(masters, "web", FULL)
    wait_text(tmp_path / "log", "x\n")
    with (tmp_path / "log").open("a") as other:
        fcntl.lockf(other, fcntl.LOCK_EX, 1, 2**31 - 1)
        say(masters, "web", "overflow\n")
        # Reading the file would release the lock.
        wait_until(lambda: (tmp_path / "log").stat().st_size > len(FULL), "the line is missing")
    assert not (tmp_path / "log.1").exists()


def test_log_without_backups_neither_deletes_nor_shows_numbered_files(masters, tmp_path):
    foreign = tmp_path / "log.1"
    foreign.write_text("x" * 9000 + "\n")
    masters.start(HEAD + echo("web", ROTATED.replace("= 2", "= 0")))
    say(masters, "web", FULL + "overflow\n")
    wait_text(tmp_path / "log", "^overflow\n$")
    assert foreign.exists()
    with Client(socket_of(masters)) as client:
        assert client.ask("logs", name="web")["lines"] == ["overflow"]


@pytest.mark.parametrize("is_same_master", [False, True])
def test_backups_of_another_master_stay_until_its_lines_expire(masters, tmp_path, is_same_master):
    log = tmp_path / "log"
    create_with_attributes(log)
    text = HEAD + daemon("sh -c 'echo early; exec sleep 1000'", ROTATED.replace("= 2", "= 3"))
    path = masters.write(text, "test.ini" if is_same_master else "other.ini")
    first = masters.launch(str(path))
    wait_text(log, "early")
    first.stop()
    masters.start(HEAD + echo("web", ROTATED.replace("= 2", "= 1")))
    counts = []
    for number in range(4):
        say(masters, "web", f"{number}{FULL}")
        wait_text(log, f"^{number}x")
        counts.append(len(list(tmp_path.glob("log.*"))))
    assert counts == ([1, 1, 1, 1] if is_same_master else [1, 2, 3, 1])


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("high", "low"),
    [("log_maxsize = 12k", "log_maxsize = 4k"), ("log_max_age = 1h", "log_max_age = 1s")],
)
def test_higher_limit_of_another_master_applies(masters, tmp_path, high, low):
    log = tmp_path / "log"
    create_with_attributes(log)
    text = HEAD + echo("first", f"log = {{T}}/log\n{high}\npre_start = echo early")
    first = masters.launch(str(masters.write(text, "other.ini")))
    wait_text(log, "early")
    first.stop()
    masters.start(HEAD + echo("web", f"log = {{T}}/log\n{low}"))
    say(masters, "web", FULL)
    time.sleep(1 if "age" in low else 0)  # the lower age limit passes
    say(masters, "web", f"{FULL}late\n")
    assert wait_text(log, "late").string.startswith("early")
    if "size" in low:
        say(masters, "web", 2 * FULL)
        wait_text(tmp_path / "log.1", "early")


QUIET = "[daemon:quiet]\ncommand = sh -c 'echo up; exec cat <>{T}/say'\n"


@pytest.mark.parametrize(
    "text",
    [
        QUIET + "log = {T}/log\n",
        QUIET + "log = {T}/log\nready = log:up\n",  # through a relay
        "logto = {T}/log\n" + QUIET,
        "logto = {T}/log\n" + QUIET + SMART,
    ],
    ids=["logger", "relay", "logto", "smart"],
)
def test_master_without_rotation_follows_that_of_another(masters, tmp_path, text):
    log = tmp_path / "log"
    create_with_attributes(log)
    os.mkfifo(tmp_path / "say")
    masters.allow_survivors()
    masters.start(HEAD + echo("loud", ROTATED.replace("= 2", "= 9")))
    masters.launch(str(masters.write(HEAD + text, "other.ini")))
    wait_text(log, "up$")
    for number in range(2):
        say(masters, "loud", f"{FULL}overflow {number}\n")
        wait_text(log, f"overflow {number}")
        if "logto" in text:  # it follows at once, and a daemon's file only at the next line
            wait_until(lambda: (tmp_path / "say").write_text("on\n") and "on\n" in log.read_text())
        (tmp_path / "say").write_text(f"late {number}\n")
        wait_text(log, f"late {number}$")


def test_backup_that_was_moved_back_still_gets_lines(masters, tmp_path):
    log = tmp_path / "log"
    create_with_attributes(log)
    os.setxattr(log, "user.lowsuper.rotated", b"12345678")
    masters.start(HEAD + echo("web", "log = {T}/log\n"))
    say(masters, "web", "one\n")
    wait_text(log, "^one$")
