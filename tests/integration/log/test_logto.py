"""All output in the master's log file follows that file when it is renamed or deleted."""

from __future__ import annotations

import os
import re
import shutil
import signal

import pytest

from tests.support.control import socket_of, wait_listening
from tests.support.live.logs import (
    HEAD,
    SMART,
    daemon,
    notices,
    request,
    wait_logger,
    without_logger,
)
from tests.support.masters import is_alive, needs_root, wait_text
from tests.support.polling import retry, wait_until

pytestmark = needs_root

LOGTO = HEAD + "logto = {T}/logs/log\ntouch-logreopen = {T}/reopen\ntouch-settle = 10ms\n"
WRITERS = {
    "tee": "",
    "relay": "log = stdout",
    "probe": "log_stderr = stdout\nready = log:1",
    "kv": SMART,
}


def begin(masters, *names):
    script = 'i=0; while i=$((i + 1)); do echo "$1 $i" >&2; sleep 0.02; done'
    (masters.directory / "script").write_text(script)
    master = masters.begin(LOGTO + "".join(daemon(f"sh script {x}", WRITERS[x], x) for x in names))
    wait_listening(socket_of(masters))
    request(masters, "wait", *names)
    return master


def wait_for(masters, *names):
    for name in names:
        wait_text(masters.directory / "logs/log", rf"{name} \d+$")


def rotate(directory):
    (directory / "logs/log").rename(directory / "logs/log.1")
    (directory / "reopen").touch()


@pytest.mark.parametrize("has_logger", [True, False])
def test_every_writer_follows_a_renamed_and_a_deleted_file(masters, tmp_path, has_logger):
    masters.allow_survivors()
    if not has_logger:
        without_logger(masters)
    begin(masters, *WRITERS)
    wait_for(masters, *WRITERS)
    rotate(tmp_path)
    wait_for(masters, *WRITERS)
    with (tmp_path / "logs/log").open() as old:
        (tmp_path / "logs/log").unlink()
        wait_for(masters, *WRITERS)
        last = re.findall(r"tee \d+\n", old.read())[-3]  # written after the deletion
    assert last in (tmp_path / "logs/log").read_text()
    assert not notices(masters)
    request(masters, "stop", "kv")


def test_later_master_reopens_the_file_for_a_smart_daemon(masters, tmp_path):
    masters.allow_survivors()
    assert begin(masters, "kv").stop() == 0
    begin(masters, "kv")
    rotate(tmp_path)
    wait_for(masters, "kv")
    request(masters, "stop", "kv")


@pytest.mark.slow_matrix
@pytest.mark.parametrize("kills_logger", [True, False])
@pytest.mark.parametrize(
    ("old_keys", "new_keys"),
    [
        ("", ""),
        ("", "log = null"),
        ("", "log = ring"),
        ("uid = nobody", "uid = nobody"),
        ("log_stderr = {T}/errors", ""),
    ],
)
def test_smart_daemon_continues_without_the_file_after_its_master_is_killed(
    open_masters, old_keys, new_keys, kills_logger
):
    masters, directory = open_masters, open_masters.directory
    masters.allow_survivors()
    # Each round fills any FIFO.
    script = "while seq 100000 && seq 100000 >&2; do echo >>beats; sleep 0.02; done"
    (directory / "script").write_text(script)
    beats = directory / "beats"
    beats.touch()
    beats.chmod(0o666)
    first = masters.begin(LOGTO + daemon("sh script", SMART + old_keys))
    wait_until(beats.read_text)
    wait_listening(socket_of(masters))
    request(masters, "wait", "web")
    pid, logger = int((directory / "pid").read_text()), wait_logger(directory)
    first.kill()
    if kills_logger:
        os.kill(logger, signal.SIGKILL)
        wait_until(lambda: not is_alive(logger))
    with (directory / "output").open("w") as output:
        masters.begin(
            HEAD + daemon("sh script", SMART + new_keys),
            wrap_output=False,
            stdout=output,
            stderr=output,
        )
    wait_listening(socket_of(masters))
    request(masters, "wait", "web")
    before = beats.stat().st_size
    wait_until(lambda: beats.stat().st_size > before + 4)
    assert is_alive(pid)
    # A surviving logger remains the only reader. Otherwise the new settings apply.
    is_on_stdout = (directory / "output").stat().st_size > 100_000  # more than the master writes
    assert is_on_stdout == (kills_logger and "log =" not in new_keys)
    request(masters, "stop", "web")


def test_file_returns_with_its_directory(masters, tmp_path):
    master = begin(masters, "tee")
    retry(lambda: shutil.rmtree(tmp_path / "logs"), OSError)  # a deleted log is created again
    (dropping,) = wait_until(lambda: notices(masters))
    assert f"{tmp_path}/logs/log" in dropping
    master.wait_idle()
    (tmp_path / "logs").mkdir()
    wait_for(masters, "tee")
    wait_until(lambda: notices(masters) not in ([], [dropping]), "the loss is not counted")


def test_end_of_rotation_survives_a_missing_directory(masters, tmp_path):
    (tmp_path / "logs").mkdir()
    head = LOGTO + "log-mkdir = false\n"
    masters.begin(head + "log-maxsize = 1M\n" + daemon("sleep 1000", "", "idle"))
    wait_listening(socket_of(masters))
    request(masters, "wait", "idle")
    (tmp_path / "logs").rename(tmp_path / "moved")
    masters.write(head + daemon("sleep 1000", "", "idle"))
    request(masters, "apply")
    wait_text(tmp_path / "moved/log", "cannot reopen the log file")
