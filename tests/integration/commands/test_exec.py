"""`lowsuper exec`, and the context that it shares with probes and lifecycle commands."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from contextlib import closing

import pytest

from tests.support.hosts.jails import make_root
from tests.support.live.descriptors import wait_fds
from tests.support.masters import (
    DEADLINE,
    PROGRAM,
    RUNTIME,
    need,
    needs_root,
    status_of,
    wait_gone,
    wait_text,
)
from tests.support.polling import wait_until
from tests.support.terminals import Terminal

DAEMON = "[uwsgi]\n[daemon:web]\ncommand = sleep 1000\n"
NAMESPACES = ("pid", "mnt", "net", "ipc", "uts", "cgroup")
PRIVILEGES = ("Uid", "Gid", "Groups", "CapPrm", "CapBnd", "CapAmb", "NoNewPrivs", "Seccomp")


def environment(masters):
    return {"PATH": os.environ["PATH"], RUNTIME: str(masters.runtime), "SECRET": "caller"}


def lowsuper(masters, *words, text=""):
    return subprocess.run(
        [*PROGRAM, *words],
        input=text,
        capture_output=True,
        text=True,
        env=environment(masters),
        timeout=DEADLINE,
        check=False,
    )


def shell(masters, script, name="web"):
    result = lowsuper(masters, "exec", name, "--", "sh", "-c", script)
    assert result.returncode == 0, result.stderr
    return result.stdout


def begin(masters, script):
    """Start a command and wait for its first line."""
    process = subprocess.Popen(
        [*PROGRAM, "exec", "web", "--", "sh", "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=environment(masters),
    )
    return process, process.stdout.readline().strip()


def container(tmp_path):
    root = make_root(tmp_path / "root")
    (root / "proc").mkdir(exist_ok=True)
    (root / "dev").mkdir(exist_ok=True)
    (root / "dev/null").touch()  # the input of background jobs
    (root / "tmp").chmod(0o1777)
    return f"root = {root}\nnamespaces = pid,net,ipc,uts,cgroup\n"


def test_command_gets_the_daemons_settings_and_the_callers_data(masters):
    master = masters.start(DAEMON + "env = A=b\nchdir = /usr\nlisten = {T}/socket")
    output = shell(masters, 'echo "$A $PWD $MAINPID $SECRET$LISTEN_FDS"; ls /proc/$$/fd; true')
    assert output.split() == ["b", "/usr", str(master.pid_of("web")), "0", "1", "2"]
    text = "line\n" * 100_000
    result = lowsuper(masters, "exec", "web", "sh", "-c", "cat; echo error >&2; exit 3", text=text)
    assert (result.returncode, result.stdout == text, result.stderr) == (3, True, "error\n")


def test_exit_status_of_failures(masters):
    masters.start(DAEMON + "[daemon:off]\ncommand = true\nstart = manual")
    for words, status in (
        (("web", "--", "sh", "-c", "kill -TERM $$"), 128 + signal.SIGTERM),
        (("web", "--", "no-such-program"), 127),
        (("web", "--", "/etc/passwd"), 126),
        (("off", "--", "false"), 1),
        (("*", "--", "true"), 125),
        (("unknown", "--", "true"), 125),
        (("--timeout", "0.2", "web", "--", "sleep", "1000"), 124),
    ):
        assert lowsuper(masters, "exec", *words).returncode == status, words


@pytest.mark.parametrize(
    ("script", "redirection", "code"),
    [
        ("echo data", ">/dev/full", 125),
        ("yes", ">/dev/full", 125),
        ("echo data >&2", "2>/dev/full", 125),
        ("cat", "<&3", 125),  # EIO must not look like the end of the input
        ("cat", "0>/dev/null", 0),  # as under nohup(1)
        ("yes", "| true", 128 + signal.SIGPIPE),
    ],
)
def test_stream_that_cannot_be_relayed(masters, script, redirection, code):
    masters.start(DAEMON)
    command = shlex.join([*PROGRAM, "exec", "web", "--", "sh", "-c", script])
    result = subprocess.run(
        ["bash", "-o", "pipefail", "-c", f"exec 3</proc/self/mem; {command} {redirection}; exit"],
        stdin=subprocess.DEVNULL,
        env=environment(masters),
        timeout=DEADLINE,
        check=False,
    )
    assert result.returncode == code


def test_replica_is_selected_by_its_name_or_that_of_its_set(masters):
    master = masters.start(DAEMON + "replicas = 2")
    assert int(shell(masters, "echo $MAINPID", "web-2")) == master.pid_of("web-2")
    assert int(shell(masters, "echo $MAINPID")) == master.pid_of("web-1")


def test_session_survives_reexec_and_forwards_signals(masters):
    masters.start(DAEMON)
    process, _ = begin(masters, "trap 'exit 7' TERM; echo up; read line; echo $line; read line")
    with process:
        assert lowsuper(masters, "reexec").returncode == 0
        print("still here", file=process.stdin, flush=True)
        assert process.stdout.readline() == "still here\n"
        process.terminate()
        assert process.wait(DEADLINE) == 7


@pytest.mark.parametrize("victim", ["client", "master"])
def test_command_dies_with_the_client_or_the_master(masters, victim):
    master = masters.start(DAEMON)
    process, pid = begin(masters, "sleep 1000 & echo $!; wait")
    with process:
        (process.kill if victim == "client" else master.stop)()
        assert process.wait(DEADLINE) != 0
    wait_gone(int(pid))


@pytest.mark.parametrize(
    "layout", ["plain", *(pytest.param(each, marks=needs_root) for each in ("container", "jail"))]
)
def test_command_gets_a_terminal_of_its_own(masters, tmp_path, layout):
    keys = container(tmp_path) if layout == "container" else ""
    if layout == "jail":
        root = make_root(tmp_path / "root")
        keys = f"[uwsgi]\nnamespace = {root}\n"
    masters.start(DAEMON + keys)
    script = "busybox stat -Lc dev=%d:%i /proc/self/fd/0"
    command = shlex.join(("env", f"{RUNTIME}={masters.runtime}", *PROGRAM, "exec", "web"))
    with closing(Terminal()) as terminal:
        size = "unset LINES COLUMNS; busybox stty size"
        terminal.type(f"{script}; {command} -- sh -c '{script}; {size}; exec cat'\n")
        outer, inner = (terminal.expect(r"dev=\d+:\d+\s")[0] for _ in range(2))
        assert outer != inner
        terminal.expect("33 77")
        terminal.type("typed\n")
        terminal.expect(r"typed\s+typed")
        terminal.type("\x03")
        terminal.expect(r"OUTER\$ ")
        terminal.type("echo status=$?; stty -a\n")
        terminal.expect(r"(?s)status=130.* icanon")


@needs_root
@pytest.mark.parametrize("keys", ["uid = 4321\ngid = 4321", "caps = sys_ptrace", "ns_init = false"])
def test_command_joins_the_container_and_has_only_its_privileges(masters, tmp_path, keys):
    master = masters.start(f"{DAEMON}{container(tmp_path)}{keys}\nseccomp = strict\nstopsignal = 9")
    pid = master.pid_of("web")
    script = f"for n in {' '.join(NAMESPACES)}; do busybox readlink /proc/self/ns/$n; done"
    lines = shell(masters, f"{script}; cat /proc/$MAINPID/comm /proc/self/status").splitlines()
    assert lines[:7] == [*(os.readlink(f"/proc/{pid}/ns/{n}") for n in NAMESPACES), "sleep"]
    status, expected = dict(line.split(":", 1) for line in lines[7:]), status_of(pid)
    for key in PRIVILEGES:
        assert status[key].split() == expected[key].split(), key
    leftover = shell(masters, "sleep 1000 & echo $!").strip()
    wait_until(lambda: shell(masters, f"cat /proc/{leftover}/cmdline; true") == "")


@needs_root
def test_command_stays_in_the_container_of_a_chrooted_master(masters, tmp_path):
    (tmp_path / "outer").mkdir()
    path = masters.write(DAEMON + container(tmp_path))
    script = 'mount --rbind / outer && exec chroot outer "$@"'
    command = ("unshare", "-m", "sh", "-c", script, "sh", *PROGRAM, str(path))
    with subprocess.Popen(command, cwd=tmp_path, env=environment(masters)) as master:
        try:
            wait_until(lambda: lowsuper(masters, "is-active", "web").returncode == 0)
            assert shell(masters, "ls /").split() == sorted(os.listdir(tmp_path / "root"))
        finally:
            master.terminate()


@needs_root
def test_only_exec_and_probes_join_a_bare_pid_namespace(masters, tmp_path):
    show = "echo $MAINPID $(readlink /proc/self/ns/pid) >{T}/"
    keys = f"ns_pid = true\nready = exec:{show}probe\nreload_command = {show}reload"
    pid = masters.start(DAEMON + keys).pid_of("web")
    inside = ["2", os.readlink(f"/proc/{pid}/ns/pid")]
    assert shell(masters, "echo $MAINPID $(readlink /proc/self/ns/pid)").split() == inside
    assert (tmp_path / "probe").read_text().split() == inside
    assert lowsuper(masters, "reload", "web").returncode == 0
    assert (tmp_path / "reload").read_text().split() == [str(pid), os.readlink("/proc/self/ns/pid")]


@needs_root
def test_lifecycle_commands_of_a_container(masters, tmp_path):
    keys = """pre_start = cat /proc/1/comm >>/tmp/trace
