"""A path means what it names now: switched links and replaced directories."""

import os
import shutil
import signal
import sys

import pytest

from lowsuper.client import connect
from tests.support.control import Client, socket_of
from tests.support.masters import needs_root, wait_file, wait_text
from tests.support.polling import retry, wait_until

APP = "[daemon:app]\ncommand = ./app\n"


@pytest.fixture
def site(masters, monkeypatch):
    """Create the releases `one` and `two`, and the link `current`."""
    directory = masters.directory
    monkeypatch.setenv("LOWSUPER_RUNTIME_DIR", f"{directory}/.run")
    for name in ("one", "two"):
        (directory / name / "sub").mkdir(parents=True)
        (directory / name / "env").write_text(f"RELEASE={name}\n")
        for app in (directory / name / "app", directory / name / "sub" / "app"):
            label = app.parent.relative_to(directory)
            app.write_text(f'#!/bin/sh\necho "ran {label} $RELEASE"\nexec sleep 1000\n')
            app.chmod(0o755)
    (directory / "current").symlink_to("one")
    return directory


def switch(site):
    (site / "next").symlink_to("two")
    (site / "next").rename(site / "current")


def client(site):
    return connect(str(site / "test.ini"))


@pytest.mark.slow_matrix
@pytest.mark.parametrize("option", ["chdir = site", "chdir2 = site", "hook-asap = cd:site"])
def test_restart_uses_the_directory_that_replaced_the_old_one(masters, site, option):
    (site / "one").rename(site / "site")
    master = masters.start(f"{option}\n{APP}")
    master.wait_output("ran one")
    shutil.rmtree(site / "site")
    (site / "two").rename(site / "site")
    with client(site) as control:
        control.restart(["app"])
    master.wait_output("ran two")
    assert master.stop() == 0


@pytest.mark.parametrize("rotation", ["", "log_maxsize = 1M"])
def test_relative_paths_follow_the_link_across_a_reexec(masters, site, rotation):
    master = masters.start(f"chdir = current\n{APP}envfile = env\nlog = ./log\n{rotation}\n")
    wait_text(wait_file(site / "one/log"), "ran one one")
    with client(site) as control:
        control.reexec()
    switch(site)
    retry(lambda: shutil.rmtree(site / "one"), OSError)  # the logger may just be reopening its file
    with client(site) as control:
        control.restart(["app"])
    wait_text(wait_file(site / "two/log"), "ran two two")
    assert master.stop() == 0


def test_apply_keeps_the_directory_of_a_hook(masters, site):
    options = "chdir = current\nchdir2 = sub\n"
    master = masters.start(options + APP)
    master.wait_output("ran one/sub")
    switch(site)
    masters.write(f"{options}{APP}env = RELEASE=new\n")
    with client(site) as control:
        control.apply()
    master.wait_output("ran two/sub new")
    assert master.stop() == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("option", "key", "expected"),
    [
        ("chdir = one", "", "one"),
        ("chdir = one", "chdir = sub/", "one/sub"),
        ("chdir = one\nchdir2 = sub", "", "one/sub"),
        ("", "chdir = current/sub", "current/sub"),
        ("chdir = one\nenv = PWD=%dchosen", "", "chosen"),
    ],
)
def test_pwd_names_the_working_directory(masters, site, option, key, expected):
    text = f"{option}\n[daemon:a]\ncommand = printenv PWD\nrestart = never\n{key}\n"
    masters.start(text, env={"PWD": str(site)}).wait_output(f"{site}/{expected}$")


@pytest.mark.slow
def test_master_that_was_started_inside_the_link_follows_it(masters, site, monkeypatch):
    (site / "one/test.ini").write_text(f"{APP}touch = env\n")
    (site / "two/test.ini").write_text(f"{APP}env = RELEASE=new\n")
    current = site / "current"
    master = masters.launch("test.ini", cwd=current, env={"PWD": str(current)}).wait_ready()
    master.wait_output("ran one")
    with client(current) as control:
        control.reexec()
    switch(site)
    master.wait_output("ran two")
    monkeypatch.chdir(current)
    monkeypatch.setenv("PWD", str(current))
    with connect("test.ini") as control:
        control.apply()
    master.wait_output("ran two new")
    assert master.stop() == 0


@needs_root
def test_initial_directory_is_not_left_for_that_of_another_user(masters, site):
    master = masters.start(APP, cwd=site / "one")
    master.wait_output("ran one")
    (site / "one").rename(site / "old")
    (site / "two").rename(site / "one")
    shutil.chown(site / "one", "nobody")
    with client(site) as control:
        control.restart(["app"])
    master.wait_output("ran one")
    assert master.stop() == 0


def test_running_smart_daemon_keeps_its_relative_pidfile(masters, site):
    masters.allow_survivors()
    daemon = "[daemon:app]\ncommand = sleep 1000 & echo $! >pid\npidfile = pid\n"
    master = masters.start(f"chdir = current\n{daemon}")
    pid = int(wait_text(site / "one/pid", r"\d+\n")[0])
    switch(site)
    master.signal(signal.SIGHUP)
    master.wait_event("ReloadCompleted")
    with client(site) as control:
        assert control.status()["app"].pid == pid
        os.kill(pid, signal.SIGKILL)
        new = int(wait_text(wait_file(site / "two/pid"), r"\d+\n")[0])
        wait_until(lambda: control.status()["app"].pid == new, "the new process is not adopted")
    assert master.stop() == 0


