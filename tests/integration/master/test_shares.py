"""A share that hangs delays only the daemons that use it."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
import signal
import subprocess
import time
from contextlib import closing

import pytest

from tests.support.hosts.file_server import GETATTR, LOOKUP, OPENDIR, STATFS, FileServer
from tests.support.masters import find_children, needs_root, wait_file, wait_gone
from tests.support.polling import wait_until

pytestmark = needs_root
slow = pytest.mark.slow

EDITION = "[lowsuper]\nedition = 2\n"
CHDIR = "chdir = {T}/nas/app"
START_KEYS = {
    "chdir": CHDIR,
    "link": "chdir = link",
    "release": "release = nas/current",
    "log": "log = nas/out.log",
    "stderr": "log_stderr = nas/out.log",
    "envfile": "envfile = -nas/env",
    "credential": "credential = key:{T}/nas/env",
    "prepared": f"{CHDIR}\npre_start = true\nstart_timeout = 5s",
    "privileged": "envfile = nas/env\npre_start = +true",
    "smart": f"{CHDIR}\npidfile = {{T}}/smart.pid\ndaemonize = true",
}
WATCH_KEYS = {"watch": "watch = nas/app/*.conf", "touch": "touch = nas/app/a.conf"}
CHECKED = "health_every = 1s\nhealth_grace = 0\nhealth_fails = 2"


@pytest.fixture
def share(own_mounts, masters):
    export, mount_point = masters.directory / "export", masters.directory / "nas"
    (export / "app").mkdir(parents=True)
    for name in ("app/a.conf", "env", "out.log"):
        (export / name).write_text("A=1\n")
    (export / "current").symlink_to("app")
    (masters.directory / "link").symlink_to("nas/app")
    mount_point.mkdir()
    with closing(FileServer(export, mount_point)) as server:
        yield server


def configuration(**daemons):
    common = "command = /bin/sleep 1000\nmin_uptime = 0.01s"
    return EDITION + "".join(f"[daemon:{x}]\n{common}\n{keys}\n" for x, keys in daemons.items())


def succeed(masters, *arguments):
    result = masters.run(*arguments)
    assert result.returncode == 0, result.stdout + result.stderr


def status(masters):
    return {x["name"]: x for x in json.loads(masters.run("status", "--json").stdout)["daemons"]}


def find_stuck(masters, share):
    problems = json.loads(masters.run("is-healthy", "--json").stdout)["problems"]
    named = (each for each in problems if str(share.mount_point) in str(each))
    return {each["subject"] for each in named if each["reason"] == "stuck"}


def wait_stuck(masters, share, names):
    wait_until(lambda: time.sleep(1) or find_stuck(masters, share) == set(names))


def wait_response(master, share):
    wait_until(lambda: STATFS in dict(share.requests))
    wait_until(lambda: not find_children(master.pid, "lowsuper-worker"))


def wait_first_scan(master, share):
    """Wait until workers poll. The master itself scans first, which an outage would block."""
    wait_until(lambda: any(x == OPENDIR and pid != master.pid for x, pid in share.requests))


def crash_in_outage(masters, share, *names):
    before = status(masters)  # by now, the master has done the work that follows its start
    share.is_hung = True
    time.sleep(0.2)  # a response counts for a moment
    for name in names:
        os.kill(before[name]["pid"], signal.SIGKILL)
    wait_state(masters, names, "starting")


def wait_state(masters, names, state):
    wait_until(lambda: {x["state"] for n, x in status(masters).items() if n in names} == {state})


def make_soft_outage(share):
    share.delays[STATFS] = 1.1
    share.errors = dict.fromkeys((STATFS, LOOKUP, GETATTR), errno.EHOSTDOWN)
    time.sleep(0.2)  # a response counts for a moment
    share.requests.clear()


def count_starts(master, name):
    master.drain()
    return len(master.find_events("DaemonStarted", name=name))


def test_start_waits_for_its_share(masters, share):
    master = masters.start(configuration(app=CHDIR))
    crash_in_outage(masters, share, "app")
    share.is_hung = False
    master.wait_started("app")


@slow
def test_cache_of_the_client_hides_no_outage_from_a_start(masters, share):
    """Like rclone, this client needs its server for statfs(2), but not to find a directory."""
    share.cache_seconds = 600
    master = masters.start(configuration(app=CHDIR))
    crash_in_outage(masters, share, "app")
    assert status(masters)["app"]["pid"] is None
    share.requests.clear()
    share.is_hung = False
    master.wait_started("app")
    assert STATFS in dict(share.requests)


@slow
def test_outage_is_reported_and_ends_by_itself(masters, share):
    masters.allow_survivors(lambda: masters.run("stop", "smart"))
    keys = {name: f"{text}\nmax_restarts = 1/1h" for name, text in START_KEYS.items()}
    others = {"web": "", "idle": f"{CHDIR}\nstart = manual", "running": CHDIR}
    master = masters.start(configuration(**keys, **WATCH_KEYS, **others))
    wait_first_scan(master, share)
    crash_in_outage(masters, share, *keys)
    wait_stuck(masters, share, {*keys, *WATCH_KEYS, "running"})
    assert str(share.mount_point) in masters.run("why", "chdir").stdout
    succeed(masters, "restart", "web")
    share.is_hung = False
    wait_state(masters, keys, "running")
    # A daemon that was stuck after a brief run must first outlast that run.
    wait_until(lambda: masters.run("is-healthy").returncode == 0)
    assert {count_starts(master, name) for name in keys.keys() - {"smart"}} == {2}
    assert {count_starts(master, name) for name in WATCH_KEYS} == {1}
    succeed(masters, "stop", "smart")


@slow
def test_monitoring_finds_an_outage_without_a_start(masters, share):
    master = masters.start(configuration(app=CHDIR))
    succeed(masters, "reexec")
    master.expect_no_wakeup(1.5)
    share.is_hung = True
    wait_stuck(masters, share, {"app"})


@slow
@pytest.mark.parametrize("keys", ["chdir", "prepared"])
def test_stop_cancels_a_waiting_start(masters, share, keys):
    master = masters.start(configuration(app=START_KEYS[keys], other=CHDIR))
    crash_in_outage(masters, share, "app", "other")
    succeed(masters, "stop", "app")
    share.is_hung = False
    master.wait_started("other")
    assert status(masters)["app"]["state"] == "stopped"
    assert count_starts(master, "app") == 1


@slow
def test_master_shuts_down_during_an_outage(masters, share):
    master = masters.start(configuration(app=CHDIR, **WATCH_KEYS))
    wait_first_scan(master, share)
    crash_in_outage(masters, share, "app")
    assert master.stop() == 0


@slow
def test_new_mount_replaces_a_hung_one(masters, share):
    master = masters.start(configuration(app=START_KEYS["log"], **WATCH_KEYS))
    wait_first_scan(master, share)
    crash_in_outage(masters, share, "app")
    share.detach()
    wait_stuck(masters, share, {"app"})
    assert not list(share.mount_point.iterdir())
    wait_until(lambda: all(count_starts(master, x) == 2 for x in WATCH_KEYS))  # the file is gone
    with closing(FileServer(share.export, share.mount_point)):
        wait_until(lambda: all(count_starts(master, x) == 3 for x in WATCH_KEYS))
        wait_until(lambda: count_starts(master, "app") == 2)
        (share.export / "app/a.conf").write_text("edited")
        wait_until(lambda: all(count_starts(master, x) == 4 for x in WATCH_KEYS))


@slow
def test_one_worker_polls_all_patterns(masters, share):
    watchers = {f"w{number}": f"watch = nas/app/*.{number}" for number in range(5)}
    master = masters.start(configuration(**watchers, **WATCH_KEYS))
    wait_first_scan(master, share)
    began = time.monotonic()
    share.requests.clear()
    wait_until(lambda: len({pid for x, pid in share.requests if x == OPENDIR}) >= 3)
    assert time.monotonic() - began > 3  # the least time between two scans
    assert master.pid not in {pid for _, pid in share.requests}
    share.hangs_after = OPENDIR
    wait_stuck(masters, share, {*watchers, *WATCH_KEYS})
    assert len(find_children(master.pid, "lowsuper-worker")) <= 3


@slow
@pytest.mark.parametrize("root", ["nas/app", ".\nwatch_ignore = export"])
def test_changes_on_the_server_are_found(masters, share, root):
    master = masters.start(configuration(app=f"watch = {root}"))
    deep = share.export / "app/new/deep"
    deep.mkdir(parents=True)
    for text in ("created", "changed again"):
        (deep / "file").write_text(text)
        master.wait_started("app")
    share.is_hung = True
    shutil.rmtree(deep.parent)
    wait_stuck(masters, share, {"app"})
    share.is_hung = False
    master.wait_started("app")


@slow
@pytest.mark.parametrize("command", ["apply", "reexec"])
def test_watches_survive_a_command_on_a_slow_share(masters, share, command):
    master = masters.start(configuration(**WATCH_KEYS, same="touch = nas/env"))
    share.delays[STATFS] = 0.4
    (share.export / "app/a.conf").write_text("edited")
    succeed(masters, command)
    wait_until(lambda: count_starts(master, "touch") == 2)
    assert count_starts(master, "same") == 1


@slow
@pytest.mark.parametrize(
    "daemons",
    [
        {"tree": "watch = nas/app", "app": "touch = nas/env"},
        {"app": "watch = nas/app\ntouch = nas/env"},
    ],
    ids=["other", "own"],
)
def test_touch_does_not_wait_for_the_scan_of_a_tree(masters, share, daemons):
    for number in range(600):
        (share.export / f"app/{number}.conf").touch()
    master = masters.start(configuration(**daemons))
    wait_first_scan(master, share)
    share.delays[LOOKUP] = 0.1  # a scan takes a minute
    share.requests.clear()
    wait_until(lambda: sum(x == LOOKUP for x, _ in share.requests) > 20)
    (share.export / "env").write_text("edited")
    master.wait_started("app")


@slow
@pytest.mark.timing
def test_short_scan_includes_the_single_files(masters, share):
    """Separate scans would restart a daemon twice for one deployment."""
    master = masters.start(configuration(app="watch = nas/app\ntouch = nas/env"))
    share.delays[OPENDIR] = 0.3

    def list_workers(operation):
        return [*dict.fromkeys(p for x, p in share.requests if x == operation and p != master.pid)]

    wait_until(lambda: len(list_workers(OPENDIR)) >= 3)
    first, _, last = list_workers(OPENDIR)[:3]
    for workers in map(list_workers, (LOOKUP, STATFS)):
        assert workers.index(last) - workers.index(first) == 2


@slow
def test_polled_share_is_asked_for_a_response_at_each_scan(masters, share):
    """A client that caches attributes would otherwise hide an outage until someone asks."""
    share.cache_seconds = 600
    masters.start(configuration(app="touch = nas/env"))
    share.is_hung = True
    time.sleep(15)  # an interval of the scans, and the 10 seconds of the guide
    assert find_stuck(masters, share) == {"app"}


@slow
def test_timeout_of_a_soft_mount_is_no_response(masters, share):
    master = masters.start(configuration(app=CHDIR))
    make_soft_outage(share)
    os.kill(master.pid_of("app"), signal.SIGKILL)
    wait_until(lambda: sum(x == STATFS for x, _ in share.requests) >= 3)
    assert master.pid not in {pid for _, pid in share.requests}
    assert status(masters)["app"]["state"] == "starting"
    share.errors = {}
    master.wait_started("app")


@slow
@pytest.mark.timing
@pytest.mark.parametrize("asks_at_once", [False, True])
def test_soft_mount_is_tried_again_after_a_pause(masters, share, asks_at_once):
    """Without the pause, umount would fail. Without the retry, a past outage would be reported."""
    master = masters.start(configuration(app=CHDIR))
    if not asks_at_once:  # the new program must know which shares are in use
        succeed(masters, "reexec")
        share.requests.clear()
        succeed(masters, "is-healthy")
        wait_response(master, share)  # a timeout counts only after statfs(2) has once succeeded
    share.delays[STATFS] = 1.1
    share.errors[STATFS] = errno.EHOSTDOWN
    wait_stuck(masters, share, {"app"})
    wait_until(lambda: not find_children(master.pid, "lowsuper-worker"))
    share.requests.clear()
    share.errors = {}
    if asks_at_once:
        share.delays[STATFS] = 0.02
    else:
        wait_response(master, share)
    succeed(masters, "is-healthy")


def with_alert(text):
    return text.replace(
        EDITION, f"{EDITION}on-failure = echo master $FAILED_DAEMON $FAILED_REASON\n"
    )


@slow
def test_start_that_waits_for_a_dead_soft_mount_raises_an_alert(masters, share):
    own = "on_failure = echo own $FAILED_DAEMON $FAILED_REASON $A $PWD"
    (masters.directory / "local.env").write_text("A=local\n")
    keys = {name: START_KEYS[name] for name in ("chdir", "envfile", "credential", "prepared")}
    keys["mounts"] = "log = nas/out.log\nmounts = {T}/nas/app:{T}/export/app"
    keys["log"] = "log = nas/out.log\nchdir = /usr\nenvfile = {T}/local.env"
    master = masters.start(with_alert(configuration(**{n: f"{x}\n{own}" for n, x in keys.items()})))
    make_soft_outage(share)
    for name in keys:
        os.kill(master.pid_of(name), signal.SIGKILL)
    expected = ["own log stuck local /usr", *(f"master {name} stuck" for name in keys)]

    def list_alerts():
        master.drain()
        return sorted(re.findall(r"\b(?:own|master) \w+ stuck.*", master.text))

    wait_until(lambda: len(list_alerts()) >= len(expected))
    assert master.pid not in {pid for _, pid in share.requests}
    share.errors = {}
    share.delays = {}
    wait_state(masters, keys, "running")
    assert list_alerts() == sorted(expected)
    assert not master.has_event("DaemonCommandFailed", key="on_failure"), master.text


@slow
def test_alert_of_the_master_does_without_its_directory_on_the_dead_share(masters, share):
    text = configuration(app=CHDIR).replace(EDITION, f"{EDITION}on-failure = echo alert in $PWD\n")
    master = masters.start(text, "--chdir", str(share.mount_point))
    make_soft_outage(share)
    os.kill(master.pid_of("app"), signal.SIGKILL)
    assert master.wait_output("alert in (.*)$")[1] == "/"


@slow
def test_share_that_is_merely_slow_raises_no_alert(masters, share):
    master = masters.start(with_alert(configuration(app=CHDIR)))
    crash_in_outage(masters, share, "app")
    master.wait_event("SpawnStalled")
    time.sleep(1.5)  # a period in which nothing may happen
    share.is_hung = False
    master.wait_started("app")
    assert "master app" not in master.text


@slow
def test_dead_soft_mount_is_left_alone_after_its_last_daemon(masters, share):
    master = masters.start(configuration(app=CHDIR))
    make_soft_outage(share)
    os.kill(master.pid_of("app"), signal.SIGKILL)
    wait_until(lambda: sum(x == STATFS for x, _ in share.requests) >= 2)
    share.hangs_after = STATFS  # a real timeout can take minutes
    wait_until(lambda: share.is_hung)
    time.sleep(1.2)  # until the next request
    succeed(masters, "stop", "app")
    wait_until(lambda: subprocess.call(["umount", "-c", share.mount_point]) == 0)


@slow
def test_outage_of_a_soft_mount_is_forgotten_with_the_run_of_a_job(masters, share):
    """Nothing asks the share again, so its return would go unnoticed."""
    master = masters.start(configuration(job=f"{CHDIR}\nevery = 1h"))
    succeed(masters, "start", "--no-block", "job")
    master.wait_started("job")
    make_soft_outage(share)
    wait_stuck(masters, share, {"job"})
    os.kill(status(masters)["job"]["pid"], signal.SIGKILL)
    master.wait_event("DaemonDied", name="job")
    wait_until(lambda: not find_children(master.pid, "lowsuper-worker"))
    share.errors = {}
    wait_stuck(masters, share, ())


@slow
def test_quick_error_is_a_response_and_fails_the_start(masters, share):
    master = masters.start(configuration(app=CHDIR))
    share.errors = dict.fromkeys((STATFS, LOOKUP, GETATTR), errno.EIO)
    time.sleep(0.2)  # a response counts for a moment
    os.kill(master.pid_of("app"), signal.SIGKILL)
    master.wait_event("StartFailed", name="app", errno=errno.EIO)


@slow
@pytest.mark.parametrize("delay", [0, 1.1])
def test_share_whose_statfs_always_fails_is_used(masters, share, delay):
    share.delays[STATFS] = delay
    share.errors[STATFS] = errno.EIO
    masters.start(configuration(app=CHDIR))
    succeed(masters, "restart", "app")


@slow
def test_long_scan_is_no_outage(masters, share):
    for number in range(40):
        (share.export / f"app/{number}.conf").touch()
    masters.start(configuration(**WATCH_KEYS)).wait_idle()
    share.delays[GETATTR] = 0.4
    for _ in range(8):
        time.sleep(2)
        succeed(masters, "is-healthy")


@slow
@pytest.mark.timing
@pytest.mark.parametrize("keys", [CHDIR, f"{CHDIR}\npre_start = true"], ids=["spawn", "pre_start"])
@pytest.mark.parametrize("returns", [True, False])
def test_master_is_ready_after_the_start_or_once_it_is_stuck(masters, share, keys, returns):
    text = configuration(first="ready = file:{T}/go", app=f"{keys}\nrequires = first")
    master = masters.begin(text)
    master.wait_started("first")
    share.is_hung = True
    (masters.directory / "go").touch()
    time.sleep(6)  # of the 10 seconds in which a share may be merely slow
    master.expect_no_event("StartupCompleted")
    assert not find_stuck(masters, share)
    share.is_hung = not returns
    master.wait_event("StartupCompleted")
    assert master.has_event("SpawnStalled") != returns
    assert count_starts(master, "app") == returns
    assert find_stuck(masters, share) == (set() if returns else {"app"})


@slow
def test_privileged_pre_start_can_repair_the_mount(masters, share):
    repair = "pre_start = +test ! -e broken || { umount -lc {T}/nas; mount --bind export nas; }"
    master = masters.start(configuration(app=f"log = nas/out.log\n{repair}"))
    (masters.directory / "broken").touch()
    share.is_hung = True
    os.kill(master.pid_of("app"), signal.SIGKILL)
    master.wait_started("app")


@slow
def test_commands_of_a_stop_outlast_a_pause(masters, share):
    commands = "stop_command = touch {T}/saved\npost_stop = touch {T}/cleaned\nstop_timeout = 60s"
    master = masters.start(configuration(app=f"{CHDIR}\n{commands}"))
    share.is_hung = True
    master.signal(signal.SIGTERM)
    time.sleep(2)
    share.is_hung = False
    for name in ("saved", "cleaned"):
        wait_file(masters.directory / name)


@slow
def test_post_stop_after_a_crash_outlasts_a_pause(masters, share):
    master = masters.start(configuration(app=f"{CHDIR}\npost_stop = touch {{T}}/cleaned"))
    share.is_hung = True
    time.sleep(0.2)  # a response counts for a moment
    os.kill(master.pid_of("app"), signal.SIGKILL)
    time.sleep(2)
    share.is_hung = False
    master.wait_started("app")
    assert (masters.directory / "cleaned").exists()


@slow
@pytest.mark.parametrize("prefix", ["", "+"])
def test_post_stop_does_not_wait_for_a_response(masters, share, prefix):
    """The command may be what repairs the mount, and a lord that waited would lose its lease."""
    share.cache_seconds = 600
    masters.start(configuration(app=f"{CHDIR}\npost_stop = {prefix}/bin/touch {{T}}/cleaned"))
    share.is_hung = True
    time.sleep(0.2)  # a response counts for a moment
    succeed(masters, "stop", "app")
    wait_file(masters.directory / "cleaned")


@slow
def test_slow_share_is_used_for_checks_commands_and_restarts(masters, share):
    commands = "stop_command = touch {T}/saved; kill $MAINPID\npost_stop = touch {T}/cleaned"
    keys = f"{CHDIR}\n{commands}\n{CHECKED}\nhealth = exec:test ! -e {{T}}/sick"
    master = masters.start(configuration(app=f"{keys}\nprobe_timeout = 1m\nmax_restarts = 1/1h"))
    share.delays[STATFS] = 1
    time.sleep(0.2)  # a response counts for a moment
    (masters.directory / "sick").touch()
    master.wait_event("HealthCheckFailed")
    master.wait_started("app")
    assert {"saved", "cleaned"} <= set(os.listdir(masters.directory))


@slow
def test_check_that_hangs_with_the_share_raises_an_alert(masters, share):
    share.cache_seconds = 600
    keys = f"{CHDIR}\n{CHECKED}\nhealth = exec:test ! -e {{T}}/hung || cat a.conf\nrestart = never"
    masters.start(configuration(app=f"{keys}\non_failure = /bin/touch {{T}}/alerted"))
    share.is_hung = True
    time.sleep(0.2)  # a response counts for a moment
    (masters.directory / "hung").touch()
    wait_file(masters.directory / "alerted")


@slow
def test_reexec_leaves_a_program_on_a_hung_share_running(masters, share):
    shutil.copy("/bin/sleep", share.export)
    master = masters.start(configuration(app="").replace("/bin/sleep", "{T}/nas/sleep"))
    share.is_hung = True
    succeed(masters, "reexec")
    assert status(masters)["app"]["pid"] == master.pid_of("app")
    assert count_starts(master, "app") == 1


@slow
def test_smart_daemon_is_not_lost_while_its_pidfile_hangs(masters, share):
    masters.allow_survivors(lambda: masters.run("stop", "app"))
    command = "command = umask 022; echo $$ >{T}/export/pid; exec sleep 1000"
    master = masters.start(f"[daemon:app]\n{command}\npidfile = {{T}}/nas/pid\nfreq = 1s\n")
    pid = master.pid_of("app")
    share.is_hung = True
    time.sleep(2)  # longer than freq
    master.signal(signal.SIGHUP)
    time.sleep(1)
    share.is_hung = False
    master.wait_event("ReloadCompleted")
    assert status(masters)["app"]["pid"] == pid
    succeed(masters, "stop", "app")
    wait_gone(pid)
    assert count_starts(master, "app") == 1


@slow
def test_alert_does_not_wait_for_the_log_of_another_daemon(masters, share):
    alert = "uid = nobody\nchdir = /\nlog = web.log\nrestart = never\non_failure = echo alerted"
    master = masters.start(configuration(app="log = nas/out.log", web=alert))
    share.is_hung = True
    os.kill(master.pid_of("web"), signal.SIGKILL)
    master.wait_output("alerted$")


@slow
def test_restart_does_without_a_detached_share(masters, share):
    masters.start(configuration(app=START_KEYS["envfile"]))
    crash_in_outage(masters, share, "app")
    share.detach()
    wait_stuck(masters, share, {"app"})
    succeed(masters, "restart", "app")
    succeed(masters, "is-healthy")


@slow
def test_start_follows_a_link_that_has_left_a_detached_share(masters, share):
    link = masters.directory / "data"
    link.symlink_to(share.mount_point)
    master = masters.start(configuration(app="chdir = data"))
    crash_in_outage(masters, share, "app")
    share.detach()
    wait_stuck(masters, share, {"app"})
    link.unlink()
    link.symlink_to(share.export)
    master.wait_started("app")


@slow
def test_pre_start_gets_to_mount_a_detached_share_again(masters, share):
    master = masters.start(configuration(app=f"{START_KEYS['log']}\npre_start = true"))
    crash_in_outage(masters, share, "app")
    share.detach()
    master.wait_started("app")


@slow
def test_local_daemon_restarts_while_the_directory_of_the_master_hangs(masters, share):
    master = masters.start(configuration(web="chdir = /"), "--chdir", str(share.mount_point))
    share.is_hung = True
    time.sleep(0.2)
    os.kill(master.pid_of("web"), signal.SIGKILL)
    master.wait_started("web")


@slow
def test_release_is_not_read_for_a_command_that_does_not_wait(masters, share):
    keys = "release = nas/current\nrequires = mount:{T}/nas\npre_start = +/bin/true"
    masters.start(configuration(app=keys, web=""))
    crash_in_outage(masters, share, "app")
    succeed(masters, "restart", "web")


@slow
def test_unused_share_is_left_alone(masters, share):
    keys = "chdir = export\nlog = out.log\nwatch = app\ntouch = env"
    master = masters.start(configuration(app=keys), env={"PYTHONPROFILEIMPORTTIME": "1"})
    share.requests.clear()
    succeed(masters, "restart", "app")
    succeed(masters, "is-healthy")
    assert not share.requests
    master.drain()
    assert "lowsuper.linux.local_files" in master.text
    assert "lowsuper.linux.shares" not in master.text


def test_envfile_on_a_hung_share_does_not_delay_the_other_daemons(masters, share):
    share.is_hung = True
    master = masters.begin(configuration(ssh="", app="envfile = nas/env"))
    master.wait_started("ssh")
    share.is_hung = False
    master.wait_started("app")
