"""Test that a master imports no module after entering its jail."""

from __future__ import annotations

import signal

import pytest

from tests.support.hosts.jails import RECORD, PatchedMaster, make_root
from tests.support.masters import needs_root
from tests.support.ports import free_port

pytestmark = needs_root


@pytest.fixture
def root(tmp_path):
    """Return a root file system."""
    path = make_root(tmp_path / "root")
    (path / "dev").mkdir()
    return path


def begin(masters, lines):
    path = masters.write("\n".join(lines) + "\n")
    master = masters.adopt(PatchedMaster(RECORD, str(path), cwd=masters.directory))
    master.wait_output("SEALED")
    return master


def run_cli(masters, *words):
    """Run a subcommand and return its output."""
    made = masters.run(*words)
    return made.stdout + made.stderr


@pytest.mark.parametrize("way", ["namespace", "chroot", "pivot-root"])
def test_logs_readiness_and_policies(masters, root, way):
    port = free_port()
    master = begin(
        masters,
        [
            f"{way} = {root}",
            "attach-daemon2 = name=a,cmd=sh -c 'echo a; exec sleep 1000',log=/tmp/a.log",
            "attach-daemon2 = name=b,cmd=sh -c 'touch /tmp/b; exec sleep 1000',ready=file:/tmp/b",
            "attach-daemon2 = name=c,cmd=sleep 1000,ready=exec:true,requires=b",
            f"attach-daemon2 = name=d,cmd=sleep 1000,ready=tcp:127.0.0.1:{port},start_timeout=1",
            "attach-daemon2 = name=e,cmd=sh -c 'exit 1',restart=on-failure,max_restarts=1/60s",
            "attach-daemon2 = name=f,cmd=true,type=oneshot",
            "attach-daemon2 = name=g,cmd=sleep 1000,ready=notify,start_timeout=1,watchdog=1",
            "attach-daemon2 = name=h,cmd=sh -c 'echo h; exec sleep 1000',log=null",
        ],
    )
    master.wait_all(" d: .*", " e: .*", " g: .*")
    master.signal(signal.SIGUSR1)
    master.wait_line(" a: .*")
    for words in (
        ("status",), ("status", "a"), ("why", "e"), ("logs", "h"), ("logs", "a"), ("restart", "a"),
        ("signal", "USR1", "b"), ("stop", "b"), ("start", "b"), ("apply",),
    ):  # fmt: skip
        run_cli(masters, *words)
    master.wait_event("DaemonStopping", name="a", reason="restart")
    assert master.stop() == 0
    master.expect_silence("ASKED FOR")


@pytest.mark.parametrize(
    "line",
    [
        "cap = chown,kill,setuid,setgid,sys_admin",
        "log-format = json",
        "uid = web",
        "hook-as-user-atexit = print:over",
        "safe-pidfile = /tmp/safe.pid",
        "notify-ready = true",
    ],
)
def test_options_of_the_master(masters, root, line):
    master = begin(masters, [f"namespace = {root}", line, "attach-daemon = sleep 1000"])
    if line == "log-format = json":
        master.wait_output("ready: ")
    else:
        master.wait_ready()
    master.signal(signal.SIGUSR1)
    run_cli(masters, "status")
    assert master.stop() == 0
    master.expect_silence("ASKED FOR")
