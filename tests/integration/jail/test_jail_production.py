"""Releases, logs, statistics, credentials and reports work in a jail as they do outside."""

from __future__ import annotations

import json
import os
import re
import resource
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from lowsuper.process.signals import list_descendants
from tests.support.events import Event
from tests.support.hosts.jails import find_jail_init, is_namespace_init, make_root
from tests.support.live.descriptors import read_idle_fds
from tests.support.masters import (
    DEADLINE,
    PROGRAM,
    ROOT,
    children_of,
    find_program,
    name_of,
    needs_root,
    quote,
    replace_file,
    status_of,
    wait_file,
    wait_gone,
    wait_text,
)
from tests.support.polling import wait_until

pytestmark = needs_root

SLEEPER = "[daemon:app]\ncommand = sleep 1000\nmin_uptime = 0s\n"
SPEAKER = "[daemon:app]\ncommand = echo said; exec sleep 1000\nlog = /tmp/log"
ROTATED = "log_maxsize = 1M"
WRITERS = ("lowsuper-tee", "lowsuper-logger", "lowsuper-relay")


@pytest.fixture
def root(tmp_path):
    root = make_root(tmp_path / "root")
    (root / "tmp").chmod(0o1777)
    return root


def jail(root, *lines):
    return "\n".join(["[lowsuper]", "edition = 2", f"namespace = {root}", *lines, ""])


def succeed(masters, *words):
    done = masters.run(*words)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


# The start.


@pytest.mark.parametrize("option", ["--daemonize", "--daemonize2"])
def test_daemonize_fails_with_the_setup(masters, root, option):
    path = masters.write(jail(root, "namespace-keep-mount = /dev/null:/etc", SLEEPER))
    assert masters.run(path, option, masters.directory / "log").returncode != 0


@pytest.mark.slow
def test_daemonize_returns_while_a_hook_waits_for_the_caller(masters, root):
    hook = "exec-pre-jail = until test -e {T}/go; do sleep 0.02; done"
    caller = masters.begin(jail(root, "daemonize = {T}/log", hook, SLEEPER))
    assert caller.wait() == 0
    (masters.directory / "go").touch()
    wait_text(masters.directory / "log", Event("StartupCompleted"))
    succeed(masters, "shutdown")
    caller.wait_family_gone()


def test_daemonize_does_not_wait_for_the_master_to_join(masters):
    caller = masters.begin(f"daemonize = {{T}}/log\nsetns = {{T}}/later\n{SLEEPER}")
    assert caller.wait() == 0
    wait_until(lambda: masters.run("shutdown").returncode == 0)
    caller.wait_family_gone()


# Releases.


def switch(root, name, script="exec sleep 1000"):
    (root / name).mkdir(exist_ok=True)
    (root / name / "app").write_text(f"echo {name} >>/tmp/runs; {script}")
    (root / "next").symlink_to(f"/{name}")  # meaningless on the host
    (root / "next").rename(root / "current")


@pytest.fixture
def deployed(masters, root):
    switch(root, "v1")
    daemon = "[daemon:app]\nrelease = /current\ncommand = sh app\nmin_uptime = 300ms"
    master = masters.start(jail(root, daemon))
    succeed(masters, "wait", "--all")
    return master


def test_apply_deploys_a_release_and_reverts_a_broken_one(masters, root, deployed):
    switch(root, "v2")
    succeed(masters, "apply")
    switch(root, "v3", "exit 1")
    assert masters.run("apply").returncode != 0
    wait_text(root / "tmp/runs", r"\Av1\nv2\n(v3\n)+v2\n\Z")


def test_crash_keeps_the_release_and_reload_follows_the_link(masters, root, deployed):
    switch(root, "v2")
    os.kill(find_jail_init(deployed), signal.SIGKILL)
    wait_text(root / "tmp/runs", r"\Av1\nv1\n\Z")
    succeed(masters, "wait", "--all")
    succeed(masters, "reload")
    wait_text(root / "tmp/runs", r"\Av1\nv1\nv2\n\Z")


