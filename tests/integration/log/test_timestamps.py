"""Timestamps, the `logs` subcommand, colors, and logs that are moved or cannot be written."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from datetime import datetime

import pytest

from tests.support.control import Client, socket_of
from tests.support.hosts.jails import make_root
from tests.support.live.logs import STAMP, TICKS, daemon, logs, without_logger
from tests.support.masters import children_of, needs_root, wait_child, wait_gone, wait_text
from tests.support.polling import retry, wait_until

pytestmark = needs_root

STATE = "[lowsuper]\nstate-dir = {T}/state\n"


def stamped(text):
    return f"[lowsuper]\nedition = 1\nlog-timestamps = true\nstate-dir = {{T}}/state\n{text}"


@pytest.fixture(params=["logger", "relay"])
def writer(request, open_masters):
    if request.param == "relay":
        without_logger(open_masters)


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    "keys", ["", "log = ring", "log = {T}/log", "log = {T}/log\nlog_maxsize = 1M", "uid = nobody"]
)
@pytest.mark.parametrize("probe", ["", "ready = log:^b$"])
def test_each_line_starts_with_the_time(open_masters, keys, probe):
    began = time.time()
    command = "printf a; sleep 0.2; echo z; echo; echo b >&2; exec sleep 1000"
    open_masters.start(stamped(daemon(command, f"{keys}\n{probe}")))
    with Client(socket_of(open_masters)) as client:
        client.wait("ready", "web")
        wait_until(lambda: len(client.done("logs", name="web")["lines"]) == 3, "three lines")
        lines = client.done("logs", name="web")["lines"]
    assert [re.fullmatch(f"{STAMP}(.*)", line)[1] for line in lines] == ["az", "", "b"]
    assert began - 0.001 <= datetime.fromisoformat(lines[0].split()[0]).timestamp() <= time.time()


@pytest.mark.parametrize("keys", ["log = ring", "log = {T}/log\nlog_maxsize = 1M"])
def test_probe_sees_the_time_that_the_program_has_written(open_masters, keys):
    command = "echo 2001-01-01T00:00:00.000Z up; exec sleep 1000"
    open_masters.start(stamped(daemon(command, f"{keys}\nready = log:^2001.*Z up$")))
    with Client(socket_of(open_masters)) as client:
        client.wait("ready", "web")


@pytest.mark.usefixtures("writer")
@pytest.mark.parametrize("end", ["", "\0\0", "\n"], ids=["cut", "zeros", "whole"])
@pytest.mark.parametrize("keys", ["", "ready = log:first\nlog_stderr = null"])
def test_first_line_after_a_power_cut_begins_a_line(open_masters, keys, end):
    check_power_cut(open_masters, keys, end)


def test_first_line_after_a_power_cut_begins_a_line_of_a_rotated_log(open_masters):
    check_power_cut(open_masters, "log_maxsize = 1M", "")


def check_power_cut(masters, keys, end):
    log, old = masters.directory / "log", f"2020-01-01T00:00:01.000Z half a lin{end}"
    log.write_text(old)
    log.chmod(0o600)
    shutil.chown(log, "nobody")
    command = "echo first; exec sleep 1000"
    masters.start(stamped(daemon(command, f"uid = nobody\nlog = {log}\n{keys}")))
    wait_text(log, "first\n")
    assert re.fullmatch(f"{old.strip()}\n{STAMP}first\n", log.read_text())


def test_key_overrides_the_option_and_an_unterminated_line_is_ended(masters, tmp_path):
    text = daemon("printf a", "type = oneshot\nlog = {T}/a", "a")
    masters.start(
        stamped(text + daemon("echo b", "type = oneshot\nlog = {T}/b\nlog_timestamps = no"))
    )
    wait_text(tmp_path / "a", rf"\A{STAMP}a\n\Z")
    wait_text(tmp_path / "b", r"\Ab\n\Z")


@pytest.mark.slow
def test_flood_from_replicas_keeps_its_lines_whole(masters, tmp_path):
    keys = "type = oneshot\nreplicas = 2\nlog = {T}/log"
    master = masters.start(stamped(daemon("seq 100000", keys)))
    with Client(socket_of(masters)) as client:
        client.wait("stopped", "web")
    assert master.stop() == 0
    numbers = re.sub(f"(?m)^{STAMP}", "", (tmp_path / "log").read_text()).split()
    assert sorted(map(int, numbers)) == sorted([*range(1, 100001)] * 2)


def test_timestamps_in_a_jail(masters, tmp_path):
    root = make_root(tmp_path / "root")
    text = daemon("echo a; exec sleep 1000", "log = /tmp/log\nlog_timestamps = true")
    masters.launch(str(masters.write(f"[lowsuper]\nnamespace = {root}\n{text}")))
    wait_text(root / "tmp/log", rf"\A{STAMP}a\n\Z")


def test_smart_daemon_survives_its_master_and_its_relay(masters, tmp_path):
    masters.allow_survivors()
    without_logger(masters)
    keys = "pidfile = {T}/pid\ndaemonize = true\nlog = {T}/log\nready = log:^tick"
    master, log = masters.start(stamped(daemon(TICKS, keys))), tmp_path / "log"
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
    holder = wait_child(master.pid, "lowsuper-hold")
    assert master.stop() == 0
    relay = wait_child(holder, "lowsuper-relay")
    os.kill(relay, signal.SIGKILL)
    wait_gone(relay)
    os.truncate(log, 0)
    wait_text(log, rf"\A({STAMP}tick\n){{5}}")


@pytest.mark.slow
def test_restarted_relay_keeps_its_settings_after_a_reexec(masters, tmp_path):
    without_logger(masters)
    master, log = masters.start(stamped(daemon(TICKS, "log = {T}/log"))), tmp_path / "log"
    wait_text(log, "tick")
    with Client(socket_of(masters)) as client:
        client.done("reexec")
    relay = wait_child(master.pid, "lowsuper-relay")
    os.kill(relay, signal.SIGKILL)
    wait_gone(relay)
    os.truncate(log, 0)
    wait_text(log, rf"\A{STAMP}tick\n")


@pytest.mark.slow
def test_logs_merges_by_time_and_filters(masters, tmp_path):
    for name, seconds in (("a", (1, 3)), ("b", (2, 4))):
        lines = (f"2020-01-01T00:00:0{each}.000Z {each}\n" for each in seconds)
        (tmp_path / name).write_text("".join(lines))
    (tmp_path / "c").write_text("no stamp\n")
    masters.start("".join(daemon("sleep 1000", f"log = {{T}}/{x}", x) for x in "abc"))

    def shown(*arguments):
        return " ".join(x[0] + x[-1] for x in logs(masters, *arguments).stdout.splitlines())

    since = ("--since", "2020-01-01T01:00:03+01:00")
    assert shown("a", "b") == shown("-f", "--timeout", "2", "a", "b") == "a1 b2 a3 b4"
    assert shown(*since, "a", "b") == "a3 b4"
    assert len(json.loads(logs(masters, *since, "--json", "a").stdout)["lines"]) == 1
    assert shown("--since", "10m", "a") == ""
    assert "no stamp" in logs(masters).stdout
    assert logs(masters, *since, "c").returncode == 1
    assert logs(masters, "--since", "soon", "a").returncode == 2


@pytest.mark.parametrize("options", [(), ("-f", "--timeout", "2")])
def test_shared_file_is_shown_once(masters, tmp_path, options):
    masters.start(daemon("echo job; exec sleep 1000", "replicas = 3\nlog = {T}/log"))
    wait_text(tmp_path / "log", r"(job\n){3}")
    assert logs(masters, *options, "web").stdout.count("job") == 3


@pytest.mark.parametrize(("log", "sharing"), [("{T}/log", ["web-2", "web-3"]), ("ring:4k", None)])
def test_first_replica_names_those_that_share_its_file(masters, log, sharing):
    masters.start(daemon("sleep 1000", f"replicas = 3\nlog = {log}"))
    with Client(socket_of(masters)) as client:
        assert client.done("logs", name="web-1", unique=True).get("sharing") == sharing


@pytest.mark.parametrize("expression", ["^on http://x$", r"\x1b\[1mhttp"])
def test_log_probe_matches_with_and_without_colors(masters, tmp_path, expression):
    (tmp_path / "text").write_text("\x1b[2Kon \x1b[1mhttp://x\x1b(B\x1b[m\r\n")
    masters.start(daemon("tail -f {T}/text", f"ready = log:{expression}"))
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        "log_maxsize = 1M",
        "uid = nobody",
        "log_timestamps = true",
        "log_stderr = null\nready = log:tick",
    ],
)
@pytest.mark.parametrize("verb", ["restart", "reload", "apply"])
def test_deleted_log_is_reopened(open_masters, keys, verb):
    log = open_masters.directory / "logs/log"
    log.parent.mkdir()
    text = daemon(TICKS.replace("tick", "tick $$"), f"log = {log}\n{keys}")
    master = open_masters.start(text)
    wait_text(log, "tick")
    retry(lambda: shutil.rmtree(log.parent), OSError)  # a deleted log is created again
    log.parent.mkdir()
    open_masters.write(text + daemon("sleep 1000", name="added"))
    with Client(socket_of(open_masters)) as client:
        pid = client.daemon("web")["pid"]
        client.done(verb, *(["web"] if verb == "restart" else []))
        if verb == "reload":
            master.wait_event("ReloadCompleted")
        (web,) = client.wait("running", "web")
    assert (web["pid"] == pid) == (verb == "apply")
    wait_text(log, f"tick {web['pid']}\n")


def test_log_keeps_its_file_if_the_directory_has_moved(masters, tmp_path):
    (tmp_path / "logs").mkdir()
    text = stamped(daemon(TICKS, "log = {T}/logs/log"))
    masters.start(text)
    wait_text(tmp_path / "logs/log", "tick")
    (tmp_path / "logs").rename(tmp_path / "old")
    masters.write(text + daemon("sleep 1000", name="added"))
    with Client(socket_of(masters)) as client:
        client.done("apply")
    os.truncate(tmp_path / "old/log", 0)
    wait_text(tmp_path / "old/log", r"(.*tick\n){5}")


def apply(masters):
    with Client(socket_of(masters)) as client:
        client.done("apply")


def make_private_log(masters):
    """Return a log path in a directory that a relay cannot search."""
    directory = masters.directory / "logs"
    directory.mkdir(0o700)
    shutil.chown(directory, "nobody")
    return directory / "log"


@pytest.mark.usefixtures("writer")
def test_log_keeps_its_file_until_the_new_one_can_be_opened(open_masters):
    log = make_private_log(open_masters)
    master = open_masters.start(STATE + daemon(TICKS, f"log = {log}\nuid = nobody"))
    wait_text(log, "tick")
    old = log.rename(log.with_name("old"))
    log.touch()
    os.chown(log, 1, 1)
    apply(open_masters)
    master.wait_line("cannot reopen log")
    os.truncate(old, 0)
    wait_text(old, r"(tick\n){5}")
    shutil.chown(log, "nobody")
    apply(open_masters)
    wait_text(log, "tick")


def test_daemon_restarts_if_its_rotated_log_cannot_be_reopened(masters, tmp_path):
    (tmp_path / "logs").mkdir()
    master = masters.start(daemon(TICKS, "log = {T}/logs/log\nlog_maxsize = 1M"))
    wait_text(tmp_path / "logs/log", "tick")
    (tmp_path / "logs").rename(tmp_path / "old")
    apply(masters)
    with Client(socket_of(masters)) as client:
        os.kill(client.daemon("web")["pid"], signal.SIGKILL)
    master.wait_started("web")
    os.truncate(tmp_path / "old/log", 0)
    wait_text(tmp_path / "old/log", r"(tick\n){5}")


def test_since_reads_every_backup(masters, tmp_path):
    keys = "type = oneshot\nlog = {T}/log\nlog_maxsize = 4k\nlog_backups = 50"
    masters.start(stamped(daemon("seq 3000", keys)))
    wait_text(tmp_path / "log", " 3000\n")
    assert len(logs(masters, "--since", "1h", "web").stdout.splitlines()) == 3000


@pytest.mark.slow_matrix
@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.usefixtures("writer")
def test_reopening_does_not_split_a_line(open_masters, is_moved):
    log = old = make_private_log(open_masters)
    command = f"printf a; until [ -e {{T}}/go ]; do sleep 0.02; done; echo z; {TICKS}"
    open_masters.start(stamped(daemon(command, f"log = {log}\nuid = nobody")))
    wait_text(log, "a")
    if is_moved:
        old = log.rename(log.with_name("old"))
    apply(open_masters)
    wait_until(log.exists, "the new file")
    (open_masters.directory / "go").touch()
    wait_text(log, "tick")
    assert re.match(f"{STAMP}az\n", old.read_text())


def test_smart_daemon_keeps_its_relay_and_the_reopened_log(masters, tmp_path):
    masters.allow_survivors()
    without_logger(masters)
    keys = "pidfile = {T}/pid\ndaemonize = true\nlog = {T}/log"
    master, log = masters.start(stamped(daemon(TICKS, keys))), tmp_path / "log"
    wait_text(log, "tick")
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
    holder = wait_child(master.pid, "lowsuper-hold")
    relay = wait_child(holder, "lowsuper-relay")
    log.unlink()
    apply(masters)
    wait_text(log, "tick")
    assert master.stop() == 0
    assert list(children_of(holder)) == [relay]
    os.kill(relay, signal.SIGKILL)
    wait_gone(relay)
    os.truncate(log, 0)
    wait_text(log, rf"\A({STAMP}tick\n){{5}}")


def test_timestamps_with_little_address_space(masters, tmp_path):
    text = stamped(daemon(TICKS, "log = {T}/log"))
    masters.start(text, prefix=("prlimit", f"--as={120 << 20}"))
    wait_text(tmp_path / "log", rf"\A{STAMP}tick\n")


@pytest.mark.slow_matrix
@pytest.mark.parametrize("keys", ["uid = nobody", "log_timestamps = true"])
@pytest.mark.usefixtures("writer")
def test_log_has_no_half_line_on_a_full_disk(open_masters, keys):
    disk = open_masters.directory / "disk"
    disk.mkdir()
    mount = f'mount -t tmpfs -o size=16k,mode=755 x {disk} && touch {disk}/log && exec "$@"'
    command = f"while :; do echo L{'x' * 150}E; sleep 0.005; done"
    master = open_masters.start(
        STATE + daemon(command, f"log = {disk}/log\n{keys}"),
        prefix=("unshare", "--mount", "sh", "-c", mount, "sh"),
    )
    master.wait_line("No space")
    enter = ("nsenter", "--mount", "--target", str(master.pid))
    subprocess.run(
        [*enter, "mount", "--options-mode=ignore", "-o", "remount,size=1m", disk], check=True
    )
    master.wait_line(r"output lost: \d+ lines|lines dropped: [1-9]")
    text = subprocess.run([*enter, "cat", disk / "log"], capture_output=True, text=True, check=True)
    assert re.fullmatch(f"(({STAMP})?Lx{{150}}E\n)+", text.stdout)


def test_line_that_is_longer_than_the_relays_buffer_stays_whole(open_masters, writer):
    masters, tmp_path = open_masters, open_masters.directory
    command = "printf '%%0300000d\\n' 1 2"
    masters.start(stamped(daemon(command, "type = oneshot\nlog = {T}/log")))
    wait_text(tmp_path / "log", "02$")
    lines = (tmp_path / "log").read_text().splitlines()
    assert [re.fullmatch(f"{STAMP}(.*)", x)[1] for x in lines] == [f"{n:0300000}" for n in (1, 2)]


FLOOD = """
import fcntl, os, time
size = fcntl.fcntl(1, fcntl.F_GETPIPE_SZ)
for count in range(1, 101):
    print("quiet", flush=True)
    while open("log").read().count("quiet") < count:
        time.sleep(0.001)
assert fcntl.fcntl(1, fcntl.F_GETPIPE_SZ) == size
count = 0
while count < 10_000 or fcntl.fcntl(1, fcntl.F_GETPIPE_SZ) == size:
    assert count < 100_000
    os.write(1, b"".join(b"%0999d\\n" % (count + i) for i in range(1000)))
    count += 1000
with open("count", "w") as file:
    print(count, file=file)
"""


def test_pipe_grows_only_in_a_flood(open_masters, writer):
    masters, tmp_path = open_masters, open_masters.directory
    (tmp_path / "flood.py").write_text(FLOOD)
    keys = "type = oneshot\nchdir = {T}\nlog = {T}/log"
    master = masters.start(stamped(daemon(f"{sys.executable} flood.py", keys)))
    count = int(wait_text(tmp_path / "count", r"(\d+)\n")[1])
    assert master.stop() == 0
    numbers = re.findall(rf"^{STAMP}(\d{{999}})$", (tmp_path / "log").read_text(), re.MULTILINE)
    assert list(map(int, numbers)) == list(range(count))
