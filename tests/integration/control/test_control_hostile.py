"""Slow, broken and malicious clients of the control socket.

Most tests step the real server's event loop with a fake backend. The last ones use a real master.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import select
import socket
import struct
import time

import pytest

from lowsuper.control import server
from lowsuper.control.permissions import ClientIdentity
from lowsuper.control.protocol import MAX_REQUEST_BYTES
from lowsuper.core.daemon import Backoff
from lowsuper.core.events import ControlCommand
from lowsuper.core.report.log_events import DaemonStarted
from tests.bench.figure_control import ServerHarness, measure
from tests.support.control import Client, socket_of
from tests.support.masters import DEADLINE, NOBODY, needs_root
from tests.support.polling import wait_until

STATUS = b'{"do":"status"}\n'


@pytest.fixture
def site():
    made = ServerHarness(5)
    yield made
    made.close()


def has_work(site) -> bool:
    return bool(select.select([site.loop._epoll], [], [], 0)[0])


def run(site, turns: int = 1000) -> None:
    """Run the event loop until the server is idle; fail if it never is."""
    for _ in range(turns):
        if not has_work(site):
            return
        site.turn()
    raise AssertionError("the server does not come to rest")


def read(client) -> bytes:
    """Return the received data, or b"" if there is none or at end of file."""
    found = b""
    with contextlib.suppress(BlockingIOError, ConnectionResetError):
        while data := client.recv(1 << 20):
            found += data
    return found


def is_closed(client) -> bool:
    try:
        return client.recv(1, socket.MSG_PEEK) == b""
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True


def send(client, data: bytes) -> int:
    """Send as much as the socket takes."""
    try:
        return client.send(data)
    except BlockingIOError, BrokenPipeError, ConnectionResetError:
        return 0


def assert_serves(site) -> None:
    """Assert that another client is served normally."""
    with site.connect() as client:
        client.send(STATUS)
        run(site)
        assert len(json.loads(read(client))["daemons"]) == 5
    run(site)


def test_partial_request_uses_no_cpu_time(site):
    with site.connect() as client:
        client.send(STATUS[:7])
        run(site)
        assert read(client) == b""
        assert_serves(site)
        assert not has_work(site)
        client.send(STATUS[7:])
        run(site)
        assert json.loads(read(client))["ok"] is True


def test_request_sent_byte_by_byte_is_handled(site):
    with site.connect() as client:
        for at in range(len(STATUS)):
            client.send(STATUS[at : at + 1])
            run(site)
        assert json.loads(read(client))["ok"] is True


def test_line_of_100_mb_is_refused_as_soon_as_it_is_too_long(site):
    sent = 0
    with site.connect() as client:
        while sent < 100 << 20 and not is_closed(client):
            taken = send(client, b"x" * (1 << 20))
            sent += taken
            run(site)
            if b"too long" in read_once(client):
                break
        assert sent < 1 << 20
    run(site)
    assert_serves(site)


def read_once(client) -> bytes:
    with contextlib.suppress(BlockingIOError, ConnectionResetError):
        return client.recv(1 << 16, socket.MSG_PEEK)
    return b""


@pytest.mark.parametrize("extra", [-1, 0])
def test_longest_line_is_accepted_and_a_longer_one_is_refused(site, extra):
    line = b'{"do":"status"' + b" " * (MAX_REQUEST_BYTES - 16 + extra) + b"}\n"
    assert len(line) == MAX_REQUEST_BYTES + extra
    with site.connect() as client:
        client.send(line)
        run(site)
        assert json.loads(read(client))["ok"] is True
        assert not is_closed(client)
        client.send(b"x" + line if extra == 0 else b"x" * MAX_REQUEST_BYTES)
        run(site)
        assert json.loads(read(client))["error"] == "bad-request"
        assert is_closed(client)


@pytest.mark.timing
def test_endless_requests_do_not_starve_other_clients(site):
    with site.connect() as greedy:
        greedy.send(b"x\n" * 20000)
        site.turn()
        with site.connect() as client:
            client.send(STATUS)
            found = b""
            for _ in range(40):
                site.turn()
                found += read(client)
                if found.endswith(b"\n"):
                    break
            assert json.loads(found)["ok"] is True
        assert max(site.work) < 0.05
    run(site, 5000)


@pytest.mark.timing
def test_empty_lines_are_cheap(site):
    with site.connect() as client:
        client.send(b"\n" * 60000 + STATUS)
        run(site)
        assert json.loads(read(client))["ok"] is True
        assert max(site.work) < 0.05


@pytest.mark.parametrize(
    "request_", [STATUS, b'{"do":"events"}\n', b'{"do":"wait","names":["*"],"for":"stopped"}\n']
)
def test_disconnect_at_any_byte_leaks_nothing(site, request_):
    before = len(os.listdir("/proc/self/fd"))
    for at in range(len(request_) + 1):
        for half in (False, True):
            client = site.connect()
            client.send(request_[:at])
            if half:
                run(site)
            client.close()
            run(site)
    assert len(os.listdir("/proc/self/fd")) == before
    assert not site.server._connections
    assert not site.server._users
    assert not site.answers._events.has_subscribers
    waiters = site.answers._waiters
    assert not waiters._waiters
    assert not waiters._watchers
    assert not site.loop._timers


def test_half_closed_client_receives_its_response(site):
    with site.connect() as client:
        client.send(STATUS)
        client.shutdown(socket.SHUT_WR)
        run(site)
        assert json.loads(read(client))["ok"] is True
        assert is_closed(client)


def test_request_of_a_disconnected_client_is_executed(site):
    client = site.connect()
    client.send(b'{"do":"stop","names":["web1"]}\n')
    client.close()
    run(site)
    assert site.stage.posted == [ControlCommand("stop", ("web1",), "uid 0")]


def test_request_that_has_to_wait_outlasts_its_client(site):
    site.stage.is_drained = False
    with site.connect() as client:
        client.send(b'{"do":"stop","names":["web1"]}\n')
    for _ in range(10):
        if has_work(site):
            site.turn()
    site.stage.is_drained = True
    run(site)
    assert site.stage.posted == [ControlCommand("stop", ("web1",), "uid 0")]
    assert not site.server._connections


def test_status_during_an_apply_does_not_preserve_the_old_settings(site):
    with site.connect() as client:
        client.send(STATUS)
        run(site)
        assert read(client)
        site.stage.specs["web0"] = site.stage.specs["web0"].replace(requires=("web1",))
        client.send(STATUS)
        run(site)
        assert json.loads(read(client))["daemons"][0]["requires"] == ["web1"]


def test_client_that_never_reads_buffers_one_error(site):
    with site.connect() as client:
        for _ in range(30):
            send(client, b'{"do":"why","name":"gone"}\n' * 100)
            run(site)
        assert len(next(iter(site.server._connections.values())).out) == 1


def test_client_that_never_reads_buffers_one_response(site):
    with site.connect() as client:
        sent = 1
        while sent:
            sent = send(client, STATUS * 100)
            run(site)
        kept = sum(map(len, next(iter(site.server._connections.values())).out))
        assert kept < 64 * 1024
        assert_serves(site)
        assert not has_work(site)
        assert read(client)
        run(site)
        assert read(client)


def test_slow_subscriber_receives_lost_event_count(site):
    with site.connect() as client:
        client.send(b'{"do":"events"}\n')
        run(site)
        for number in range(10000):
            site.answers.on_log_event("web1", DaemonStarted("web1", number, 0, 0, "cgroup"))
            if number % 1000 == 0:
                run(site)
        run(site)
        lines = b""
        while data := read(client):
            lines += data
            run(site)
        received = [json.loads(line) for line in lines.splitlines()[1:]]
    pids = [each["pid"] for each in received if each["event"] == "DaemonStarted"]
    lost = sum(each["count"] for each in received if each["event"] == "lost")
    assert pids == sorted(pids)
    assert pids[-1] == 9999
    assert lost > 0
    assert len(pids) + lost == 10000


def test_wait_misses_no_state_change(site, monkeypatch):
    monkeypatch.setattr(server, "TIME_BUDGET", 1)  # one step per loop iteration
    states = site.stage.states
    up = states["web1"]
    for turns in range(12):
        states["web1"] = Backoff(run=1, spawns=1, until=9)
        with site.connect() as client:
            client.send(b'{"do":"wait","names":["*"],"for":"running"}\n')
            for _ in range(turns):
                if has_work(site):
                    site.turn()
            states["web1"] = up
            site.answers.on_state_change("web1", up)
            run(site)
            assert json.loads(read(client))["ok"] is True, f"after {turns} turns"
        run(site)


def test_received_descriptors_are_closed(site):
    read_fd, write_fd = os.pipe()
    before = len(os.listdir("/proc/self/fd"))
    with site.connect() as client:
        fds = struct.pack("i", write_fd)
        client.sendmsg([STATUS], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, fds)])
        os.close(write_fd)
        run(site)
        assert json.loads(read(client))["ok"] is True
        assert len(os.listdir("/proc/self/fd")) == before - 1 + 2
        # End of file shows that no process still holds the descriptor that was sent.
        assert os.read(read_fd, 1) == b""
    run(site)
    os.close(read_fd)


@pytest.mark.parametrize(
    "line",
    [
        b"\0" * 100,
        b"\xff\xfe{}",
        b"[" * 60000,
        b'{"a":' * 10000,
        b'{"do":"wait","names":["web1"],"timeout":' + b"1" * 60000 + b"}",
        b'{"do":"status","do":"nope"}',
        b'{"do":"status","names":["\\ud800"]}',
        b'{"do":"status","names":[' + b",".join([b'"' + b"*a" * 20 + b'"'] * 900) + b"]}",
    ],
    ids=lambda line: line[:30].decode("ascii", "backslashreplace"),
)
def test_invalid_request_is_refused_and_the_next_is_handled(site, line):
    with site.connect() as client:
        client.send(line + b"\n" + b'{"do":"hello"}\n')
        run(site)
        refusal, hello = map(json.loads, read(client).splitlines())
        assert refusal["ok"] is False
        assert refusal["error"] in ("bad-request", "unknown-verb", "unknown-name")
        assert hello["ok"] is True
    run(site)
    assert_serves(site)


@pytest.mark.parametrize("verb", ["why", "logs"])
def test_single_daemon_pattern_fails_without_daemons(verb):
    site = ServerHarness(0)
    with site.connect() as client:
        client.send(b'{"do":"%s","name":"*"}\n' % verb.encode())
        run(site)
        assert (
            json.loads(read(client))["message"]
            == f'{verb} requires exactly one daemon; "*" matches none'
        )
    site.close()


@pytest.mark.parametrize(("wait", "responses"), [(False, [True]), (True, [])])
def test_shutdown_is_confirmed_even_if_the_loop_ends_first(wait, responses):
    site = ServerHarness(1)
    site.stage.is_drained = False  # as if the last events had exceeded the time budget
    with site.connect() as client:
        client.send(json.dumps({"do": "shutdown", "wait": wait}).encode() + b"\n")
        while not site.stage.posted:
            site.turn()
        site.close()
        assert [json.loads(line)["ok"] for line in read(client).splitlines()] == responses


def test_every_request_gets_a_response(site):
    """Each line of arbitrary bytes gets one response, and the server survives."""
    rng = random.Random(11)
    text = b"""{"do": "status" "wait" } , "names": ["web1"] \0 1e9 "for": "stopped" [ ] "timeout": 0
        null "why" "name": "logs" "web1" \xc3 "\\u true"""
    words = [*text.split(), b" "]
    for _ in range(500):
        line = b"".join(rng.choice(words) for _ in range(rng.randrange(1, 9)))
        with site.connect() as client:
            client.send(line + b"\n")
            run(site)
            found = read(client)
            assert (found != b"") == (line.strip() != b""), line
            for each in found.splitlines():
                assert isinstance(json.loads(each)["ok"], bool)
        run(site)


