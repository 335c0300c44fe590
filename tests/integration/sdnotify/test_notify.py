"""Receiving sd_notify(3) messages: sender checks, watchdogs and floods."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from lowsuper.core.events import Ready
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin
from lowsuper.linux import native, process_identity
from lowsuper.linux.loop import EventLoop
from lowsuper.sdnotify import receive
from lowsuper.sdnotify.peers import NotifyPeer, NotifyPeerTable
from lowsuper.sdnotify.receive import NotifyServer
from tests.support.events import NONZERO, Event, killed
from tests.support.live.descriptors import read_idle_fds, wait_fds
from tests.support.live.puppets import Puppet
from tests.support.live.readiness import LINUX, expect_idle, expect_ready, expect_unready
from tests.support.masters import (
    DEADLINE,
    find_program,
    has_cgroups,
    is_alive,
    need,
    needs_root,
    quote,
    read_environ,
    status_of,
)
from tests.support.polling import wait_until
from tests.support.spawn.spawning import in_child

NOBODY = 65534
KILL_DOMAINS = ("cgroup", "shim", pytest.param("pidns", marks=needs_root))


@pytest.fixture
def puppet(open_masters):
    puppet = Puppet(open_masters.directory)
    yield puppet
    puppet.close()


def begin(masters, puppet, keys, *, domain_type="cgroup", more="", command=None):
    keys += ",ns_pid" if domain_type == "pidns" else ""
    text = ("kill-domain = shim\n" if domain_type == "shim" else "") + more
    master = masters.begin(text + puppet.line(keys, command))
    master.wait_started("puppet")
    master.wait_output("puppet at work")
    return master


@pytest.mark.parametrize("domain_type", KILL_DOMAINS)
def test_daemon_that_notifies_is_ready(open_masters, puppet, domain_type):
    master = begin(open_masters, puppet, "ready=notify", domain_type=domain_type)
    before = len(read_idle_fds(master.pid))
    puppet.do(master, "notify", "STATUS=working on it")
    puppet.do(master, "barrier", "READY=0")
    expect_unready(master)
    puppet.do(master, "notify", r"STATUS=fine\nREADY=1")
    expect_ready(master)
    puppet.do(master, "barrier", "X=1")
    wait_fds(master.pid, lambda fds: len(fds) <= before)
    expect_idle(master)


@pytest.mark.parametrize("domain_type", KILL_DOMAINS)
@needs_root
def test_child_of_a_daemon_is_not_trusted(open_masters, puppet, domain_type):
    master = begin(open_masters, puppet, "ready=notify", domain_type=domain_type)
    puppet.send("child READY=1")
    master.wait_line(r"puppet: rejected notification from pid \d+ \(uid 0\): the main process")
    expect_unready(master)
    puppet.do(master, "notify", "READY=1")
    expect_ready(master)


@pytest.mark.parametrize("domain_type", KILL_DOMAINS)
def test_child_of_a_daemon_is_trusted_where_all_may_notify(open_masters, puppet, domain_type):
    master = begin(open_masters, puppet, "ready=notify,notify_access=all", domain_type=domain_type)
    puppet.do(master, "child", "READY=1")
    expect_ready(master)


@needs_root
@pytest.mark.parametrize("sender", ["child", "main"])
def test_child_may_notify_in_a_pid_namespace_without_init(open_masters, puppet, sender):
    keys = f"ready=notify,ns_init=false,notify_access={'all' if sender == 'child' else 'main'}"
    master = begin(open_masters, puppet, keys, domain_type="pidns")
    puppet.do(master, sender, "READY=1")
    expect_ready(master)


def test_exited_child_is_identified_by_its_cgroup(open_masters, puppet):
    need(has_cgroups() and LINUX >= (6, 15), "cgroup v2 and Linux 6.15")
    master = begin(open_masters, puppet, "ready=notify,notify_access=all")
    master.signal(signal.SIGSTOP)
    puppet.send("hasty READY=1")
    master.wait_output("^done hasty")
    master.signal(signal.SIGCONT)
    expect_ready(master)


def test_exited_child_without_a_cgroup_is_rejected(open_masters, puppet):
    master = begin(open_masters, puppet, "ready=notify,notify_access=all", domain_type="shim")
    master.signal(signal.SIGSTOP)
    puppet.send("hasty READY=1")
    master.wait_output("^done hasty")
    master.signal(signal.SIGCONT)
    master.wait_line("rejected notification from pid .*: the sender exited")
    expect_unready(master)


def test_new_main_process_is_trusted_if_it_belongs_to_the_daemon(open_masters, puppet):
    master = begin(open_masters, puppet, "ready=notify")
    puppet.send("notify MAINPID=1")
    master.wait_line("puppet: ignored MAINPID=1:")
    puppet.send(f"notify MAINPID={os.getpid()}")
    puppet.do(master, "main", "READY=1")
    expect_ready(master)
    assert master.has_event("MainPidChanged", name="puppet")


def test_new_main_pid_is_relative_to_the_pid_namespace(open_masters, puppet):
    if os.geteuid():
        pytest.skip("needs: root")
    master = begin(open_masters, puppet, "ready=notify", domain_type="pidns")
    puppet.do(master, "main", "READY=1")
    expect_ready(master)


def send(path, text, uid=None):
    """Send a notification from a separate process that belongs to no daemon."""
    code = (
        "import os, socket, sys\n"
        "uid = int(sys.argv[3])\n"
        "if uid: os.setgid(uid), os.setuid(uid)\n"
        "s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\n"
        "s.connect(sys.argv[1]); r, w = os.pipe()\n"
        "socket.send_fds(s, [sys.argv[2].encode()], [w]); os.close(w); os.read(r, 1)\n"
    )
    words = [sys.executable, "-I", "-S", "-c", code, path, text, str(uid or 0)]
    subprocess.run(words, check=True, timeout=DEADLINE)


@needs_root
def test_unrelated_process_is_not_trusted(open_masters, puppet):
    master = begin(open_masters, puppet, "ready=notify,notify_access=all")
    path = puppet.do(master, "variable", "NOTIFY_SOCKET")
    send(path, "READY=1", NOBODY)
    line = master.wait_line(
        r"rejected notification from pid \d+ \(uid (\d+)\): the sender does not belong"
    )
    assert line[1] == str(NOBODY)
    send(path, "READY=1")
    expect_unready(master)


@needs_root
def test_other_processes_cannot_impersonate_the_daemon(open_masters, puppet):
    """The kernel refuses credentials that are not the sender's: see unix(7)."""
    master = begin(open_masters, puppet, "ready=notify")
    path = puppet.do(master, "variable", "NOTIFY_SOCKET")
    pid = master.pid_of("puppet")
    code = (
        "import os, socket, struct, sys\n"
        f"os.setgid({NOBODY}), os.setuid({NOBODY})\n"
        "s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\n"
        "s.connect(sys.argv[1])\n"
        f"lie = struct.pack('3i', {pid}, 0, 0)\n"
        "try: s.sendmsg([b'READY=1'], [(socket.SOL_SOCKET, socket.SCM_CREDENTIALS, lie)])\n"
        "except PermissionError: sys.exit(0)\n"
        "sys.exit(1)\n"
    )
    subprocess.run([sys.executable, "-I", "-S", "-c", code, path], check=True, timeout=DEADLINE)
    expect_unready(master)


