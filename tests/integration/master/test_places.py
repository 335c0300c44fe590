"""A master on imitated hosts: it works without a facility, or names it while `doctor` agrees."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from errno import EAFNOSUPPORT, EINVAL, ENOSYS, EPERM, EPROTONOSUPPORT
from pathlib import Path
from socket import AF_INET6, AF_NETLINK

import pytest

from lowsuper.linux import native
from lowsuper.master.runtime import NICE
from lowsuper.process.spawn import HELPER
from tests.support.guides import DOCS, IsolatedShell, Step
from tests.support.hosts.places import KILL, build_imitations, refusing, with_mounts
from tests.support.live.unprivileged import unprivileged
from tests.support.masters import (
    DEADLINE,
    IS_ROOT,
    PROGRAM,
    RUNTIME,
    find_program,
    is_alive,
    need,
    needs_root,
    quote,
    status_of,
)
from tests.support.terminals import Terminal

HEAD = "[lowsuper]\nedition = 2\n"
PLAIN = HEAD + "[daemon:web]\ncommand = sleep 1000\nready = exec:true\n"
SMART = """\
[daemon:smart]
command = sh -c 'echo $$ >{T}/smart.pid; echo hello; exec sleep 1000'
pidfile = {T}/smart.pid
"""
RESOURCES = ("sched_setscheduler", "sched_setattr", "setpriority")  # part of systemd's @resources
NEWER_THAN_5_10 = ("epoll_pwait2", "mount_setattr", "fchmodat2", "statmount", "listmount")
OPTIONAL_CALLS = (
    *("clone3", "openat2", "pidfd_getfd", "statx", "madvise", "io_setup", "kcmp", "unshare"),
    *("setns", "seccomp", "open_tree", "fsopen", "fgetxattr", "fsetxattr", "getxattr", "keyctl"),
)
SUBREAPER = "prctl:36"
LINUX = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))


@pytest.fixture(scope="session")
def imitations(tmp_path_factory):
    """Return the environment that preloads imitations.c."""
    return {"LD_PRELOAD": str(build_imitations(tmp_path_factory.mktemp("imitations")))}


def ask(masters, *words, prefix=(), env=None):
    """Run a subcommand, and return its exit status and its output."""
    done = subprocess.run(
        [*prefix, *PROGRAM, *map(str, words)],
        env=os.environ | {RUNTIME: str(masters.runtime)} | (env or {}),
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=False,
    )
    assert "Traceback" not in done.stderr
    return done.returncode, done.stdout


def ask_doctor(masters, text, **keywords):
    """Return the advice for each feature that a configuration needs and the host lacks."""
    code, output = ask(masters, "doctor", "--json", masters.write(text), **keywords)
    rows = [x for x in json.loads(output)["rows"] if x["needed"] and x["state"] != "ok"]
    assert code == bool(rows)
    return {row["name"]: row["advice"] for row in rows}


def supervise(masters, **keywords):
    """Assert that a master probes, restarts and stops a daemon."""
    master = masters.start(PLAIN, **keywords)
    assert master.has_event("DaemonReady", name="web"), master.text
    os.kill(master.pid_of("web"), signal.SIGKILL)
    master.wait_event("DaemonReady", name="web")
    assert master.stop() == 0
    master.expect_silence("Traceback|internal error|unexpected error")


# Facilities that lowsuper can do without.

PLACES = {
    "musl": lambda: refusing(ENOSYS, "sched_getscheduler", "sched_setscheduler"),
    "gVisor": lambda: refusing(EINVAL, "sched_setscheduler", "prctl:27"),  # PR_GET_SECUREBITS
    "root in a hardened unit": lambda: refusing(KILL, *RESOURCES),
    "Linux 5.10": lambda: refusing(ENOSYS, *NEWER_THAN_5_10),
    "lean kernel": lambda: refusing(ENOSYS, *OPTIONAL_CALLS),
    "old container profile": lambda: refusing(EPERM, *OPTIONAL_CALLS, *NEWER_THAN_5_10),
    "no IPv6": lambda: refusing(EAFNOSUPPORT, f"socket:{AF_INET6:d}"),
    "no netlink": lambda: refusing(EPROTONOSUPPORT, f"socket:{AF_NETLINK:d}"),
}


@pytest.mark.parametrize("place", PLACES)
def test_master_works_without_optional_calls(masters, place):
    supervise(masters, prefix=PLACES[place]())


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
def test_doctor_approves_a_host_without_optional_calls(masters, place):
    assert not ask_doctor(masters, PLAIN, prefix=PLACES[place]())


def test_user_works_in_a_hardened_unit(open_masters):
    user = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups") if IS_ROOT else ()
    is_readable = not subprocess.call([*user, *PROGRAM, "--version"], stdout=subprocess.DEVNULL)
    need(is_readable, "sources that nobody may read")
    supervise(open_masters, prefix=(*user, *refusing(KILL, *RESOURCES, "capset")))


def test_harmless_filter_does_not_change_the_priority_of_root(masters):
    priorities = []
    for prefix in ((), refusing(EPERM, "keyctl")):
        master = masters.start(HEAD + "attach-daemon = sleep 1000\n", prefix=prefix)
        priorities.append(os.getpriority(os.PRIO_PROCESS, master.pid))
        assert master.stop() == 0
    own = os.getpriority(os.PRIO_PROCESS, 0)
    assert priorities[0] in (NICE, own)
    assert priorities[1] == (priorities[0] if IS_ROOT else own)


@pytest.mark.parametrize("absent", ["/proc/*/cgroup", "/proc/*/ns/*"])
def test_master_works_without_cgroups_or_namespaces(masters, imitations, absent):
    supervise(masters, env=imitations | {"TEST_ABSENT": absent})


def test_leftovers_of_a_command_are_killed_without_children_files(masters, imitations, tmp_path):
    command = ("sh", "-c", f"sleep 1000 & echo $! >{tmp_path}/left")
    env = imitations | {"TEST_ABSENT": "/proc/*/children"}
    assert masters.launch("run", str(masters.write(PLAIN)), "--", *command, env=env).wait() == 0
    assert not is_alive(int((tmp_path / "left").read_text()))


def test_probe_runs_where_a_pipe_has_no_mode(masters, imitations):
    supervise(masters, env=imitations | {"TEST_GVISOR": "1"})


@pytest.mark.slow
def test_doctor_approves_hidepid_for_a_user(open_masters):
    prefix = (*with_mounts("mount -t proc -o hidepid=2 proc /proc"), *unprivileged())
    assert not ask_doctor(open_masters, PLAIN, prefix=prefix)
    supervise(open_masters, prefix=prefix)


# QEMU's user mode.


def test_relay_of_a_smart_daemon_works_without_shared_descriptors(masters):
    masters.allow_survivors()
    prefix = refusing(EINVAL, f"clone:{0x400 | signal.SIGCHLD}")  # CLONE_FILES
    master = masters.begin(HEAD + SMART + "log-timestamps = true\n", prefix=prefix)
    master.wait_output("hello")
    assert master.stop() == 0


@pytest.mark.slow
@needs_root
def test_emulated_helper_starts_a_daemon_without_leaking_its_descriptor(masters, tmp_path):
    need(LINUX >= (6, 7), "Linux 6.7")  # earlier, binfmt_misc is shared with the host
    need("binfmt_misc" in Path("/proc/filesystems").read_text(), "Linux 6.7 with binfmt_misc")
    program = Path(HELPER).read_bytes()
    copy = tmp_path / "native"
    copy.write_bytes(program[:15] + b"N" + program[16:])  # the rule must not match the copy
    copy.chmod(0o755)
    source = f'#include <unistd.h>\nint main(int n, char **v) {{ return execv("{copy}", v + 2); }}'
    emulator = tmp_path / "emulator"
    compiler = (find_program("cc"), "-xc", "-o", emulator, "-")
    subprocess.run(compiler, input=source, text=True, check=True)
    magic = "".join(f"\\x{byte:02x}" for byte in program[:64])
    rule = quote(f":emulator:M::{magic}::{emulator}:PF")
    rules = tmp_path / "rules"
    rules.mkdir()
    script = f"mount -t binfmt_misc none {rules}; printf %s {rule} >{rules}/register"
    prefix = ("unshare", "--map-root-user", *with_mounts(script), *refusing(ENOSYS, "clone3"))
    master = masters.start(PLAIN, prefix=prefix)
    assert sorted(os.listdir(f"/proc/{master.pid_of('web')}/fd")) == ["0", "1", "2"]
    assert master.stop() == 0


CLOSES_A_LISTENER = """
import os, socket
from lowsuper.linux import discard

