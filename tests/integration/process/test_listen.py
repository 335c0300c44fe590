"""Sockets and environment variables passed to a daemon."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import stat
import subprocess
from pathlib import Path

import pytest

from tests.support.control import Client, socket_of
from tests.support.live.smart_daemons import PYTHON
from tests.support.masters import (
    DAEMONS,
    DEADLINE,
    NOBODY,
    PROGRAM,
    is_alive,
    name_of,
    needs_root,
    read_environ,
    wait_file,
    wait_text,
)
from tests.support.polling import wait_until
from tests.support.ports import free_port

SERVE = f"{PYTHON} {DAEMONS / 'serve.py'}"
"""Says what it found, and answers each client with its pid."""


def read_response(address) -> str:
    family = socket.AF_INET if isinstance(address, tuple) else socket.AF_UNIX
    with socket.socket(family) as made:
        made.settimeout(DEADLINE)
        made.connect(address)
        return made.recv(100).decode()


def found_by(masters, name: str = "web") -> dict:
    return json.loads(wait_text(masters.directory / f"{name}.found", r"(?s).*\n").group())


def line(name: str = "web", *more: str) -> str:
    rows = (f"command = {SERVE} {{T}}/{name}.found", *more)
    return "\n".join([f"[daemon:{name}]", *rows]) + "\n"


@pytest.mark.parametrize("keys", [(), ("ns_pid = true",), ("kill-domain",)], ids=str)
def test_daemon_finds_its_sockets(masters, keys):
    """LISTEN_PID is the daemon's own pid, regardless of its PID namespace and parent."""
    if keys and "ns_pid" in keys[0] and os.getuid():
        pytest.skip("needs: root")
    head = "kill-domain = shim\n" if keys == ("kill-domain",) else ""
    keys = () if head else keys
    port, path = free_port(), masters.directory / "web.sock"
    text = line("web", *keys, f"listen = 127.0.0.1:{port} http", f"listen = {path}")
    master = masters.start("[uwsgi]\nchmod-socket = 600\n" + head + text)
    found = found_by(masters)
    assert found["LISTEN_FDS"] == "2"
    assert found["LISTEN_FDNAMES"] == "http:web"
    assert found["LISTEN_PID"] == str(found["pid"])
    assert found["open"] == [0, 1, 2, 3, 4]
    assert read_response(("127.0.0.1", port)) == read_response(str(path)) == str(found["pid"])
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert master.stop() == 0
    assert not path.exists()


def test_connections_wait_during_a_restart(masters):
    """The master holds the socket across runs, so no connection is refused."""
    path = masters.directory / "web.sock"
    master = masters.start(line("web", f"listen = {path}"))
    inode = path.stat().st_ino
    first = found_by(masters)["pid"]
    with Client(socket_of(masters)) as client:
        client.done("stop", "web")
        client.wait("stopped", "web")
        with socket.socket(socket.AF_UNIX) as waiting:
            waiting.settimeout(DEADLINE)
            waiting.connect(str(path))
            client.done("start", "web")
            second = int(waiting.recv(100))
    assert second != first
    master.signal(signal.SIGHUP)
    master.wait_event("ReloadCompleted")
    assert path.stat().st_ino == inode
    assert int(read_response(str(path))) not in (first, second)


def flags_of(pid: int) -> dict[str, int]:
    """Return the file status flags of a process, by descriptor."""
    files = Path(f"/proc/{pid}/fdinfo").iterdir()
    return {x.name: int(re.search(r"flags:\s*(\d+)", x.read_text())[1], 8) for x in files}


@pytest.mark.parametrize("keys", [(), ("start = on-demand", "log_timestamps = true")], ids=str)
def test_master_leaves_the_flags_of_shared_descriptors_alone(masters, keys):
    (masters.directory / "flags.py").write_text(
        "import os, signal\n"
        "was_blocking = os.get_blocking(3)\n"
        "for fd in (0, 3, 4):\n    os.set_blocking(fd, False)\n"
        "print('flags', was_blocking, os.getpid(), flush=True)\nsignal.pause()\n"
    )
    rows = (f"command = {PYTHON} {{T}}/flags.py", "listen = {T}/web.sock", "stdin = pipe", *keys)
    text = "\n".join(("[daemon:web]", *rows, f"listen = 127.0.0.1:{free_port()}\n"))
    master = masters.start(text)
    with Client(socket_of(masters)) as client:
        client.done("start", "web")
        pid = int(master.wait_output(r"flags True (\d+)")[1])
        before = flags_of(pid)
        client.done("reexec")
        masters.write(f"{text}[daemon:other]\ncommand = sleep 1000\nlisten = {{T}}/web.sock\n")
        client.done("apply")
        client.wait("ready", "other")
    assert flags_of(pid) == before