def test_daemon_cannot_notify_for_another_daemon(open_masters, puppet):
    other = Puppet(open_masters.directory, "other")
    try:
        master = begin(open_masters, puppet, "ready=notify", more=other.line("ready=notify"))
        other.send("notify READY=1")
        master.wait_event("DaemonReady", name="other")
        master.expect_no_event("DaemonReady", name="puppet")
        puppet.send("notify READY=1")
        expect_ready(master)
    finally:
        other.close()


def wait_environ(pid):
    """Return the environment of a new daemon, which is empty until execve(2) completes."""
    return wait_until(lambda: read_environ(str(pid)))


def test_socket_is_passed_only_when_configured(open_masters, puppet):
    more = "attach-daemon2 = name=none,cmd=sleep 1000\n"
    more += "attach-daemon2 = name=dog,cmd=sleep 1000,watchdog=1h\n"
    env = {"NOTIFY_SOCKET": "/nowhere", "WATCHDOG_USEC": "3", "WATCHDOG_PID": "1"}
    text = more + puppet.line("notify_access=main")
    master = open_masters.begin(text, env=env)
    master.wait_all(*(Event("DaemonStarted", name=name) for name in ("none", "dog", "puppet")))
    master.wait_ready()
    none, dog, own = (
        dict(word.split(b"=", 1) for word in wait_environ(master.pid_of(name)).split(b"\0") if word)
        for name in ("none", "dog", "puppet")
    )
    assert not {b"NOTIFY_SOCKET", b"WATCHDOG_USEC", b"WATCHDOG_PID"} & none.keys()
    assert dog[b"WATCHDOG_USEC"] == b"3600000000"
    assert int(dog[b"WATCHDOG_PID"]) == master.pid_of("dog")
    assert dog[b"NOTIFY_SOCKET"] == own[b"NOTIFY_SOCKET"] != b"/nowhere"
    assert not {b"WATCHDOG_USEC", b"WATCHDOG_PID"} & own.keys()
    assert master.stop() == 0
    assert not os.path.exists(dog[b"NOTIFY_SOCKET"])