# Client identity.


def test_permissions_are_checked_per_request(site):
    ours, theirs = socket.socketpair()
    peer = ClientIdentity(1, NOBODY, frozenset(("status", "hello")))
    site.server.add_client(socket.socket(fileno=theirs.detach()), peer)
    ours.setblocking(False)
    with ours:
        ours.send(b'{"do":"stop","names":["web1"]}\n' + STATUS + b'{"do":"shutdown"}\n')
        run(site)
        answers = [json.loads(line) for line in read(ours).splitlines()]
    run(site)
    assert [each.get("error") for each in answers] == ["not-permitted", None, "not-permitted"]
    assert site.stage.posted == []


# Many clients.


@pytest.mark.timing
def test_loop_iterations_stay_short_with_many_clients_and_daemons():
    """See figure_control.py for the figure; this bound is for busy machines."""
    assert any(max(measure(1000, 100).work) < 0.02 for _ in range(3))


def test_one_of_many_clients_gets_a_prompt_response(site):
    clients = [site.connect() for _ in range(100)]
    for client in clients:
        client.send(STATUS * 20)
    begun = len(site.turns)
    run(site, 5000)
    assert all(read(client).count(b"\n") == 20 for client in clients)
    assert len(site.turns) - begun > 5, "all of it was done in one turn"
    for client in clients:
        client.close()
    run(site)


