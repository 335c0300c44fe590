"""A failed deployment leaves the other processes on their generation of the configuration."""

from __future__ import annotations

import os
import signal
import socket
import stat
import sys

import pytest

from lowsuper.client import ClientError
from tests.integration.master.test_replicas import SLEEP, connect, pids
from tests.support.control import socket_of
from tests.support.masters import DEADLINE, name_of, read_environ, wait_gone, wait_text
from tests.support.polling import wait_until
from tests.support.ports import free_port


def apply(client, masters, text):
    masters.write(text)
    client.apply(wait=True, timeout=DEADLINE)


def apply_badly(client, masters, text):
    with pytest.raises(ClientError) as error:
        apply(client, masters, text)
    assert error.value.code == "failed"


def wait_replaced(client, name, pid):
    wait_until(lambda: pids(client, name)[name] not in (None, pid), f"{name} is not restarted")
    client.wait(name, "ready", timeout=DEADLINE)
    return pids(client, name)[name]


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


def test_failed_migration_stops_no_replica_and_prevents_no_restart(masters):
    masters.start(site(1))
    with connect(masters) as client:
        before = pids(client, "web")
        apply_badly(client, masters, site(2, migration="false"))
        assert pids(client, "web") == before
        os.kill(before["web-1"], signal.SIGKILL)
        pid = wait_replaced(client, "web-1", before["web-1"])
        assert b"V=1" in read_environ(pid).split(b"\0")


def test_unhealthy_release_reaches_one_replica_and_does_not_end_the_master(masters):
    keys = (
        "health = exec:sh -c 'test $V = 1'\nhealth_every = 0.5s\nrestart = never\non_give_up = exit"
    )
    masters.start(site(1, keys))
    with connect(masters) as client:
        before = pids(client, "web-2")
        apply_badly(client, masters, site(2, keys))
        client.wait("web-1", "stopped", timeout=DEADLINE)
        assert pids(client, "web-2") == before


@pytest.mark.parametrize("command", ["apply", "reload"])
def test_scaling_down_stops_smart_replicas(masters, command):
    base = masters.directory
    text = f"[daemon:web]\n{SLEEP}pidfile = {base}/%(replica).pid\ndaemonize = true\nreplicas = "
    master = masters.start(f"{text}2\n")
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        surplus = pids(client, "web-2")["web-2"]
        masters.write(f"{text}1\n")
        getattr(client, command)()
        wait_gone(surplus)
        client.stop("web")
    assert master.stop() == 0


def test_reload_lets_a_migration_finish_with_its_database(masters):
    base = masters.directory
    os.mkfifo(base / "go")
    (base / "migrate").write_text(
        f"echo begin >> {base}/trace\n[ -e {base}/done ] || read x < {base}/go\n"
        f"touch {base}/done; echo end >> {base}/trace\n"
    )
    masters.begin(
        f"[daemon:db]\n{SLEEP}[daemon:other]\n{SLEEP}"
        f"[daemon:migrate]\ntype = oneshot\nrequires = db\ncommand = sh {base}/migrate\n"
        f"[daemon:web]\n{SLEEP}requires = migrate, db\n"
    )
    wait_text(base / "trace", "begin")
    with connect(masters) as client:
        before = pids(client, "db", "other")
        client.reload()
        wait_replaced(client, "other", before["other"])
        assert pids(client, "db")["db"] == before["db"]
        (base / "go").write_text("\n")
        client.wait("web", "ready", timeout=DEADLINE)
        assert pids(client, "db")["db"] != before["db"]
        assert (base / "trace").read_text().split() == ["begin", "end"] * 2