def test_socket_of_a_killed_master_is_taken_over(open_masters, puppet):
    text = puppet.line("ready=notify")
    first = open_masters.begin(text)
    first.wait_output("puppet at work")
    path = puppet.do(first, "variable", "NOTIFY_SOCKET")
    first.kill()
    first.wait_family_gone()
    assert os.path.exists(path)
    second = open_masters.begin(text)
    second.wait_output("puppet at work")
    assert puppet.do(second, "variable", "NOTIFY_SOCKET") == path
    puppet.do(second, "notify", "READY=1")
    expect_ready(second)


@needs_root
def test_daemon_with_a_private_root_gets_an_abstract_socket(open_masters):
    root = open_masters.directory / "root"
    (root / "bin").mkdir(parents=True)
    with open(find_program("busybox"), "rb") as file:
        (root / "bin" / "busybox").write_bytes(file.read())
    (root / "bin" / "busybox").chmod(0o755)
    text = f"[daemon:web]\ncommand = /bin/busybox sleep 1000\nroot = {root}\nnotify_access = main\n"
    master = open_masters.start(text)
    environ = wait_environ(master.pid_of("web"))
    assert re.search(rb"NOTIFY_SOCKET=@lowsuper/notify/[0-9a-f]{16}\0", environ + b"\0")


@needs_root
def test_daemon_with_a_private_network_can_notify(open_masters, puppet):
    master = begin(open_masters, puppet, "ready=notify,namespaces=net")
    puppet.do(master, "notify", "READY=1")
    expect_ready(master)


@needs_root
def test_daemon_of_another_user_can_notify(open_masters, puppet):
    master = begin(open_masters, puppet, f"ready=notify,uid={NOBODY},gid={NOBODY}")
    puppet.do(master, "notify", "READY=1")
    expect_ready(master)


@needs_root
@pytest.mark.parametrize("keys", ["", ",namespaces=net"])
def test_closed_runtime_directory_is_avoided_or_reported(open_masters, puppet, keys):
    (closed := open_masters.directory / "closed").mkdir(mode=0o700)
    daemon = puppet.line(f"ready=notify,uid={NOBODY}{keys}")
    master = open_masters.begin(f"runtime-dir = {closed}\n{daemon}")
    if keys:
        master.wait_line(f"chmod o\\+x {closed}")
        closed.chmod(0o701)
    master.wait_started("puppet")
    puppet.do(master, "notify", "READY=1")
    expect_ready(master)