reload_command = cat /proc/$MAINPID/comm >>/tmp/trace
reload_command = +cat /proc/$MAINPID/comm >>{T}/root/tmp/trace
stop_command = kill $MAINPID; sleep 1000
post_stop = echo stopped $MAINPID >>/tmp/trace"""
    master = masters.start(DAEMON + container(tmp_path) + keys)
    assert lowsuper(masters, "reload", "web").returncode == 0
    master.stop()
    trace = (tmp_path / "root/tmp/trace").read_text()
    assert trace.split() == ["lowsuper-nsinit", "sleep", "sleep", "stopped"]
    assert not master.has_event("DaemonCommandFailed", key="stop_command"), master.text


@needs_root
def test_file_probe_follows_links_inside_the_root(masters, tmp_path):
    master = masters.begin(DAEMON + container(tmp_path) + "ready = file:/etc/link/up")
    master.wait_started("web")
    wait_until(lambda: lowsuper(masters, "is-active", "web").returncode == 0)
    shell(masters, "busybox ln -s /tmp /etc/link; echo >/tmp/up")
    master.wait_ready()


@needs_root
def test_mounts_of_a_daemons_own_user_namespace_are_not_joined(masters, tmp_path):
    """Set-user-ID programs would trust the files that the daemon has mounted."""
    need(subprocess.call(["unshare", "-U", "true"]) == 0, "user namespaces")
    command = "unshare -Urm sh -c 'mount -t tmpfs none /mnt; : >/mnt/x; echo up; exec sleep 1000'"
    master = masters.start(f"[uwsgi]\n[daemon:web]\ncommand = {command}\nprotect_system = yes")
    master.wait_output("up$")
    assert shell(masters, "test -e /mnt/x || test -w /usr || echo rebuilt") == "rebuilt\n"


OWNER = "[uwsgi]\ncontrol-owner = 4321\n"
AS_OWNER = "uid = 4321\ngid = 4321\n"
SWITCH_USER = "setpriv --reuid 4321 --regid 4321 --clear-groups"


def permitted_verbs(masters, *verbs) -> list[str]:
    """Return which verbs (default: exec, attach) are permitted to uid 4321, a member of gid 77."""
    script = """import json, os, socket, sys
