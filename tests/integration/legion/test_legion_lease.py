"""The lease covers lifecycle commands, its loss fails no daemon, and a failed lord can resign."""

from __future__ import annotations

import os
import re
import signal
import subprocess

import pytest

from tests.support.control import Client, socket_of
from tests.support.events import REEXECUTED
from tests.support.legion.legion_faults import start_etcd
from tests.support.legion.legions import POLL, TOLERANCE, freeze, thaw
from tests.support.masters import PROGRAM, RUNTIME, needs_root, wait_gone, wait_text
from tests.support.polling import attempts

pytestmark = [needs_root, pytest.mark.timing]

TAKEOVER = 4 * TOLERANCE
RESIGNS = "restart = never\non_give_up = resign"
ETCD_NODES = {"udp": (), "etcd": (3,), "etcd-cluster": (1, 2, 3)}


@pytest.fixture(params=["udp", "etcd"])
def either(request, legion):
    """Yield a legion for each protocol."""
    nodes = ETCD_NODES[request.param]
    servers = start_etcd(legion, *nodes) if nodes else {}
    legion.options["etcd"] = ",".join(server.url for server in servers.values())
    yield legion
    for server in servers.values():
        server.kill()


def job(keys, command="sleep 600", options=""):
    return f"{options}\n[daemon:job]\nlegion = l\ncommand = {command}\n{keys}\n"


def begin(legion, first, others=""):
    """Start three nodes, and wait until the first is the lord."""
    for number in legion.wire.places:
        legion.start(number, valor=40 - 10 * number, more=first if number == 1 else others)
    legion.journal.wait(1, 60)
    wait_lord(legion, 1)


def ask(legion, number, verb, *names, **fields):
    with Client(socket_of(legion.masters, f"node{number}")) as client:
        return client.done(verb, *names, **fields)


def read_legion(legion, number):
    return next(iter(ask(legion, number, "legion")["legions"]), {"state": "", "nodes": []})


def wait_lord(legion, number):
    for _ in attempts(f"node {number} is not the lord", TAKEOVER):
        legion.pass_time(0.1)
        if read_legion(legion, number)["state"] == "lord":
            break


def wait_valor(legion, number, valor):
    for _ in attempts(f"node {number} does not have valor {valor}", TAKEOVER, POLL):
        if [node["valor"] for node in read_legion(legion, number)["nodes"][:1]] == [valor]:
            break