@needs_root
def test_master_receives_notifications_after_dropping_privileges(open_masters, puppet):
    more = f"uid = {NOBODY}\ngid = {NOBODY}\n"
    master = begin(open_masters, puppet, "ready=notify", more=more)
    puppet.do(master, "notify", "READY=1")
    expect_ready(master)
    assert master.stop() == 0


def test_daemon_can_extend_its_start_timeout_but_not_its_stop_timeout(open_masters, puppet):
    puppet.send("notify EXTEND_TIMEOUT_USEC=3000000")  # the first thing that it does
    keys = "ready=notify,start_timeout=2s,stop_timeout=300ms,stopsignal=CONT"
    master = begin(open_masters, puppet, keys)
    waited = master.wait_event("StartTimedOut", name="puppet")["waited"]
    assert float(waited.removesuffix(" s")) >= 3
    puppet.send("notify EXTEND_TIMEOUT_USEC=100000000")
    master.wait_event("DaemonKilled", name="puppet", waited=NONZERO)


# Watchdogs.


@pytest.mark.timing  # the daemon must start within the watchdog timeout
def test_watchdog_expires_only_without_pings(open_masters, puppet):
    master = begin(open_masters, puppet, "watchdog=1500ms,stopsignal=TERM")
    for _ in range(8):
        puppet.do(master, "notify", "WATCHDOG=1")
        time.sleep(0.25)  # the watchdog ping interval
    master.expect_no_event("WatchdogExpired")
    master.wait_event("WatchdogExpired", name="puppet")
    master.wait_event("DaemonStopping", name="puppet", reason="watchdog", signal=signal.SIGABRT)
    master.wait_event("DaemonStopped", name="puppet", status=killed(signal.SIGABRT))
    master.wait_started("puppet")


def test_watchdog_begins_when_the_daemon_is_ready(open_masters, puppet):
    master = begin(open_masters, puppet, "ready=notify,watchdog=100ms")
    time.sleep(0.3)  # three watchdog intervals
    master.expect_no_event("WatchdogExpired")
    puppet.send("notify READY=1")
    master.wait_event("WatchdogExpired", name="puppet")


def test_watchdog_is_triggered_and_changed_by_the_daemon(open_masters, puppet):
    master = begin(open_masters, puppet, "watchdog=1h")
    puppet.send("notify WATCHDOG=trigger")
    master.wait_event("WatchdogExpired", name="puppet")
    master.wait_started("puppet")
    master.wait_output("puppet at work")
    puppet.send("notify WATCHDOG_USEC=100000")
    at_least_100_ms = re.compile(r"(?:\d{3}\S* ms|\S+ s)")
    master.wait_event("WatchdogExpired", name="puppet", silence=at_least_100_ms)


@pytest.mark.timing  # the daemon must start within the watchdog timeout
@pytest.mark.parametrize("text", ["STOPPING=1", "WATCHDOG_USEC=0"])
def test_disabled_watchdog_does_not_expire(open_masters, puppet, text):
    master = begin(open_masters, puppet, "watchdog=1500ms")
    puppet.do(master, "notify", text)
    time.sleep(2)  # longer than the configured interval
    master.expect_no_event("WatchdogExpired")


@needs_root
def test_watchdog_pid_is_relative_to_the_pid_namespace(open_masters, puppet):
    master = begin(open_masters, puppet, "watchdog=1h", domain_type="pidns")
    number = puppet.do(master, "variable", "WATCHDOG_PID")
    assert number == status_of(master.pid_of("puppet"))["NSpid"].split()[-1]


