"""A failed deployment leaves the other processes on their generation of the configuration."""

from __future__ import annotations

import os
import signal
import socket
import stat
import sys

import pytest

from lowsuper.client import ClientError
from tests.support.control import socket_of
from tests.support.live.deployments import (
    SLEEP,
    apply,
    apply_badly,
    connect,
    pids,
    serving,
    wait_replaced,
)
from tests.support.masters import DEADLINE, wait_gone, wait_text
from tests.support.polling import wait_until
from tests.support.ports import free_port


def release(base, name, umask, keys=""):
    """Return a release that differs in the master's settings; one without a directory fails."""
    (base / name).mkdir(exist_ok=True)
    (base / name / "env").write_text(f"FILE={name}\n")
    (base / name / "app").write_text(
        f"[ {name} = old ] || exit 3\n"
        f'echo "$RELEASE $FILE $(umask) $LISTEN_FDS" > {base}/seen.$$; echo >&4; exec sleep 1000\n'
    )
    return (
        f"env = RELEASE={name}\nchdir = {base}/{name}\numask = {umask}\n[daemon:db]\n{SLEEP}"
        f"[daemon:web]\ncommand = sh app\nenvfile = env\nlisten = {base}/{name}.sock\n"
        f"ready = fd:4\nrequires = db\nmin_uptime = 0.1s\n{keys}\n"
    )


def test_every_command_of_a_reverted_daemon_reads_its_own_envfile(masters):
    base = masters.directory
    report = f"printenv FILE >>{base}/files"
    keys = f"auto_revert = true\npre_start = true\npre_start = {report}\nreload_command = +{report}"
    masters.start(release(base, "old", "022", keys))
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        apply_badly(client, masters, release(base, "new", "022", keys))
        client.wait("web", "ready", timeout=DEADLINE)
    assert masters.run("reload", "web").returncode == 0
    assert (base / "files").read_text().split() == ["old", "new", "old", "old"]


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["crash", "dependency", "restart", "reexec"])
def test_skipped_replica_restarts_with_its_generation(masters, cause):
    base = masters.directory
    old = release(base, "old", "027", "replicas = 2")
    masters.start(old)
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        apply_badly(client, masters, release(base, "new", "077", "replicas = 2"))
        pid = pids(client, "web-2")["web-2"]
        if cause == "reexec":
            client.reexec()
        if cause in ("crash", "reexec"):
            os.kill(pid, signal.SIGKILL)
        else:
            client.restart("db" if cause == "dependency" else "web-2", timeout=DEADLINE)
        pid = wait_replaced(client, "web-2", pid)
        assert (base / f"seen.{pid}").read_text().split() == ["old", "old", "0027", "1"]
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(base / "old.sock"))
        assert list(client.diff()["changed"]) == ["web-2"]
        assert client.why("web-2").rollout == "skipped"

        apply(client, masters, old)
        assert pids(client, "web-2")["web-2"] == pid
        assert not client.diff()["changed"]
        assert {each.rollout for each in client.status().values()} == {None}
        assert not (base / "new.sock").exists()


def test_overlap_returns_to_the_old_generation_if_its_process_exits(masters):
    base = masters.directory
    masters.start(release(base, "old", "027", "overlap = true"))
    with connect(masters) as client:
        client.start("web", timeout=DEADLINE)
        pid = pids(client, "web")["web"]
        text = release(base, "old", "027", "overlap = true\nbackoff = 1h")
        apply_badly(client, masters, text.replace("sh app", "false").replace("old.sock", "2.sock"))
        assert stat.S_ISSOCK((base / "old.sock").stat().st_mode)
        assert list(client.diff()["changed"]) == ["web"]
        os.kill(pid, signal.SIGKILL)
        assert (base / f"seen.{wait_replaced(client, 'web', pid)}").exists()


def site(version, web="", migration="true"):
    return (
        f"[daemon:migrate]\ntype = oneshot\nrestart = never\ncommand = {migration}\n"
        f"[daemon:web]\n{SLEEP}env = V={version}\nreplicas = 2\nrequires = migrate\n"
        f"min_uptime = 0.1s\n{web}\n"
    )


def test_restart_by_a_daemon_that_a_reload_is_stopping_returns_at_once(masters):
    base = masters.directory
    (base / "vpn").write_text(
        f"trap '{sys.executable} -m lowsuper restart dns -n {base}/test.ini\n"
        f"echo $? > {base}/status; exit' TERM\necho >&4; sleep 1000 & wait\n"
    )
    masters.start(
        f"[daemon:dns]\n{SLEEP}[daemon:vpn]\ncommand = sh {base}/vpn\nafter = dns\n"
        "ready = fd:4\nstop_group = false\nstop_timeout = 1h\n"
    )
    with connect(masters) as client:
        client.reload()
        wait_text(base / "status", "^[1-9]")


WEB = f"[daemon:web]\n{SLEEP}min_uptime = 0.1s\n"
BROKEN = "[daemon:web]\ncommand = false\n"


