"""Credentials are passed in a directory that only the daemon can read."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import NOBODY, domain_type_options, needs_root, quote

pytestmark = needs_root
SECRET = "of nobody else"
SHOW = quote(
    "sh", "-c", 'cd "$CREDENTIALS_DIRECTORY" && stat -c "%%n %%a %%u" . key && cat key && id -u;'
    " touch key new 2>&1 | grep -c Read-only; exec sleep 1000"
)  # fmt: skip


@pytest.fixture
def key(open_masters):
    path = open_masters.directory / "key.txt"
    path.write_text(f"{SECRET}\n")
    path.chmod(0o600)
    return path


def list_places():
    """Return the mount points of such file systems that are visible from outside."""
    lines = Path("/proc/self/mountinfo").read_text().splitlines()
    return [line for line in lines if "ramfs" in line]


@pytest.mark.parametrize("domain_type", ["cgroup", "shim", "pidns"])
def test_only_the_daemon_can_read_its_credential(open_masters, key, domain_type):
    keys = f"uid = {NOBODY}\ngid = {NOBODY}\ncredential = key:{key}\n"
    keys += "ns_pid = true\n" if domain_type == "pidns" else ""
    before = list_places()
    text = f"[uwsgi]\n{domain_type_options(domain_type)}[daemon:web]\ncommand = {SHOW}\n{keys}"
    master = open_masters.start(text)
    for line in (rf"^\. 500 {NOBODY}$", rf"^key 400 {NOBODY}$", f"^{SECRET}$", f"^{NOBODY}$"):
        master.wait_output(line)
    directory = open_masters.runtime / "credentials"
    assert list(directory.iterdir()) == []
    assert list_places() == before
    key.write_text("another\n")
    with Client(socket_of(open_masters)) as client:
        client.done("restart", "web")
    master.wait_output("^another$")
    assert master.stop() == 0
    assert SECRET not in "\n".join(line for line in master.lines if "lowsuper: " in line)


def test_probe_commands_can_read_the_credential(open_masters, key):
    check = quote("sh", "-c", f'grep "{SECRET}" "$CREDENTIALS_DIRECTORY/key"')
    text = f"[daemon:web]\ncommand = sleep 1000\ncredential = key:{key}\nready = exec:{check}\n"
    master = open_masters.begin(text)
    master.wait_event("DaemonReady", name="web")
    assert master.stop() == 0


def test_smart_daemon_keeps_its_credential_after_the_master_exits(masters):
    masters.allow_survivors()
    place = masters.directory
    (place / "key").write_text(SECRET)
    text = f"[daemon:web]\ncommand = sleep 1000\npidfile = {place}/pid\ndaemonize = true\n"
    text += f"credential = key:{place}/key\n"
    master = masters.start(text)
    pid = master.pid_of("web")
    master.kill()
    master = masters.start(text)
    assert master.pid_of("web") == pid
    assert Path(f"/proc/{pid}/root{place}/.run/credentials/key").read_text() == SECRET


@pytest.mark.parametrize("way", ["link", "size", "missing"])
def test_unsafe_credential_file_is_refused(open_masters, way):
    """A user who can swap a path must not be able to make root read another file."""
    place = open_masters.directory / "theirs"
    place.mkdir()
    if way == "link":
        (place / "key").symlink_to("/etc/shadow")
    elif way == "size":
        (place / "key").write_bytes(bytes(300_000))
    os.chown(place, NOBODY, NOBODY)
    text = f"[daemon:web]\ncommand = sleep 1000\nuid = {NOBODY}\ncredential = key:{place}/key\n"
    master = open_masters.begin(text)
    words = {"link": "symbolic link", "size": "262144 bytes", "missing": "No such file"}
    master.wait_line(f"web: credential {place}/key.*{words[way]}")
    assert master.stop() == 0


@pytest.mark.parametrize("isolation", ["", "namespaces = mount"])
def test_later_mount_is_visible_unless_the_daemon_is_isolated(open_masters, key, isolation):
    disk = open_masters.directory / "disk"
    disk.mkdir()
    prefix = ("unshare", "-m", "sh", "-c", 'mount --make-rshared / && exec "$@"', "sh")
    text = f"[daemon:web]\ncommand = sleep 1000\ncredential = key:{key}\n{isolation}\n"
    master = open_masters.start(text, prefix=prefix)
    mount = ["nsenter", "-m", "-t", str(master.pid), "mount", "-t", "tmpfs", "none", disk]
    subprocess.run(mount, check=True)
    mounts = Path(f"/proc/{master.pid_of('web')}/mountinfo").read_text()
    assert (str(disk) in mounts) == (not isolation)
    assert "/.run/credentials" not in Path(f"/proc/{master.pid}/mountinfo").read_text()