def test_reload_opens_and_closes(masters):
    one, two = masters.directory / "one.sock", masters.directory / "two.sock"
    master = masters.start(line("web", f"listen = {one}"))
    masters.write(line("web", f"listen = {two}"))
    master.signal(signal.SIGHUP)
    master.wait_event("ReloadCompleted")
    assert read_response(str(two))
    assert not one.exists()


def test_address_in_use_is_reported_and_retried(masters):
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        text = line("web", f"listen = 127.0.0.1:{port}", "backoff = 20ms..20ms")
        master = masters.begin(text)
        master.wait_line(rf"web: listen 127.0.0.1:{port}: .*another process is listening")
    master.wait_started("web")
    assert read_response(("127.0.0.1", port)) == str(found_by(masters)["pid"])


def test_socket_option_is_passed_only_on_request(masters):
    port = free_port()
    masters.start(f"[uwsgi]\nsocket = 127.0.0.1:{port}\n" + line("web", "listen = socket"))
    assert read_response(("127.0.0.1", port)) == str(found_by(masters)["pid"])


@needs_root
def test_daemon_that_survives_keeps_its_socket(masters):
    masters.allow_survivors()
    path, pidfile = masters.directory / "web.sock", masters.directory / "web.pid"
    text = line("web", f"listen = {path}", f"pidfile = {pidfile}", "daemonize = true")
    master = masters.start(text)
    pid = master.pid_of("web")
    assert master.stop() == 0
    assert is_alive(pid)
    assert read_response(str(path)) == str(pid)
    master = masters.start(text)
    assert master.pid_of("web") == pid
    assert read_response(str(path)) == str(pid)
    with Client(socket_of(masters)) as client:
        runs = client.done("restart", "web")["runs"]
        (web,) = client.wait("ready", "web", past=runs)
    assert read_response(str(path)) == str(web["pid"]) != str(pid)


@needs_root
def test_sockets_of_a_removed_smart_daemon_stay_while_it_runs(masters):
    masters.allow_survivors()
    path = masters.directory / "web.sock"
    other = "[daemon:other]\ncommand = sleep 600\n"
    port = free_port()
    keys = (f"listen = {path}", f"listen = 127.0.0.1:{port}")
    web = line("web", *keys, "pidfile = {T}/web.pid", "daemonize = true")
    pid = masters.start(other + web).pid_of("web")
    assert read_response(str(path)) == str(pid)
    masters.write(other)
    assert masters.run("apply").returncode == 0
    assert read_response(str(path)) == read_response(("127.0.0.1", port)) == str(pid)


@needs_root
def test_removed_smart_daemon_keeps_a_shared_port_after_a_reexec(masters):
    masters.allow_survivors()
    port = free_port()
    listen = f"listen = 127.0.0.1:{port}"
    other = "[daemon:other]\ncommand = sleep 600\n"
    web = line("web", listen, "pidfile = {T}/web.pid", "daemonize = true")
    pid = masters.start(f"{other}{listen}\n{web}").pid_of("web")
    masters.write(f"{other}{listen}\n")
    assert masters.run("apply").returncode == 0
    assert masters.run("reexec").returncode == 0
    masters.write(other)
    assert masters.run("apply").returncode == 0
    assert read_response(("127.0.0.1", port)) == str(pid)


def test_kept_process_keeps_a_port_that_its_daemon_gives_up(masters):
    port = free_port()
    command = f"sh -c '{SERVE} {{T}}/web.found & exec sleep 600'"
    web = f"[daemon:web]\ncommand = {command}\nkeep_children = true\n"
    masters.start(f"{web}listen = 127.0.0.1:{port}\n")
    pid = found_by(masters)["pid"]
    masters.write("[daemon:web]\ncommand = sleep 600\nkeep_children = true\n")
    assert masters.run("apply").returncode == 0
    assert read_response(("127.0.0.1", port)) == str(pid)


def smart_replicas(address: str) -> str:
    keys = (f"listen = {address}", "pidfile = {T}/web%(replica).pid", "daemonize = true")
    return line("web", *keys, "replicas = 2", "min_uptime = 0")


@needs_root
@pytest.mark.parametrize("kind", ["tcp", "unix", "abstract"])
def test_socket_is_taken_back_from_adopted_daemons(masters, kind):
    masters.allow_survivors()
    port, path = free_port(), f"{masters.directory}/web.sock"
    address, target = {
        "tcp": (f"127.0.0.1:{port}", ("127.0.0.1", port)),
        "unix": (path, path),
        "abstract": (f"@{path[-80:]}", f"\0{path[-80:]}"),
    }[kind]
    assert masters.start(smart_replicas(address)).stop() == 0
    master = masters.start(smart_replicas(address))
    with Client(socket_of(masters)) as client:
        before = {each["pid"] for each in client.wait("ready", "web")}
        client.done("restart", "web", rolling=True)
        master.wait_event("RolloutFinished", last="web-2", succeeded=True)
        assert int(read_response(target)) not in before
        client.done("stop", "web")
        client.wait("stopped", "web")


