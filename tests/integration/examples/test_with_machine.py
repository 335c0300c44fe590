"""Test the vagrant/project template over ssh with a real sshd.

sshd and the daemons run in a private network namespace so that their ports are free. They share
everything else with the host.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.hosts.networks import Host
from tests.support.masters import DEADLINE, ROOT, RUNTIME, need, needs_root

pytestmark = needs_root

PROGRAM = ROOT / "vagrant/project/with-machine.sh"
DROPBEAR = "/usr/sbin/dropbear"
SERVICES = """\
[daemon:web]
command = busybox httpd -f -p 127.0.0.1:8080 -h {directory}
ready = tcp:127.0.0.1:8080
[daemon:migration]
command = sh -c 'echo migrated'
type = oneshot
"""
BROKEN = """\
[daemon:db]
command = sh -c 'echo "the disk is full" >&2; exit 3'
type = oneshot
"""
SSH_CONFIG = """\
Host machine
  HostName 127.0.0.1
  User root
  IdentityFile {directory}/key
  IdentitiesOnly yes
  StrictHostKeyChecking no
  UserKnownHostsFile /dev/null
  LogLevel FATAL
"""


class Machine:
    """A host that is reachable by ssh and has lowsuper installed."""

    def __init__(self, directory: Path, network: Host):
        self.directory, self.network = directory, network

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run the program as in a project beside the machine."""
        command = ["sh", PROGRAM, "--ssh-config", self.directory / "ssh-config", *words]
        return subprocess.run(
            [*self.network.prefix, *command],
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=3 * DEADLINE,
            check=False,
        )


def make_keys(directory: Path) -> None:
    """Generate the user and host keys, and configure ssh access."""
    for program in (DROPBEAR, "/usr/bin/dropbearkey", "/usr/bin/ssh"):
        need(os.path.exists(program), program)
    for command in (
        ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key"],
        ["dropbearkey", "-t", "ed25519", "-f", directory / "host"],
    ):
        subprocess.run(command, check=True, capture_output=True)
    (directory / ".ssh").mkdir(mode=0o700)
    shutil.copy(directory / "key.pub", directory / ".ssh/authorized_keys")
    (directory / "ssh-config").write_text(SSH_CONFIG.format(directory=directory))
    # The home of root is here, for its sshd only.
    users = Path("/etc/passwd").read_text()
    home = re.sub(r"(?m)^(root:.*:0:0:.*:).*(:.*)$", rf"\1{directory}\2", users)
    (directory / "passwd").write_text(home)


@pytest.fixture
def machine(tmp_path):
    make_keys(tmp_path)
    with contextlib.ExitStack() as stack:
        network = Host()
        stack.callback(network.close)
        bind = f'mount --bind {tmp_path}/passwd /etc/passwd; exec "$@"'
        sshd = subprocess.Popen(
            [
                *(*network.prefix, "unshare", "--mount", "sh", "-c", bind, "sh", DROPBEAR),
                *("-F", "-E", "-s", "-r", tmp_path / "host", "-P", tmp_path / "pid"),
                # -e: with our environment, but for the PATH.
                *(
                    "-e",
                    "-c",
                    f'PATH={Path(sys.executable).parent}:$PATH; eval "$SSH_ORIGINAL_COMMAND"',
                ),
            ],
            env={**os.environ, RUNTIME: f"{tmp_path}/.run"},
            stderr=subprocess.PIPE,
        )
        stack.enter_context(sshd)
        stack.callback(sshd.kill)
        assert any(b"Not backgrounding" in line for line in sshd.stderr)
        yield Machine(tmp_path, network)


@pytest.fixture
def start(machine, masters):
    """Start daemons under lowsuper on the host."""

    def run(text: str) -> None:
        text = text.format(directory=machine.directory)
        masters.begin(text, prefix=machine.network.prefix)

    return run


@pytest.mark.slow
def test_command_finds_the_daemons_and_their_ports(machine, start):
    start(SERVICES)
    (machine.directory / "page").write_text("hello")
    fetch = "busybox wget -qO- http://127.0.0.1:$PORT_8080/page http://127.0.0.1:7070/page; exit 7"
    done = machine.run("--port", "8080", "--port", "7070:8080", "--", "sh", "-c", fetch)
    assert done.returncode == 7, done.stderr
    assert done.stdout == "hellohello"
    # The run failed, so the daemons' diagnostics were collected.
    logs = machine.directory / "machine-logs"
    assert (logs / "migration.log").read_text() == "migrated\n"
    assert "is ready" in (logs / "web.why").read_text()
    assert "migration" in (logs / "status").read_text()


def test_daemon_that_is_not_ready_is_explained(machine, masters):
    masters.begin(BROKEN, prefix=machine.network.prefix).wait_line("db: .*exited with 3")
    done = machine.run("--timeout", "3s", "--keep-logs", "found", "touch", "touched")
    assert done.returncode == 125
    assert "exited with 3" in done.stderr
    assert "the disk is full" in done.stderr
    assert "touch touched" in done.stderr
    assert not (machine.directory / "touched").exists()
    assert "the disk is full" in (machine.directory / "found/db.log").read_text()


