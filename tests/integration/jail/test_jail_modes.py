"""Test jails created with chroot, pivot-root and unshare."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

from tests.support.events import JAIL_RELOADING
from tests.support.hosts.jails import RECORD, PatchedMaster, make_root
from tests.support.masters import children_of, kill_all, needs_root, wait_gone

pytestmark = [needs_root, pytest.mark.usefixtures("own_mounts")]

SLEEP = "attach-daemon = sleep 1000"


@pytest.fixture
def root(tmp_path):
    return make_root(tmp_path / "root")


@pytest.fixture(params=["chroot", "pivot-root"])
def rooted(request, root):
    """Return the line that makes `root` the root."""
    return f"{request.param} = {root}"


def text_of(*lines):
    return "\n".join([*lines, ""])


def find_inner(master):
    """Return the host pid of the jailed master."""
    (pid,) = children_of(master.pid)
    return pid


def namespace_of(pid, name):
    return os.readlink(f"/proc/{pid}/ns/{name}")


# Another root.


def test_only_the_new_root_is_visible(masters, rooted, root):
    show = "exec-as-root = ls /; cat /proc/self/mountinfo; echo over"
    master = masters.start(text_of(rooted, show, SLEEP))
    master.wait_output("^over$")
    assert "bin\netc\nproc\ntmp\n" in master.text
    mounts = [line.split()[4] for line in master.lines if re.match(r"\d+ \d+ \d+:\d+ ", line)]
    assert "/proc" in mounts
    assert all(path == "/" or f"{path}/".startswith("/proc/") for path in mounts)
    inner = find_inner(master)
    assert os.readlink(f"/proc/{inner}/root") in ("/", str(root))
    assert os.path.samestat(os.stat(f"/proc/{inner}/root/"), os.stat(root))
    assert master.stop() == 0
    assert sorted(os.listdir(root)) == ["bin", "etc", "tmp"]


def test_processes_are_those_of_the_host_without_a_pid_namespace(masters, rooted):
    show = 'exec-as-root = cd /proc; echo "parent $PPID"; test -d /proc/1 && echo has 1'
    master = masters.start(text_of(rooted, show, SLEEP))
    master.wait_output("^parent ")
    master.wait_output("^has 1$")
    assert namespace_of(find_inner(master), "pid") == namespace_of("self", "pid")
    assert master.stop() == 0


def test_users_are_those_of_the_root(masters, rooted):
    daemon = "attach-daemon2 = cmd=sh -c 'id; exec sleep 1000',uid=web"
    master = masters.start(text_of(rooted, daemon))
    master.wait_output(r"uid=1234\(web\) gid=1235\(web\) groups=77\(logs\),1235\(web\)")
    assert master.stop() == 0
    master = masters.begin(text_of(rooted, "attach-daemon2 = cmd=sleep 1000,uid=nobody"))
    master.wait_line("uid=nobody: unknown user")
    assert master.wait() == 78


def test_nothing_is_imported_in_another_root(masters, rooted):
    path = masters.write(
        text_of(
            rooted,
            "unshare = fs",
            "hook-post-jail = print:hello",
            "exec-as-root = true",
            "attach-daemon2 = name=b,cmd=sleep 1000,uid=web,ns_pid=true",
            "attach-daemon2 = name=c,cmd=sleep 1000,pidfile=/tmp/c.pid,daemonize=true",
            "attach-daemon2 = name=d,cmd=/no/such",
        )
    )
    master = masters.adopt(PatchedMaster(RECORD, str(path), cwd=masters.directory))
    master.wait_output("SEALED")
    master.wait_ready()
    assert master.stop() == 0
    master.expect_silence("ASKED FOR")
    kill_all(master.family())  # without a PID namespace, a smart daemon survives


def test_missing_root_is_a_configuration_error(masters, tmp_path):
    for way in ("chroot", "pivot-root"):
        master = masters.begin(text_of(f"{way} = {tmp_path}/none", SLEEP))
        master.wait_line(rf"{way}=.*: directory .*/none does not exist; create it first")
        assert master.wait() == 78


def test_pivot_keeps_the_old_root_at_the_configured_path(masters, root):
    (root / "old").mkdir()
    master = masters.start(
        text_of(
            f"pivot-root = {root} {root}/old",
            f"exec-in-jail = test -d /old{root} && echo seen",
            "umount-as-root = /old rec,detach",
            "exec-as-root = ls /old; echo over",
            SLEEP,
        )
    )
    master.wait_output("^seen$")
    master.wait_output("^over$")
    assert os.listdir(root / "old") == []
    assert master.stop() == 0


def test_pivot_to_a_missing_directory_reports_the_path(masters, root):
    master = masters.begin(text_of(f"pivot-root = {root} {root}/old", SLEEP))
    master.wait_line(r"pivot_root .*/old: No such file or directory; create the directory .*/old")
    assert master.wait() == 125


# Namespaces.


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("fs", "mnt"),
        ("mnt", "mnt"),
        ("ipc", "ipc"),
        ("uts", "uts"),
        ("net", "net"),
        ("pid", "pid"),
        ("cgroup", "cgroup"),
    ],
)
def test_unshare_creates_the_namespace(masters, name, kind):
    master = masters.start(text_of(f"unshare = {name}", SLEEP))
    inner = find_inner(master)
    kinds = ("mnt", "ipc", "uts", "net", "pid", "cgroup")
    own = {kind for kind in kinds if namespace_of(inner, kind) != namespace_of("self", kind)}
    assert own == ({"pid", "mnt"} if kind == "pid" else {kind})
    assert namespace_of(master.pid, kind) == namespace_of("self", kind)
    assert namespace_of(children_of(inner)[0], kind) == namespace_of(inner, kind)
    assert master.stop() == 0


def test_unshare_and_unshare2_are_combined(masters, root):
    master = masters.start(
        text_of("unshare = ipc,uts", "unshare = net", f"chroot = {root}", "unshare2 = pid", SLEEP)
    )
    inner = find_inner(master)
    for kind in ("ipc", "uts", "net", "mnt", "pid"):
        assert namespace_of(inner, kind) != namespace_of("self", kind)
    assert master.stop() == 0


def test_pid_namespace_shows_its_own_processes(masters):
    show = "exec-as-root = echo parent $PPID; readlink /proc/self; echo over"
    master = masters.start(text_of("unshare = pid", show, SLEEP))
    assert master.wait_output(r"^parent (\d+)$")[1] != "1"  # the shim of the hook
    assert int(master.wait_output(r"^(\d+)$")[1]) < 10
    assert master.stop() == 0


def test_mounts_of_hooks_are_not_seen_outside(masters, tmp_path):
    place = tmp_path / "place"
    place.mkdir()
    master = masters.start(
        text_of(
            "unshare = fs",
            f"mount-post-jail = tmpfs none {place}",
            f"exec-as-root = touch {place}/made; ls {place}",
            SLEEP,
        )
    )
    master.wait_output("^made$")
    assert os.listdir(place) == []
    assert master.stop() == 0


def test_post_jail_comes_before_the_change_of_root_as_in_uwsgi(masters, root, tmp_path):
    base = tmp_path / "base"
    base.mkdir()
    master = masters.start(
        text_of(
            "unshare = fs",
            f"exec-post-jail = mount --bind {root} {base}",
            "hook-post-jail = putenv:UNUSED=1",
            f"exec-post-jail = test -e {base}/bin/busybox && echo there",
            f"pivot-root = {base}",
            "exec-as-root = ls /; echo $UNUSED; echo over",
            SLEEP,
        )
    )
    master.wait_output("^there$")
    master.wait_output("^bin$")
    master.wait_output("^1$")
    assert master.stop() == 0


def test_failed_post_jail_hook_exits_with_1(masters):
    master = masters.begin(text_of("unshare = fs", "exec-post-jail = false", SLEEP))
    master.wait_line("exec-post-jail: false: exited with 1; stopping")
    assert master.wait() == 1


def test_stop_during_a_post_jail_hook_that_hangs(masters):
    master = masters.begin(text_of("unshare = fs", "exec-post-jail = sleep 1000", SLEEP))
    master.wait_line("running exec-post-jail")
    assert master.stop() == 0
    master.wait_family_gone()


# Termination.

WAYS = ["chroot = {root}", "pivot-root = {root}", "unshare = net", "unshare = pid", "unshare = ipc"]
DEEP = (
    "attach-daemon2 = stop_timeout=300ms,"
    'cmd=sh -c \'trap "" TERM HUP; (sh -c "sleep 1000" &); echo up; sleep 1000\''
)


@pytest.mark.slow_matrix
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("whom", ["outer", "inner"])
def test_kill_leaves_nothing(masters, root, way, whom):
    (root / "dev").mkdir()
    (root / "dev" / "null").touch()  # the shell needs it for background jobs
    master = masters.start(text_of(way.format(root=root), DEEP))
    master.wait_output("^up$")
    inner = find_inner(master)
    if whom == "outer":
        master.kill()
        wait_gone(inner)
        master.wait_family_gone()
    else:
        before = master.family()
        os.kill(inner, signal.SIGKILL)
        master.wait_line(r"jail died .*SIGKILL .* after .*; recreating it in 1 s")
        # By now all of the old processes have exited.
        assert not before & master.family()
        master.wait_ready()
        assert find_inner(master) != inner
        assert master.stop() == 0
        master.wait_family_gone()


@pytest.mark.parametrize("way", ["chroot = {root}", "unshare = net"])
def test_killing_the_outer_process_kills_an_unprivileged_master(masters, root, way):
    # Changing the user clears the parent-death signal.
    user = "web" if "root" in way else "nobody"
    (root / "dev").mkdir()
    (root / "dev" / "null").touch(0o666)
    (root / "dev" / "null").chmod(0o666)
    for parent in (root, *root.parents):
        if parent.stat().st_mode & 0o005 != 0o005:
            parent.chmod(parent.stat().st_mode | 0o055)
    master = masters.start(text_of(way.format(root=root), f"uid = {user}", DEEP))
    master.wait_output("^up$")
    inner = find_inner(master)
    assert os.stat(f"/proc/{inner}").st_uid != 0
    master.kill()
    wait_gone(inner)
    master.wait_family_gone()


@pytest.mark.slow_matrix
@pytest.mark.parametrize("way", WAYS)
def test_reload_recreates_the_jail_from_the_new_file(masters, root, way):
    text = text_of(way.format(root=root), SLEEP)
    master = masters.start(text)
    inner = find_inner(master)
    masters.write(text + "exec-as-root = echo anew\n")
    master.signal(signal.SIGHUP)
    master.wait_output("^anew$")
    master.wait_ready()
    assert find_inner(master) != inner
    assert master.stop() == 0
    assert sorted(os.listdir(root)) == ["bin", "etc", "tmp"]


def test_reload_may_change_the_jail_mode(masters, root):
    master = masters.start(text_of(f"chroot = {root}", SLEEP))
    masters.write(text_of("unshare = net", SLEEP))
    master.signal(signal.SIGHUP)
    master.wait_line(JAIL_RELOADING)
    master.wait_ready()
    inner = find_inner(master)
    assert os.readlink(f"/proc/{inner}/root") == "/"
    assert namespace_of(inner, "net") != namespace_of("self", "net")
    assert master.stop() == 0


def test_daemons_have_cgroups_if_the_hierarchy_is_visible(masters):
    master = masters.start(text_of("unshare = net", SLEEP))
    if master.has_line("a small helper process"):
        pytest.skip("needs: cgroup v2")
    assert master.has_event("DaemonStarted", name="sleep", uid=0, gid=0, domain_type="cgroup")
    assert master.stop() == 0


def test_control_daemon_sets_the_exit_status(masters, rooted):
    master = masters.begin(text_of(rooted, "attach-control-daemon = sh -c 'exit 7'"))
    assert master.wait() == 7


def test_smart_daemon_survives_where_there_is_no_pid_namespace(masters):
    pidfile = masters.directory / "s.pid"
    smart = f"state-dir = {masters.directory}/state\nsmart-attach-daemon2 = {pidfile} sleep 1000"
    master = masters.start(text_of("unshare = net", "kill-domain = shim", smart))
    pid = master.pid_of("sleep")
    master.signal(signal.SIGHUP)
    master.wait_line(JAIL_RELOADING)
    assert master.wait_found("sleep") == pid
    assert master.stop() == 0
    assert Path(f"/proc/{pid}").exists()
    os.kill(pid, signal.SIGTERM)
    wait_gone(pid)
    master.wait_family_gone()