# Against a master.


def send_requests(path: str, *requests: bytes) -> list[dict]:
    with Client(path) as client:
        answers = []
        for request in requests:
            client.send(request)
            answers.append(client.next())
        return answers


def test_ten_thousand_connections_do_not_disrupt_the_master(masters):
    master = masters.start("attach-daemon2 = name=web,cmd=sleep 1000")
    path = socket_of(masters)
    open_ones: list[socket.socket] = []
    refused = 0
    try:
        for _ in range(10000):
            client = socket.socket(socket.AF_UNIX)
            open_ones.append(client)
            client.connect(path)  # blocks while the listen backlog is full
            client.settimeout(DEADLINE)
            if len(open_ones) > 300:
                first = open_ones.pop(280)
                first.close()
        for client in open_ones[server.MAX_CONNECTIONS : server.MAX_CONNECTIONS + 5]:
            refused += json.loads(client.recv(4096))["error"] == "too-many"
    finally:
        for client in open_ones:
            client.close()
    assert refused == 5
    # The master refuses new clients until it has dropped the closed ones.
    wait_until(lambda: len(os.listdir(f"/proc/{master.pid}/fd")) < 40)
    wait_until(lambda: [each["ok"] for each in send_requests(path, STATUS)] == [True])
    assert master.stop() == 0


