"""The tee process, which forwards daemon output by default and stores its tail."""

from __future__ import annotations

import fcntl
import json
import os
import re
import signal
import socket
import sys
import time
from pathlib import Path

import pytest

from tests.support.budgets import check_budget
from tests.support.events import Event
from tests.support.live.logs import find_tee
from tests.support.masters import (
    DEADLINE,
    RUNTIME,
    Master,
    needs_root,
    wait_gone,
)
from tests.support.polling import wait_until
from tests.support.shell import PROGRAM, Shell, Terminal

pytestmark = needs_root

F_GETPIPE_SZ = 1032
WRITER = f"{sys.executable} {{D}}/write_lines.py"


@pytest.fixture
def shell(masters, monkeypatch):
    directory = masters.runtime
    monkeypatch.setenv(RUNTIME, str(directory))
    return Shell(directory)


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


def begin(masters, out: Path, text: str) -> Master:
    """Start a master that writes to a file."""
    with out.open("ab") as file:
        return masters.begin(text, wrap_output=False, stdout=file, stderr=file)


def pid_in(out: Path, name: str) -> int:
    """Return the pid that the master reported for a daemon."""
    return int(re.search(rf"{name}: started, pid (\d+)", out.read_text())[1])


def lines_of(out: Path) -> list[bytes]:
    """Return the daemons' output."""
    return [line for line in out.read_bytes().splitlines() if not line.startswith(b"lowsuper: ")]


def numbers_of(lines: list[bytes]) -> list[int]:
    return [int(line[:10]) for line in lines if re.match(rb"\d{10} x+$", line)]


