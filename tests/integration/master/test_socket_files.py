"""The file of a shared Unix socket returns if a stopping process removes it, or is reported."""

from __future__ import annotations

import os
import shutil
import socket
import stat
import subprocess
import sys
from contextlib import ExitStack, closing
from importlib.util import find_spec

import pytest

from lowsuper.core.spec.values import Endpoint
from lowsuper.linux import discard
from lowsuper.linux.files import closing_fd
from lowsuper.linux.listener import Listener
from tests.support.control import Client, socket_of
from tests.support.masters import NOBODY, need, needs_root, wait_file
from tests.support.polling import wait_until

# On SIGTERM, it removes the socket file, says so, and exits once the test lets it.
SERVER = """
drain() {
    until test -e remove; do sleep 0.02; done
    rm sockets/web.sock
    touch removed
    until test -e leave; do sleep 0.02; done
    exit
}
sleep 1000 &
trap drain TERM
echo ready >&4
wait
"""
WEB = """\
[daemon:web]
command = sh server.sh
listen = {T}/sockets/web.sock
ready = fd:4
min_uptime = 50ms
stop_timeout = 600
"""


@pytest.fixture
def path(masters):
    """Return the path of the socket file."""
    (masters.directory / "server.sh").write_text(SERVER)
    (masters.directory / "sockets").mkdir()
    return masters.directory / "sockets" / "web.sock"


def remove_while_stopping(masters):
    (masters.directory / "remove").touch()
    wait_file(masters.directory / "removed")


def connect(path):
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))


@pytest.mark.parametrize(
    ("settings", "verb", "name"),
    [
        ("overlap = true", "restart", "web"),
        ("replicas = 2", "stop", "web-1"),
        pytest.param(
            "overlap = true\n[uwsgi]\nunshare = fs,pid", "restart", "web", marks=needs_root
        ),
    ],
    ids=["overlap", "replicas", "jail"],
)
def test_file_returns_during_the_stop(masters, path, settings, verb, name):
    master = masters.start(f"{WEB}{settings}\n")
    with Client(socket_of(masters)) as client:
        client.done(verb, name)
    remove_while_stopping(masters)
    connect(wait_file(path))
    (masters.directory / "leave").touch()
    master.wait_event("DaemonStopped")
    assert os.listdir(path.parent) == [path.name]
    assert master.stop() == 0
    assert os.listdir(path.parent) == []


@pytest.mark.slow
def test_file_returns_after_a_reexec_during_the_stop(masters, path):
    master = masters.start(f"{WEB}replicas = 2\n")
    with Client(socket_of(masters)) as client:
        client.done("stop", "web-1")
        client.done("reexec")
    remove_while_stopping(masters)
    connect(wait_file(path))
    (masters.directory / "leave").touch()
    assert master.stop() == 0


@pytest.mark.parametrize("settings", ["", "overlap = true"], ids=["single", "overlap"])
def test_file_of_the_last_process_stays_removed_until_the_next_start(masters, path, settings):
    master = masters.start(f"{WEB}{settings}\n")
    with Client(socket_of(masters)) as client:
        client.done("stop", "web")
        remove_while_stopping(masters)
        (masters.directory / "leave").touch()
        client.wait("stopped", "web")
        assert os.listdir(path.parent) == []
        client.done("start", "web")
        client.wait("ready", "web")
    connect(path)
    assert master.stop() == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize("settings", ["", "overlap = true", "replicas = 2", "start = on-demand"])
def test_missing_file_is_a_problem_until_its_advice_is_followed(masters, path, settings):
    for step in ("remove", "leave"):
        (masters.directory / step).touch()
    master = masters.start(f"{WEB}{settings}\n")
    with Client(socket_of(masters)) as client:
        status = client.done("status")
        assert status["problems"] == []
        old = {each["pid"] for each in status["daemons"]}
        path.unlink()
        problems = client.done("status")["problems"]
        assert {each["reason"] for each in problems} == {"stuck"}
        advice = problems[0]["text"].rpartition("run lowsuper ")[2].split()
        client.done(*advice)
        # The old process removes the new file too, which then returns.
        wait_until(lambda: has_only_new_runs(client, old))
        assert client.done("status")["problems"] == []
    connect(path)
    assert master.stop() == 0