os.chdir(os.environ["LOWSUPER_RUNTIME_DIR"])
path = f"/proc/self/fd/{os.open('test.sock', os.O_PATH)}"
os.setgroups([77])
os.setegid(4321)
os.seteuid(4321)
for verb in sys.argv[1:] or ("exec", "attach"):
    client = socket.socket(socket.AF_UNIX)
    client.connect(path)
    request = {"do": verb, "name": "web", "argv": ["true"], "user": "4321" * (verb == "exec-as")}
    client.send(json.dumps(request).encode() + b"\\n")
    response = client.recv(999)
    if b'"ok":true' in response:
        print(verb)
    else:
        assert b"not-permitted" in response, response"""
    return subprocess.check_output(
        [sys.executable, "-c", script, *verbs],
        env=environment(masters),
        text=True,
        timeout=DEADLINE,
    ).split()


@needs_root
@pytest.mark.parametrize(
    ("keys", "is_allowed"),
    [
        (f"{AS_OWNER}[uwsgi]\ncontrol-allow = 4321 all", False),
        (OWNER, False),
        (AS_OWNER + OWNER, True),
        (f"uid = 4321\ngid = 77\n{OWNER}", True),
        (f"uid = 4321\ngid = 0\n{OWNER}", False),
        (f"{AS_OWNER}caps = dac_override\n{OWNER}", False),
    ],
)
def test_other_users_gain_nothing(masters, keys, is_allowed):
    masters.start(f"{DAEMON}stdin = pipe\n{keys}")
    assert permitted_verbs(masters) == ["exec", "attach"] * is_allowed


@needs_root
def test_owner_is_refused_if_only_the_daemon_itself_drops_root(masters):
    command = f"{SWITCH_USER} sh -c 'echo up; exec sleep 1000'"
    master = masters.start(f"{OWNER}[daemon:web]\ncommand = {command}\nstdin = pipe")
    master.wait_output("up$")
    assert permitted_verbs(masters) == []


@needs_root
def test_owner_is_refused_while_the_daemon_runs_as_its_earlier_user(masters):
    masters.allow_survivors()
    text = f"{OWNER}{DAEMON}stdin = pipe\npidfile = {{T}}/pid\ndaemonize = true\nlog = null\n"
    masters.start(text)
    assert lowsuper(masters, "wait", "web").returncode == 0
    masters.write(text + AS_OWNER)
    for verb in ("reload", "reexec"):
        assert lowsuper(masters, verb).returncode == 0
        assert permitted_verbs(masters) == []
    assert lowsuper(masters, "stop", "web").returncode == 0


@needs_root
@pytest.mark.parametrize("has_users", [False, True])
def test_owner_is_not_the_user_with_the_same_number_in_a_user_namespace(masters, has_users):
    root = make_root(masters.directory / "root")
    (root / "proc").mkdir()
    jail = f"namespace = {root}\nnamespace-user = {has_users}\n"
    masters.start(f"{OWNER}{jail}{DAEMON}stdin = pipe\n{AS_OWNER}")
    assert permitted_verbs(masters) == ([] if has_users else ["exec", "attach"])


def test_file_named_exec_is_a_configuration(masters):
    masters.write("attach-daemon = sh -c 'echo >{T}/ran; exec sleep 1000'", "exec")
    masters.launch("exec").wait_ready()
    wait_text(masters.directory / "ran", "\n")


@needs_root
def test_private_tmp_lasts_from_pre_start_to_post_stop(masters, tmp_path):
    keys = """private_tmp = true
