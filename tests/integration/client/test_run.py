"""`lowsuper run FILE -- COMMAND` runs daemons for the duration of a command."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.hosts.jails import make_root
from tests.support.masters import (
    DEADLINE,
    MARK,
    PROGRAM,
    RUNTIME,
    children_of,
    find_marked,
    is_alive,
    kill_all,
    name_of,
    needs_root,
    send,
    status_of,
    wait_child,
    wait_gone,
)
from tests.support.polling import wait_until
from tests.support.terminals import Terminal

RUN = (*PROGRAM, "run")
ONE = "attach-daemon = sleep 1000\n"
READY = """
[daemon:web]
command = sh -c "touch {T}/there; exec sleep 1000"
ready = file:{T}/there
"""


@pytest.fixture
def run(masters, tmp_path):
    """Return a function that runs a command with daemons and returns the result."""

    def act(text, *words, options=(), **keywords):
        path = masters.write(text)
        mark = f"{tmp_path.name}-{time.monotonic_ns()}"
        env = {RUNTIME: str(masters.runtime), **os.environ, MARK: mark, **keywords.pop("env", {})}
        result = subprocess.run(
            [*keywords.pop("prefix", ()), *RUN, str(path), *options, "--", *map(str, words)],
            capture_output=True,
            text=True,
            timeout=6 * DEADLINE,  # it may start a Python that starts another
            check=False,
            env=env,
            cwd=tmp_path,
            **keywords,
        )
        # No process may remain at the moment the command returns.
        assert find_marked(mark) == set()
        return result

    return act


@pytest.fixture
def begin(masters):
    """Return a function that starts the command without waiting for it."""

    def act(text, *words, options=(), **keywords):
        path = masters.write(text)
        return masters.launch("run", str(path), *options, "--", *map(str, words), **keywords)

    return act


def master_of(front):
    """Return the pid of the master behind a process."""
    (pid,) = [pid for pid in children_of(front.pid) if os.getsid(pid) == pid]
    return pid


# Command execution and exit status.


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("script", "code"), [("exit 0", 0), ("exit 7", 7), ("kill -9 $$", 137), ("kill -15 $$", 143)]
)
def test_exit_status_is_that_of_the_command(run, script, code):
    assert run(ONE, "sh", "-c", script).returncode == code


@pytest.mark.slow
def test_unavailable_command_is_reported(run, tmp_path):
    (tmp_path / "plain").write_text("text")
    result = run(ONE, "no-such")
    assert result.returncode == 127
    assert "lowsuper: run: no-such: No such file or directory\n" in result.stderr
    result = run(ONE, tmp_path / "plain")
    assert result.returncode == 126
    assert f"lowsuper: run: {tmp_path}/plain: Permission denied\n" in result.stderr


@pytest.mark.slow
def test_setup_errors_have_distinct_exit_codes(run, tmp_path):
    assert run("strict = true\nno-such = 1\n", "echo", "hi").returncode == 78
    result = run("exec-as-root = false\n" + ONE, "echo", "hi")
    assert (result.returncode, result.stdout) == (125, "")
    result = run(ONE)
    assert (result.returncode, result.stderr) == (
        125,
        "lowsuper: run: missing command after --\n",
    )
    assert run(ONE, "true", options=["--timeout", "soon"]).returncode == 125


def test_daemon_output_goes_to_stderr(run):
    text = 'attach-daemon = sh -c "echo daemon; touch {T}/there; exec sleep 1000"\n'
    text += "exec-as-root = echo hook\n"
    text += "[daemon:web]\ncommand = sleep 1000\nready = exec:test -e {T}/there\n"
    result = run(text, "echo", "command")
    assert result.stdout == "command\n"
    assert {"daemon", "hook"} <= set(result.stderr.splitlines())


def test_command_output_comes_last(run):
    result = run(ONE, "sh", "-c", "echo last >&2")
    assert result.stderr.splitlines()[-1] == "last"


@pytest.mark.slow
def test_quiet_prints_only_failures(run):
    text = "attach-daemon2 = name=web,cmd=sh -c 'echo {}; sleep 0.3; {}'\n"
    result = run(text.format("hello", "exec sleep 100"), "echo", "command", options=["--quiet"])
    assert (result.returncode, result.stdout, result.stderr) == (0, "command\n", "")
    failing = text.format("broken", "exit 3").replace("web,", "web,restart=never,ready=file:/no,")
    result = run(failing, "echo", "command", options=["-q"])
    assert (result.returncode, result.stdout) == (125, "")
    assert "run: web is not ready: failed" in result.stderr
    assert "  broken\n" in result.stderr


def test_quiet_prints_only_the_warnings_that_can_mean_a_false_success(run):
    text = f"[lowsupper]\nedition = 2\n[uwsgi]\nenv = A=1,B=2\n{ONE}"
    assert run(text, "true").stderr.count("warning") == 2
    (line,) = run(text, "true", options=["-q"]).stderr.splitlines()
    assert "[lowsuper]" in line


@pytest.mark.slow_matrix
@pytest.mark.parametrize("text", ["", " \n"])
def test_empty_file_runs_no_command(masters, tmp_path, text):
    (tmp_path / "empty.ini").write_text(text)
    done = masters.run("run", "-q", tmp_path / "empty.ini", "--", "echo", "ran")
    assert (done.returncode, done.stdout) == (78, "")
    assert "empty.ini" in done.stderr


@pytest.mark.slow_matrix
@pytest.mark.parametrize("name", ["comment.ini", "/dev/null"])
def test_file_that_is_empty_on_purpose_runs_the_command(masters, tmp_path, name):
    (tmp_path / "comment.ini").write_text("; no services\n")
    done = masters.run("run", "-q", "--ini", tmp_path / name, "--", "echo", "ran")
    assert (done.returncode, done.stdout, done.stderr) == (0, "ran\n", "")


def test_master_with_an_empty_file_is_not_healthy_until_it_has_a_daemon(masters):
    path = masters.directory / "test.ini"
    path.touch()
    masters.launch(str(path)).wait_ready()
    assert "invalid-config" in masters.run("is-healthy", "--json").stdout
    masters.write("attach-daemon = sleep 1000")
    assert masters.run("apply").returncode == 0
    assert masters.run("is-healthy").returncode == 0


def test_command_inherits_caller_state(run, tmp_path):
    env = {"MINE": "1", "NOTIFY_SOCKET": "/no/such", "LISTEN_FDS": "1"}
    show = "env | grep -v ^_ | sort; pwd; umask; ulimit -n; nice; cat; "
    show += "grep -E 'Sig(Blk|Ign|Cgt)' /proc/self/status; ls /proc/self/fd | wc -w"
    path = tmp_path / "input"
    path.write_text("input\n")

    def prepare():
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR2})

    with path.open() as file:
        found = run(ONE, "sh", "-c", show, env=env, stdin=file, preexec_fn=prepare)
    mark = re.search(f"^{MARK}=(.*)", found.stdout, re.MULTILINE)[1]
    with path.open() as file:
        plain = subprocess.run(
            ["sh", "-c", show],
            env={RUNTIME: f"{tmp_path}/.run", **os.environ, MARK: mark, **env},
            stdin=file,
            capture_output=True,
            cwd=tmp_path,
            text=True,
            check=True,
            preexec_fn=prepare,
        )
    selection = re.compile(r"^LOWSUPER_(?:SOCKET|RUN_MASTER)=.*\n", re.MULTILINE)
    assert selection.subn("", found.stdout) == (plain.stdout, 2)


@pytest.mark.slow
def test_pytest_finds_the_daemons_ready(run, tmp_path):
    (tmp_path / "test_it.py").write_text(
        "import os\n"
        f"def test_ready(): assert os.path.exists({str(tmp_path / 'there')!r})\n"
        "def test_other(): assert not os.environ.get('FAIL')\n"
    )
    words = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "test_it.py"]
    assert run(READY, *words).returncode == 0
    (tmp_path / "there").unlink()
    result = run(READY, *words, env={"FAIL": "1"})
    assert result.returncode == 1, result.stdout
    assert "1 failed, 1 passed" in result.stdout


def test_leftover_processes_are_terminated(run):
    result = run(ONE, "sh", "-c", "sleep 1000 & setsid sh -c 'trap \"\" TERM; sleep 1000' & exit 3")
    assert result.returncode == 3
    assert "terminating leftover processes: pid " in result.stderr


def test_leftover_gets_no_second_sigterm_when_another_exits(run, tmp_path):
    (tmp_path / "worker.py").write_text(
        "import signal, sys\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n"
        "print(flush=True)\n"
        "signal.sigwait([signal.SIGTERM])\n"
        "if signal.sigtimedwait([signal.SIGTERM], float(sys.argv[1])) is None:\n"
        "    print('once', file=sys.stderr)\n"
    )
    worker = f"{sys.executable} {tmp_path}/worker.py"
    result = run(ONE, "sh", "-c", f"({worker} 0.1 & {worker} 0.4 &) | head -n 2")
    assert result.stderr.count("once\n") == 2


@pytest.mark.parametrize(
    "prefix",
    [(), pytest.param(("setpriv", "--bounding-set=-sys_ptrace"), marks=needs_root)],
    ids=["plain", "without-ptrace"],  # that capability is needed to inspect the logger in /proc
)
def test_slow_logger_is_not_reported_as_a_leftover_of_the_command(begin, tmp_path, prefix):
    """The logger exits after its last writer, which here is the test."""
    daemon = "attach-daemon2 = name=web,cmd=sleep 1000,log={T}/web.log,log_maxsize=1M\n"
    script = "echo up; until [ -e held ]; do sleep 0.02; done"
    front = begin("state-dir = {T}/state\n" + daemon, "sh", "-c", script, prefix=prefix)
    front.wait_output("^up")
    master = master_of(front)
    logger = wait_child(master, "lowsuper-logger")
    (fifo,) = filter(Path.is_fifo, (tmp_path / "state").rglob("*"))
    with fifo.open("w") as writer:
        (tmp_path / "held").touch()
        wait_gone(master)
        time.sleep(1.2)  # leftover processes are signalled within this time
        assert is_alive(logger)
        writer.write("late\n")
    assert front.wait() == 0
    front.expect_silence("leftover")
    assert (tmp_path / "web.log").read_text() == "late\n"
    assert front.family() == set()


# Daemons that are not ready.


def test_daemon_that_cannot_start_keeps_the_command_from_running(run):
    result = run(ONE + "attach-daemon2 = cmd=no-such-program,after=sleep\n", "echo", "hi")
    assert (result.returncode, result.stdout) == (125, "")
    assert (
        "run: no-such-program is not ready: execve no-such-program: No such file" in result.stderr
    )
    assert "run: sleep is not ready" not in result.stderr


def test_exit_before_ready_is_reported_with_output(run):
    text = """
    [daemon:web]
    command = sh -c "echo my last words; exit 9"
    ready = file:/no/such
    log = {T}/web.log
    [daemon:app]
    command = sleep 1000
    requires = web
    """.replace("    ", "")
    result = run(text, "echo", "hi")
    assert (result.returncode, result.stdout) == (125, "")
    assert "last exit: exited with 9" in result.stderr
    assert "recent output:\n    my last words\n" in result.stderr
    assert "run: app is not ready: " in result.stderr


@pytest.mark.slow
def test_daemon_that_may_be_restarted_is_waited_for(run, tmp_path):
    text = """
    [daemon:web]
    command = sh -c "test -e {T}/second && touch {T}/there && exec sleep 1000; touch {T}/second"
    ready = file:{T}/there
    max_restarts = 3/1m
    """.replace("    ", "")
    assert run(text, "echo", "hi").stdout == "hi\n"
    text = text.replace("test -e {T}/second", "false")
    (tmp_path / "there").unlink()
    result = run(text + "backoff = 1ms..1ms\n", "echo", "hi")
    assert (result.returncode, result.stdout) == (125, "")
    assert "run: web is not ready: failed" in result.stderr


@pytest.mark.parametrize("act", ["sleep 1000", "sleep 2.5; exit 1"])
def test_address_of_another_program_keeps_the_command_from_running(run, act):
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        text = f'[daemon:db]\ncommand = sh -c "{act}"\nready = tcp:{port}\n'
        result = run(text, "echo", "hi")
    assert (result.returncode, result.stdout) == (125, "")
    held = f"127.0.0.1:{port} is held by pid {os.getpid()} "
    assert held in result.stderr.partition("run: db is not ready: ")[2]


@pytest.mark.slow
def test_words_of_a_probe_are_no_address_conflict(run):
    text = (
        "[daemon:db]\ncommand = sleep 4; touch {T}/free; exec sleep 1000\n"
        "ready = exec:test -e {T}/free || { echo the lock is held by a backup >&2; exit 1; }\n"
    )
    assert run(text, "echo", "hi").stdout == "hi\n"


def test_timeout_lists_unready_daemons(run):
    text = ONE + "[daemon:web]\ncommand = sleep 1000\nready = file:/no/such\n"
    result = run(text, "echo", "hi", options=["--timeout=3s"])
    assert (result.returncode, result.stdout) == (125, "")
    assert "web is not ready: up, not ready" in result.stderr
    assert "/no/such does not exist" in result.stderr
    assert re.search(r"run: timed out after ([3-9]|\d\d)[\d.]* s", result.stderr)


def test_progress_includes_reason(begin, tmp_path):
    front = begin(READY.replace("touch {T}/there; ", ""), "echo", "hi")
    front.wait_line(r"run: waiting for web: up, not ready: .*/there does not exist")
    (tmp_path / "there").touch()
    front.wait_output("^hi$")
    assert front.wait() == 0


def test_start_timeout_of_a_daemon_counts(run):
    text = "[daemon:web]\ncommand = sleep 1000\nready = file:/no/such\nstart_timeout = 100ms\n"
    result = run(text, "echo", "hi")
    assert (result.returncode, result.stdout) == (125, "")
    assert re.search(r"web is not ready: not ready after ([1-9]\d\d ms|[\d.]+ s)", result.stderr)


UNPROBED = "[daemon:db]\ncommand = sleep 1000\nready = exec:{T}/check\n"


@pytest.mark.slow_matrix
@pytest.mark.parametrize("probe", ["", "ready = exec:true && {T}/check\n"], ids=["direct", "shell"])
def test_missing_probe_fails_the_run_after_start_timeout(run, tmp_path, probe):
    migration = "[daemon:migrate]\ncommand = true\ntype = oneshot\nrequires = db\n"
    result = run(f"{UNPROBED}{probe}start_timeout = 100ms\n{migration}", "echo", "ran")
    assert (result.returncode, result.stdout) == (125, "")
    assert re.search(f"db is not ready: .*{tmp_path}/check", result.stderr)


@pytest.mark.slow
@pytest.mark.parametrize(
    "probe", ["", "ready = exec:{T}/check || exit 1\n"], ids=["direct", "list"]
)
def test_missing_probe_is_printed_once_despite_quiet(begin, tmp_path, probe):
    front = begin(UNPROBED + probe, "true", options=["-q"])
    front.wait_line(f"db: .*{tmp_path}/check")
    time.sleep(0.3)  # several more attempts
    (tmp_path / "check").symlink_to("/bin/true")
    assert front.wait() == 0
    assert front.text.count(f"{tmp_path}/check") == 1


@pytest.mark.slow
def test_oneshot_may_build_a_probe_after_start_timeout(run):
    build = "[daemon:build]\ntype = oneshot\ncommand = sleep 1; ln -s /bin/true {T}/check\n"
    assert run(f"{UNPROBED}start_timeout = 100ms\n{build}", "true").returncode == 0


def test_signal_during_startup_lists_unready_daemons(begin):
    text = "[daemon:web]\ncommand = sleep 1000\nready = file:/no/such\n"
    front = begin(text + "[daemon:db]\ncommand = sleep 1000\n", "echo", "hi")
    front.wait_line("run: waiting for web")  # so the other one is known to be ready
    assert front.stop() == 143
    assert front.has_line("run: web is not ready")
    assert not front.has_line("run: db is not ready")
    assert front.family() == set()


# Daemons that fail meanwhile.

FRAIL = """
[daemon:web]
command = sh -c "while test ! -e {T}/go; do sleep 0.02; done; echo I am ill; exit 3"
max_restarts = 1/1m
backoff = 1ms..1ms
"""


def test_failed_daemon_is_reported_immediately(begin, tmp_path):
    script = f"touch {tmp_path}/go; while test ! -e {tmp_path}/on; do sleep 0.02; done; exit 5"
    front = begin(FRAIL, "sh", "-c", script)
    front.wait_line("run: web has failed: failed, exited with 3")
    (tmp_path / "on").touch()
    assert front.wait() == 5


def test_strict_terminates_the_command(begin, tmp_path):
    script = f"touch {tmp_path}/go; exec sleep 1000"
    front = begin(FRAIL, "sh", "-c", script, options=["--strict"])
    front.wait_line("run: web has failed; terminating the command")
    assert front.wait() == 125
    assert front.family() == set()


CONTROL = "attach-control-daemon = sh -c 'while test ! -e {T}/go; do sleep 0.02; done; exit 3'\n"


@pytest.mark.parametrize(("options", "code"), [([], 5), (["--strict"], 125)])
def test_control_daemon_exit_is_reported(begin, tmp_path, options, code):
    script = f"touch {tmp_path}/go; while test ! -e {tmp_path}/on; do sleep 0.02; done; exit 5"
    front = begin(CONTROL, "sh", "-c", script, options=options)
    front.wait_line("run: the daemons are being stopped")
    if not options:
        (tmp_path / "on").touch()
    assert front.wait() == code


@pytest.mark.parametrize("key", ["restart = never", "control = true"])
def test_strict_counts_a_failure_whose_cleanup_outlasts_the_command(begin, tmp_path, key):
    text = f"""
    [daemon:web]
    command = sh -c "until test -e {{T}}/go; do sleep 0.02; done; exit 3"
    post_stop = sh -c "touch {{T}}/ending; sleep 0.5"
    {key}
    """
    script = f"touch {tmp_path}/go; until test -e {tmp_path}/ending; do sleep 0.02; done"
    assert begin(text, "sh", "-c", script, options=["--strict"]).wait() == 125


def test_logs_and_reasons_are_kept(run, tmp_path):
    text = """
    [daemon:web]
    command = sh -c "echo one; until test -s {T}/own.log -a -e {T}/there; do :; done; exit 9"
    ready = file:/no/such
    [daemon:own]
    command = sh -c "echo two; exec sleep 1000"
    log = {T}/own.log
    [daemon:a+b]
    command = sh -c "echo three; touch {T}/there; exec sleep 1000"
    ready = file:{T}/there
    """.replace("    ", "")
    keep = tmp_path / "kept" / "here"
    assert run(text, "true", options=["--keep-logs", str(keep)]).returncode == 125
    assert (keep / "web.log").read_text() == "one\n"
    assert "last exit: exited with 9" in (keep / "web.why").read_text()
    assert "own.log" not in os.listdir(keep)
    assert "own.why" not in os.listdir(keep)
    assert (keep / "a+b.log").exists()


@pytest.mark.slow
def test_smart_daemons_are_stopped_unless_adopted(masters, begin, tmp_path):
    masters.allow_survivors()
    text = (
        "attach-daemon2 = name=a,cmd=sleep 1000,pidfile={T}/a.pid,daemonize=true\n"
        "[daemon:here]\ncommand = sh -c 'touch {T}/there; exec sleep 1000'\n"
        "ready = file:{T}/there\n"
    )
    first = begin(text, "sh", "-c", f"cat {tmp_path}/a.pid; exec sleep 0.1")
    pid = int(first.wait_output(r"^(\d+)$")[1])
    assert first.wait() == 0
    wait_gone(pid)
    master = masters.launch(str(tmp_path / "test.ini"))
    pid = master.wait_started("a")
    assert master.stop() == 0
    second = begin(text, "sh", "-c", f"cat {tmp_path}/a.pid")
    assert int(second.wait_output(r"^(\d+)$")[1]) == pid
    assert second.wait() == 0
    assert is_alive(pid)


@pytest.mark.parametrize("status", [0, 1])
def test_earlier_smart_daemon_outlasts_its_requirement(masters, begin, tmp_path, status):
    masters.allow_survivors()
    smart = "command = sleep 1000\ndaemonize = true\n"
    text = (
        f"[daemon:db]\n{smart}pidfile = {tmp_path}/db.pid\nrequires = setup\n"
        "[daemon:setup]\ntype = oneshot\ncommand = exit "
    )
    master = masters.begin(f"{text}0\n")
    pid = master.wait_started("db")
    master.wait_ready()
    assert master.stop() == 0
    front = begin(f"{text}{status}\n[daemon:own]\n{smart}pidfile = {tmp_path}/own.pid\n", "true")
    assert (front.wait() != 0) == bool(status)
    assert is_alive(pid)
    assert not (tmp_path / "own.pid").exists()


def test_pidfile_and_fifo_are_used_unless_a_master_has_them(masters, begin, tmp_path):
    pidfile = tmp_path / "master.pid"
    fifo = tmp_path / "fifo"
    text = f"pidfile = {pidfile}\nmaster-fifo = {fifo}\nvacuum = true\n{ONE}"
    assert begin(text, "sh", "-c", f"test -s {pidfile} && test -p {fifo}").wait() == 0
    master = masters.start(text)
    assert begin(text, *PROGRAM, "apply").wait() == 0
    assert int(pidfile.read_text()) == master.pid
    fifo.write_text("q")
    assert master.wait() == 0


def test_smart_dependency_stops_after_dependents(masters, begin, tmp_path):
    masters.allow_survivors()
    log = tmp_path / "log"
    text = (
        f"[lowsuper]\nlogto = {log}\n"
        "[daemon:db]\ncommand = sleep 1000\npidfile = {T}/db.pid\ndaemonize = true\n"
        "[daemon:web]\ncommand = sleep 1000\nrequires = db\n"
    )
    front = begin(text, "true")
    assert front.wait() == 0
    ends = re.findall(r"(\w+): pid (\d+) .*stop completed", log.read_text())
    assert [name for name, _ in ends] == ["web", "db"]
    assert not is_alive(int(ends[1][1]))


@needs_root
def test_master_drops_its_privileges_and_the_command_does_not(open_masters):
    text = "uid = nobody\ngid = nogroup\nattach-daemon = sleep 1000\n"
    text += "[daemon:web]\ncommand = sh -c 'id -u; exec cat'\nready = file:/no/such\n"
    path = open_masters.write("[uwsgi]\n" + text)
    front = open_masters.launch("run", str(path), "--", "id", "-u")
    front.wait_output("^65534")
    front.wait_line("run: web is not ready: exited with 0")
    assert front.wait() == 125
    path = open_masters.write("[uwsgi]\n" + text.partition("[")[0])
    front = open_masters.launch("run", str(path), "--", "id", "-u")
    front.wait_output("^0")
    assert front.wait() == 0
    assert front.family() == set()


# Signals.

UP = "trap 'exit 9' TERM INT HUP; echo up; while :; do sleep 0.02; done"


@pytest.mark.slow_matrix
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signal_is_forwarded_to_the_command(begin, number):
    front = begin(ONE, "sh", "-c", UP)
    front.wait_output("^up")
    front.signal(number)
    assert front.wait() == 9
    assert front.family() == set()


@pytest.mark.timing
def test_second_signal_stops_immediately(begin):
    stubborn = "attach-daemon2 = cmd=sh -c 'trap \"\" TERM; while :; do sleep 1; done'\n"
    front = begin(
        stubborn, "sh", "-c", "trap 'echo no' TERM; echo up; while :; do sleep 0.02; done"
    )
    front.wait_output("^up")
    front.signal(signal.SIGTERM)
    front.wait_output("^no")
    began = time.monotonic()
    front.signal(signal.SIGTERM)
    assert front.wait() == 137
    assert time.monotonic() - began < 6  # the daemon would have had 8 s
    assert front.family() == set()


def test_duplicate_signal_from_timeout_counts_once(run):
    """timeout(1) signals its child and then its group, so the child is signalled twice."""
    leader = """