def test_pre_start_delays_neither_jobs_nor_apply(masters):
    base = masters.directory
    text = (
        f"[daemon:app]\n{SLEEP}pre_start = sleep 1000\nstart_timeout = 1h\n"
        f"[daemon:job]\nevery = 1h\ncommand = echo ran > {base}/job\n"
    )
    masters.begin(text)
    wait_text(base / "job", "ran")
    with connect(masters) as client:
        apply(client, masters, f"{text}[daemon:new]\n{SLEEP}")
        assert client.status("app")["app"].state == "starting"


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


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        ("replicas = 2", "replicas = 1"),
        ("replicas = 2", "overlap = true"),
        ("overlap = true", "replicas = 2"),
    ],
)
def test_removed_processes_serve_until_their_successors_are_proven(masters, good, bad):
    masters.start(f"{WEB}{good}\n")
    with connect(masters) as client:
        name, pid = pids(client).popitem()
        for _ in range(2):
            apply_badly(client, masters, f"{BROKEN}{bad}\n")
            assert pids(client)[name] == pid
            assert name in client.diff()["removed"]
        apply(client, masters, f"{WEB}{good}\n")
        assert pids(client)[name] == pid
        apply(client, masters, f"{WEB}{bad}\nenv = V=2\n")
        wait_gone(pid)


def test_rolling_restart_spares_the_last_replica_of_a_broken_set(masters):
    base = masters.directory
    keys = "replicas = 2\nrestart = never\non_give_up = exit\n"
    masters.start(f"[daemon:web]\ncommand = test -e {base}/bad && exit 1; exec sleep 1000\n{keys}")
    with connect(masters) as client:
        before = pids(client, "web-2")
        wait_until(lambda: all(name_of(pid) == "sleep" for pid in pids(client).values()))
        (base / "bad").touch()
        for names in ("web", "web-2"):
            with pytest.raises(ClientError):
                client.restart(names, rolling=True, timeout=DEADLINE)
        client.reset_failed("*")
        run = client.status("web-1")["web-1"].run
        client.start("web-1", wait=False)
        wait_until(lambda: (x := client.status("web-1")["web-1"]).run > run and not x.is_active)
        assert pids(client, "web-2") == before


def test_single_daemon_is_not_stopped_before_its_migration_has_succeeded(masters):
    masters.start(site(1).replace("replicas = 2", ""))
    with connect(masters) as client:
        before = pids(client, "web")
        apply_badly(client, masters, site(2, migration="false").replace("replicas = 2", ""))
        assert pids(client, "web") == before
        apply(client, masters, site(2).replace("replicas = 2", ""))
        assert pids(client, "web") != before


def test_new_health_check_is_tried_on_one_replica_without_a_restart(masters):
    text = f"{WEB}replicas = 2\nhealth_every = 0.2s\nhealth = exec:"
    masters.start(f"{text}true\n")
    with connect(masters) as client:
        before = pids(client)
        apply(client, masters, f"{text}true again\n")
        assert (pids(client), client.diff()["changed"]) == (before, {})
        apply_badly(client, masters, f"{text}false\n")
        assert pids(client, "web-2")["web-2"] == before["web-2"]
        assert list(client.diff()["changed"]) == ["web-2"]


def test_health_check_that_cannot_run_fails_the_trial(masters):
    text = f"{WEB}replicas = 2\nhealth_every = 0.1s\nhealth = exec:{masters.directory}/missing\n"
    masters.start(text)
    with connect(masters) as client:
        before = pids(client, "web-2")
        with pytest.raises(ClientError) as error:
            client.restart("web", rolling=True, timeout=DEADLINE)
        assert (error.value.code, pids(client, "web-2")) == ("failed", before)


def test_health_check_of_a_trial_is_retried_before_its_interval(masters):
    once = masters.directory / "once"
    masters.start(f"{WEB}overlap = true\nhealth_every = 1h\nhealth = exec:! mkdir {once}; exit\n")
    with connect(masters) as client:
        (old,) = pids(client).values()
        client.restart("web", timeout=DEADLINE)
        wait_gone(old)