def test_restart_reports_a_switched_link(masters, root, deployed):
    switch(root, "v2")
    assert "/current has changed" in succeed(masters, "restart", "app")


def test_users_link_does_not_lead_to_a_directory_of_root(masters, root):
    switch(root, "v1")
    (root / "v1").chmod(0o700)
    os.lchown(root / "current", 1234, 1235)
    daemon = "[daemon:web]\nrelease = /current\ncommand = sh app\nrestart = never"
    master = masters.begin(jail(root, daemon, SLEEPER))
    master.wait_line("uid 1234")
    assert not (root / "tmp/runs").exists()


# Changes of the file.


def test_restart_reports_a_changed_file_until_it_is_applied(masters, root):
    masters.start(jail(root, SLEEPER))
    assert "has changed" not in succeed(masters, "restart", "app")
    path = masters.write(jail(root, SLEEPER, "nice = 1"))
    assert f"{path} has changed" in succeed(masters, "restart", "app")
    succeed(masters, "apply")
    assert "has changed" not in succeed(masters, "restart", "app")


@pytest.mark.parametrize(
    ("command", "edit"),
    [("apply", "unknown = 1"), ("reload", "unknown = 1"), ("apply", "chdir = /missing")],
)
def test_refused_edit_is_a_problem_until_the_file_is_restored(masters, root, command, edit):
    master = masters.start(jail(root, SLEEPER))
    masters.write(jail(root, SLEEPER, edit))
    assert masters.run(command).returncode != 0
    assert masters.run("is-healthy").returncode != 0
    masters.write(jail(root, SLEEPER))
    succeed(masters, "is-healthy")
    # The next jail does not inherit it either.
    masters.write(jail(root, SLEEPER, "nice = 1"))
    os.kill(find_jail_init(master), signal.SIGKILL)
    master.wait_ready()
    assert "not-deployed" not in masters.run("status", "--json").stdout


def test_apply_creates_new_directories(masters, root):
    masters.start(jail(root, SLEEPER))
    masters.write(jail(root, "hook-as-root = mkdirs:/data/new", SLEEPER))
    succeed(masters, "apply")
    assert (root / "data/new").is_dir()


@pytest.mark.parametrize(
    ("user", "hook"),
    [
        ("uid = web", "hook-as-root = mkdirs:/data"),
        ("", "hook-pre-jail = mkdirs:{T}/data"),
        ("", "exec-as-root = true"),
    ],
)
def test_apply_refuses_a_hook_that_it_would_skip(masters, root, user, hook):
    masters.start(jail(root, user, SLEEPER))
    masters.write(jail(root, user, hook, SLEEPER))
    done = masters.run("apply")
    assert done.returncode != 0
    assert "reload" in done.stderr


# Output.


def find_writers():
    """Return the writers inside and outside the jail. The test adopts the latter."""
    family = [*children_of(os.getpid())]
    for pid in family:
        family += children_of(pid)
    return [pid for pid in family if name_of(pid) in WRITERS]


@pytest.mark.parametrize("victim", ["outer", "jail"])
@pytest.mark.parametrize(
    "keys",
    ["", "log_timestamps = true", "ready = log:first", "log = /tmp/log\nlog_maxsize = 1M"],
)
def test_kill_loses_no_line(masters, root, keys, victim):
    (root / "bin/app").write_text(
        "echo first; until test -e /tmp/go; do sleep 0.02; done\n"
        "busybox rm /tmp/go; echo last words; echo written >/tmp/done; exec sleep 1000"
    )
    log = root / "tmp/log" if keys.startswith("log =") else masters.directory / "log"
    text = jail(root, "logto = {T}/log", "[daemon:app]", "command = sh /bin/app", keys)
    master = masters.begin(text)
    wait_text(log, "first")
    succeed(masters, "wait", "--all")
    writers = find_writers()
    first = find_jail_init(master)
    stopped = (master.pid, first, *writers)  # as on a busy host; parents continue their children
    for pid in stopped:
        os.kill(pid, signal.SIGSTOP)
        wait_until(lambda pid=pid: status_of(pid)["State"].startswith("T"))
    try:
        (root / "tmp/go").touch()
        wait_text(root / "tmp/done", "written")
        os.kill(master.pid if victim == "outer" else first, signal.SIGKILL)
        wait_until(lambda: not is_namespace_init(first) or not children_of(first))
    finally:
        for pid in stopped:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
    wait_text(log, "last words")


