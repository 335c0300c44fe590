"""Fixtures for a real dropbear in a jail."""

from __future__ import annotations

import contextlib
import os
import pty
import re
import select
import shutil
import socket
import stat
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.hosts.jails import make_root
from tests.support.hosts.mounts import MountSnapshot
from tests.support.masters import DEADLINE, ROOT, need
from tests.support.polling import attempts
from tests.support.ports import free_port

EXAMPLE = ROOT / "lowsuper" / "examples" / "dropbear-jail.ini"
DROPBEAR = "/usr/sbin/dropbear"
DEVICES = {"null": (1, 3), "urandom": (1, 9), "tty": (5, 0), "ptmx": (5, 2)}


class Session:
    """An ssh client with a terminal."""

    def __init__(self, home: Path, port: int):
        self._fd, theirs = pty.openpty()
        self.client = subprocess.Popen(
            ["dbclient", "-y", "-y", "-t", "-i", home / "key", "-p", str(port), "root@127.0.0.1"],
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            env={**os.environ, "HOME": str(home)},
            start_new_session=True,
        )
        os.close(theirs)
        self.text = ""

    def type(self, line: str) -> None:
        os.write(self._fd, f"{line}\n".encode())

    def expect(self, pattern: str) -> re.Match[str]:
        """Match a pattern against the output received since the previous match."""
        end = time.monotonic() + DEADLINE
        while not (match := re.search(pattern, self.text, re.MULTILINE)):
            left = end - time.monotonic()
            assert left > 0, f"no {pattern!r} in {self.text!r}"
            if select.select([self._fd], [], [], left)[0]:
                self.text += os.read(self._fd, 65536).decode().replace("\r\n", "\n")
        self.text = self.text[match.end() :]
        return match

    def close(self) -> None:
        self.client.kill()
        self.client.wait()
        os.close(self._fd)


@pytest.fixture
def home(tmp_path):
    """Return the directory of a user with a key."""
    for program in (DROPBEAR, "/usr/bin/dbclient", "/usr/bin/dropbearkey"):
        need(os.path.exists(program), program)
    path = tmp_path / "home"
    path.mkdir()
    subprocess.run(
        ["dropbearkey", "-t", "ed25519", "-f", path / "key"], check=True, capture_output=True
    )
    return path


@pytest.fixture
def root(tmp_path, home):
    """Return a root file system with dropbear and its libraries, busybox, keys and devices."""
    path = make_root(tmp_path / "ns" / "001")
    for name in ("dev/pts", "etc/dropbear", "root/.ssh", "usr/sbin", "var/run"):
        (path / name).mkdir(parents=True)
    for name in ("chown", "setsid", "tty"):
        (path / "bin" / name).symlink_to("busybox")
    shutil.copy(DROPBEAR, path / "usr/sbin")
    libraries = subprocess.run(["ldd", DROPBEAR], check=True, capture_output=True, text=True)
    for library in re.findall(r"(/\S+) \(", libraries.stdout):
        (path / library[1:]).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, path / library[1:])
    for name, (major, minor) in DEVICES.items():
        os.mknod(path / "dev" / name, 0o666 | stat.S_IFCHR, os.makedev(major, minor))
        (path / "dev" / name).chmod(0o666)
    (path / "etc/passwd").write_text(
        "root:x:0:0::/root:/bin/sh\nwww-data:x:33:33::/var/www:/bin/sh\n"
    )
    (path / "etc/shells").write_text("/bin/sh\n")
    key = subprocess.run(
        ["dropbearkey", "-y", "-f", home / "key"], check=True, capture_output=True, text=True
    )
    public = next(line for line in key.stdout.splitlines() if line.startswith("ssh-"))
    (path / "root/.ssh/authorized_keys").write_text(public + "\n")
    for name, mode in (("root", 0o700), ("root/.ssh", 0o700), ("root/.ssh/authorized_keys", 0o600)):
        (path / name).chmod(mode)
    subprocess.run(
        ["dropbearkey", "-t", "ed25519", "-f", path / "etc/dropbear/dropbear_ed25519_host_key"],
        check=True,
        capture_output=True,
    )
    return path


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
def connect(home, port):
    """Return a function that opens a session."""
    with contextlib.ExitStack() as sessions:

        def open_session() -> Session:
            session = Session(home, port)
            sessions.callback(session.close)
            session.expect("~ # ")
            return session

        yield open_session


@pytest.fixture
def more():
    """Return lines to add to the example; a test may override this fixture."""
    return ""


@pytest.fixture
def master(masters, root, port, more):
    """Return a master with the example, which differs only in the root and the port."""
    text = EXAMPLE.read_text()
    assert "namespace = /ns/001/:testns\n" in text
    assert " -p 1022 " in text
    text = text.replace("/ns/001/:testns", f"{root}/:testns").replace("1022", f"127.0.0.1:{port}")
    before = MountSnapshot()
    master = masters.start(text + more)
    wait_listening(port)
    assert not before.list_changes()
    yield master
    assert not before.list_changes()


def wait_listening(port):
    for _ in attempts("dropbear does not listen"):
        with contextlib.suppress(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port)).close()
            return
