"""A configuration that cannot take effect fails the command and leaves the service up."""

import os
import socket
import sys
from contextlib import suppress

import pytest

from lowsuper.client import ClientError, connect
from tests.support.control import Client, socket_of
from tests.support.live.deployments import pids, run
from tests.support.masters import DEADLINE, is_alive, needs_root, quote
from tests.support.polling import wait_until
from tests.support.ports import free_port

APP = "[daemon:app]\ncommand = echo ran $RELEASE in $(pwd); exec sleep 1000\n"


def test_failed_hook_restores_the_daemons_with_their_environment(masters):
    (masters.directory / "old").mkdir()
    alert = "on-failure = echo alert $FAILED_REASON [$FAILED_DAEMON]\n"
    master = masters.start(f"hook-as-user = putenv:RELEASE=one\nchdir2 = old\n{alert}{APP}")
    master.wait_output("^ran one in .*/old$")
    masters.write(f"hook-as-user = putenv:RELEASE=two\nexec-as-user = exit 7\n{APP}")
    with connect(socket_of(masters)) as control:
        with pytest.raises(ClientError, match="exec-as-user"):
            control.reload(wait=True)
        assert control.diff()["master"]
    master.wait_output("^ran one in .*/old$")
    wait_until(lambda: master.drain() or "alert reload-failed []" in master.text, "no alert")
    assert len(master.find_events("HookStarted", option="chdir2")) == 1
    assert master.stop() == 0


def test_reload_waits_for_its_hooks_but_not_for_readiness(masters):
    master = masters.start(APP)
    masters.write(f"exec-as-user = sleep 0.2; touch done\n{APP}ready = file:never\n")
    with connect(socket_of(masters)) as control:
        control.reload(wait=True)
    assert (masters.directory / "done").exists()
    assert master.stop() == 0


@pytest.mark.parametrize("text", ["<html>404 Not Found</html>\n", "[other]\nkey = value\n"])
def test_file_without_a_known_section_is_refused(masters, text):
    master = masters.start(APP)
    with connect(socket_of(masters)) as control:
        (masters.directory / "test.ini").write_text(text)
        for command in (control.apply, control.reload):
            with pytest.raises(ClientError):
                command()
        assert control.status()["app"].pid == master.pid_of("app")
        (masters.directory / "test.ini").write_text("# intentionally empty\n")
        assert control.apply()["changes"]["removed"] == ["app"]
    assert master.stop() == 0


@pytest.mark.slow
@pytest.mark.parametrize("command", ["apply", "reload"])
@pytest.mark.parametrize(
    "mistake",
    [
        "command = ./missing",
        "command = sleep 999\nchdir = missing",
        "command = sleep 999\nenvfile = missing",
        "command = ./test.ini",
        "command = sleep 999\nchdir = test.ini",
        "command = sleep 999\nroot = {{T}}/missing",
        "command = sleep 999\nlisten = {{T}}/missing/socket",
        "command = sleep 999\nlisten = 127.0.0.1:{port}",
        "command = sleep 999\nlisten = {{T}}/taken",
    ],
)
def test_change_that_is_bound_to_fail_stops_nothing(masters, command, mistake):
    master = masters.start(APP)
    with socket.create_server(("127.0.0.1", 0)) as tcp, socket.socket(socket.AF_UNIX) as unix:
        unix.bind(str(masters.directory / "taken"))
        unix.listen()
        masters.write("[daemon:app]\n" + mistake.format(port=tcp.getsockname()[1]))
        with connect(socket_of(masters)) as control:
            with pytest.raises(ClientError):
                getattr(control, command)()
            assert control.status()["app"].pid == master.pid_of("app")
            assert "app" in control.diff()["changed"]
    assert master.stop() == 0


def test_missing_program_may_be_created_by_pre_start(masters):
    master = masters.start(APP)
    masters.write("[daemon:app]\npre_start = cp /bin/sleep sleep\ncommand = ./sleep 1000\n")
    with connect(socket_of(masters)) as control:
        control.apply(wait=True)
    assert master.stop() == 0


def write_server(masters, address, keys):
    code = "import socket; s = socket.socket(fileno=3)\nwhile True: s.accept()[0].send(b'ok')\n"
    (masters.directory / "server.py").write_text(code)
    command = quote(sys.executable, "-S", "server.py")
    masters.write(
        f"[daemon:web]\ncommand = {command}\nlisten = {address}\nmin_uptime = 0\n{keys}\n"
    )


def is_served(host, port):
    with suppress(OSError), socket.create_connection((host, port), timeout=1) as connection:
        return connection.recv(2) == b"ok"
    return False


