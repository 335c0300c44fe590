"""The logger under a real master: rotation, ring buffers and crash recovery."""

from __future__ import annotations

import os
import re
import signal
import sys
from itertools import pairwise
from pathlib import Path

import pytest

from lowsuper.log.streams import read_ring
from tests.support.live.logs import read_all, wait_logger
from tests.support.masters import needs_root, status_of, wait_gone
from tests.support.polling import wait_until

pytestmark = needs_root

PYTHON = sys.executable


def numbers_of(lines: list[bytes]) -> list[int]:
    return [int(line[:10]) for line in lines if re.match(rb"\d{10} x+$", line)]


def start(masters, text: str, *arguments, **keywords):
    return masters.start(f"state-dir = {{T}}/state\n{text}", *arguments, **keywords)


def writer(name: str, first: int, count: int, *more: object, **keys: object) -> str:
    command = " ".join(map(str, (PYTHON, "{D}/write_lines.py", first, count, *more)))
    items = "".join(f",{key}={value}" for key, value in keys.items())
    return f"attach-daemon2 = name={name},cmd={command}{items}\n"


@pytest.fixture
def done(tmp_path):
    return tmp_path / "done"


def wait_done(path: Path) -> None:
    wait_until(path.exists, "the daemon did not write all that it had to", 60.0)


def wait_lines(path: Path, count: int) -> list[bytes]:
    """Wait until a log and its backups have so many lines, and return them."""

    def enough():
        try:
            lines = read_all(path)
        except FileNotFoundError, AssertionError:
            return None  # in the middle of a rotation
        return lines if len(lines) >= count else None

    return wait_until(enough, f"{path} did not get {count} lines")


def wait_numbers(path: Path, last: int) -> list[int]:
    """Wait until the line numbered `last` is written, and return the numbers of all lines."""
    wait_until(lambda: numbers_of(wait_lines(path, 1)[-1:]) == [last], "no last line")
    return numbers_of(read_all(path))


@pytest.mark.slow
def test_rotation_at_full_speed_loses_and_splits_no_line(masters, tmp_path, done):
    path, count = tmp_path / "web.log", 600_000
    start(masters, writer("web", 0, count, 100, done, log=path, log_maxsize="3M", log_backups=99))
    wait_done(done)
    lines = wait_lines(path, count)
    assert numbers_of(lines) == list(range(count))
    sizes = [file.stat().st_size for file in tmp_path.glob("web.log.*")]
    assert len(sizes) >= 18
    assert max(sizes) <= 3 << 20 < min(sizes) + 200


def test_rotation_keeps_the_configured_backups_and_the_mode(masters, tmp_path, done):
    path = tmp_path / "web.log"
    path.write_text("old\n")
    path.chmod(0o600)
    start(masters, writer("web", 0, 2000, 100, done, log=path, log_maxsize="8k", log_backups=3))
    wait_done(done)
    kept = wait_numbers(path, 1999)
    files = sorted(file.name for file in tmp_path.glob("web.log*"))
    assert files == ["web.log", "web.log.1", "web.log.2", "web.log.3"]
    assert {file.stat().st_mode & 0o777 for file in tmp_path.glob("web.log*")} == {0o600}
    assert kept == list(range(2000 - len(kept), 2000))


def test_line_that_is_longer_than_a_file_stays_whole(masters, tmp_path, done):
    path = tmp_path / "web.log"
    start(masters, writer("web", 0, 20, 9000, done, log=path, log_maxsize="4k", log_backups=99))
    wait_done(done)
    assert numbers_of(wait_lines(path, 20)) == list(range(20))


def test_log_of_the_master_is_rotated_by_age(masters, tmp_path):
    options = "state-dir = {T}/state\nlogto = {T}/all.log\nlog-max-age = 200ms\n"
    masters.begin(options + "attach-daemon = sleep 1000\n")
    wait_until(lambda: list(tmp_path.glob("all.log.*")), "it was not rotated")


def test_log_is_rotated_by_age(masters, tmp_path, done):
    path = tmp_path / "web.log"
    keys = {"log": path, "log_max_age": "200ms", "log_backups": 3}
    start(masters, writer("web", 0, 1, 100, done, **keys))  # more lines could span two files
    wait_done(done)
    wait_until(Path(f"{path}.1").exists, "it was not rotated")
    assert numbers_of(wait_lines(path, 1)) == [0]
    assert not Path(f"{path}.2").exists()  # an empty file is not rotated by age


