"""Subcommands against real masters."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import lowsuper
from tests.support.events import killed
from tests.support.hosts.jails import make_root
from tests.support.masters import (
    NOBODY,
    RUNTIME,
    Masters,
    cmdline_of,
    is_alive,
    needs_root,
    replace_file,
    wait_gone,
)
from tests.support.polling import wait_until
from tests.support.shell import DEADLINE, PROGRAM, Shell


@pytest.fixture
def runtime(masters: Masters, monkeypatch):
    directory = masters.runtime
    monkeypatch.setenv(RUNTIME, str(directory))
    return directory


@pytest.fixture
def shell(runtime):
    return Shell(runtime)


def daemons(*lines: str) -> str:
    return "".join(f"attach-daemon2 = {line}\n" for line in lines)


@pytest.mark.slow
def test_common_subcommands_work_with_a_real_master(masters, shell):
    master = masters.start(daemons("name=web,cmd=sleep 1000", "name=db,cmd=sleep 1001"))
    pid = master.pid_of("web")
    lines = shell.pipe("status").stdout.splitlines()
    assert re.match(rf"web +running +{pid} +\d+s +0 +- +\S+ +[\d.]+[KM]$", lines[1])
    assert shell.pipe("list").stdout.split() == ["web", "db"]
    assert shell.pipe("instances").stdout.splitlines()[1].split()[:2] == ["test", str(master.pid)]

    assert shell.pipe("stop", "web").stdout == "web: down\n"
    assert not is_alive(pid)
    assert shell.pipe("is-active", "web").returncode == 3
    assert shell.pipe("status", "web").returncode == 3

    done = shell.pipe("start", "web")
    new = master.wait_started("web")
    assert (done.returncode, done.stdout) == (0, f"web: up, pid {new}\n")
    assert shell.pipe("status", "web", "db").returncode == 0

    assert shell.pipe("restart", "--all").returncode == 0
    assert not is_alive(new)
    assert shell.pipe("is-ready", "web", "db").stdout == "running\nrunning\n"
    tree = shell.pipe("tree", "w*").stdout.splitlines()
    assert re.match(r"`- \d+ sleep 1000 ", tree[1])

    assert shell.pipe("shutdown").returncode == 0
    assert master.wait() == 0
    assert shell.pipe("status").returncode == 4


def test_failed_start_shows_only_its_own_output(masters, shell, tmp_path):
    masters.start(
        "[daemon:job]\ntype = oneshot\nrestart = never\nstart = manual\n"
        f"command = sh -c 'echo run $$; sleep 0.1; exit 3'\nlog = {tmp_path}/job.log\n"
        "log_timestamps = true\n"
    )
    shell.pipe("start", "job")
    error = shell.pipe("start", "job").stderr
    first, second = (tmp_path / "job.log").read_text().splitlines()
    assert first not in error
    assert second in error
    assert "exited with 3\n" in error


def test_running_job_is_not_called_unready(masters, shell):
    master = masters.begin("[daemon:job]\ntype = oneshot\ncommand = sleep 1000\n")
    master.wait_event("DaemonStarted")
    assert shell.pipe("why", "job").stdout.startswith("job: running (not finished")


def test_start_reports_failed_dependency(masters, shell):
    masters.start(
        "[daemon:db]\ncommand = sh -c 'exit 3'\nready = file:/nonexistent\nbackoff = 60s..60s\n"
        "[daemon:web]\ncommand = sleep 1000\nrequires = db\n"
    )
    assert shell.pipe("status", "web").stdout.endswith("  waiting for db\n")
    done = shell.pipe("start", "web")
    assert done.returncode == 1
    assert done.stderr.startswith(
        "lowsuper: web is waiting for db; db failed to start: exited with 3"
    )


@needs_root
def test_processes_of_a_jail_are_shown_from_outside(masters, shell, tmp_path):
    root = make_root(tmp_path / "root")
    text = "attach-daemon2 = name=web,cmd=/bin/sh -c '/bin/sleep 1000; exit 1'\n"
    master = masters.start(f"{text}namespace = {root}:testns\n")
    inner = shell.pipe("status").stdout.splitlines()[1]
    assert re.match(r"web +running +\d\d? .* [\d.]+[KM]$", inner)
    wait_until(lambda: "/bin/sleep\0001000\0" in map(cmdline_of, master.family()), "no child")
    lines = shell.pipe("tree").stdout.splitlines()
    assert lines[:2] == ["the daemons run in a jail; showing pids on the host", "web  running"]
    pid = re.match(r"   `- (\d+) /bin/sleep 1000 ", lines[3])[1]
    assert Path(f"/proc/{pid}/cmdline").read_text() == "/bin/sleep\0001000\0"


def test_start_does_not_wait_for_the_restart_delay(masters, shell):
    keys = "ready = exec:test -e {T}/there\nbackoff = 1000s..1000s\nstart_timeout = 1000s\n"
    master = masters.start(
        f"[daemon:web]\ncommand = sh -c 'test -e {{T}}/there && exec sleep 9'\n{keys}"
    )
    assert shell.pipe("is-active", "web").stdout == "backoff\n"
    (masters.directory / "there").touch()
    assert shell.pipe("start", "web").stdout == f"web: up, pid {master.wait_started('web')}\n"


def test_start_reports_missing_program_immediately(masters, shell):
    masters.start(daemons("name=web,cmd=/nonexistent/web,backoff=1h", "name=db,cmd=sleep 1000"))
    done = shell.pipe("start", "web")
    assert done.returncode == 1
    assert "web failed to start: execve /nonexistent/web: No such file" in done.stderr
    text = shell.pipe("why", "web").stdout
    assert "failure      web: execve /nonexistent/web: No such file or directory" in text
    assert "next try     in " in text


def test_start_waits_for_readiness(masters, shell, tmp_path):
    flag = tmp_path / "flag"
    line = f"name=web,cmd=sleep 1000,ready=file:{flag}"
    master = masters.begin(daemons(line))
    master.wait_started("web")
    done = shell.pipe("start", "web", "--timeout", "0.3")
    assert done.returncode == 124
    assert "web: up, not ready" in done.stderr
    process = subprocess.Popen(
        [*PROGRAM, "start", "web"], env=shell.env, stdout=subprocess.PIPE, text=True
    )
    flag.touch()
    assert process.communicate(timeout=DEADLINE)[0].startswith("web: up, pid ")
    assert process.returncode == 0
    assert shell.pipe("status", "web").stdout.splitlines()[1].split()[1] == "ready"


def test_stop_of_a_stubborn_daemon_ends_at_its_deadline(masters, shell):
    master = masters.start(daemons("name=web,cmd={D}/ignore_term.sh,stop_timeout=3s"))
    master.wait_output("settled")
    done = shell.pipe("stop", "web", "--timeout", "0.2")
    assert (done.returncode, done.stdout) == (124, "")
    assert shell.pipe("stop", "web").stdout == "web: down\n"
    assert "SIGKILL" in shell.pipe("status", "web").stdout


@pytest.mark.slow
def test_progress_lists_pending_daemons(masters, shell, tmp_path):
    file = tmp_path / "there"
    slow, web = (
        f"name=slow,cmd=sleep 1000,ready=file:{file}",
        "name=web,cmd=sleep 999,requires=slow",
    )
    master = masters.begin(daemons(web, slow, "name=db,cmd={D}/ignore_term.sh,stop_timeout=3s"))
    master.wait_started("slow")
    file.touch()
    master.wait_ready()
    for words in (["start", "web"], ["restart", "slow"], ["wait", "web"]):
        file.unlink()
        if words[0] != "restart":
            shell.pipe("stop", "slow")
            shell.pipe("start", "slow", "--no-block")
        with shell.terminal(*words, columns=80) as session:
            line = session.wait_text(r"\r\x1b\[Kwaiting \d s for [^\r]+(?=\r)")
            assert len(line.rpartition("\x1b[K")[2]) < 80
            assert re.search(r"slow \(up, not ready: /|web \(waiting for slow\)", line)
            file.touch()
            code, text = session.wait()
        # The progress line is erased before the final message is printed.
        assert code == 0
        assert re.search(rf"\r\x1b\[K(lowsuper: .*\n)?{words[1]}: up, ", text)
    done = shell.pipe("stop", "db")
    assert done.stdout == "db: down\n"
    # An unchanged message is not repeated. Another one follows if the time after SIGKILL is seen.
    assert done.stderr.startswith("lowsuper: waiting for db (stopping)\n")
    assert done.stderr.count("(stopping)") == 1
    assert "SIGKILL" in done.stderr
    shell.pipe("start", "db")
    assert shell.pipe("stop", "db", "-q").stderr == ""


def test_apply_reports_pending_daemons(masters, shell, tmp_path):
    masters.start(daemons("name=web,cmd=sleep 1000"))
    masters.write(daemons(f"name=web,cmd=sleep 1000,ready=file:{tmp_path}/there"))
    with shell.terminal("apply", columns=80) as session:
        session.wait_text(r"waiting \d s for web \(up, not ready: /")
        (tmp_path / "there").touch()
        assert session.wait()[0] == 0


def test_shutdown_reports_pending_daemons(masters, shell):
    master = masters.start(daemons("name=web,cmd={D}/ignore_term.sh,stop_timeout=2s"))
    master.wait_output("settled")
    done = shell.pipe("shutdown")
    assert done.returncode == 0
    assert re.match(r"waiting for web, pid \d+, for [\d.]+ (ms|s)", done.stdout)
    assert master.wait() == 0


def test_signal_reaches_the_daemon(masters, shell):
    master = masters.start(daemons("name=web,cmd=sleep 1000", "name=db,cmd=sleep 1000"))
    assert shell.pipe("stop", "db").returncode == 0
    assert shell.pipe("signal", "KILL", "web").returncode == 0
    master.wait_event("DaemonDied", name="web", status=killed(signal.SIGKILL))
    assert shell.pipe("wait", "web", "--running").returncode == 0
    done = shell.pipe("signal", "HUP", "db")
    assert (done.returncode, done.stderr) == (7, "lowsuper: db is not running: down\n")


def test_wait_exited_returns_when_the_daemon_exits(masters, shell):
    master = masters.start(daemons("name=web,cmd=sleep 1000"))
    with lowsuper.connect() as client, shell.terminal("wait", "web", "--exited") as session:
        session.wait_text(r"waiting \d+ s for web")  # an exit before the request would not count
        client.signal("web", "TERM")
        assert session.wait()[0] == 0
    master.wait_event("DaemonDied", name="web", status=killed(signal.SIGTERM))


@pytest.mark.slow
def test_reload_and_apply_load_a_changed_file(masters, shell):
    first = daemons("name=web,cmd=sleep 1000", "name=db,cmd=sleep 1001")
    master = masters.start(first)
    web = master.pid_of("web")
    assert shell.pipe("diff").stdout == "no changes\n"
    masters.write(
        daemons("name=web,cmd=sleep 1000", "name=db,cmd=sleep 1002", "name=new,cmd=sleep 9")
    )
    changes = ["+ new", "~ db   command: sleep 1001 -> sleep 1002"]
    assert shell.pipe("diff").stdout.partition("plan:")[0].splitlines() == changes
    assert shell.pipe("apply").stdout.splitlines()[:-1] == changes
    assert shell.pipe("wait", "--all", "--running").returncode == 0
    assert master.pid_of("web") == web
    masters.write("attach-daemon2 = name=web,cmd=sleep 1000,bogus=1\n")
    done = shell.pipe("reload")
    assert done.returncode == 1
    assert "bogus" in done.stderr
    masters.write(first)
    done = shell.pipe("reload")
    assert (done.returncode, done.stdout.splitlines()[0]) == (0, "- new")
    wait_gone(web)


@pytest.mark.slow_matrix
@pytest.mark.parametrize("more", ["", ",stop_group=false", ",pidfile={T}/pid,daemonize=true"])
@pytest.mark.parametrize("domain_type", ["", "kill-domain = shim\n"])
def test_stop_works_after_sigstop(masters, shell, tmp_path, domain_type, more):
    line = "name=web,cmd=sleep 1000,stop_timeout=1000" + more.replace("{T}", str(tmp_path))
    master = masters.start(domain_type + daemons(line))
    os.kill(master.pid_of("web"), signal.SIGSTOP)
    assert shell.pipe("stop", "web", "--timeout", "20").returncode == 0
    assert "was killed by SIGTERM" in shell.pipe("why", "web").stdout
    assert master.stop() == 0


@pytest.mark.slow
def test_apply_changes_stopped_daemon_once(masters, shell):
    masters.start(daemons("name=web,cmd=sleep 1000"))
    assert shell.pipe("stop", "web").returncode == 0
    masters.write(daemons("name=web,cmd=sleep 1001"))
    assert shell.pipe("apply").stdout.startswith("~ web  command: sleep 1000 -> sleep 1001\n")
    assert shell.pipe("diff").stdout == "no changes\n"
    assert "sleep 1001" in shell.pipe("why", "web").stdout


def test_apply_handles_renamed_dependency(masters, shell):
    web = "name=web,cmd=sleep 1000,requires="
    masters.start(daemons("name=db,cmd=sleep 1001", f"{web}db"))
    assert shell.pipe("wait", "--all").returncode == 0
    masters.write(daemons("name=sql,cmd=sleep 1001,ready=exec:sleep 0.3", f"{web}sql"))
    done = shell.pipe("apply")
    errors = re.sub(r"lowsuper: waiting for .*\n", "", done.stderr)  # progress on a busy host
    assert (done.returncode, errors) == (0, "")


def test_logs_come_from_the_file(masters, shell, tmp_path):
    script = tmp_path / "talk.sh"
    replace_file(
        script, "#!/bin/sh\necho one; echo two; read x < $1; echo three; exec sleep 1000\n"
    )
    script.chmod(0o755)
    os.mkfifo(tmp_path / "go")
    log = tmp_path / "web.log"
    masters.start(daemons(f"name=web,cmd={script} {tmp_path}/go,log={log}"))
    process = subprocess.Popen(
        [*PROGRAM, "logs", "-f", "web"], env=shell.env, stdout=subprocess.PIPE, text=True
    )
    with process:
        assert [process.stdout.readline() for _ in range(2)] == ["one\n", "two\n"]
        (tmp_path / "go").write_text("go\n")
        assert process.stdout.readline() == "three\n"
        process.terminate()
    assert shell.pipe("logs", "-n", "1", "web").stdout == "three\n"
    assert shell.pipe("why", "web").stdout.endswith("  one\n  two\n  three\n")


def test_logs_of_several_are_followed_by_name(masters, shell, tmp_path):
    script = tmp_path / "talk.sh"
    replace_file(script, "#!/bin/sh\necho one; read x < $1; echo two; exec sleep 1000\n")
    script.chmod(0o755)
    names = ("web", "db")
    for name in names:
        os.mkfifo(tmp_path / name)
    masters.start(daemons(*(f"name={name},cmd={script} {tmp_path}/{name}" for name in names)))
    process = subprocess.Popen(
        [*PROGRAM, "logs", "-f", "*"], env=shell.env, stdout=subprocess.PIPE, text=True
    )
    with process:
        assert {process.stdout.readline() for _ in names} == {"web | one\n", "db  | one\n"}
        for name in names:
            (tmp_path / name).write_text("go\n")
            assert process.stdout.readline() == f"{name:3} | two\n"
        process.terminate()
    assert shell.pipe("logs", "-f", "web", "db", "--timeout", "0.1").returncode != 0


@pytest.mark.parametrize("log", ["ring:1M", "ring:4k"])
def test_followed_long_line_is_whole_or_reported_as_lost(masters, shell, tmp_path, log):
    os.mkfifo(tmp_path / "gate")
    (tmp_path / "line").write_text("x" * 40000 + "\n")
    command = f"echo one; read x <{tmp_path}/gate; cat {tmp_path}/line; echo two; exec sleep 1000"
    masters.start(daemons(f"name=web,log={log},cmd={command}"))
    with subprocess.Popen(
        [*PROGRAM, "logs", "-f", "web", "--timeout", str(DEADLINE)],
        env=shell.env,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout.readline() == "one\n"
        (tmp_path / "gate").write_text("go\n")
        line = process.stdout.readline()
        is_whole = line == (tmp_path / "line").read_text()
        assert (process.stdout.readline() if is_whole else line) == "two\n"  # no part of a line
        process.terminate()
        assert is_whole or log == "ring:4k"
        assert bool(process.stderr.read()) != is_whole


def test_memory_without_a_cgroup_includes_the_children(masters, shell, tmp_path):
    (tmp_path / "big.py").write_text(
        "import time; data = b'x' * (32 << 20); print('full', flush=True); time.sleep(1000)"
    )
    command = f"{sys.executable} {tmp_path}/big.py; true"
    master = masters.start(f"kill-domain = shim\n{daemons(f'name=web,cmd={command}')}")
    master.wait_output("full")
    assert json.loads(shell.pipe("status", "--json").stdout)["daemons"][0]["memory"] > 32 << 20


def test_events_prints_daemon_events(masters, shell):
    masters.start(daemons("name=web,cmd=sleep 1000"))
    with lowsuper.connect() as client:
        events = client.events("web", timeout=DEADLINE)
        client.stop("web")
        seen = []
        for event in events:
            seen.append(event["event"])
            if event.get("state") == "stopped":
                break
        events.close()
    assert "DaemonGone" in seen or "DaemonEnding" in seen


def test_watch_follows_a_real_master(masters, shell):
    masters.start(daemons("name=web,cmd=sleep 1000", "name=db,cmd=sleep 1000"))
    with shell.terminal("status", "--watch") as session:
        session.wait_text("2 daemons: 2 running")
        assert shell.pipe("stop", "db").returncode == 0
        session.wait_text("2 daemons: 1 running, 1 stopped")
        assert shell.pipe("shutdown", "-q").returncode == 0
        code, text = session.wait()
    assert code == 1
    assert "the master has exited" in text


def test_python_client_controls_a_master(masters, runtime):
    master = masters.start(daemons("name=web,cmd=sleep 1000"))
    with lowsuper.connect(f"{masters.directory}/test.ini") as client:
        assert client.pid == master.pid
        before = client.status()["web"]
        client.restart("web", timeout=DEADLINE)
        after = client.status()["web"]
        assert (before.run + 1, after.restarts >= before.restarts) == (after.run, True)
        client.stop("web", timeout=DEADLINE)
        assert client.status()["web"].state == "stopped"
        client.shutdown()
    assert master.wait() == 0


@pytest.mark.slow
def test_several_masters_are_all_shown_and_found_by_their_daemons(masters, shell):
    masters.start(daemons("name=web,cmd=sleep 1000", "name=db,cmd=sleep 1"), name="one.ini")
    masters.start(daemons("name=mail,cmd=sleep 1000", "name=db,cmd=sleep 1"), name="two.ini")
    code, text = shell.show("status", columns=80)
    lines = text.splitlines()
    assert code == 0
    assert [line.split()[0] for line in lines if line.endswith(".ini")] == ["one", "two"]
    assert shell.pipe("list").stdout.split() == ["web", "db", "mail", "db"]
    assert len(shell.pipe("status", "--json").stdout.splitlines()) == 2
    done = shell.pipe("status", "mail")
    assert (done.returncode, len(done.stdout.splitlines())) == (0, 2)
    assert shell.pipe("stop", "mail").stdout == "mail: down\n"
    done = shell.pipe("restart", "db")
    assert done.returncode == 1
    assert "several masters have db; choose one with -n NAME" in done.stderr
    assert "did you mean restart --all?" in shell.pipe("restart", "all").stderr

    assert shell.pipe("-n", "two", "list").stdout == "mail\ndb\n"
    assert shell.pipe("list", "-n", str(masters.directory / "one.ini")).stdout == "web\ndb\n"
    assert shell.pipe("list", LOWSUPER_INSTANCE="two").stdout == "mail\ndb\n"


@pytest.mark.slow
def test_plot_draws_the_start(masters, shell, tmp_path, monkeypatch):
    masters.start(daemons("name=web,cmd=sleep 1000,requires=db", "name=db,cmd=true,type=oneshot"))
    done = shell.pipe("plot")
    assert (done.returncode, done.stderr) == (0, "")
    assert "waited" in done.stdout
    assert done.stdout.endswith("</svg>\n")
    (plotted, _) = json.loads(shell.pipe("plot", "--json").stdout)["daemons"]
    assert (plotted["name"], plotted["first"], plotted["failure"]) == ("web", ["db"], None)
    code, text = shell.show("plot", columns=80)
    assert (code, text) == (
        2,
        "lowsuper: plot: refusing to write SVG to a terminal; use lowsuper plot > start.svg\n",
    )
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plot").write_text("[uwsgi]\nno-such-option = 1\nstrict = true\n")
    done = shell.pipe("plot")
    assert done.returncode == 78
    assert "using ./plot as the configuration" in done.stderr


def test_wait_may_start_before_master(masters, shell):
    with shell.terminal("wait", "web", "--timeout", "15") as session:
        masters.start(daemons("name=web,cmd=sleep 1000"))
        code, text = session.wait()
    text = text.rpartition("\x1b[K")[2]  # skips the progress line of a slow start
    assert (code, text.partition(",")[0]) == (0, "web: up")


@needs_root
def test_unauthorized_user_gets_error(open_masters, monkeypatch):
    monkeypatch.setenv(RUNTIME, str(open_masters.runtime))
    open_masters.start(daemons("name=web,cmd=sleep 1000"))
    # Import first, because the user may be unable to read root's installation.
    code = (
        "import os, sys, traceback, lowsuper.client, lowsuper.control.instance_lock;"
        "import lowsuper.commands.act;"
        "from lowsuper.cli import main;"
        f"os.setgroups([]); os.setgid({NOBODY}); os.setuid({NOBODY});"
        "sys.exit(main(sys.argv[1:]))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, "stop", "web"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 4
    assert "control-allow" in done.stderr


@pytest.mark.slow
def test_every_query_prints_one_json_object(masters, shell):
    masters.start(daemons("name=web,cmd=sleep 1000"))
    for words in (
        *(["status"], ["list"], ["why", "web"], ["tree"], ["wait", "web"], ["is-active", "web"]),
        *(["start", "web"], ["diff"], ["instances"], ["signal", "CONT", "web"]),
    ):
        done = shell.pipe(*words, "--json")
        answer = json.loads(done.stdout)
        assert (answer["schema"], answer["ok"], done.returncode) == (1, True, 0), words
        assert done.stdout.count("\n") == 1


@pytest.mark.parametrize("words", [("start", "bad"), ("apply",)])
def test_failed_start_prints_one_json_object(masters, shell, words):
    good = "[daemon:good]\ncommand = sleep 1000\n"
    bad = f"{good}[daemon:bad]\ncommand = false\nready = notify\nrestart = never\n"
    masters.start(good if words == ("apply",) else f"{bad}start = manual\n")
    masters.write(bad)
    done = shell.pipe(*words, "--json")
    result = json.loads(done.stdout)
    assert (done.returncode, result["ok"], result["error"]) == (1, False, "failed")
    assert result["exit"]["code"] == 1


def test_following_fails_if_no_selected_log_is_available(masters, shell):
    masters.start(daemons("name=web,cmd=sleep 1000,log=null"))
    assert shell.pipe("logs", "-f", "w*").returncode == 1


JOBS = """\
[daemon:hung]
command = sleep 1000
every = 1h
[daemon:idle]
command = sleep 1000
every = 1h
"""


def test_apply_names_the_command_that_ends_the_run(masters):
    """A new `start_timeout` for a job that is running."""
    master = masters.begin(JOBS)
    master.wait_event("DaemonStarted", name="hung")
    shell = Shell(masters.runtime)
    assert shell.pipe("stop", "idle").returncode == 0
    file = Path(json.loads(shell.pipe("status", "--json").stdout)["instance"]["files"][0])
    file.write_text(file.read_text().replace("every", "start_timeout = 100ms\nevery"))
    done = shell.pipe("apply")
    assert done.returncode == 0
    (notice,) = done.stderr.splitlines()
    assert "lowsuper restart hung" in notice
    assert shell.pipe("restart", "--no-block", "hung").returncode == 0
    master.wait_event("StartTimedOut", name="hung")
