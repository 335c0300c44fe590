"""Test ID mapping and file ownership in a jail with a user namespace."""

from __future__ import annotations

import itertools
import os
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from lowsuper.check.users import check_idmapped_mount
from lowsuper.core.base.errors import KernelError
from lowsuper.jail import ids, users
from lowsuper.linux import mount
from tests.support.events import JAIL_RECREATING
from tests.support.hosts.jails import find_jail_init, make_root, own_mounts
from tests.support.masters import children_of, needs_root, wait_gone

pytestmark = needs_root
TOOLS = ("chown", "mkdir", "mknod", "mount", "stat", "umount")


@pytest.fixture
def root(tmp_path):
    path = make_root(tmp_path / "root")
    for name in TOOLS:
        (path / "bin" / name).symlink_to("busybox")
    if reason := check_idmapped_mount(str(path), (0, 65536)):
        pytest.skip(f"needs: idmapped mounts ({reason})")
    return path


def jail(root, *lines, users="true"):
    own = f"namespace = {root}:testns", f"namespace-user = {users}"
    return "\n".join([*own, *lines, "attach-daemon = sleep 1000"])


def read_ids(pid: int) -> tuple[int, int]:
    """Return the host ID to which ID 0 of a process maps, and the size of the range."""
    first, base, count = Path(f"/proc/{pid}/uid_map").read_text().split()
    assert first == "0"
    assert Path(f"/proc/{pid}/gid_map").read_text().split() == [first, base, count]
    return int(base), int(count)


def read_uids(pid: int) -> set[int]:
    text = Path(f"/proc/{pid}/status").read_text()
    return {int(word) for word in text.partition("\nUid:")[2].split("\n")[0].split()}


def run_inside(root, text: str) -> str:
    """Return a hook that runs a script in the jail and always succeeds."""
    (root / "script").write_text(text)
    return "exec-as-root = sh /script"


def test_reload_does_not_leave_the_range_that_owns_a_mount(masters, root, tmp_path):
    (data := tmp_path / "data").mkdir()
    keep, other = f"namespace-keep-mount = {data}:/data", make_root(tmp_path / "other")
    master = masters.start(jail(root, keep))
    first = find_jail_init(master)
    base, _ = read_ids(first)
    os.chown(data, base + 70, base + 70)
    path = masters.write(jail(other, keep))
    assert masters.run("reload", "-n", path).returncode != 0
    assert find_jail_init(master) == first
    masters.write(jail(other, keep, users=base))
    reload = masters.run("reload", "-n", path)
    assert reload.returncode == 0, reload.stderr
    assert read_ids(find_jail_init(master))[0] == base


def test_jail_root_is_unprivileged_on_the_host(masters, root):
    (root / "tmp" / "webs").touch()
    os.chown(root / "tmp" / "webs", 1234, 1235)
    script = run_inside(
        root, "stat -c 'webs %u %g' /tmp/webs; touch /tmp/new; mkdir /tmp/d; chown web /tmp/d"
    )
    master = masters.start(jail(root, script, "attach-daemon2 = name=web,cmd=sleep 1001,uid=web"))
    assert "webs 1234 1235" in master.lines
    first = find_jail_init(master)
    base, count = read_ids(first)
    assert count == 65536
    assert base >= ids.FIRST
    assert read_uids(first) == {base}
    assert master.has_line(rf"UIDs 0 to 65535 map to host UIDs {base} to {base + 65535}")
    tree = masters.run("tree")
    assert tree.returncode == 0, tree.stderr
    assert f"root user is uid {base}\n" in tree.stdout
    assert {uid for pid in children_of(first) for uid in read_uids(pid)} <= {base, base + 1234}
    daemons = [pid for shim in children_of(first) for pid in children_of(shim)]
    assert {uid for pid in daemons for uid in read_uids(pid)} == {base, base + 1234}
    # File ownership is the same as without a user namespace.
    assert (root / "tmp" / "new").stat().st_uid == 0
    assert (root / "tmp" / "d").stat().st_uid == 1234
    assert master.stop() == 0
    assert sorted(os.listdir(root)) == ["bin", "etc", "script", "tmp"]


