"""The lifecycle of a smart daemon across masters, in every type of kill domain."""

from __future__ import annotations

import contextlib
import os
import random
import re
import signal
import time
from pathlib import Path

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.pidfile.records import make_key
from tests.support.effort import slow_except, times
from tests.support.events import Event, any_of, killed
from tests.support.live.descriptors import read_idle_fds
from tests.support.live.readiness import expect_idle
from tests.support.live.smart_daemons import (
    PYTHON,
    SELFD,
    SOLE,
    MarkedDaemon,
    cpu_of,
    find_running,
    pid_up,
    query_states,
    show,
)
from tests.support.masters import (
    DOMAIN_TYPES,
    NOBODY,
    Master,
    domain_type_options,
    has_cgroups,
    is_alive,
    kill_all,
    need,
    needs_root,
    own_cgroup,
    remove_cgroup,
    replace_file,
    send,
    wait_file,
    wait_gone,
    wait_text,
)
from tests.support.pidfds import P_PIDFD, pidfd_open, pidfd_send_signal
from tests.support.polling import attempts, wait_until

KINDS = ("background", "foreground", "smart2")


class Case:
    """A smart daemon `web` with a given kill domain type."""

    def __init__(self, masters, domain_type: str = "cgroup", kind: str = "background", **keys):
        masters.allow_survivors()
        self.masters, self.domain_type, self.kind = masters, domain_type, kind
        self.directory = masters.directory
        self.pidfile = self.directory / "web.pid"
        self.journal = self.directory / "journal"
        self.web = MarkedDaemon("web", self.pidfile, str(self.journal))
        words = "end=TERM end=INT"
        if kind == "smart2":
            keys["daemonize"] = "true"
        else:
            words += f" pidfile={self.pidfile}"
            words += " background" if kind == "background" else ""
        self.keys = {"freq": 2, "max_throttle": "20ms", "stop_timeout": 2} | keys
        self.command = f"{SOLE} {self.journal} {words}"

    def line(self, name: str = "web", **more) -> str:
        """Return its line of the configuration."""
        keys = {"name": name, "pidfile": self.pidfile, **self.keys, **more}
        words = [f"cmd={self.command}", *(f"{key}={value}" for key, value in keys.items() if value)]
        words += [DOMAIN_TYPES[self.domain_type]] if DOMAIN_TYPES[self.domain_type] else []
        return f"attach-daemon2 = {','.join(words)}\n"

    def config(self, **more) -> str:
        return domain_type_options(self.domain_type) + self.line(**more)

    def start(self, text: str | None = None, **keywords) -> Master:
        return self.masters.start(self.config() if text is None else text, **keywords)

    def ups(self) -> int:
        """Return the number of starts, and check that no instances overlapped."""
        text = self.journal.read_text() if self.journal.exists() else ""
        assert "clash" not in text, text
        return text.count(" up\n")

    def wait_start_count(self, count: int) -> None:
        """Wait until enough instances have recorded their start, which may lag the master."""
        wait_text(self.journal, rf"(?s)(.* up\n){{{count}}}")
        assert self.ups() == count

    def wait_one(self, master: Master, timeout: float = 20.0) -> int:
        """Wait until the daemon is reported up and has exactly one instance; return its pid."""

        def find_pid() -> int:
            pid = pid_up(query_states(master, ["web"])["web"])
            return pid if pid and self.web.running() == {pid} else 0

        return wait_until(find_pid, "there is not one daemon", timeout, master)


each_domain_type = pytest.mark.parametrize("domain_type", DOMAIN_TYPES)
each_kind = pytest.mark.parametrize("kind", KINDS)


