"""A separate destination for standard error (`log_stderr`)."""

from __future__ import annotations

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import wait_text

DAEMON = "[daemon:web]\ncommand = sh -c 'echo out; echo err >&2; exec sleep 1000'\n"


@pytest.mark.parametrize("keys", ["", "log_maxsize = 4k", "ready = log:err"])
def test_streams_go_to_separate_files(masters, keys):
    out, err = masters.directory / "out", masters.directory / "err"
    masters.start(f"{DAEMON}log = {out}\nlog_stderr = {err}\n{keys}\n")
    wait_text(out, r"\Aout\n\Z")
    wait_text(err, r"\Aerr\n\Z")


@pytest.mark.slow
def test_rotated_file_survives_reexec(masters):
    err = masters.directory / "err"
    master = masters.start(f"{DAEMON}log_stderr = {err}\nlog_maxsize = 4k\n")
    wait_text(err, "err")
    with Client(socket_of(masters)) as client:
        client.done("reexec")
        client.done("restart", "web")
        wait_text(err, r"\Aerr\nerr\n\Z")
    master.wait_output("out")


def test_symlink_out_of_a_shared_directory_is_not_followed(masters):
    shared = masters.directory / "shared"
    shared.mkdir()
    shared.chmod(0o777)
    (shared / "err").symlink_to("../target")
    masters.start(f"{DAEMON}log_stderr = {shared}/err\nrestart = never\n")
    with Client(socket_of(masters)) as client:
        assert client.refused("wait", "web")[0] == "failed"
    assert not (masters.directory / "target").exists()
