"""The default output of a smart daemon, of which edition 2 keeps a copy."""

from __future__ import annotations

import os
import re
import signal

import pytest

from tests.support.control import Client, socket_of, wait_listening
from tests.support.live.logs import HEAD, SMART, STAMP, daemon, request, wait_logger
from tests.support.masters import needs_root, wait_text
from tests.support.polling import wait_until

# Repeats what the test writes to a FIFO.
ECHO = daemon("sh -c 'while :; do cat {T}/say >&2; done'", SMART)
ROTATION = "log_maxsize = 1M\nlog_timestamps = false\n"


@pytest.fixture
def say(masters, tmp_path):
    masters.allow_survivors()
    os.mkfifo(tmp_path / "say")
    return (tmp_path / "say").write_text


def wait_kept(masters, text):
    def read():
        with Client(wait_listening(socket_of(masters))) as client:
            lines = client.ask("logs", name="web").get("lines", [])
        return lines if lines and lines[-1].endswith(text) else None

    return wait_until(read, f"logs does not show {text}")


def test_output_is_kept_and_forwarded_without_a_master_too(masters, say):
    first = masters.start(HEAD + ECHO)
    say("one\n")
    first.wait_output("^one$")
    first.kill()
    say("two\n")
    first.wait_output("^two$")
    masters.begin(HEAD + ECHO).wait_found("web")
    say("three\n")
    assert wait_kept(masters, "three") == ["one", "two", "three"]


def test_both_copies_have_one_timestamp_and_follow_a_new_master(masters, tmp_path, say):
    first = masters.begin(HEAD + "logto = {T}/first\n" + ECHO)
    say("one\n")
    wait_text(tmp_path / "first", f"^{STAMP}one$")
    first.stop()
    masters.begin(HEAD + "logto = {T}/second\n" + ECHO)
    wait_text(tmp_path / "second", "web: ")
    wait_kept(masters, "one")
    wait_until(lambda: say("two\n") and "two" in (tmp_path / "second").read_text())
    wait_text(tmp_path / "second", f"^{STAMP}two$")
    assert all(re.fullmatch(f"{STAMP}(one|two)", each) for each in wait_kept(masters, "two"))


@needs_root
def test_dead_logger_does_not_block_the_daemon(masters, tmp_path, say):
    master = masters.start(HEAD + ECHO)
    logger = wait_logger(tmp_path)
    master.kill()
    os.kill(logger, signal.SIGKILL)
    for number in range(20):  # far more than the ring's FIFO holds
        say(f"{'x' * 999}\n" * 30 + f"part {number}\n")
        master.wait_output(f"^part {number}$")


def test_failure_command_gets_the_error(masters, tmp_path):
    masters.allow_survivors()
    keys = "pidfile = {T}/pid\nrestart = never\non_failure = cat > {T}/alert"
    masters.begin(HEAD + daemon("sh -c 'echo typo >&2; exit 7'", keys))
    wait_text(tmp_path / "alert", "^typo$")


def test_edition_1_gives_the_daemon_the_masters_output(masters, say):
    master = masters.start(HEAD.replace("edition = 2", "edition = 1") + ECHO)
    pid = master.pid_of("web")
    assert os.path.samefile(f"/proc/{pid}/fd/2", f"/proc/{master.pid}/fd/2")


@pytest.mark.parametrize(
    ("before", "keys", "is_restarted"),
    [
        ("ring", "", True),
        ("stdout", "", True),
        ("{T}/old", "", False),
        ("{T}/old", ROTATION, False),
        ("{T}/old\n" + ROTATION, ROTATION, False),
        ("ring", ROTATION, False),
    ],
)
def test_apply_brings_an_adopted_daemon_to_its_new_log(
    masters, tmp_path, say, before, keys, is_restarted
):
    masters.start(f"{HEAD}{ECHO}log = {before}\n").stop()
    masters.start(HEAD + ECHO + "log = {T}/new\n" + keys)
    pid = request(masters, "status")["daemons"][0]["pid"]
    assert masters.launch("apply").wait() == 0
    assert (request(masters, "status")["daemons"][0]["pid"] != pid) == is_restarted
    say("said\n")
    wait_text(tmp_path / "new", "said$")


@pytest.mark.parametrize("has_logto", [False, True])
def test_apply_takes_an_adopted_daemon_off_a_removed_log(masters, tmp_path, say, has_logto):
    masters.start(HEAD + ECHO + "log = {T}/old\n").stop()
    master = masters.begin(HEAD + "logto = {T}/new\n" * has_logto + ECHO)
    wait_listening(socket_of(masters))
    pid = wait_until(lambda: request(masters, "status")["daemons"][0]["pid"])
    assert masters.launch("apply").wait() == 0
    assert (request(masters, "status")["daemons"][0]["pid"] == pid) == has_logto
    say("said\n")
    if has_logto:
        wait_text(tmp_path / "new", "said$")
    else:
        master.wait_output("^said$")


@pytest.mark.parametrize(("options", "is_restarted"), [("", False), ("log-maxsize = 1M\n", True)])
def test_apply_takes_an_adopted_daemon_off_logto(masters, tmp_path, say, options, is_restarted):
    head = HEAD + "logto = {T}/master\n" + options
    first = masters.begin(head + ECHO)
    wait_text(tmp_path / "master", "web: started")
    first.stop()
    masters.begin(head + ECHO + "log = {T}/new\n")
    wait_text(tmp_path / "master", "web: adopted")
    pid = request(masters, "status")["daemons"][0]["pid"]
    assert masters.launch("apply").wait() == 0
    assert (request(masters, "status")["daemons"][0]["pid"] != pid) == is_restarted
    say("said\n")
    wait_text(tmp_path / "new", "said$")


def test_without_a_logger_the_daemon_gets_the_masters_output(masters, tmp_path, say):
    first = masters.start(HEAD + ECHO)
    (directory,) = tmp_path.glob("**/log-*/")
    request(masters, "stop", "web")
    first.stop()
    wait_until(lambda: not directory.exists(), "the logger has not exited")
    directory.touch()  # as unusable as in a read-only file system
    master = masters.start(HEAD + ECHO)
    pid = master.pid_of("web")
    assert os.path.samefile(f"/proc/{pid}/fd/2", f"/proc/{master.pid}/fd/2")
    assert not master.has_line("retrying")
