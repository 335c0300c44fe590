"""A second signal spares a waiting smart daemon in a jail, but a request to kill does not."""

from __future__ import annotations

import signal

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import needs_root, wait_file

pytestmark = needs_root

# Each daemon notes its stop signal, and goes on running.
STACK = """\
[uwsgi]
unshare = fs,pid
[daemon:db]
command = sh {T}/deaf.sh db
pidfile = {T}/db.pid
daemonize = true
ready = exec:test -e db.up
stop_timeout = 600
[daemon:worker]
command = sh {T}/deaf.sh worker
ready = exec:test -e worker.up
stop_timeout = 600
requires = db
"""
# It delays the stop of the others until the test lets it exit.
GATE = """\
[daemon:gate]
command = trap '' TERM; touch gate.up; until test -e leave; do sleep 0.02; done
ready = exec:test -e gate.up
stop_timeout = 600
requires = worker
"""
DEAF = 'trap "touch $1.stopping" TERM; touch $1.up; while :; do sleep 1000 & wait; done'


@pytest.fixture
def path(masters):
    masters.allow_survivors()
    (masters.directory / "deaf.sh").write_text(DEAF)
    return masters.write(STACK)


def test_only_the_third_signal_kills_the_smart_daemon(masters, path):
    master = masters.launch(str(path)).wait_ready()
    master.signal(signal.SIGINT)
    wait_file(masters.directory / "worker.stopping")
    master.signal(signal.SIGTERM)
    master.wait_event("DaemonStopped", name="worker")
    wait_file(masters.directory / "db.stopping")
    assert not master.has_event("DaemonKilled", name="db")
    master.signal(signal.SIGQUIT)
    master.wait()


def test_shutdown_with_kill_spares_nothing(masters, path):
    master = masters.launch(str(path)).wait_ready()
    with Client(socket_of(masters)) as client:
        client.done("shutdown", kill=True)
    master.wait_event("DaemonKilled", name="db")
    assert master.wait() == 0


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["timeout", "request"])
def test_waiting_client_learns_of_a_kill_that_it_did_not_request(masters, path, cause):
    masters.write((STACK.replace("600", "100ms") if cause == "timeout" else STACK) + GATE)
    master = masters.launch(str(path)).wait_ready()
    with Client(socket_of(masters)) as client:
        client.send(b'{"do":"shutdown","wait":true}\n')
        while not client.next()["waiting"]:
            pass  # the request has yet to reach the jailed master
        (masters.directory / "leave").touch()
        if cause == "request":
            wait_file(masters.directory / "worker.stopping")
            with Client(socket_of(masters)) as other:
                other.done("shutdown", kill=True)
        responses = list(iter(client.next, None))
    assert any("worker" in each.get("killed", ()) for each in responses), responses
    assert master.wait() == 0


def test_second_signal_to_run_spares_nothing(masters, path):
    master = masters.launch("run", str(path), "--", "sh", "-c", "touch began; exec sleep 1000")
    wait_file(masters.directory / "began")
    master.signal(signal.SIGINT)
    wait_file(masters.directory / "worker.stopping")
    master.signal(signal.SIGTERM)
    master.wait_event("DaemonKilled", name="db")
    master.wait()
