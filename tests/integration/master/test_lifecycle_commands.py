"""pre_start, stop_command, post_stop, reload_command and on_failure with real processes."""

from __future__ import annotations

import os
import signal
from contextlib import contextmanager, nullcontext

import pytest

from lowsuper.client import ClientError
from tests.support.control import Client, socket_of
from tests.support.live.deployments import connect
from tests.support.masters import DEADLINE, is_alive, need, needs_root, wait_gone, wait_text


@contextmanager
def start(masters, keys):
    """Start a master with one daemon, `d`, and yield it with a client."""
    lines = "\n".join(line.strip() for line in keys.splitlines())
    text = f"[uwsgi]\nchdir = {masters.directory}\n[daemon:d]\n{lines}\n"
    master = masters.begin(text)
    master.wait_line("lowsuper: d: ")  # the log is flushed after the control socket is opened
    with Client(socket_of(masters)) as client:
        yield master, client
    master.stop()


@pytest.fixture
def trace(masters):
    path = masters.directory / "trace"
    path.touch()
    path.chmod(0o666)
    return path


@pytest.mark.parametrize("extra", ["", "pidfile = pid\ndaemonize = true"])
def test_commands_run_in_order_with_the_environment_of_the_run(masters, trace, extra):
    envfile = masters.directory / "env"
    envfile.write_text("V=v\n")
    keys = f"""command = sleep 600
        envfile = env
        pre_start = echo first $V $MAINPID >>trace
        pre_start = -false
        pre_start = echo second >>trace
        reload_command = echo reload $V $MAINPID >>trace
        stop_command = kill $MAINPID; sleep 0.1; echo stop $V $MAINPID >>trace
        post_stop = echo post $V $MAINPID >>trace
        stopsignal = none
        stop_timeout = 10m
        {extra}"""
    with start(masters, keys) as (master, client):
        pid = master.wait_started("d")
        envfile.unlink()
        client.done("reload", "d")
        client.done("stop", "d")
        client.wait("stopped", "d")
    assert trace.read_text() == f"first v\nsecond\nreload v {pid}\nstop v {pid}\npost v\n"


@pytest.mark.parametrize("extra", ["", "pidfile = pid\ndaemonize = true"])
def test_only_a_privileged_stop_has_the_values_of_the_run(masters, trace, extra):
    envfile = masters.directory / "env"
    envfile.write_text("V=old\n")
    keys = f"""command = sleep 600
        envfile = env
        pre_start = +echo pre $V >>trace
        reload_command = +echo reload $V >>trace
        stop_command = +echo stop $V >>trace; kill $MAINPID
        post_stop = +echo post $V >>trace
        {extra}"""
    with start(masters, keys) as (_, client):
        client.wait("ready", "d")
        envfile.write_text("V=new\n")
        assert masters.run("reload", "d").returncode == 0
        assert masters.run("reexec").returncode == 0
        assert masters.run("restart", "d").returncode == 0
        envfile.unlink()
        assert masters.run("stop", "d").returncode == 0
    first_run = "pre old\nreload new\nstop old\npost old\n"
    assert trace.read_text() == first_run + "pre new\nstop new\npost new\n"


@needs_root
def test_privileged_stop_command_gets_no_values_that_a_user_has_supplied(open_masters):
    envfile = open_masters.directory / "env"
    envfile.write_text("X=forged\n")
    os.chown(envfile, 4321, 4321)
    master = open_masters.start(
        f"[daemon:d]\ncommand = sleep 600\nuid = 4321\ngid = 4321\nenvfile = {envfile}\n"
        "post_stop = +printenv X\n"
    )
    envfile.unlink()
    envfile.write_text("X=trusted\n")
    master.stop()
    assert "forged" not in master.text


@pytest.mark.slow_matrix
@pytest.mark.parametrize("command", ["/nonexistent", "exit 127;", "true", "-true"])
def test_daemon_is_signalled_if_its_stop_command_cannot_run(masters, command):
    (masters.directory / "work").mkdir()
    keys = f"command = sleep 600\nchdir = work\nstop_command = {command}\nstopsignal = none"
    with start(masters, f"{keys}\nstop_timeout = 10m") as (master, client):
        client.wait("ready", "d")
        if command.endswith("true"):
            (masters.directory / "work").rmdir()
        client.done("stop", "d")
        master.wait_event("DaemonStopped", status=15)


