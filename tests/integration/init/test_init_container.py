"""Compare lowsuper-init with tini and dumb-init as a container entry point."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.effort import slow_except
from tests.support.hosts.init_process import NAMESPACE, Console
from tests.support.hosts.reboot import WITHOUT_REBOOT
from tests.support.masters import DEADLINE, ROOT, children_of, need, needs_root, wait_file
from tests.support.terminals import Terminal

pytestmark = pytest.mark.usefixtures("root")
SIGKILL, SIGTERM = signal.SIGKILL, signal.SIGTERM

# Each init's exit codes for a missing command and for a non-executable command.
FAILURES = {"lowsuper-init": (127, 126), "tini": (127, 126), "dumb-init": (2, 2)}


@pytest.fixture(params=[*slow_except(["glibc"]), "installed", "sanitized", "tini", "dumb-init"])
def entry(request):
    """The name and the command of a container's init: ours in three builds, or another."""
    if request.param in FAILURES:
        program = shutil.which(request.param)
        need(program is not None, request.param)
        return request.param, [program, *(["-s"] if request.param == "tini" else []), "--"]
    return "lowsuper-init", [*WITHOUT_REBOOT, build(request), "--"]


def build(request):
    """Return the path of lowsuper-init in the build that a parameter names."""
    return request.getfixturevalue("make_init_program")(request.param)


@pytest.fixture(params=[(), NAMESPACE], ids=["below", "first"])
def place(request):
    """Where the init runs: as any process, or as process 1 of a pid namespace."""
    return request.param


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("script", "code"),
    [("exit 0", 0), ("exit 7", 7), ("kill -KILL $$", 137), ("kill -TERM $$", 143)],
)
def test_exit_code_is_that_of_the_command(entry, place, script, code):
    _, command = entry
    assert subprocess.run([*place, *command, "sh", "-c", script], check=False).returncode == code


@pytest.mark.parametrize("option", ["--deadline=1", "--console=/dev/null", "--busybox-signals"])
def test_system_option_is_refused_outside_pid_1(make_init_program, option):
    # If the option were accepted, the shutdown could reach only this namespace, and not reboot.
    below = ("timeout", "--signal=KILL", str(DEADLINE))
    command = [*NAMESPACE, *below, make_init_program("installed"), option, "--", "/bin/true"]
    assert subprocess.run(command, check=False).returncode == 125


def test_exit_code_distinguishes_exec_failures(entry, place, tmp_path):
    name, command = entry
    (tmp_path / "text").write_text("exit 5\n")
    codes = [
        subprocess.run([*place, *command, file], capture_output=True, check=False).returncode
        for file in ("/no/such", "no-such", tmp_path / "text", tmp_path)
    ]
    missing, refused = FAILURES[name]
    assert codes == [missing, missing, refused, refused]
    # A script without a shebang line is run by the shell.
    (tmp_path / "text").chmod(0o755)
    assert subprocess.run([*place, *command, tmp_path / "text"], check=False).returncode == 5


def test_program_that_cannot_run_is_not_replaced(init_program, tmp_path):
    """Neither the shell nor a later directory of PATH stands in for a foreign binary."""
    (tmp_path / "true").write_bytes(b"\x7fELF" + bytes(100))
    (tmp_path / "true").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    command = [*WITHOUT_REBOOT, init_program, "true"]
    result = subprocess.run(command, env=environment, capture_output=True, check=False)
    assert result.returncode == 126
    assert result.stderr.startswith(b"lowsuper-init: true: ")


SAY_SIGNALS = """
import os, signal, sys
numbers = [int(word) for word in sys.argv[1:]]
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print("ready", flush=True)
while numbers:
    number = signal.sigwait(numbers)
    numbers.remove(number)
    print(int(number), flush=True)
"""


def test_signals_are_forwarded_to_the_command(entry, tmp_path):
    _, command = entry
    names = ("HUP", "INT", "QUIT", "USR1", "USR2", "TERM", "ALRM", "WINCH", "PWR")
    numbers = [int(getattr(signal, f"SIG{name}")) for name in names]
    program = [*command, sys.executable, "-c", SAY_SIGNALS, *map(str, numbers)]
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "ready\n"
        for number in numbers:
            process.send_signal(number)
            assert process.stdout.readline() == f"{number}\n"
        assert process.wait(DEADLINE) == 0