@pytest.mark.slow
@each_domain_type
@each_kind
def test_daemon_starts_once_across_many_masters(masters, domain_type, kind):
    """The daemon survives stop, SIGKILL and reload of the master, and is adopted each time."""
    case = Case(masters, domain_type, kind)
    named = "" if domain_type in ("cgroup", "shim") else f", kill domain {domain_type}"
    master = case.start()
    pid = master.pid_of("web")
    assert case.wait_one(master) == pid
    master.signal(signal.SIGHUP)
    master.wait_event("DaemonLeftRunning", name="web", reason="reload", pid=pid, signal=None)
    assert master.wait_found("web") == pid
    assert master.stop() == 0
    assert master.has_event("DaemonLeftRunning", name="web", reason="stop", pid=pid, signal=None)
    for end in (Master.kill, Master.stop, Master.kill):
        master = case.start()
        assert master.pid_of("web") == pid
        assert master.has_line(
            rf"web: adopted, running for .*, pid {pid}(, uid \d+, gid \d+)?{named}: "
            r"recorded by lowsuper$"
        ), master.text
        end(master)
    case.wait_start_count(1)
    assert case.web.running() == {pid}


@pytest.mark.slow
@each_domain_type
@each_kind
def test_death_of_an_adopted_daemon_is_noticed_immediately(masters, domain_type, kind):
    """Detection depends on neither a timeout nor a polling interval."""
    case = Case(masters, domain_type, kind, freq=1000, stop_timeout=1000)
    case.start().kill()
    case.wait_start_count(1)
    master = case.start()
    pid = master.pid_of("web")
    kill_all([pid])
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)  # we stand in for an init, which reaps
    # The master waits only briefly for the exit status, and logs a late one separately.
    master.wait_event("DaemonDied", name="web", pid=pid, status=any_of(signal.SIGKILL, None))
    assert master.wait_started("web") != pid
    if kind != "smart2":
        wait_until(lambda: master.has_line(rf"pid {pid} was killed by SIGKILL"), "no exit status")
    case.wait_start_count(2)


@pytest.mark.slow
@each_domain_type
@each_kind
def test_master_killed_at_any_moment_of_a_start(masters, domain_type, kind):
    """However far the start got, the next master has exactly one instance."""
    case = Case(masters, domain_type, kind)
    chosen = random.Random(f"{domain_type} {kind}")
    masters.write(case.config())
    for _ in range(times(16)):
        master = masters.launch(str(masters.directory / "test.ini"))
        # The delay spans reading the configuration, starting the program and writing the pidfile.
        master._read(chosen.uniform(0.05, 0.25))
        time.sleep(chosen.uniform(0.0, 0.03))
        master.kill()
        master = case.start()
        pid = case.wait_one(master)
        master.kill()
        kill_all([pid])
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, 0)
    case.ups()


@pytest.mark.slow
@each_domain_type
@each_kind
def test_touch_restarts_the_daemon_and_all_its_processes(masters, domain_type, kind):
    case = Case(masters, domain_type, kind)
    touch = masters.directory / "touch"
    touch.write_text("")
    case.keys["touch"] = touch
    case.start().kill()
    master = case.start()
    for turn in range(2):  # first an adopted instance, then one that this master started
        pid = master.pid_of("web")
        case.wait_start_count(turn + 1)
        touch.write_text(str(turn))
        master.wait_event(
            "DaemonStopping", name="web", reason=f"touch {touch}", signal=signal.SIGTERM, pid=pid
        )
        assert master.wait_started("web") != pid
        assert not is_alive(pid)
    case.wait_start_count(3)
    assert case.journal.read_text().count("TERM") == 2


@pytest.mark.slow_matrix
@each_domain_type
def test_touch_kills_a_daemon_that_ignores_the_signal(masters, domain_type):
    """At the deadline the whole kill domain goes, of an adopted daemon too."""
    case = Case(masters, domain_type, stop_timeout="100ms")
    touch = masters.directory / "touch"
    touch.write_text("")
    case.keys["touch"] = touch
    child = masters.directory / "child"
    case.command = f"{PYTHON} {write_parent(case, child)} {case.pidfile}"
    case.web.mark = str(case.pidfile)
    master = case.start()
    pids = {master.pid_of("web")}
    pids |= wait_until(lambda: find_running(str(child)), "there is no child")
    master.kill()
    master = case.start()
    touch.write_text("now")
    new = master.wait_started("web")
    for pid in pids:
        assert not is_alive(pid)
    assert new not in pids