REFUSED = """
try() { "$@" >/dev/null 2>&1 && echo "DONE $*"; }
try touch /host/new
try sh -c 'echo x >> /host/file'
try umount /host
try umount /dev
try mount -o remount,bind,rw /fixed
try mount -o remount,bind,dev /
try sh -c 'cat < /dev/odd'
try mknod /tmp/null c 1 3
try cat /proc/1/environ
try sh -c 'echo 1 > /proc/sys/vm/drop_caches'
try test -w /proc/sysrq-trigger
try mount -t tmpfs none /tmp
try sh -c 'echo x > /dev/null'
try touch /owned/new
try sh -c 'echo x > /dev/stderr'
try sh -c 'read line < /dev/stderr'
echo over
"""


def test_jail_root_cannot_access_the_host(masters, root, tmp_path):
    shown = tmp_path / "shown"
    shown.mkdir(mode=0o755)
    (shown / "file").write_text("the host's")
    (root / "dev").mkdir()
    os.mknod(root / "dev" / "odd", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    owned = tmp_path / "owned"
    owned.mkdir()
    keeps = f"{shown}:/host", f"ro:{shown}:/fixed", f"mapped:{owned}:/owned"
    lines = [f"namespace-keep-mount = {keep}" for keep in keeps]
    master = masters.start(jail(root, *lines, run_inside(root, REFUSED)))
    assert "over" in master.lines
    # Operations that affect only the jail still work.
    done = ["mount -t tmpfs none /tmp", "sh -c echo x > /dev/null", "touch /owned/new"]
    done += ["sh -c echo x > /dev/stderr"]
    assert [line[5:] for line in master.lines if line.startswith("DONE")] == done
    assert (owned / "new").stat().st_uid == 0
    assert (shown / "file").read_text() == "the host's"
    assert os.listdir(shown) == ["file"]


def test_ids_are_stable_and_unique_to_each_jail(masters, root):
    text = jail(root, "namespace-overlay = true")
    master = masters.start(text)
    found = read_ids(find_jail_init(master))
    master.signal(signal.SIGHUP)
    master.wait_line(JAIL_RECREATING)
    master.wait_ready()
    assert read_ids(find_jail_init(master)) == found
    other = masters.begin(jail(root, users=f"{found[0] + found[1] - 1}:2"), name="other.ini")
    other.wait_line("namespace-user .*: Device or resource busy; the ID range overlaps")
    assert other.wait() != 0
    assert master.stop() == 0
    again = masters.start(jail(root, users=f"{found[0]}:70000"))
    assert read_ids(find_jail_init(again)) == (found[0], 70000)


def test_jail_dies_with_the_outer_process(masters, root):
    master = masters.start(jail(root))
    first = find_jail_init(master)
    master.kill()
    wait_gone(first)
    master.wait_family_gone()


def test_file_system_that_cannot_map_is_refused():
    fd = users.create_namespace((700000, 10))
    with pytest.raises(KernelError, match="idmapped mounts are unsupported"):
        users.clone_mapped("/proc", fd, recursive=False)
    os.close(fd)


def test_container_without_the_privilege_is_refused(masters, root):
    inner = root / "inner"
    make_root(inner)
    text = jail(inner)
    command = f'mount -t tmpfs none {inner} && mkdir {inner}/bin && exec "$@"'
    prefix = ("unshare", "--user", "--map-root-user", "--mount", "sh", "-c", command, "sh")
    master = masters.begin(text, prefix=prefix)
    master.wait_line("; .*or disable namespace-user")
    assert master.wait() != 0


def test_enter_is_root_of_the_jail(masters, root):
    master = masters.start(jail(root))
    command = [*master.program, "enter", str(master.pid), "--", "cat", "/proc/self/uid_map"]
    text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    assert tuple(map(int, text.split())) == (0, *read_ids(find_jail_init(master)))
    command[-2:] = ["sh", "-c", "id -u; touch /tmp/entered"]
    assert subprocess.run(command, check=True, capture_output=True, text=True).stdout == "0\n"
    assert (root / "tmp" / "entered").stat().st_uid == 0


def test_bind_mount_below_the_root_keeps_host_ownership(masters, root, tmp_path):
    shown = tmp_path / "shown"
    shown.mkdir()
    script = "touch /tmp/own/new && echo made; touch /tmp/host/new || echo refused"
    for name in ("own", "host"):
        (root / "tmp" / name).mkdir()
    with own_mounts():
        subprocess.run(["mount", "-t", "tmpfs", "none", root / "tmp/own"], check=True)
        subprocess.run(["mount", "--bind", shown, root / "tmp/host"], check=True)
        try:
            master = masters.start(jail(root, run_inside(root, script)))
            assert (root / "tmp/own/new").stat().st_uid == 0
            assert {"made", "refused"} <= {*master.lines}
            assert master.stop() == 0
        finally:
            subprocess.run(["umount", root / "tmp/own", root / "tmp/host"], check=True)


def test_listen_binds_a_low_port_of_the_host(masters, root):
    daemon = "cmd=sh -c 'echo $LISTEN_FDS; cat /proc/net/tcp; exec sleep 9',listen=0.0.0.0:80"
    # The simulated host has a private network namespace, so the port is free.
    master = masters.start(jail(root, f"attach-daemon2 = {daemon}"), prefix=("unshare", "--net"))
    master.wait_output("^1$")
    master.wait_output(r"00000000:0050 00000000:0000 0A ")
    master.signal(signal.SIGHUP)
    master.wait_line(JAIL_RECREATING)
    master.wait_ready()
    master.wait_output(r"00000000:0050 00000000:0000 0A ")
    masters.write(jail(root, f"attach-daemon2 = {daemon}", "attach-daemon2 = cmd=true,listen=:81"))
    assert "the running jail was created without" in masters.run("apply").stderr
    assert master.stop() == 0


KEYS = """
import ctypes, os, sys
calls = ctypes.CDLL(None, use_errno=True)
assert calls.syscall(250, 1, None) > 0  # keyctl, KEYCTL_JOIN_SESSION_KEYRING
assert calls.syscall(248, b"user", b"the-host-s", b"secret", 6, -3) > 0  # add_key, to the session's
os.execvp(sys.argv[1], sys.argv[1:])
"""


@pytest.mark.skipif(os.uname().machine != "x86_64", reason="needs: the numbers of x86-64")
@pytest.mark.parametrize(("ids", "sees_it"), [("true", False), ("false", True)])
def test_session_keyring_is_not_inherited(masters, root, ids, sees_it):
    prefix = (sys.executable, "-c", KEYS)
    unmasked = f"namespace-privileged = {sees_it}"
    text = jail(root, "exec-as-root = cat /proc/keys", unmasked, users=ids)
    master = masters.start(text, prefix=prefix)
    assert any("the-host-s" in line for line in master.lines) == sees_it
    command = [*prefix, *master.program, "enter", str(master.pid), "--", "cat", "/proc/keys"]
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    assert ("the-host-s" in done.stdout) == sees_it


# The choice of ids.


def test_choice_is_stable_and_does_not_overlap():
    first = [next(ids.candidate_ranges(f"{name}:/ns", 65536)) for name in range(50)]
    assert first == [next(ids.candidate_ranges(f"{name}:/ns", 65536)) for name in range(50)]
    places = list(ids.candidate_ranges("one", 1 << 24))
    assert len(set(places)) == len(places) == (ids.END - ids.FIRST) >> 24
    assert not any(ids.overlaps(one, two) for one, two in itertools.pairwise(places))
    assert list(ids.candidate_ranges("one", 1 << 32)) == []


def test_ids_of_host_users_are_refused():
    with pytest.raises(KernelError, match="65534 belongs to a host user"):
        ids.reserve((60000, 65536), "")


def test_subuid_ranges_are_avoided(tmp_path, monkeypatch):
    first, second = list(ids.candidate_ranges("one", 65536))[:2]
    file = tmp_path / "subuid"
    file.write_text(f"# a comment\nanna:{first[0] + 65535}:1\n")
    monkeypatch.setattr(ids, "_SUBORDINATE", (str(file), "/nowhere"))
    found, fd = ids.reserve((0, 65536), "one")
    os.close(fd)
    assert found == second


def test_namespace_has_the_id_map_and_is_freed_with_its_descriptor():
    fd = users.create_namespace((700000, 10))
    pid = os.fork()
    if pid == 0:
        users.join(fd)
        mount.unshare(mount.NEWUTS)
        os._exit(os.getuid() or len(os.getgroups()))
    os.close(fd)
    assert os.waitpid(pid, 0)[1] == 0
