"""`keep_children` and `stop --kill` with real processes; see also tests/sim/rules/kept.txt."""

import json
import signal
import socket

import pytest

from lowsuper.client import Client as PythonClient
from tests.support.control import Client, socket_of
from tests.support.masters import (
    domain_type_options,
    is_alive,
    needs_root,
    send,
    wait_file,
    wait_gone,
    wait_text,
)
from tests.support.polling import wait_until
from tests.support.shell import Shell

# Each run leaves a job in the server's own process group. It needs a moment to save its work.
SERVER = """
(
    trap 'sleep 0.2; touch saved; exit' TERM
    trap 'echo still here' USR1
    sh -c 'echo $PPID' >>jobs
    while :; do sleep 1000 & wait $!; kill -9 $! 2>&-; done
) &
exec sleep 1000
"""
SSH = "[daemon:ssh]\ncommand = sh server.sh\nkeep_children = true\n"


@pytest.fixture(params=["cgroup", "shim"])
def options(request):
    return domain_type_options(request.param)


def start(masters, text):
    (masters.directory / "server.sh").write_text(SERVER)
    return masters.start(text)


def wait_jobs(masters, count):
    match = wait_text(masters.directory / "jobs", rf"\A(\d+\n){{{count}}}")
    return [int(pid) for pid in match[0].split()]


def list_tree(masters, name):
    (daemon,) = json.loads(masters.run("tree", "--json", name).stdout)["daemons"]
    return {each["pid"] for each in daemon["processes"]}


def test_jobs_outlive_the_server_until_it_is_killed(masters, options):
    master = start(masters, f"{options}{SSH}log = {{T}}/ssh.log\n")
    wait_jobs(masters, 1)
    assert masters.run("restart", "ssh").returncode == 0
    wait_jobs(masters, 2)
    with Client(socket_of(masters)) as client:
        send(client.daemon("ssh")["pid"], signal.SIGKILL)
    jobs = wait_jobs(masters, 3)
    assert masters.run("reexec").returncode == 0

    stop = masters.run("stop", "ssh")
    assert stop.returncode == 0, stop.stderr
    assert "6 processes" in stop.stderr  # each job has a child
    assert "6 processes" in masters.run("status").stdout
    assert "6 processes" in masters.run("why", "ssh").stdout
    assert list_tree(masters, "ssh") >= {*jobs}
    send(jobs[0], signal.SIGUSR1)
    wait_text(masters.directory / "ssh.log", "still here")
    master.expect_no_wakeup(0.3)

    kill = masters.run("stop", "--kill", "ssh")
    assert (kill.returncode, kill.stderr) == (0, "")
    assert not any(map(is_alive, jobs))
    assert not (masters.directory / "saved").exists()
    with Client(socket_of(masters)) as client:
        assert "kept" not in client.daemon("ssh")


def test_jobs_of_a_stopped_daemon_end_before_its_dependency(masters, options):
    db = "[daemon:db]\ncommand = sleep 1000\nstop_command = cp saved in-time\n"
    master = start(masters, f"{options}{db}{SSH}requires = db\n")
    wait_jobs(masters, 1)
    assert masters.run("stop", "ssh").returncode == 0
    assert master.stop() == 0
    assert (masters.directory / "in-time").exists()


@pytest.mark.parametrize(
    "change",
    [SSH.replace("true", "false"), "[daemon:other]\ncommand = sleep 1000\n"],
    ids=["key", "section"],
)
def test_removal_ends_the_jobs_gracefully_with_a_warning(masters, change):
    start(masters, SSH)
    (job,) = wait_jobs(masters, 1)
    assert masters.run("stop", "ssh").returncode == 0
    masters.write(change)
    assert "keep_children" in masters.run("diff").stderr
    assert is_alive(job)
    applied = masters.run("apply")
    assert applied.returncode == 0, applied.stderr
    assert "keep_children" in applied.stderr
    wait_file(masters.directory / "saved")
    wait_gone(job)


def test_reload_that_adds_the_key_keeps_the_jobs(masters, options):
    start(masters, options + SSH.replace("true", "false"))
    wait_jobs(masters, 1)
    masters.write(options + SSH)
    reloaded = masters.run("reload")
    assert (reloaded.returncode, reloaded.stderr) == (0, "")
    assert list_tree(masters, "ssh") >= {*wait_jobs(masters, 2)[:1]}
    assert not (masters.directory / "saved").exists()