@pytest.mark.slow
@pytest.mark.parametrize("command", ["apply", "reload"])
@pytest.mark.parametrize("keys", ["replicas = 2", "overlap = true", "start = on-demand"])
def test_address_may_conflict_with_the_socket_that_it_replaces(masters, command, keys):
    port = free_port()
    write_server(masters, f"127.0.0.1:{port}", keys)
    master = masters.launch("test.ini").wait_ready()
    wait_until(lambda: is_served("127.0.0.1", port), "no response")
    write_server(masters, f":{port}", keys)
    with connect(socket_of(masters)) as control:
        getattr(control, command)(wait=True)
        wait_until(lambda: is_served("127.0.0.2", port), "the new address is not served")
    master.expect_no_event("StartFailed")
    assert master.stop() == 0


@pytest.mark.slow
def test_change_of_address_is_undone_while_an_old_process_holds_the_port(masters):
    port = free_port()
    keys = "overlap = true\nstop_timeout = 600"
    write_server(masters, f"127.0.0.1:{port}", keys)
    server = masters.directory / "server.py"
    program = server.read_text()
    draining = "import signal, time; signal.signal(15, lambda *_: time.sleep(1000))\n"
    server.write_text(draining + program)
    master = masters.launch("test.ini").wait_ready()
    wait_until(lambda: is_served("127.0.0.1", port), "no response")
    server.write_text(program)
    with connect(socket_of(masters)) as control:
        control.restart("web")
        master.wait_event("DaemonStopping")
        write_server(masters, f":{port}", keys)
        with pytest.raises(ClientError):
            control.apply(wait=True)
        wait_until(lambda: is_served("127.0.0.1", port), "the old address is not served")
        assert control.status()["web~1"].state == "stopping"


# After its stop signal, a process holds the socket until a file with its PID appears.
DRAINING = """
import os, signal, time
def drain(*_):
    while not os.path.exists(str(os.getpid())): time.sleep(0.02)
    os._exit(0)
signal.signal(15, drain)
print("up", flush=True)
"""


def move_during_a_drain(masters, port, sections=""):
    """Apply a new address beside a draining old process. Return the master and both gates."""

    def write(address, version, prologue):
        keys = f"overlap = true\nready = log:up\nstop_timeout = 600\n{sections.format(version)}"
        write_server(masters, address, keys)
        server = masters.directory / "server.py"
        server.write_text(prologue + server.read_text())

    write(f"127.0.0.1:{port}", 1, DRAINING)
    master = masters.launch("test.ini").wait_ready()
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
        old = client.daemon("web")["pid"]
        client.done("restart", "web")
        master.wait_event("DaemonStopping", pid=old)
        current = client.daemon("web")["pid"]
        write(f":{port}", 2, "print('up', flush=True)\n")
        client.send(b'{"do":"apply"}\n')  # the response comes only after the stop
        master.wait_event("DaemonStopping", pid=current)
    return master, masters.directory / str(old), masters.directory / str(current)


@pytest.mark.slow
def test_address_changes_if_the_old_process_ends_before_the_current_one(masters):
    port = free_port()
    master, *gates = move_during_a_drain(masters, port)
    for gate in gates:
        gate.touch()
        master.wait_event("DaemonStopped", pid=int(gate.name), status=0)
    wait_until(lambda: is_served("127.0.0.2", port), "the new address is not served")
    master.expect_no_event("ReloadFailed")


@pytest.mark.slow
def test_change_of_address_is_not_undone_after_a_migration(masters):
    """The previous release would run its migration again, on the new schema."""
    port = free_port()
    migration = "requires = migrate\n[daemon:migrate]\ntype = oneshot\ncommand = echo {} >>migrated"
    master, old, current = move_during_a_drain(masters, port, migration)
    current.touch()
    master.wait_event("StartFailed", name="web")
    master.expect_no_event("ReloadFailed")
    old.touch()
    wait_until(lambda: is_served("127.0.0.2", port), "the new address is not served")
    assert (masters.directory / "migrated").read_text().split() == ["1", "2"]