@pytest.mark.slow
def test_output_is_forwarded_and_its_tail_stored(masters, shell, out, tmp_path):
    done = tmp_path / "done"
    text = f"attach-daemon2 = name=web,cmd={WRITER} 0 20000 100 {done}\n"
    text += "attach-daemon2 = name=silent,cmd=sleep 1000\n"
    master = begin(masters, out, text)
    wait_until(lambda: len(lines_of(out)) == 20_000, "not all came")
    assert numbers_of(lines_of(out)) == list(range(20_000))
    kept = shell.pipe("logs", "-n", "10000", "web").stdout.encode()
    assert numbers_of(kept.splitlines()) == list(range(20_000 - (65536 // 100), 20_000))
    assert shell.pipe("logs", "silent").stdout == ""
    assert shell.pipe("why", "web").stdout.endswith(f"  {19_999:010} {'x' * 88}\n")
    assert master.stop() == 0


def test_final_output_precedes_the_exit_message(masters, shell, out):
    command = "sh -c 'echo first; echo second >&2; printf third; exit 3'"
    begin(masters, out, f"attach-daemon2 = name=web,cmd={command},restart=never\n")
    wait_until(lambda: b"marked as failed" in out.read_bytes(), "it is not told")
    assert re.search(
        rb"(?s)^first\n.*^second\n.*third.* exited with 3", out.read_bytes(), re.MULTILINE
    )
    assert shell.pipe("logs", "web").stdout == "first\nsecond\nthird\n"


def test_logs_are_available_before_every_daemon_has_written(masters, shell, out):
    """Neither a waiting daemon without output nor a daemon without a log causes an error."""
    text = (
        "attach-daemon2 = name=db,cmd=sh -c 'echo one; exec sleep 1000',ready=file:/nope/x\n"
        "attach-daemon2 = name=web,cmd=sleep 1000,requires=db\n"
        "attach-daemon2 = name=mute,cmd=sleep 1000,log=null\n"
        "attach-daemon2 = name=last,cmd=sh -c 'echo two; exec sleep 1000'\n"
    )
    begin(masters, out, text)
    wait_until(lambda: b"one\n" in out.read_bytes() and b"two\n" in out.read_bytes(), "nothing")
    assert shell.pipe("logs", "web").stdout == ""
    done = shell.pipe("logs")
    wanted = "==> db <==\none\n==> web <==\n==> mute <==\n==> last <==\ntwo\n"
    assert (done.stdout, done.returncode) == (wanted, 0)
    assert done.stderr == "lowsuper: mute: output is discarded (log = null)\n"


def test_name_prefixes_are_added_on_request(masters, out, tmp_path):
    """Lines stay whole.

    A partial line is buffered while another daemon writes, and the last line gets a newline.
    """
    go = tmp_path / "go"
    os.mkfifo(go)
    parts = f"printf 'one '; read x < {go}; echo two; printf end; exit 3"
    others = f"for i in 1 2 3 4 5 6 7 8; do echo $i; sleep 0.02; done; echo > {go}; exec sleep 1000"
    begin(
        masters,
        out,
        f'log-prefix = true\nattach-daemon2 = name=web,cmd=sh -c "{parts}",restart=never\n'
        f"attach-daemon2 = name=worker,cmd=sh -c '{others}'\n",
    )
    wait_until(lambda: b"marked as failed" in out.read_bytes(), "it is not told")
    lines = out.read_bytes().splitlines()
    assert [line for line in lines if line[:4] == b"web "] == [b"web    | one two", b"web    | end"]
    assert [line[9:] for line in lines if line[:8] == b"worker |"] == [
        b"%d" % n for n in range(1, 9)
    ]
    report_index = next(at for at, line in enumerate(lines) if b"exited with 3" in line)
    assert lines.index(b"web    | end") < report_index


def test_partial_line_does_not_block_prefixed_output(masters, tmp_path):
    """A partial line delays neither the other stream nor the rest of a very long line."""
    out, err = tmp_path / "out", tmp_path / "err"
    command = "printf half; head -c 300000 /dev/zero | tr '\\\\0' x >&2; echo . >&2; echo done"
    command = f"until [ -e {tmp_path}/go ]; do sleep 0.01; done; {command}; exec sleep 1000"
    text = f'log-prefix\nattach-daemon2 = name=web,cmd=sh -c "{command}"\n'
    with out.open("wb") as first, err.open("wb") as second:
        masters.begin(text, wrap_output=False, stdout=first, stderr=second)
    # A message of the master would end the partial line.
    wait_until(lambda: Event("StartupCompleted").search(err.read_text()))
    (tmp_path / "go").touch()
    wait_until(lambda: out.read_bytes() == b"web | halfdone\n", "it does not go on")
    wait_until(lambda: err.read_bytes().endswith(b".\n"))
    text = b"".join(line.removeprefix(b"web | ") for line in lines_of(err))
    assert text == b"x" * 300_000 + b"."


def test_name_prefixes_follow_the_configuration(masters, shell, out, tmp_path):
    go = tmp_path / "go"
    os.mkfifo(go)
    text = f"attach-daemon2 = name=web,cmd=sh -c 'while read x < {go}; do echo $x; done'\n"
    begin(masters, out, text)
    wait_until(lambda: b"ready: " in out.read_bytes(), "it does not start")
    for option, line in (("log-prefix", "web | 1"), ("", "2"), ("log-prefix = yes", "web | 3")):
        masters.write(f"{option}\n{text}")
        assert shell.pipe("apply").returncode == 0
        go.write_text(f"{line[-1]}\n")
        wait_until(lambda: lines_of(out)[-1:] == [line.encode()], f"no {line}")  # noqa: B023


def test_stdout_and_stderr_follow_those_of_the_master(masters, shell, tmp_path):
    out, err = tmp_path / "out", tmp_path / "err"
    text = "attach-daemon2 = name=web,cmd=sh -c 'echo one; echo two >&2; exec sleep 1000'\n"
    with out.open("wb") as first, err.open("wb") as second:
        masters.begin(text, wrap_output=False, stdout=first, stderr=second)
    wait_until(lambda: lines_of(err) and lines_of(out), "nothing comes")
    assert (lines_of(out), lines_of(err)) == ([b"one"], [b"two"])
    assert sorted(shell.pipe("logs", "web").stdout.split()) == ["one", "two"]


def test_flood_on_stdout_does_not_hold_back_stderr(masters, tmp_path):
    err, line = tmp_path / "err", b"0123456789\n"
    flood = "yes 0123456789 | head -n 30000; echo problem >&2; exec yes 0123456789"
    reader, writer = os.pipe()
    with open(reader, "rb") as out:
        with open(writer, "wb") as first, err.open("wb") as second:
            text = f"[daemon:web]\ncommand = sh -c '{flood}'\n"
            masters.begin(text, wrap_output=False, stdout=first, stderr=second)
        for _ in range(200):
            assert out.read(1000 * len(line)) == 1000 * line
            time.sleep(0.001)  # the reader must be slower than the daemon
        assert lines_of(err) == [b"problem"]


@pytest.mark.slow
def test_no_line_is_lost_when_the_tee_is_killed(masters, out, tmp_path):
    done, count = tmp_path / "done", 200_000
    master = begin(masters, out, f"attach-daemon2 = name=web,cmd={WRITER} 0 {count} 100 {done}\n")
    pid = wait_until(lambda: len(lines_of(out)) > 1000 and find_tee(master), "nothing comes")
    os.kill(pid, signal.SIGSTOP)  # lets every buffer fill up
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: b"restarting it" in out.read_bytes() or done.exists(), "it is not told")
    wait_until(done.exists, "the daemon met a broken pipe")
    wait_until(lambda: numbers_of(lines_of(out))[-1] == count - 1, "the last line is missing")
    lost = set(range(count)) - set(numbers_of(lines_of(out)))
    assert len(lost) <= 65536 // 100, "more is lost than what it was just reading"


def test_tee_that_exits_immediately_is_not_restarted_in_a_busy_loop(masters, out):
    master = begin(masters, out, "attach-daemon2 = name=web,cmd=sleep 1000\n")
    for kills in range(10):  # retry until a run lasts under a second, even on a busy host
        pid = wait_until(lambda: find_tee(master), "there is none")
        killed_at = time.monotonic()
        os.kill(pid, signal.SIGKILL)
        wait_until(
            lambda n=kills: out.read_bytes().count(b"exited; restarting it") > n, "it is not told"
        )
        if b"restarting it in 1 s" in out.read_bytes():
            break
    wait_until(lambda: find_tee(master), "there is no other")
    assert time.monotonic() - killed_at > 0.5
    assert out.read_bytes().count(b"restarting it in 1 s") == 1


def test_closed_reader_does_not_terminate_daemons(masters, shell, tmp_path):
    go = tmp_path / "go"
    os.mkfifo(go)
    command = f"sh -c 'echo one; read x < {go}; echo two; echo three; exec sleep 1000'"
    master = masters.start(f"attach-daemon2 = name=web,cmd={command}\n")
    master.wait_output("^one$")
    master._process.stdout.close()
    go.write_text("now\n")
    wait_until(lambda: "three" in shell.pipe("logs", "web").stdout, "it was killed")


def test_tee_exits_however_the_master_is_killed(masters, out):
    master = begin(masters, out, "attach-daemon2 = name=web,cmd=sleep 1000\n")
    pid = wait_until(lambda: find_tee(master), "there is none")
    master.kill()
    wait_gone(pid)


def test_silent_daemons_use_few_resources(masters, out):
    text = "".join(f"attach-daemon2 = name=web{n},cmd=sleep 1000\n" for n in range(20))
    master = begin(masters, out, text)
    wait_until(lambda: b"ready: 20" in out.read_bytes(), "it does not start")
    tee = wait_until(lambda: find_tee(master), "there is none")
    fd = os.open(f"/proc/{pid_in(out, 'web7')}/fd/1", os.O_RDONLY | os.O_NONBLOCK)
    try:
        assert fcntl.fcntl(fd, F_GETPIPE_SZ) == 8192
    finally:
        os.close(fd)
    maps = Path(f"/proc/{tee}/smaps").read_text()
    memory = maps[maps.index("lowsuper-output") :]
    check_budget("resident KiB of the buffers", int(re.search(r"Rss: +(\d+) kB", memory)[1]), 8)


def test_some_daemons_write_directly_to_the_masters_output(masters, tmp_path):
    masters.allow_survivors()
    text = (
        "attach-daemon2 = name=direct,cmd=sleep 1000,log=stderr\n"
        f"attach-daemon2 = name=smart,cmd=sleep 1000,pidfile={tmp_path}/x.pid,daemonize\n"
        "attach-daemon2 = name=reads,cmd=sleep 1000,stdin\n"
    )
    master = masters.start(text)
    for name in ("direct", "smart", "reads"):
        assert os.path.samefile(f"/proc/{master.pid_of(name)}/fd/2", f"/proc/{master.pid}/fd/2")
    assert find_tee(master) == 0


def test_output_to_a_journal_socket_is_also_kept_in_memory(masters, shell):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        text = "attach-daemon2 = name=web,cmd=sh -c 'echo one; exec sleep 1000'\n"
        master = masters.begin(text, wrap_output=False, stdout=theirs, stderr=theirs)
        ours.settimeout(DEADLINE)
        seen = b""
        while b"one\n" not in seen or b"ready" not in seen:
            seen += ours.recv(4096)
        wait_until(lambda: find_tee(master), "there is none")
        assert shell.pipe("logs", "web").stdout == "one\n"
        assert json.loads(shell.pipe("why", "web", "--json").stdout)["lines"] == ["one"]


def test_each_daemon_gets_a_pty_when_output_is_a_terminal(masters, shell, tmp_path):
    talk = "test -t 1 && test -t 2 && stty size <&1; echo said; exec sleep 1000"
    os.mkfifo(go := tmp_path / "go")
    path = masters.write(
        f"attach-daemon2 = name=web,cmd=sh -c '{talk}'\n"
        f"attach-daemon2 = name=slow,cmd=sh -c 'read x < {go}; printf begun; exec sleep 1000'\n"
        "attach-daemon2 = name=last,cmd=sh -c 'echo done; exec sleep 1000',after=slow\n"
    )
    with shell.terminal(str(path), columns=80) as terminal:
        all_said = ("ready: 3 ", "web  .*24 73", "web  .*said", "last .*done")
        seen = terminal.wait_text("".join(f"(?=[^\0]*{each})" for each in all_said))
        # A line that the master logs at the same moment could follow the partial line directly.
        go.write_text("\n")
        seen += terminal.wait_text("slow .*begun")
        assert shell.pipe("logs", "web").stdout == "24 73\nsaid\n"
        assert shell.pipe("shutdown").returncode == 0
        code, rest = terminal.wait()
    assert code == 0
    text = seen + rest
    for line in ("web  |\x1b[0m 24 73\n", "web  |\x1b[0m said\n", "last |\x1b[0m done\n"):
        assert line in text
    assert re.search("\x1b\\[0;\\d+mslow \\|\x1b\\[0m begun\n", text)
    assert max(len(re.sub("\x1b\\[[\\d;]*m", "", line)) for line in text.splitlines()) <= 80


@pytest.mark.parametrize("has_prefix", [True, False])
def test_daemon_with_a_prefix_cannot_clear_the_terminal(masters, shell, tmp_path, has_prefix):
    clear, kept = "\x1b[1;1H\x1b[0J\x1bc\x1b[?1049h\x1b[3A", "\x1b[31mJ\x1b[K\x1b[?25h\n"
    (tmp_path / "text").write_text("\n" * 22 + clear + kept)
    path = masters.write(
        f"log-prefix = {has_prefix}\nexit-when-done = true\n"
        "attach-daemon2 = name=web,cmd=cat {T}/text,restart=never\n"
    )
    with shell.terminal(str(path)) as terminal:
        _, text = terminal.wait()
    assert (f" {kept}" if has_prefix else clear + kept) in text
    assert text.count("web |") == (3 if has_prefix else 0)


@pytest.mark.slow
def test_progress_bar_with_a_prefix_is_redrawn_in_place(masters, shell, tmp_path):
    bar = "".join(f"\r\x1b[2K\x1b[1G{step:079}" for step in range(3)) + "\x1b[2K\rdone\n"
    (tmp_path / "text").write_bytes(bar.encode())
    path = masters.write(
        "log-prefix = true\nexit-when-done = true\n"
        "attach-daemon2 = name=web,cmd=cat {T}/text,restart=never\n"
    )
    with shell.terminal(str(path), columns=80) as terminal:
        _, text = terminal.wait()
    assert bar.replace("\r", "") in text.replace("\r", "")
    assert text.count("web |") == 1


def test_names_are_colored_on_a_terminal(masters, shell, tmp_path):
    """Standard output is a terminal, and standard error is a file."""
    err = tmp_path / "err"
    path = masters.write(
        "log-prefix = true\nexit-when-done = true\n"
        "attach-daemon2 = name=web,cmd=sh -c 'echo one; echo two >&2',restart=never\n"
    )
    command = ["sh", "-c", f"exec {' '.join(PROGRAM)} {path} 2> {err}"]
    terminal = Terminal(command, shell.env, 80, 24)
    try:
        code, text = terminal.wait()
    finally:
        terminal.close()
    assert (code, text) == (0, "\x1b[0;36mweb |\x1b[0m one\n")
    assert lines_of(err) == [b"web | two"]
