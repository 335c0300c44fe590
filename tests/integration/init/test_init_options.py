"""Compare the container options of lowsuper-init with those of tini and dumb-init."""

from __future__ import annotations

import os
import re
import select
import shutil
import signal
import subprocess
import sys
import time

import pytest

from tests.support.hosts.init_process import NAMESPACE
from tests.support.hosts.reboot import WITHOUT_REBOOT
from tests.support.masters import DEADLINE, need
from tests.support.pidfds import pidfd_open, pidfd_send_signal

pytestmark = pytest.mark.usefixtures("root")


@pytest.fixture(params=["lowsuper-init", "tini", "dumb-init"])
def tool(request):
    """The name and the path of a container's init."""
    if request.param == "lowsuper-init":
        return request.param, request.getfixturevalue("make_init_program")("installed")
    program = shutil.which(request.param)
    need(program is not None, request.param)
    return request.param, program


def only(tool, *names):
    """Return the path of a tool that supports the option; exclude the other tools."""
    if tool[0] not in ("lowsuper-init", *names):
        pytest.skip(f"not an option of {tool[0]}")
    return tool[1]


def start(*command):
    command = (*WITHOUT_REBOOT, *command)
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    while (line := process.stdout.readline()) != "up\n":
        assert line, "the command did not come up"
    return process


def test_static_program_is_installed_beside_lowsuper():
    with open(f"{os.path.dirname(sys.executable)}/lowsuper-init", "rb") as program:
        assert program.read(4) == b"\x7fELF"


# A shell runs its trap only after its foreground command exits.
TRAPPED = "trap 'echo bye; exit 5' TERM; sh -c 'echo up; exec sleep 6'; exit 6"


@pytest.mark.parametrize("option", ["-g", "-vg", "-sg", "-s"])
@pytest.mark.timing
def test_group_signals_terminate_a_script_immediately(tool, option, monkeypatch):
    if "g" not in option:
        monkeypatch.setenv("TINI_KILL_PROCESS_GROUP", "1")
    program = only(tool, "tini")
    with start(program, option, "--", "sh", "-c", TRAPPED) as process:
        began = time.monotonic()
        process.terminate()
        assert "bye\n" in process.stdout.read()
        assert process.wait(DEADLINE) == 5
        assert time.monotonic() - began < 3


def test_signals_reach_only_the_command_by_default(tool):
    options = {"tini": ["-s"], "dumb-init": ["-c"], "lowsuper-init": ["-g", "-c"]}[tool[0]]
    # The script exits with the status of its child, which shows the first signal that it got.
    script = "sleep 99 & trap 'kill -KILL $!; wait $!; exit $?' TERM; echo up; wait"
    with start(tool[1], *options, "--", "sh", "-c", script) as process:
        process.terminate()
        assert process.wait(DEADLINE) == 128 + signal.SIGKILL


@pytest.mark.parametrize(
    "options",
    [["-r", "15:10"], ["-r15:10"], ["--rewrite", "15:10"], ["--rewrite=15:10"], ["-vr", "15:10"]],
)
def test_signals_are_rewritten(tool, options):
    program = only(tool, "dumb-init")
    script = "trap 'exit 4' TERM; trap 'exit 5' USR1; echo up; while :; do sleep 0.05; done"
    with start(program, *options, "sh", "-c", script) as process:
        process.terminate()
        assert process.wait(DEADLINE) == 5


def test_first_realtime_signal_is_forwarded(make_init_program):
    """The signal that glibc calls SIGRTMIN is one that musl reserves."""
    with start(
        make_init_program("installed"), "--", "sh", "-c", "echo up; exec sleep 9"
    ) as process:
        process.send_signal(34)
        assert process.wait(DEADLINE) == 128 + 34


def test_default_path_includes_sbin(make_init_program):
    command = [*WITHOUT_REBOOT, make_init_program("installed"), "--", "chroot", "--version"]
    assert subprocess.run(command, env={}, check=False, capture_output=True).returncode == 0


def test_signals_are_dropped(tool):
    program = only(tool, "dumb-init")
    with start(program, "-r", "15:0", "sh", "-c", "echo up; exec sleep 9") as process:
        process.terminate()
        process.send_signal(signal.SIGHUP)
        assert process.wait(DEADLINE) == 128 + signal.SIGHUP


@pytest.mark.parametrize(
    ("options", "script", "code"),
    [
        (["-e", "7"], "exit 7", 0),
        (["-e7", "-e", "143"], "kill -TERM $$", 0),
        (["-e", "0"], "exit 7", 7),
    ],
)
def test_exit_codes_become_success(tool, options, script, code):
    program = only(tool, "tini")
    run = subprocess.run(
        [*WITHOUT_REBOOT, program, "-s", *options, "--", "sh", "-c", script], check=False
    )
    assert run.returncode == code