def test_killed_tee_is_replaced(masters, root):
    daemon = (
        "[daemon:app]\ncommand = until test -e /tmp/go; do sleep 0.02; done; echo later; sleep 99"
    )
    master = masters.start(jail(root, daemon))
    succeed(masters, "status")
    (tee,) = (pid for pid in find_writers() if name_of(pid) == "lowsuper-tee")
    os.kill(tee, signal.SIGKILL)
    wait_gone(tee)
    (root / "tmp/go").touch()
    master.wait_output("later")
    assert "later" in succeed(masters, "logs", "app")


@pytest.mark.parametrize(
    ("option", "keys"),
    [("uid = web", ROTATED), ("cap = setuid,setgid", ""), ("cap = setuid,setgid", ROTATED)],
)
def test_writers_have_the_rights_of_the_master_and_end_with_it(masters, root, option, keys):
    master = masters.start(jail(root, "state-dir = /tmp/state", option, SPEAKER, keys))
    wait_text(root / "tmp/log", "said")
    expected = status_of(find_jail_init(master))
    writers = find_writers()
    assert writers
    for pid in writers:
        status = status_of(pid)
        assert (status["Uid"], status["Gid"]) == (expected["Uid"], expected["Gid"])
        assert not int(status["CapPrm"], 16) & ~int(expected["CapPrm"], 16)
        assert not os.path.exists(f"/proc/{pid}/root{root}")
    assert master.stop() == 0
    for pid in writers:
        wait_gone(pid)


def list_open_files(first):
    """Yield the target and the mount ID of each descriptor of a process and its descendants."""
    for pid in (first, *list_descendants(first)):
        targets = {}
        with suppress(FileNotFoundError, ProcessLookupError):  # a worker may have exited
            targets = read_idle_fds(pid)
        for number, target in targets.items():
            with suppress(FileNotFoundError, ProcessLookupError):
                details = Path(f"/proc/{pid}/fdinfo/{number}").read_text()
                yield target, re.search(r"mnt_id:\s*(\d+)", details)[1]


def test_no_process_in_the_jail_holds_a_file_of_the_host(masters, root):
    """Through such a descriptor, root in the jail could reach what its mounts hide."""
    options = ("logto = {T}/log", "log-maxsize = 1M", "metrics = {T}/metrics")
    quiet = "[daemon:quiet]\ncommand = sleep 1000"
    master = masters.begin(jail(root, *options, SPEAKER, ROTATED, quiet))
    wait_text(root / "tmp/log", "said")
    succeed(masters, "wait", "--all")
    host_mounts = re.findall(r"(?m)^\d+", Path("/proc/self/mountinfo").read_text())
    sockets = Path("/proc/net/unix").read_text()
    (metrics,) = re.findall(rf"(\d+) {re.escape(str(masters.directory))}/metrics\n", sockets)
    held = list(list_open_files(find_jail_init(master)))
    assert {target for target, mount in held if mount in host_mounts} <= {"/dev/null"}
    assert f"socket:[{metrics}]" not in dict(held)
    assert len(held) > 10


def test_log_of_a_read_only_jail_needs_no_state_directory(masters, root):
    shared = masters.directory / "shared"
    shared.mkdir()
    options = ("namespace-readonly = true", "namespace-keep-mount = {T}/shared:/tmp")
    masters.start(jail(root, *options, SPEAKER))
    wait_text(shared / "log", "said")
    assert "said" in succeed(masters, "logs", "app")
    succeed(masters, "is-healthy")


