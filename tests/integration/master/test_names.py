"""Reordering configuration lines does not affect unchanged daemons."""

from __future__ import annotations

import signal
import sys

import pytest

from tests.support.control import Client, socket_of
from tests.support.legion.legions import SOLE, Journal
from tests.support.masters import RUNTIME, Masters, is_alive, quote, wait_gone
from tests.support.shell import Shell


@pytest.fixture
def shell(masters, monkeypatch):
    monkeypatch.setenv(RUNTIME, str(masters.runtime))
    return Shell(masters.runtime)


def smart(name: str) -> str:
    return f"smart-attach-daemon2 = {{T}}/{name}.pid sleep 10{ord(name)}\n"


def plain(name: str) -> str:
    return f"attach-daemon = sleep 20{ord(name)}\n"


def pid_in(masters: Masters, name: str) -> int:
    return int((masters.directory / f"{name}.pid").read_text())


def test_moved_lines_do_not_affect_other_daemons(masters, shell):
    masters.allow_survivors()
    master = masters.start(smart("a") + smart("b") + plain("x") + plain("y"))
    a, b = pid_in(masters, "a"), pid_in(masters, "b")
    x = master.pid_of("sleep-3")

    def check() -> None:
        assert (a, b) == (pid_in(masters, "a"), pid_in(masters, "b"))
        assert is_alive(a)
        assert is_alive(b)
        master.expect_silence("Errno")

    # On SIGHUP, uWSGI 2.0 restarts the plain daemons in these lines and keeps the smart ones.
    for text in (
        smart("c") + smart("a") + smart("b") + plain("x") + plain("y"),
        smart("c") + smart("b") + smart("a") + plain("y") + plain("x"),
        smart("b") + smart("a") + plain("x"),
    ):
        masters.write(text)
        master.signal(signal.SIGHUP)
        master.wait_event("ReloadCompleted")
        wait_gone(x)
        x = master.pid_of("sleep-3")
        check()

    masters.write(plain("z") + smart("a") + plain("x") + smart("b"))
    assert shell.pipe("diff").stdout.splitlines()[:2] == ["+ sleep-4", "plan:"]
    assert shell.pipe("apply").stdout.splitlines()[:-1] == ["+ sleep-4"]
    check()
    assert is_alive(x)

    # A new master knows none of the names, and finds each by its pidfile.
    master.stop()
    master = masters.start(smart("d") + smart("b") + smart("a"))
    assert (master.pid_of("sleep-2"), master.pid_of("sleep-3")) == (b, a)
    assert pid_in(masters, "d") not in (a, b)
    check()


@pytest.mark.slow
def test_rotated_pidfiles_release_no_run_twice(masters, shell):
    masters.allow_survivors()

    def write(*pidfiles: str) -> str:
        return "".join(
            f"attach-daemon2 = name=d{number},cmd=sleep 10{ord(name)},daemonize=true,"
            f"pidfile={{T}}/{name}.pid\n"
            for number, name in enumerate(pidfiles)
        )

    master = masters.start(write("a", "b", "c"))
    for pidfiles in ("zabc", "abc", "ba"):
        masters.write(write(*pidfiles))
        assert shell.pipe("apply").returncode == 0
        assert shell.pipe("wait", "--all", "--running").returncode == 0
    master.expect_silence("Errno")


@pytest.mark.parametrize("way", ["apply", "reload"])
def test_replacement_starts_after_predecessor_exits(masters, shell, way):
    """Otherwise the renamed daemon would fail to bind its port."""
    journal = Journal(masters.directory / "journal")

    def text(name: str) -> str:
        command = quote(sys.executable, "-I", "-S", SOLE, journal.path, "end=INT")
        return f"[lowsuper]\n[daemon:{name}]\ncommand = {command}\nstop_timeout = 1\n"

    master = masters.start(text("old"))
    old = journal.wait(1)
    masters.write(text("new"))
    if way == "apply":
        assert shell.pipe("apply").stdout.splitlines()[:-1] == ["+ new", "- old"]
    else:
        master.signal(signal.SIGHUP)
        master.wait_event("ReloadCompleted")
    journal.wait(2)
    assert not is_alive(old)
    journal.check()


JOB = "[daemon:job]\ncommand = sh -c 'echo parent=$PARENT_LOWSUPER'\ntype = oneshot\n"


@pytest.mark.parametrize("env", [{}, {"PARENT_LOWSUPER": "1:/outer.sock"}], ids=["top", "nested"])
def test_variable_survives_a_reexec(masters, env):
    """Daemons find their master through PARENT_LOWSUPER, also after a re-exec."""
    master = masters.begin(JOB, env=env)
    expected = f"{master.pid}:{socket_of(masters)}"
    assert master.wait_output(r"parent=(\S*)")[1] == expected
    with Client(socket_of(masters)) as client:
        client.wait("stopped", "job")
        client.done("reexec")
        client.done("start", "job")
    assert master.wait_output(r"parent=(\S*)")[1] == expected
    assert master.stop() == 0
