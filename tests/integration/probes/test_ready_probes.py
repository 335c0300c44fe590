"""Each readiness probe, and the release of its resources."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.control import Client, socket_of
from tests.support.events import Event, exited
from tests.support.hosts.jails import make_root
from tests.support.live.descriptors import read_idle_fds, wait_fds
from tests.support.live.puppets import Puppet
from tests.support.live.readiness import begin, expect_idle, expect_ready, expect_unready
from tests.support.masters import (
    domain_type_options,
    find_program,
    needs_root,
    quote,
    read_environ,
    status_of,
    wait_file,
    wait_gone,
    wait_text,
)
from tests.support.polling import wait_until
from tests.support.ports import free_port

KILL_DOMAINS = ("cgroup", "shim", "pidns")


@pytest.fixture
def puppet(masters):
    puppet = Puppet(masters.directory)
    yield puppet
    puppet.close()


def count_fds(master):
    return len(os.listdir(f"/proc/{master.pid}/fd"))


def test_file(masters, puppet):
    path = masters.directory / "deep" / "flag"
    master = begin(masters, puppet, f"ready=file:{path}")
    expect_unready(master)
    path.parent.mkdir()
    puppet.do(master, "touch", f"{path}.other")
    expect_unready(master)
    puppet.do(master, "touch", path)
    expect_ready(master)
    expect_idle(master)


@pytest.mark.slow
def test_file_relative_to_the_daemon(masters, puppet):
    (masters.directory / "home").mkdir()
    master = begin(masters, puppet, f"ready=file:flag,chdir={masters.directory}/home")
    puppet.do(master, "touch", masters.directory / "flag")
    expect_unready(master)
    puppet.do(master, "touch", "flag")
    expect_ready(master)


def test_unix_socket_that_is_bound_is_ready_when_it_listens(masters, puppet):
    path = masters.directory / "sock"
    master = begin(masters, puppet, f"ready=unix:{path}")
    puppet.do(master, "unix", path)
    expect_unready(master)
    puppet.do(master, "hear")
    expect_ready(master)
    expect_idle(master)


@needs_root
@pytest.mark.parametrize(("owner", "is_ready"), [(4321, True), (4323, False)])
@pytest.mark.parametrize("keys", ["", "private_tmp = true\nmounts = {T}:{T}"])
def test_unix_socket_of_the_daemons_user_behind_a_link(open_masters, keys, owner, is_ready):
    shared, link = open_masters.directory / "shared", open_masters.directory / "link"
    shared.mkdir(0o700)
    os.chown(shared, 4321, 4321)
    link.symlink_to("shared")
    os.lchown(link, 4322, 4322)
    master = open_masters.begin(
        "[daemon:web]\ncommand = echo up; exec sleep 1000\nuid = 4321\ngid = 4321\n"
        f"ready = unix:{link}/sock\n{keys}"
    )
    master.wait_output("up$")
    subprocess.run([*master.program, "check", shared.parent / "test.ini"], check=True)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(f"{shared}/new")
        server.listen()
        os.chown(shared / "new", owner, owner)
        os.rename(shared / "new", shared / "sock")
        if is_ready:
            expect_ready(master, "web")
        else:
            master.wait_line(f"{link}/sock.*uid 4322")


def test_unix_socket_of_an_earlier_run_is_ignored(masters, puppet):
    path = masters.directory / "sock"
    with socket.socket(socket.AF_UNIX) as old:
        old.bind(os.fspath(path))
    master = begin(masters, puppet, f"ready=unix:{path}")
    expect_unready(master)
    path.unlink()
    puppet.do(master, "unix", path)
    puppet.do(master, "hear")
    expect_ready(master)


@pytest.mark.slow
def test_abstract_unix_socket(masters, puppet):
    name = f"lowsuper-test-{os.getpid()}-{masters.directory.name}"
    with socket.socket(socket.AF_UNIX) as sock:
        master = begin(masters, puppet, f"ready=unix:@{name}")
        expect_unready(master)
        sock.bind(f"\0{name}")
        sock.listen()
        expect_ready(master)


def test_port(masters, puppet):
    port = free_port()
    master = begin(masters, puppet, f"ready=tcp:127.0.0.1:{port}")
    expect_unready(master)
    puppet.do(master, "listen", port)
    expect_ready(master)
    expect_idle(master)


def test_port_of_localhost_may_be_that_of_ipv6(masters, puppet):
    port = free_port()
    master = begin(masters, puppet, f"ready=tcp:{port}")
    with socket.create_server(("::1", port), family=socket.AF_INET6):
        expect_ready(master)


def test_command(masters, puppet):
    flag = masters.directory / "flag"
    master = begin(masters, puppet, f"ready=exec:test -e {flag}")
    expect_unready(master)
    puppet.do(master, "touch", flag)
    expect_ready(master)
    wait_until(lambda: len(master.family()) == 1, "a probe is left", master=master)
    expect_idle(master)


def test_ready_every_changes_during_a_start_and_survives_a_reexec(masters, tmp_path):
    attempts = tmp_path / "attempts"
    text = "[daemon:web]\ncommand = sleep 1000\nready = exec:echo >>attempts; test -e flag\n"
    many = r"\n{30}"  # the default backoff needs longer for these than a test waits
    master = masters.begin(f"{text}ready_every = 1h\n")
    master.wait_started("web")
    wait_text(attempts, r"\n")

    masters.write(f"{text}ready_every = 10ms\n")
    with Client(socket_of(masters)) as client:
        assert client.ask("apply")["ok"]
    wait_text(attempts, many)

    with Client(socket_of(masters)) as client:
        assert client.ask("reexec")["ok"]
    attempts.write_text("")
    wait_text(attempts, many)

    (tmp_path / "flag").touch()
    expect_ready(master, "web")
    assert len(master.find_events("DaemonStarted")) == 1


@needs_root
def test_command_is_run_as_the_daemon_runs(open_masters):
    place = open_masters.directory
    probe = quote("sh", "-c", f"{{ id -u; pwd; echo ${{X-}} ${{NOTIFY_SOCKET-}}; }} > {place}/seen")
    (place / "home").mkdir()
    text = "env = X=x\n[daemon:web]\ncommand = sleep 1000\nuid = 65534\ngid = 65534\n"
    text += f"chdir = {place}/home\nwatchdog = 1h\nready = exec:{probe}\n"
    open_masters.start(text)
    assert (place / "seen").read_text().splitlines() == ["65534", f"{place}/home", "x"]


def test_output_of_a_failing_command_is_quoted_on_timeout(masters, puppet):
    probe = quote("sh", "-c", "echo no such luck >&2; echo more >&2; exit 3")
    text = f"[daemon:web]\ncommand = sleep 1000\nready = exec:{probe}\nstart_timeout = 1s\n"
    master = masters.begin(text)
    master.wait_event("StartTimedOut", name="web", detail="sh: exited with 3: no such luck")


def test_command_that_hangs_does_not_outlive_the_wait(masters, puppet):
    text = "[daemon:web]\ncommand = sleep 1000\nready = exec:sleep 2000\nstart_timeout = 300ms\n"
    master = masters.begin(text)
    pid = master.wait_started("web")
    master.wait_event("StartTimedOut", name="web")
    wait_gone(pid)
    master.wait_started("web")
    assert master.stop() == 0
    master.wait_family_gone()


def test_missing_probe_command_is_reported(masters):
    text = "[daemon:web]\ncommand = sleep 1000\nready = exec:/no/such\nstart_timeout = 200ms\n"
    masters.begin(text).wait_line("web: cannot run probe: such: execve /no/such: No such file")


@pytest.mark.slow_matrix
@pytest.mark.parametrize("domain_type", KILL_DOMAINS)
def test_descriptor(masters, puppet, domain_type):
    if domain_type == "pidns" and os.geteuid():
        pytest.skip("needs: root")
    keys = "ready=fd:7" + (",ns_pid" if domain_type == "pidns" else "")
    master = begin(masters, puppet, keys, domain_type_options(domain_type))
    before = len(read_idle_fds(master.pid))
    expect_unready(master)
    puppet.do(master, "line", 7)
    expect_ready(master)
    wait_fds(master.pid, lambda fds: len(fds) == before - 1)
    expect_idle(master)


def test_descriptor_that_is_closed_without_a_line_is_never_ready(masters):
    command = quote("sh", "-c", "exec sleep 1000 7>&-")
    master = masters.begin(f"[daemon:web]\ncommand = {command}\nready = fd:7\nstart_timeout = 1s\n")
    master.wait_event(
        "StartTimedOut",
        name="web",
        detail=re.compile("descriptor 7 was closed before a newline.*"),
    )


def test_pidfile(masters):
    masters.allow_survivors()
    path = masters.directory / "pid"
    text = (
        f"[daemon:web]\ncommand = sleep 1000\npidfile = {path}\ndaemonize = yes\nready = pidfile\n"
    )
    master = masters.start(text)
    assert master.has_event("DaemonStarted", name="web")
    assert path.exists()


@pytest.mark.slow
def test_daemon_that_dies_before_it_is_ready_is_restarted(masters, puppet):
    path = masters.directory / "flag"
    master = begin(masters, puppet, f"ready=file:{path}")
    puppet.send("exit 3")
    master.wait_event("DaemonDied", name="puppet", status=exited(3))
    pid = master.wait_started("puppet")
    master.wait_output("puppet at work")
    master.expect_no_event("DaemonReady")
    puppet.do(master, "touch", path)
    master.wait_event("DaemonReady", name="puppet", pid=pid)


@pytest.mark.slow
@pytest.mark.parametrize(
    "way", ["file:{T}/none", "unix:{T}/none", "tcp:{P}", "exec:false", "fd:9", "notify"]
)
def test_restarts_before_readiness_leak_nothing(masters, puppet, way):
    touched = masters.directory / "touched"
    touched.write_text("")
    way = way.replace("{T}", str(masters.directory)).replace("{P}", str(free_port()))
    master = begin(masters, puppet, f"ready={way},touch={touched}", "touch-settle = 100ms\n")
    fds = []
    for number in range(6):
        fds.append(count_fds(master))
        touched.write_text(str(number))
        pid = master.wait_started("puppet")
        master.wait_output("puppet at work")
        assert Path(f"/proc/{pid}").exists()
    # A probe command may be running, which uses a few descriptors.
    wait_fds(master.pid, lambda now: len(now) <= fds[1] + 1)
    assert master.stop() == 0


def test_order_waits_for_readiness(masters, puppet):
    flag = masters.directory / "flag"
    text = puppet.line(f"ready=file:{flag}")
    text += "attach-daemon2 = name=next,cmd=sleep 1000,requires=puppet\n"
    master = masters.begin(text)
    master.wait_output("puppet at work")
    expect_unready(master)
    master.expect_no_event("DaemonStarted", name="next")
    puppet.do(master, "touch", flag)
    master.wait_event("DaemonReady", name="puppet")
    master.wait_started("next")
    master.wait_ready()


@needs_root
def test_port_in_a_private_network(masters):
    port = free_port()
    busybox = find_program("busybox")
    shell = quote("sh", "-c", f"ip link set lo up && exec {busybox} nc -ll -p {port} -e cat")
    text = f"[daemon:web]\ncommand = {shell}\nnamespaces = net\nready = tcp:127.0.0.1:{port}\n"
    master = masters.start(text)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port)).close()
    before = os.readlink("/proc/self/ns/net")
    assert os.readlink(f"/proc/{master.pid}/ns/net") == before


@needs_root
def test_command_in_a_private_network(masters):
    text = "[daemon:web]\ncommand = sleep 1000\nnamespaces = net\n"
    text += f"ready = exec:sh -c 'readlink /proc/self/ns/net > {masters.directory}/seen'\n"
    master = masters.start(text)
    pid = master.pid_of("web")
    seen = (masters.directory / "seen").read_text().strip()
    assert seen == os.readlink(f"/proc/{pid}/ns/net") != os.readlink("/proc/self/ns/net")


@needs_root
def test_file_and_socket_below_a_private_root(masters):
    root = make_root(masters.directory / "root")
    (root / "run").mkdir()
    script = "busybox sleep 0.1; busybox touch /run/flag; exec busybox sleep 1000"
    text = f"[daemon:web]\ncommand = /bin/busybox sh -c '{script}'\n"
    text += f"root = {root}\nready = file:/run/flag\n"
    text += f"[daemon:cmd]\ncommand = /bin/busybox sleep 1000\nroot = {root}\n"
    text += "ready = exec:/bin/busybox test -e /run/flag\nrequires = web\n"
    master = masters.start(text)
    assert master.has_event("DaemonReady", name="web")
    assert master.has_event("DaemonReady", name="cmd")


def test_stop_before_readiness(masters, puppet):
    master = begin(masters, puppet, f"ready=tcp:{free_port()}")
    master.signal(signal.SIGTERM)
    assert master.wait() == 0


@pytest.mark.slow
def test_waiting_daemons_share_a_watcher(masters):
    """fs.inotify.max_user_instances is 128."""
    names = [f"d{number}" for number in range(200)]
    text = "".join(
        f"attach-daemon2 = name={name},cmd=sleep 1000,ready=file:{masters.directory}/{name}.flag\n"
        for name in names
    )
    master = masters.begin(text)
    master.wait_all(*(Event("DaemonStarted", name=name) for name in names))
    for name in names:
        (masters.directory / f"{name}.flag").touch()
    master.wait_ready()
    assert status_of(master.pid)["State"][0] in "SRD"


@needs_root
def test_every_probe_type_in_a_jail(masters):
    """No module can be imported inside the jail."""
    root = make_root(masters.directory / "root")
    (root / "proc").mkdir()
    (root / "bin" / "act").write_text(
        '#!/bin/sh\nexec busybox sh -c "$1; exec busybox sleep 1000"\n'
    )
    (root / "bin" / "act").chmod(0o755)
    port = free_port()
    ways = {
        "file": ("busybox touch /tmp/flag", "file:/tmp/flag"),
        "exec": ("busybox true", "exec:/bin/busybox test -e /tmp/flag"),
        "fd": ("echo >&3", "fd:3"),
        "tcp": (f"exec busybox nc -ll -p {port} -e /bin/busybox cat", f"tcp:127.0.0.1:{port}"),
    }
    text = f"[uwsgi]\nnamespace = {root}:jailed\n"
    for name, (act, way) in ways.items():
        text += f"[daemon:{name}]\ncommand = /bin/act '{act}'\nready = {way}\n"
    text += "[daemon:notify]\ncommand = /bin/busybox sleep 1000\nready = notify\nwatchdog = 1h\n"
    master = masters.begin(text)
    master.wait_all(*(Event("DaemonReady", name=name) for name in ways))
    variable = b"NOTIFY_SOCKET=@lowsuper/notify/"
    wait_until(lambda: any(variable in read_environ(pid) for pid in master.family()), master=master)
    assert master.stop() == 0


@pytest.mark.parametrize("reloads", [False, True])
def test_smart_daemon_is_ready_only_by_its_own_line(masters, puppet, reloads):
    masters.allow_survivors()
    keys = "ready=log:done.variable,pidfile={T}/pid,daemonize,log={T}/log"
    other = "name=other,cmd=echo done variable,type=oneshot,start=manual,log={T}/log"
    master = masters.begin(
        f"state-dir = {{T}}/state\nattach-daemon2 = {other}\n{puppet.line(keys)}"
    )
    master.wait_started("puppet")
    if reloads:
        master.signal(signal.SIGHUP)
        master.wait_event("ReloadCompleted")
    assert masters.run("start", "other").returncode == 0
    master.expect_no_event("DaemonReady", name="puppet")
    puppet.send("variable X")
    master.wait_event("DaemonReady", name="puppet")
    assert masters.run("stop", "puppet").returncode == 0
    assert master.stop() == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize(
    ("probe", "command"),
    [("fd:7", "line 7"), ("notify", "notify READY=1"), ("log:done.variable", "variable X")],
)
def test_reload_keeps_waiting_for_a_smart_daemon(masters, puppet, probe, command, ordered):
    masters.allow_survivors()
    keys = f"ready={probe},pidfile={{T}}/pid,daemonize,log={{T}}/log"
    text = "state-dir = {T}/state\nattach-daemon2 = name=other,cmd=sleep 1000\n" + puppet.line(keys)
    if ordered:
        text += "attach-daemon2 = name=client,cmd=sleep 1001,requires=puppet\n"
    master = masters.begin(text)
    master.wait_all(Event("DaemonStarted", name="other"), Event("DaemonStarted", name="puppet"))
    master.signal(signal.SIGHUP)
    master.wait_started("other")
    master.expect_no_event("DaemonReady")
    master.expect_no_event("DaemonStarted", name="client")
    puppet.send(command)
    master.wait_event("DaemonReady", name="puppet")
    if ordered:
        master.wait_started("client")
        master.wait_event("ReloadCompleted")
    assert master.stop() == 0


def test_unready_smart_daemon_is_stopped_and_started_during_a_reload_hook(masters):
    masters.allow_survivors()
    command = quote("sh", "-c", "trap '' TERM; touch trapped; exec sleep 1000")
    master = masters.begin(
        "[uwsgi]\nstate-dir = {T}/state\n"
        "exec-as-user = while test -e hold; do touch held; sleep 0.05; done\n"
        f"[daemon:web]\ncommand = {command}\nready = notify\nstop_timeout = 1s\n"
        "pidfile = {T}/pid\ndaemonize = yes\n"
    )
    master.wait_started("web")
    wait_file(masters.directory / "trapped")
    (masters.directory / "hold").touch()
    master.signal(signal.SIGHUP)
    wait_file(masters.directory / "held")
    with Client(socket_of(masters)) as client:
        client.done("stop", "web", wait=False)
        client.done("start", "web", wait=False)
    (masters.directory / "hold").unlink()
    master.wait_started("web")
    assert master.stop() == 0


@needs_root
@pytest.mark.slow
def test_daemon_that_stays_unready_is_logged_with_the_result_of_its_probe(masters):
    master = masters.begin("[daemon:a]\ncommand = sleep 1000\nready = unix:typo.sock\n")
    assert "typo.sock" in master.wait_event("ReadinessOverdue", within=90, name="a").string