@needs_root
def test_restart_stops_nothing_if_the_socket_cannot_be_taken_back(masters):
    """A message in flight keeps the socket bound, where pidfd_getfd(2) cannot reach it."""
    masters.allow_survivors()
    (masters.directory / "hide.py").write_text(
        "import os, signal, socket\npair = socket.socketpair()\n"
        "socket.send_fds(pair[0], [b'x'], [3])\nos.close(3)\n"
        "open('hidden' + os.environ['REPLICA'], 'w')\nsignal.pause()\n"
    )
    text = smart_replicas(f"127.0.0.1:{free_port()}").replace(SERVE, f"{PYTHON} {{T}}/hide.py")
    master = masters.start(text)
    for number in (1, 2):
        wait_file(masters.directory / f"hidden{number}")
    assert master.stop() == 0
    masters.start(text)
    with Client(socket_of(masters)) as client:
        before = [each["pid"] for each in client.wait("ready", "web")]
        assert "in use" in client.refused("restart", "web", rolling=True)[1]
        assert "in use" in client.refused("restart", "web-1")[1]
        masters.write(f"{text}env = V=2\n")
        assert "in use" in str(client.ask("apply"))
        assert [each["pid"] for each in client.wait("ready", "web")] == before
        client.done("stop", "web")
        client.wait("stopped", "web")


@needs_root
@pytest.mark.parametrize("keys", ["", "replicas = 2", "overlap = true\nready = exec:true"])
def test_socket_file_follows_a_change_of_user_and_mode(open_masters, keys):
    path = open_masters.directory / "web.sock"
    text = f"[daemon:web]\ncommand = sleep 1000\nlisten = {path}\nmin_uptime = 0\n{keys}\n"
    open_masters.start(f"[uwsgi]\numask = 022\n{text}")

    def access():
        status = path.stat()
        return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)

    with Client(socket_of(open_masters)) as client:
        user = f"uid = {NOBODY}\ngid = {NOBODY}\n"
        open_masters.write(f"[uwsgi]\numask = 022\nchmod-socket = 660\n{text}{user}")
        client.done("apply")
        wait_until(lambda: access() == (NOBODY, NOBODY, 0o660))
        open_masters.write(f"[uwsgi]\numask = 022\n{text}")
        client.done("reload")
        wait_until(lambda: access() == (0, 0, 0o755))


def test_selected_ports_survive_a_reexec(masters):
    masters.start(line("web", "listen = 127.0.0.1:0", "env = PORT=%(free-port:admin)"))
    with Client(socket_of(masters)) as client:
        for _ in range(2):
            client.done("reexec")
            assert not client.done("diff")["changes"]["changed"]


@needs_root
def test_socket_belongs_to_the_user_of_its_daemon(open_masters):
    path = open_masters.directory / "web.sock"
    keys = (f"listen = {path}", f"uid = {NOBODY}", f"gid = {NOBODY}")
    open_masters.start(line("web", *keys))
    assert (path.stat().st_uid, path.stat().st_gid) == (NOBODY, NOBODY)
    assert read_response(str(path)) == str(found_by(open_masters)["pid"])


# The environment.


def environ_of(master, name: str = "web") -> dict[str, str]:
    # A client may be notified of a start before the log line is written.
    on_its_way = f"{name} is still on its way to its exec"
    wait_until(lambda: name_of(master.pid_of(name)) == "sleep", on_its_way)
    pid = master.pid_of(name)
    data = wait_until(lambda: read_environ(str(pid)), on_its_way)
    return dict(each.decode().split("=", 1) for each in data.split(b"\0") if each)


def test_per_daemon_environment(masters):
    file = masters.directory / "web.env"
    file.write_text('# secrets\nA=file\nexport B = "two \\"words\\""\n\nC=\'x\'\n')
    text = (
        "[uwsgi]\nenv = A=all\nenv = D=all\n"
        "[daemon:web]\ncommand = sleep 1000\nenv = C=own\nenv = E=a=b\n"
        "envfile = {T}/web.env\nenvfile = -{T}/none\n"
        "[daemon:db]\ncommand = sleep 1000\n"
        "[daemon:bare]\ncommand = sleep 1000\nclean_env = true\nenv = X=1\n"
    )
    master = masters.start(text, env={"FROM_CALLER": "1"})
    found = environ_of(master)
    assert {key: found.get(key) for key in "ABCDE"} == {
        "A": "file", "B": 'two "words"', "C": "own", "D": "all", "E": "a=b",
    }  # fmt: skip
    assert found["FROM_CALLER"] == "1"
    assert {key: environ_of(master, "db").get(key) for key in "ABCD"} == {
        "A": "all", "B": None, "C": None, "D": "all",
    }  # fmt: skip
    assert environ_of(master, "bare").keys() == {"PATH", "X"}