@pytest.mark.slow
def test_overlapping_restart_ends_the_problem_before_its_trial_ends(masters, path):
    masters.start(f"{WEB}overlap = true\nmin_uptime = 1h\n")
    with Client(socket_of(masters)) as client:
        path.unlink()
        assert client.done("status")["problems"]
        client.done("restart", "web")
        wait_until(lambda: not client.done("status")["problems"], "the problem remains")
        assert len(client.done("status")["daemons"]) == 2
    connect(path)


def test_socket_that_a_server_binds_itself_is_no_problem(masters, path):
    master = masters.start(f"{WEB}stop_signal = KILL\n")
    with Client(socket_of(masters)) as client, socket.socket(socket.AF_UNIX) as own:
        client.wait("ready", "web")
        path.unlink()
        assert client.done("status")["problems"]
        own.bind(str(path))
        assert client.done("status")["problems"] == []
    assert master.stop() == 0


@pytest.mark.slow
def test_file_that_an_idle_server_removes_is_no_problem(masters, path):
    accept = f"{sys.executable} -c 'import socket; socket.socket(fileno=3).accept()'"
    (masters.directory / "server.sh").write_text(accept + SERVER)
    for step in ("remove", "leave"):
        (masters.directory / step).touch()
    master = masters.start(f"{WEB}start = on-demand\nidle_stop = 1s\n")
    connect(path)
    master.wait_event("DaemonStopped", name="web")
    wait_file(masters.directory / "removed")
    wait_file(path)
    with Client(socket_of(masters)) as client:
        assert client.done("status")["problems"] == []
    assert master.stop() == 0
    assert os.listdir(path.parent) == []


def test_status_of_a_daemon_examines_only_its_own_file(masters, path):
    other = f"[daemon:other]\ncommand = sleep 1000\nlisten = {path}.other\n"
    master = masters.start(f"{WEB}replicas = 2\nstop_signal = KILL\n{other}")
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
        path.unlink()
        assert client.done("status", "other")["problems"] == []
        before = client.done("status", "other")["monotonic"]
        (problem,) = client.done("status", "web-1")["problems"]
        assert problem["since"] >= before
        assert problem["text"].endswith("restart web-1 web-2")
        client.done("status", "other")
        again, _ = client.done("status")["problems"]
        assert again["since"] == problem["since"]
    assert master.stop() == 0


@pytest.mark.slow
def test_replica_that_keeps_a_lost_socket_is_a_problem_until_it_restarts(masters, path):
    masters.start(f"{WEB}replicas = 2\nstop_signal = KILL\n")

    def restart_and_list_problems(name):
        old = client.done("status", name)["daemons"][0]["pid"]
        client.done("restart", name)
        wait_until(lambda: has_only_new_runs(client, {old}))
        return [each["subject"] for each in client.done("status")["problems"]]

    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
        path.unlink()
        assert restart_and_list_problems("web-1") == ["web-2"]
        client.done("reexec")
    with Client(socket_of(masters)) as client:
        assert restart_and_list_problems("web-1") == ["web-2"]
        assert restart_and_list_problems("web-2") == []


def test_file_returns_for_another_daemon_with_the_same_path(masters, path):
    masters.start(WEB + WEB.replace("daemon:web", "daemon:twin"))
    with Client(socket_of(masters)) as client:
        client.done("stop", "web")
    remove_while_stopping(masters)
    connect(wait_file(path))
    (masters.directory / "leave").touch()


