"""Root in a `namespace` jail has the capabilities, devices and /proc of a container."""

from __future__ import annotations

import os
import signal
import socket
import stat
import subprocess
from errno import ENOSYS

import pytest

from lowsuper.core.base.capabilities import CAPABILITIES
from lowsuper.core.spec.seccomp import JAIL_CAPS
from tests.support.hosts.jails import find_jail_init, make_root
from tests.support.hosts.places import refusing
from tests.support.masters import DEADLINE, PROGRAM, RUNTIME, needs_root, status_of, wait_text

pytestmark = [needs_root, pytest.mark.usefixtures("own_mounts")]

JAIL_MASK = sum(1 << cap for cap in JAIL_CAPS)
KERNELS = {"recent": lambda: (), "Linux 5.10": lambda: refusing(ENOSYS, "mount_setattr")}
# The domain name belongs to the jail's own UTS namespace, and the device is /dev/zero.
ATTEMPTS = """\
busybox mkdir -p /tmp/m; busybox mount -t tmpfs t /tmp/m && echo mount
busybox mknod /tmp/zero c 1 5 && echo mknod
echo inside >/proc/sys/kernel/domainname && echo sysctl
test -e /proc/keys && ! test -c /proc/keys && echo keys
busybox head -c 1 /etc/zero >/tmp/byte && echo device
echo done
"""


@pytest.fixture
def root(tmp_path):
    root = make_root(tmp_path / "root")
    (root / "bin/attempts").write_text(ATTEMPTS)
    make_zero(root / "etc/zero")
    return root


def make_zero(path):
    path.parent.mkdir(exist_ok=True, parents=True)
    os.mknod(path, stat.S_IFCHR | 0o666, os.makedev(1, 5))


def jail(root, *options, script="true", keys=""):
    daemon = f"[daemon:app]\ncommand = sh -c '({script}) >/tmp/out; exec sleep 1000'\n{keys}\n"
    return "\n".join(["[lowsuper]", "edition = 2", f"namespace = {root}", *options, daemon])


def read_output(root):
    wait_text(root / "tmp/out", "done\n")
    return (root / "tmp/out").read_text().split()[:-1]


def run(masters, *words):
    env = os.environ | {RUNTIME: str(masters.runtime)}
    argv = [*PROGRAM, *map(str, words)]
    return subprocess.run(
        argv, env=env, input="", capture_output=True, text=True, timeout=DEADLINE, check=False
    )


@pytest.mark.parametrize("kernel", KERNELS)
@pytest.mark.parametrize("keys", ["", "ns_pid = true"])
def test_root_daemon_cannot_reach_the_host(masters, root, kernel, keys):
    masters.start(jail(root, script="sh /bin/attempts", keys=keys), prefix=KERNELS[kernel]())
    assert read_output(root) == []


def test_privileged_jail_confines_nothing(masters, root):
    masters.start(jail(root, "namespace-privileged = true", script="sh /bin/attempts"))
    assert {"mount", "mknod", "sysctl"} <= {*read_output(root)}


def test_hook_sets_a_sysctl_and_its_new_proc_is_protected(masters, root):
    hook = (
        "exec-as-root = busybox mount -t proc proc /proc && echo set >/proc/sys/kernel/domainname"
    )
    script = "cat /proc/sys/kernel/domainname; sh /bin/attempts"
    masters.start(jail(root, hook, script=script))
    assert read_output(root) == ["set"]


@pytest.mark.parametrize("kernel", KERNELS)
def test_mounts_of_the_root_directory_are_restricted_and_keep_their_flags(masters, root, kernel):
    mounts = {"data": ("tmpfs", "nosuid,noexec,noatime"), "sys": ("sysfs", "rw")}
    for name, (kind, options) in mounts.items():
        (root / name).mkdir()
        subprocess.run(["mount", "-t", kind, "-o", options, kind, root / name], check=True)
    try:
        master = masters.start(jail(root), prefix=KERNELS[kernel]())
        inside = f"/proc/{find_jail_init(master)}/root"
        expected = os.ST_NODEV | os.ST_NOSUID | os.ST_NOEXEC | os.ST_NOATIME
        assert os.statvfs(f"{inside}/data").f_flag & (expected | os.ST_RDONLY) == expected
        assert os.statvfs(f"{inside}/sys").f_flag & os.ST_RDONLY
        assert not os.statvfs(root / "data").f_flag & os.ST_NODEV
        assert not os.statvfs(root / "sys").f_flag & os.ST_RDONLY
        assert master.stop() == 0
    finally:
        subprocess.run(["umount", *(root / name for name in mounts)], check=True)


def test_caps_replace_the_limit(masters, root):
    master = masters.start(jail(root, keys="caps = net_admin"))
    shown = run(masters, "exec", "app", "cat", "/proc/self/status").stdout
    assert f"CapBnd:\t{1 << CAPABILITIES.index('net_admin'):016x}" in shown
    assert master.stop() == 0


def test_master_that_switches_user_limits_set_user_id_programs(masters, root):
    (root / "tmp").chmod(0o1777)
    master = masters.start(jail(root, "uid = web"))
    assert int(status_of(find_jail_init(master))["CapBnd"], 16) == JAIL_MASK