def test_health_check_that_cannot_run_fails_the_trial(masters):
    text = f"{WEB}replicas = 2\nhealth_every = 0.1s\nhealth = exec:{masters.directory}/missing\n"
    masters.start(text)
    with connect(masters) as client:
        before = pids(client, "web-2")
        with pytest.raises(ClientError) as error:
            client.restart("web", rolling=True, timeout=DEADLINE)
        assert (error.value.code, pids(client, "web-2")) == ("failed", before)


def test_commands_do_not_wait_for_an_indirect_dependency_that_was_stopped(masters):
    text = f"[daemon:db]\n{SLEEP}[daemon:api]\n{SLEEP}requires = db\n{WEB}requires = api\n"
    masters.start(text)
    with connect(masters) as client:
        client.stop("db")
        with pytest.raises(ClientError) as error:
            client.restart("web", rolling=True, timeout=DEADLINE)
        assert error.value.code == "failed"
        apply_badly(client, masters, f"{text}env = V=2\n")


@pytest.mark.slow
def test_apply_waits_for_a_manual_daemon_that_it_restarts(masters):
    masters.start(f"{WEB}start = manual\n")
    with connect(masters) as client:
        client.start("web", timeout=DEADLINE)
        # The delay is the period in which apply must not return.
        slow = "command = sleep 0.3; echo $$ >{T}/ready; echo >&4; exec sleep 1000\nready = fd:4\n"
        apply(client, masters, f"[daemon:web]\n{slow}start = manual\n")
        assert int((masters.directory / "ready").read_text()) == pids(client)["web"]


def test_apply_fails_with_a_manual_daemon_that_it_restarts(masters):
    masters.start(f"{WEB}start = manual\n")
    with connect(masters) as client:
        client.start("web", timeout=DEADLINE)
        apply_badly(client, masters, f"{BROKEN}start = manual\nmin_uptime = 1m\n")


def test_try_restart_replaces_an_old_process_that_covers_a_failed_one(masters):
    bad = masters.directory / "bad"
    masters.start(
        f"[daemon:web]\ncommand = test -e {bad} && exit 1; echo >&4; exec sleep 1000\n"
        "ready = fd:4\noverlap = true\nrestart = never\nmin_uptime = 0.1s\n"
    )
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        (old,) = pids(client).values()
        bad.touch()
        with pytest.raises(ClientError):
            client.restart("web", timeout=DEADLINE)
        wait_until(lambda: client.status("web")["web"].state == "failed")
        bad.unlink()
        client.try_restart("web", timeout=DEADLINE)
        wait_gone(old)


def test_try_restart_skips_a_daemon_whose_dependency_was_stopped(masters):
    masters.start(f"{WEB}[daemon:proxy]\n{SLEEP}requires = web\n")
    with connect(masters) as client:
        client.stop("web")
        client.try_restart("*", timeout=DEADLINE)
        assert not any(pids(client).values())


@pytest.mark.slow
def test_old_process_cannot_pass_the_trial_on_a_shared_socket(masters):
    base, port = masters.directory, free_port()
    # Whichever process accepts the connection, every third answer is that of a faulty release.
    (base / "app.py").write_text(
        "import itertools, os, socket\n"
        "server = socket.socket(fileno=3)\n"
        "for count in itertools.count(1):\n"
        "    with server.accept()[0] as client:\n"
        "        client.recv(4096)\n"
        f"        is_bad = os.path.exists('{base}/bad') and count % 3 == 0\n"
        "        client.sendall(b'HTTP/1.0 %d X\\r\\n\\r\\n' % (500 if is_bad else 200))\n"
    )
    masters.start(
        f"[daemon:web]\ncommand = {sys.executable} {base}/app.py\nlisten = 127.0.0.1:{port}\n"
        f"health = http://127.0.0.1:{port}/\nhealth_every = 1h\nhealth_grace = 0\n"
        "health_fails = 1\noverlap = true\nmin_uptime = 0.1s\nrestart = never\n"
    )
    with connect(masters) as client:
        client.restart("web", timeout=DEADLINE)
        good = pids(client, "web")["web"]
        (base / "bad").touch()
        with pytest.raises(ClientError) as error:
            client.restart("web", timeout=DEADLINE)
        assert error.value.code == "failed"
        assert good in pids(client).values()


def test_name_selects_the_replicas_while_the_single_daemon_still_serves(masters):
    listen = f"listen = {masters.directory}/socket\n"
    masters.start(f"{WEB}{listen}")
    with connect(masters) as client:
        apply_badly(client, masters, f"{BROKEN}{listen}replicas = 2\n")
        assert "web" in serving(client)
        assert set(client.status("web")) == {"web-1", "web-2"}
        client.stop("web")
        wait_until(lambda: not any(pids(client).values()))


def test_removed_dependency_can_be_stopped(masters):
    masters.start(f"[daemon:db]\n{SLEEP}{WEB}replicas = 2\nrequires = db\n")
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        (pid,) = pids(client, "db").values()
        apply_badly(client, masters, f"{BROKEN}replicas = 2\n")
        client.stop("db", wait=False)
        wait_gone(pid)