@pytest.mark.slow
def test_output_survives_the_logger(masters, tmp_path, done):
    path, count = tmp_path / "web.log", 300_000
    keys = {"log": path, "log_maxsize": "2M", "log_backups": 99}
    master = start(masters, writer("web", 0, count, 100, done, **keys))
    for _ in range(2):
        pid = wait_logger(tmp_path)
        os.kill(pid, signal.SIGKILL)
        wait_gone(pid)
    master.wait_line("the logger exited")
    wait_done(done)
    numbers = wait_numbers(path, count - 1)
    # A killed logger loses nothing, but what it was writing may be repeated; see lowsuper-log(5).
    assert list(dict.fromkeys(numbers)) == list(range(count))
    assert sum(later <= earlier for earlier, later in pairwise(numbers)) <= 2
    master.expect_silence("web: pid")


@pytest.mark.slow
def test_smart_daemon_keeps_logging_whichever_process_is_killed(masters, tmp_path):
    masters.allow_survivors()
    path = tmp_path / "db.log"
    script = tmp_path / "tick.sh"
    script.write_text("n=0; while :; do n=$((n+1)); echo tick $n || exit 7; sleep 0.01; done\n")
    text = (
        f"attach-daemon2 = name=db,cmd=sh {script},pidfile={tmp_path}/db.pid,daemonize=true,"
        f"log={path},log_maxsize=64k,log_backups=99\n"
    )

    def last() -> int:
        lines = path.read_bytes().splitlines() if path.exists() else []
        return int(lines[-1].split()[1]) if lines else 0

    def wait_more(what: str) -> None:
        before = last()
        wait_until(lambda: last() > before + 3, what)

    master = masters.start(text)
    pid = master.pid_of("db")
    wait_more("it does not write")
    first = wait_logger(tmp_path)
    master.kill()
    wait_more("it does not write without a master")
    assert wait_logger(tmp_path) == first
    master = masters.start(text)
    assert master.pid_of("db") == pid
    wait_more("it does not write with the next master")
    assert wait_logger(tmp_path) == first, "the next master did not take over the logger"
    os.kill(first, signal.SIGKILL)
    wait_more("it does not write with the next logger")
    second = wait_logger(tmp_path)
    assert second != first
    master.kill()
    os.kill(second, signal.SIGKILL)
    wait_gone(second)
    assert Path(f"/proc/{pid}").exists()
    masters.start(text)
    wait_more("it does not write after both were killed")
    assert Path(f"/proc/{pid}").exists(), "it died of a broken pipe"
    numbers = [int(line.split()[1]) for line in path.read_bytes().splitlines()]
    numbers = list(dict.fromkeys(numbers))  # what a killed logger was writing may be repeated
    assert numbers == list(range(1, len(numbers) + 1)), "a line is missing"


def test_logger_exits_and_cleans_up_without_writers(masters, tmp_path, done):
    path = tmp_path / "web.log"
    master = start(masters, writer("web", 0, 100, 100, done, log=path, log_maxsize="1M"))
    wait_done(done)
    pid = wait_logger(tmp_path)
    master.kill()
    wait_gone(pid)
    assert len(read_all(path)) == 100
    assert list((tmp_path / "state").glob("log-*")) == []


def test_full_disk_does_not_block_and_is_recorded_in_the_log(masters, tmp_path, done):
    place = tmp_path / "small"
    place.mkdir()
    text = writer("web", 0, 20_000, 100, done, log=f"{place}/web.log", log_maxsize="900k")
    script = f'mount -t tmpfs -o size=256k tmpfs {place} && exec "$@"'
    prefix = ("unshare", "-m", "sh", "-c", script, "sh")
    master = start(masters, text, prefix=prefix)
    master.wait_line("web: log .*: No space left on device; dropping lines")
    wait_done(done)
    logger = wait_logger(tmp_path)
    wait_until(lambda: status_of(logger)["State"].startswith("S"), "the logger is still busy")
    inside = Path(f"/proc/{master.pid}/root{place}")
    log = inside / "web.log"
    numbers = numbers_of(log.read_bytes().splitlines())
    assert numbers == list(range(len(numbers)))
    assert log.read_bytes().endswith(b"\n")
    os.truncate(log, 0)
    found = master.wait_line(r"web: log .*: writing resumed; lines dropped: (\d+)")
    assert int(found[1]) == 20_000 - len(numbers)
    expected = f"lowsuper: lines dropped: No space left on device: {found[1]}\n"
    wait_until(lambda: log.read_text() == expected, "the file does not say so")