def write_parent(case: Case, child: Path) -> Path:
    """Write a program that ignores all signals and has a child in a session of its own."""
    path = case.directory / "parent.py"
    path.write_text(
        "import os, signal, sys, time\n"
        "signal.signal(15, signal.SIG_IGN)\n"
        "if os.fork(): os._exit(0)\n"
        "os.setsid()\n"
        "if os.fork() == 0:\n"
        "    os.setsid()\n"
        "    program = 'import time; time.sleep(1000)'\n"
        f"    os.execv(sys.executable, ['child', '-c', program, '{child}'])\n"
        "open(sys.argv[1], 'w').write(f'{os.getpid()}\\n')\n"
        "time.sleep(1000)\n"
    )
    return path


@pytest.mark.slow
@each_domain_type
@each_kind
def test_master_is_idle(masters, domain_type, kind):
    """The master sleeps after a start, after an adoption, and alongside another master."""
    case = Case(masters, domain_type, kind)

    def is_idle(master: Master) -> bool:
        query_states(master, ["web"])
        before = switches_of(master.pid)
        with contextlib.suppress(AssertionError):
            master.wait_line("never said", timeout=0.3)
        return switches_of(master.pid) - before <= 3

    master = case.start()
    wait_until(lambda: is_idle(master), "the master that started it is busy", 5)
    second = case.start(name="second.ini")
    wait_until(lambda: is_idle(second), "the master that waits is busy", 5)
    master.kill()
    second.wait_found("web")
    wait_until(lambda: is_idle(second), "the master that adopted it is busy", 5)
    if domain_type == "shim":
        # The daemon may survive if its keeper is killed externally.
        (keeper,) = [pid for pid in ancestors_of(second.pid_of("web")) if runs_helper(pid)]
        send(keeper, signal.SIGKILL)
        wait_gone(keeper)
        wait_until(lambda: is_idle(second), "the master is busy with a keeper that is gone", 5)
        case.wait_one(second)


def switches_of(pid: int) -> int:
    """Return the number of context switches of a process plus its CPU ticks."""
    text = Path(f"/proc/{pid}/status").read_text()
    switches = [int(line.split()[1]) for line in text.splitlines() if "ctxt_switches" in line]
    return switches[0] + int(cpu_of(pid) * 100)


def ancestors_of(pid: int) -> list[int]:
    found = []
    while pid > 1:
        pid = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        found.append(pid)
    return found


def runs_helper(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return "lowsuper-helper" in os.readlink(f"/proc/{pid}/exe")
    return False


@pytest.mark.slow
def test_descriptors_do_not_grow(masters):
    """Starts, adoptions, waiting masters and mismatched pidfiles leak no descriptors."""
    case = Case(masters)
    case.start().kill()
    master = case.start()
    counts = []
    for turn in range(8):
        pid = case.wait_one(master)
        counts.append(len(read_idle_fds(master.pid)))
        case.pidfile.write_text("nonsense\n")
        case.masters.start(case.config(), name="second.ini").stop()
        master.signal(signal.SIGHUP)
        assert master.wait_found("web") == pid
        if turn % 2:
            kill_all([pid])
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)
            master.wait_started("web")
    assert max(counts[3:]) <= max(counts[:3]), counts
    assert case.ups() == 5


# Two masters.


@pytest.mark.slow
@each_domain_type
@pytest.mark.parametrize("how", ["stop", "kill"])
def test_second_master_waits_and_takes_over(masters, domain_type, how):
    case = Case(masters, domain_type)
    first = case.start()
    pid = first.pid_of("web")
    second = case.start(name="second.ini")
    assert second.has_event(
        "PidfileInUse", name="web", holder=f"lowsuper with pid {first.pid} (test)"
    ), second.text
    second.signal(signal.SIGHUP)
    second.wait_event("ReloadCompleted")
    first.stop() if how == "stop" else first.kill()
    assert second.wait_found("web") == pid
    assert case.ups() == 1
    assert second.stop() == 0
    assert case.web.running() == {pid}