@pytest.mark.slow_matrix
@pytest.mark.parametrize("command", ["apply", "reload"])
@pytest.mark.parametrize("is_listening", [True, False])
def test_old_socket_remains_if_the_wider_address_is_unavailable(masters, command, is_listening):
    """A socket that is only bound is not noticed until the daemons have stopped."""
    port = free_port()
    write_server(masters, f"127.0.0.1:{port}", "replicas = 2")
    master = masters.launch("test.ini").wait_ready()
    with socket.socket() as other, connect(socket_of(masters)) as control:
        other.bind(("127.0.0.2", port))
        if is_listening:
            other.listen()
        write_server(masters, f":{port}", "replicas = 2")
        with pytest.raises(ClientError):
            getattr(control, command)(wait=True)
        wait_until(
            lambda: is_served("127.0.0.1", port), "the old address is not served", master=master
        )
        wait_until(lambda: all(x.ready for x in control.status().values()), "a replica is down")
        assert len(control.diff()["changed"]) == 2
    assert master.has_event("DaemonStopping") != is_listening
    assert master.stop() == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("requires = db", "requires = db\nenvfile = {base}/missing"),
        ("replicas = 1", "replicas = 1\nchdir = {base}/missing"),
        ("", "log = {base}/missing/web.log"),
        ("", "mounts = {base}/missing:/mnt"),
        ("", "env = PATH={base}\nchdir = /"),
        ("", "[lowsuper]\nuid = daemon"),  # a user who does not run tests
    ],
)
def test_apply_refuses_a_change_that_is_certain_to_fail(masters, before, after):
    text = "[daemon:db]\ncommand = sleep 1001\n[daemon:web]\ncommand = sleep 1000\n"
    masters.start(f"{text}{before}\n")
    with connect(socket_of(masters)) as client:
        running = pids(client)
        masters.write(f"{text}{after.format(base=masters.directory)}\n")
        with pytest.raises(ClientError):
            client.apply(wait=True, timeout=DEADLINE)
        assert pids(client) == running


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("command", "keys", "change"),
    [
        ("apply", "", "[lowsuper]\nchdir = /"),
        ("apply", "", "nice = 9"),
        ("apply", "pidfile = web.pid\ndaemonize = true", "env = V=2"),
        ("reload", "overlap = true\nrequires = db", ""),
    ],
)
def test_no_change_stops_a_daemon_whose_program_is_gone(masters, command, keys, change):
    program = masters.directory / "program"
    program.symlink_to("/bin/sh")
    text = "[daemon:db]\ncommand = sleep 1001\n[daemon:web]\n"
    text += f"command = ./program -c 'exec sleep 1000'\n{keys}\n"
    masters.start(text)
    with connect(socket_of(masters)) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        running = pids(client)
        program.unlink()
        masters.write(f"{text}{change}\n")
        with pytest.raises(ClientError):
            getattr(client, command)(wait=True)
        assert pids(client) == running
        client.stop("web", timeout=DEADLINE)


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("before", "after"),
    [("chdir2 = /", "chdir2 = /usr"), ("chdir2 = /", ""), ("", "hook-as-user = putenv:RELEASE=2")],
)
def test_apply_refuses_hooks_that_change_what_daemons_inherit(masters, before, after):
    masters.start(f"{before}\n{APP}")
    with connect(socket_of(masters)) as client:
        masters.write(f"{after}\n{APP}")
        with pytest.raises(ClientError):
            client.apply(wait=True, timeout=DEADLINE)
        client.reload(wait=True)
        masters.write(f"# moved down\n{after}\n{APP}env = V=2\n")
        client.apply(wait=True, timeout=DEADLINE)


def test_apply_lets_a_changed_dependency_create_a_missing_file(masters):
    made = masters.directory / "made"
    text = (
        "[daemon:web]\ncommand = sleep 1000\nrequires = setup\n{}\n[daemon:setup]\ntype = oneshot\n"
    )
    masters.start(text.format("") + "command = true\n")
    with connect(socket_of(masters)) as client:
        masters.write(text.format(f"chdir = {made}") + f"command = mkdir {made}\n")
        client.apply(wait=True, timeout=DEADLINE)
        assert os.readlink(f"/proc/{pids(client)['web']}/cwd") == str(made)


USER = "uid = 4321\ngid = 4321\n"


@needs_root
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", "gid = 4321\n"),
        ("", "cap = none\n"),
        (f"{USER}master-as-root = true\n", USER),
        (f"{USER}add-gid = 4400\n", USER),
        (f"{USER}cap = kill,chown\n", f"{USER}cap = kill\n"),
        (USER, ""),
    ],
)
def test_privileges_that_the_master_cannot_drop_now_are_refused(open_masters, before, after):
    open_masters.start(f"{before}{APP}")
    with connect(socket_of(open_masters)) as control:
        control.reload(wait=True)
        open_masters.write(f"{after}{APP}")
        with pytest.raises(ClientError, match="cannot change its"):
            control.reload(wait=True)


CONFIG = """
[lowsuper]
edition = 2
uid = nobody
for-glob = {T}/apps/*/enabled
attach-daemon = tail -f %(_)
endfor =
"""


@needs_root
def test_directory_that_held_a_match_must_stay_readable(open_masters):
    """A directory that the master can no longer read does not remove the daemons of `for-glob`."""

    def add_app(name):
        (apps / name).mkdir()
        (apps / name / "enabled").touch()

    apps = open_masters.directory / "apps"
    (apps / "lost+found").mkdir(mode=0o700, parents=True)
    add_app("blog")
    master = open_masters.start(CONFIG)
    add_app("shop")
    assert run(open_masters, "apply")[0] == 0
    pid = master.wait_started("tail-2")

    (apps / "shop").chmod(0o700)
    for verb in ("diff", "apply", "reload"):
        code, output = run(open_masters, verb)
        assert code
        assert f"cannot read {apps}/shop" in output
    assert is_alive(pid)