def test_file_has_no_spare_name_at_a_plain_start(masters, path):
    """The path policy would refuse it as the source of a mount in a shared directory."""
    (masters.directory / "server.sh").write_text("exec sleep 1000")
    master = masters.begin(f"{WEB}replicas = 2\n")
    master.wait_started("web-2")
    master.wait_idle()
    assert os.listdir(path.parent) == [path.name]


def test_file_returns_after_a_failed_release(masters, path):
    master = masters.start(f"{WEB}overlap = true\nrestart = never\n")
    script = masters.directory / "server.sh"
    script.unlink()
    script.write_text("until test -e fail; do sleep 0.02; done; rm sockets/web.sock; exit 1")
    with Client(socket_of(masters)) as client:
        client.done("restart", "web")
    wait_until(lambda: path.stat().st_nlink == 2, "the file has no spare name")
    (masters.directory / "fail").touch()
    master.wait_event("DaemonFailed", name="web")
    connect(path)
    assert os.listdir(path.parent) == [path.name]


@needs_root
def test_probe_reaches_a_guarded_file_of_root_in_a_shared_directory(masters, path):
    path.parent.chmod(0o1777)
    keys = f"listen = {path}\nready = unix:{path}\noverlap = true\nmin_uptime = 50ms\n"
    masters.start(f"[daemon:web]\ncommand = sleep 1000\n{keys}")
    with Client(socket_of(masters)) as client:
        old = client.done("status")["daemons"][0]["pid"]
        client.done("restart", "web")
        wait_until(lambda: has_only_new_runs(client, {old}), "the new process is not ready")


@needs_root
def test_master_that_has_switched_users_restores_the_file(masters, path):
    masters.directory.chmod(0o1777)
    os.chown(path.parent, NOBODY, NOBODY)
    options = f"uid = {NOBODY}\ngid = {NOBODY}\nchmod-socket = 666\n"
    master = masters.start(f"{options}{WEB}overlap = true\n")
    with Client(socket_of(masters)) as client:
        client.done("restart", "web")
    remove_while_stopping(masters)
    (masters.directory / "leave").touch()
    master.wait_event("DaemonStopped")
    connect(wait_file(path))


@needs_root
@pytest.mark.parametrize(
    ("owner", "mode", "expected"),
    [
        ((NOBODY, 0), 0o755, NOBODY),
        ((0, NOBODY), 0o775, NOBODY),
        ((0, 0), 0o775, 0),
        ((0, 0), 0o1777, 0),
    ],
)
def test_only_a_removable_file_is_handed_over_and_is_then_replaceable(path, owner, mode, expected):
    os.chown(path.parent, *owner)
    path.parent.chmod(mode)
    endpoint = Endpoint(str(path), "unix", str(path))
    first = Listener("listen", endpoint, 0o666, (-1, -1))
    first.hand_over(NOBODY, (NOBODY,))
    with closing_fd(os.dup(first.fd)):
        first.close(may_be_served=True)
    assert (path.stat().st_uid, path.stat().st_gid) == (expected, 0)
    with closing(Listener("listen", endpoint, 0o666, (-1, -1))):
        connect(path)


@needs_root
@pytest.mark.parametrize(
    ("group", "mode", "expected"),
    [(0, 0o666, NOBODY), (NOBODY, 0o660, NOBODY), (0, 0o660, 0), (NOBODY, 0o755, 0)],
)
def test_handing_over_does_not_change_who_can_connect(path, group, mode, expected):
    def list_clients():
        return [each for each in (0, NOBODY, NOBODY - 1) if can_connect_as(each, path)]

    need(shutil.which("setpriv") is not None, "setpriv")
    os.chown(path.parent, NOBODY, NOBODY)
    path.parent.chmod(0o755)
    endpoint = Endpoint(str(path), "unix", str(path))
    with closing(Listener("listen", endpoint, mode, (0, group))) as listener:
        before = list_clients()
        listener.hand_over(NOBODY, (NOBODY,))
        assert path.stat().st_uid == expected
        assert 0 in before
        assert list_clients() == before