@needs_root
def test_other_uid_has_only_the_configured_permissions(open_masters):
    def request_as(uid: int, gid: int, verb: bytes, groups=()) -> dict:
        read_fd, write_fd = os.pipe()
        child = os.fork()
        if child == 0:
            try:
                os.setgroups(groups)
                os.setresgid(gid, gid, gid)
                os.setresuid(uid, uid, uid)
                try:
                    found = send_requests(socket_of(open_masters), b'{"do":"%s"}\n' % verb)[0]
                except PermissionError:
                    found = {"error": "EACCES"}
                os.write(write_fd, json.dumps(found).encode())
            finally:
                os._exit(0)
        os.close(write_fd)
        data = b""
        while piece := os.read(read_fd, 65536):
            data += piece
        os.close(read_fd)
        os.waitpid(child, 0)
        return json.loads(data)

    text = "attach-daemon2 = name=web,cmd=sleep 1000\n"
    master = open_masters.start(text)
    assert request_as(NOBODY, NOBODY, b"status")["error"] == "EACCES"
    assert master.stop() == 0
    rules = "control-allow = nobody read\ncontrol-allow = @4000 shutdown\n"
    master = open_masters.start(text + rules)
    assert request_as(NOBODY, NOBODY, b"status")["ok"] is True
    assert request_as(NOBODY, NOBODY, b"shutdown")["error"] == "not-permitted"
    assert request_as(NOBODY, NOBODY, b"reload")["error"] == "not-permitted"
    assert request_as(4001, 4001, b"status")["error"] == "not-permitted"
    assert request_as(4001, 4001, b"status", [4000])["error"] == "not-permitted"
    assert request_as(4001, 4001, b"shutdown", [4000])["ok"] is True
    assert master.wait() == 0


def test_reload_removing_daemons_during_response(masters):
    long = "x" * 20_000  # so that the answer is more than a socket holds
    line = "attach-daemon2 = name=web{},cmd=sh -c 'exec sleep 1000' {}\n"
    master = masters.start("".join(line.format(number, long) for number in range(40)))
    with Client(socket_of(masters)) as slow, Client(socket_of(masters)) as other:
        slow.send(STATUS)
        select.select([slow.socket], [], [], DEADLINE)  # it has begun to answer
        masters.write(line.format(0, long))
        assert len(other.done("apply")["names"]) == 39
        # Removed daemons remain listed until they have exited.
        deadline = time.monotonic() + DEADLINE
        while [each["name"] for each in other.done("status")["daemons"]] != ["web0"]:
            assert time.monotonic() < deadline
        found = slow.next()
        assert found is not None
        names = [each["name"] for each in found["daemons"]]
        assert names == [f"web{number}" for number in range(len(names))]
        assert len(names) < 40
    assert master.stop() == 0


def connect_as_nobody(masters) -> Client:
    os.seteuid(NOBODY)
    try:
        return Client(socket_of(masters))
    finally:
        os.seteuid(0)


@needs_root
def test_reload_revokes_the_permissions_of_open_connections(open_masters):
    text = "attach-daemon2 = name=web,cmd=sleep 1000\n"
    master = open_masters.start(f"{text}control-allow = nobody all\n")
    with (
        connect_as_nobody(open_masters) as idle,
        connect_as_nobody(open_masters) as follower,
        Client(socket_of(open_masters)) as root,
    ):
        idle.done("hello")
        follower.done("events")
        open_masters.write(text)
        root.done("reload")
        master.wait_event("ReloadCompleted")
        assert idle.refused("stop", "web")[0] == "not-permitted"
        root.done("stop", "web")
        while "error" not in (line := follower.next()):
            pass
        assert line["error"] == "not-permitted"
    assert master.stop() == 0


@needs_root
def test_client_that_may_stop_a_daemon_may_wait_for_that_but_reads_nothing(open_masters):
    open_masters.start("attach-daemon2 = name=web,cmd=sleep 1000\ncontrol-allow = nobody stop\n")
    with connect_as_nobody(open_masters) as client:
        client.done("stop", "web")
        assert client.wait("stopped", "web") == []
        assert client.refused("wait", "web", **{"for": "running"})[0] == "not-permitted"