def test_any_process_can_ping_the_watchdog_with_notify_access_all(open_masters, puppet):
    master = begin(open_masters, puppet, "watchdog=1h,notify_access=all")
    assert puppet.do(master, "variable", "WATCHDOG_PID") == "-"


# Hostile senders.


def test_invalid_notifications_are_ignored(open_masters, puppet):
    master = begin(open_masters, puppet, "ready=notify")
    before = len(read_idle_fds(master.pid))
    for text in (
        "x",
        "=",
        r"READY=1x\nREADY =1\n READY=1",
        "MAINPID=99999999999999999999999",
        "MAINPID=-1",
        "WATCHDOG_USEC=x",
        "ERRNO=99999999999",
        r"FDSTORE=1\nFDNAME=x",
        "STATUS=" + "\x1b[31m" + "y" * 3000,
        "Y" * 3000,
    ):
        puppet.do(master, "barrier", text)
    expect_unready(master)
    assert master.has_line("puppet: FDSTORE is unsupported")
    puppet.do(master, "notify", r"READY=1\nSTATUS=" + "z" * 5000)
    master.wait_line("puppet: ignored a notification longer than 4096 bytes")
    wait_fds(master.pid, lambda fds: len(fds) <= before)
    puppet.do(master, "notify", "READY=1")
    expect_ready(master)


def processor_time(pid):
    with open(f"/proc/{pid}/stat") as file:
        fields = file.read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@pytest.mark.parametrize("who", ["daemon", "stranger"])
@pytest.mark.timing
def test_flood_affects_only_its_sender(open_masters, puppet, who):
    """The flood uses a tenth of a CPU in the master, and other daemons are still served."""
    other = Puppet(open_masters.directory, "other")
    try:
        more = other.line("ready=notify,watchdog=2")
        master = begin(open_masters, puppet, "notify_access=main", more=more)
        path = puppet.do(master, "variable", "NOTIFY_SOCKET")
        flood = None
        if who == "daemon":
            puppet.send("flood 10000000")
        else:
            code = (
                "import socket, sys\ns = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\n"
                "s.connect(sys.argv[1])\nprint('begins', flush=True)\n"
                "while True: s.send(b'READY=1')\n"
            )
            words = [sys.executable, "-I", "-S", "-c", code, path]
            flood = subprocess.Popen(words, stdout=subprocess.PIPE)
            flood.stdout.readline()
        try:
            began, used = time.monotonic(), processor_time(master.pid)
            other.send("notify READY=1")
            master.wait_event("DaemonReady", name="other", within=2)
            for _ in range(10):
                other.send("notify WATCHDOG=1")
                master.wait_output("^done notify ", timeout=2)
                time.sleep(0.1)  # the watchdog ping interval
            share = (processor_time(master.pid) - used) / (time.monotonic() - began)
            assert share < 0.4, f"{share:.0%} of a processor"
            master.expect_no_event("WatchdogExpired")
        finally:
            if flood is not None:
                flood.kill()
                flood.wait()
                flood.stdout.close()
        assert len(re.findall("rejected notification|FDSTORE is unsupported", master.text)) <= 2
    finally:
        other.close()


# Real programs.


def test_redis_that_is_supervised_by_systemd(masters):
    path = masters.directory / "redis.sock"
    redis = (
        f"{find_program('redis-server')} --supervised systemd --port 0 --unixsocket {path} "
        f'--save "" --appendonly no --dir {masters.directory}'
    )
    master = masters.begin(f"[daemon:redis]\ncommand = {redis}\nready = notify\n")
    expect_ready(master, "redis")
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(os.fspath(path))
        sock.sendall(b"PING\r\n")
        assert sock.recv(100) == b"+PONG\r\n"
    assert master.stop() == 0


def test_systemd_notify_of_a_script(masters):
    program = find_program("systemd-notify")
    shell = quote("sh", "-c", f"{program} --ready --status=fine; exec sleep 1000")
    text = f"[daemon:web]\ncommand = {shell}\nready = notify\nnotify_access = all\n"
    master = masters.start(text)
    assert is_alive(master.pid_of("web"))
    assert master.stop() == 0


