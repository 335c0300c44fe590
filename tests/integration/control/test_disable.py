"""`lowsuper disable` and `lowsuper enable`."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from time import monotonic

import pytest

from lowsuper.client import Client, ClientError
from lowsuper.control.disabled_record import find_record
from lowsuper.core.spec.model import MasterSpec
from tests.support import control
from tests.support.hosts.jails import make_root
from tests.support.masters import DEADLINE, needs_root, wait_file, wait_gone
from tests.support.shell import Shell

STATE = "[uwsgi]\nstate-dir = {T}/state\n"


def daemon(name: str, keys: str = "") -> str:
    return f"[daemon:{name}]\ncommand = /bin/sleep 1000\n{keys}\n"


TWO = STATE + daemon("a") + daemon("b")


def connect(masters, name: str = "test") -> Client:
    path = control.socket_of(masters, name)
    control.wait_listening(path)
    return Client(path, end=monotonic() + 4 * DEADLINE)


def states(masters) -> dict[str, str]:
    with connect(masters) as client:
        status = client.status()
    return {name: f"{x.state}{', disabled' * x.disabled}" for name, x in status.items()}


def ask(masters, verb: str, *names: str) -> None:
    with connect(masters) as client:
        getattr(client, verb)(names)


def replace(masters, master, **keywords):
    """Stop a master, and start another one with the same file."""
    assert master.stop() == 0
    return masters.launch(str(masters.directory / "test.ini"), **keywords).wait_ready()


def record_of(masters):
    (path,) = (masters.directory / "state").glob("*.disabled")
    return path


def test_start_fails_if_it_names_a_disabled_replica_set(masters):
    masters.start(TWO + daemon("web", "replicas = 2"))
    ask(masters, "disable", "web-2")
    ask(masters, "start", "a", "web")
    ask(masters, "disable", "web")
    with pytest.raises(ClientError, match="disabled"):
        ask(masters, "start", "a", "web")


def test_waiting_for_all_daemons_skips_those_that_cannot_start(masters):
    masters.start(TWO + daemon("c", "requires = a"))
    ask(masters, "disable", "a")
    with connect(masters) as client:
        assert list(client.wait(["*"], timeout=DEADLINE)) == ["b"]
        with pytest.raises(ClientError) as failure:
            client.wait(["a", "b"], timeout=0.05)
    assert failure.value.code == "timeout"


@pytest.mark.slow
def test_daemon_stays_stopped_until_it_is_enabled(masters):
    master = masters.start(TWO)
    shell = Shell(masters.runtime)
    assert shell.pipe("disable", "a").returncode == 0
    expected = {"a": "stopped, disabled", "b": "running"}
    assert states(masters) == expected
    assert "disabled" in shell.pipe("status", "a").stdout
    assert "lowsuper enable" in shell.pipe("why", "a").stdout
    with connect(masters) as client:
        client.reexec()
        client.reload()
        master.wait_event("ReloadCompleted")
        client.restart("*")
        for start in (client.start, client.restart):
            with pytest.raises(ClientError) as refused:
                start("a")
            assert refused.value.code == "not-possible"
    assert states(masters) == expected
    master = replace(masters, master)
    assert states(masters) == expected
    assert not master.has_event("DaemonStarted", name="a")
    assert shell.pipe("enable", "a").returncode == 0
    assert states(masters) == {"a": "running", "b": "running"}
    replace(masters, master)
    assert states(masters) == {"a": "running", "b": "running"}


def test_daemon_that_is_removed_and_added_again_is_still_disabled(masters):
    masters.start(TWO)
    with connect(masters) as client:
        client.disable("a")
        for text in (STATE + daemon("b"), TWO):
            masters.write(text)
            client.apply(wait=True, timeout=DEADLINE)
    assert states(masters)["a"] == "stopped, disabled"


@pytest.mark.slow
def test_dependents_wait_and_do_not_start_it(masters):
    needs = daemon("api", "requires = db") + daemon("web", "requires = api")
    master = masters.start(STATE + daemon("db") + needs + daemon("job", "wants = db"))
    ask(masters, "disable", "db")
    replace(masters, master)
    with pytest.raises(ClientError, match="db"):
        ask(masters, "start", "web")
    ask(masters, "stop", "job")
    ask(masters, "start", "job")
    ask(masters, "enable", "web")
    waiting = {"api": "waiting", "web": "waiting", "job": "running"}
    assert states(masters) == {"db": "stopped, disabled", **waiting}
    ask(masters, "enable", "db")
    with connect(masters) as client:
        client.wait("web", timeout=DEADLINE)


@pytest.mark.slow
def test_replica_set_covers_later_replicas(masters):
    master = masters.start(STATE + daemon("web", "replicas = 2"))
    with connect(masters) as client:
        client.disable("web")
        masters.write(STATE + daemon("web", "replicas = 3"))
        client.apply(wait=True, timeout=DEADLINE)
        assert set(states(masters).values()) == {"stopped, disabled"}
        client.enable("web-2")
    replace(masters, master)
    assert list(states(masters).values()) == ["stopped, disabled", "running", "stopped, disabled"]


def test_triggers_are_suspended_and_enable_only_resumes_them(masters):
    on_demand = daemon("demand", "start = on-demand\nlisten = {T}/socket")
    master = masters.start(STATE + on_demand + daemon("job", "every = 1h"))
    ask(masters, "disable", "*")
    master = replace(masters, master)
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(masters.directory / "socket"))
        master.expect_no_event("DaemonStarted")
        assert set(states(masters).values()) == {"stopped, disabled"}
        ask(masters, "enable", "demand", "job")
        master.wait_started("demand")
    assert states(masters)["job"] == "scheduled"


@pytest.mark.slow
def test_new_master_stops_a_smart_daemon_that_still_runs(masters):
    masters.allow_survivors()
    master = masters.start(daemon("a", "pidfile = {T}/pid\ndaemonize = true\nlog = null"))
    ask(masters, "disable", "a")
    record = record_of(masters)
    text = record.read_text()
    ask(masters, "enable", "a")
    pid = int((masters.directory / "pid").read_text())
    record.write_text(text)  # as if the master had died right after writing the record
    replace(masters, master)
    wait_gone(pid)


@pytest.mark.slow
def test_concurrent_requests_are_all_stored(masters):
    names = [f"d{number}" for number in range(6)]
    master = masters.start(STATE + "".join(map(daemon, names)))
    with ThreadPoolExecutor(len(names)) as pool:
        list(pool.map(lambda name: ask(masters, "disable", name), names))
    master = replace(masters, master)
    assert set(states(masters).values()) == {"stopped, disabled"}
    assert master.stop() == 0


def test_concurrent_enable_requests_leave_nothing_disabled(masters):
    masters.start(TWO)
    ask(masters, "disable", "a", "b")
    record = record_of(masters)
    path = str(control.socket_of(masters, "test"))
    with socket.socket(socket.AF_UNIX) as first, socket.socket(socket.AF_UNIX) as second:
        first.connect(path)
        second.connect(path)
        first.sendall(b'{"do":"enable","names":["a"]}\n')
        second.sendall(b'{"do":"enable","names":["b"]}\n')
        for client in (first, second):
            client.settimeout(DEADLINE)
            assert b'"ok":true' in client.recv(4096)
    assert not record.exists()
    assert not any("disabled" in each for each in states(masters).values())


def test_instances_with_one_state_directory_are_separate(masters):
    masters.start(TWO)
    ask(masters, "disable", "a")
    assert masters.start(TWO, name="other.ini").has_event("DaemonStarted", name="a")


def replace_with_link(path):
    path.symlink_to(path.rename(path.with_name("target")))


def replace_with_fifo(path):
    path.unlink()
    os.mkfifo(path)


@pytest.mark.parametrize(
    "damage",
    [
        lambda path: path.write_bytes(path.read_bytes()[:-2]),
        lambda path: path.chmod(0o666),
        replace_with_link,
        replace_with_fifo,
        pytest.param(lambda path: os.chown(path, 4321, -1), marks=needs_root),
    ],
)
def test_bad_record_is_reported_ignored_and_replaced(masters, damage):
    master = masters.start(TWO)
    ask(masters, "disable", "a")
    record = record_of(masters)
    damage(record)
    master = replace(masters, master)
    assert str(record) in master.text
    assert states(masters)["a"] == "running"
    ask(masters, "disable", "b")
    assert record.read_text() == "lowsuper-disabled 1\nb\nend\n"


@needs_root
def test_full_or_read_only_disk_changes_nothing(own_mounts, masters):
    state = masters.directory / "state"
    state.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4k,mode=700", "none", state], check=True)
    try:
        master = masters.start(TWO)
        ask(masters, "disable", "a")
        with pytest.raises(ClientError, match="No space"):
            ask(masters, "disable", "b")
        subprocess.run(["mount", "-o", "remount,ro", state], check=True)
        with pytest.raises(ClientError, match="Read-only"):
            ask(masters, "enable", "a")
        assert states(masters) == {"a": "stopped, disabled", "b": "running"}
        master.stop()
    finally:
        subprocess.run(["umount", "-l", state], check=True)


@needs_root
def test_record_on_a_disk_that_is_mounted_later(own_mounts, masters):
    state, disk = masters.directory / "state", masters.directory / "disk"
    master = masters.start(STATE + daemon("a", "requires = mount:{T}/state") + daemon("b"))
    ask(masters, "disable", "a", "b")
    state.rename(disk)
    state.mkdir()
    master = replace(masters, master)
    subprocess.run(["mount", "--bind", disk, state], check=True)
    try:
        master.wait_event("DaemonStopped", name="b")
        assert set(states(masters).values()) == {"stopped, disabled"}
        assert not master.has_event("DaemonStarted", name="a")
    finally:
        subprocess.run(["umount", state], check=True)


@needs_root
def test_master_that_drops_privileges(open_masters):
    master = open_masters.start(STATE + "uid = 65534\ngid = 65534\n" + daemon("a"))
    ask(open_masters, "disable", "a")
    assert record_of(open_masters).stat().st_uid == 65534
    replace(open_masters, master)
    assert states(open_masters) == {"a": "stopped, disabled"}


def test_ordinary_user_keeps_the_record_at_home(open_masters, not_root, monkeypatch):
    not_root()
    (home := open_masters.directory / "home").mkdir(0o700)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    record = find_record(MasterSpec("test"), "test", None)
    record.save(["a"])
    assert (home / ".local/state/lowsuper/disabled/test.disabled").exists()
    assert record.load(pytest.fail) == ("a",)


@pytest.mark.slow
@needs_root
def test_record_of_a_jail_is_kept_outside(own_mounts, masters):
    root = make_root(masters.directory / "root")
    master = masters.start(f"{STATE}namespace = {root}\nnamespace-overlay = true\n{daemon('a')}")
    with connect(masters) as client:
        client.status()  # passes the connection into the jail
        with pytest.raises(ClientError):
            client.request("disable", names=["a"])
        client.disable("a")
        client.reload()
    master.wait_ready()
    assert states(masters) == {"a": "stopped, disabled"}
    master = replace(masters, master)
    assert states(masters) == {"a": "stopped, disabled"}
    ask(masters, "enable", "a")
    assert states(masters) == {"a": "running"}
    assert not list((masters.directory / "state").iterdir())


@needs_root
def test_request_that_an_ending_jail_refuses_changes_no_record(own_mounts, masters):
    slow = "stop_command = touch {T}/stopping; exec sleep 1000\nstop_timeout = 1m"
    master = masters.start(f"{STATE}unshare = uts\n{daemon('a')}{daemon('b', slow)}")
    ask(masters, "disable", "a")
    record = record_of(masters).read_text()
    with connect(masters) as client:
        client.request("reload", no_block=True)
    wait_file(masters.directory / "stopping")
    for verb, name in (("enable", "a"), ("disable", "b")):
        with pytest.raises(ClientError):
            ask(masters, verb, name)
    assert masters.run("shutdown", "--kill").returncode == 0
    master.wait()
    assert record_of(masters).read_text() == record


def test_run_neither_reads_nor_writes_the_record(masters):
    master = masters.start(TWO)
    ask(masters, "disable", "a")
    master.stop()
    lowsuper = f"{sys.executable} -m lowsuper"
    script = f"{lowsuper} is-active a && ! {lowsuper} disable b"
    assert masters.launch("run", "test.ini", "--", "sh", "-c", script).wait() == 0
    assert record_of(masters).read_text() == "lowsuper-disabled 1\na\nend\n"


def test_enable_waits_for_the_start_of_a_daemon_that_is_still_stopping(masters):
    command = "test -e {T}/bad && exit 1; trap '' TERM; echo up; exec sleep 1000"
    keys = "ready = log:^up\nstop_timeout = 1s\nrestart = never"
    masters.start(f"{STATE}[daemon:a]\ncommand = {command}\n{keys}")
    (masters.directory / "bad").touch()
    with connect(masters) as client:
        client.disable("a", wait=False)
        with pytest.raises(ClientError, match="failed to start"):
            client.enable("a")


@pytest.mark.parametrize("typed", ["*", "web"])
def test_enable_covers_replicas_that_are_absent(masters, typed):
    masters.start(STATE + daemon("web", "replicas = 2"))
    with connect(masters) as client:
        client.disable("*")
        masters.write(STATE + daemon("web", "replicas = 1"))
        client.apply(wait=True, timeout=DEADLINE)
        client.enable(typed)
    assert not list((masters.directory / "state").glob("*.disabled"))


@pytest.mark.slow
@pytest.mark.parametrize("option", ["state-dir = {T}/moved", "instance = test"])
def test_record_follows_a_reload_that_changes_its_place(masters, option):
    master = masters.start(TWO + daemon("c"))
    with connect(masters) as client:
        client.disable("a")
        masters.write(f"{TWO}{daemon('c')}[uwsgi]\n{option}\n")
        client.reload(wait=True)
        master.wait_event("ReloadCompleted")
        client.reexec()
        client.disable("b")
    replace(masters, master)
    assert list(states(masters).values()) == ["stopped, disabled", "stopped, disabled", "running"]


def test_reload_is_refused_if_the_record_cannot_follow(masters):
    masters.start(TWO)
    (masters.directory / "file").touch()
    with connect(masters) as client:
        client.disable("a")
        masters.write(TWO + "[uwsgi]\nstate-dir = {T}/file/state\n")
        with pytest.raises(ClientError):
            client.reload(wait=True)
    assert "\na\n" in record_of(masters).read_text()


@pytest.mark.slow
def test_masters_without_a_file_do_not_share_a_record(masters):
    shell = Shell(masters.runtime)
    options = "--state-dir", str(masters.directory / "state"), "--attach-daemon"
    for command, is_disabled in (("sleep 1000", False), ("sleep 999", False), ("sleep 1000", True)):
        master = masters.launch(*options, command).wait_ready()
        assert ("disabled" in shell.pipe("status").stdout) == is_disabled
        assert shell.pipe("disable", "sleep").returncode == 0
        assert master.stop() == 0


@pytest.mark.slow
@needs_root
def test_record_of_a_jail_is_repaired_and_moved(own_mounts, masters):
    root = make_root(masters.directory / "root")
    text = f"{TWO}[uwsgi]\nnamespace = {root}\nnamespace-overlay = true\n"
    master = masters.start(text)
    ask(masters, "disable", "a")
    record_of(masters).write_text("damaged")
    ask(masters, "disable", "b")
    masters.write(text + "state-dir = {T}/moved\n")
    with connect(masters) as client:
        client.reload(wait=True)
    replace(masters, master)
    assert set(states(masters).values()) == {"stopped, disabled"}


def test_enable_repeats_a_required_oneshot_only_for_other_settings(masters):
    oneshot = "[daemon:migrate]\ncommand = echo first >>{T}/runs\ntype = oneshot\n"
    text = STATE + oneshot + daemon("app") + "requires = migrate\n"
    masters.start(text)
    assert masters.run("wait", "app").returncode == 0
    for words, runs in ((("second", "first"), "first\n"), (("second",), "first\nsecond\n")):
        ask(masters, "disable", "migrate")
        for word in words:
            masters.write(text.replace("first", word))
            assert masters.run("apply").returncode == 0
        assert masters.run("enable", "migrate").returncode == 0
        assert (masters.directory / "runs").read_text() == runs


@pytest.mark.slow
def test_disabling_a_completed_oneshot_leaves_its_dependents_running(masters):
    oneshot = "[daemon:migrate]\ncommand = true\ntype = oneshot\n"
    master = masters.start(STATE + oneshot + daemon("app", "requires = migrate"))
    ask(masters, "disable", "migrate")
    master.expect_no_event("DaemonStopped", name="app")
    assert states(masters) == {"migrate": "done, disabled", "app": "running"}
    master = replace(masters, master)
    assert states(masters) == {"migrate": "stopped, disabled", "app": "waiting"}
    assert master.stop() == 0