@pytest.mark.slow
def test_repeated_run_adds_no_file_to_the_root(masters, root):
    path = masters.write(jail(root, SPEAKER))
    listings = []
    for _ in range(2):
        assert masters.launch("run", str(path), "--", "true").wait() == 0
        masters.wait_orphans()  # the logger cleans up after the master's exit
        listings.append(set(root.rglob("*")))
    assert listings[1] == listings[0]


def test_logger_is_not_bound_by_the_soft_limit_on_descriptors(masters, root):
    limit = (find_program("prlimit"), "--nofile=128:1024")
    masters.start(jail(root, SPEAKER, ROTATED), prefix=limit)
    wait_text(root / "tmp/log", "said")
    (logger,) = (pid for pid in find_writers() if name_of(pid) == "lowsuper-logger")
    assert resource.prlimit(logger, resource.RLIMIT_NOFILE) == (1024, 1024)


def test_link_in_the_path_of_a_rotated_log_stays_in_the_jail(masters, root, tmp_path):
    outside = tmp_path / "logs"
    inside = root / outside.relative_to("/")
    for directory in (outside, inside):
        directory.mkdir(parents=True)
    os.chown(inside, 1234, 1235)
    (root / "logs").symlink_to(outside)
    daemon = "[daemon:app]\ncommand = echo said; sleep 1000\nlog = /logs/app\nlog_backups = 1"
    masters.start(jail(root, "master-fifo = {T}/fifo", daemon, "uid = web"))
    wait_text(inside / "app", "said")
    (masters.directory / "fifo").write_text("L")
    wait_text(inside / "app.1", "said")
    assert not list(outside.iterdir())


def test_ring_keeps_the_output(masters, root):
    masters.start(jail(root, "[daemon:app]", "command = echo kept; sleep 1000", "log = ring"))
    wait_until(lambda: "kept" in masters.run("logs", "app").stdout)


def test_masters_log_is_rotated_on_the_host(masters, root):
    options = ("logto = {T}/log", "log-backups = 1", "log-maxsize = 1M", "touch-logrotate = rotate")
    state = ("state-dir = {T}/state", "namespace-keep-mount = {T}/state")
    (masters.directory / "state").mkdir()
    daemon = "[daemon:app]\ncommand = echo before; sleep 1000"
    masters.begin(jail(root, *options, *state, daemon))
    wait_text(masters.directory / "log", "before")
    # Through the FIFO of the logger, the jail could read the log.
    assert not any(each.is_fifo() for each in masters.directory.glob("state/**/*"))
    replace_file(masters.directory / "rotate", "")
    wait_text(masters.directory / "log.1", "before")


def test_logs_of_both_processes_are_rotated_without_a_separate_root(masters):
    options = "unshare = pid\nlogto = {T}/log\nlog-backups = 2\nmaster-fifo = {T}/fifo\n"
    daemon = "[daemon:app]\ncommand = echo said; sleep 1000\nlog = {T}/app\nlog_backups = 2\n"
    master = masters.begin(options + daemon)
    wait_text(masters.directory / "app", "said")
    wait_text(masters.directory / "log", Event("StartupCompleted"))
    (masters.directory / "fifo").write_text("L")
    wait_text(masters.directory / "app.1", "said")
    wait_text(masters.directory / "log.1", Event("StartupCompleted"))
    assert master.stop() == 0
    assert not list(masters.directory.glob("*.2"))


# Statistics.


def fetch(path, request=b""):
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(DEADLINE)
        client.connect(str(path))
        if request:  # otherwise the server may have closed the connection already
            client.sendall(request)
        return b"".join(iter(lambda: client.recv(1 << 16), b"")).decode()


