"""Elections through a real etcd run one daemon at a time despite node and server faults."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import quote

import pytest

from lowsuper.core.spec.legion import EtcdSpec
from lowsuper.core.spec.values import Secret
from lowsuper.legion.etcd.client import EtcdClient, SharedClientState
from lowsuper.legion.etcd.states import (
    CheckHistory,
    CheckSpace,
    ClaimLordKey,
    ElectionConfig,
    GrantLease,
    KeepAlive,
    LeaseGranted,
    PendingRequest,
    RenewLordKey,
    RequestDone,
    RequestFailed,
    RevokeLease,
    WatchEnded,
    WatchKeys,
)
from tests.support.legion.etcd import Certificates, Cluster, ContenderGroup, FaultyProxy, now_boot
from tests.support.masters import need

# On an overloaded host, etcd misses the short lease and the lord resigns before the test expects
# it. Two daemons at once are detected in the teardown of `arena`, which is never retried.
pytestmark = [pytest.mark.timing, pytest.mark.xdist_group("etcd")]  # one worker runs the servers

TTL = 3.0
SECOND = 1_000_000_000
MARGIN = SECOND


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    need(shutil.which("etcd") is not None, "etcd (etcd-server)")
    cluster = Cluster(tmp_path_factory.mktemp("etcd"))
    yield cluster
    cluster.close()


@pytest.fixture
def arena(cluster, tmp_path):
    arena = ContenderGroup(tmp_path, cluster.urls)
    yield arena
    arena.close()
    arena.check()


def enter_two(arena, **options):
    """Set up a lord and a candidate to succeed it."""
    first = arena.enter(node="first", **options)
    assert arena.wait(1)["node"] == "first"
    second = arena.enter(node="second", **options)
    second.wait("Occurred", event="join")
    return first, second


def lease_expiry(contender):
    """Return the expiry time of the last lease."""
    return [line["until"] for line in contender.drain() if line["kind"] == "Lease"][-1]


def test_lord_runs_hooks_and_reports_its_token_and_status(arena):
    first = arena.enter(node="first", valor=2, scroll="of the first")
    message = first.wait("Told")["text"]
    assert message.startswith("using etcd at http://127.0.0.1:")
    for event in ("setup", "join", "lord"):
        first.wait("Occurred", event=event)
    lease = first.wait("Lease")
    assert int(lease["token"]) > 1
    assert now_boot() < lease["until"] <= now_boot() + int(TTL * SECOND) - MARGIN
    second = arena.enter(node="second", scroll="of the second")
    assert first.wait("Occurred", event="node-joined")["node"] == "second"
    assert second.wait("Occurred", event="node-joined")["node"] == "first"
    view = second.wait("View", state="follower", note="")
    nodes = {node["name"]: node for node in view["nodes"]}
    while "first" not in nodes or not nodes["first"]["lord"]:
        view = second.wait("View")
        nodes = {node["name"]: node for node in view["nodes"]}
    assert view["lord"] == nodes["first"]["uuid"]
    assert (nodes["first"]["scroll"], nodes["first"]["valor"]) == ("of the first", 2)
    assert nodes["first"]["peer"] == "etcd"
    assert arena.wait(1)["token"] == lease["token"]
    second.send("quit")
    second.wait("Occurred", event="death")
    second.wait("Over")
    assert first.wait("Occurred", event="node-left")["node"] == "second"


@pytest.mark.slow
def test_lord_that_stops_hands_over_immediately(arena):
    first, second = enter_two(arena)
    first.send("quit")
    first.wait("Resign", why="the master is stopping")
    first.wait("Occurred", event="unlord")
    first.wait("Over")
    assert arena.wait(2)["node"] == "second"
    down, up = arena.of("down")[0]["at"], arena.of("up")[1]["at"]
    assert up - down < 2 * SECOND, "it is not waited for the end of a lease, which has 3 s"
    assert second.drain()[-1]["kind"] != "Resign"


@pytest.mark.slow
def test_killed_lord_is_replaced_when_its_lease_expires(arena):
    first, second = enter_two(arena)
    # A renewal is reported before it reaches the daemon, so the kill may overtake the last one.
    until = min([line["until"] for line in first.drain() if line["kind"] == "Lease"][-2:])
    first.signal(signal.SIGKILL)
    assert arena.wait(2)["node"] == "second"
    assert arena.of("down")[0]["at"] >= until, "its daemon has gone on until its deadline"
    assert second.wait("Occurred", event="node-left")["node"] == "first"


@pytest.mark.slow
def test_stopped_lord_detects_that_it_was_replaced(arena):
    first, second = enter_two(arena)
    first.signal(signal.SIGSTOP)
    assert arena.wait(2)["node"] == "second"
    first.signal(signal.SIGCONT)
    first.wait("Resign")
    first.wait("Occurred", event="unlord")
    first.wait("View", state="follower", note="")
    assert len(arena.of("up")) == 2
    assert not [line for line in second.drain() if line["kind"] == "Resign"]


@pytest.mark.slow
def test_three_contend_and_each_is_killed_in_turn(arena):
    nodes = {name: arena.enter(node=name) for name in ("a", "b", "c")}
    for number in (1, 2, 3):
        name = arena.wait(number)["node"]
        nodes.pop(name).signal(signal.SIGKILL)
    assert len({entry["node"] for entry in arena.of("up")}) == 3


@pytest.mark.slow
def test_higher_valor_takes_over_after_the_daemon_has_exited(arena):
    low = arena.enter(node="low", valor=1)
    arena.wait(1)
    arena.enter(node="arbiter", valor=0).wait("Occurred", event="join")
    arena.enter(node="high", valor=2)
    low.wait("Resign", why="high has a higher valor")
    assert arena.wait(2)["node"] == "high"
    down, up = arena.of("down")[0]["at"], arena.of("up")[1]["at"]
    # The takeover does not wait for the lease to expire.
    assert down <= up < down + int(TTL * SECOND)


@pytest.mark.slow
def test_lord_hook_that_fails_yields_leadership(arena):
    first, second = enter_two(arena, suspension=60)
    first.send("fail")
    first.wait("Resign", why="a lord hook failed")
    assert arena.wait(2)["node"] == "second"
    first.wait("View", state="suspended", note="a lord hook failed")
    assert second.wait("Occurred", event="node-left")["node"] == "first"


@pytest.mark.slow
def test_leadership_survives_the_death_of_the_etcd_leader(cluster, arena):
    first, _ = enter_two(arena, ttl=5.0)
    leader = cluster.find_leader()
    leader.kill()
    try:
        lease = first.wait("Lease")
        end = now_boot() + 3 * SECOND
        while lease["until"] < end:
            lease = first.wait("Lease")
        assert not [line for line in first.drain() if line["kind"] == "Resign"]
    finally:
        leader.start()
        assert cluster.wait_ready()
    assert len(arena.of("up")) == 1


@contextlib.contextmanager
def stopped(members):
    for member in members:
        member.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for member in members:
            member.signal(signal.SIGCONT)


@pytest.mark.slow
def test_etcd_without_a_majority_stops_the_daemon_in_time(cluster, arena):
    first, second = enter_two(arena)
    with stopped(cluster.members[:2]):
        first.wait("Resign", why="etcd did not respond in time")
        first.wait("Occurred", event="unlord")
        until = lease_expiry(first)
        assert arena.of("down")[0]["at"] < until
        assert len(arena.of("down")) == 1
        assert arena.of("down")[0]["at"] < until
        view = second.wait("View", state="waiting", note="etcd is not responding")
        assert not view["lord"] or view["note"]
    assert cluster.wait_ready()
    arena.wait(2)


@pytest.mark.slow
def test_leadership_survives_unresponsive_and_dead_servers(cluster, arena):
    deaf = FaultyProxy(cluster.members[0].port)
    deaf.is_deaf = True
    gone = FaultyProxy(cluster.members[0].port)
    gone.close()
    try:
        first = arena.enter(node="first", servers=[deaf.url, gone.url, cluster.urls[1]])
        first.wait("Told", text=f"{deaf.url}: request timed out after ")
        first.wait("Told", text=f"{gone.url}: cannot connect: Connection refused")
        arena.wait(1)
        lease = first.wait("Lease")
        end = now_boot() + SECOND * 2
        while lease["until"] < end:
            lease = first.wait("Lease")
        assert not [line for line in first.drain() if line["kind"] == "Resign"]
    finally:
        deaf.close()


@pytest.mark.slow
def test_leadership_survives_an_unresponsive_server(cluster, arena):
    proxy = FaultyProxy(cluster.members[0].port)
    try:
        first = arena.enter(node="first", servers=[proxy.url, cluster.urls[1]])
        arena.wait(1)
        proxy.is_deaf = True
        first.wait("Told", text=f"{proxy.url}: request timed out after ")
        end = now_boot() + SECOND * 3
        while first.wait("Lease")["until"] < end:
            pass
        assert not [line for line in first.drain() if line["kind"] == "Resign"]
    finally:
        proxy.close()


@pytest.mark.slow
def test_slow_server_does_not_extend_the_lease(cluster, arena):
    """The validity of a late response is counted from the time of the request."""
    proxy = FaultyProxy(cluster.members[0].port)
    try:
        first = arena.enter(node="first", servers=[proxy.url])
        arena.wait(1)
        arena.enter(node="second").wait("Occurred", event="join")
        proxy.delay = 0.08
        end = now_boot() + SECOND * 2
        while (lease := first.wait("Lease"))["until"] < end:
            pass
        assert lease["until"] <= now_boot() + int(TTL * SECOND) - MARGIN
        proxy.delay = 1.5
        first.wait("Resign", why="etcd did not respond in time")
        assert arena.wait(2)["node"] == "second"
        assert arena.of("down")[0]["at"] < lease["until"] + int(TTL * SECOND)
    finally:
        proxy.close()


def test_deleted_key_ends_leadership_immediately(cluster, arena):
    first = arena.enter(node="first")
    arena.wait(1)
    lease = first.wait("Lease")
    key = f"/lowsuper/legion/{quote(arena.legion, safe='')}/lord"
    cluster.members[0].ask("kv/deleterange", key=encode(key))
    resign = first.wait("Resign", why="the lord key in etcd was changed or deleted")
    assert resign["until"] < lease["until"] + SECOND
    token = arena.wait(2)["token"]
    assert int(token) > int(lease["token"])


@pytest.mark.slow
def test_lease_of_a_disconnected_lord_is_awaited_when_its_key_is_deleted(cluster, arena):
    proxy = FaultyProxy(cluster.members[0].port)
    try:
        first = arena.enter(node="first", servers=[proxy.url])
        arena.wait(1)
        arena.enter(node="second").wait("Occurred", event="join")
        proxy.is_deaf = True
        key = f"/lowsuper/legion/{quote(arena.legion, safe='')}/lord"
        deleted_at = now_boot()
        cluster.members[0].ask("kv/deleterange", key=encode(key))
        assert arena.wait(2)["node"] == "second"
        assert arena.of("up")[1]["at"] > max(lease_expiry(first), deleted_at + TTL * SECOND)
    finally:
        proxy.close()


@pytest.mark.slow
def test_restarted_node_awaits_the_lease_when_the_key_is_deleted(cluster, arena, tmp_path):
    promise_file = str(tmp_path / "second.legion")
    first = arena.enter(node="first")
    arena.wait(1)
    second = arena.enter(node="second", promise_file=promise_file)
    second.wait("Occurred", event="join")
    second.send("quit")
    second.wait("Over")
    first.send("quit")
    first.wait("Over")
    prefix = f"/lowsuper/legion/{quote(arena.legion, safe='')}"
    deleted_at = now_boot()
    cluster.members[0].ask(
        "kv/deleterange", key=encode(f"{prefix}/"), range_end=encode(f"{prefix}0")
    )
    second = arena.enter(node="second", promise_file=promise_file)
    second.wait("Occurred", event="setup")
    assert arena.wait(2)["node"] == "second"
    assert arena.of("up")[1]["at"] > deleted_at + TTL * SECOND


# Passwords and certificates.


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    """A server that wants a certificate, and a user with a password."""
    need(shutil.which("etcd") is not None, "etcd (etcd-server)")
    directory = tmp_path_factory.mktemp("guarded")
    cluster = Cluster(directory, 1, tls=Certificates(directory))
    try:
        set_up_users(cluster.members[0])
        yield cluster
    finally:
        cluster.close()


def encode(text):
    return b64encode(text.encode()).decode()


def set_up_users(member):
    for name in ("root", "beat", "nobody"):
        member.ask("auth/user/add", name=name, password=f"of-{name}")
    for role in ("root", "legions"):
        member.ask("auth/role/add", name=role)
    keys = {"key": encode("/lowsuper/"), "range_end": encode("/lowsuper0")}
    member.ask("auth/role/grant", name="legions", perm={"permType": "READWRITE", **keys})
    member.ask("auth/user/grant", user="root", role="root")
    member.ask("auth/user/grant", user="beat", role="legions")
    member.ask("auth/enable")


@pytest.fixture
def guarded_arena(guarded, tmp_path):
    arena = ContenderGroup(tmp_path, guarded.urls)
    yield arena
    arena.close()
    arena.check()


def credentials_of(guarded, **changes):
    tls = guarded.tls
    way = {"ca": tls.ca, "certificate": tls.client[0], "key": tls.client[1]}
    # Password verification is slow on the server.
    return {**way, "user": "beat", "password": "of-beat", "ttl": 10.0, **changes}


def test_certificate_and_password_authentication(guarded, guarded_arena):
    first = guarded_arena.enter(**credentials_of(guarded))
    guarded_arena.wait(1)
    first.send("quit")
    first.wait("Over")
    assert "of-beat" not in str(first.drain())


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"password": "of-best"}, "authentication failed, invalid user ID or password"),
        (
            {"user": "nobody", "password": "of-nobody"},
            "server error: etcdserver: permission denied",
        ),
        ({"ca": "other"}, "set legion-etcd-ca to the CA"),
        ({"ca": None}, "set legion-etcd-ca to the CA"),
        ({"certificate": None, "key": None}, "set legion-etcd-cert and legion-etcd-key"),
        ({"certificate": "named"}, "certificates with a common name are rejected"),
    ],
    ids=["password", "permission", "authority", "no authority", "no certificate", "common name"],
)
def test_connection_error_is_reported(guarded, guarded_arena, changes, text):
    if changes.get("ca"):
        changes = {"ca": guarded.tls.other_ca}
    if changes.get("certificate"):
        changes = dict(zip(("certificate", "key"), guarded.tls.named, strict=True))
    first = guarded_arena.enter(**credentials_of(guarded, **changes))
    first.wait("Told", text=text)
    first.wait("View", state="waiting", note=text)
    assert not guarded_arena.entries


@pytest.mark.slow
def test_expired_token_is_renewed(guarded, guarded_arena):
    first = guarded_arena.enter(**credentials_of(guarded))
    guarded_arena.wait(1)
    member = guarded.members[0]
    # Tokens are in the memory of the server.
    member.kill()
    member.start()
    lease = first.wait("Lease")
    end = now_boot() + int(9.5 * SECOND)
    while lease["until"] < end:
        lease = first.wait("Lease")
    assert len(guarded_arena.of("up")) == 1


@pytest.mark.slow
def test_legion_survives_creation_of_etcd_users(tmp_path):
    need(shutil.which("etcd") is not None, "etcd (etcd-server)")
    cluster = Cluster(tmp_path, 1)
    arena = ContenderGroup(tmp_path, cluster.urls)
    try:
        # Password verification is slow on the server.
        node = arena.enter(user="beat", password="of-beat", ttl=10.0)
        arena.wait(1)
        set_up_users(cluster.members[0])
        # The node continues with a lease requested later, which ends one second before its TTL.
        end = now_boot() + 9 * SECOND
        while node.wait("Lease")["until"] < end:
            pass
        assert len(arena.of("up")) == 1
        assert not arena.of("down"), arena.entries
        arena.check()
    finally:
        arena.close()
        cluster.close()


# Other etcd versions, simulated from their documented responses.

GONE = "etcdserver: requested lease not found"
NO_USERS = "etcdserver: authentication is not enabled"
OLD_TOKEN = "etcdserver: invalid auth token"


class Mock(BaseHTTPRequestHandler):
    """A server that sends canned responses and records the requests."""

    def do_POST(self):
        size = int(self.headers["Content-Length"])
        self.server.requests.append(
            (self.path, self.headers["Authorization"], self.rfile.read(size))
        )
        status, answer = self.server.answers[self.path.removeprefix("/v3/")].pop(0)
        data = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


@pytest.fixture
def mock():
    with ThreadingHTTPServer(("127.0.0.1", 0), Mock) as server:
        server.requests, server.answers = [], {}
        thread = Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def query_mock(mock, request, **answers):
    """Return the parsed result of a response; `lease_revoke` is the one for lease/revoke."""
    mock.answers = {name.replace("_", "/"): list(each) for name, each in answers.items()}
    etcd = EtcdSpec(
        (f"http://127.0.0.1:{mock.server_port}",), 15 * SECOND, user="u", password=Secret("p")
    )
    rules = ElectionConfig("l", 1, "node", "uuid", etcd.servers, etcd.ttl, 0)
    gateway = EtcdClient(SharedClientState(etcd, rules), rules, 4096, print)
    try:
        return gateway.execute(PendingRequest(7, 0, 0, SECOND, request))
    finally:
        gateway.close()


def error_of_3_6(status, code, message):
    return status, {"code": code, "message": message}


def error_of_3_5(status, code, message):
    return status, {"error": message, "code": code, "message": message}


@pytest.mark.parametrize("say", [error_of_3_5, error_of_3_6])
def test_errors_mean_the_same_in_each_version(mock, say):
    no_users = say(400, 9, NO_USERS)
    assert query_mock(
        mock, RevokeLease(5), auth_authenticate=[no_users], lease_revoke=[say(404, 5, GONE)]
    ) == RequestDone(7)
    assert query_mock(
        mock, KeepAlive(5), auth_authenticate=[no_users], lease_keepalive=[say(404, 5, GONE)]
    ) == RequestFailed(7, "lease not found", 5)
    granted = 200, {"header": {"cluster_id": "1", "revision": "2"}, "ID": "9", "TTL": "15"}
    tokens = [(200, {"token": "old"}), (200, {"token": "new"})]
    again = [say(401, 16, OLD_TOKEN), granted]
    mock.requests.clear()
    assert query_mock(
        mock, GrantLease(15), auth_authenticate=tokens, lease_grant=again
    ) == LeaseGranted(7, 9)
    assert [token for path, token, _ in mock.requests if path.endswith("grant")] == ["old", "new"]
    busy = say(503, 14, "etcdserver: no leader")
    found = query_mock(mock, GrantLease(15), auth_authenticate=[no_users], lease_grant=[busy])
    assert found == RequestFailed(7, "server error: etcdserver: no leader")


def test_token_from_before_a_change_of_the_users_is_replaced(mock):
    outdated = 500, {"code": 2, "message": "auth: revision in header is old"}
    granted = 200, {"header": {"cluster_id": "1"}, "ID": "9"}
    tokens = [(200, {"token": "old"}), (200, {"token": "new"})]
    found = query_mock(
        mock, GrantLease(15), auth_authenticate=tokens, lease_grant=[outdated, granted]
    )
    assert found == LeaseGranted(7, 9)


@pytest.mark.slow
def test_error_of_a_stream_is_an_object(mock):
    error = {"error": {"code": 5, "message": GONE}}
    for status in (200, 404):
        found = query_mock(
            mock,
            KeepAlive(5),
            auth_authenticate=[error_of_3_6(400, 9, NO_USERS)],
            lease_keepalive=[(status, error)],
        )
        assert GONE.partition(": ")[2] in found.reason or "lease not found" in found.reason


def test_watch_ends_by_itself_while_the_lord_keeps_renewing(cluster):
    config = ElectionConfig("watched", 1, "n", "uuid", (cluster.urls[0],), 100 * SECOND, 0)
    shared = SharedClientState(EtcdSpec(config.servers, config.ttl), config)
    heartbeats, results = [], []
    lord = EtcdClient(shared, config, 0, print)
    watcher = EtcdClient(shared, config, 0, heartbeats.append)

    def send(client, request, timeout=config.ttl):
        return client.execute(PendingRequest(1, 0, 0, timeout, request))

    with contextlib.closing(lord), contextlib.closing(watcher):
        send(lord, GrantLease(100))
        watch = WatchKeys(send(lord, ClaimLordKey(1, 0)).revision)
        thread = Thread(
            target=lambda: results.append(send(watcher, watch, 6 * SECOND)), daemon=True
        )
        thread.start()
        deadline = now_boot() + 30 * SECOND
        while thread.is_alive() and now_boot() < deadline:
            send(lord, RenewLordKey(1))
            thread.join(0.1)
    assert results == [WatchEnded(1)]
    assert heartbeats


def test_checks_recognize_a_compacted_and_a_full_database_without_writing(tmp_path):
    need(shutil.which("etcd") is not None, "etcd (etcd-server)")
    with contextlib.ExitStack() as stack:
        (server,) = stack.enter_context(contextlib.closing(Cluster(tmp_path, 1))).members
        config = ElectionConfig("l", 1, "n", "uuid", (server.url,), 100 * SECOND, 0)
        client = EtcdClient(
            SharedClientState(EtcdSpec(config.servers, config.ttl), config), config, 0, print
        )
        stack.callback(client.close)

        def send(request):
            return client.execute(PendingRequest(1, 0, 0, config.ttl, request))

        send(GrantLease(100))
        assert send(CheckSpace()) == RequestDone(1)
        header = server.ask("kv/put", key="YQ==")["header"]
        assert header["revision"] == "2"
        assert not send(CheckHistory()).is_compacted
        server.ask("kv/compaction", revision=2)
        assert send(CheckHistory()).is_compacted
        server.ask(
            "maintenance/alarm", action="ACTIVATE", alarm="NOSPACE", memberID=header["member_id"]
        )
        assert send(CheckSpace()).is_full
        assert send(GrantLease(100)).is_full
