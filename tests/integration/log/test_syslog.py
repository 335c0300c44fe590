"""Output to syslog and the journal. Every receiver has a private socket or private mounts."""

from __future__ import annotations

import errno
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from lowsuper.log import receivers
from tests.support.control import Client, socket_of
from tests.support.guides import Step
from tests.support.hosts.jails import BUSYBOX, make_root
from tests.support.live.bash_masters import SLEEP, start_master
from tests.support.masters import (
    DEADLINE,
    find_children,
    need,
    needs_root,
    wait_child,
    wait_file,
    wait_text,
)
from tests.support.polling import wait_until
from tests.support.ports import free_port

pytestmark = needs_root

RSYSLOG = Path(sys.prefix) / "rsyslog"  # unpacked by vagrant/provision.sh
JOURNALD = "/lib/systemd/systemd-journald"
BOTH = "echo out; echo err >&2; exec sleep 1000"
FORGERY = b"a\0<0>b: c\r<0>d\nPRIORITY=0\n"
HEADER = r"<(\d+)>\w{3} [ \d]\d \d\d:\d\d:\d\d (?:\S+ )?web: "


def config(command, log, keys=""):
    daemon = f"[daemon:web]\ncommand = {command}\nlog = {log}\n{keys}\n"
    return f"[lowsuper]\nstate-dir = {{T}}/state\n{daemon}"


@contextmanager
def listen(path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.settimeout(DEADLINE)
        receiver.bind(str(path))
        yield receiver
    path.unlink()


def receive(receiver):
    return re.fullmatch(f"{HEADER}(.*)", receiver.recv(65536).decode()).groups()


def wait_recent(masters, expected, **fields):
    with Client(socket_of(masters)) as client:
        wait_until(
            lambda: sorted(client.done("logs", name="web", **fields)["lines"]) == expected,
            "the recent output",
        )


def list_problems(masters):
    with Client(socket_of(masters)) as client:
        return [each["reason"] for each in client.done("status")["problems"]]


@contextmanager
def run(*command, **keywords):
    with subprocess.Popen(command, **keywords) as process:
        try:
            yield
        finally:
            process.kill()


def with_mounts(script):
    return "unshare", "--mount", "sh", "-ec", f'{script}; exec "$@"', "sh"


@pytest.mark.parametrize("keys", ["", "ready = log:^err$"])
def test_streams_have_a_tag_and_priorities_and_stay_readable(masters, tmp_path, keys):
    with listen(tmp_path / "log") as receiver:
        masters.start(config(BOTH, "syslog:{T}/log", keys))
        assert {receive(receiver), receive(receiver)} == {("30", "out"), ("27", "err")}
    wait_recent(masters, ["err", "out"])
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
        assert sorted(client.done("why", name="web")["lines"]) == ["err", "out"]


def test_standard_error_alone(masters, tmp_path):
    with listen(tmp_path / "log") as receiver:
        masters.start(config(BOTH, "ring", "log_stderr = syslog:{T}/log"))
        assert receive(receiver) == ("27", "err")
    wait_recent(masters, ["out"])
    wait_recent(masters, ["err"], stderr=True)


def test_in_a_jail(masters, tmp_path):
    root = make_root(tmp_path / "root")
    with listen(root / "log") as receiver:
        text = (
            f"[lowsuper]\nnamespace = {root}\n[daemon:web]\ncommand = {BOTH}\nlog = syslog:/log\n"
        )
        master = masters.start(text)
        assert {receive(receiver), receive(receiver)} == {("30", "out"), ("27", "err")}
    wait_recent(masters, ["err", "out"])
    assert master.stop() == 0
    assert "out" not in master.text.splitlines()


def test_stream_socket_gets_one_record_for_each_line(masters, tmp_path):
    (tmp_path / "text").write_bytes(FORGERY + b"x" * 20000 + b"\nend")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.settimeout(DEADLINE)
        listener.bind(f"{tmp_path}/log")
        listener.listen()
        masters.start(config("cat {T}/text", "syslog:{T}/log", "type = oneshot"))
        with listener.accept()[0] as connection, connection.makefile(newline="\n") as file:
            texts = [re.fullmatch(f"{HEADER}(.*)\n", line)[2] for line in file]
    assert texts[:2] == ["a#000<0>b: c#015<0>d", "PRIORITY=0"]
    assert "".join(texts[2:]) == "x" * 20000 + "end"


@pytest.mark.parametrize("kind", ["datagram", "stream", "udp"])
def test_quiet_daemon_is_healthy_while_its_late_receiver_exists(masters, tmp_path, kind):
    address = ("127.0.0.1", free_port()) if kind == "udp" else f"{tmp_path}/log"
    log = "syslog:{}:{}".format(*address) if kind == "udp" else f"syslog:{address}"
    master = masters.begin(config("echo early; exec sleep 1000", log))
    master.wait_line("dropping lines")
    assert list_problems(masters) == ["output"]
    family = socket.AF_INET if kind == "udp" else socket.AF_UNIX
    style = socket.SOCK_STREAM if kind == "stream" else socket.SOCK_DGRAM
    with socket.socket(family, style) as receiver:
        receiver.bind(address)
        if kind == "stream":
            receiver.listen()
        with Client(socket_of(masters)) as client:
            (notice,) = client.done("why", name="web")["notices"]
        assert "output lost" in notice
        assert list_problems(masters) == []
        if kind != "stream":
            with pytest.raises(BlockingIOError):  # the check has sent nothing
                receiver.recv(1, socket.MSG_DONTWAIT)
    assert list_problems(masters) == ["output"]


@pytest.mark.parametrize(("is_v6_only", "problems"), [(0, []), (1, ["output"])])
def test_receiver_on_ipv6_counts_only_if_it_takes_ipv4(masters, is_v6_only, problems):
    need(os.path.exists("/proc/net/udp6"), "IPv6")
    port = free_port()
    master = masters.begin(config("echo early; exec sleep 1000", f"syslog:127.0.0.1:{port}"))
    master.wait_line("dropping lines")
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as receiver:
        receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, is_v6_only)
        receiver.bind(("::", port))
        assert list_problems(masters) == problems