def test_statistics_are_served_on_the_host_and_survive_a_reload(masters, root):
    master = masters.start(jail(root, "stats = {T}/stats", "metrics = {T}/metrics", SLEEPER))
    for _ in range(2):
        page = json.loads(fetch(masters.directory / "stats"))
        assert (page["pid"], len(page["daemons"])) == (master.pid, 1)
        metrics = fetch(masters.directory / "metrics", b"GET /metrics HTTP/1.0\r\n\r\n")
        assert " 200 " in metrics
        assert '"app"' in metrics
        succeed(masters, "reload")


def test_no_earlier_page_is_served_once_the_jail_is_gone(masters, root):
    hook = "exec-pre-jail = test ! -e {T}/hold || (touch {T}/waiting; sleep 1000)"
    master = masters.start(jail(root, "stats = {T}/stats", hook, SLEEPER))
    assert '"app"' in fetch(masters.directory / "stats")
    (masters.directory / "hold").touch()
    os.kill(find_jail_init(master), signal.SIGKILL)
    wait_file(masters.directory / "waiting")
    assert fetch(masters.directory / "stats") == ""


@pytest.mark.slow
def test_job_reads_the_health_of_its_master_and_changes_nothing(masters, tmp_path):
    root = tmp_path / "bare"
    (root / "tmp").mkdir(parents=True)
    programs = {"/usr", "/bin", "/lib", "/lib64", sys.prefix, sys.base_prefix, str(ROOT)}
    mounts = [f"namespace-keep-mount = ro:optional:{each}" for each in sorted(programs)]
    lowsuper = quote(*PROGRAM)
    (root / "report").write_text(
        f"{lowsuper} is-healthy; echo health $?; {lowsuper} stop app; echo stop $?"
    )
    jobs = "[daemon:backup]\ncommand = false\nevery = 24h"
    master = masters.start(jail(root, *mounts, SLEEPER, jobs))
    wait_until(lambda: masters.run("is-healthy").returncode)
    output = succeed(masters, "exec", "app", "sh", "/report")
    assert "backup: failed" in output
    assert "health 3\n" in output
    assert "stop 0" not in output
    assert not master.has_event("DaemonStopping", name="app")


# Credentials.


@pytest.mark.parametrize("log", ["", "log = ring"])  # the latter creates /run/lowsuper first
def test_credential_is_private_to_its_daemon(masters, root, log):
    (root / "etc/secret").write_text("sesame\n")
    (root / "etc/secret").chmod(0o600)
    text = jail(
        root,
        "umask = 077",
        "[daemon:app]",
        "uid = web",
        "credential = key:/etc/secret",
        "command = cat $CREDENTIALS_DIRECTORY/key >/tmp/out; sleep 1000",
        "[daemon:other]",
        log,
        "uid = web",
        "command = sleep 1000",
    )
    masters.start(text)
    wait_text(root / "tmp/out", "sesame")
    assert (
        "sesame" not in masters.run("exec", "other", "cat", "/run/lowsuper/credentials/key").stdout
    )


def test_credential_does_not_follow_a_link_to_the_host(masters, root, tmp_path):
    (tmp_path / "secret").write_text("sesame\n")
    (root / "etc/secret").symlink_to(tmp_path / "secret")
    daemon = "[daemon:app]\ncredential = key:/etc/secret\ncommand = cat $CREDENTIALS_DIRECTORY/key"
    master = masters.begin(jail(root, daemon))
    master.wait_line("/etc/secret.*No such file")
    assert "sesame" not in master.text


def test_jail_without_the_job_clears_the_record_of_its_failure(masters, root):
    """Otherwise the failure would return with the job, even after a success."""
    state = "state-dir = {T}/state"
    job = "[daemon:backup]\ncommand = false\nat = 0 0 29 2 *"
    master = masters.start(jail(root, state, SLEEPER, job))
    masters.run("start", "backup")
    (record,) = wait_until(lambda: list(masters.directory.glob("state/*.failed")))
    assert master.stop() == 0
    masters.start(jail(root, state, SLEEPER))
    wait_until(lambda: not record.exists(), "the record stays")