# Readiness failures.

NOT_READY = {
    "never": ("write=never", r"does not exist; the start command exited with 0"),
    "never-and-fails": ("write=never exit=3", r"does not exist; the start command exited with 3"),
    "foreground": (
        "foreground write=never",
        r"does not exist; .* is still running .*daemonize = true",
    ),
    "wrong": (
        "write=1",
        r"refers to pid 1 \(\S+, uid 0\), which is not trusted: the process is pid 1",
    ),
    "dead": ("write=4194303", r"refers to pid 4194303, which is not running"),
}


@pytest.mark.slow
@each_domain_type
@pytest.mark.parametrize("case_name", NOT_READY)
def test_daemon_that_does_not_become_ready(masters, domain_type, case_name):
    """The cause is logged, and each attempt is gone before the next one starts."""
    words, finding = NOT_READY[case_name]
    if case_name == "wrong" and domain_type == "pidns":
        finding = (
            r"refers to pid 1 .*which is not trusted: "
            "the process is the init of the daemon's pid namespace"
        )
    case = Case(masters, domain_type, start_timeout="300ms")
    case.command = f"{SELFD} {case.pidfile} {words}"
    case.web.mark = str(case.pidfile)
    master = masters.begin(case.config())
    for _ in range(2):
        # An attempt that times out before the program has run reports another cause.
        for _ in attempts(lambda: master.text):
            line = master.wait_event("PidfileWaitFailed", name="web").string
            if re.search(f"the pidfile {case.pidfile} {finding}", line):
                break
    # The current processes belong to one attempt, whose launcher may still be running.
    sessions = set()
    for pid in case.web.running():
        with contextlib.suppress(ProcessLookupError):
            sessions.add(os.getsid(pid))
    assert len(sessions) <= 2, show(case.web.running())
    assert master.stop() == 0


@pytest.mark.slow_matrix
@each_domain_type
def test_attempts_do_not_overlap(masters, domain_type):
    """A daemon that writes the wrong pid is stopped before the next attempt."""
    case = Case(masters, domain_type, start_timeout="500ms")
    case.command = f"{SOLE} {case.journal} background end=TERM pidfile={case.directory}/other"
    master = masters.begin(case.config())
    for _ in range(3):
        master.wait_event("PidfileWaitFailed", name="web")
    # Under load, an attempt can be stopped before it has recorded its start.
    wait_until(lambda: case.ups() >= 2, "there is no second start", master=master)
    master.stop()
    assert case.ups() >= 2


# The file.


@pytest.mark.slow_matrix
@pytest.mark.parametrize("text", ["", "nonsense\n", "1\n", None])
@pytest.mark.parametrize("kind", slow_except(KINDS, "background", "smart2"))
def test_pidfile_corrupted_while_the_daemon_runs(masters, kind, text):
    """No instance is started; a pidfile written by lowsuper is rewritten."""
    case = Case(masters, "cgroup" if has_cgroups() else "shim", kind)
    master = case.start()
    pid = master.pid_of("web")
    if text is None:
        case.pidfile.unlink()
    else:
        case.pidfile.write_text(text)
    if kind == "smart2":
        wait_until(lambda: case.web.named() == pid, "it is not written again", 10, master)
    else:
        master.wait_event("PidfileMismatch", name="web", pid=pid)
    master.kill()
    master = case.start()
    assert master.pid_of("web") == pid
    case.wait_start_count(1)


def test_unreported_exit_does_not_cause_a_pidfile_warning(masters):
    case = Case(masters, "cgroup", "smart2")
    master = case.start()
    pid = master.pid_of("web")
    master.wait_idle(0.05)  # the notice of its own write to the pidfile may still be queued
    master.signal(signal.SIGSTOP)
    replace_file(case.pidfile, f"{pid}\n")
    kill_all([pid])
    master.signal(signal.SIGCONT)
    master.wait_event("DaemonDied", name="web", pid=pid, status=killed(signal.SIGKILL))
    master.expect_no_event("PidfileMismatch")


