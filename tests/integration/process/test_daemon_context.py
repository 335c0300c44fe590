"""Probes, lifecycle commands and `exec` agree on who a daemon is, and where it runs."""

import os
import signal
import socket
import subprocess
from contextlib import closing

import pytest

from lowsuper.linux import sockdiag
from lowsuper.process import backlog
from tests.support.hosts.jails import make_root
from tests.support.masters import DEADLINE, PROGRAM, RUNTIME, needs_root, wait_file, wait_text
from tests.support.polling import wait_until

HEAD = "[lowsuper]\nedition = 2\n"
WEB = "[daemon:web]\ncommand = sleep 1000\nuid = nobody\nchdir = /\n"


def run(masters, *words, **keywords):
    environment = {"PATH": os.environ["PATH"], RUNTIME: str(masters.runtime)}
    return subprocess.run(
        [*PROGRAM, *map(str, words)],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        env=environment,
        timeout=DEADLINE,
        check=False,
        **keywords,
    )


def read_variables(masters, *options):
    result = run(masters, "exec", *options, "web", "--", "/usr/bin/env")
    assert result.returncode == 0, result.stderr
    return dict(line.split("=", 1) for line in result.stdout.splitlines())


@needs_root
def test_commands_and_probes_follow_a_daemon_that_forks_twice(masters):
    directory = masters.directory
    os.mkfifo(directory / "go")
    # The server outlives the main process, and then its own parent.
    (directory / "server").write_text(
        "(read _ <go; (readlink /proc/self/ns/net >own; exec sleep 1000) &) &\n"
    )
    master = masters.begin(
        HEAD + "[daemon:web]\ncommand = sh server\nnamespaces = net\n"
        "ready = exec:sh -c 'readlink /proc/self/ns/net | cmp - own'\n"
        "stop_command = readlink /proc/self/ns/net >seen\n"
    )
    master.wait_event("DaemonInBackground", name="web")
    (directory / "go").write_text("\n")
    master.wait_event("DaemonReady", name="web")
    own = (directory / "own").read_text()
    assert run(masters, "exec", "web", "--", "readlink", "/proc/self/ns/net").stdout == own
    assert run(masters, "stop", "web").returncode == 0
    assert (directory / "seen").read_text() == own


def test_commands_and_probes_use_the_configured_shell(masters):
    shell = masters.directory / "shell"
    shell.write_text('#!/bin/sh\nCHOSEN=yes exec /bin/sh "$@"\n')
    shell.chmod(0o755)
    masters.start(
        "binsh = {T}/shell\n[daemon:web]\ncommand = sleep 1000\n"
        'pre_start = test "$CHOSEN" = yes\nready = exec:test "$CHOSEN" = yes\n'
    )
    assert run(masters, "wait", "web").returncode == 0


@needs_root
def test_privileged_command_gets_the_data_paths_of_the_daemon_but_not_its_programs(masters):
    masters.start(
        HEAD + WEB + "env = DATA=$HOME/data\nenv = PATH=$HOME/bin:$PATH\n"
        "pre_start = +/usr/bin/env >{T}/plus\n"
    )
    assert run(masters, "wait", "web").returncode == 0
    lines = (masters.directory / "plus").read_text().splitlines()
    privileged = dict(line.split("=", 1) for line in lines if "=" in line)
    own = read_variables(masters)
    assert privileged["DATA"] == own["DATA"]
    for variables in (privileged, read_variables(masters, "--user", "root")):
        assert variables.get("HOME") != own["HOME"]
        assert not variables["PATH"].startswith(f"{own['HOME']}/bin")


@needs_root
@pytest.mark.parametrize(("owner", "expected"), [(0, "old"), (65534, "new")])
def test_other_user_gets_the_running_values_if_the_daemon_has_not_chosen_them(
    masters, owner, expected
):
    file = masters.directory / "variables"
    file.write_text("DB=old\n")
    os.chown(file, owner, -1)
    masters.start(HEAD + WEB + "envfile = {T}/variables\nenv = BIN=${JAVA_HOME:-}/bin\n")
    os.chown(file, 0, -1)
    file.write_text("DB=new\n")
    variables = read_variables(masters, "--user", "root")
    assert (variables["DB"], variables["USER"]) == (expected, "root")


def test_run_ends_although_its_caller_ignores_sigchld(masters):
    path = masters.write("[daemon:db]\ncommand = sleep 1000\n")

    def ignore():
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)

    assert run(masters, "run", path, "--", "sh", "-c", "exit 3", preexec_fn=ignore).returncode == 3


