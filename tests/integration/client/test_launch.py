"""The `lowsuper.launch` context manager."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import threading
from enum import Enum
from pathlib import Path
from types import SimpleNamespace

import pytest

import lowsuper
from lowsuper.client.launch import write_sections
from lowsuper.pytest_remote import agent
from tests.support.masters import DEADLINE, is_alive, needs_root
from tests.support.pidfds import pidfd_open
from tests.support.polling import wait_until

WEB = '[daemon:web]\ncommand = sh -c "echo at %(run-address); exec sleep 1000"\n'
LATE = "[daemon:late]\ncommand = sh -c 'echo $$ > {}; exec sleep 1000'\nready = file:/no/such\n"


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "services.ini"
    path.write_text(WEB)
    return path


def wait_end(pid):
    """Wait for the exit of a process that is not a child of the test."""
    try:
        pidfd = pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        assert select.select([pidfd], [], [], DEADLINE)[0], f"{pid} did not end"
    finally:
        os.close(pidfd)


def parent_of(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def test_launch_returns_a_client_and_cleans_up(file):
    with lowsuper.launch(file) as master:
        assert isinstance(master, lowsuper.Client)
        web = master.status()["web"]
        assert (web.state, web.ready, is_alive(web.pid)) == ("running", True, True)
        assert wait_until(lambda: master.logs("web")) == [f"at {master.address}"]
        front = parent_of(master.pid)
        Path(master.directory, "of-a-daemon").mkdir()
    assert not is_alive(web.pid)
    assert not is_alive(master.pid)
    assert not is_alive(front)
    assert not Path(master.directory).exists()


@pytest.mark.parametrize("name", ["n" * 100, "ein Dienst für Tests"])
def test_file_may_have_any_name(tmp_path, name):
    file = tmp_path / f"{name}.ini"
    file.write_text(WEB)
    with lowsuper.launch(file) as master:
        assert master.status()["web"].ready


def test_pidfile_of_a_running_master_is_left_alone(tmp_path):
    pidfile = tmp_path / "master.pid"
    pidfile.write_text(f"{os.getpid()}\n")
    file = tmp_path / "services.ini"
    file.write_text(f"[lowsuper]\npidfile = {pidfile}\n{WEB}")
    with lowsuper.launch(file):
        assert int(pidfile.read_text()) == os.getpid()
    assert pidfile.exists()


def test_describe_reports_each_daemon():
    crashing = {"command": "sh -c 'echo oops; read _ < $GATE; exit 3'", "restart": "never"}
    crashing["env"] = {"GATE": "%(run-dir)/gate"}
    made = {"command": "mkfifo %(run-dir)/gate", "type": "oneshot"}
    sections = {"made": made, "good": "sleep 1000", "bad": {**crashing, "requires": "made"}}
    with lowsuper.launch(sections) as master:
        Path(master.directory, "gate").write_text("\n")
        master.wait("bad", "stopped", timeout=DEADLINE)
        assert master.describe() == {
            "made": "done, exited with 0",
            "good": "up",
            "bad": "failed, exited with 3\noops",
        }
        os.kill(master.status()["good"].pid, signal.SIGKILL)
        master.wait("good", "running", past={"good": 1}, timeout=DEADLINE)
        assert master.describe()["good"] == "up; last exit: was killed by SIGKILL (9)"
    assert master.describe().keys() == {"master"}  # the master has exited


def test_concurrent_launches_are_isolated(file):
    with lowsuper.launch(file) as one, lowsuper.launch(str(file)) as two:
        assert one.status()["web"].pid != two.status()["web"].pid
        assert one.address != two.address
        assert one.directory != two.directory
        one.shutdown()  # not an error
        assert two.status()["web"].state == "running"


@pytest.mark.slow
def test_text_and_dictionary_are_configurations(tmp_path):
    with lowsuper.launch(WEB) as master:
        assert wait_until(lambda: master.logs("web")) == [f"at {master.address}"]
    words = [sys.executable, "-c", "import sys, time; print(sys.argv[1:]); time.sleep(1000)"]
    sections = {
        "lowsuper": {"env": {"A": "1", "B": "50%"}},
        "plain": "sleep 1000",
        "odd": {
            "command": [*words, "it's 5%d", "%(run-dir)", ""],
            "ready": "exec:grep -q it $LOGS/odd.log",
            "env": {"LOGS": "%(run-dir)/.logs", "PYTHONUNBUFFERED": "1"},
            "requires": ["plain"],
        },
    }
    with lowsuper.launch(sections) as master:
        assert master.logs("odd") == [str(["it's 5%d", master.directory, ""])]
        environ = Path(f"/proc/{master.status()['plain'].pid}/environ").read_text().split("\0")
        assert {"A=1", "B=50%"} <= set(environ)


@pytest.mark.parametrize(
    ("sections", "text"),
    [
        ({"web": "a\nb"}, "newline"),
        ({"we]b": "a"}, "invalid daemon name"),
        ({"web": {"a=b": "c"}}, "invalid key"),
    ],
)
def test_dictionary_that_cannot_be_written_is_refused(sections, text):
    with pytest.raises(ValueError, match=text):
        write_sections(sections)


def test_member_of_a_string_enum_in_a_list_stands_for_its_value():
    def write(word):
        return write_sections({"web": {"command": ["echo", word], "requires": [word]}})

    assert write(Enum("Service", {"DB": "db"}, type=str).DB) == write("db")


def test_launch_error_includes_recent_output():
    daemons = {"good": "sleep 1000", "bad": "sh -c 'echo my last words; exit 3'"}
    sections = {name: {"command": each, "ready": "exec:true"} for name, each in daemons.items()}
    sections["bad"] |= {"ready": "exec:false", "after": "good"}
    with pytest.raises(lowsuper.LaunchError, match="bad is not ready") as caught:
        lowsuper.launch(sections).__enter__()
    assert caught.value.code == "not-ready"
    assert caught.value.daemons.keys() == {"bad"}
    assert "exited with 3" in caught.value.daemons["bad"]
    assert "my last words" in str(caught.value)


@pytest.mark.slow
def test_timeout_and_invalid_file_raise(tmp_path):
    path = tmp_path / "pid"
    with pytest.raises(lowsuper.LaunchError, match="late is not ready") as caught:
        lowsuper.launch(LATE.format(path), timeout=3).__enter__()
    assert caught.value.code == "not-ready"
    assert not is_alive(int(path.read_text()))
    with pytest.raises(
        lowsuper.LaunchError, match=r"services.ini:2: .*unknown daemon key"
    ) as caught:
        lowsuper.launch("[daemon:web]\nno-such = 1\n").__enter__()
    assert caught.value.code == "bad-configuration"


def test_exception_in_body_propagates(file):
    with pytest.raises(ZeroDivisionError), lowsuper.launch(file) as master:
        _ = 1 // 0
    assert not is_alive(master.pid)


@pytest.mark.slow
def test_master_options_do_not_prevent_connection(file, tmp_path):
    options = f"instance = mine\nruntime-dir = {tmp_path}/run\ncontrol-socket = none\n"
    file.write_text(f"[lowsuper]\n{options}daemonize = {tmp_path}/log\n{WEB}")
    with lowsuper.launch(file) as one, lowsuper.launch(file) as two:
        assert one.status()["web"].pid != two.status()["web"].pid
    assert not (tmp_path / "run").exists()


def test_killed_front_process_leaves_no_processes(file):
    launched = lowsuper.launch(file)
    master = launched.__enter__()
    pid = master.status()["web"].pid
    os.kill(parent_of(master.pid), signal.SIGKILL)
    wait_end(pid)
    wait_gone(master.directory)
    with pytest.raises(lowsuper.LaunchError, match="exited with status -9"):
        launched.__exit__(None, None, None)


def test_killed_master_raises(file):
    launched = lowsuper.launch(file)
    master = launched.__enter__()
    pid = master.status()["web"].pid
    os.kill(master.pid, signal.SIGKILL)
    with pytest.raises(lowsuper.LaunchError) as caught:
        launched.__exit__(None, None, None)
    assert caught.value.code == "left-behind"
    assert not is_alive(pid)


KILLED = """
import os, sys, lowsuper
with lowsuper.launch(sys.argv[1]) as master:
    if sys.argv[2:]:
        os.fork() or os.read(int(sys.argv[2]), 1)  # a child that lives on
    print(master.status()["web"].pid, master.directory, flush=True)
    input()
