"""Master FIFO commands, invalid input and slots."""

import errno
import os
import socket
import stat

import pytest

from tests.support.events import Event
from tests.support.masters import is_alive, wait_file, wait_match, wait_text
from tests.support.polling import wait_until


def start(masters, extra=""):
    return masters.start(
        f"master-fifo = {{T}}/fifo0\nmaster-fifo = {{T}}/fifo1\n{extra}"
        "attach-daemon2 = cmd=sleep 1000,name=one\n"
    )


def write(path, text):
    fd = os.open(path, os.O_WRONLY | os.O_NONBLOCK)
    try:
        os.write(fd, text)
    finally:
        os.close(fd)


def write_when_open(path, text):
    """Write to a FIFO that the master has yet to create and then open."""

    def try_write():
        try:
            write(path, text)
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENXIO):
                return False
            raise
        return True

    wait_until(try_write, f"{path} has no reader")


@pytest.fixture
def fifo(tmp_path):
    return tmp_path / "fifo0"


def test_fifo_is_accessible_only_to_its_owner(masters, fifo):
    master = start(masters)
    mode = os.stat(fifo).st_mode
    assert stat.S_ISFIFO(mode)
    assert stat.S_IMODE(mode) == 0o600
    assert master.stop() == 0


def test_q_stops(masters, fifo):
    master = start(masters)
    write(fifo, b"q")
    assert master.wait() == 0
    assert master.has_event("ShutdownStarted", reason="master-fifo q", count=1)


def test_capital_q_kills(masters, fifo):
    master = masters.start(
        "master-fifo = {T}/fifo0\nattach-daemon2 = cmd={D}/ignore_term.sh,name=one,stop_timeout=600"
    )
    master.wait_output("settled")
    write(fifo, b"Q")
    assert master.wait() == 0
    assert master.has_line("sending SIGKILL to all")


@pytest.mark.parametrize(("byte", "words"), [(b"r", ""), (b"R", " without a graceful stop")])
def test_r_reloads(masters, fifo, byte, words):
    master = start(masters)
    old = master.pid_of("one")
    write(fifo, byte)
    master.wait_event("ReloadStarted", reason=f"master-fifo {byte.decode()}", brutal=bool(words))
    master.wait_event("ReloadCompleted")
    assert master.pid_of("one") != old
    assert master.stop() == 0


def test_s_logs_daemon_states(masters, fifo):
    master = start(masters)
    write(fifo, b"s")
    master.wait_line(rf"one: up, pid {master.pid_of('one')}")
    assert master.stop() == 0


def test_l_reopens_the_log_and_capital_l_rotates_it(masters, fifo):
    log = masters.directory / "log"
    master = masters.begin(
        "master-fifo = {T}/fifo0\nlogto = {T}/log\nattach-daemon2 = cmd=sleep 1000,name=one\n"
    )
    wait_text(log, Event("StartupCompleted"))
    log.rename(masters.directory / "moved")
    write(fifo, b"ls")
    wait_text(log, "one: up")
    assert "ready: " not in log.read_text()
    write(fifo, b"Ls")
    rotated = wait_match(masters.directory, "log.*")
    wait_file(log)
    wait_text(log, "one: up")
    assert rotated.name.removeprefix("log.").isdigit()
    assert "one: up" in rotated.read_text()
    assert master.stop() == 0
    assert "exit status 0" in log.read_text()


def test_l_reports_missing_log_file(masters, fifo):
    master = start(masters)
    write(fifo, b"l")
    master.wait_line("no log file to reopen")
    assert master.stop() == 0


def test_capital_p_writes_the_pidfile_again(masters, fifo):
    master = start(masters, "pidfile = {T}/pid\n")
    path = masters.directory / "pid"
    path.unlink()
    write(fifo, b"P")
    wait_file(path)
    assert path.read_text() == f"{master.pid}\n"
    assert master.stop() == 0


def test_p_is_ignored_with_a_message(masters, fifo):
    master = start(masters)
    write(fifo, b"p")
    master.wait_event("RequestIgnored", request="master-fifo p")
    assert master.stop() == 0


def test_several_commands_in_one_write_are_all_executed(masters, fifo):
    master = start(masters)
    write(fifo, b"sps")
    master.wait_line("one: up")
    master.wait_event("RequestIgnored", request="master-fifo p")
    master.wait_line("one: up")
    assert master.stop() == 0


def test_garbage_is_ignored(masters, fifo):
    master = start(masters)
    pid = master.pid_of("one")
    write(fifo, bytes(b for b in range(256) if chr(b) not in "qQrRslLpP0123456789") * 4)
    write(fifo, b"\n\0 s\n")
    master.wait_line("one: up")
    assert is_alive(pid)
    assert master.stop() == 0
    master.expect_silence("Traceback|master-fifo")


def test_slots_are_switched(masters, fifo):
    master = start(masters)
    other = masters.directory / "fifo1"
    assert not other.exists()
    write(fifo, b"1")
    write_when_open(other, b"s")
    master.wait_line("one: up")
    # The first FIFO no longer has a reader.
    with pytest.raises(OSError, match="No such device or address"):
        write(fifo, b"q")
    write(other, b"9")
    master.wait_line("master-fifo 9: no such slot")
    write(other, b"0s")
    assert master.stop() == 0


def test_stale_fifo_is_replaced(masters, fifo):
    os.mkfifo(fifo)
    inode = os.stat(fifo).st_ino
    master = start(masters)
    assert os.stat(fifo).st_ino != inode or stat.S_IMODE(os.stat(fifo).st_mode) == 0o600
    write(fifo, b"q")
    assert master.wait() == 0


def test_regular_file_at_the_fifo_path_is_not_removed(masters, fifo):
    fifo.write_text("precious")
    master = masters.begin("master-fifo = {T}/fifo0\nattach-daemon2 = cmd=sleep 1000,name=one")
    assert master.wait() == 125
    assert master.has_line(rf"master-fifo {fifo}: File exists; the file is not a FIFO; remove it")
    assert fifo.read_text() == "precious"


def test_vacuum_removes_the_pipes(masters, fifo):
    master = start(masters, "vacuum = true\n")
    assert master.stop() == 0
    assert not fifo.exists()


def test_vacuum_spares_a_pipe_that_another_master_has_taken_over(masters, fifo):
    master = start(masters, "vacuum = true\n")
    fifo.unlink()
    os.mkfifo(fifo)
    with fifo.open("r+b", buffering=0):
        assert master.stop() == 0
    assert fifo.exists()


def test_start_that_is_refused_leaves_no_pipe(masters, fifo):
    """The address is already in use, which is detected after the FIFO is created."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        text = f"master-fifo = {fifo}\nvacuum = true\nstats = 127.0.0.1:{port}\n"
        master = masters.begin(f"{text}attach-daemon = sleep 1000\n")
        master.wait_line("stats .* Address already in use")
        assert master.wait() == 125
    assert not master.has_line("(internal|unexpected) error")
    assert not fifo.exists()


def test_reload_switches_to_new_fifo(masters, fifo):
    master = start(masters)
    masters.write("master-fifo = {T}/other\nattach-daemon2 = cmd=sleep 1000,name=one\n")
    write(fifo, b"r")
    master.wait_event("ReloadCompleted")
    write_when_open(masters.directory / "other", b"q")
    assert master.wait() == 0
