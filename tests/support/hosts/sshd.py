"""A stand-in for a virtual machine: OpenSSH's sshd in private namespaces.

The guest has its own network, processes, users, /tmp, /var/tmp and /run. ssh reaches it through a
ProxyCommand that runs `sshd -i` there, so no port is opened on the host.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.support.masters import DEADLINE, ROOT, need

SERVER = Path(sys.prefix) / "sshd"

# The arguments are the directories that must stay visible, even if they are below /tmp.
SETUP = r"""
ip link set lo up
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/sshd /run/guest/bin /run/guest/etc /run/tmp /run/var/tmp
chmod 1777 /run/tmp /run/var/tmp
cp key key.pub /run/guest
for path; do mkdir -p "/run$path"; mount --rbind "$path" "/run$path"; done
mount --rbind /run/tmp /tmp
mount --rbind /run/var/tmp /var/tmp
cd /run/guest
cp -a /etc/. etc
mount --bind etc /etc
mkdir -p /etc/lowsuper
sed -i '/^\(root\|sshd\|vagrant\|guest\):/d' /etc/passwd
printf '%s::/run/guest:/bin/sh\n' 'root:*:0:0' 'sshd:*:4000:65534' 'vagrant:*:4001:65534' \
  'guest:*:4002:65534' >>/etc/passwd
printf '%s\n' 'Defaults !fqdn, !pam_acct_mgmt, !pam_session, !pam_setcred' \
  'vagrant ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers
echo "127.0.0.1 localhost $(uname -n)" >/etc/hosts
cp -p "$(command -v sudo)" bin  # the host's file system may be mounted nosuid
printf '%s\n' 'HostKey /run/guest/key' 'AuthorizedKeysFile /run/guest/key.pub' 'LogLevel QUIET' \
  "SetEnv PATH=/run/guest/bin:$PATH" >sshd_config
echo ready
read -r line || :
"""
# The agent polls /proc/net/tcp. With the host's hash table, each read takes milliseconds.
SMALL_TCP_TABLE = """\
setting=/proc/sys/net/ipv4/tcp_child_ehash_entries  # since Linux 6.1
[ ! -w $setting ] || echo 1024 >$setting
exec "$@"
"""
SSH_CONFIG = """\
Host default
  User {user}
  ProxyCommand {enter} env LD_LIBRARY_PATH={libraries} {sshd} -i -f /run/guest/sshd_config {options}
  IdentityFile {directory}/key
  IdentitiesOnly yes
  IdentityAgent none
  KexAlgorithms curve25519-sha256
  StrictHostKeyChecking no
  UserKnownHostsFile /dev/null
  LogLevel FATAL
"""


class Guest:
    """Has the logins root, vagrant (with sudo) and guest (without)."""

    def __init__(self, directory: Path, pid: int) -> None:
        self._directory = directory
        spaces = {"mount": "mnt", "net": "net", "pid": "pid_for_children"}
        self.prefix = ["nsenter", *(f"--{k}=/proc/{pid}/ns/{v}" for k, v in spaces.items())]

    def ssh_config(self, user: str = "vagrant", options: str = "") -> str:
        """Return an ssh configuration. `options` are for sshd."""
        return SSH_CONFIG.format(
            user=user,
            enter=" ".join(self.prefix),
            libraries=next(SERVER.glob("usr/lib/*-linux-*")),
            sshd=SERVER / "usr/sbin/sshd",
            options=options,
            directory=self._directory,
        )

    def run(self, script: str) -> str:
        """Run a script as root and return its output."""
        return subprocess.check_output(
            [*self.prefix, "sh", "-ec", script], env=_environment(), text=True, timeout=3 * DEADLINE
        )


def _environment() -> dict[str, str]:
    return {"PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"}


def check_requirements() -> None:
    """Skip the test unless the programs for a guest are installed."""
    need((SERVER / "usr/sbin/sshd").exists(), "openssh-server, from vagrant/provision.sh setup")
    need(shutil.which("sudo") is not None, "sudo")


@contextlib.contextmanager
def open_guest(directory: Path) -> Iterator[Guest]:
    """Create a guest. Leaving the context terminates all of its processes."""
    check_requirements()
    keygen = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key"]
    subprocess.run(keygen, check=True)
    unshare = ["unshare", "--net", "sh", "-c", SMALL_TCP_TABLE, "sh"]
    unshare += ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    # release.sh runs the tests in a copy of the installed checkout.
    sources = [Path(path).resolve() for path in sys.path if Path(path, "lowsuper/cli.py").exists()]
    with subprocess.Popen(
        # Unlike dash, bash reaps orphans while it waits for input.
        [*unshare, "bash", "-ec", SETUP, "bash", *sorted({ROOT, *sources}), sys.prefix],
        cwd=directory,
        env=_environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdout.readline() == b"ready\n"
        yield Guest(directory, process.pid)


if __name__ == "__main__":
    # For a guide's shell: print the ssh configuration, and keep the guest until that shell exits.
    import signal

    with open_guest(Path(sys.argv[1])) as guest:
        os.write(1, guest.ssh_config().encode())
        os.close(1)
        signal.pause()
