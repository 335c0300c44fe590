"""Commands and configuration changes leave a legion's daemons running.

Most tests need no second node: one node without a quorum elects itself.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import time
from pathlib import Path

import pytest

from lowsuper.client import ClientError, connect
from tests.support.control import socket_of
from tests.support.legion.etcd import Certificates
from tests.support.masters import PROGRAM, needs_root, wait_gone, wait_text
from tests.support.polling import wait_until
from tests.support.ports import free_port

pytestmark = needs_root

JOB = "[daemon:job]\nlegion = l\ncommand = /bin/sleep 600\n"


@pytest.fixture
def options():
    """Return the options of a legion with one node."""
    address = f"127.0.0.1:{free_port()}"
    return (
        f"legion = l {address} 10 aes-256-gcm:a-secret-that-is-long-enough\n"
        f"legion-node = l {address}\nlegion-freq = 1\nlegion-tolerance = 30\n"
    )


def configure(address, valor, peer, quorum=2):
    """Return the start of the configuration of one of two nodes."""
    return (
        f"[lowsuper]\nlegion = l {address} {valor} aes-256-gcm:a-secret-that-is-long-enough\n"
        f"legion-node = l {peer}\nlegion-quorum = l {quorum}\n"
        "legion-freq = 1\nlegion-tolerance = 6\n"
    )


def wait_job(control):
    """Wait until the daemon is ready, and return its PID."""
    wait_until(lambda: control.status()["job"].ready, "the daemon is not ready")
    return control.status()["job"].pid


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def test_longer_stop_timeout_and_moved_lines_cause_no_election(masters, options):
    master = masters.start(f"{options}{JOB}stop_timeout = 1\n")
    with connect(socket_of(masters)) as control:
        pid = wait_job(control)
        other = JOB.replace("job", "other")
        masters.write(f"; a new line\n{options}{JOB}stop_timeout = 1\n{other}stop_timeout = 9\n")
        control.apply(wait=True)
        assert control.status()["job"].pid == pid
    master.drain()
    assert not master.find_events("LeadershipLost")


@pytest.mark.slow
def test_apply_that_ends_the_leadership_awaits_no_daemon(masters, options):
    masters.start(options + JOB)
    with connect(socket_of(masters)) as control:
        wait_job(control)
        masters.write(options.replace(" 10 ", " 0 ") + JOB.replace("600", "601"))
        assert not control.request("apply")["runs"]


@pytest.mark.slow
def test_apply_of_a_release_together_with_a_legion_option_is_refused(masters, options):
    masters.start(options + JOB)
    with connect(socket_of(masters)) as control:
        pid = wait_job(control)
        options += "legion-scroll = l new\n"
        masters.write(options + JOB.replace("600", "601"))
        with pytest.raises(ClientError, match="separately"):
            control.apply()
        assert control.status()["job"].pid == pid
        masters.write(f"{options}{JOB}stop_timeout = 1\n")
        control.apply()
        wait_until(lambda: wait_job(control) != pid, "the daemon was not restarted")


@pytest.mark.slow
def test_apply_fails_if_the_leadership_ends_before_its_first_poll(masters, options):
    masters.start(options + JOB)
    with connect(socket_of(masters)) as control:
        wait_job(control)
        job = f"{JOB}ready = file:{masters.directory}/never\n"
        masters.write(options + job)
        response = control.request("apply")
        masters.write(options.replace(" 10 ", " 0 ") + job)
        control.request("apply")
        wait_until(lambda: control.status()["job"].standby, "the node is still the lord")
        with pytest.raises(ClientError, match="no longer the lord"):
            control.await_up(response, time.monotonic() + 10)


@pytest.mark.slow
def test_reload_counts_a_smart_daemon_as_restarted(masters, options):
    smart = f"{JOB}pidfile = {masters.directory}/job.pid\ndaemonize = true\n"
    master = masters.start(options + smart)
    with connect(socket_of(masters)) as control:
        pid = wait_job(control)
    result = masters.run("reload", LOWSUPER_SOCKET=socket_of(masters))
    assert result.stdout.startswith("restarting 1 daemon (")
    wait_gone(pid)
    assert master.stop() == 0


@pytest.mark.slow
@pytest.mark.parametrize("valor", [0, 10])
def test_reload_stops_a_smart_daemon_that_joins_a_legion(masters, options, valor):
    smart = f"{JOB}pidfile = {masters.directory}/job.pid\ndaemonize = true\n"
    options = options.replace(" 10 ", f" {valor} ")
    master = masters.start(options + smart.replace("legion = l\n", ""))
    with connect(socket_of(masters)) as control:
        pid = wait_job(control)
        masters.write(options + smart)
        control.request("reload")
        wait_gone(pid)
        if valor:
            wait_until(lambda: wait_job(control) != pid, "the lord has not started the daemon")
    assert master.stop() == 0


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), [("/bin/", "/missing/"), ("127.0.0.1", "192.0.2.1")])
def test_missing_program_or_legion_address_is_refused(masters, options, old, new):
    masters.start(options + JOB)
    with connect(socket_of(masters)) as control:
        pid = wait_job(control)
        masters.write((options + JOB).replace(old, new, 1))
        with pytest.raises(ClientError, match=new):
            control.apply()
        assert control.status()["job"].pid == pid


@pytest.mark.slow
def test_legion_port_that_another_program_has_bound_is_refused(masters, options):
    masters.start(options + JOB)
    with connect(socket_of(masters)) as control, socket.socket(type=socket.SOCK_DGRAM) as other:
        pid = wait_job(control)
        other.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{other.getsockname()[1]}"
        masters.write(re.sub(r"127.0.0.1:\d+", address, options) + JOB)
        with pytest.raises(ClientError, match=address):
            control.apply()
        assert control.status()["job"].pid == pid
        masters.write(options.replace("127.0.0.1", "0.0.0.0", 1) + JOB)  # the agent's own port
        control.apply()
        wait_until(lambda: wait_job(control) != pid, "the daemon was not restarted")


@pytest.mark.slow
def test_missing_etcd_certificate_is_refused(masters, options):
    masters.start(options + JOB)
    with connect(socket_of(masters)) as control:
        pid = wait_job(control)
        etcd = f"legion-etcd = l https://127.0.0.1:{free_port()} 30\n"
        masters.write(f"{etcd}legion-etcd-ca = l {masters.directory}/missing.pem\n{JOB}")
        with pytest.raises(ClientError, match=r"missing\.pem"):
            control.apply()
        assert control.status()["job"].pid == pid


@pytest.mark.slow
def test_invalid_etcd_tls_file_is_refused(masters, options):
    tls, invalid = Certificates(masters.directory), masters.directory / "invalid.pem"
    invalid.write_text("not PEM\n")
    files = {"ca": tls.ca, "cert": tls.client[0], "key": tls.client[1]}

    def write(**changes):
        etcd = f"legion-etcd = l https://127.0.0.1:{free_port()} 30\n"
        etcd += "".join(f"legion-etcd-{key} = l {x}\n" for key, x in (files | changes).items())
        return masters.write(f"exec-as-user = true\n{etcd}{JOB}")

    def check(path):
        command = [*PROGRAM, "check", path]
        return subprocess.run(command, capture_output=True, timeout=60, check=False).returncode

    assert check(write(key=tls.named[1])) == os.EX_CONFIG
    assert check(write()) == 0
    master = masters.start(options + JOB)
    with connect(socket_of(masters)) as control:
        pid = wait_job(control)
        for changes in (*({key: invalid} for key in files), {"key": tls.named[1]}):
            write(**changes)
            for request in ("apply", "reload"):
                with pytest.raises(ClientError, match="PEM"):
                    control.request(request)
        assert control.status()["job"].pid == pid
        write()
        control.request("apply")
        wait_gone(pid)
    assert "_ssl" not in Path(f"/proc/{master.pid}/maps").read_text()


@pytest.mark.slow
def test_start_on_a_follower_ends_a_manual_stop(masters, options):
    masters.start(options.replace(" 10 ", " 0 ") + JOB)
    with connect(socket_of(masters)) as control:
        control.request("stop", names=["job"])
        control.request("start", names=["job"])
        with pytest.raises(ClientError, match="not the lord"):
            control.request("start", names=["job"])
        masters.write(options + JOB)
        control.apply()
        wait_job(control)


@pytest.mark.slow
def test_former_lord_refuses_connections(masters, options):
    port = free_port()
    job = f"{JOB}listen = 127.0.0.1:{port}\n"
    masters.start(options + job)
    with connect(socket_of(masters)) as control:
        wait_job(control)
        masters.write(options.replace(" 10 ", " 0 ") + job)
        control.apply()
        wait_until(lambda: not is_listening(port), "the socket is still listening")
        wait_until(lambda: control.request("legion")["legions"][0]["nodes"][0]["valor"] == 0, "")
        control.request("reexec")
    with connect(socket_of(masters)) as control:
        assert not is_listening(port)
        masters.write(options + job)
        control.apply()
        wait_job(control)
        assert is_listening(port)


def test_node_joins_after_its_startup_hooks(masters, options):
    path = masters.directory / "order"
    hooks = f"exec-as-root = sleep 3; echo startup >> {path}\n"
    masters.start(f"{hooks}legion-setup = l cmd:echo legion >> {path}\n{options}{JOB}")
    wait_text(path, "^legion$")
    assert path.read_text().split() == ["startup", "legion"]


@pytest.mark.slow
def test_node_votes_during_its_startup_hooks(masters):
    first, second = f"127.0.0.1:{free_port()}", f"127.0.0.2:{free_port()}"
    path, gate = masters.directory / "order", masters.directory / "gate"
    hooks = f"exec-as-root = until test -e {gate}; do sleep 0.1; done; echo startup >> {path}\n"
    for event in ("setup", "node-joined", "lord"):
        hooks += f"legion-{event} = l cmd:echo {event} >> {path}\n"
    masters.begin(configure(first, 20, second) + hooks + JOB, name="slow.ini")
    masters.begin(configure(second, 10, first) + JOB, name="other.ini").wait_started("job")
    gate.touch()
    wait_text(path, "^lord$")
    assert path.read_text().split()[:3] == ["startup", "setup", "node-joined"]


@pytest.mark.slow
def test_unlord_hook_does_not_wait_for_a_slow_node_hook(masters):
    first, second = f"127.0.0.1:{free_port()}", f"127.0.0.2:{free_port()}"
    path = masters.directory / "order"
    hooks = f"legion-node-joined = l cmd:echo joined >> {path}; exec sleep 600\n"
    for event in ("unlord", "death"):
        hooks += f"legion-{event} = l cmd:echo {event} >> {path}\n"
    lord = masters.begin(configure(first, 20, second, quorum=1) + hooks + JOB, name="lord.ini")
    lord.wait_started("job")
    masters.begin(configure(second, 0, first, quorum=1), name="other.ini")
    wait_text(path, "^joined$")
    assert lord.stop() == 0
    assert path.read_text().split() == ["joined", "unlord"]
    assert "legion-death" in lord.text


@pytest.mark.slow
def test_removing_a_hung_lord_hook_lets_the_daemons_start(masters, options):
    path, script = masters.directory / "pid", masters.directory / "hook"
    script.write_text(f"echo $$ > {path}; exec sleep 600\n")
    masters.start(f"legion-lord = l cmd:sh {script}\n{options}{JOB}")
    pid = int(wait_text(path, r"\d+")[0])
    masters.write(options + JOB)
    with connect(socket_of(masters)) as control:
        assert "legion-lord" in control.request("why", name="job")["decision"]
        with pytest.raises(ClientError, match="legion-lord"):
            control.request("start", names=["job"])
        control.apply()
        wait_gone(pid)
        wait_job(control)


@pytest.mark.slow
def test_successor_that_was_started_by_hand_is_replaced(masters, options):
    path = masters.directory / "job.pid"
    master = masters.start(f"{options}{JOB}pidfile = {path}\ndaemonize = true\n")
    with connect(socket_of(masters)) as control:
        old = wait_job(control)
        time.sleep(0.05)  # a successor must be younger, in clock ticks
        with subprocess.Popen(["/bin/sleep", "600"]) as successor:
            try:
                path.with_suffix(".new").write_text(f"{successor.pid}\n")
                path.with_suffix(".new").rename(path)
                wait_until(lambda: successor.poll() is not None, "it still runs", master=master)
            finally:
                successor.kill()
        wait_until(lambda: wait_job(control) not in (old, successor.pid), master=master)
    assert master.stop() == 0


def test_run_that_is_due_before_the_election_is_reported_and_not_started(masters, options):
    options = options.replace("legion-freq = 1", "legion-freq = 3")
    master = masters.start(options.replace(" 10 aes", " 0 aes"))  # an arbiter is never elected
    due = int(time.time()) + 4
    # The zone's offset turns that second into a full minute.
    zone = f"env = TZ=AAA0:00:{due % 60:02}\n"
    schedule = time.strftime("%M %H * * *", time.gmtime(due))
    masters.write(f"{options}{zone}{JOB}at = {schedule}\non_failure = echo alert $FAILED_REASON\n")
    with connect(socket_of(masters)) as control:
        control.apply(wait=True)  # the election takes six seconds
        master.wait_output("^alert job-missed$")
        master.expect_no_event("DaemonStarted", name="job")
        assert [each.reason for each in control.problems()] == ["job-missed"]
        control.reset_failed("job")
        assert not control.problems()
