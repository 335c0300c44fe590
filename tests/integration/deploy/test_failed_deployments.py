"""What `apply`, `why` and `stop` say and do after a deployment has failed."""

from __future__ import annotations

import json
import sys

import pytest

from tests.support.live.deployments import QUICK, SLEEP, connect, run
from tests.support.masters import DEADLINE
from tests.support.polling import wait_until
from tests.support.ports import free_port

EDITION = "[lowsuper]\nedition = 2\n"
WEB = f"[daemon:web]\n{SLEEP}{QUICK}requires = migrate\n"
CHATTY = "echo listening; while sleep 0.02; do echo GET; echo >>requests; done"
SERVER = """
import contextlib, os, socket

status = 500 if os.path.exists("sick") else 200
listener = socket.socket(fileno=3)
print("listening", flush=True)
while True:
    with listener.accept()[0] as client, contextlib.suppress(OSError):
        client.recv(4096)
        client.sendall(b"HTTP/1.0 %d Status\\r\\n\\r\\n" % status)
"""


def start(masters, text):
    masters.start(EDITION + text)
    with connect(masters) as client:
        client.wait("*", "ready", timeout=DEADLINE)


def install(masters, script):
    (masters.directory / "next").write_text(script)
    (masters.directory / "next").replace(masters.directory / "app.sh")


def fail_migration(masters, backoff, before, after):
    """Deploy a migration that fails. `before` and `after` are the other sections."""
    migrate = f"[daemon:migrate]\ntype = oneshot\nbackoff = {backoff}\ncommand = "
    start(masters, f"[daemon:other]\n{SLEEP}{migrate}true\n{before}")
    install(masters, "echo no such column; exit 7")
    masters.write(f"{EDITION}[daemon:other]\n{SLEEP}{migrate}sh app.sh\n{after}")
    assert run(masters, "apply")[0] == 1


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param("", WEB, id="added"),
        pytest.param(WEB, f"{WEB}env = V=2\n", id="changed", marks=pytest.mark.slow),
        pytest.param(
            WEB, f"{WEB}env = V=2\nstop_first = true\n", id="stop_first", marks=pytest.mark.slow
        ),
        pytest.param("", "", id="alone", marks=pytest.mark.slow),
    ],
)
def test_apply_tries_a_repaired_migration(masters, before, after):
    fail_migration(masters, "30s", before, after)
    install(masters, "echo another error; exit 8")
    code, output = run(masters, "apply", "--json")
    assert code == 1
    assert "another error" in output
    assert "failed_earlier" not in output
    install(masters, "true")
    assert run(masters, "apply", "-q") == (0, "")
    assert run(masters, "is-healthy")[0] == 0


@pytest.mark.slow
def test_rollback_does_not_wait_for_the_retry_of_an_earlier_apply(masters):
    install(masters, "true")
    old = f"[daemon:migrate]\ntype = oneshot\nbackoff = 30s\ncommand = sh app.sh\n{WEB}"
    start(masters, old)
    install(masters, "exit 7")
    assert run(masters, "restart", "migrate")[0] == 1
    masters.write(f"{EDITION}{old}env = V=2\n")
    assert run(masters, "apply")[0] == 1
    install(masters, "touch tried; exit 7")
    masters.write(EDITION + old)
    assert run(masters, "apply", "-q") == (0, "")
    assert run(masters, "apply", "-q") == (0, "")
    assert not (masters.directory / "tried").exists()


@pytest.mark.slow
def test_apply_shows_the_earlier_error_during_a_long_delay(masters):
    fail_migration(masters, "1h", WEB, f"{WEB}env = V=2\n")
    install(masters, "true")
    code, output = run(masters, "apply")
    assert code == 1
    for part in ("lowsuper start migrate", "exited with 7", "no such column"):
        assert part in output
    assert json.loads(run(masters, "apply", "--json")[1])["failed_earlier"]
    assert run(masters, "start", "migrate")[0] == 0
    assert run(masters, "apply", "-q") == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "name"),
    [
        ("overlap = true", "web"),
        ("overlap = true\nlog = web.log", "web"),
        ("replicas = 2\nlog = web.log", "web-1"),
    ],
)
def test_why_shows_the_latest_failure_instead_of_the_old_output(masters, keys, name):
    install(masters, CHATTY)
    web = f"[daemon:web]\ncommand = sh app.sh\nready = log:listening\nbackoff = 1h\n{QUICK}"
    start(masters, f"{web}{keys}\n")
    requests = masters.directory / "requests"
    for error in ("first error", "second error"):
        install(masters, f"echo {error}; exit 1")
        assert run(masters, "restart", "--rolling", "web")[0] == 1
        size = requests.stat().st_size + 40
        wait_until(lambda size=size: requests.stat().st_size > size, "the old process is silent")
        assert error in run(masters, "why", name)[1]
    install(masters, "seq 30; echo listening; exec sleep 1000")
    assert run(masters, "restart", "--rolling", "web")[0] == 0
    assert "second error" not in run(masters, "why", name)[1]


@pytest.mark.slow
def test_stop_does_not_warn_if_the_old_process_has_the_settings_of_the_file(masters):
    port = free_port()
    (masters.directory / "server.py").write_text(SERVER)
    web = f"[daemon:web]\ncommand = {sys.executable} server.py\nready = log:listening\n{QUICK}"
    health = f"health = http://127.0.0.1:{port}/\nhealth_every = 1s\nhealth_grace = 0s\n"
    start(masters, f"{web}overlap = true\nlisten = 127.0.0.1:{port}\n{health}")
    (masters.directory / "sick").touch()
    assert run(masters, "restart", "web")[0] == 1
    with connect(masters) as client:
        assert "warnings" not in client.request("stop", names=["web"])


@pytest.mark.slow
def test_program_that_binds_the_port_of_listen_gets_advice_until_it_is_repaired(masters):
    port = free_port()
    install(masters, f"echo 'address already in use :::{port}'; exit 1")
    web = f"[daemon:web]\ncommand = sh app.sh\nready = log:listening\nbackoff = 1h\n{QUICK}"
    masters.start(f"{EDITION}{web}listen = 127.0.0.1:{port}\nstart = manual\n")
    for subcommand in ("start", "why"):
        assert "example pm2" in run(masters, subcommand, "web")[1]
    install(masters, "echo listening; exec sleep 1000")
    assert run(masters, "start", "web")[0] == 0
    assert "example pm2" not in run(masters, "why", "web")[1]
    assert run(masters, "stop", "web")[0] == 0
    assert "example pm2" not in run(masters, "why", "web")[1]


def test_rolling_restart_names_what_a_replica_is_waiting_for(masters):
    web = f"[daemon:web]\n{SLEEP}{QUICK}replicas = 2\nrequires = db-%(replica)\n"
    start(masters, f"[daemon:db]\n{SLEEP}{QUICK}replicas = 2\n{web}")
    assert run(masters, "stop", "db-1")[0] == 0
    assert run(masters, "start", "web-1")[0] == 1
    status, text = run(masters, "restart", "--rolling", "web-2")
    assert status == 1
    assert "db-1" in text