@needs_root
def test_unreachable_socket_is_reported_without_an_error_number(masters):
    (masters.directory / "empty").mkdir()
    master = masters.begin(
        "[daemon:web]\ncommand = sleep 1000\nwatchdog = 1h\nnamespaces = net\n"
        "mounts = {T}/empty:{T}/.run\n"
    )
    line = master.wait_line(r"web: .*notification socket.*")[0]
    assert os.strerror(0) not in line
    assert master.stop() == 0


SENDER = """\
import os, socket, sys
if sys.argv[1] == "child" and os.fork():
    sys.exit(os.wait()[1])
socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"READY=1", "socket")
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize(("sender", "expected"), [("main", [Ready(1)]), ("child", [])])
def test_only_the_child_of_the_keeper_is_trusted(tmp_path, monkeypatch, sender, expected):
    """A daemon can notify before its shim or namespace init has reported its pid to the master."""
    monkeypatch.chdir(tmp_path)
    spec = DaemonSpec("web", Command("true", ("true",)), ConfigOrigin("f", 1, "k", "v"))
    # This process takes the role of the keeper.
    run = SimpleNamespace(
        run=1, known_pid=0, known_pidfd=-1, keeper_pid=os.getpid(), leaf=None, command_pids=()
    )
    events = []
    with closing(EventLoop()) as loop:
        server = NotifyServer(
            loop,
            path="socket",
            identity="",
            instance=str,
            post=lambda _name, event: events.append(event),
            log_line=print,
            on_change=print,
        )
        with closing(server):
            server.prepare()
            server.register(spec, 1, run, adopted=False)
            argv = [sys.executable, "-c", SENDER, sender]
            with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
                assert process.stdout.readline()
                loop.run_once(lambda: None)
    assert events == expected


def test_socket_opened_during_a_pause_is_watched_once(tmp_path, monkeypatch):
    """Notification sockets while reading is paused by the rate limit."""
    monkeypatch.setattr(receive, "WINDOW_BUDGET", 0)  # any datagram starts a pause
    monkeypatch.chdir(tmp_path)
    with closing(EventLoop()) as loop, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        notifications = receive.NotifyServer(
            loop, path="", identity="", instance=str, post=print, log_line=print, on_change=print
        )
        with closing(notifications):
            sender.sendto(b"READY=1", notifications._sockets._open("first"))
            loop.run_once(lambda: None)
            assert notifications._is_paused
            notifications._sockets._open("second")
            loop.run_once(lambda: None)
            assert not notifications._is_paused


SPEC = DaemonSpec("web", Command("true", ("true",)), ConfigOrigin("f", 1, "k", "v"))


def test_sender_is_found_if_its_parent_is_reaped_during_the_search(monkeypatch):
    """The sender of a notification is identified while its ancestors exit."""

    def act():
        native.set_child_subreaper()  # this process takes the role of the keeper
        script = "sleep 1000 & echo $!; read line"
        parent = subprocess.Popen(script, shell=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        sender, open_directory = int(parent.stdout.readline()), process_identity._open_directory

        def reap_parent(pid):
            if pid == parent.pid:
                parent.kill()
                parent.wait()
            return open_directory(pid)

        monkeypatch.setattr(process_identity, "_open_directory", reap_parent)
        run = SimpleNamespace(keeper_pid=os.getpid(), leaf=None, command_pids=())
        peer, peers = NotifyPeer(SPEC, 1, run, adopted=False), NotifyPeerTable(str)
        peers.add(peer)
        try:
            return peers.find_by_domain(sender, -1) is peer, parent.returncode
        finally:
            os.kill(sender, signal.SIGKILL)

    assert in_child(act) == (True, -signal.SIGKILL)