def test_reload_moves_the_files_of_the_master(masters, site):
    names = ("stats", "master-fifo", "pidfile", "control-socket")
    master = masters.start("".join(f"{name} = {site}/current/{name}\n" for name in names))
    switch(site)
    master.signal(signal.SIGHUP)
    master.wait_event("ReloadCompleted")
    assert {*names} <= {each.name for each in (site / "two").iterdir()}
    assert master.stop() == 0
    assert not list(site.glob("*/pidfile"))


@pytest.mark.slow
def test_changed_envfile_is_reported_until_the_daemon_restarts(masters, site):
    master = masters.start(f"chdir = current\n{APP}envfile = env\n")
    pid = master.pid_of("app")
    with client(site) as control:
        control.reexec()
        assert "envfiles" not in control.diff()
        switch(site)
        for changes in (control.diff(), control.apply()["changes"]):
            assert changes["envfiles"] == {"app": ["env"]}
            assert "two" not in str(changes)
        assert control.status()["app"].pid == pid
        control.restart(["app"])
        assert "envfiles" not in control.diff()
    assert master.stop() == 0


OWN_ROOT = "mounts = {T}/two:{T}/two/sub\n"
SMART = "pidfile = {T}/app.pid\ndaemonize = true\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "keys"),
    [
        ("", "chdir = current\n"),
        ("chdir2 = current", ""),
        pytest.param("", f"chdir = {{T}}/current\n{OWN_ROOT}", marks=needs_root),
        pytest.param("", f"chdir = current\n{SMART}", marks=needs_root),
    ],
    ids=["key", "hook", "mounts", "smart"],
)
def test_probes_and_commands_stay_in_the_directory_of_the_run(masters, site, option, keys):
    masters.allow_survivors()
    for name in ("one", "two"):
        (site / name / "note").write_text(f"echo $1 {name} >>{site}/notes\n")
    commands = "health = exec:sh note health\nhealth_every = 50ms\nstop_command = sh note stop\n"
    other = "[daemon:other]\ncommand = ./app\n" if option else ""
    master = masters.start(f"[uwsgi]\n{option}\n{APP}{keys}{commands}stop_timeout = 3s\n{other}")
    master.wait_output("ran one")
    notes = wait_file(site / "notes")
    switch(site)
    with client(site) as control:
        if other:
            control.restart(["other"])  # moves the master
        if SMART in keys:
            control.reload()
        control.reexec()
        count = len(notes.read_text().splitlines())
        wait_until(lambda: len(notes.read_text().splitlines()) > count + 1)
        control.stop(["app"])
        assert set(notes.read_text().splitlines()) == {"health one", "stop one"}
        control.start(["app"])
        wait_text(notes, "health two")
        control.stop(["app"])


def test_socket_probe_follows_a_directory_that_was_moved(masters, site):
    (site / "one/serve.py").write_text(
        "import socket\nserver = socket.socket(socket.AF_UNIX)\nserver.bind('sock')\n"
        "server.listen()\nwhile True:\n    server.accept()\n"
        f"    open('{site}/checks', 'a').write('x')"
    )
    keys = "chdir = current\nready = unix:./sock\nhealth = unix:./sock\nhealth_every = 50ms\n"
    master = masters.start(f"[daemon:app]\ncommand = {sys.executable} serve.py\n{keys}")
    checks = wait_file(site / "checks")
    switch(site)
    (site / "one").rename(site / "old")
    count = checks.stat().st_size
    wait_until(lambda: checks.stat().st_size > count + 5)
    assert master.stop() == 0


def link_to_directory_of_root(masters):
    """Return a user's link to a public directory of root's, which contains private/app."""
    (masters.directory / "public/private/app").mkdir(parents=True)
    (masters.directory / "public/private").chmod(0o700)
    link = masters.directory / "link"
    link.symlink_to("public")
    os.lchown(link, 4321, 4321)
    return link


@needs_root
@pytest.mark.parametrize(("key", "is_refused"), [("private/app", True), (".", False)])
def test_relative_chdir_key_continues_the_link_in_the_option(open_masters, key, is_refused):
    link = link_to_directory_of_root(open_masters)
    master = open_masters.begin(
        f"[lowsuper]\nchdir = {link}\n[daemon:d]\ncommand = sleep 1000\nchdir = {key}\n"
    )
    if is_refused:
        master.wait_line("symbolic link")
        assert master.wait() == 78
    else:
        master.wait_ready()


@needs_root
def test_apply_that_would_refuse_the_link_in_chdir2_changes_nothing(open_masters):
    link = link_to_directory_of_root(open_masters)
    text = f"[lowsuper]\nchdir2 = {link}\n[daemon:d]\ncommand = sleep 1000\n"
    open_masters.start(text)
    open_masters.write(f"{text}log = ./d.log\n")
    with Client(socket_of(open_masters)) as client:
        assert "symbolic link" in client.refused("apply")[1]


@needs_root
def test_reload_keeps_a_daemon_whose_link_is_now_refused(open_masters):
    link = link_to_directory_of_root(open_masters)
    open_masters.start(f"[daemon:d]\ncommand = sleep 1000\nchdir = {link}\n")
    (open_masters.directory / "public").chmod(0o700)
    with Client(socket_of(open_masters)) as client:
        pid = client.daemon("d")["pid"]
        assert "symbolic link" in client.refused("reload", wait=True)[1]
        assert client.daemon("d")["pid"] == pid