def run_client(legion, *arguments, node="node1"):
    environment = {**os.environ, RUNTIME: str(legion.masters.runtime)}
    command = [*PROGRAM, arguments[0], "-n", node, *arguments[1:]]
    return subprocess.Popen(
        command,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def hanging(path):
    """Return a command that writes its PID to a file and never exits."""
    script = path.with_suffix(".sh")
    script.write_text(f"trap '' TERM; echo $$ > {path}; exec sleep 600\n")
    return f"sh {script}"


def is_running(pid):
    return os.path.exists(f"/proc/{pid}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "domain"), [("pre_start", "shim"), ("reload_command", "cgroup"), ("post_stop", "auto")]
)
def test_command_of_a_hung_master_is_killed_before_the_takeover(legion, tmp_path, key, domain):
    path = tmp_path / "pid"
    begin(legion, job(f"{key} = {hanging(path)}", options=f"kill-domain = {domain}"))
    client = None
    if key != "pre_start":
        legion.nodes[1].wait_started("job")
        client = run_client(legion, "reload" if key == "reload_command" else "stop", "job")
    pid = int(wait_text(path, r"\d+")[0])
    freeze(legion.nodes[1].pid)
    try:
        wait_lord(legion, 2)
        assert not is_running(pid)
    finally:
        thaw(legion.nodes[1].pid)
        if client is not None:
            client.communicate()


@pytest.mark.slow
@pytest.mark.parametrize("key", ["ready", "health"])
def test_probe_of_a_hung_master_is_killed_before_the_takeover(legion, tmp_path, key):
    path, alert = tmp_path / "pid", tmp_path / "alert"
    health = "health_grace = 0.1\nhealth_fails = 1" if key == "health" else ""
    begin(legion, job(f"{key} = exec:{hanging(path)}\n{health}\non_failure = touch {alert}"))
    pid = int(wait_text(path, r"\d+")[0])
    freeze(legion.nodes[1].pid)
    try:
        wait_lord(legion, 2)
        assert not is_running(pid)
    finally:
        thaw(legion.nodes[1].pid)
    legion.nodes[1].wait_event("LeadershipLost")
    assert legion.nodes[1].stop() == 0
    assert not alert.exists()


@pytest.mark.slow
def test_exec_commands_end_with_the_lease_that_a_reexec_keeps_renewing(legion, tmp_path):
    paths = tmp_path / "first", tmp_path / "second"
    begin(legion, job(""))
    legion.nodes[1].wait_started("job")
    clients = [run_client(legion, "exec", "job", "--", *hanging(each).split()) for each in paths]
    pids = [int(wait_text(each, r"\d+")[0]) for each in paths]
    ask(legion, 1, "reexec")
    legion.pass_time(TOLERANCE + 1)
    assert all(map(is_running, pids))
    freeze(legion.nodes[1].pid)
    try:
        wait_lord(legion, 2)
        assert not any(map(is_running, pids))
    finally:
        thaw(legion.nodes[1].pid)
    for client in clients:
        client.communicate(timeout=TAKEOVER)
        assert client.returncode == 128 + signal.SIGKILL


@pytest.mark.slow
def test_reexec_that_outlasts_the_lease_succeeds_with_a_warning(legion, tmp_path, monkeypatch):
    gate = tmp_path / "gate"
    (tmp_path / "sitecustomize.py").write_text(
        "import os\n"
        f"if os.getenv('LOWSUPER_REEXEC', '').startswith('resume') and os.path.exists('{gate}'):\n"
        f"    open('{gate}').read()\n"
    )
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(tmp_path))
        local = "[daemon:local]\ncommand = sleep 600"
        lord = legion.start(1, quorum=1, more=job(local, hanging(tmp_path / "pid")))
    pid = int(wait_text(tmp_path / "pid", r"\d+")[0])
    assert "lost_leases" not in ask(legion, 1, "reexec")["instance"]
    lord.wait_line(REEXECUTED)
    os.mkfifo(gate)
    client = run_client(legion, "reexec", "-q")
    with gate.open("w"):
        gate.unlink()
        wait_gone(pid)
    assert "legion l " in client.communicate(timeout=TAKEOVER)[0]
    assert client.returncode == 0
    assert ask(legion, 1, "hello")["instance"]["lost_leases"] == ["l"]
    assert not re.search(REEXECUTED, lord.wait_line("now running .*")[0])
    assert ask(legion, 1, "status", "local")["daemons"][0]["pid"] == lord.pid_of("local")
    lord.kill()


def test_graceful_handover_ends_an_exec_command(legion, tmp_path):
    path = tmp_path / "pid"
    begin(legion, job(RESIGNS))
    legion.nodes[1].wait_started("job")
    client = run_client(legion, "exec", "job", "--", *hanging(path).split())
    pid = int(wait_text(path, r"\d+")[0])
    ask(legion, 1, "signal", "job", signal=signal.SIGKILL)
    wait_lord(legion, 2)
    assert not is_running(pid)
    client.communicate(timeout=TAKEOVER)


@pytest.mark.slow
def test_fence_of_a_command_is_renewed_across_a_reexec(legion, tmp_path):
    path = tmp_path / "pid"
    begin(legion, job(f"pre_start = {hanging(path)}"))
    pid = int(wait_text(path, r"\d+")[0])
    ask(legion, 1, "reexec")
    legion.pass_time(TOLERANCE + 1)
    assert is_running(pid)
    legion.nodes[1].kill()
    wait_gone(pid)


@pytest.mark.slow
def test_killed_daemon_has_not_failed_and_its_post_stop_knows_of_the_loss(either, tmp_path):
    path, alert, script = tmp_path / "lease", tmp_path / "alert", tmp_path / "post"
    script.write_text(f"echo $LOWSUPER_LEGION_LEASE >> {path}\n")
    keys = f"restart = never\non_give_up = exit\non_failure = touch {alert}"
    begin(either, job(f"{keys}\npost_stop = sh {script}\nstop_command = touch {alert}"))
    either.nodes[1].wait_started("job")
    freeze(either.nodes[1].pid)
    try:
        wait_lord(either, 2)
    finally:
        thaw(either.nodes[1].pid)
    assert wait_text(path, r"\w+")[0] == "lost"
    wait_lord(either, 1)
    either.nodes[1].wait_started("job")
    assert not alert.exists()
    either.journal.check()


