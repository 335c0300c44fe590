"""Deployments of code with `release`, the report of a failure, and the checks that precede it."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time

import pytest

from lowsuper.client import ClientError
from lowsuper.client.deployment import await_deployment
from tests.support.control import socket_of
from tests.support.live.deployments import QUICK, SLEEP, connect, run, serving, wait_replaced
from tests.support.masters import DEADLINE, PROGRAM, needs_root, read_environ, wait_file
from tests.support.polling import wait_until
from tests.support.ports import free_port

GOOD, BAD = "echo >&4; exec sleep 1000", "echo bad option; exit 1"
APP = "command = ./app\nready = fd:4\nmin_uptime = 0.1s\n"
WEB = f"[daemon:web]\nrelease = current\n{APP}"
EDITION = "[lowsuper]\nedition = 2\n"


def switch(masters, name, script=None):
    """Point the link at a release, which `script` creates."""
    release, link = masters.directory / name, masters.directory / "current"
    if script is not None:
        release.mkdir()
        (release / "env").write_text(f"V={name}\n")
        (release / "app").write_text(f"#!/bin/sh\n{script}\n")
        (release / "app").chmod(0o755)
    link.unlink(missing_ok=True)
    link.symlink_to(name)
    return str(release)


def start(masters, text, script=GOOD):
    switch(masters, "v1", script)
    masters.start(EDITION + text)
    client = connect(masters)
    client.start("*", timeout=DEADLINE)
    return client


def apply_badly(masters, *options):
    """Return the error object, without the empty groups of its result."""
    code, output = run(masters, "apply", "--json", *options)
    answer = json.loads(output)
    assert code == 1
    return answer | {"result": {key: names for key, names in answer["result"].items() if names}}


def test_only_apply_follows_the_link(masters):
    def find_release():
        web = client.status("web")["web"]
        assert os.readlink(f"/proc/{web.pid}/cwd") == web.release
        assert f"V={web.release[-2:]}".encode() in read_environ(web.pid).split(b"\0")
        return web.release

    with start(masters, f"{WEB}envfile = env\n") as client:
        old, new = find_release(), switch(masters, "v2", GOOD)
        client.reexec()
        pid = serving(client)["web"]
        client.signal("web", "KILL")
        wait_replaced(client, "web", pid)
        assert find_release() == old
        client.restart("web")
        assert (find_release(), len(client.restart_warnings)) == (old, 1)
        assert client.diff()["values"] == [
            {"daemon": "web", "key": "release", "old": old, "new": new}
        ]
        client.apply(wait=True, timeout=DEADLINE)
        client.restart("web")
        assert (find_release(), client.restart_warnings) == (new, [])


@pytest.mark.slow_matrix
@pytest.mark.parametrize("keys", ["chdir = /", "root = /", "image = oci-archive:/x"])
def test_conflicting_settings(masters, keys):
    check = masters.launch("check", str(masters.write(f"{EDITION}{WEB}{keys}\n")))
    assert check.wait() == 78, check.text
    assert "release=current: conflicts" in check.text


@needs_root
def test_users_link_to_a_directory_of_root_fails_only_its_daemon(open_masters):
    switch(open_masters, "v1", GOOD)
    open_masters.directory.chmod(0o755)
    os.lchown(open_masters.directory / "current", 4321, 4321)
    open_masters.start(f"{EDITION}{WEB}restart = never\n[daemon:db]\n{SLEEP}")
    with connect(open_masters) as client:
        assert [*serving(client)] == ["db"]
        assert "uid 4321" in client.why("web").failure


@pytest.mark.slow
@pytest.mark.parametrize("log", ["ring", "web.log"])
def test_failure_reports_the_end_and_the_output_of_the_failed_run(masters, log):
    others = "".join(f"[daemon:{name}]\nrelease = current\n{SLEEP}" for name in ("a", "b"))
    text = f"{WEB}log = {log}\n{others}auto_revert = false\n{QUICK}[daemon:a]\nmin_uptime = 3s\n"
    with start(masters, text, f"seq 100; {GOOD}") as client:
        switch(masters, "v2", BAD)
        answer = apply_badly(masters)
        assert answer["result"] == {"new": ["b"], "old": ["web", "a"]}  # `a` was still on trial
        assert "retry" not in answer["message"]
        assert "bad option" in "".join(client.why("web").lines)
        assert f"{masters.directory}/current" in run(masters, "apply", "-q")[1]


def test_failure_does_not_wait_for_a_daemon_without_a_trial(masters):
    with start(masters, WEB):
        masters.write(f"{EDITION}{WEB}[daemon:slow]\n{SLEEP}ready = fd:4\n")
        switch(masters, "v2", BAD)
        answer = apply_badly(masters, "--timeout", "1000")
        assert answer["result"] == {"old": ["web"], "pending": ["slow"]}


@pytest.mark.slow
@pytest.mark.timing
def test_wait_after_a_failure_ends_at_the_timeout(masters):
    slow = f"[daemon:slow]\n{SLEEP}"
    with start(masters, WEB + slow):
        masters.write(f"{EDITION}{WEB}{slow}ready = fd:4\n")
        switch(masters, "v2", "exit 0")
        answer = apply_badly(masters, "--timeout", "5")
        assert answer["result"] == {"old": ["web"], "pending": ["slow"]}
        assert "min_uptime" in answer["message"]


@pytest.mark.slow
def test_commands_reach_the_old_process_after_a_revert(masters):
    with start(masters, f"{WEB}overlap = true\nreload_command = touch reloaded\n") as client:
        before = client.status("web")["web"]
        switch(masters, "v2", BAD)
        assert apply_badly(masters)["result"] == {"old": ["web"]}
        assert client.why("web").release == before.release
        assert run(masters, "wait", "web", "--stable", "0.1")[0] == 0
        assert run(masters, "restart", "--rolling", "web")[0] == 1
        assert client.status("web")["web"].run == before.run + 1
        client.reload("web")
        wait_file(masters.directory / "v1/reloaded")
        client.signal("web", "KILL")
        wait_replaced(client, "web", before.pid)


@pytest.mark.slow
@pytest.mark.parametrize("is_stopped", [False, True])
def test_restored_file_starts_what_the_deployment_left_failed(masters, is_stopped):
    text = f"[daemon:web]\nchdir = current\n{APP}restart = never\n"
    with start(masters, text) as client:
        switch(masters, "v2", BAD)
        assert client.diff()["directories"] == {"web": "current"}
        masters.write(f"{EDITION}{text}env = V=2\n")
        assert apply_badly(masters)["result"] == {"down": ["web"]}
        if is_stopped:
            client.stop("web")
        switch(masters, "v1")
        masters.write(EDITION + text)
        client.apply(wait=True, timeout=DEADLINE)
        assert bool(serving(client)) != is_stopped


@pytest.mark.slow_matrix
@pytest.mark.parametrize("arguments", [["web"], ["--rolling", "web"], ["db"]], ids=str)
def test_restart_spares_a_daemon_that_cannot_start_again(masters, arguments):
    with start(masters, f"{WEB}requires = db\n[daemon:db]\n{SLEEP}") as client:
        before = serving(client)
        (masters.directory / "v1/app").unlink()
        assert (run(masters, "restart", *arguments)[0], serving(client)) == (1, before)


@pytest.mark.slow_matrix
@pytest.mark.parametrize("is_deleted", [True, False])
@pytest.mark.parametrize("arguments", [["web"], ["db"]], ids=str)
def test_restart_in_the_old_release_needs_its_directory(masters, arguments, is_deleted):
    migrate = "[daemon:migrate]\ntype = oneshot\nrestart = never\nrelease = current\n"
    migrate += "command = test $V = v1\nenvfile = env\n"
    with start(masters, f"{migrate}{WEB}requires = migrate db\n[daemon:db]\n{SLEEP}") as client:
        switch(masters, "v2", GOOD)
        apply_badly(masters)
        before = serving(client)
        if is_deleted:
            shutil.rmtree(masters.directory / "v1")
        assert run(masters, "restart", *arguments)[0] == int(is_deleted)
        assert (serving(client) == before) == is_deleted


@pytest.mark.slow
def test_oneshot_may_rebuild_the_release_of_a_reverted_daemon(masters):
    build = "[daemon:build]\ntype = oneshot\ncommand = test -e v1 || mv saved v1\n"
    with start(masters, f"{build}{WEB}requires = build\n") as client:
        switch(masters, "v2", BAD)
        apply_badly(masters)
        (masters.directory / "v1").rename(masters.directory / "saved")
        pid = serving(client)["web"]
        # A reverted daemon does not wait for oneshots, so its first attempts can fail.
        assert run(masters, "restart", "--no-block", "build", "web")[0] == 0
        wait_until(lambda: serving(client).get("web") not in (None, pid))


@pytest.mark.parametrize(("keys", "code"), [("log_maxsize = 1M", 0), ("", 1)])
def test_restart_needs_the_directory_of_a_log_unless_it_is_rotated(masters, keys, code):
    (logs := masters.directory / "logs").mkdir()
    with start(masters, f"log-mkdir = false\n{WEB}log = logs/web\n{keys}") as client:
        logs.rename(masters.directory / "old")
        assert run(masters, "restart", "web")[0] == code
        assert client.status("web")["web"].ready


@pytest.mark.slow_matrix
@pytest.mark.parametrize("missing", ["env", "app", ""])
def test_migration_that_was_not_executed_gets_no_output(masters, missing):
    migrate = "type = oneshot\nrestart = never\ncommand = ./app\nenvfile = env\nlog = log\n"
    text = f"[daemon:*]\nrelease = current\n[daemon:web]\nrequires = migrate\n{SLEEP}"
    with start(masters, f"{text}[daemon:migrate]\n{migrate}", "echo migrated"):
        release = switch(masters, "v2", BAD)
        if missing:
            os.unlink(f"{release}/{missing}")
        answer = apply_badly(masters)
        assert bool(answer["lines"]) == (not missing)


@pytest.mark.slow
def test_restart_notes_a_changed_file_and_needs_no_waiting_client(masters):
    with start(masters, WEB) as client:
        file = masters.write("[broken")
        assert run(masters, "restart", "-q", "web") == (0, "")
        code, output = run(masters, "restart", "web")
        assert code == 0, output
        assert str(file) in output
        last = client.status("web")["web"].run
        with socket.socket(socket.AF_UNIX) as hasty:
            hasty.connect(str(socket_of(masters)))
            hasty.sendall(b'{"do":"restart","names":["web"]}\n')
        wait_until(lambda: client.status("web")["web"].run > last, "web is not restarted")


def test_diff_shows_exactly_the_errors_of_apply(masters):
    with start(masters, WEB) as client:
        switch(masters, "missing")
        problems = client.diff()["problems"]
        with pytest.raises(ClientError) as error:
            client.apply()
        assert (error.value.answer["problems"][:-1], run(masters, "diff")[0]) == (problems, 0)
        new = masters.directory / "new"
        masters.write(f"{EDITION}hook-as-user = mkdirs:{new}\n[daemon:web]\n{SLEEP}chdir = {new}\n")
        assert "problems" not in client.diff()
        assert not new.exists()


def test_job_of_a_rejected_release_is_reported_on_the_old_one(masters):
    job = "[daemon:purge]\nrelease = current\ncommand = true\nevery = 1d\n"
    with start(masters, f"{WEB}{job}"):
        switch(masters, "v2", BAD)
        assert apply_badly(masters)["result"] == {"old": ["web", "purge"]}


def test_plan_of_a_new_job_and_of_a_removed_smart_daemon(masters):
    masters.allow_survivors()
    with start(masters, f"[daemon:cache]\n{SLEEP}pidfile = pid\ndaemonize = true\n") as client:
        masters.write(f"{EDITION}[daemon:purge]\ncommand = true\nevery = 1d\n")
        plan = client.diff()["plan"]["daemons"]
        client.stop("cache")
    assert plan == {"purge": {"method": "add"}, "cache": {"method": "remove"}}


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["", "overlap = true\n"])
def test_rollback_whose_migration_refuses_the_new_schema(masters, keys):
    migrate = "[daemon:migrate]\ntype = oneshot\nrestart = never\nrelease = current\n"
    migrate += "command = test ! -e ../schema && { test $V = v1 || touch ../schema; }\n"
    with start(masters, f"{migrate}envfile = env\n{WEB}{keys}requires = migrate\n") as client:
        switch(masters, "v2", BAD)
        assert "rejected release" in run(masters, "apply", "-q")[1]
        switch(masters, "v1")
        code, output = run(masters, "apply", "-q")
        assert code == 1, output
        assert "rejected" not in output
        [pid] = serving(client).values()
        client.reexec()
        assert run(masters, "restart", "web")[0] == 1
        os.kill(pid, 9)
        wait_until(lambda: serving(client).get("web", pid) != pid)


@pytest.mark.parametrize(("code", "is_named"), [(3, True), (1, False)])
def test_early_exit_with_a_success_code_names_min_uptime(masters, code, is_named):
    with start(masters, f"{WEB}success_codes = 0,3\n"):
        switch(masters, "v2", f"exit {code}")
        assert ("min_uptime" in apply_badly(masters)["message"]) == is_named


@pytest.mark.parametrize(
    ("keys", "result"),
    [("ready = file:absent", "absent does not exist"), ("health = exec:exit 42", "42")],
)
def test_status_shows_the_probe_of_a_trial(masters, keys, result):
    with start(masters, WEB) as client:
        text = WEB.replace("ready = fd:4\n", "") if "ready" in keys else f"{WEB}health_grace = 1h\n"
        masters.write(f"{EDITION}[daemon:web]\n{text.partition(']')[2]}{keys}\n")
        switch(masters, "v2", "echo >&4; exec sleep 1000" if "health" in keys else "sleep 1000")
        client.apply()
        wait_until(lambda: result in run(masters, "status")[1].rsplit("  ", 1)[1])
        assert client.status()["web"].rollout == "active"


@pytest.mark.parametrize(
    ("keys", "advised"),
    [
        ("command = %(here)/current/app", "command = ./app"),
        ("command = ../current/app", "command = ./app"),
        ("command = sh %(here)/current/app", "command = sh ./app"),
        ("command = ./app --env=%(here)/current/env", "command = ./app --env ./env"),
        ("command = app\nenv = PATH=/bin:%(here)/current", "command = app\nenv = PATH=/bin:."),
    ],
)
def test_check_warns_about_a_file_that_is_found_through_the_link(masters, keys, advised):
    def check(lines):
        file = masters.write(f"{EDITION}[daemon:web]\nrelease = current\n{lines}\n")
        command = [*PROGRAM, "check", str(file)]
        done = subprocess.run(command, capture_output=True, text=True, check=True)
        return done.stdout + done.stderr

    switch(masters, "v1", GOOD)
    assert f"write {re.split('[ :]', advised)[-1]}," in check(keys)
    assert "warning:" not in check(advised)


@pytest.mark.slow
def test_error_names_the_steps_that_move_a_port_to_listen(masters):
    port = free_port()
    bind = f"s = socket.create_server(('127.0.0.1', {port}))"
    program = f"import socket, os, time; {bind}; os.write(4, b'\\n'); time.sleep(1000)"
    with start(masters, WEB, f'exec {sys.executable} -c "{program}"') as client:
        switch(masters, "v2", GOOD)
        text = f"{EDITION}{WEB}listen = 127.0.0.1:{port}\n"
        masters.write(f"{text}overlap = true\n")
        assert "overlap = false" in apply_badly(masters)["message"]
        for overlap in ("false", "true"):
            masters.write(f"{text}overlap = {overlap}\n")
            client.apply(wait=True, timeout=DEADLINE)
        assert client.status()["web"].release.endswith("v2")


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["", "log = migrate.log\n"])
def test_timeout_shows_the_failure_that_a_retry_hides(masters, keys):
    migrate = f"[daemon:migrate]\ntype = oneshot\nrelease = current\ncommand = ./app\n{keys}"
    retry = "sleep 0.2; seq 100; touch ../retried; exec sleep 1000"
    with start(masters, migrate, "true") as client:
        switch(masters, "v2", f"mkdir tried || {{ {retry}; }}; echo violated; exit 3")
        response = client.request("apply")
        wait_until((masters.directory / "retried").exists)
        with pytest.raises(ClientError) as failure:
            await_deployment(client, response, time.monotonic(), None)
    assert failure.value.code == "timeout"
    assert "exited with 3" in failure.value.message
    assert any("violated" in line for line in failure.value.answer["lines"])
    assert failure.value.answer["running_oneshots"] == ["migrate"]


@pytest.mark.slow
def test_failed_apply_lets_a_chain_of_migrations_finish(masters):
    gate = masters.directory / "gate"
    oneshots = (
        "[daemon:assets, schema, data]\ntype = oneshot\n[daemon:assets]\ncommand = false\n"
        f"[daemon:schema]\ncommand = until test -e {gate}; do sleep 0.05; done\n"
        "[daemon:data]\ncommand = sleep 0.2\nafter = schema\n"
    )
    with start(masters, WEB) as client:
        masters.write(EDITION + WEB + oneshots)
        response = client.request("apply")
        with pytest.raises(ClientError) as failure:
            await_deployment(client, response, None, None, lambda _: gate.touch())
    assert response["needed_oneshots"] == ["schema"]
    assert failure.value.answer["result"]["new"] == ["schema", "data"]
