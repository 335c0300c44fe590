"""`log_direct`: the daemon gets its log files instead of pipes."""

from __future__ import annotations

import os

import pytest

from lowsuper.core.base.errors import ConfigError
from tests.support.masters import needs_root
from tests.support.pure.config_world import read_all

PLAIN = "[daemon:web]\ncommand = sleep 1000\nlog_direct = true\n"


@needs_root
def test_unprivileged_daemon_gets_its_files_despite_the_timestamp_option(open_masters):
    out, errors = (open_masters.directory / name for name in ("out", "errors"))
    master = open_masters.begin(
        f"[lowsuper]\nlog-timestamps = true\n{PLAIN}uid = nobody\n"
        f"log = {out}\nlog_stderr = {errors}\nready = exec:true\n"
    )
    pid = master.wait_started("web")
    master.wait_event("DaemonReady", name="web")
    assert [os.readlink(f"/proc/{pid}/fd/{fd}") for fd in (1, 2)] == [str(out), str(errors)]


@pytest.mark.parametrize(
    "lines",
    [
        "",
        "log = ring",
        "log = /a\nimage = oci:/image",
        "log = /a\nlog_timestamps = true",
        "log = /a\nlog_backups = 0",
        "log = /a\nready = log:up\nreplicas = 2",
        "log = /a\nlog_stderr = /var/all\n[lowsuper]\nchdir = /var\nlogto = ./all",
    ],
)
def test_what_needs_a_pipe_is_rejected(lines):
    with pytest.raises(ConfigError) as caught:
        read_all(f"{PLAIN}{lines}\n")
    assert {(each.origin.key, each.origin.line) for each in caught.value.problems} == {
        ("log_direct", 3)
    }