@pytest.mark.slow
def test_graceful_handover_waits_for_post_stop(legion, tmp_path):
    path, script = tmp_path / "order", tmp_path / "post"
    script.write_text(f"sleep 0.5; echo $LOWSUPER_LEGION_LEASE >> {path}\n")
    successor = job(f"pre_start = sh -c 'echo next >> {path}'")
    begin(legion, job(f"post_stop = sh {script}"), successor)
    legion.nodes[1].wait_started("job")
    assert legion.nodes[1].stop() == 0
    legion.nodes[2].wait_started("job")
    assert path.read_text().split() == ["held", "next"]


@pytest.mark.slow
@pytest.mark.parametrize("either", ["udp", "etcd-cluster"], indirect=True)
@pytest.mark.parametrize("direction", ["out", "in"])
def test_one_way_partition_cancels_a_rolling_restart(either, direction):
    begin(either, job("replicas = 2\nmin_uptime = 60s"))
    client = run_client(either, "restart", "--rolling", "job")
    either.nodes[1].wait_event("DaemonStopping", name="job-1")
    pairs = [(1, 2), (1, 3)]
    either.wire.cut(*(pair if direction == "out" else pair[::-1] for pair in pairs))
    output = client.communicate(timeout=TAKEOVER)[0]
    assert client.returncode == 1, output
    assert "lord of legion l" in output
    daemons = ask(either, 1, "status")["daemons"]
    assert {(each["rollout"], each["standby"]) for each in daemons} == {(None, "l")}
    wait_lord(either, 2)
    either.journal.check()


@pytest.mark.slow
def test_why_reports_that_a_failed_daemon_runs_nowhere(legion):
    begin(legion, job("restart = never", "false"), job(""))
    legion.nodes[1].wait_event("DaemonFailed", name="job")
    assert "lord of legion l" in ask(legion, 1, "why", name="job")["decision"]
    for _ in attempts("node 2 knows no lord"):
        if lord := read_legion(legion, 2).get("lord"):
            break
    assert f"{lord} is the lord" in run_client(legion, "why", node="node2").communicate()[0]


@pytest.mark.slow
def test_resigned_nodes_vote_and_return_after_a_reset(either, tmp_path):
    repaired = tmp_path / "repaired"
    broken = job(RESIGNS, f"sh -c 'test -e {repaired} && exec sleep 600'")
    for number in either.wire.places:
        either.start(number, valor=40 - 10 * number, more=broken if number < 3 else job(""))
    either.nodes[3].wait_event("DaemonStarted", name="job", within=60)
    agent = either.agent_of(1)
    ask(either, 1, "reexec")
    ask(either, 1, "apply")
    either.pass_time(TOLERANCE)
    assert read_legion(either, 3)["state"] == "lord"
    assert "reset-failed job" in ask(either, 1, "why", name="job")["decision"]
    repaired.touch()
    ask(either, 1, "reset-failed", "job")
    wait_lord(either, 1)
    assert either.agent_of(1) == agent, "the node's other legions would be disturbed"
    either.journal.check()


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["apply", "reload"])
def test_new_configuration_ends_the_resignation_of_all_nodes(legion, tmp_path, verb):
    for number in legion.wire.places:
        legion.start(number, valor=40 - 10 * number, more=job(RESIGNS, "false"))
    for number in legion.nodes:
        wait_valor(legion, number, 0)
    (tmp_path / "node2.ini").write_text(legion.configure(2, valor=20, more=job(RESIGNS)))
    ask(legion, 2, verb)
    wait_lord(legion, 2)
    legion.journal.check()


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["apply", "reload"])
@pytest.mark.parametrize("is_removed", [True, False])
def test_lord_leaves_with_the_hooks_that_it_joined_with(legion, tmp_path, verb, is_removed):
    path = tmp_path / "released"
    begin(legion, f"legion-unlord = l cmd:echo old >> {path}")
    text = legion.configure(1, valor=30, more=f"legion-unlord = l cmd:echo new >> {path}")
    if is_removed:
        text = "[daemon:other]\ncommand = sleep 600\n"
    (legion.masters.directory / "node1.ini").write_text(text)
    ask(legion, 1, verb)
    wait_text(path, "^old$")
    wait_lord(legion, 2 if is_removed else 1)
    legion.journal.check()