@pytest.mark.slow_matrix
def test_orphans_are_reaped(entry, place):
    _, command = entry
    # The last process of all sees no zombie but its own siblings.
    script = """
i=0; while [ $i -lt 50 ]; do (sh -c : &); i=$((i + 1)); done
for wait in 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20; do
    grep -l "^PPid:[[:space:]]$PPID$" /proc/[0-9]*/status 2>/dev/null | wc -l >"$1"
    read count <"$1"; [ "$count" = 1 ] && exit 0; sleep 0.2
done
exit 9"""
    with open(os.devnull, "rb") as null:
        count = os.path.join(os.environ.get("TMPDIR", "/tmp"), f"orphans-{os.getpid()}")
        try:
            run = [*place, *command, "sh", "-c", script, "sh", count]
            assert subprocess.run(run, stdin=null, check=False, timeout=DEADLINE).returncode == 0
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(count)


# The remaining tests apply only to lowsuper-init.


@pytest.fixture
def command(init_program):
    return [*WITHOUT_REBOOT, init_program, "--"]


def test_remaining_processes_are_terminated_gracefully(command, place, tmp_path):
    # The orphan is found even though `setsid` moved it out of every known process group.
    trap = f"trap 'echo bye >{tmp_path}/last; exit' TERM"
    left = f"{trap}; : >{tmp_path}/up; while :; do sleep 0.1; done"
    script = f'(setsid sh -c "$1" &) ; until [ -e {tmp_path}/up ]; do sleep 0.05; done; exit 3'
    run = [*place, *command, "sh", "-c", script, "sh", left]
    assert subprocess.run(run, check=False, timeout=DEADLINE).returncode == 3
    assert (tmp_path / "last").read_text() == "bye\n"


@pytest.mark.slow_matrix
def test_remaining_processes_that_ignore_sigterm_are_killed(command, place, tmp_path):
    left = f"trap '' TERM; echo $$ >{tmp_path}/up; while :; do sleep 0.1; done"
    script = f'(setsid sh -c "$1" &) ; until [ -s {tmp_path}/up ]; do sleep 0.05; done; exit 3'
    run = [*place, *command, "sh", "-c", script, "sh", left]
    began = time.monotonic()
    assert subprocess.run(run, check=False, timeout=DEADLINE).returncode == 3
    assert time.monotonic() - began >= 3
    if not place:
        with pytest.raises(ProcessLookupError):
            os.kill(int((tmp_path / "up").read_text()), 0)


def test_unrelated_processes_are_not_signaled(command, still):
    with subprocess.Popen([still]) as other:
        try:
            subprocess.run([*command, "sh", "-c", "(sleep 99 &)"], check=True, timeout=DEADLINE)
            assert other.poll() is None
        finally:
            other.kill()


def test_command_inherits_the_original_signal_state(command):
    script = "import signal; print(sorted(map(int, signal.pthread_sigmask(signal.SIG_BLOCK, []))))"
    run = subprocess.run(
        [*command, sys.executable, "-c", script],
        preexec_fn=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1]),
        capture_output=True,
        text=True,
        check=True,
    )
    assert run.stdout == f"[{int(signal.SIGUSR1)}]\n"


@pytest.fixture
def console():
    console = Console()
    yield console
    console.close()


@pytest.fixture
def terminal():
    terminal = Terminal()
    yield terminal
    os.kill(terminal.shell.pid, signal.SIGHUP)
    terminal.close()


def test_job_control_reaches_the_command(command, terminal):
    """^Z returns to the shell, `fg` and `bg` resume, ^C terminates and releases the terminal."""
    line = " ".join(command)
    terminal.type(f"{line} sh -c 'echo up; exec cat'\n")
    terminal.expect("up")
    terminal.type("\x1a")
    terminal.expect("(Stopped|Suspended)[^\n]*\n.*OUTER")
    terminal.type("fg\n")
    terminal.type("word\n")
    terminal.expect("word")
    terminal.type("\x03")
    terminal.expect("OUTER")
    terminal.type("echo code $?\n")
    terminal.expect("code 130")
    # Without a job control shell, only the init can restore the foreground process group.
    terminal.type(f"sh -c '{line} true; read x; echo again $x'\n")
    terminal.type("word\n")
    terminal.expect("again word")


def test_command_in_the_background_does_not_take_the_terminal(command, terminal, tmp_path):
    terminal.type(f"{' '.join(command)} sh -c ': >{tmp_path}/up; sleep 99' &\n")
    wait_file(tmp_path / "up")
    terminal.type("echo still $((6 * 7))\n")
    terminal.expect("still 42")
    terminal.type("kill %1; wait %1; echo code $?\n")
    terminal.expect("code 143")


def test_terminal_without_a_shell_survives_a_stop(command, place, console):
    """Without a shell to resume it (in a container, under ssh -t), the command keeps running."""
    with (
        open(console.name, "r+b", buffering=0) as tty,
        subprocess.Popen(
            [*place, "setsid", "--ctty", *command, "sh", "-c", "echo up; read x; exit $x"],
            stdin=tty,
            stdout=tty,
            stderr=tty,
        ) as process,
    ):
        console.expect("up")
        console.type("\x1a")
        console.type("4\n")
        assert process.wait(DEADLINE) == 4


