"""Every line of output arrives whole, or is counted as lost."""

from __future__ import annotations

import os
import re
import resource
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from lowsuper.log import drain
from tests.support.control import Client, socket_of
from tests.support.live.installed import install
from tests.support.live.logs import find_tee
from tests.support.masters import (
    DEADLINE,
    RUNTIME,
    needs_root,
    send,
    wait_child,
    wait_gone,
)
from tests.support.polling import wait_until
from tests.support.releases import REEXEC_RELEASES, find_place, find_source, install_release
from tests.support.spawn.spawning import poll_fd, read_all

pytestmark = needs_root

LINES = 20_000  # of seq(1): more than a pipe holds, less than the tee buffers
WRITER = f"[daemon:web]\ncommand = seq {LINES}; touch {{T}}/done; exec sleep 1000\n"
EXPECTED = b"".join(b"%d\n" % (number + 1) for number in range(LINES))


def count_lost(log: str) -> int:
    return sum(map(int, re.findall(r"(\d+) lines", log)))


@pytest.fixture
def piped(masters, tmp_path):
    """Return a function that starts a master and returns it with the pipe of its output."""
    read_fd, write_fd = os.pipe()

    def start(text, begin=masters.begin, *, merge=False):
        with (tmp_path / "log").open("wb") as log, open(write_fd, "wb") as pipe:
            master = begin(text, wrap_output=False, stdout=pipe, stderr=pipe if merge else log)
        wait_until((tmp_path / "done").exists, "the daemon did not finish writing")
        return master, read_fd

    yield start
    os.close(read_fd)


def check_paused_reader(master, read_fd):
    master.signal(signal.SIGTERM)
    assert not poll_fd(master.pidfd, timeout_ms=2500)
    assert read_all(read_fd) == EXPECTED
    assert master.wait() == 0


def test_exit_waits_for_a_paused_reader(piped):
    check_paused_reader(*piped(WRITER))


@pytest.mark.slow
@pytest.mark.parametrize("commit", REEXEC_RELEASES)
def test_exit_waits_with_the_tee_of_an_earlier_release(
    masters, piped, tmp_path, tmp_path_factory, commit
):
    source = find_source(commit, find_place(tmp_path_factory.getbasetemp()))
    release = install_release(source, tmp_path / "old")
    program = tmp_path / "installed"
    program.symlink_to(release.program)
    earlier = type("EarlierMaster", (release.master,), {"program": (str(program),)})

    def begin(text, **options):
        env = {RUNTIME: str(masters.runtime)}
        return masters.adopt(earlier(str(masters.write(text)), cwd=tmp_path, env=env, **options))

    command = "trap 'echo last; exit' TERM; sleep 1000 & wait"
    logged = f"[daemon:db]\ncommand = {command}\nlog = {{T}}/db.log\nlog_maxsize = 1M\n"
    master, read_fd = piped(WRITER + logged, begin)
    tee = find_tee(master)
    install(tmp_path)
    with Client(socket_of(masters)) as client:
        client.done("reexec")
    assert find_tee(master) == tee
    check_paused_reader(master, read_fd)
    assert "last" in (tmp_path / "db.log").read_text()


def test_tee_of_a_killed_master_waits_for_a_paused_reader(piped):
    master, read_fd = piped(WRITER)
    master.kill()
    assert not poll_fd(read_fd, 0, timeout_ms=1500)  # no hang-up
    assert read_all(read_fd) == EXPECTED


@pytest.mark.slow_matrix
@pytest.mark.parametrize("merge", [False, True])
@pytest.mark.parametrize("pause_ms", [0, 500])
def test_second_stop_signal_gives_up_and_counts_the_rest(piped, tmp_path, merge, pause_ms):
    master, read_fd = piped(WRITER, merge=merge)
    master.signal(signal.SIGTERM)
    assert not poll_fd(master.pidfd, timeout_ms=pause_ms)
    master.signal(signal.SIGINT)
    master.wait(drain.TIMEOUT / 2)
    text = read_all(read_fd).decode() + (tmp_path / "log").read_text()
    assert 0 < count_lost(text) == LINES - len(re.findall(r"(?m)^\d+$", text))