def test_kept_run_with_a_successor_survives_a_reexec(masters):
    start(masters, f"{SSH}ready = file:jobs\nnotify_access = all\nreload_command = true\n")
    (job,) = wait_jobs(masters, 1)
    for command in (("reload", "ssh"), ("stop", "ssh"), ("reexec",)):
        done = masters.run(*command)
        assert done.returncode == 0, done.stderr
    assert job in list_tree(masters, "ssh")
    assert masters.run("stop", "--kill", "ssh").returncode == 0
    assert not is_alive(job)


def test_kept_runs_do_not_count_as_a_stalled_syslog(masters):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver:
        receiver.bind(("127.0.0.1", 0))
        log = f"log = syslog:127.0.0.1:{receiver.getsockname()[1]}\n"
        start(masters, SSH + log)
        with PythonClient(socket_of(masters), "test") as client:
            for count in range(1, 35):
                wait_jobs(masters, count)
                client.restart("ssh")
            client.stop("ssh", kill=True)


def test_stop_kill_sends_no_stop_signal_but_runs_post_stop(masters):
    keys = "stop_command = touch asked\npost_stop = touch over\n"
    start(masters, f"[daemon:web]\ncommand = sh server.sh\n{keys}")
    (job,) = wait_jobs(masters, 1)
    with Client(socket_of(masters)) as client:
        assert client.done("stop", "web", kill=True)["kill"] is True
        (web,) = client.wait("stopped", "web")
    assert web["exit"]["signal"] == "SIGKILL"
    assert not is_alive(job)
    assert [x for x in ("asked", "saved", "over") if (masters.directory / x).exists()] == ["over"]


def test_post_stop_gets_the_environment_of_the_kept_run(masters):
    envfile = masters.directory / "env"
    envfile.write_text("ZONE=old\n")
    start(masters, f"{SSH}envfile = {envfile}\npost_stop = printenv ZONE >zone\n")
    wait_jobs(masters, 1)
    envfile.write_text("ZONE=new\n")
    assert masters.run("stop", "ssh").returncode == 0
    assert (masters.directory / "zone").read_text() == "old\n"


@pytest.mark.parametrize("key", ["cgroup_memory_max = 1G", "type = oneshot", "pidfile = a"])
def test_check_refuses_what_cannot_work(masters, key):
    done = masters.run("check", masters.write(f"{SSH}{key}\n"))
    assert done.returncode == 78
    assert "keep_children=true: conflicts" in done.stdout


# `tree` and MEMORY start from the kill domain, with or without the key.

DETACHING = "[daemon:a]\ncommand = sh -c '(setsid sleep 1001 &); exec sleep 1000'\n"
NEIGHBOR = "[daemon:b]\ncommand = sleep 1002\n"  # must not appear in the tree of a


@pytest.mark.parametrize("domain_type", ["shim", "pidns"])
def test_tree_shows_detached_processes_but_no_helper(masters, domain_type):
    keys = "ns_pid = true\n" if domain_type == "pidns" else ""
    masters.start(f"{domain_type_options(domain_type)}{NEIGHBOR}{keys}{DETACHING}{keys}")
    wait_until(lambda: list_commands(masters) == ["sleep 1000", "sleep 1001"])


@needs_root
@pytest.mark.parametrize(
    ("namespace", "domain_type"), [("net", "cgroup"), ("net", "shim"), ("pid", "shim")]
)
def test_tree_shows_detached_processes_in_a_jail(masters, namespace, domain_type):
    options = domain_type_options(domain_type)
    masters.start(f"unshare = {namespace}\n{options}{NEIGHBOR}{DETACHING}")
    wait_until(lambda: list_commands(masters) == ["sleep 1000", "sleep 1001"])
    (daemon,) = json.loads(masters.run("status", "--json", "--memory", "a").stdout)["daemons"]
    (tree,) = json.loads(masters.run("tree", "--json", "a").stdout)["daemons"]
    assert daemon["memory"] > max(each["memory"] for each in tree["processes"])


def list_commands(masters):
    (daemon,) = json.loads(masters.run("tree", "--json", "a").stdout)["daemons"]
    return sorted(each["command"] for each in daemon["processes"])


def test_restart_names_the_kept_processes_only_on_a_terminal(masters):
    start(masters, SSH)
    wait_jobs(masters, 1)
    piped = masters.run("restart", "ssh")
    assert (piped.returncode, piped.stderr) == (0, "")
    status, text = Shell(masters.runtime).show("restart", "ssh")
    assert status == 0
    assert "keep_children" in text