@needs_root
def test_commands_run_if_no_daemon_uses_the_cgroup_kill_domain(masters, trace):
    keys = """command = sleep 600
        ns_pid = true
        pre_start = echo pre >>trace
        post_stop = echo post >>trace
        [uwsgi]
        kill-domain = cgroup"""
    with start(masters, keys) as (master, client):
        master.wait_started("d")
        client.done("stop", "d")
        client.wait("stopped", "d")
    assert trace.read_text() == "pre\npost\n"


@pytest.mark.parametrize("command", ["false", "/nonexistent", "sleep 600\nstart_timeout = 100ms"])
def test_failed_pre_start_fails_the_start(masters, trace, command):
    keys = f"""command = echo main >>trace
        pre_start = {command}
        pre_start = echo second >>trace
        post_stop = echo post >>trace
        on_failure = echo $FAILED_REASON >>trace
        restart = never"""
    with start(masters, keys):
        wait_text(trace, "failed\n")
    assert trace.read_text() == "post\nfailed\n"


def test_stop_interrupts_pre_start(masters, trace):
    keys = "command = touch started\npre_start = echo $$ >trace; exec sleep 600\nstop_timeout = 10m"
    with start(masters, keys) as (_, client):
        pid = int(wait_text(trace, r"\d+\n")[0])
        client.done("stop", "d")
        client.wait("stopped", "d")
    wait_gone(pid)
    assert not (masters.directory / "started").exists()


@pytest.mark.parametrize("command", ["true", "false"])
def test_apply_awaits_the_result_of_a_oneshot_with_post_stop(masters, trace, command):
    masters.start("[daemon:db]\ncommand = sleep 600\n")
    masters.write(
        f"[daemon:db]\ncommand = sleep 600\n[daemon:migrate]\ncommand = {command}\n"
        f"type = oneshot\nrestart = never\npost_stop = sleep 0.3; echo post >>{trace}\n"
    )
    with connect(masters) as client:
        with nullcontext() if command == "true" else pytest.raises(ClientError, match="migrate"):
            client.apply(wait=True, timeout=DEADLINE)
        assert trace.read_text() == "post\n"


def test_failed_reload_command_leaves_the_daemon_running(masters):
    with start(masters, "command = sleep 600\nreload_command = false") as (master, client):
        pid = master.pid_of("d")
        response = client.ask("reload", "*")
        assert (response["error"], response["name"]) == ("failed", "d")
        assert is_alive(pid)


@pytest.mark.slow
def test_reload_command_that_loses_its_daemon_is_reported_as_cancelled(masters):
    keys = "command = sleep 600\nreload_command = kill $MAINPID; sleep 600"
    with start(masters, keys) as (_, client):
        code, message = client.refused("reload", "d")
        assert code == "failed"
        assert "no longer up" in message


@pytest.mark.slow
def test_running_commands_survive_reexec(masters, trace):
    steps = ("pre_start", "stop_command", "post_stop", "on_failure")
    keys = "command = sleep 600\nstop_timeout = 10m\nrestart = never\n"
    keys += "health = exec:false\nhealth_every = 1s\nhealth_grace = 0\nhealth_fails = 1\n"
    for key in steps:
        gate = f"until test -e {key}; do sleep 0.1; done"
        keys += f"{key} = echo {key} >>trace; {gate}; echo {key}-done >>trace\n"
    keys = keys.replace("on_failure = ", "on_failure = test $FAILED_REASON = failed || exit 0; ")
    with start(masters, keys) as (_, client):
        for key in steps:
            wait_text(trace, key)
            client.done("reexec")
            (masters.directory / key).touch()
        wait_text(trace, "on_failure-done")
    assert trace.read_text() == "".join(f"{key}\n{key}-done\n" for key in steps)