@pytest.mark.slow
def test_lord_keeps_its_lease_during_a_long_shutdown(either, tmp_path):
    """Each command ends within its timeout, but together they outlast a lease."""
    path, script = tmp_path / "order", tmp_path / "post"
    script.write_text(f"sleep 0.3; echo $LOWSUPER_LEGION_LEASE >> {path}\n")
    count = int(TOLERANCE / 0.3) + 2
    chain = "".join(
        f"[daemon:d{n}]\nlegion = l\ncommand = sleep 600\npost_stop = sh {script}\n"
        f"requires = {f'd{n - 1}' if n else 'job'}\n"
        for n in range(count)
    )
    begin(either, job("") + chain, job(f"pre_start = sh -c 'echo next >> {path}'"))
    ask(either, 1, "wait", f"d{count - 1}", **{"for": "ready"})
    path.write_text("")  # another node may have been the lord before the first one
    assert either.nodes[1].stop() == 0
    wait_text(path, "^next$")
    assert path.read_text().split()[: count + 1] == ["held"] * count + ["next"]


@pytest.mark.slow
def test_post_stop_continues_after_the_lease_has_killed_a_command(legion, tmp_path):
    path, script, pid = tmp_path / "lease", tmp_path / "post", tmp_path / "pid"
    script.write_text(f"echo $LOWSUPER_LEGION_LEASE >> {path}\n")
    command = hanging(tmp_path / "main")
    begin(legion, job(f"post_stop = {hanging(pid)}\npost_stop = sh {script}", command))
    wait_text(tmp_path / "main", r"\d+")
    legion.wire.cut((1, 2), (1, 3))
    assert wait_text(path, r"\w+", TAKEOVER)[0] == "lost"


@pytest.mark.slow
def test_post_stop_that_the_lease_has_killed_is_not_repeated(legion, tmp_path):
    path, script = tmp_path / "lease", tmp_path / "post"
    pid, released = tmp_path / "pid", tmp_path / "released"
    script.write_text(f"echo $LOWSUPER_LEGION_LEASE >> {path}; exec {hanging(pid)}\n")
    command = f"sleep 600 & trap 'sleep 0.2; exit' TERM; echo up >{tmp_path}/up; wait"
    hook = f"legion-unlord = l cmd:sleep 0.5; echo released >> {released}"
    begin(legion, job(f"post_stop = sh {script}", command, hook))
    wait_text(tmp_path / "up", "up")
    for each in (path, released):
        each.write_text("")  # the node may have been the lord before
    legion.wire.cut((1, 2), (1, 3))
    wait_lord(legion, 2)
    assert not is_running(int(pid.read_text())), "it could still write to shared storage"
    legion.nodes[1].wait_event("DaemonCommandFailed", name="job")
    wait_text(released, "released")  # unlike post_stop, the hook outlasts the lease
    assert path.read_text() == "held\n"


@pytest.mark.slow
def test_why_reports_that_a_daemon_with_a_failed_dependency_runs_nowhere(legion):
    local = "[daemon:local]\ncommand = false\ntype = oneshot\nrestart = never"
    begin(legion, job(f"requires = local\n{local}"))
    assert "lord of legion l" in ask(legion, 1, "why", name="job")["decision"]


@pytest.mark.slow
def test_smart_daemon_that_was_started_by_hand_is_replaced(legion, tmp_path):
    path = tmp_path / "job.pid"
    begin(legion, job(f"pidfile = {path}\ndaemonize = true"))
    ask(legion, 1, "wait", "job", **{"for": "ready"})
    ask(legion, 1, "stop", "job")
    ask(legion, 1, "wait", "job", **{"for": "stopped"})  # the stop removes the pidfile
    with subprocess.Popen(["sleep", "600"]) as stranger:
        try:
            path.write_text(f"{stranger.pid}\n")
            run_client(legion, "start", "job").communicate()
            stranger.wait(TAKEOVER)
        finally:
            stranger.kill()
    wait_text(path, rf"^(?!{stranger.pid}$)\d+$")
    ask(legion, 1, "wait", "job", **{"for": "ready"})
    assert legion.nodes[1].stop() == 0


@pytest.mark.slow
def test_lord_and_unlord_hooks_alternate_after_an_agent_crash(legion, tmp_path):
    path = tmp_path / "hooks"
    hooks = "\n".join(f"legion-{each} = l cmd:echo {each} >> {path}" for each in ("lord", "unlord"))
    begin(legion, job("post_stop = sleep 1", hanging(tmp_path / "main"), hooks))
    wait_text(tmp_path / "main", r"\d+")
    os.kill(legion.agent_of(1), signal.SIGKILL)
    wait_text(path, r"^lord$(?s:.*)^lord$", TAKEOVER)
    assert path.read_text().split()[:3] == ["lord", "unlord", "lord"]