import os, signal, subprocess, sys
os.setpgid(0, 0)
signal.signal(signal.SIGTERM, lambda *_: None)  # a child would inherit SIG_IGN
with subprocess.Popen(sys.argv[1:], stdout=subprocess.PIPE, text=True) as child:
    assert child.stdout.readline() == "up\\n"
    child.send_signal(signal.SIGTERM)
    assert child.stdout.readline() == "asked\\n"  # so the first was taken by itself
    os.killpg(0, signal.SIGTERM)
    print(child.stdout.read())
sys.exit(child.returncode)
"""
    ends = "trap 'echo asked; sleep 0.2; echo cleaned up; exit 9' TERM; echo up;"
    result = run(
        ONE,
        *("sh", "-c", f"{ends} while :; do sleep 0.02; done"),
        prefix=(sys.executable, "-c", leader),
    )
    assert (result.returncode, result.stdout.strip()) == (9, "cleaned up"), result.stderr


def test_other_signals_are_passed_on(begin):
    front = begin(ONE, "sh", "-c", "trap 'echo usr' USR1; trap 'exit 4' QUIT;" + UP)
    front.wait_output("^up")
    front.signal(signal.SIGUSR1)
    front.wait_output("^usr")
    front.signal(signal.SIGQUIT)
    assert front.wait() == 4


def test_signals_during_command_exit_are_discarded(begin):
    front = begin(ONE, "sh", "-c", "trap 'exit 3' USR1; echo up; while :; do sleep 0.02; done")
    front.wait_output("^up")
    (usher,) = set(children_of(front.pid)) - {master_of(front)}
    send(usher, signal.SIGSTOP)
    for _ in range(3):  # each is read immediately and forwarded to a process that does not read
        front.signal(signal.SIGUSR1)
        front.signal(signal.SIGUSR2)
    (command,) = children_of(usher)
    send(command, signal.SIGKILL)
    send(usher, signal.SIGCONT)
    assert front.wait() in (3, 137)


def test_signal_that_the_caller_ignores_is_ignored(begin):
    front = begin(
        ONE,
        *("sh", "-c", "trap 'exit 9' TERM; echo up; while :; do sleep 0.02; done"),
        prefix=("nohup",),
    )
    front.wait_output("^up")
    front.signal(signal.SIGHUP)
    assert front.stop() == 9


def test_killed_front_leaves_nothing(begin):
    script = "trap '' HUP TERM; setsid sh -c 'trap \"\" HUP; sleep 1000' & echo up; sleep 1000"
    front = begin(ONE, "sh", "-c", script)
    front.wait_output("^up")
    front.kill()
    front.wait_family_gone()


def test_killed_master_terminates_the_command(begin):
    front = begin(ONE, "sh", "-c", "echo up; exec sleep 1000")
    front.wait_output("^up")
    kill_all([master_of(front)])
    front.wait_line("the master exited with status 137; terminating the command")
    assert front.wait() == 125
    front.wait_family_gone()


def test_command_dies_with_killed_parent(begin):
    front = begin(ONE, "sh", "-c", "echo up; exec sleep 1000")
    front.wait_output("^up")
    (usher,) = set(children_of(front.pid)) - {master_of(front)}
    kill_all([usher])
    assert front.wait() == 125
    assert front.family() == set()


# As the first process of a container.

FIRST = ("unshare", "--pid", "--fork", "--mount-proc", "--kill-child")


@needs_root
def test_pid_1_reaps_and_stops_all_processes(begin):
    script = "sh -c 'sleep 0.01 & sleep 0.02 &'; sleep 0.2; "
    script += "while :; do n=$(ps -A -o s= | grep -c Z) || break; done; echo left $n"
    front = begin(ONE, "sh", "-c", script, prefix=FIRST)
    front.wait_output("^left 0")
    assert front.wait() == 0


@needs_root
def test_pid_1_handles_two_interrupts(begin):
    front = begin(
        ONE, "sh", "-c", "trap 'echo no' INT; echo up; while :; do sleep 0.02; done", prefix=FIRST
    )
    front.wait_output("^up")
    (first,) = children_of(front.pid)
    send(first, signal.SIGINT)
    front.wait_output("^no")
    send(first, signal.SIGINT)
    assert front.wait() == 137


# With a terminal.


@pytest.fixture
def terminal(masters, tmp_path):
    found = Terminal()
    found.type(f"export {RUNTIME}={masters.runtime}\n")
    found.expect("OUTER\\$ ")
    yield found
    with contextlib.suppress(OSError):
        found.close()


@needs_root
def test_command_owns_the_terminal(masters, terminal, tmp_path):
    path = masters.write(ONE)
    script = "stty size; trap 'echo interrupted' INT; sh -c 'echo up \\$\\$.; exec cat'"
    terminal.type(f'{" ".join(RUN)} {path} -- sh -c "{script}" 2>/dev/null\n')
    terminal.expect("33 77")
    cat = int(terminal.expect(r"up (\d+)\.")[1])
    terminal.type("\x1a")
    terminal.expect("Stopped.*\n")
    # A shell only waits for its children. Until `cat` has stopped too, it takes what is typed.
    wait_until(lambda: status_of(cat)["State"].startswith("T"))
    (front,) = children_of(terminal.shell.pid)
    (master,) = [pid for pid in children_of(front) if os.getsid(pid) == pid]
    assert "sleep" in map(name_of, children_of(master))
    terminal.type("fg\n")
    terminal.expect("run .*cat")
    terminal.type("a line\n")
    terminal.expect("a line")
    terminal.type("\x03")
    terminal.expect("interrupted")
    terminal.expect("OUTER\\$ ")
    terminal.type("echo code $?\n")
    terminal.expect("code 130")
    wait_gone(master)


def test_interrupt_stops_command_then_daemons(masters, terminal):
    path = masters.write(ONE)
    terminal.type(f"{' '.join(RUN)} {path} -- sh -c 'echo up; exec sleep 1000'\n")
    terminal.expect("\nup")
    terminal.type("\x03")
    terminal.expect("OUTER\\$ ")
    terminal.type("echo code $?\n")
    terminal.expect("code 130")


# Jails.


@needs_root
def test_command_runs_outside_the_jail(run, tmp_path):
    root = make_root(tmp_path / "root")
    text = f"namespace = {root}:testns\nnamespace-keep-mount = /dev/null\n"
    text += "[daemon:web]\ncommand = sh -c 'touch /tmp/there; exec sleep 1000'\n"
    text += "ready = file:/tmp/there\n"
    result = run(text, "sh", "-c", f"test -e {root}/tmp/there && hostname")
    assert (result.returncode, result.stdout) == (0, f"{os.uname().nodename}\n")


@needs_root
def test_unready_jailed_daemon_is_reported(run, tmp_path):
    root = make_root(tmp_path / "root")
    text = f"namespace = {root}:testns\nnamespace-keep-mount = /dev/null\n"
    text += "attach-daemon = no-such\n"
    keep = tmp_path / "kept"
    result = run(text, "echo", "hi", options=["--keep-logs", str(keep)])
    assert (result.returncode, result.stdout) == (125, "")
    assert "run: no-such is not ready: execve" in result.stderr
    assert "No such file or directory" in (keep / "no-such.why").read_text()


@needs_root
def test_logs_of_a_jail_are_kept_outside(run, tmp_path):
    root = make_root(tmp_path / "root")
    text = f"namespace = {root}:testns\nnamespace-keep-mount = /dev/null\n"
    text += (
        "[daemon:web]\ncommand = sh -c 'echo one; echo two >&2; touch /tmp/there; exec sleep 9'\n"
    )
    text += "ready = file:/tmp/there\n[daemon:bad]\ncommand = sh -c 'echo three; exit 9'\n"
    text += "restart = never\nready = file:/no/such\nafter = web\n"
    keep = tmp_path / "kept"
    keep.mkdir()
    (keep / "web.log").write_text("zero\n")
    result = run(text, "true", options=["--keep-logs", str(keep)])
    assert result.returncode == 125
    assert (keep / "web.log").read_text() == "zero\none\ntwo\n"
    assert (keep / "bad.log").read_text() == "three\n"
    assert "recent output:\n    three" in (keep / "bad.why").read_text()


@needs_root
def test_killed_front_of_a_jail_leaves_nothing(begin, tmp_path):
    root = make_root(tmp_path / "root")
    text = f"namespace = {root}:testns\nnamespace-keep-mount = /dev/null\n" + ONE
    front = begin(text, "sh", "-c", "echo up; exec sleep 1000")
    front.wait_output("^up")
    front.kill()
    front.wait_family_gone()


@pytest.mark.parametrize("arguments", [(), ("lowsuper.ini",)])
def test_unused_default_file_is_reported(tmp_path, arguments):
    (tmp_path / "lowsuper.ini").write_text("[daemon:a]\ntype = oneshot\ncommand = touch started\n")
    done = subprocess.run(
        [*RUN, *arguments, "--quiet", "--", "true"],
        cwd=tmp_path,
        env={**os.environ, "LOWSUPER_RUNTIME_DIR": str(tmp_path / "run")},
        capture_output=True,
        text=True,
        check=True,
    )
    is_reported = "lowsuper run lowsuper.ini --quiet -- true" in done.stderr
    assert is_reported != (tmp_path / "started").exists() == bool(arguments)


def test_failed_start_names_the_running_master_of_the_same_file(masters, run):
    text = '[daemon:db]\ncommand = sh -c "mkdir lock && exec sleep 1000"\nready = file:lock\n'
    master = masters.start(text)
    result = run(f"{text}min_uptime = 60\n", "true")
    assert result.returncode == 125
    assert f"pid {master.pid})" in result.stderr
    assert master.stop() == 0


def test_adoption_is_remembered_after_many_events(masters, begin):
    masters.allow_survivors()
    text = "[daemon:a]\ncommand = sleep 1000\npidfile = {T}/a.pid\ndaemonize = true\n"
    text += "reloadsignal = WINCH\n"
    master = masters.launch(str(masters.write(text)))
    pid = master.wait_started("a")
    assert master.stop() == 0
    script = "import lowsuper\nfor _ in range(11): lowsuper.connect().reload('a')"
    assert begin(text, sys.executable, "-c", script).wait() == 0
    assert is_alive(pid)


def test_adopted_daemon_is_stopped_once_the_run_has_restarted_it(masters, begin):
    masters.allow_survivors()
    text = "[daemon:a]\ncommand = sleep 1000\npidfile = {T}/a.pid\ndaemonize = true\n"
    master = masters.launch(str(masters.write(text)))
    master.wait_started("a")
    assert master.stop() == 0
    front = begin(text, *PROGRAM, "restart", "a")
    assert front.wait() == 0
    assert "leftover" not in front.text


@needs_root
@pytest.mark.slow
def test_leftover_of_another_user_is_reported(run):
    prefix = ("unshare", "--pid", "--fork", "--mount-proc", "setpriv", "--bounding-set=-kill")
    script = "setpriv --reuid=65534 sh -c 'echo; exec sleep 1000' 2>&- & exit"
    result = run(ONE, "sh", "-c", f"({script}) | read -r _", prefix=prefix)
    assert result.returncode == 125
    assert "cannot kill leftover processes" in result.stderr


def test_empty_command_is_reported(run):
    result = run(ONE, "")
    assert result.returncode == 125
    assert "missing command" in result.stderr


def test_keep_logs_in_a_deleted_directory(run):
    prefix = ("sh", "-c", 'mkdir gone && cd gone && rmdir ../gone && exec "$@"', "sh")
    result = run(ONE, "true", options=("--keep-logs", "logs"), prefix=prefix)
    assert result.returncode == 125
    assert result.stderr.startswith("lowsuper: run: --keep-logs logs: ")


def test_second_signal_ends_a_run_whose_standard_error_is_full(masters, tmp_path):
    reader, writer = os.pipe()
    os.write(writer, bytes(fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)))
    script = "trap 'touch signalled' TERM; touch started; while :; do sleep 0.1; done 2>&-"
    command = [*RUN, str(masters.write(ONE)), "-q", "--", "sh", "-c", script]
    env = {**os.environ, RUNTIME: str(masters.runtime)}
    with subprocess.Popen(
        command, stderr=writer, cwd=tmp_path, env=env, start_new_session=True
    ) as front:
        try:
            for name in ("started", "signalled"):
                wait_until((tmp_path / name).exists, name)
                front.terminate()
            assert front.wait(DEADLINE) == 128 + signal.SIGKILL
        finally:
            os.close(reader)
            os.close(writer)
            front.kill()


def test_message_does_not_wait_for_a_read_only_standard_error():
    reader, writer = os.pipe()
    code = "from lowsuper.session.front import print_message; print_message('lost')"
    try:
        subprocess.run([sys.executable, "-c", code], stderr=reader, timeout=DEADLINE, check=True)
    finally:
        os.close(reader)
        os.close(writer)


LOWSUPER = shlex.join(map(str, PROGRAM))
DB = "[daemon:db]\ncommand = sleep 1000\n"
STEP = "[daemon:step]\ntype = oneshot\nafter = db\n"
DEPENDENT = "[daemon:web]\ncommand = sleep 1000\nrequires = db\n"


@pytest.mark.parametrize(
    ("text", "unready"),
    [
        (f"{DB}{STEP}command = {LOWSUPER} stop db\n", "db"),
        (f"{DB}{STEP}command = {LOWSUPER} stop db\n{DEPENDENT}requires = step\n", "web"),
        (
            f"[daemon:db]\ncommand = true\nrestart = never\nready = file:{{T}}/no\n{DEPENDENT}",
            "web",
        ),
    ],
    ids=["stopped", "stopped-requirement", "exited-requirement"],
)
def test_startup_fails_if_only_a_request_could_complete_it(run, text, unready):
    result = run(text, "echo", "ran")
    assert result.returncode == 125, result.stderr
    assert f"{unready} is not ready" in result.stderr
    assert result.stdout == ""


def test_startup_step_may_stop_a_daemon_for_a_while(run):
    step = f'command = sh -c "{LOWSUPER} stop db; {LOWSUPER} start db"\n'
    result = run(f"{DB}{DEPENDENT}{STEP}{step}", "true")
    assert result.returncode == 0, result.stderr


def test_running_service_may_start_a_daemon_that_a_step_has_stopped(run):
    agent = f'[daemon:agent]\nrequires = step\ncommand = sh -c "{LOWSUPER} start db; sleep 1000"\n'
    result = run(f"{DB}{STEP}command = {LOWSUPER} stop db\n{agent}", "true")
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    ("text", "options"), [("", ()), (DB, ("--only", "step"))], ids=["all", "only"]
)
def test_command_follows_the_oneshots_despite_exit_when_done(run, text, options):
    steps = f"exit-when-done = true\n[daemon:step]\ntype = oneshot\ncommand = true\n{text}"
    result = run(steps, "echo", "ran", options=("--strict", *options))
    assert result.returncode == 0, result.stderr
    assert result.stdout == "ran\n"
