"""Which pidfiles the master recognizes, and which it removes."""

import os
import subprocess
from types import SimpleNamespace

import pytest

from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.identity import ProcessId
from lowsuper.linux.process_identity import find_process, read_start_time
from lowsuper.pidfile.file import read_pidfile
from lowsuper.pidfile.leftover import remove_if_reused
from lowsuper.pidfile.verify import DaemonRecord, PidfileClaim, verify_process
from lowsuper.process.program import look_up_program, names_script_file

OUR_RUN = DaemonRecord("", "boot", main=ProcessId(os.getpid(), 0))


def write_pidfile(path, *, is_old):
    path.write_text(f"{os.getpid()}\n")
    if is_old:
        os.utime(path, (1, 1))  # like chown, this renews the ctime
    return read_pidfile(str(path))


@pytest.mark.parametrize(
    ("record", "is_old", "is_removed"),
    [
        pytest.param(OUR_RUN, True, True, id="reused"),
        pytest.param(DaemonRecord("", "boot", stale_pid=0), True, True, id="killed while starting"),
        pytest.param(OUR_RUN, False, False, id="its writer may be running"),
        pytest.param(None, True, False, id="unknown writer"),
        pytest.param(OUR_RUN.replace(main=ProcessId(1, 0)), True, False, id="other writer"),
    ],
)
def test_only_a_dead_runs_pidfile_with_a_reused_pid_is_removed(
    tmp_path, record, is_old, is_removed
):
    path = tmp_path / "pid"
    spec = SimpleNamespace(name="d", ns_pid=False, daemonize=False)
    entry = SimpleNamespace(spec=spec, path=str(path), record=record, leftover=None)
    remove_if_reused(entry, write_pidfile(path, is_old=is_old), print)
    assert path.exists() != is_removed


def test_pidfile_of_a_server_that_was_started_by_hand_after_a_failed_launch_stays(tmp_path):
    path = tmp_path / "pid"
    write_pidfile(path, is_old=False)
    # File times are coarse, so a file that is written at once can seem older than its writer.
    written = read_start_time(os.getpid()) - 1_000_000
    os.utime(path, ns=(written, written))
    spec = SimpleNamespace(name="d", ns_pid=False, daemonize=False)
    record = DaemonRecord("", "boot", stale_pid=0)
    entry = SimpleNamespace(spec=spec, path=str(path), record=record, leftover=None)
    remove_if_reused(entry, read_pidfile(str(path)), print)
    assert path.exists()


def test_change_of_attributes_does_not_renew_a_pidfile(tmp_path):
    reading = write_pidfile(tmp_path / "pid", is_old=True).replace(safe=True)
    assert not verify_process(find_process(os.getpid()), PidfileClaim(reading, 0)).trusted


@pytest.mark.parametrize(("directory", "expected"), [("app", True), ("other", False)])
def test_script_is_recognized_by_the_directory_in_which_it_was_started(
    tmp_path, directory, expected
):
    for name in ("app", "other"):
        script = tmp_path / name / "server"
        script.parent.mkdir()
        script.write_text("#!/bin/sh\ncd /; echo; read _\n")
        script.chmod(0o755)
    program = look_up_program(parse_command(f"{tmp_path}/app/server"), (), "/")
    start = tmp_path / directory
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["./server"], cwd=start, env={"PWD": str(start)}, **pipes) as server:
        server.stdout.readline()
        assert names_script_file(find_process(server.pid), program) == expected