@pytest.mark.parametrize("host", ["127.0.0.1", "::", "::ffff:127.0.0.1"])
def test_udp_receiver_is_found_without_netlink(monkeypatch, host):
    def refuse():
        raise OSError(errno.EAFNOSUPPORT, "as under RestrictAddressFamilies=")

    need(os.path.exists("/proc/net/udp6"), "IPv6")
    monkeypatch.setattr(receivers, "open_sock_diag", refuse)
    port = free_port()
    assert not receivers.is_listening("127.0.0.1", str(port))
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as receiver:
        receiver.bind((host, port))
        assert receivers.is_listening("127.0.0.1", str(port))


@pytest.mark.parametrize("style", [socket.SOCK_STREAM, socket.SOCK_DGRAM], ids=["stream", "dgram"])
def test_hung_receiver_is_a_problem_until_it_is_replaced(masters, tmp_path, style):
    @contextmanager
    def bind():
        with socket.socket(socket.AF_UNIX, style) as receiver:
            receiver.bind(f"{tmp_path}/log")
            if style == socket.SOCK_STREAM:
                receiver.listen()
            yield
        (tmp_path / "log").unlink()

    os.mkfifo(tmp_path / "gate")
    flood = f"yes {'x' * 900} | head -n 12000"
    command = f"echo early; read x <{{T}}/gate; {flood}; echo end; exec sleep 1000"
    master = masters.begin(config(command, "syslog:{T}/log"))
    master.wait_line("dropping lines")
    with bind():
        assert list_problems(masters) == []
        (tmp_path / "gate").write_text("\n")
        wait_recent(masters, ["end"], lines=1)
        master.wait_line("too slow; dropping lines")
        assert list_problems(masters) == ["output"]
    master.wait_line("dropping lines")
    assert list_problems(masters) == ["output"]
    with bind():
        assert list_problems(masters) == []


def test_missing_receiver_stays_a_problem_and_is_not_polled(masters):
    master = masters.begin(config("echo early; exec sleep 1000", "syslog:{T}/log"))
    master.wait_line("dropping lines")
    with Client(socket_of(masters)) as client:
        client.done("reset-failed", "web")
        assert [each["reason"] for each in client.done("status")["problems"]] == ["output"]
    relays = wait_until(lambda: find_children(master.pid, "lowsuper-relay"))
    master.expect_no_wakeup(1.2, [master.pid, *relays])
    master.drain()
    assert master.text.count("dropping lines") == 1