def test_successful_exit_after_the_trial_does_not_end_a_rollout(masters):
    gate = masters.directory / "gate"
    gate.touch()
    masters.start(
        "[daemon:worker]\ncommand = trap 'kill -9 $!; wait; exit 0' USR1; "
        "sleep 1000 & echo >&4; wait\n"
        f"ready = fd:4\nmin_uptime = 0.1s\n{WEB}replicas = 2\nready = exec:test -e {gate}\n"
    )
    with connect(masters) as client:
        client.start("*", timeout=DEADLINE)
        gate.unlink()
        response = client.request("restart", names=["worker", "web"], rolling=True)
        wait_until(lambda: client.status("web-1")["web-1"].rollout == "active")
        pid = pids(client, "worker")["worker"]
        os.kill(pid, signal.SIGUSR1)
        wait_replaced(client, "worker", pid)
        gate.touch()
        wait_until(lambda: not any(x.rollout for x in client.status().values()))
        assert client.status("web-2")["web-2"].run > response["runs"]["web-2"]


def test_commands_do_not_wait_for_an_indirect_dependency_that_was_stopped(masters):
    text = f"[daemon:db]\n{SLEEP}[daemon:api]\n{SLEEP}requires = db\n{WEB}requires = api\n"
    masters.start(text)
    with connect(masters) as client:
        client.stop("db")
        with pytest.raises(ClientError) as error:
            client.restart("web", rolling=True, timeout=DEADLINE)
        assert error.value.code == "failed"
        apply_badly(client, masters, f"{text}env = V=2\n")


def test_apply_does_not_move_a_set_whose_dependency_has_refused_the_release(masters):
    api = "[daemon:api]\nreplicas = 2\n"
    masters.start(f"{WEB}replicas = 2\nrequires = api\n{api}{SLEEP}")
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        before, web = pids(client, "web"), f"{WEB}replicas = 2\nrequires = api\nenv = V=2\n"
        apply_badly(client, masters, f"{web}{api}command = false\n")
        wait_until(lambda: all(x.rollout == "skipped" for x in client.status("web").values()))
        assert pids(client, "web") == before
        apply(client, masters, f"{web}{api}{SLEEP}")
        assert set(before.values()).isdisjoint(pids(client, "web").values())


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


def test_smart_replicas_become_overlapping_ones_in_turn(masters):
    keys = f"replicas = 2\npidfile = {masters.directory}/%(replica).pid\ndaemonize = true\n"
    masters.start(f"{WEB}{keys}")
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        before = pids(client, "web-2")
        apply_badly(client, masters, f"{BROKEN}replicas = 2\noverlap = true\n")
        assert pids(client, "web-2") == before
        apply(client, masters, f"{WEB}replicas = 2\noverlap = true\n")
        wait_gone(before["web-2"])


def test_try_restart_skips_a_daemon_whose_dependency_was_stopped(masters):
    masters.start(f"{WEB}[daemon:proxy]\n{SLEEP}requires = web\n")
    with connect(masters) as client:
        client.stop("web")
        client.try_restart("*", timeout=DEADLINE)
        assert not any(pids(client).values())


def test_old_instance_that_serves_alone_is_health_checked(masters):
    sick = masters.directory / "sick"
    keys = f"overlap = true\nhealth = exec:test ! -e {sick}\nhealth_every = 0.1s\n"
    masters.start(f"{WEB}{keys}")
    with connect(masters) as client:
        (old,) = pids(client).values()
        apply_badly(client, masters, f"{BROKEN}{keys}restart = never\n")
        sick.touch()
        wait_gone(old)
        sick.unlink()
        wait_replaced(client, "web", old)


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


def test_old_instance_stops_first_once_a_daemon_no_longer_overlaps(masters):
    text = (
        f"[daemon:web]\ncommand = flock -Fn {masters.directory}/lock sh -c 'echo >&4; sleep 1000'\n"
    )
    text += "ready = fd:4\nmin_uptime = 0.1s\n"
    masters.start(text)
    with connect(masters) as client:
        apply_badly(client, masters, f"{text}overlap = true\nenv = V=2\n")
        apply(client, masters, text)
        assert list(pids(client)) == ["web"]


