"""Locks that another user takes on the directories that lowsuper locks."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from lowsuper.cgroup.paths import own_directory
from lowsuper.cgroup.tree import InstanceLockedError, open_tree, sweep_unlocked
from lowsuper.network import resolv_conf
from tests.support.hosts.jails import make_root
from tests.support.masters import has_cgroups, need, needs_root
from tests.support.polling import wait_until

pytestmark = needs_root

STRANGER = 4321


@contextmanager
def locked_by(uid, path):
    """Leave a lock to a process of `uid`. The PID in /proc/locks is that of a root process."""
    fd = os.open(path, os.O_RDONLY)
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    with subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE, user=uid, pass_fds=[fd]):
        os.close(fd)
        yield


@pytest.fixture
def instance(monkeypatch):
    """An unlocked instance, in a cgroup where the masters of other tests cannot sweep it."""
    need(has_cgroups(), "cgroup v2")
    name = f"locks-{os.getpid()}"
    parent = f"{own_directory()}/{name}"
    os.mkdir(parent)
    monkeypatch.setattr("lowsuper.cgroup.tree.instance_parent", lambda _: parent)
    tree = open_tree(name)
    tree.close(remove=False)
    yield name, tree.path
    open_tree(name).close(remove=True)
    os.rmdir(parent)


def test_other_users_cannot_lock_an_instance(instance):
    command = ["flock", "-n", instance[1], "true"]
    assert subprocess.run(command, check=False).returncode == 0
    assert subprocess.run(command, user=STRANGER, group=STRANGER, check=False).returncode


def test_instance_of_an_earlier_release_that_another_user_has_locked(instance):
    name, path = instance
    os.chmod(path, 0o755)
    with locked_by(STRANGER, path):
        tree = open_tree(name, timeout=0)
        with pytest.raises(InstanceLockedError):
            open_tree(name, timeout=0)
    with pytest.raises(InstanceLockedError):
        open_tree(name, timeout=0)
    tree.close(remove=False)


@pytest.mark.parametrize("uid", [0, 1234])
def test_master_of_an_earlier_release_is_detected(instance, uid):
    name, path = instance
    os.chmod(path, 0o755)
    os.chown(path, uid, -1)
    with locked_by(uid, path), pytest.raises(InstanceLockedError):
        open_tree(name, timeout=0)


def test_master_of_an_earlier_release_is_detected_from_a_pid_namespace(instance):
    name, path = instance
    os.chmod(path, 0o755)
    script = f"""
from lowsuper.cgroup import tree
tree.instance_parent = tree.own_directory = lambda *_: {os.path.dirname(path)!r}
tree.sweep_unlocked("no-such-prefix")
tree.sweep_unlocked({name!r})
try:
    tree.open_tree({name!r}, timeout=0)
except tree.InstanceLockedError:
    print("locked")
"""
    with locked_by(0, path):
        command = ["unshare", "--pid", "--fork", "--mount-proc", sys.executable, "-c", script]
        assert subprocess.check_output(command) == b"locked\n"
        assert os.path.isdir(f"{path}/dumb")


def test_jail_starts_while_its_mount_point_is_locked(open_masters):
    root = make_root(open_masters.directory / "root")
    (root / "data").mkdir()
    (open_masters.directory / "data").mkdir()
    text = f"namespace = {root}\nnamespace-keep-mount = {{T}}/data:/data\n"
    with locked_by(STRANGER, root / "data"):
        master = open_masters.start(f"{text}[daemon:web]\ncommand = sleep 1000\n")
        assert master.stop() == 0


def test_name_servers_are_updated_while_their_directory_is_locked(tmp_path, monkeypatch):
    sources = tmp_path / "resolv"
    sources.mkdir()
    monkeypatch.setattr(resolv_conf, "SOURCES_DIR", str(sources))
    monkeypatch.setattr(resolv_conf, "PATH", str(tmp_path / "resolv.conf"))
    with locked_by(STRANGER, sources):
        resolv_conf.update_name_servers("lo", ["192.0.2.1"])
    assert (tmp_path / "resolv.conf").read_text() == "nameserver 192.0.2.1\n"


def test_sweep_does_not_lock_an_instance_with_processes(instance, monkeypatch):
    """A sweep that is suspended while it holds the lock would make the next master fail."""
    path, locked = instance[1], []
    monkeypatch.setattr("lowsuper.cgroup.tree.own_directory", lambda: os.path.dirname(path))
    monkeypatch.setattr("lowsuper.linux.locks.try_lock_idle", locked.append)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        with open(f"{path}/smart/cgroup.procs", "w") as file:
            file.write(str(process.pid))
        sweep_unlocked("transient-")
    assert not locked
    wait_until(lambda: sweep_unlocked("transient-") or not os.path.exists(path))
    assert locked
