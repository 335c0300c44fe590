"""`lowsuper attach`."""

from __future__ import annotations

import os
import subprocess
import sys
from time import monotonic

import pytest

from lowsuper.client import Client, ClientError, WaitTimeoutError
from tests.support import control
from tests.support.masters import DEADLINE, Master, find_program, is_alive
from tests.support.polling import wait_until
from tests.support.shell import Shell

PROGRAM = "answer = 6\nbreakpoint()\nprint('left with', answer)\n"


def daemon(command: str, keys: str = "") -> str:
    return f"[daemon:app]\ncommand = {command}\nstdin = pipe\nrestart = never\n{keys}\n"


def connect(masters) -> Client:
    return Client(control.socket_of(masters), end=monotonic() + 4 * DEADLINE)


def attach(masters, data: bytes) -> subprocess.CompletedProcess:
    command = [*Master.program, "attach", "app", "-n", control.socket_of(masters)]
    return subprocess.run(command, input=data, capture_output=True, timeout=DEADLINE, check=False)


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["", "log = {T}/log", "log = ring"])
def test_debugger_session(masters, keys):
    (masters.directory / "app.py").write_text(PROGRAM)
    master = masters.start(daemon(f"{sys.executable} app.py", keys))
    shell = Shell(masters.runtime)
    with shell.terminal("attach", "app") as terminal:
        terminal.wait_text(r"\(Pdb\) $")
        os.write(terminal.fd, b"p answer * 7\n")
        terminal.wait_text(r"42\s+\(Pdb\) $")
        os.write(terminal.fd, b"\x04")
        assert terminal.wait()[0] == 0
    assert is_alive(master.pid_of("app"))
    with shell.terminal("attach", "app") as terminal, connect(masters) as client:
        terminal.wait_text(r"42\s+\(Pdb\) $")
        if not keys:
            client.reexec()
            os.write(terminal.fd, b"p 42 + 1\n")
            terminal.wait_text("43")
        os.write(terminal.fd, b"continue\n")
        terminal.wait_text("left with 6")
        assert terminal.wait()[0] == 0


def test_input_larger_than_the_pipe_arrives_unchanged(masters):
    data = bytes(range(256)) * 1024 + b"end\n"
    masters.start(daemon("sh -c 'sleep 0.3; exec cat > {T}/copy'", "log = null"))
    assert attach(masters, data).returncode == 0
    copy = masters.directory / "copy"
    wait_until(lambda: copy.exists() and copy.read_bytes() == data, "the input has not arrived")


def test_daemon_that_does_not_read_blocks_only_the_client(masters):
    masters.start(daemon("sleep 1000"))
    with connect(masters) as client:
        with pytest.raises(WaitTimeoutError):
            client.send_input("app", "line\n" * 100_000, timeout=0.1)
        client.stop("app")
    assert attach(masters, b"").returncode == 7


def test_daemon_without_a_pipe_is_refused(masters):
    masters.start("[daemon:app]\ncommand = sleep 1000\n")
    with connect(masters) as client, pytest.raises(ClientError, match="stdin = pipe"):
        client.send_input("app", "line\n")


@pytest.mark.parametrize(
    ("command", "size", "status"),
    [("head -c 100000", 1_000_000, 1), ("read line; exit 3", 10, 1), ("read line", 1, 0)],
    ids=["unsent", "unread after a crash", "quit"],
)
def test_exit_is_an_error_if_it_loses_input(masters, command, size, status):
    masters.start(daemon(command, "log = null"))
    assert attach(masters, b"\n" * size).returncode == status


def test_terminal_shows_output_that_is_split_between_writes(masters):
    script = r"printf 'one\303'; read x; printf '\251two\033[3'; read x; printf '1mend\r\n'; read x"
    (masters.directory / "app.sh").write_text(script)
    masters.start(daemon("sh app.sh"))
    with Shell(masters.runtime).terminal("attach", "app") as terminal:
        for text in ("one", "\xe9two", r"end(\x1b\[m)?\r?\n"):
            terminal.wait_text(text)
            os.write(terminal.fd, b"\n")
        code, output = terminal.wait()
    assert code == 0
    assert "\\" not in output


@pytest.mark.slow_matrix
@pytest.mark.parametrize("keys", ["", "log = {T}/log", "log = {T}/log\nlog_timestamps = true"])
def test_attach_in_stop_command_does_not_repeat_the_log(masters, keys):
    stop = f"stop_command = echo stop | {sys.executable} -m lowsuper attach app\nstopsignal = none"
    masters.start(daemon('echo started; read line; echo "got $line"', f"{stop}\n{keys}"))
    with connect(masters) as client:
        client.stop("app")
        text = "\n".join(client.logs("app", 100))
    assert (text.count("started"), text.count("got stop")) == (1, 1)


@pytest.mark.slow
def test_ruby_debugger_reads_piped_input_although_it_writes_to_a_terminal(masters):
    ruby = find_program("ruby")
    script = 'puts "terminal: #{$stdout.tty?}"; answer = 617; require "debug"; binding.break'
    (masters.directory / "app.rb").write_text(script)
    keys = f"env = TERM=xterm\nenv = HOME={masters.directory}"
    path = masters.write(daemon(f"{ruby} {masters.directory}/app.rb", keys))
    shell = Shell(masters.runtime)
    with shell.terminal(str(path)) as terminal:
        terminal.wait_text("terminal: true")
        with connect(masters) as client:
            client.send_input("app", b"answer * 2\n")
        terminal.wait_text("1234")
        shell.pipe("shutdown")
        assert terminal.wait()[0] == 0