def test_envfile_overrides_the_environment_of_the_master(masters):
    (masters.directory / "web.env").write_text("A=file\n")
    text = "[daemon:web]\ncommand = sleep 1000\nenvfile = {T}/web.env\n"
    environ = environ_of(masters.start(text, env={"A": "shell", "B": "shell"}))
    assert (environ["A"], environ["B"]) == ("file", "shell")


def test_envfile_is_read_at_each_start_and_never_logged(masters):
    file = masters.directory / "web.env"
    file.write_text("A=one\n")
    text = "[daemon:web]\ncommand = sleep 1000\nenvfile = {T}/web.env\nbackoff = 20ms..20ms\n"
    master = masters.start(text)
    assert environ_of(master)["A"] == "one"
    file.write_text("A=two\n")
    with Client(socket_of(masters)) as client:
        runs = client.done("restart", "web")["runs"]
        client.wait("running", "web", past=runs)
        assert environ_of(master)["A"] == "two"
        file.write_text("A=two\nhunter2\n")
        client.send(b'{"do":"restart","names":["web"]}\n')
        assert (refusal := client.next())["error"] == "failed"
        assert "hunter2" not in json.dumps(refusal)
        client.done("signal", "web", signal="KILL")
        master.wait_line(r"web: envfile \S+web.env:2: .*expected NAME=value")
        assert "hunter2" not in json.dumps(client.done("why", name="web"))
        file.unlink()
        master.wait_line(r"web: envfile \S+web.env: No such file")
        file.write_text("A=three\n")
        client.wait("running", "web")
    assert environ_of(master)["A"] == "three"
    assert "hunter2" not in master.text


@needs_root
@pytest.mark.parametrize("how", ["link", "hard", "writable", "stranger", "fifo", "huge"])
def test_untrusted_envfile_is_not_read(open_masters, how):
    masters = open_masters
    place = masters.directory / "own"
    place.mkdir()
    os.chown(place, NOBODY, NOBODY)
    secret, file = masters.directory / "secret", place / "web.env"
    secret.write_text("A=secret\n")
    secret.chmod(0o600)
    if how == "link":
        file.symlink_to(secret)
    elif how == "hard":
        file.hardlink_to(secret)
    elif how == "fifo":
        os.mkfifo(file)
    else:
        file.write_text("A=1\n" * (100_000 if how == "huge" else 1))
        os.chown(file, 1 if how == "stranger" else NOBODY, NOBODY)
        file.chmod(0o666 if how == "writable" else 0o644)
    keys = f"uid = {NOBODY}\ngid = {NOBODY}\nenvfile = {file}\n"
    master = masters.begin("[daemon:web]\ncommand = sleep 1000\n" + keys)
    master.wait_line(r"web: envfile \S+web.env.*: ")
    assert not master.has_event("DaemonStarted", name="web")
    master.stop()


def test_keys_of_a_line(masters):
    text = 'attach-daemon2 = name=web,cmd=sleep 1000,env=A=1,env="B=x,y",clean_env\n'
    master = masters.start(text)
    assert environ_of(master) == {"PATH": environ_of(master)["PATH"], "A": "1", "B": "x,y"}


def check(masters, text: str) -> str:
    path = masters.write(text)
    done = subprocess.run(
        [*PROGRAM, "check", str(path)],
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout + done.stderr


@pytest.mark.parametrize(
    ("rows", "words"),
    [
        (["listen = 8080"], "did you mean :8080?"),
        (["listen = socket"], "no socket option"),
        (["listen = :1 a:b"], "invalid socket name"),
        (["listen = :1", "ready = fd:3"], "used by the listen sockets"),
        (["env = A"], "expected NAME=value"),
        (["env = A B=1"], "expected NAME=value"),
        (["envfile = -"], "must not be empty"),
    ],
)
def test_invalid_settings_are_reported(masters, rows, words):
    assert words in check(masters, line("web", *rows))


def test_values_are_not_shown(masters):
    text = line("web", "env = A=hunter2")
    assert "hunter2" not in check(masters, text)
    masters.start(text)
    masters.write(text.replace("hunter2", "hunter3"))
    with Client(socket_of(masters)) as client:
        found = client.done("diff")
        assert found["changes"]["changed"] == {"web": ["env"]}
        assert "hunter" not in json.dumps([found, client.done("status")])