"""


@pytest.mark.parametrize("forks", [False, True])
def test_daemons_stop_when_the_calling_program_is_killed(file, forks):
    reader, writer = os.pipe()
    words = [sys.executable, "-c", KILLED, str(file), *[str(reader)] * forks]
    with subprocess.Popen(
        words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=[reader], text=True
    ) as program:
        os.close(reader)
        pid, directory = program.stdout.readline().split()
        program.kill()
        program.wait()
        wait_end(int(pid))
    os.close(writer)  # makes the child exit
    wait_gone(directory)


def wait_gone(path):
    """Wait until the final cleanup process has removed a directory."""
    ended = threading.Event()
    for _ in range(int(DEADLINE * 100)):
        if not Path(path).exists():
            return
        ended.wait(0.01)
    raise AssertionError(f"{path} is there")


def test_daemons_stop_when_the_calling_program_is_killed_while_waiting(tmp_path):
    path, fifo = tmp_path / "services.ini", tmp_path / "fifo"
    os.mkfifo(fifo)
    path.write_text(LATE.format(fifo))
    code = f"import lowsuper; lowsuper.launch({str(path)!r}, timeout=None).__enter__()"
    with subprocess.Popen([sys.executable, "-c", code]) as program:
        pid = int(fifo.read_text())
        program.kill()
    wait_end(pid)


@needs_root
def test_smart_and_other_user_daemons_are_stopped():
    sections = {
        "smart": {"command": "sleep 1000", "pidfile": "%(run-dir)/smart.pid", "daemonize": True},
        "other": {"command": "sh -c 'echo hi > %(run-dir)/his; exec sleep 1000'", "uid": "nobody"},
    }
    with lowsuper.launch(sections) as master:
        pids = [each.pid for each in master.status().values()]
        assert int(Path(master.directory, "smart.pid").read_text()) == pids[0]
    assert not any(map(is_alive, pids))


@needs_root
@pytest.mark.parametrize("uid", [0, 4321])
def test_only_the_master_can_read_the_saved_configuration(uid):
    text = f"[lowsuper]\nuid = {uid}\ngid = {uid}\n[daemon:d]\ncommand = sleep 1000\nenv = A=b\n"
    with lowsuper.launch(text) as master:
        status = Path(master.directory, "services.ini").stat()
        assert (status.st_uid, status.st_mode & 0o777) == (uid, 0o600)
        master.reload(wait=True)


@pytest.mark.slow
def test_missing_probe_is_printed_and_ends_the_launch(capsys):
    text = f"{WEB}ready = exec:/no/such\nstart_timeout = 100ms\n"
    with pytest.raises(lowsuper.LaunchError) as caught, lowsuper.launch(text, timeout=None):
        pass
    assert "/no/such" in caught.value.daemons["web"]
    assert capsys.readouterr().err.count("/no/such") == 1


def test_launched_master_is_named_only_in_its_project_and_never_selected(tmp_path, monkeypatch):
    """A second terminal is told about the master of a running test, but does not select it."""
    monkeypatch.setenv("LOWSUPER_RUNTIME_DIR", str(tmp_path / "run"))
    (tmp_path / "shop" / "tests").mkdir(parents=True)
    (tmp_path / "shop2").mkdir()
    file = tmp_path / "shop" / "services.ini"
    file.write_text("[lowsuper]\nedition = 2\n[daemon:db]\ncommand = sleep 1000\n")

    def refuse(directory, target=None):
        monkeypatch.chdir(tmp_path / directory)
        with pytest.raises(lowsuper.NoMasterError) as caught:
            lowsuper.connect(target)
        return caught.value.message

    with lowsuper.launch(file) as master:
        for text in (refuse("."), refuse("shop"), refuse("shop/tests"), refuse("shop2", str(file))):
            assert master.path in text
            assert "start one" not in text
        assert master.path not in refuse("shop2")


def test_caller_without_standard_streams():
    code = "import lowsuper, os; os.closerange(0, 3)\nwith lowsuper.launch({'a': 'sleep 99'}): pass"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


def test_suspension_for_tests_neither_runs_nor_misses_a_job(tmp_path, monkeypatch):
    path = tmp_path / "services.ini"
    path.write_text(
        "[lowsuper]\nedition = 2\n[daemon:new, used, off]\ncommand = true\nat = 0 3 29 2 *\n"
        "[daemon:new]\n[daemon:used]\n[daemon:off]\n"
    )
    with lowsuper.launch(path) as master:
        instance = SimpleNamespace(file="/vagrant/services.ini", pid=master.pid)
        monkeypatch.setattr(agent, "list_instances", lambda: [instance])
        monkeypatch.setattr(agent, "connect", lambda _: master.open_another())
        monkeypatch.setattr(agent, "LOCK_DIRECTORY", tmp_path / "locks")

        def describe():
            return {x.name: (x.run, x.operator_stop) for x in master.status().values()}

        master.start(["used", "off"])
        master.stop("off")
        before = describe()
        with agent.suspend_service("services.ini"):
            assert all(each.operator_stop for each in master.status().values())
        assert describe() == before


@pytest.mark.slow
def test_many_failures_do_not_block_the_master():
    command = f"sh -c 'yes {'x' * 280} | head -n 40; exit 1'"
    job = f"type = oneshot\nstart = manual\nrestart = never\ncommand = {command}\n"
    with lowsuper.launch(f"[lowsuper]\nedition = 2\n[daemon:job]\n{job}") as master:
        for _ in range(80):  # their reports exceed two socket buffers
            with pytest.raises(lowsuper.ClientError) as caught:
                master.start("job")
            assert caught.value.code == "failed"


def test_suspension_needs_no_newer_field_than_the_guest_may_have():
    job = SimpleNamespace(name="job", state="scheduled", next_run=1.0)  # as in 1.8.0
    assert agent._list_active([job]) == ["[j]ob"]


def test_failed_start_names_its_timeout_although_the_retry_has_begun(monkeypatch):
    keys = {"command": "sleep 1000", "ready": "file:/no/such", "start": "manual"}
    keys |= {"start_timeout": "1s", "exponential_backoff": "true"}
    why = lowsuper.Client.why

    def ask_during_a_retry(master, name):
        def ask():
            reasons = why(master, name)
            return reasons if reasons.run > 1 and reasons.failure is None else None

        return wait_until(ask)

    with lowsuper.launch({"web": keys}) as master:
        monkeypatch.setattr(lowsuper.Client, "why", ask_during_a_retry)
        with pytest.raises(lowsuper.ClientError, match="not ready after"):
            master.start("web")


def test_apply_keeps_failing_while_the_manual_service_that_one_broke_is_down(tmp_path):
    path = tmp_path / "manual.ini"
    head = "[lowsuper]\nedition = 2\n[daemon:web]\nstart = manual\nrestart = never\n"
    head += "auto_revert = false\n"
    path.write_text(f"{head}command = sleep 1000\n")
    with lowsuper.launch(path) as master:
        master.start("web")
        for build in (1, 2):
            path.write_text(f"{head}command = /bin/false\nready = file:/no\nenv = BUILD={build}\n")
            with pytest.raises(lowsuper.ClientError, match="failed to start"):
                master.apply(wait=True)