before = os.listdir("/proc/self/fd")
discard.close_bound(socket.create_server(("127.0.0.1", 0)).detach())
assert os.listdir("/proc/self/fd") == before
"""


@pytest.mark.slow
def test_socket_is_discarded_although_the_child_shares_no_memory():
    qemu = shutil.which(f"qemu-{os.uname().machine}")
    need(qemu is not None, "Debian's qemu-user")
    subprocess.run([qemu, sys.executable, "-c", CLOSES_A_LISTENER], timeout=DEADLINE, check=True)


# A keeper's session.


@pytest.mark.slow
def test_keeper_starts_its_session_before_it_forks(masters, tmp_path):
    """The other order freezes gVisor."""
    strace = (find_program("strace"), "-ffo", f"{tmp_path}/trace", "-etrace=setsid,%process")
    file = masters.write(PLAIN + "[lowsuper]\nkill-domain = shim\n")
    assert masters.launch("run", str(file), "--", "true", prefix=strace).wait() == 0
    traces = [path.read_text() for path in tmp_path.glob("trace.*")]
    assert any(re.search(r"(?ms)^setsid.*^(fork|clone)\(", text) for text in traces)
    assert not any(re.search(r"(?ms)^(v?fork|clone3?)\(.*^setsid", text) for text in traces)


@pytest.mark.parametrize("key", ["", pytest.param("ns_pid = true", marks=needs_root)])
def test_daemon_below_a_keeper_uses_the_terminal_but_gets_no_signal_from_it(masters, tmp_path, key):
    (tmp_path / "echo.sh").write_text(
        "trap 'echo got INT' INT; trap 'echo got TSTP' TSTP; trap 'echo got TERM; exit' TERM\n"
        "test -t 0 && echo reading\n"
        'read line; echo "read $line"\n'
        "while :; do sleep 1000 & wait; done\n"
    )
    daemon = f"[daemon:echo]\ncommand = sh {tmp_path}/echo.sh\nstdin = true\n{key}\n"
    file = masters.write(f"{HEAD}kill-domain = shim\n{daemon}")
    terminal = Terminal()
    try:
        terminal.type(f"{RUNTIME}={masters.runtime} {quote(*PROGRAM, file)}; echo status $?\n")
        pid = int(terminal.expect(r"(?s)(?=.*reading).*started, pid (\d+)\D")[1])
        terminal.type("a line\n")
        terminal.expect("read a line")
        keeper = int(status_of(pid)["PPid"])
        assert (os.getsid(pid), os.getsid(keeper)) == (pid, keeper)
        terminal.type("\x03")
        output = terminal.expect(r"(?s)(?=.*got TERM).*status 0")[0]
    finally:
        terminal.close()
    assert b"got INT" not in output


# Facilities that lowsuper needs.

REFUSALS = [
    pytest.param(ENOSYS, "close_range", "close_range", id="Linux 5.4"),
    pytest.param(EPERM, "close_range", "close_range", id="old container profile"),
    pytest.param(EINVAL, SUBREAPER, "subreaper", id="old QEMU"),
    pytest.param(ENOSYS, "pidfd_open", "pidfd_open", id="old gVisor"),
    pytest.param(ENOSYS, "eventfd2", "signalfd, timerfd", id="no EVENTFD"),
    pytest.param(ENOSYS, "epoll_create1", "signalfd, timerfd", id="no EPOLL"),
]


@pytest.mark.parametrize(("errno", "call", "row"), REFUSALS)
def test_master_refuses_in_one_line(masters, errno, call, row):
    master = masters.begin(PLAIN, prefix=refusing(errno, call))
    assert master.wait() == 125
    assert all(line.startswith("lowsuper: ") for line in master.lines), master.text
    line = master.lines[-1]
    assert re.match("[a-z_]+", call)[0] in line
    assert row != "subreaper" or native.OLD_EMULATOR_ADVICE in line


@pytest.mark.slow
@pytest.mark.parametrize(("errno", "call", "row"), REFUSALS)
def test_doctor_agrees_with_a_refusal(masters, errno, call, row):
    advice = ask_doctor(masters, PLAIN, prefix=refusing(errno, call))[row]
    assert row != "subreaper" or advice == native.OLD_EMULATOR_ADVICE


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "row"), [("flock", "state directory"), ("inotify_init1", "inotify")]
)
def test_doctor_agrees_that_smart_daemons_need_more(masters, call, row):
    masters.allow_survivors()
    assert not ask_doctor(masters, PLAIN, prefix=refusing(ENOSYS, call))
    assert row in ask_doctor(masters, HEAD + SMART, prefix=refusing(ENOSYS, call))


SUBSET = with_mounts("mount -t proc -o subset=pid proc /proc")


@needs_root
def test_only_smart_daemons_need_the_rest_of_proc(masters, tmp_path):
    masters.allow_survivors()
    master = masters.begin(PLAIN + SMART, prefix=SUBSET)
    master.wait_event("DaemonReady", name="web")
    (problem, *_) = master.find_events("PidfileProblem", name="smart")
    assert "ProcSubset=pid" in problem.string
    assert master.stop() == 0
    master.expect_silence("internal error|unexpected error")
    assert not (tmp_path / "smart.pid").exists()


@pytest.mark.slow
@needs_root
def test_doctor_names_the_subset_of_proc_only_for_smart_daemons(masters):
    assert not ask_doctor(masters, PLAIN + "seccomp = default\n", prefix=SUBSET)
    assert "ProcSubset=pid" in ask_doctor(masters, HEAD + SMART, prefix=SUBSET)["state directory"]


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["check", "doctor"])
def test_missing_libcap_is_not_blamed_on_python_prctl(masters, tmp_path, verb):
    error = "libcap.so.2: cannot open shared object file: No such file or directory"
    (tmp_path / "_prctl.py").write_text(f"raise ImportError({error!r})")
    file = masters.write(f"{HEAD}cap = kill\nattach-daemon = true\n")
    code, output = ask(masters, verb, file, env={"PYTHONPATH": str(tmp_path)})
    assert code
    assert "libcap" in output
    assert not re.search("install.*python-prctl", output)


ONE_DAEMON = "[lowsuper]\nedition = 2\n[daemon:web]\ncommand = sleep 1000\nmin_uptime = 10ms\n"


@needs_root
@pytest.mark.slow
def test_every_refusal_names_the_directory_of_the_guide(tmp_path):
    """An emptyDir of Kubernetes on /run, which has mode 777, gets advice that works."""
    (tmp_path / "plain.ini").write_text(ONE_DAEMON)
    (tmp_path / "smart.ini").write_text(f"{ONE_DAEMON}pidfile = web.pid\ndaemonize = true\n")
    (variables,) = re.findall(r"ENV (LOWSUPER_.*)", (DOCS / "containers.rst").read_text())
    with IsolatedShell(tmp_path) as shell:
        assert "/dev/shm" not in shell.run("lowsuper status")[1]
        shell.check(Step("chmod 777 /run && mount -t tmpfs tmpfs /dev/shm"))
        for command in (
            "lowsuper run plain.ini -- true",
            "lowsuper smart.ini 2>&1 | grep state",
            "lowsuper check smart.ini",
            "lowsuper doctor | grep -A2 'runtime directory'",
            "lowsuper wait --all --timeout 2",
        ):
            assert "/dev/shm" in shell.run(command)[1], command
        shell.check(Step(f"{variables} lowsuper run smart.ini -- lowsuper wait --all", "..."))


@needs_root
@pytest.mark.slow
def test_client_names_a_runtime_directory_of_another_user(tmp_path):
    with IsolatedShell(tmp_path) as shell:
        assert "lowsuper run" in shell.run("lowsuper status")[1]
        shell.check(Step("chown 33:33 /run"))
        text = shell.run("lowsuper status")[1]
        assert RUNTIME in text
        assert "lowsuper run" not in text


@needs_root
@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("directory", "command"),
    [("/proc", "check"), ("/proc", "run"), ("/dev", "run"), ("/dev", "check")],
)
def test_missing_proc_or_dev_is_named(masters, directory, command):
    prefix = with_mounts(f"mount -t tmpfs tmpfs {directory}; exec <&-")
    done = subprocess.run(
        [*prefix, *PROGRAM, command, masters.write(ONE_DAEMON)],
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=False,
        env=os.environ | {RUNTIME: str(masters.runtime)},
    )
    assert done.returncode == 125
    (line,) = done.stderr.splitlines()
    assert directory in line