def test_timeout_counts_from_the_last_progress(monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(drain, "monotonic", lambda: clock[0])
    waiter = drain.DrainTimeout(1)
    for clock[0], position in ((0, 1), (29, 1), (29.5, 2), (59, 2)):
        assert waiter.wait(position)
    clock[0] = 60
    assert not waiter.wait(2)
    assert not waiter.wait(3), "the master's own log must not wait a second time"


@pytest.mark.parametrize("prefix", ["false", "true"])
def test_lines_stay_whole_when_the_reader_is_slow(piped, tmp_path, prefix):
    script = tmp_path / "write.sh"
    script.write_text('touch "$2"; for i in $(seq 2000); do echo "$1"; done')
    text = f"[uwsgi]\nlog-prefix = {prefix}\n"
    for name in "abc":
        text += f"[daemon:{name}]\ntype = oneshot\n"
        text += f"command = sh {script} {name * 199} {{T}}/done\n"
    text += "[daemon:z]\ncommand = true\nrequires = a b c\ncontrol = true\n"
    master, read_fd = piped(text, merge=True)
    data = b""
    while poll_fd(read_fd) and (part := os.read(read_fd, 16384)):
        data += part
        poll_fd(master.pidfd, timeout_ms=5)
    lines = [line for line in data.decode().splitlines() if not line.startswith("lowsuper: ")]
    label = "{} | " if prefix == "true" else ""
    assert Counter(lines) == {label.format(name) + name * 199: 2000 for name in "abc"}


@pytest.mark.parametrize("limit", ["--fsize=100000", "--fsize=250000", "--as=120000000"])
def test_output_arrives_under_resource_limits(masters, limit):
    text = "".join(f"[daemon:{name}]\ncommand = echo hello; exec sleep 1000\n" for name in "ab")
    master = masters.begin(text, prefix=("prlimit", limit))
    master.wait_output("^hello$")
    master.wait_output("^hello$")
    assert master.stop() == 0


@pytest.mark.parametrize("recovers", [False, True])
@pytest.mark.parametrize("process", ["tee", "logger"])
def test_lines_that_a_file_refuses_are_counted(masters, tmp_path, process, recovers):
    """A file size limit fails writes as a full disk does, and can be lifted again."""
    out, log = tmp_path / "out", tmp_path / "log"
    steps = (f"seq {LINES}; touch {{T}}/done", "echo 0; touch {T}/done2")
    command = "".join(f"read x <{{T}}/go{n}; {step}; " for n, step in enumerate(steps))
    text = f"[daemon:web]\ncommand = {command}exec sleep 1000\n"
    if process == "logger":
        text += f"log = {out}\nlog_maxsize = 1M\n"
    for n in range(2):
        os.mkfifo(tmp_path / f"go{n}")
    with out.open("wb") as first, log.open("wb") as second:
        master = masters.begin(text, wrap_output=False, stdout=first, stderr=second)
    pid = wait_child(master.pid, f"lowsuper-{process}")
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (1002, resource.RLIM_INFINITY))
    (tmp_path / "go0").write_text("\n")
    wait_until((tmp_path / "done").exists, "the daemon is blocked")
    wait_until(lambda: "File too large" in log.read_text(), "the error is not reported")
    if recovers:
        wait_until(lambda: ") S " in Path(f"/proc/{pid}/stat").read_text(), "it is still busy")
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
        (tmp_path / "go1").write_text("\n")
        wait_until((tmp_path / "done2").exists, "the daemon is blocked")
    assert master.stop() == 0
    written = [line for line in out.read_bytes().splitlines(True) if line[:1].isdigit()]
    assert EXPECTED.startswith(b"".join(line for line in written if line != b"0\n"))
    assert re.search(rf"\b{LINES + recovers - len(written)}\b", log.read_text())


def test_lines_survive_the_death_of_both_daemon_and_logger(masters, tmp_path):
    os.mkfifo(tmp_path / "go")
    master = masters.start(
        "[daemon:web]\ncommand = read x <{T}/go; echo last\ncontrol = true\n"
        "log = {T}/out\nlog_maxsize = 1M\n"
    )
    logger, daemon = wait_child(master.pid, "lowsuper-logger"), master.pid_of("web")
    master.signal(signal.SIGSTOP)
    send(logger, signal.SIGKILL)
    wait_gone(logger)
    (tmp_path / "go").write_text("\n")
    wait_gone(daemon)
    master.signal(signal.SIGCONT)
    master.wait()
    wait_until(lambda: (tmp_path / "out").read_text() == "last\n", "the line is lost")


def test_own_log_has_no_fragment_and_its_count_survives_reexec(tmp_path):
    script = """
from resource import RLIM_INFINITY, RLIMIT_FSIZE, setrlimit
from lowsuper.log.master import MasterLog

log, successor = MasterLog(), MasterLog(line_format="json")
setrlimit(RLIMIT_FSIZE, (20, RLIM_INFINITY))
for _ in range(3):
    log.put("line")
log.drain()
successor.resume(log.save_state())
setrlimit(RLIMIT_FSIZE, (RLIM_INFINITY, RLIM_INFINITY))
successor.drain()
"""
    with (tmp_path / "log").open("wb") as log:
        subprocess.run([sys.executable, "-Bc", script], stderr=log, check=True, timeout=DEADLINE)
    first, report = (tmp_path / "log").read_text().splitlines()
    assert (first, report[0], count_lost(report)) == ("lowsuper: line", "{", 2)
