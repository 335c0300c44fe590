"""Call a function in namespaces of its own, where every run finds the same files and free ports.

The network has only a loopback interface, /run and /var/lib are empty, and /proc shows only the
processes of this call. The kernel ends them all when it returns.
"""

from __future__ import annotations

import os
import pickle
import signal
import socket
import subprocess
import traceback
from collections.abc import Callable
from fcntl import ioctl
from pathlib import Path
from struct import pack
from typing import NoReturn

from lowsuper.linux import mount
from tests.integration.combinations.runner import private_cgroup

HOME = Path("/run/site")
NOBODY = 65534
BUSY_PORT = 7999

_NAMESPACES = mount.NEWNS | mount.NEWPID | mount.NEWNET | mount.NEWUTS | mount.NEWIPC
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1


def call_in_sandbox[T](function: Callable[..., T], *arguments: object) -> T:
    """Return the result of a function, or raise AssertionError with its traceback."""
    with private_cgroup() as cgroup:
        read_fd, write_fd = os.pipe()
        pid = os.fork()
        if pid == 0:
            _run_child(write_fd, cgroup, lambda: function(*arguments))
        os.close(write_fd)
        try:
            with open(read_fd, "rb") as pipe:
                failure, result = pickle.load(pipe)
        finally:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    assert not failure, failure
    return result


def _run_child(result_fd: int, cgroup: str, call: Callable[[], object]) -> NoReturn:
    try:
        try:
            Path(cgroup).write_text("0")
            mount.unshare(_NAMESPACES)
            _continue_in_child()  # as process 1
            _continue_in_child()  # a master behaves differently as the child of process 1
            _mount_file_systems()
            _create_files()
            with _open_network():
                outcome = "", call()
        except BaseException:
            outcome = traceback.format_exc(), None
        with open(result_fd, "wb") as pipe:
            pickle.dump(outcome, pipe)
    finally:
        os._exit(0)


def _continue_in_child() -> None:
    """Fork, and return only in the child. The parent reaps until the child has exited."""
    mount.set_parent_death_signal(signal.SIGKILL)
    child = os.fork()
    if child:
        while os.wait()[0] != child:
            pass
        os._exit(0)


def _mount_file_systems() -> None:
    mount.make_private("/")
    script = "mount -nt proc proc /proc"
    for path in ("/run", "/var/lib"):
        script += f" && mount -nt tmpfs -o mode=755 none {path}"
    # A supplementary group shows the effect of `no-initgroups`.
    script += " && (cat /etc/group; echo extra:x:4711:nobody,daemon) >/run/group"
    script += " && mount -n --bind /run/group /etc/group"
    os.umask(0o022)
    subprocess.run(["sh", "-c", script], check=True)


def _create_files() -> None:
    """Create what the values of `configurations` refer to."""
    for name in ("", "out", "one", "two"):
        (HOME / name).mkdir()
    (HOME / "out").chmod(0o1777)
    for number in (1, 2):
        (HOME / f"input{number}").write_text(f"FROM_FILE={number}\n")
    for name in ("", "one", "two"):
        (HOME / name / "relative").mkdir()
        (HOME / name / "relative").chmod(0o1777)
    os.chdir(HOME)


def _open_network() -> socket.socket:
    """Bring up the loopback interface, and return a socket that occupies BUSY_PORT."""
    with socket.socket() as handle:
        ioctl(handle, _SIOCSIFFLAGS, pack("16sH22x", b"lo", _IFF_UP))
    return socket.create_server(("127.0.0.1", BUSY_PORT))