@pytest.mark.parametrize("keys", ["control = true", "restart = never\non_give_up = exit"])
def test_ring_stays_out_of_the_output_of_a_master_that_its_daemon_ends(masters, keys):
    """A ring is chosen for output that the readers of the master's log must not see."""
    (masters.directory / "app").write_text("echo password hunter2; exit 3")
    daemon = f"[daemon:app]\ncommand = sh app\nlog = ring\n{keys}\n"
    master = masters.begin(f"[lowsuper]\nedition = 2\nstate-dir = {{T}}/state\n{daemon}")
    master.wait_event("DaemonDied", name="app", status=3 << 8)
    assert master.wait() != 0
    master.wait_end_of_output()
    assert "hunter2" not in master.text


def test_ring_keeps_the_last_lines_and_survives(masters, tmp_path, done):
    text = writer("web", 0, 10_000, 100, done, log="ring:64k")
    master = start(masters, text)
    wait_done(done)
    (ring,) = (tmp_path / "state").glob("log-*/web.ring")
    fd = os.open(ring, os.O_RDONLY)
    try:
        wait_until(lambda: read_ring(fd)[1] == 1_000_000, "not all came")
        data, total = read_ring(fd)
        assert len(data) == 64 << 10
        assert numbers_of(data.splitlines()[1:])[-1] == 9_999
        assert read_ring(fd, total) == (b"", total)
        assert read_ring(fd, total - 100)[0] == data[-100:]
    finally:
        os.close(fd)
    master.stop()


def test_master_log_is_rotated_with_daemon_output(masters, tmp_path, done):
    path = tmp_path / "all.log"
    text = f"logto = {path}\nlog-maxsize = 64k\nlog-backups = 99\n" + writer(
        "web", 0, 5000, 100, done
    )
    masters.begin(f"state-dir = {{T}}/state\n{text}", wrap_output=True)
    wait_done(done)
    lines = wait_lines(path, 5002)  # two of the master's: started, and ready
    assert any(b"ready:" in line for line in lines)
    assert numbers_of(lines) == list(range(5000))
    assert len(list(tmp_path.glob("all.log.*"))) > 5


def test_final_output_is_kept_when_the_logger_was_killed(masters, tmp_path):
    path = tmp_path / "all.log"
    text = f"logto = {path}\nlog-maxsize = 64k\nattach-daemon = sleep 1000\n"
    master = masters.begin(f"state-dir = {{T}}/state\n{text}")
    wait_until(lambda: path.exists() and b"ready:" in path.read_bytes(), "it does not start")
    logger = wait_logger(tmp_path / "state")
    os.kill(logger, signal.SIGKILL)
    wait_gone(logger)
    assert master.stop() == 0
    wait_until(lambda: b"shutdown complete" in path.read_bytes(), "its last words are lost")


def test_touch_rotates_and_uwsgi_names_are_kept(masters, tmp_path, done):
    path, touch = tmp_path / "all.log", tmp_path / "touch"
    touch.touch()
    text = f"logto = {path}\nlog-maxsize = 1M\nlog-backupname = {tmp_path}/old\n"
    text += f"touch-logrotate = {touch}\n" + writer("web", 0, 10, 100, done)
    masters.begin(f"state-dir = {{T}}/state\n{text}")
    wait_done(done)
    wait_until(lambda: b"ready:" in path.read_bytes(), "it does not start")
    wait_until(lambda: len(numbers_of(read_all(path))) == 10, "the output did not reach the log")
    touch.write_text("now")
    wait_until((tmp_path / "old").exists, "it was not rotated")
    assert numbers_of((tmp_path / "old").read_bytes().splitlines()) == list(range(10))


def test_log_that_is_unavailable_fails_the_start(masters, tmp_path):
    text = writer("web", 0, 1, log=f"{tmp_path}/no/web.log", log_maxsize="1M")
    master = start(masters, text)
    assert master.has_line(r"web: log .*/no/web.log: No such file or directory; retrying")
    assert master.stop() == 0
