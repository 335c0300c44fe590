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


@pytest.mark.slow
def test_command_gets_run_env_with_the_forwarded_ports(machine, start):
    values = {
        "URL=http://%(run-address):8080/page": "http://127.0.0.1:{8080}/page",
        "LITERAL=http://localhost:8080": "http://127.0.0.1:{8080}",
        "DEFAULT=http://user@%(run-address)/": "http://user@127.0.0.1:{80}/",
        "HOST=%(run-address)": "127.0.0.1",
        "NUMBER=9090": "{9090}",
        "OWN=http://localhost:3000": "http://localhost:3000",
        "REMOTE=db.example.com:8080": "db.example.com:8080",
        "keep=`touch touched` it is \\n": "`touch touched` it is \\n",
    }
    options = "".join(f"run-env = {each}\n" for each in values)
    start(f"[uwsgi]\n{options}run-env = SOCKETS=%(run-dir)\n{SERVICES}")
    (machine.directory / "page").write_text("hello")
    script = 'env; ls "$SOCKETS" && busybox wget -qO- "$URL" >&2'
    done = machine.run("--port", "9090", "--", "sh", "-c", script)
    assert (done.returncode, done.stderr[-5:]) == (0, "hello"), done.stderr
    found = dict(line.partition("=")[::2] for line in done.stdout.splitlines())
    for line, expected in values.items():
        with_ports = re.sub(r"{(\d+)}", lambda port: found[f"PORT_{port[1]}"], expected)
        assert found[line.partition("=")[0]] == with_ports
    assert found["SOCKETS"] != "/tmp"


@pytest.mark.slow
def test_address_without_a_known_port_does_not_name_the_host(machine, start):
    start(f"[uwsgi]\nrun-env = HOST=%(run-address)\n{SERVICES}")
    done = machine.run("printenv", "HOST")
    assert done.stdout.endswith(".invalid\n")
    assert "HOST" in done.stderr
    assert machine.run("--port", "7070:7070", "printenv", "HOST").stdout == "127.0.0.1\n"


@pytest.mark.slow
@pytest.mark.parametrize("value", ["8080", "host=127.0.0.1 port=8080"])
def test_port_that_stands_alone_does_not_name_a_server_of_the_host(machine, start, value):
    start(f"[uwsgi]\nrun-env = DB={value}\n{SERVICES}")  # the host shares the machine's ports
    done = machine.run("printenv", "DB")
    assert (done.returncode, done.stdout) == (125, "")
    assert "--port 8080" in done.stderr
    done = machine.run("--port", "7070:8080", "printenv", "DB")
    assert done.stdout == value.replace("8080", "7070") + "\n"


@pytest.mark.slow
def test_free_ports_of_the_host_keep_their_numbers(machine, start):
    options = "run-env = SERVED=8080\nrun-env = OWN=localhost:3000\n"
    start(f"[uwsgi]\n{options}{SERVICES.replace('127.0.0.1', '127.0.0.2')}")
    code = "import socket; socket.socket().bind(('127.0.0.1', 3000))"
    done = machine.run("sh", "-c", f'{sys.executable} -c "{code}" && echo $SERVED $PORT_8080 $OWN')
    assert done.stdout == "8080 8080 localhost:3000\n", done.stderr


@pytest.mark.slow
def test_port_that_is_taken_only_on_the_host_is_forwarded(machine, start):
    # Without listen(2), the socket is no server of the machine.
    code = "s = socket.socket(); s.bind(('127.0.0.1', 6060)); print('bound', flush=True)"
    command = f'{sys.executable} -c "import signal, socket; {code}; signal.pause()"'
    holder = f"[daemon:holder]\ncommand = {command}\nready = log:^bound\n"
    start(f"[uwsgi]\nrun-env = DB=localhost:6060\n{holder}")
    done = machine.run("printenv", "DB", "PORT_6060")
    address, port = done.stdout.split()
    assert address == f"127.0.0.1:{port}"


@pytest.mark.slow
def test_run_env_uses_the_placeholders_of_the_masters_arguments(machine, masters):
    text = (
        "[lowsuper]\nedition = 2\nrun-env = TIME=%(time)\n[daemon:web]\ncommand = sleep %(time)\n"
    )
    arguments = ("--set-placeholder", "time=1000", str(masters.write(text)))
    masters.launch(*arguments, prefix=machine.network.prefix).wait_started("web")
    assert machine.run("printenv", "TIME").stdout == "1000\n"


@pytest.mark.slow
def test_run_env_comes_from_each_file_of_the_master(machine, masters):
    second = machine.directory / "second.ini"
    second.write_text("[uwsgi]\nrun-env = NAME=second\n")
    first = masters.write("[daemon:web]\ncommand = sleep 1000\n")
    arguments = (f"--ini={first}", f"--ini={second}")
    masters.launch(*arguments, prefix=machine.network.prefix).wait_started("web")
    assert machine.run("printenv", "NAME").stdout == "second\n"


@pytest.mark.slow
def test_variable_with_a_free_port_reaches_no_server(machine, start):
    start(f"[uwsgi]\nrun-env = DB=%(run-address):%(free-port:db)\n{SERVICES}")
    done = machine.run("printenv", "DB")
    assert (done.returncode, done.stdout) == (0, "not-forwarded.invalid\n")
    assert "DB" in done.stderr


def test_daemon_that_is_not_ready_is_explained(machine, masters):
    masters.begin(BROKEN, prefix=machine.network.prefix).wait_line("db: .*exited with 3")
    (machine.directory / "found").mkdir()
    (machine.directory / "found").chmod(0o755)
    done = machine.run("--timeout", "3s", "--keep-logs", "found", "touch", "touched")
    assert done.returncode == 125
    assert "exited with 3" in done.stderr
    assert "the disk is full" in done.stderr
    assert "touch touched" in done.stderr
    assert not (machine.directory / "touched").exists()
    assert "the disk is full" in (machine.directory / "found/db.log").read_text()
    assert (machine.directory / "found").stat().st_mode & 0o777 == 0o755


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
    (local / "services.ini").write_text("[uwsgi]\nini = %dparts/web.ini\n")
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

    main = "[uwsgi]\nini = %dweb.ini\nini = %dprivate.ini\n[deamon:db]\ncommand = true\n"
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
    optional = "[uwsgi]\nif-dir = %dmore\nini = %dmore/1.ini\nendif =\n"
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