mounts = {T}:/mnt
pre_start = ls -A /var/tmp >>/mnt/trace; touch /var/tmp/before
post_stop = ls /var/tmp >>/mnt/trace"""
    master = masters.start(DAEMON + keys)
    assert os.readlink(f"/proc/{master.pid}/cwd") == str(masters.directory)
    assert shell(masters, "ls /var/tmp; touch /var/tmp/during") == "before\n"
    for words in (("reexec",), ("restart", "web"), ("stop", "web")):
        assert lowsuper(masters, *words).returncode == 0
    assert (tmp_path / "trace").read_text().split() == ["before", "during", "before"]
    wait_fds(master.pid, lambda fds: not any(each.startswith("mnt:") for each in fds.values()))


@needs_root
@pytest.mark.parametrize("is_contained", [False, True])
def test_daemon_that_is_down_lends_the_context_of_its_next_start(masters, tmp_path, is_contained):
    text = f"{DAEMON}{AS_OWNER}chdir = /tmp\nstopsignal = 9\n"
    text += container(tmp_path) if is_contained else ""
    masters.start(f"{text}env = MODE=old")
    assert lowsuper(masters, "stop", "web").returncode == 0
    masters.write(f"{text}env = MODE=new\nlog = {{T}}/log")
    assert lowsuper(masters, "apply").returncode == 0
    script = "read a; echo $(id -u) $PWD $MODE $a $MAINPID; exit 3"
    result = lowsuper(masters, "exec", "web", "--", "sh", "-c", script, text="input\n")
    assert (result.returncode, result.stdout) == (3, "4321 /tmp new input\n"), result.stderr


@needs_root
@pytest.mark.parametrize(("keys", "verbs"), [("", []), (AS_OWNER, ["exec"])])
def test_owner_gains_nothing_while_the_daemon_is_down(masters, keys, verbs):
    master = masters.start(f"{OWNER}{DAEMON}{keys}start = manual")
    assert permitted_verbs(masters, "exec", "exec-as") == verbs
    master.stop()


@needs_root
def test_root_gets_neither_capabilities_nor_variables_from_the_daemons_user(masters, tmp_path):
    for name in ("own", "safe"):
        (tmp_path / name).write_text(f"{name}=1\n")
    os.chown(tmp_path / "own", 4321, 4321)
    masters.start(f"{DAEMON}{AS_OWNER}chdir = /\nenvfile = {{T}}/own\nenvfile = {{T}}/safe")
    script = "echo $(id -u) $own-$safe $(grep CapPrm /proc/self/status)"
    result = lowsuper(masters, "exec", "--user", "root", "web", "--", "sh", "-c", script)
    assert result.stdout == f"0 -1 CapPrm: {0:016}\n", result.stderr


def test_command_survives_a_hangup_under_nohup(masters):
    masters.start(DAEMON)
    command = ["nohup", *PROGRAM, "exec", "web", "--", "sh", "-c", "echo; exec cat"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=environment(masters), **pipes) as process:
        process.stdout.readline()
        process.send_signal(signal.SIGHUP)
        process.send_signal(signal.SIGTERM)
        assert process.wait(DEADLINE) == 128 + signal.SIGTERM


@pytest.mark.parametrize(("options", "code"), [(["--timeout=2"], 124), ([], 128 + signal.SIGTERM)])
def test_stalled_reader_defeats_neither_timeout_nor_signal(masters, options, code):
    masters.start(DAEMON)
    command = [*PROGRAM, "exec", *options, "web", "yes"]
    with subprocess.Popen(command, env=environment(masters), stdout=subprocess.PIPE) as process:
        process.stdout.read(1)
        if not options:
            process.terminate()
        assert process.wait(DEADLINE) == code