def test_terminal_works_from_within_a_namespace(command, terminal):
    """If the foreground process group is in the outer namespace, the command stays in it."""
    terminal.type(f"{' '.join([*NAMESPACE, *command])} cat; echo code $?\n")
    terminal.type("through\n")
    terminal.expect("through")
    terminal.type("\x03")
    terminal.expect("code 130")


INITDB = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
IMAGE = ROOT / "vagrant" / "container"
CAPS = (
    "chown dac_override fsetid fowner mknod net_raw setgid setuid setfcap setpcap"
    " net_bind_service sys_chroot kill audit_write"
)
# Mimic runc: a minimal /dev, and a read-only /sys with the container's cgroup.
ENGINE = f"""
set -e
mount --make-rprivate /
new=$(mktemp -d)
mount -t tmpfs tmpfs "$new"
for name in null zero full random urandom tty; do
  : >"$new/$name"
  mount --bind "/dev/$name" "$new/$name"
done
mkdir "$new/pts" "$new/shm"
mount -t devpts -o newinstance,ptmxmode=0666,mode=0620 devpts "$new/pts"
mount -t tmpfs tmpfs "$new/shm"
ln -s pts/ptmx "$new/ptmx"
ln -s /proc/self/fd "$new/fd"
mount --move "$new" /dev
rmdir "$new"
mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 -o ro cgroup /sys/fs/cgroup
mount -t tmpfs tmpfs /run
ip link set lo up
exec setpriv --bounding-set -all,{",".join("+" + cap for cap in CAPS.split())} "$@"
"""


@pytest.fixture
def cluster(open_directory):
    """The directory of a new cluster of databases, which its owner can reach."""
    need(INITDB is not None, "PostgreSQL: sh vagrant/provision.sh setup")
    place = open_directory / f"image-{os.getpid()}"
    place.mkdir()
    shutil.chown(place, "postgres", "postgres")
    owner = {"user": "postgres", "group": "postgres", "cwd": "/"}
    command = [INITDB, "-D", place / "data", "-A", "trust", "--no-sync"]
    subprocess.run(command, check=True, capture_output=True, **owner)
    with (place / "data/postgresql.conf").open("a") as file:
        file.write(f"listen_addresses = ''\nunix_socket_directories = '{place}'\nfsync = off\n")
    yield place
    shutil.rmtree(place)


@needs_root
@pytest.mark.slow
@pytest.mark.timing
def test_image_starts_in_order_and_stops_within_the_docker_timeout(
    masters, cluster, make_init_program
):
    """Test the vagrant/container image with Docker's mounts, devices and capabilities."""
    text = (IMAGE / "app.ini").read_text()
    # Unlike the image, this host may have several versions.
    text = text.replace("/usr/lib/postgresql/*", f"{INITDB.parents[1]}*")
    text = text.replace("/etc/postgresql/*/main", str(cluster / "data"))
    text = text.replace("chdir = /app", f"chdir = {cluster}/app")
    shutil.copytree(IMAGE / "app", cluster / "app")
    path = masters.write(text)
    image = (IMAGE / "Containerfile").read_text()
    entry = re.search(r'ENTRYPOINT \["lowsuper-init", (.*), "lowsuper"', image)
    options = [word.strip('"') for word in entry[1].split(", ")]
    spaces = ("--mount-proc", "--ipc", "--uts", "--net", "--cgroup")
    prefix = (
        *WITHOUT_REBOOT,
        "unshare",
        "--pid",
        "--fork",
        "--kill-child",
        *spaces,
        "sh",
        "-c",
        ENGINE,
        "sh",
        make_init_program("installed"),
        *options,
    )
    master = masters.launch(str(path), prefix=prefix, env={"PGHOST": str(cluster)})
    master.wait_ready()
    starts = re.findall(r"(?m)^lowsuper: (\w+): started", master.text)
    assert starts[:2] == ["postgresql", "migrate"]
    assert set(starts[2:]) == {"worker", "web"}
    began = time.monotonic()
    # Send SIGTERM to PID 1 of the container, as `docker stop` does.
    (first,) = children_of(master.pid)
    os.kill(first, 15)
    assert master.wait() == 0, master.text
    assert time.monotonic() - began < 10
    ends = re.findall(r"(?m)^lowsuper: (\w+): pid \d+ .*stop completed", master.text)
    assert ends[-1] == "postgresql"
    assert "database system is shut down" in master.text