def test_missing_and_restarted_receiver(masters, tmp_path):
    os.mkfifo(tmp_path / "input")
    with open(tmp_path / "input", "r+b", buffering=0) as lines:
        master = masters.start(config("cat {T}/input", "syslog:{T}/log"))
        lines.write(b"1\n2\n3\n")
        master.wait_line("dropping lines")
        with listen(tmp_path / "log") as receiver:
            lines.write(b"4\n")
            assert receive(receiver) == ("30", "4")
            assert receive(receiver) == ("28", "lowsuper: lines dropped: 3")
        master.wait_line("output lost: 3 lines")
        with listen(tmp_path / "log") as receiver:
            lines.write(b"5\n")
            assert receive(receiver) == ("30", "5")


@pytest.mark.slow
def test_burst_waits_for_a_slow_receiver(masters, tmp_path):
    with listen(tmp_path / "log") as receiver:
        masters.start(config("seq 20000; touch {T}/done; exec sleep 1000", "syslog:{T}/log"))
        wait_file(tmp_path / "done")
        assert [int(receive(receiver)[1]) for _ in range(20000)] == [*range(1, 20001)]


@pytest.mark.slow
@pytest.mark.timing
def test_shutdown_of_a_jail_waits_for_a_slow_receiver(masters, tmp_path):
    root = make_root(tmp_path / "root")
    daemon = "[daemon:web]\ncommand = seq 1500; exec sleep 1000\nlog = syslog:/log\n"
    with listen(root / "log") as receiver:
        master = masters.start(f"[lowsuper]\nnamespace = {root}\n{daemon}")
        wait_recent(masters, ["1500"], lines=1)
        os.kill(master.pid, signal.SIGTERM)
        for number in range(1, 1501):
            assert receive(receiver) == ("30", str(number))
            time.sleep(0.01)
        assert master.wait() == 0


def test_smart_daemon_is_not_blocked_without_a_logger(masters, tmp_path):
    masters.allow_survivors()
    flood = "seq 500000; touch {T}/done"
    command = f"until [ -e {{T}}/go ]; do sleep 0.02; done; {flood}; exec sleep 1000"
    master = masters.start(config(command, "syslog:{T}/log", "pidfile = {T}/pid\ndaemonize = true"))
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
    logger = wait_child(master.pid, "lowsuper-logger")
    assert master.stop() == 0
    os.kill(logger, signal.SIGKILL)
    (tmp_path / "go").touch()
    wait_file(tmp_path / "done")


def test_stalled_receiver_blocks_nothing_and_every_line_is_counted(masters, tmp_path):
    count = 2_000_000
    with listen(tmp_path / "log") as receiver:
        master = masters.start(config(f"seq {count}", "syslog:{T}/log", "type = oneshot"))
        lost = int(master.wait_line(r"output lost: (\d+) lines")[1])
        receiver.setblocking(False)
        for number in range(1, count - lost + 1):
            assert receive(receiver) == ("30", str(number))
        with pytest.raises(BlockingIOError):
            receiver.recv(1)


@pytest.mark.parametrize("host", ["", "127.0.0.1", "localhost"])
def test_rsyslog(masters, tmp_path, host):
    need(RSYSLOG.exists(), "rsyslog")
    [libraries], port = RSYSLOG.glob("usr/lib/*-linux-*"), free_port()
    (tmp_path / "rsyslog.conf").write_text(f"""
        module(load="imudp")
        module(load="imuxsock" SysSock.Use="off")
        input(type="imudp" address="127.0.0.1" port="{port}")
        input(type="imuxsock" Socket="{tmp_path}/log")
        template(name="t" type="string" string="%programname% %pri-text%%msg%\\n")
        action(type="omfile" file="{tmp_path}/messages" template="t")
    """)
    command = RSYSLOG / "usr/sbin/rsyslogd", "-n", "-iNONE", "-f", tmp_path / "rsyslog.conf"
    with run(*command, "-M", libraries / "rsyslog", env={"LD_LIBRARY_PATH": libraries}):
        wait_file(tmp_path / "log")  # the inputs are opened in order
        masters.start(config(BOTH, f"syslog:{host}:{port}" if host else "syslog:{T}/log"))
        wait_text(tmp_path / "messages", "(?m)^web daemon.info out$")
        wait_text(tmp_path / "messages", "(?m)^web daemon.err err$")