def test_reexec_does_not_repeat_a_stop_signal(masters):
    directory = masters.directory
    (directory / "worker").write_text(
        "trap 'echo TERM >>signals' TERM; trap 'echo end >>signals; exit' USR1\n"
        "echo $$ >pid; while :; do sleep 0.05; done\n"
    )
    (directory / "server").write_text(
        "sh worker &\ntrap 'until [ -e go ]; do sleep 0.05; done; exit' TERM; touch up; wait\n"
    )
    master = masters.start(HEAD + "[daemon:web]\ncommand = sh server\nstop_timeout = 1000s\n")
    worker = int(wait_text(directory / "pid", r"\d+\n")[0])
    wait_file(directory / "up")
    assert run(masters, "stop", "--no-block", "web").returncode == 0
    wait_text(directory / "signals", "TERM")
    assert run(masters, "reexec").returncode == 0
    main = master.pid_of("web")
    (directory / "go").touch()
    wait_until(lambda: not os.path.exists(f"/proc/{main}"))
    master.wait_idle()
    os.kill(worker, signal.SIGUSR1)
    wait_text(directory / "signals", "end")
    assert (directory / "signals").read_text().count("TERM") == 1


def test_connection_is_open_until_the_server_closes_it():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()),
        backlog.open_sock_diag() as netlink,
    ):
        with closing(listener.accept()[0]) as accepted:
            accepted.shutdown(socket.SHUT_WR)
            assert sockdiag.has_connections(netlink, listener, None)
        assert not sockdiag.has_connections(netlink, listener, None)


@needs_root
def test_other_user_gets_no_value_of_a_file_that_the_daemon_can_replace(masters):
    shared = masters.directory / "shared"
    shared.mkdir()
    (shared / ".env").write_text("CHOSEN=by-the-daemon\n")
    os.chown(shared, 65534, -1)
    (masters.directory / ".env").symlink_to("shared/.env")
    masters.start(HEAD + "include-env = .env\n" + WEB + "env = A=$(CHOSEN)\nenv = B=literal\n")
    assert read_variables(masters)["A"] == "by-the-daemon"
    variables = read_variables(masters, "--user", "root")
    assert (variables.get("A"), variables["B"]) == (None, "literal")


@needs_root
@pytest.mark.parametrize("name", ["HOME", "VIRTUAL_ENV", "BUNDLE_GEMFILE", "GIT_CONFIG_GLOBAL"])
def test_privileged_command_takes_no_code_from_the_home_of_the_daemon(masters, name):
    masters.start(HEAD + WEB + f"env = {name}=$HOME/x\npre_start = +/usr/bin/env >{{T}}/plus\n")
    assert run(masters, "wait", "web").returncode == 0
    own = read_variables(masters)[name]
    assert f"{name}={own}" not in (masters.directory / "plus").read_text().splitlines()


@needs_root
@pytest.mark.parametrize("user", ["", "uid = nobody\n"])
def test_privileged_command_gets_the_home_option_unless_its_daemon_has_a_user(masters, user):
    masters.start(
        f"{HEAD}env = HOME=/chosen\n[daemon:web]\ncommand = sleep 1000\nchdir = /\n{user}"
        "pre_start = +echo $HOME >{T}/plus\n"
    )
    assert run(masters, "wait", "web").returncode == 0
    assert ((masters.directory / "plus").read_text() == "/chosen\n") == (not user)


@needs_root
def test_commands_use_the_shell_on_which_a_daemon_in_another_root_depends(masters):
    root = make_root(masters.directory / "root")
    shell = masters.directory / "shell"
    inner = root / shell.relative_to("/")
    inner.parent.mkdir(parents=True)
    for path in (shell, inner):
        path.write_text('#!/bin/sh\nCHOSEN=yes exec /bin/sh "$@"\n')
        path.chmod(0o755)
    masters.start(
        f"binsh = {shell}\n[daemon:web]\ncommand = true; exec sleep 1000\nroot = {root}\n"
        'pre_start = echo "$CHOSEN" >/tmp/chosen\n'
    )
    assert run(masters, "wait", "web").returncode == 0
    assert (root / "tmp/chosen").read_text() == "yes\n"


@needs_root
def test_commands_in_a_jail_do_not_need_the_shell_of_the_host(masters):
    root = make_root(masters.directory / "root")
    shell = masters.directory / "shell"
    shell.symlink_to("/bin/sh")
    masters.start(
        f"binsh = {shell}\nnamespace = {root}\n[daemon:web]\ncommand = sleep 1000\n"
        "pre_start = true; true\npre_start = +true; true\n"
    )
    assert run(masters, "wait", "web").returncode == 0


@needs_root
@pytest.mark.parametrize(("program", "status"), [("missing", 127), ("hosts", 126)])
def test_closed_directory_in_path_does_not_make_a_missing_program_denied(masters, program, status):
    (masters.directory / "closed").mkdir(0o700)
    masters.start(HEAD + WEB + "env = PATH={T}/closed:/etc:/usr/bin:/bin\n")
    assert run(masters, "exec", "web", "--", program).returncode == status