def test_renamed_set_serves_until_its_successor_is_proven(masters):
    keys = f"replicas = 2\nlisten = {masters.directory}/socket\n"
    masters.start(f"{WEB}{keys}")
    with connect(masters) as client:
        before = pids(client)
        apply_badly(client, masters, f"{BROKEN}{keys}".replace(":web", ":app"))
        assert pids(client, "web") == before
        apply(client, masters, f"{WEB}{keys}".replace(":web", ":app"))
        for pid in before.values():
            wait_gone(pid)


def test_name_selects_the_replicas_while_the_single_daemon_still_serves(masters):
    listen = f"listen = {masters.directory}/socket\n"
    masters.start(f"{WEB}{listen}")
    with connect(masters) as client:
        apply_badly(client, masters, f"{BROKEN}{listen}replicas = 2\n")
        assert "web" in serving(client)
        assert set(client.status("web")) == {"web-1", "web-2"}
        client.stop("web")
        wait_until(lambda: not any(pids(client).values()))


def test_rollback_takes_back_a_removed_dependency(masters):
    good = f"[daemon:db]\n{SLEEP}{WEB}replicas = 2\nrequires = db\n"
    masters.start(good)
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        before = pids(client, "db")
        bad = f"[daemon:cache]\ncommand = sleep 999\n{BROKEN}replicas = 2\nrequires = cache\n"
        apply_badly(client, masters, bad)
        apply(client, masters, good)
        assert pids(client, "db") == before


def test_removed_dependency_can_be_stopped(masters):
    masters.start(f"[daemon:db]\n{SLEEP}{WEB}replicas = 2\nrequires = db\n")
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        (pid,) = pids(client, "db").values()
        apply_badly(client, masters, f"{BROKEN}replicas = 2\n")
        client.stop("db", wait=False)
        wait_gone(pid)


def test_new_health_check_does_not_cancel_a_rolling_restart(masters):
    gate = masters.directory / "gate"
    gate.touch()
    text = f"{WEB}replicas = 2\nready = exec:test -e {gate}\n"
    masters.start(text)
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        before = pids(client)
        gate.unlink()
        client.restart("web", rolling=True, wait=False)
        masters.write(f"{text}health = exec:true\n")
        client.apply()
        gate.touch()
        for pid in before.values():
            wait_gone(pid)


def test_name_of_a_set_does_not_select_its_surplus(masters):
    masters.start(f"{WEB}replicas = 2\n")
    with connect(masters) as client:
        apply_badly(client, masters, f"{BROKEN}replicas = 1\n")
        assert (list(client.status("web")), list(client.status())) == (
            ["web-1"],
            ["web-1", "web-2"],
        )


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


def test_rollback_retires_the_old_instance_of_a_skipped_replica(masters):
    keys = "replicas = 2\noverlap = true\n"
    good = f"[daemon:web]\n{SLEEP}min_uptime = 1s\n{keys}"
    masters.start(good)
    with connect(masters) as client:
        before = pids(client, "web-2")["web-2"]
        apply_badly(client, masters, f"{BROKEN}{keys}")
        client.restart("web-2", wait=False)
        apply(client, masters, good)
        wait_gone(before)


def test_repeated_apply_keeps_a_renamed_set(masters):
    keys = f"replicas = 2\nlisten = {masters.directory}/socket\n"
    masters.start(f"{WEB}{keys}")
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        before = pids(client)
        for _ in range(2):
            apply_badly(client, masters, f"{BROKEN}{keys}".replace(":web", ":app"))
            assert serving(client).items() >= before.items()
        client.stop("app-1", timeout=DEADLINE)
        assert serving(client).items() >= before.items()
        apply(client, masters, f"{WEB}{keys}".replace(":web", ":app"))
        for pid in before.values():
            wait_gone(pid)


def serving(client):
    return {name: x.pid for name, x in client.status().items() if x.is_active and x.ready}


