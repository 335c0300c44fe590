"""A container that runs the host's systemd, to test the service without emulation.

It shares the host's kernel and sees the host's files through an overlay. Tests that need another
kernel or undelegated cgroup controllers use `machine.Machine`.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import uuid
from pathlib import Path

from image import MissingError
from machine import ROOT, Host

from tests.support.masters import own_cgroup, remove_cgroup
from tests.support.pidfds import pidfd_open, pidfd_send_signal

SYSTEMD = "/lib/systemd/systemd"

# Runs as PID 1, sets up the mounts required by systemd.io/CONTAINER_INTERFACE and execs systemd.
# The host's units are hidden.
START = r"""set -eu
checkout=$1 venv=$2 python=$3
mount --make-rprivate /
mount -t tmpfs tmpfs /mnt
mkdir /mnt/upper /mnt/work /mnt/root
mount -t overlay -o lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work overlay /mnt/root
cd /mnt/root
rm -rf etc/systemd/system
mkdir -p etc/systemd/system etc/lowsuper
cp "$checkout/vagrant/lowsuper@.service" etc/systemd/system/
ln -sf "$venv/bin/lowsuper" usr/local/bin/lowsuper
# The overlay shows only the root file system. Mounting $python needlessly could hide /usr/local.
for path in "$python" "$checkout" "$venv"; do
  [ "$(stat -c %m "$path")" != / ] || continue
  mkdir -p ".$path"
  mount --bind -o ro "$path" ".$path"
done
: >etc/fstab
echo container >etc/hostname
tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys  # or systemd would set those of this machine
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
for name in null zero full random urandom tty; do
  : >dev/$name
  mount --bind /dev/$name dev/$name
done
mkdir dev/pts dev/shm run/before
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
pivot_root . run/before
cd /
umount -l run/before
echo up
exec env -i container=lowsuper "$4" "$5" --unit=basic.target </dev/null >/dev/null 2>&1
"""
PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
SPACES = ("--mount", "--pid", "--uts", "--net", "--ipc", "--cgroup")


class Container(Host):
    """A running systemd container."""

    def __init__(self) -> None:
        """Boot the container.

        Raises:
            MissingError: systemd or a writable cgroup v2 is unavailable.
        """
        if not os.access(SYSTEMD, os.X_OK):
            raise MissingError("systemd: sh vagrant/provision.sh setup installs it")
        base = own_cgroup()
        if base is None:
            raise MissingError("cgroup v2 that can be written")
        self.name = "container"
        # This process may also have the container of the session's fixture.
        self._cgroup = base / f"test-container-{uuid.uuid4().hex}"
        self._cgroup.mkdir()
        enter = f'echo $$ >{self._cgroup}/cgroup.procs; exec "$@"'
        command = ("setpriv", "--pdeathsig", "KILL", "sh", "-c", enter, "sh")
        begin = ("unshare", *SPACES, "--fork", "--kill-child", "sh", "-c", START, "sh")
        places = (str(ROOT), sys.prefix, sys.base_prefix)
        self._process = subprocess.Popen(
            (*command, *begin, *places, PATH, SYSTEMD),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
        )
        self._pidfd = pidfd_open(self._process.pid)
        try:
            self._boot()
        except BaseException:
            self.close()
            raise

    def _boot(self) -> None:
        out = self._process.stdout
        ready, _, _ = select.select([out], [], [], 60)
        assert ready, "timed out waiting for the container to start"
        assert out.readline() == b"up\n"
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children")
        first = children.read_text().strip()
        self._command = ("nsenter", "-a", "-t", first, "env", "-i", PATH, "sh", "-c")
        self.wait("systemctl is-system-running --wait")

    def close(self) -> None:
        """Kill all processes in the container."""
        with contextlib.suppress(ProcessLookupError):
            pidfd_send_signal(self._pidfd, signal.SIGKILL)
        os.close(self._pidfd)
        self._process.wait()
        self._process.stdout.close()
        remove_cgroup(self._cgroup, 10)