def test_name_of_a_set_does_not_select_its_surplus(masters):
    masters.start(f"{WEB}replicas = 2\n")
    with connect(masters) as client:
        apply_badly(client, masters, f"{BROKEN}replicas = 1\n")
        assert (list(client.status("web")), list(client.status())) == (
            ["web-1"],
            ["web-1", "web-2"],
        )


@pytest.mark.slow
def test_apply_waits_for_a_migration_whose_database_it_repairs(masters):
    def text(version, db):
        keys = f"env = V={version}\nrequires = "
        return (
            f"[daemon:db]\ncommand = {db}\nready = fd:4\n{WEB}replicas = 2\n{keys}migrate\n"
            f"[daemon:migrate]\ntype = oneshot\ncommand = true\n{keys}db\n"
        )

    masters.start(text(1, "echo >&4; exec sleep 1000"))
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        apply_badly(client, masters, text(2, "false"))
        apply(client, masters, text(2, "echo >&4; exec sleep 1000"))
        assert client.diff()["changed"] == {}


@pytest.mark.slow
def test_new_replica_cannot_fail_the_health_check_of_an_old_one(masters):
    base, port = masters.directory, free_port()
    # A faulty release takes over the socket, and the old one only accepts connections without it.
    (base / "app.py").write_text(
        "import os, select, socket, time\n"
        "server, is_bad = socket.socket(fileno=3), 'BAD' in os.environ\n"
        "server.setblocking(False)\n"
        f"is_bad and open('{base}/bad', 'w')\n"
        "while select.select([server], [], []):\n"
        f"    if os.path.exists('{base}/bad') and not is_bad:\n"
        "        time.sleep(1000)\n"
        "    try:\n"
        "        with server.accept()[0] as client:\n"
        "            client.recv(4096)\n"
        "            client.sendall(b'HTTP/1.0 %d X\\r\\n\\r\\n' % (500 if is_bad else 200))\n"
        "    except OSError:\n"
        "        pass\n"
    )
    text = (
        f"[daemon:web]\ncommand = {sys.executable} {base}/app.py\nlisten = 127.0.0.1:{port}\n"
        f"health = http://127.0.0.1:{port}/\nhealth_every = 0.1s\nreplicas = 2\n"
    )
    masters.start(f"{text}health_fails = 8\n")
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        pid = pids(client)["web-2"]
        apply_badly(client, masters, f"{text}health_fails = 16\nenv = BAD=1\n")
        assert serving(client)["web-2"] == pid


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    ["command = false\nmin_uptime = 10s", "command = false\ntype = oneshot\nrestart = never"],
)
def test_repeated_apply_fails_until_the_failure_is_resolved(masters, keys):
    text = f"[daemon:db]\n{SLEEP}[daemon:new]\n{keys}\n"
    masters.start(f"[daemon:db]\n{SLEEP}")
    with connect(masters) as client:
        for _ in range(2):
            apply_badly(client, masters, text)
        text += f"[daemon:other]\n{SLEEP}"
        apply(client, masters, text)  # another change has its own result
        apply_badly(client, masters, text)
        client.stop("new", timeout=DEADLINE)
        apply(client, masters, text)


def test_apply_ignores_a_daemon_that_fails_after_its_deployment(masters):
    text = f"[daemon:web]\n{SLEEP}restart = never\nenv = V=2\n"
    masters.start(f"[daemon:web]\n{SLEEP}")
    with connect(masters) as client:
        apply(client, masters, text)
        client.signal("web", "KILL")
        wait_until(lambda: client.status()["web"].state == "failed")
        apply(client, masters, text)


def test_restart_stops_no_daemon_that_a_failed_migration_would_keep_down(masters):
    flag = masters.directory / "fail"
    masters.start(site(1, migration=f"test ! -e {flag}"))
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        before = pids(client, "web")
        flag.touch()
        for command, name in ((client.start, "migrate"), (client.restart, "web")):
            with pytest.raises(ClientError):
                command(name, timeout=DEADLINE)
        assert serving(client) == before
        flag.unlink()
        client.restart(["migrate", "web"], timeout=DEADLINE)


def test_oneshot_that_apply_starts_can_repeat_the_apply(masters):
    masters.start(WEB)
    command = f"{sys.executable} -m lowsuper apply -n {socket_of(masters)}"
    with connect(masters) as client:
        apply(client, masters, f"{WEB}[daemon:sync]\ntype = oneshot\ncommand = {command}\n")


def test_apply_returns_after_a_trial_that_changes_no_state(masters):
    """Without `min_uptime`, only the master's own timer ends the trial of a single daemon."""
    text = f"[daemon:web]\n{SLEEP}auto_revert = true\nenv = V="
    masters.start(f"{text}1\n")
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        apply(client, masters, f"{text}2\n")
        web = client.why("web")
        assert (web.run, web.ready, web.rollout) == (2, True, None)
