"""The daemon keys private_tmp, private_devices, protect_system and protect_home."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from lowsuper.core.base.capabilities import CAPABILITIES
from tests.support.hosts.jails import PatchedMaster, make_root, own_mounts
from tests.support.masters import needs_root, status_of

pytestmark = needs_root
DAEMON = "[daemon:web]\ncommand = sh -c 'echo running; exec sleep 1000'\n"


@pytest.fixture(autouse=True)
def _unchanged_mounts():
    with own_mounts():
        yield


def start(masters, *keys: str) -> Path:
    """Start a daemon and return its directory in /proc."""
    master = masters.start("[uwsgi]\n" + DAEMON + "\n".join(keys))
    master.wait_output("running$")
    return Path(f"/proc/{master.pid_of('web')}")


def is_read_only(path: Path) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("protect_system = yes", {"usr"}),
        ("protect_system = full", {"usr", "etc"}),
        ("protect_system = strict", {"usr", "etc", "var", "home"}),
        ("protect_home = read-only", {"home"}),
    ],
)
def test_read_only_directories(masters, key, expected):
    root = start(masters, key) / "root"
    for name in ("usr", "etc", "var", "home", "dev/shm", "proc"):
        assert is_read_only(root / name) == (name in expected or is_read_only(Path("/", name)))


def test_mounts_are_exceptions(masters, tmp_path):
    keys = ("protect_system = strict", "protect_home = tmpfs", "private_tmp = true", "umask = 077")
    process = start(
        masters, *keys, f"mounts = {tmp_path}:{tmp_path};{tmp_path}:/home/a/b;/var:/var"
    )
    assert os.listdir(process / "root/home") == ["a"]
    assert (process / "root/home/a").stat().st_mode & 0o777 == 0o755
    assert is_read_only(process / "root/home")
    assert not (process / "root/var/tmp").samefile("/var/tmp")
    assert (process / "cwd").samefile(tmp_path)
    assert not any(is_read_only(process / name) for name in ("cwd", "root/home/a/b", "root/tmp"))


def test_hidden_working_directory_is_left(masters):
    process = start(
        masters, "private_tmp = true", "protect_home = true", "[uwsgi]", "chdir = /home"
    )
    assert not (process / "cwd").samefile("/home")
    assert (process / "root/home").stat().st_mode & 0o777 == 0


@pytest.mark.parametrize("caps", ["", "caps = mknod,chown"])
def test_private_devices(masters, caps):
    process = start(masters, "private_devices = true", caps)
    dev = process / "root/dev"
    assert not dev.samefile("/dev")
    assert is_read_only(dev)
    assert (dev / "shm").samefile("/dev/shm")
    (dev / "null").write_text("discarded")
    assert (dev / "ptmx").is_char_device()
    bounding = int(status_of(int(process.name))["CapBnd"], 16)
    kept = {name for bit, name in enumerate(CAPABILITIES) if bounding >> bit & 1}
    assert kept & {"chown", "mknod", "sys_rawio"} == {"chown"}


@pytest.mark.parametrize("probe", ["exec:test -e", "file:"])
@pytest.mark.parametrize("key", ["ns_pid = true", "credential = key:/etc/passwd"])
def test_probes_see_the_private_tmp(masters, tmp_path, probe, key):
    mark = f"/var/tmp/{tmp_path.name}.ready"
    ready = f"{probe} {mark}".replace(": ", ":")
    start(
        masters,
        "requires = private\n[daemon:private]\nprivate_tmp = true\nuid = 65534\ngid = 65534",
        f"command = sh -c 'sleep 0.2; touch {mark}; exec sleep 1000'\nready = {ready}",
        key,
    )
    assert not os.path.exists(mark)


@pytest.mark.parametrize("users", ["false", "true"])
def test_in_a_jail(masters, tmp_path, users):
    root = make_root(tmp_path / "root")
    master = masters.start(
        f"[uwsgi]\nnamespace = {root}\nnamespace-user = {users}\nnamespace-standard-mounts = true\n"
        "[daemon:web]\nprivate_tmp = true\nprivate_devices = true\nprotect_system = strict\n"
        "seccomp = strict\nready = exec:test -e /tmp/a\n"
        "command = sh -c 'touch /b; touch /tmp/a </dev/ptmx && echo usable; exec sleep 1000'"
    )
    master.wait_output("usable$")
    assert not (root / "b").exists()
    assert master.stop() == 0


def test_standard_mounts_create_their_mount_points(masters, tmp_path):
    root = make_root(tmp_path / "root")
    (root / "etc/resolv.conf").symlink_to("/run/missing")
    patch = (
        "from lowsuper.process import private_mounts as m; add = m.add_private_mounts\n"
        "m.add_private_mounts = lambda plan, spec, *more: "
        "add(plan, spec.replace(standard_mounts=True), *more)"
    )
    keys = f"root = {root}\nns_pid = true\nprotect_system = strict\nmounts = /etc/passwd:/a/b"
    config = masters.write(f"[uwsgi]\n{DAEMON}{keys}")
    master = masters.adopt(PatchedMaster(patch, str(config), cwd=tmp_path))
    view = Path(f"/proc/{master.wait_started('web')}/root")
    master.wait_output("running$")
    assert all(is_read_only(view / name) for name in ("sys", "proc/sys", "dev/null", "a"))
    assert (view / "a/b").samefile("/etc/passwd")
    assert (view / "etc/resolv.conf").exists() == os.path.exists("/etc/resolv.conf")