def test_smart2_pidfile(masters):
    """The pidfile belongs to the daemon, is world-readable, and is removed when it exits."""
    case = Case(
        masters,
        "cgroup" if has_cgroups() else "shim",
        "smart2",
        max_throttle="",
        backoff="60s..60s",
    )
    master = case.start()
    pid = master.pid_of("web")
    assert case.pidfile.read_text() == f"{pid}\n"
    assert case.pidfile.stat().st_mode & 0o7777 == 0o644
    kill_all([pid])
    master.wait_event(
        "DaemonDied", name="web", pid=pid, status=killed(signal.SIGKILL), retry_delay=60 * SECOND
    )
    wait_file(case.pidfile, gone=True)
    assert master.stop() == 0


# Reloads that change the daemon.


@pytest.mark.slow_matrix
@each_domain_type
def test_daemon_removed_from_the_file_keeps_running(masters, domain_type):
    case = Case(masters, domain_type)
    master = case.start()
    pid = master.pid_of("web")
    masters.write(domain_type_options(domain_type) + "attach-daemon = {D}/say_signals.py TERM\n")
    master.signal(signal.SIGHUP)
    master.wait_event("DaemonLeftRunning", name="web", reason="reload", pid=pid, signal=None)
    master.wait_event("ReloadCompleted")
    assert is_alive(pid)
    masters.write(case.config())
    master.signal(signal.SIGHUP)
    assert master.wait_found("web") == pid
    assert case.ups() == 1


@pytest.mark.slow_matrix
@each_domain_type
def test_another_pidfile_after_a_reload(masters, domain_type):
    """A daemon whose supervision changes is stopped first, so two instances never run."""
    case = Case(masters, domain_type)
    master = case.start()
    pid = master.pid_of("web")
    moved = masters.directory / "moved.pid"
    case.command = case.command.replace(str(case.pidfile), str(moved))
    masters.write(case.config(pidfile=moved))
    master.signal(signal.SIGHUP)
    new = master.wait_started("web")
    assert not is_alive(pid)
    assert case.wait_one(master) == new
    if domain_type != "pidns":
        assert moved.read_text() == f"{new}\n"
    case.wait_start_count(2)


@pytest.mark.slow_matrix
@each_domain_type
def test_plain_becomes_smart_and_plain_again(masters, domain_type):
    case = Case(masters, domain_type, "foreground")
    plain = case.config(pidfile="", freq="")
    master = case.start(plain)
    first = master.pid_of("web")
    masters.write(case.config())
    master.signal(signal.SIGHUP)
    second = master.wait_started("web")
    assert not is_alive(first)
    assert case.wait_one(master) == second
    masters.write(plain)
    master.signal(signal.SIGHUP)
    master.wait_event("ReloadCompleted")
    third = case.wait_one(master)
    assert case.web.running() == {third}
    case.ups()
    assert master.stop() == 0


# notifypid, control, upgrade.


@pytest.mark.slow_matrix
@each_domain_type
def test_notifypid(masters, domain_type):
    """Stop and reload each signal the daemon once, without waiting for its reaction."""
    case = Case(masters, domain_type, notifypid="true", stopsignal="USR1", reloadsignal="USR2")
    master = case.start()
    pid = master.pid_of("web")
    master.signal(signal.SIGHUP)
    master.wait_event(
        "DaemonLeftRunning", name="web", reason="reload", pid=pid, signal=signal.SIGUSR2
    )
    assert master.wait_found("web") == pid
    wait_text(case.journal, "USR2")
    assert master.stop() == 0
    assert master.has_event(
        "DaemonLeftRunning", name="web", reason="stop", pid=pid, signal=signal.SIGUSR1
    )
    wait_text(case.journal, "USR1")
    words = [line.split()[1] for line in case.journal.read_text().splitlines()]
    assert words == ["up", "USR2", "USR1"]