@pytest.mark.parametrize(("name", "keys"), [("web", "replicas = 2"), ("app", "overlap = true")])
def test_old_instance_covers_for_the_successor_of_its_daemon(masters, name, keys):
    listen = f"listen = {masters.directory}/socket\n"
    masters.start(f"{WEB}{listen}overlap = true\n")
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        pid = pids(client)["web"]
        apply_badly(client, masters, f"{BROKEN}{listen}overlap = true\n")
        apply_badly(client, masters, f"{BROKEN}{listen}{keys}\n".replace(":web", f":{name}"))
        assert pid in serving(client).values()
        apply(client, masters, f"{WEB}{listen}{keys}\n".replace(":web", f":{name}"))
        wait_gone(pid)


def test_renamed_set_outlasts_the_daemon_that_required_it(masters):
    keys = f"replicas = 2\nlisten = {masters.directory}/socket\n"
    user = f"[daemon:user]\n{SLEEP}overlap = true\nmin_uptime = 0.1s\n"
    masters.start(f"{WEB}{keys}{user}requires = web\n")
    with connect(masters) as client:
        client.wait("user", "ready", timeout=DEADLINE)
        before, pid = pids(client, "web"), pids(client)["user"]
        apply_badly(client, masters, f"{BROKEN}{keys}{user}env = V=2\n".replace(":web", ":app"))
        wait_until(lambda: pid not in pids(client).values(), "the old process stays")
        assert serving(client).items() >= before.items()


@pytest.mark.parametrize("keys", ["replicas = 2", "overlap = true"])
@pytest.mark.parametrize("own_keys", ["", "overlap = true"])
def test_single_daemons_stay_if_their_dependency_refuses_the_release(masters, keys, own_keys):
    def stack(web, version):
        common = f"{SLEEP}min_uptime = 0.1s\nenv = V={version}\n{own_keys}\n"
        return (
            f"[daemon:edge]\n{common}requires = proxy\n[daemon:proxy]\n{common}requires = web\n"
            f"{web}env = V={version}\n{keys}\n"
        )

    masters.start(stack(WEB, 1))
    with connect(masters) as client:
        client.wait("edge", "ready", timeout=DEADLINE)
        before = {name: pids(client)[name] for name in ("proxy", "edge")}
        apply_badly(client, masters, stack(BROKEN, 2))
        wait_until(lambda: client.status("edge")["edge"].rollout != "queued")
        assert serving(client).items() >= before.items()
        apply(client, masters, stack(WEB, 2))
        for pid in before.values():
            wait_gone(pid)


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


@pytest.mark.parametrize("command", ["apply", "reload"])
def test_scaling_does_not_start_a_stopped_daemon(masters, command):
    masters.start(WEB)
    with connect(masters) as client:
        client.stop("web", timeout=DEADLINE)
        for keys in ("replicas = 2", "replicas = 3", "", "replicas = 2"):
            masters.write(f"{WEB}{keys}\n")
            getattr(client, command)(wait=True)
            assert {each.state for each in client.status().values()} == {"stopped"}
        client.start("web-1", timeout=DEADLINE)
        apply(client, masters, f"{WEB}replicas = 3\n")
        assert set(serving(client)) == {"web-1", "web-3"}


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


def test_renamed_set_waits_for_the_successor_on_its_socket(masters):
    keys = f"replicas = 2\nlisten = {masters.directory}/socket\n"
    masters.start(f"{WEB}{keys}")
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        before = pids(client)
        same_command = f"{WEB}replicas = 1\n".replace(":web", ":admin")
        apply_badly(client, masters, f"{same_command}{BROKEN}{keys}".replace(":web", ":app"))
        wait_until(lambda: client.status()["admin-1"].rollout is None)
        assert serving(client).items() >= before.items()


def test_apply_returns_after_a_trial_that_changes_no_state(masters):
    """Without `min_uptime`, only the master's own timer ends the trial of a single daemon."""
    text = f"[daemon:web]\n{SLEEP}auto_revert = true\nenv = V="
    masters.start(f"{text}1\n")
    with connect(masters) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        apply(client, masters, f"{text}2\n")
        web = client.why("web")
        assert (web.run, web.ready, web.rollout) == (2, True, None)