def test_master_that_switches_only_its_group_can_isolate_a_confined_daemon(masters, root):
    masters.start(jail(root, "gid = web", script="sh /bin/attempts", keys="namespaces = mount"))
    assert read_output(root) == []


def test_check_names_a_hidden_device_and_its_advice_works(masters, root):
    make_zero(root / "dev/zero")
    make_zero(root / "dev/extra/zero")
    script = "busybox head -c 1 /dev/extra/zero >/tmp/byte && echo device; echo done"
    warning = run(masters, "check", masters.write(jail(root, script=script))).stdout
    option = f"namespace-keep-mount = {root}/dev/extra/zero"
    assert option in warning
    assert "more" not in warning
    text = jail(root, option, script=script)
    assert "/dev/extra" not in run(masters, "check", masters.write(text)).stdout
    masters.start(text)
    assert read_output(root) == ["device"]


@pytest.mark.parametrize("kernel", KERNELS)
def test_dev_keeps_what_is_not_a_device(masters, root, kernel, monkeypatch):
    make_zero(root / "dev/extra")
    (root / "dev/mqueue").mkdir()
    (root / "dev/link").symlink_to("/etc/passwd")
    monkeypatch.chdir(root / "dev")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server:
        server.bind("log")
        server.settimeout(DEADLINE)
        script = """\
busybox logger hello; test -d /dev/mqueue && test -f /dev/link && echo kept
busybox head -c 1 /dev/extra /dev/.tree/extra | busybox od -An -b | busybox grep 000; echo done"""
        masters.start(jail(root, script=script.replace("\n", "; ")), prefix=KERNELS[kernel]())
        assert b"hello" in server.recv(1024)
    assert read_output(root) == ["kept"]


def test_hook_can_mount_the_terminals(masters, root):
    hook = "hook-in-jail = mount:devpts devpts /dev/pts nosuid newinstance,ptmxmode=666"
    script = "exec 3<>/dev/ptmx; ls /dev/pts; echo done"
    (root / "dev/pts").mkdir(parents=True)
    masters.start(jail(root, hook, script=script))
    assert read_output(root) == ["0", "ptmx"]


@pytest.mark.parametrize("target", ["outer", "frozen outer", "shim"])
def test_enter_is_confined(masters, root, target):
    master = masters.start(jail(root))
    pid = master.pid
    if target == "shim":
        first = find_jail_init(master)
        with open(f"/proc/{first}/task/{first}/children") as file:
            pid = next(x for x in file.read().split() if "shim" in status_of(int(x))["Name"])
    if target == "frozen outer":
        master.signal(signal.SIGSTOP)
    try:
        script = "sh /bin/attempts; busybox grep -E '^(CapBnd|Seccomp):' /proc/self/status"
        # Without the master's runtime directory, `enter` can ask no one.
        done = subprocess.run(
            [*PROGRAM, "enter", str(pid), "sh", "-c", script],
            env=os.environ | {RUNTIME: str(root.parent / "other")},
            input="",
            capture_output=True,
            text=True,
            timeout=DEADLINE,
            check=True,
        )
    finally:
        master.signal(signal.SIGCONT)
    assert done.stdout.split() == ["done", "CapBnd:", f"{JAIL_MASK:016x}", "Seccomp:", "2"]


def test_enter_follows_the_jails_exceptions(masters, root):
    master = masters.start(jail(root, "namespace-seccomp = off"))
    assert "Seccomp:\t0" in run(masters, "enter", master.pid, "cat", "/proc/self/status").stdout
    assert master.stop() == 0
    master = masters.start(jail(root, "namespace-privileged = true"))
    assert "mount" in run(masters, "enter", master.pid, "sh", "/bin/attempts").stdout


@pytest.mark.parametrize("kernel", KERNELS)
def test_entered_program_does_not_get_python_as_its_interpreter(masters, root, kernel):
    (root / "bin/script").write_text("#!/proc/self/exe --version\n")
    (root / "bin/script").chmod(0o755)
    master = masters.start(jail(root))
    argv = [*KERNELS[kernel](), *PROGRAM, "enter", str(master.pid), "script"]
    done = subprocess.run(
        argv, input="", capture_output=True, text=True, timeout=DEADLINE, check=False
    )
    # The helper rejects its arguments. Python would print its version, or lack its loader.
    assert (done.returncode, done.stdout, done.stderr) == (2, "", "")


def test_root_daemon_with_the_masters_capabilities_cannot_inspect_it(masters, root):
    script = "test -e /proc/1/exe && echo exe; test -e /proc/1/fd/2 && echo fd; echo done"
    masters.start(jail(root, "cap = chown,kill,setuid,setgid,dac_override", script=script))
    assert read_output(root) == []


@pytest.mark.parametrize("name", ["shm", "mqueue", "hugepages"])
def test_dev_keeps_the_usual_mounts(masters, root, name):
    directory = root / "dev" / name
    directory.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", directory], check=True)
    try:
        (directory / "kept").touch()
        master = masters.start(jail(root, script=f"ls /dev/{name}; echo done"))
        assert read_output(root) == ["kept"]
        assert master.stop() == 0
    finally:
        subprocess.run(["umount", directory], check=True)