@pytest.mark.slow
def test_current_files_are_applied_first(machine, masters):
    local, guest = machine.directory, machine.directory / "the guest"
    guest.mkdir()
    text = SERVICES.format(directory=local)
    (guest / "services.ini").write_text(text)
    masters.launch(str(guest / "services.ini"), prefix=machine.network.prefix)
    (local / "page").write_text("hello")
    (local / "parts").mkdir()
    (local / "parts/web.ini").write_text(text.replace("8080", "8081"))
    (local / "services.ini").write_text("[lowsuper]\nini = %dparts/web.ini\n")
    stop = f"{sys.executable} -m lowsuper stop -q web -n .run/services.sock"
    fetch = f"busybox wget -qO- http://127.0.0.1:$PORT_8081/page && {stop}"
    for _ in range(2):  # the second run finds the daemon stopped
        done = machine.run("--port", "8081", "--", "sh", "-c", fetch)
        assert (done.returncode, done.stdout) == (0, "hello"), done.stderr
    assert (guest / "services.ini~").read_text() == text

    (local / "parts/web.ini").write_text(text + "restart = sometimes\n")
    done = machine.run("echo", "ran")
    assert (done.returncode, done.stdout) == (125, "")
    assert "web.ini:7" in done.stderr

    (local / "parts/web.ini").write_text(text.replace("[daemon:", "[deamon:"))
    done = machine.run("echo", "ran")
    assert (done.returncode, done.stdout) == (125, "")


@pytest.mark.slow
def test_deleted_files_are_not_left_in_the_machine(machine, masters):
    local, guest = machine.directory, machine.directory / "the guest"
    guest.mkdir()
    text = SERVICES.format(directory=local)
    (guest / "services.ini").write_text(text)
    (guest / "private.ini").write_text("[lowsuper]\nenv = SECRET=1\n")
    masters.launch(str(guest / "services.ini"), prefix=machine.network.prefix)
    assert machine.run("true").returncode == 0  # the project has never had the file

    main = "[lowsuper]\nini = %dweb.ini\nini = %dprivate.ini\n[deamon:db]\ncommand = true\n"
    (local / "services.ini").write_text(main)
    for name in ("web.ini", "services.ini"):
        (local / "web.ini").write_text(text)
        done = machine.run("true")
        assert done.returncode == 0, done.stderr
        assert "deamon:db" in done.stderr
        (local / name).unlink()
        for _ in range(2):
            done = machine.run("echo", "ran")
            assert (done.returncode, done.stdout) == (125, "")
    assert (guest / "private.ini").exists()


@pytest.mark.slow
def test_deleted_directory_is_removed_and_commands_cause_no_warning(machine, masters):
    local, guest = machine.directory, machine.directory / "the guest"
    text = "[daemon:a]\ncommand = sleep 1000\nuid = @(exec://echo root)\n"
    guest.mkdir()
    (guest / "services.ini").write_text(text)
    masters.launch(str(guest / "services.ini"), prefix=machine.network.prefix)
    optional = "[lowsuper]\nif-dir = %dmore\nini = %dmore/1.ini\nendif =\n"
    (local / "services.ini").write_text(optional + text)
    (local / "more").mkdir()
    (local / "more/1.ini").write_text("[daemon:b]\ncommand = sleep 1000\n")
    done = machine.run("true")
    assert done.returncode == 0, done.stderr
    assert "warning" not in done.stderr
    assert (guest / "more/1.ini").exists()
    shutil.rmtree(local / "more")
    assert machine.run("true").returncode == 0
    assert not (guest / "more").exists()


@pytest.mark.slow
def test_crash_during_the_command_is_reported(machine, start):
    start("[daemon:a]\ncommand = sleep 1000\n")
    control = f"{sys.executable} -m lowsuper"
    done = machine.run("sh", "-c", f"LOWSUPER_RUNTIME_DIR=$PWD/.run {control} restart -q a")
    logs = machine.directory / "machine-logs"
    assert (done.returncode, logs.exists()) == (0, False), done.stderr

    logs.mkdir()
    for name in ("removed.log", "removed.why", "mine.log"):
        (logs / name).touch()
    crash = f"{control} signal KILL a && until {control} why a | grep -q SIGKILL; do :; done"
    done = machine.run("sh", "-c", f"export LOWSUPER_RUNTIME_DIR=$PWD/.run; {crash}")
    assert done.returncode == 0, done.stderr
    assert {path.name for path in logs.glob("*.log")} == {"a.log", "mine.log"}


def test_invalid_arguments_are_reported(machine):
    assert "HOST:GUEST" in machine.run("--port", "web", "true").stderr
    assert "--prot" in machine.run("--prot", "80", "true").stderr
    assert "no command" in machine.run("--port", "80").stderr
    assert "sh with-machine.sh" in machine.run("--help").stdout


@pytest.mark.slow
def test_crash_just_before_the_command_is_reported(machine, masters, monkeypatch):
    text = "[daemon:a]\ncommand = sleep 1000\nrestart = never\n"
    master = masters.start(text, prefix=machine.network.prefix)
    # Kill the daemon when the script first requests the status, after it has found all ready.
    wrapper = machine.directory / "bin/ssh"
    wrapper.parent.mkdir()
    wrapper.write_text(
        '#!/bin/sh\ncase "$*" in *restarts*)\n'
        f"  if mkdir killed 2>/dev/null; then kill -KILL {master.pid_of('a')}; fi\n"
        f"  while [ -e /proc/{master.pid_of('a')} ]; do :; done\n"
        'esac\nexec /usr/bin/ssh "$@"\n'
    )
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", str(wrapper.parent), prepend=":")
    done = machine.run("true")
    assert (machine.directory / "killed").exists()
    assert done.returncode == 0, done.stderr
    assert "warning" in done.stderr
    assert (machine.directory / "machine-logs/a.why").exists()
