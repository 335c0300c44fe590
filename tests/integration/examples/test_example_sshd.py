"""Test a user's session with OpenSSH in a jail."""

from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.hosts.jails import make_root
from tests.support.masters import DEADLINE, find_program, need, needs_root
from tests.support.ports import free_port
from tests.support.programs.real_programs import read_example

pytestmark = [needs_root, pytest.mark.usefixtures("own_mounts")]

SERVER = Path(sys.prefix) / "sshd"
"""Debian's openssh-server, which vagrant/provision.sh unpacks there: nobody needs one that runs."""

DEVICES = {"null": (1, 3), "urandom": (1, 9), "tty": (5, 0), "ptmx": (5, 2)}
CONFIG = "PidFile none\nStrictModes no\nSubsystem sftp /usr/lib/openssh/sftp-server\n"


def make_key(path: Path) -> str:
    """Make a key; return its public half."""
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)
    return Path(f"{path}.pub").read_text()


@pytest.fixture
def root(tmp_path):
    """Return a root with sshd and busybox that accepts a key for the user web."""
    need((SERVER / "usr/sbin/sshd").exists(), "openssh-server, from vagrant/provision.sh setup")
    path = make_root(tmp_path / "guests")
    shutil.copytree(SERVER / "usr", path / "usr")
    for name in ("mkdir", "tty", "wc"):
        (path / "bin" / name).symlink_to("busybox")
    env = {**os.environ, "LD_LIBRARY_PATH": ":".join(map(str, SERVER.glob("usr/lib/*-linux-gnu")))}
    programs = [path / "usr/sbin/sshd", *path.glob("usr/lib/openssh/*")]
    found = subprocess.run(["ldd", *programs], capture_output=True, env=env, text=True, check=False)
    for library in set(re.findall(r"(/\S+) \(", found.stdout)):
        target = path / library.replace(str(SERVER), "")[1:]
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, target)
    for name in ("dev/pts", "etc/ssh", "run", "tmp/.ssh"):
        (path / name).mkdir(parents=True)
    for name, (major, minor) in DEVICES.items():
        os.mknod(path / "dev" / name, 0o666 | stat.S_IFCHR, os.makedev(major, minor))
        (path / "dev" / name).chmod(0o666)
    with (path / "etc/passwd").open("a") as file:
        file.write("sshd:x:100:65534::/run/sshd:/bin/false\n")
    (path / "etc/ssh/sshd_config").write_text(CONFIG)
    make_key(path / "etc/ssh/ssh_host_ed25519_key")
    (path / "tmp/.ssh/authorized_keys").write_text(make_key(tmp_path / "key"))
    return path


@pytest.mark.parametrize("more", ["", "namespace-user = true\n"])
def test_user_logs_into_the_jail_and_cannot_see_the_host(masters, root, tmp_path, more):
    port = free_port()
    text = read_example("sshd-jail", jail=f"{root}/:guests", port_of_sshd=f"-p {port}")
    master = masters.start(text.replace("[daemon:", f"{more}[daemon:"))
    master.wait_output(f"Server listening on 0.0.0.0 port {port}")
    options = ("StrictHostKeyChecking=no", f"UserKnownHostsFile={tmp_path}/known", "LogLevel=error")
    ssh = [find_program("ssh"), "-F", "none", *(f"-o{option}" for option in options)]
    command = "id; tty; hostname; cat /proc/1/comm; ls -d /proc/[0-9]* | wc -l"
    done = subprocess.run(
        [*ssh, "-tt", "-i", tmp_path / "key", "-p", str(port), "web@127.0.0.1", command],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=False,
    )
    assert done.returncode == 0, done.stderr + master.text
    user, terminal, name, first, count = done.stdout.split("\n")[:5]
    assert user.startswith("uid=1234(web)")
    assert terminal.strip() == "/dev/pts/0", "the first terminal: none of the host's is there"
    assert name.strip() == "guests"
    assert int(count) < 12, first
    assert master.stop() == 0, master.text