@pytest.mark.slow_matrix
@each_domain_type
@pytest.mark.parametrize("adopted", [False, True])
def test_control_protocol(masters, domain_type, adopted):
    """When the daemon exits, the master exits with the same status."""
    case = Case(masters, domain_type, "foreground", control="true")
    case.command = f"{PYTHON} {write_seven(case)} {case.pidfile} {case.journal}"
    master = case.start()
    if adopted:
        master.kill()
        master = case.start()
    pid = master.pid_of("web")
    pidfd = pidfd_open(pid)
    pidfd_send_signal(pidfd, signal.SIGTERM)
    if adopted:
        with contextlib.suppress(ChildProcessError):
            os.waitid(P_PIDFD, pidfd, os.WEXITED)
    os.close(pidfd)
    assert master.wait() == 7, master.text


def write_seven(case: Case) -> Path:
    path = case.directory / "seven.py"
    path.write_text(
        "import os, signal, sys\n"
        "signal.signal(15, lambda *_: os._exit(7))\n"
        "open(sys.argv[1], 'w').write(f'{os.getpid()}\\n')\n"
        "while True: signal.pause()\n"
    )
    return path


@pytest.mark.slow
@each_domain_type
def test_upgrade_in_place(masters, domain_type):
    """The master follows a successor in the same kill domain and starts no other instance."""
    case = Case(masters, domain_type)
    case.command = f"{SELFD} {case.pidfile} log={case.journal} atomic keep"
    case.web.mark = str(case.pidfile)
    case.start().kill()
    master = case.start()
    for _ in range(2):
        old = master.pid_of("web")
        send(old, signal.SIGUSR2)
        new = master.wait_moved("web")
        assert new != old
        wait_gone(old)
        assert case.wait_one(master) == new
    master.kill()
    master = case.start()
    assert master.pid_of("web") == new
    assert case.journal.read_text().count(" up\n") == 3


# Directories and cgroups.


@needs_root
@pytest.mark.parametrize("configured", [False, True])
def test_master_that_drops_privileges(open_masters, configured):
    """Records are that user's; stop, death and adoption are as for root."""
    case = Case(open_masters, "cgroup" if has_cgroups() else "shim")
    text = f"uid = {NOBODY}\ngid = {NOBODY}\n{case.config()}"
    open_masters.write(text)
    path = open_masters.directory / "test.ini"
    if not configured:
        lines = [line for line in path.read_text().splitlines() if "state-dir" not in line]
        path.write_text("\n".join(lines) + "\n")
    states = Path(f"/run/lowsuper/state-{NOBODY}")
    try:
        master = open_masters.launch(str(path)).wait_ready()
        pid = master.pid_of("web")
        assert Path(f"/proc/{pid}").stat().st_uid == NOBODY
        for end in (Master.stop, Master.kill, Master.stop):
            end(master)
            master = open_masters.launch(str(path)).wait_ready()
            assert master.pid_of("web") == pid, master.text
        kill_all([pid])
        assert master.wait_started("web") != pid
        assert case.ups() == 2
        where = open_masters.directory / "state" if configured else states
        assert any(entry.suffix == ".record" for entry in where.iterdir())
        assert where.stat().st_uid == NOBODY
        assert where.stat().st_mode & 0o777 == 0o700
        master.stop()
    finally:
        for entry in states.glob(f"{make_key(str(case.pidfile))}.*"):  # other tests share it
            entry.unlink()


@pytest.mark.slow
@needs_root
def test_state_directory_removed_while_it_runs(masters):
    """The removal is logged, no daemon starts twice, and the next master recreates it."""
    case = Case(masters, "cgroup" if has_cgroups() else "shim")
    master = case.start()
    first = master.pid_of("web")
    state = masters.directory / "state"
    for entry in state.iterdir():
        entry.unlink()
    state.rmdir()
    kill_all([first])
    second = master.wait_started("web")
    assert master.has_line("the state directory was removed")
    assert case.wait_one(master) == second
    master.kill()
    master = case.start()
    assert master.pid_of("web") == second
    assert state.is_dir()
    assert case.ups() == 2