def test_exiting_master_delivers_the_alert(masters, trace):
    master = masters.begin(
        "[uwsgi]\non-failure = "
        f"(echo $FAILED_DAEMON $FAILED_REASON $FAILED_EXIT_STATUS; cat) >{trace}\n"
        "[daemon:d]\ncommand = echo '`last words`'; exit 3\nrestart = never\non_give_up = exit\n"
        f"log = {trace}.log\n"
    )
    assert master.wait() == 3
    assert trace.read_text() == "d failed 3\n`last words`\n"


@pytest.mark.parametrize(("number", "expected"), [(signal.SIGHUP, "sent\n"), (signal.SIGTERM, "")])
def test_only_a_request_to_stop_cancels_the_last_alert(masters, trace, number, expected):
    # A short alert could finish before a slow master cancels it. Without the cancellation, a long
    # one holds the master until ALERT_TIMEOUT, which exceeds the deadline of `wait`.
    seconds = 1 if expected else 1000
    master = masters.begin(
        f"[uwsgi]\non-failure = kill -{number:d} $(cat pid); sleep {seconds}; echo sent >{trace}\n"
        "pidfile = pid\n[daemon:d]\ncommand = false\nrestart = never\non_give_up = exit\n"
    )
    assert master.wait() == 1
    assert trace.read_text() == expected


def test_alert_runs_without_the_directory_of_the_daemon(masters, trace):
    (masters.directory / "work").mkdir()
    keys = "command = rmdir ../work\nchdir = work\nbackoff = 10ms..1s\n"
    keys += f"on_failure = echo $FAILED_REASON $PWD >>{trace}"
    with start(masters, keys):
        wait_text(trace, "crash-loop /\n")


def test_only_a_prefixed_command_is_privileged(masters):
    need(os.geteuid() == 0, "root")
    master = masters.begin(
        "[uwsgi]\n[daemon:d]\ncommand = sleep 600\nuid = 65534\ngid = 65534\nchdir = /\n"
        "pre_start = +echo plus=`id -u`\npre_start = echo plain=`id -u`\n"
    )
    master.wait_output("plus=0")
    master.wait_output("plain=65534")
    master.stop()


@needs_root
@pytest.mark.parametrize(
    ("source", "target", "expected"),
    [("work", "work", "work"), ("other", "work", "."), ("new", "new", ".")],
)
def test_privileged_command_uses_chdir_if_the_mounts_keep_it(masters, source, target, expected):
    base = masters.directory
    for name in ("work", "other"):
        (base / name).mkdir()
    master = masters.begin(
        f"[uwsgi]\nchdir = {base}\n[daemon:d]\ncommand = sleep 600\nchdir = {base / target}\n"
        f"mounts = {base / source}:{base / target}\n"
        f"pre_start = +mkdir {base}/new && echo directory=`pwd -P`\n"
    )
    assert master.wait_output("directory=(/.*)$")[1] == str((base / expected).resolve())
    master.stop()


@needs_root
@pytest.mark.parametrize("is_shared", [False, True])
def test_alert_receives_no_output_of_another_user(open_masters, is_shared):
    master = open_masters.begin(
        "[daemon:root]\ncommand = echo secret\ntype = oneshot\n"
        f"log = {{T}}/{'user' if is_shared else 'root'}.log\n"
        "[daemon:user]\ncommand = echo own; exit 1\nrequires = root\nrestart = never\n"
        "uid = 4321\ngid = 4321\nlog = {T}/user.log\non_failure = echo input: $(cat).\n"
    )
    assert master.wait_output("input: (.*)$")[1] == ("." if is_shared else "own.")


@needs_root
@pytest.mark.parametrize("key", ["envfile = ", "envfile = -", "env_expand = X=$X\nexpand_file = "])
def test_privileged_command_reads_no_file_that_a_user_can_rename_into_place(open_masters, key):
    home = open_masters.directory / "home"
    home.mkdir()
    os.chown(home, 4321, 4321)
    (home / "env").write_text("X=forged\n")  # like a renamed log, it belongs to root
    master = open_masters.begin(
        f"[daemon:d]\ncommand = sleep 600\nuid = 4321\ngid = 4321\n{key}{home}/env\n"
        "pre_start = +printenv X\n"
    )
    master.wait_line("other users can replace the file")
    assert "forged" not in master.text
    master.stop()