@pytest.mark.parametrize("name", ["SIGKILL", "SIGTERM"])
def test_parent_death_sends_a_signal(tool, name):
    program = only(tool, "tini")
    # The parent exits once the command runs; by then the init has set its parent-death signal.
    script = f'"$1" -s -p {name} -- sh -c "echo up; exec sleep 99" & read x; exit'
    with subprocess.Popen(
        [*WITHOUT_REBOOT, "sh", "-c", script, "sh", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as shell:
        assert shell.stdout.readline() == b"up\n"
        (child,) = find_children(shell.pid)
        init, command = (pidfd_open(pid) for pid in (child, *find_children(child)))
        try:
            shell.stdin.write(b"\n")
            shell.stdin.flush()
            assert select.select([init], [], [], DEADLINE)[0]
            if name == "SIGTERM":  # forwarded to the command
                assert select.select([command], [], [], DEADLINE)[0]
            else:
                pidfd_send_signal(command, signal.SIGKILL)
        finally:
            os.close(init)
            os.close(command)


def find_children(pid):
    with open(f"/proc/{pid}/task/{pid}/children") as file:
        return [int(word) for word in file.read().split()]


def test_reaped_processes_are_reported(tool):
    program = only(tool, "tini")
    # The script kills an orphan and waits until it has been reaped.
    script = "p=$(sleep 99 >&2 & echo $!); kill $p; while [ -e /proc/$p ]; do sleep 0.01; done"
    run = subprocess.run(
        [*WITHOUT_REBOOT, program, "-sw", "--", "sh", "-c", script],
        check=True,
        capture_output=True,
        text=True,
    )
    assert re.search(r"(?i)reaped .*pid", run.stderr)


@pytest.mark.parametrize("init_program", ["installed"], indirect=True)
def test_stopped_orphan_is_reported_only_when_it_is_reaped(init_program):
    script = (
        "p=$(sleep 99 >&2 & echo $!); kill -STOP $p;"
        " until grep -q stopped /proc/$p/status; do sleep 0.01; done"
    )
    command = [*WITHOUT_REBOOT, init_program, "-w", "--", "sh", "-c", script]
    run = subprocess.run(command, check=True, capture_output=True, text=True)
    assert run.stderr.count("reaped") == 1


@pytest.mark.parametrize("place", [WITHOUT_REBOOT, NAMESPACE], ids=["below", "first"])
def test_unknown_arguments_are_refused(tool, place):
    codes = {"lowsuper-init": 125, "tini": 1, "dumb-init": 1}
    words = [["-x", "true"], ["--no-such", "true"], ["-g"], ["--"]]
    if tool[0] == "lowsuper-init":
        words += [["-e", "256", "true"], ["-r", "15", "true"], ["-p", "NONE", "true"], ["-e"]]
        words += [["--grace=1y", "true"], ["--deadline=9", "-g"], ["--version=1"], ["-g", "--"]]
        words += [["--on-crash=never"], ["--deadline=9", "quiet"], ["-gx", "true"]]
    for options in words:
        run = subprocess.run(
            [*place, tool[1], *options], check=False, capture_output=True, text=True
        )
        assert run.returncode == codes[tool[0]], options
        assert run.stderr
        assert tool[0] != "lowsuper-init" or " usage: " in run.stderr


def test_version_and_usage_are_printed(tool):
    for option in ("--version", "-h"):
        run = subprocess.run(
            [*WITHOUT_REBOOT, tool[1], option], check=True, capture_output=True, text=True
        )
        assert tool[0].removeprefix("lowsuper-") in run.stdout + run.stderr


@pytest.mark.parametrize(("grace", "least", "most"), [("300ms", 0.3, 2), ("0", 0, 2), ("4s", 4, 9)])
@pytest.mark.timing
def test_grace_period_applies_to_remaining_processes(
    make_init_program, tmp_path, grace, least, most
):
    program = make_init_program("installed")
    left = f"trap '' TERM; : >{tmp_path}/up; while :; do sleep 0.1; done"
    script = f'(setsid sh -c "$1" &) ; until [ -e {tmp_path}/up ]; do sleep 0.05; done'
    began = time.monotonic()
    run = [*WITHOUT_REBOOT, program, "--grace", grace, "sh", "-c", script, "sh", left]
    assert subprocess.run(run, check=False, timeout=DEADLINE).returncode == 0
    assert least <= time.monotonic() - began < most