@pytest.mark.parametrize("what", ["file", "link", "writable"])
def test_untrusted_state_directory(masters, what):
    """The master refuses to start and logs the reason."""
    case = Case(masters)
    state = masters.directory / "state"
    if what == "file":
        state.write_text("")
    elif what == "link":
        state.symlink_to(masters.directory)
    else:
        state.mkdir()
        state.chmod(0o777)
    master = masters.begin(case.config())
    assert master.wait() not in (0, None)
    assert "state-dir" in master.text
    assert "Traceback" not in master.text
    assert case.ups() == 0


@pytest.mark.slow
@needs_root
def test_next_master_in_another_cgroup(masters):
    """The daemon stays in its leaf cgroup, which identifies it and is killed along with it."""
    need(has_cgroups(), "cgroup v2 that can be written")
    case = Case(masters)
    touch = masters.directory / "touch"
    touch.write_text("")
    case.keys["touch"] = touch
    base = own_cgroup()
    place = base / f"test-{os.getpid()}"
    place.mkdir()
    try:
        mover = ("/bin/sh", "-c", f'echo 0 > {place}/cgroup.procs; exec "$@"', "sh")
        first = masters.begin(case.config(), prefix=mover).wait_ready()
        pid = first.pid_of("web")
        assert f"/{place.name}/" in Path(f"/proc/{pid}/cgroup").read_text()
        first.kill()
        second = case.start()
        assert second.pid_of("web") == pid
        assert second.has_event("DaemonAdopted", pid=pid, reason="recorded by lowsuper")
        touch.write_text("now")
        new = second.wait_started("web")
        assert f"/{place.name}/" not in Path(f"/proc/{new}/cgroup").read_text()
        assert not is_alive(pid)
        second.stop()
        assert case.ups() == 2
    finally:
        remove_cgroup(place, 5)
    assert not place.exists()


@pytest.mark.slow
def test_another_instance_name(masters):
    """The leaf of the earlier name is adopted with the daemon, and goes when it is empty."""
    need(has_cgroups(), "cgroup v2 that can be written")
    case = Case(masters)
    first = case.start("instance = before\n" + case.config())
    pid = first.pid_of("web")
    first.stop()
    second = case.start("instance = after\n" + case.config())
    assert second.pid_of("web") == pid
    assert second.has_event("DaemonAdopted", pid=pid, reason="recorded by lowsuper")
    kill_all([pid])
    assert second.wait_started("web") != pid
    second.stop()
    names = [path.name for path in masters.cgroups()]
    assert not any("before" in name for name in names), names


@pytest.mark.slow_matrix
@pytest.mark.parametrize("domain_type", DOMAIN_TYPES)
def test_master_of_smart_daemons_does_not_wake_up(masters, domain_type):
    """Covers launched, adopted, foreground and background daemons, and a plain daemon."""
    masters.allow_survivors()
    place = masters.directory
    keys = f",{DOMAIN_TYPES[domain_type]}" if DOMAIN_TYPES[domain_type] else ""
    text = (
        domain_type_options(domain_type)
        + "state-dir = {T}/state\n"
        + f"attach-daemon2 = name=self,cmd={SELFD} {place}/self.pid,pidfile={place}/self.pid"
        + f"{keys}\n"
        + f"attach-daemon2 = name=fore,cmd={SOLE} {place}/fore,pidfile={place}/fore.pid,daemonize"
        + f"{keys}\nattach-daemon2 = cmd={{D}}/daemonizes.sh,name=plain{keys}\n"
    )
    master = masters.begin(text)
    master.wait_all(Event("DaemonInBackground"), Event("StartupCompleted"))
    master.wait_output("settled daemonizes")
    expect_idle(master)
    assert master.stop() == 0
    master = masters.start(text)
    assert master.has_event("DaemonAdopted", name="self")
    assert master.has_event("DaemonAdopted", name="fore")
    master.wait_output("settled daemonizes")
    expect_idle(master)
    assert master.stop() == 0