def can_connect_as(uid, path):
    """Return whether a user without capabilities has the permission that connect(2) needs."""
    user = [f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]
    command = ["setpriv", *user, "--bounding-set=-all", "--inh-caps=-all", "test", "-w", path.name]
    return subprocess.run(command, cwd=path.parent, check=False).returncode == 0


def has_only_new_runs(client, old):
    """Return whether all processes are ready, and none of them is in `old`."""
    daemons = client.done("status")["daemons"]
    return all(each["ready"] and each["pid"] not in old for each in daemons)


@pytest.mark.slow
@pytest.mark.parametrize("script", ["exec {}", "sh -c 'LISTEN_PID=$$ exec {}'; exit"])
def test_failed_gunicorn_keeps_the_file_if_a_script_passes_the_socket_on(masters, path, script):
    need(find_spec("gunicorn") is not None, "gunicorn")
    app = masters.directory / "app.py"
    app.write_text("print('loaded', flush=True)\nwsgi = print\n")
    command = f"{sys.executable} -m gunicorn app:wsgi"
    (masters.directory / "server.sh").write_text(script.format(command))
    settings = f"overlap = true\nrestart = never\nenv = HOME={masters.directory}\n"
    master = masters.start(WEB.replace("fd:4", "log:loaded") + settings)
    app.write_text("raise SystemError\n")
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
        client.done("restart", "web")
    master.wait_event("DaemonFailed", name="web")
    connect(path)
    assert master.stop() == 0


@pytest.fixture
def listener(path):
    """Return a socket whose file has a spare name."""
    endpoint = Endpoint(str(path), "unix", str(path))
    with closing(Listener("listen", endpoint, 0o666, (-1, -1))) as made:
        made.add_spare_name()
        yield made


def make_other_socket(path):
    path.unlink()
    os.mknod(path, stat.S_IFSOCK | 0o600)


def test_mode_changes_unless_the_file_has_a_foreign_name(listener, path):
    listener.set_access(0o660, (-1, -1))
    os.link(path, path.with_name("foreign"))
    with pytest.raises(OSError, match="replaced"):
        listener.set_access(0o666, (-1, -1))
    listener.remove_spare_name()
    with pytest.raises(OSError, match="replaced"):
        listener.set_access(0o666, (-1, -1))
    assert stat.S_IMODE(path.stat().st_mode) == 0o660


def test_replaced_spare_is_not_linked(listener, path):
    (spare,) = path.parent.glob(".*")
    make_other_socket(spare)
    path.unlink()
    with pytest.raises(OSError, match="replaced"):
        listener.restore_file()
    assert not path.exists()


def test_file_that_took_the_name_is_neither_replaced_nor_linked(listener, path):
    make_other_socket(path)
    with pytest.raises(FileExistsError):
        listener.restore_file()
    listener.remove_spare_name()
    listener.add_spare_name()
    assert os.listdir(path.parent) == [path.name]
    assert not listener.is_file_intact()


def test_spare_of_a_killed_master_is_replaced(listener, path):
    (spare,) = path.parent.glob(".*")
    make_other_socket(spare)
    listener.add_spare_name()
    path.unlink()
    listener.restore_file()
    connect(path)


@pytest.mark.parametrize("is_served", [False, True])
def test_file_of_a_smart_daemon_stays_only_while_it_is_served(path, monkeypatch, is_served):
    monkeypatch.setattr(discard, "EXIT_TIMEOUT_MS", 30_000)  # for a busy host
    listener = Listener("listen", Endpoint(str(path), "unix", str(path)), 0o666, (-1, -1))
    with ExitStack() as stack:
        if is_served:
            stack.callback(os.close, os.dup(listener.fd))
        listener.close(may_be_served=True)
    assert path.exists() == is_served