def test_busybox_syslogd(masters, tmp_path):
    need(os.path.exists(BUSYBOX), "busybox-static")
    (tmp_path / "dev").mkdir()
    private = with_mounts(f"mount --bind {tmp_path}/dev /dev")
    with run(*private, BUSYBOX, "syslogd", "-n", "-O", tmp_path / "messages"):
        wait_text(tmp_path / "messages", "started")
        masters.start(config(BOTH, "syslog:{T}/dev/log"))
        wait_text(tmp_path / "messages", "(?m) daemon.info web: out$")
        wait_text(tmp_path / "messages", "(?m) daemon.err web: err$")


def test_long_line_in_parts_is_one_record_of_the_journal(masters, tmp_path):
    (tmp_path / "run/systemd/journal").mkdir(parents=True)
    (tmp_path / "text").write_text("x" * 40_000)
    with listen(tmp_path / "run/systemd/journal/socket") as receiver:
        text = config("cat {T}/text; sleep 0.2; echo end; exec sleep 1000", "journal")
        masters.start(text, prefix=with_mounts(f"mount --bind {tmp_path}/run /run"))
        assert receiver.recv(65536).endswith(b"=" + b"x" * 40_000 + b"end\n")


def test_journald(masters, tmp_path):
    need(os.path.exists(JOURNALD), "systemd")
    settings = tmp_path / "run/systemd/journald.conf.d/test.conf"
    settings.parent.mkdir(parents=True)
    settings.write_text("[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=\nForwardToWall=no\n")
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/machine-id").write_text("1" * 32 + "\n")
    (tmp_path / "text").write_bytes(FORGERY)
    mounts = f"mount --bind {tmp_path}/run /run"
    hidden = f"mount -t tmpfs x /dev; mount -t tmpfs x /var/log; mount --bind {tmp_path}/etc /etc"

    def read():
        command = "journalctl", "-D", tmp_path / "run/log/journal", "-o", "json", "-t", "web"
        lines = subprocess.run(command, capture_output=True, check=False).stdout.splitlines()
        return {(each["PRIORITY"], each["MESSAGE"]) for each in map(json.loads, lines)}

    with run("unshare", "--net", *with_mounts(f"{mounts}; {hidden}"), JOURNALD):
        wait_until(lambda: any(tmp_path.glob("run/log/journal/*/*.journal")), "the journal")
        masters.start(config(f"cat {{T}}/text; {BOTH}", "journal"), prefix=with_mounts(mounts))
        wait_until(lambda: len(read()) == 4, "four records")
    assert read() == {
        ("6", "a#000<0>b: c#015<0>d"),
        ("6", "PRIORITY=0"),
        ("6", "out"),
        ("3", "err"),
    }


def test_timestamp_is_in_the_time_zone_of_the_master(masters, tmp_path):
    def stamps(start):
        seconds = range(int(start) - 1, int(time.time()) + 2)
        return {time.strftime("%H:%M:%S", time.gmtime(each + 9 * 3600)) for each in seconds}

    start = time.time()
    with listen(tmp_path / "log") as receiver:
        masters.start(config(BOTH, "syslog:{T}/log"), env={"TZ": "JST-9"})
        assert re.search(r"\d\d:\d\d:\d\d", receiver.recv(65536).decode())[0] in stamps(start)


def test_only_problems_get_a_priority_and_only_in_the_journal(bash):
    text = f"{SLEEP}[daemon:b]\ncommand = /bin/false\nrestart = never\n"
    start_master(bash, text, "touch log; JOURNAL_STREAM=$(stat -c %d:%i log)")
    bash.check(Step("grep -q '^<3>.* b: ' log && ! grep '^<.* a: ' log", retry=True))
    bash.run("kill $!; wait $!; rm log")
    start_master(bash, text, "JOURNAL_STREAM=1:1")
    bash.check(Step("grep -q 'b: .*exited' log && ! grep '^<' log", retry=True))
