"""`lowsuper doctor` on the real host, and with system calls, capabilities or mounts removed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from errno import ENOSYS, EPERM

import pytest

from lowsuper.check.doctor.command import required_features
from lowsuper.core.spec.jail import JailSpec
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import BindMount, ConfigOrigin
from tests.support.hosts.jails import make_root
from tests.support.masters import DEADLINE, PROGRAM, has_cgroups, need, needs_root, private_cgroup

DOCTOR = (*PROGRAM, "doctor")

FILTER = """
import ctypes, os, struct, sys

errno, *calls = map(int, sys.argv[1].split(","))
rules = [(0x20, 0, 0, 0)]
for number in calls:
    rules += [(0x15, 0, 1, number), (0x06, 0, 0, 0x00050000 | errno)]
rules.append((0x06, 0, 0, 0x7FFF0000))
buffer = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
header = struct.pack("HxxxxxxQ", len(rules), ctypes.addressof(buffer))
libc = ctypes.CDLL(None, use_errno=True)
assert libc.prctl(38, 1, 0, 0, 0) == 0
assert libc.prctl(22, 2, header, 0, 0) == 0
os.execv(sys.argv[2], sys.argv[2:])
"""
CLONE3, OPEN_TREE, FSOPEN, MOUNT_SETATTR = 435, 428, 430, 442  # the same on every architecture
OPENAT2, PIDFD_OPEN = 437, 434
UNSHARE = {"x86_64": 272, "aarch64": 97}.get(os.uname().machine, 0)


def doctor(*words, prefix=(), **keywords):
    """Return the exit status and the rows by name."""
    done = subprocess.run(
        [*prefix, *DOCTOR, "--json", *map(str, words)],
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=False,
        **keywords,
    )
    assert done.stdout, done.stderr
    return done.returncode, {row["name"]: row for row in json.loads(done.stdout)["rows"]}


def refusing(errno, *calls):
    """Return a command prefix that makes these system calls fail."""
    return (sys.executable, "-c", FILTER, ",".join(map(str, (errno, *calls))))


def without(text):
    """Return a command prefix that runs the command in a private mount namespace."""
    return ("unshare", "--mount", "sh", "-ec", f'{text}; exec "$@"', "sh")


@pytest.fixture(scope="session")
def usual():
    return doctor()


def test_rows_are_distinguished_and_complete(usual):
    code, rows = usual
    assert code == int(any(row["state"] != "ok" for row in rows.values()))
    for row in rows.values():
        assert row["state"] in ("ok", "degraded", "missing")
        assert row["seen"]
        assert row["state"] == "ok" or (row["effect"] and row["effect"] != row["advice"])
    assert {"pidfd_open", "clone3", "kill domain", "/proc", "runtime directory"} <= rows.keys()


def hiding(tmp_path, *modules):
    """Return an environment in which these modules cannot be imported."""
    text = f"import sys; sys.modules.update(dict.fromkeys({modules!r}))"
    (tmp_path / "sitecustomize.py").write_text(text)
    return os.environ | {"PYTHONPATH": str(tmp_path)}


@pytest.mark.slow
@pytest.mark.parametrize("prctl", ["prctl", "_prctl"])
def test_report_is_complete_without_optional_modules(usual, tmp_path, prctl):
    env = hiding(tmp_path, prctl, "pyroute2", "cryptography", "etcd3gw", "cronsim", "yaml")
    code, rows = doctor(env=env)
    assert (code, rows.keys()) == (1, usual[1].keys())
    states = [rows[f"module {name}"]["state"] for name in ("prctl", "pyroute2", "cryptography")]
    assert states == ["missing", "degraded", "degraded"]


@pytest.mark.slow
@needs_root
@pytest.mark.parametrize(("options", "is_needed"), [((), False), (("--cap", "kill"), True)])
def test_configuration_is_checked_without_prctl(tmp_path, options, is_needed):
    code, rows = doctor("--attach-daemon", "true", *options, env=hiding(tmp_path, "prctl"))
    assert (code, rows["module prctl"]["needed"]) == (is_needed, is_needed)


LEGION = f"--legion=k 127.0.0.1:1 1 aes-256-gcm:{'0123456789abcdef' * 2}"


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("module", "option", "code"),
    [
        ("_prctl", "--cap=kill", 78),
        ("prctl", LEGION, 78),
        ("cryptography", LEGION, 78),
        ("_ssl", "--legion-etcd=k http://127.0.0.1:1", 78),
        ("cronsim", "--cron=0 0 -1 -1 -1 true", 0),
        ("pyexpat", "--xml=a.xml", 78),
    ],
)
def test_check_names_a_missing_module(tmp_path, module, option, code):
    (tmp_path / "a.xml").write_text("<uwsgi/>")
    argv, env = [*DOCTOR[:-1], "check", "--attach-daemon=true", option], hiding(tmp_path, module)
    done = subprocess.run(argv, env=env, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (code, "")
    assert module.lstrip("_") in done.stdout


@pytest.mark.slow
def test_apply_names_the_package_that_a_first_legion_lacks(masters, tmp_path):
    daemon = "[daemon:beat]\ncommand = sleep 600\n"
    masters.start(daemon, env=hiding(tmp_path, "etcd3gw"))
    masters.write(f"legion-etcd = jobs http://127.0.0.1:1\n{daemon}legion = jobs\n")
    done = masters.run("apply")
    assert done.returncode == 0, done.stderr  # the package may be installed afterwards
    assert "lowsuper[legion]" in done.stderr


@pytest.mark.parametrize("hidden", [(), ("prctl",)])
def test_title_needs_neither_prctl_nor_an_unchanged_environment(tmp_path, hidden):
    copy = "--attach-daemon2=cmd=read pid <pid; cat /proc/$pid/cmdline >title,control=true"
    options = ("--procname-master=title", "--pidfile=pid", copy)
    env = {"PARENT_LOWSUPER": ""} | hiding(tmp_path, *hidden)  # the master removes this variable
    env["LOWSUPER_RUNTIME_DIR"] = f"{tmp_path}/run"
    subprocess.run([*DOCTOR[:-1], *options], env=env, cwd=tmp_path, timeout=DEADLINE, check=True)
    assert (tmp_path / "title").read_text().rstrip("\0") == "title"


@needs_root
def test_master_starts_no_daemon_if_it_cannot_restrict_its_capabilities(tmp_path):
    options = ("--cap", "kill", "--attach-daemon2", f"cmd=touch {tmp_path}/started,control=true")
    env = hiding(tmp_path, "prctl") | {"LOWSUPER_RUNTIME_DIR": f"{tmp_path}/run"}
    done = subprocess.run(
        [*DOCTOR[:-1], *options], env=env, capture_output=True, timeout=DEADLINE, check=False
    )
    assert done.returncode
    assert b"Traceback" not in done.stderr
    assert not (tmp_path / "started").exists()


def test_every_feature_that_a_file_can_require_has_a_row(usual):
    rows = usual[1].keys()
    origin = ConfigOrigin("", 0, "", "")
    keep = BindMount("/a", "/b", read_only=True)
    daemon = DaemonSpec(
        name="",
        origin=origin,
        command=None,
        ns_pid=True,
        namespaces=("mount", "net", "uts", "ipc", "cgroup"),
        root="/",
        mounts=(keep,),
        pidfile="/a",
        touch=("/a",),
    )
    jail = JailSpec("/", net=True, overlay=True, keeps=(keep,))

    class Spec:
        caps = hooks = ()
        daemons = (daemon,)
        touch_reload = ()
        kill_domain = "cgroup"
        cgroup = None
        cgroup_settings = (1,)

    Spec.jail = jail
    wanted = {name for name in required_features(Spec) if not name.startswith("capability ")}
    assert wanted <= rows


@needs_root
@pytest.mark.usefixtures("own_mounts")
def test_doctor_cleans_up(usual):
    del usual
    with private_cgroup() as prefix:  # other tests run the command at the same time
        doctor(prefix=prefix)
        names = os.listdir(prefix[-1]) if prefix else []
    assert not [name for name in names if name.startswith("lowsuper-doctor")]


SWEPT_DOCTOR = """
import os
from lowsuper.cgroup.tree import sweep_unlocked
from lowsuper.check.doctor import kernel_features as features

def make_and_sweep(*arguments, mkdir=os.mkdir, **options):
    os.mkdir = mkdir
    mkdir(*arguments, **options)
    sweep_unlocked("none")

def sweep_and_probe(spawner, fd, probe=features.Spawner.probe_into_cgroup):
    sweep_unlocked("none")
    return probe(spawner, fd)

os.mkdir = make_and_sweep
features.Spawner.probe_into_cgroup = sweep_and_probe
print(next(features.probe_domains([])).state)
"""


@needs_root
def test_starting_master_does_not_disturb_the_probe_of_cgroups():
    need(has_cgroups(), "cgroup v2 that can be written")
    with private_cgroup() as prefix:
        state = subprocess.check_output([*prefix, sys.executable, "-c", SWEPT_DOCTOR], text=True)
    assert state == "ok\n"


@needs_root
@pytest.mark.parametrize("errno", [ENOSYS, EPERM])
def test_refused_clone3_has_a_fallback(errno):
    rows = doctor(prefix=refusing(errno, CLONE3))[1]
    assert rows["clone3"]["state"] == rows["seccomp, no_new_privs"]["state"] == "degraded"
    assert rows["helper program"]["state"] == "ok"
    if has_cgroups():
        assert rows["birth in a cgroup"]["state"] == "degraded"
        assert rows["kill domain"]["seen"].startswith("cgroup: ")


@needs_root
def test_container_without_namespaces_has_no_jails():
    need(UNSHARE != 0, "a known number of unshare")
    code, rows = doctor(prefix=refusing(EPERM, UNSHARE))
    assert code == 1
    for name in ("namespace pid", "namespace mount", "pivot_root", "overlay"):
        assert rows[name]["state"] == "missing"
    assert "seccomp" in rows["namespace pid"]["advice"]
    assert rows["pivot_root"]["advice"] == "see namespace mount"


@pytest.mark.slow
@needs_root
def test_missing_mount_calls_are_distinguished():
    rows = doctor(prefix=refusing(ENOSYS, MOUNT_SETATTR))[1]
    assert rows["mount_setattr"]["state"] == "degraded"
    assert rows["open_tree, move_mount"]["state"] == rows["private mounts"]["state"] == "ok"
    rows = doctor(prefix=refusing(ENOSYS, OPEN_TREE))[1]
    assert rows["open_tree, move_mount"]["seen"].startswith("open_tree ")
    assert rows["open_tree, move_mount"]["state"] == "missing"
    assert "Linux 5.2" in rows["open_tree, move_mount"]["advice"]


@pytest.mark.slow
def test_missing_basic_calls_are_survived():
    code, rows = doctor(prefix=refusing(ENOSYS, PIDFD_OPEN, OPENAT2))
    assert code == 1
    assert rows["pidfd_open"]["state"] == rows["helper program"]["state"] == "missing"
    assert rows["openat2"]["state"] == "degraded"


@needs_root
def test_missing_capabilities_are_reported():
    rows = doctor(prefix=("setpriv", "--bounding-set=-sys_ptrace,-setpcap"))[1]
    assert "smart daemons" in rows["capability sys_ptrace"]["effect"]
    assert "SETPCAP" in rows["capability setpcap"]["advice"]
    assert "sys_ptrace" in rows["capabilities"]["seen"]  # FILE may hide the other rows


@needs_root
@pytest.mark.slow
def test_capability_that_a_daemon_needs_decides_the_verdict():
    prefix = ("setpriv", "--bounding-set=-sys_nice", "prlimit", "--nice=0")
    for nice, expected in ((19, 0), (-20, 1)):
        assert doctor(f"--attach-daemon2=cmd=true,nice={nice}", prefix=prefix)[0] == expected


@needs_root
def test_host_without_cgroups_uses_shims():
    rows = doctor(prefix=without("umount -R /sys"))[1]
    assert rows["cgroup v2"]["state"] == "degraded"
    assert rows["cgroup v2"]["seen"] == "no cgroup v2 hierarchy is mounted"
    assert rows["kill domain"]["seen"].startswith("shim: ")
    assert "ns_pid = true" in rows["kill domain"]["advice"]


@needs_root
def test_read_only_cgroups_are_unusable():
    need(has_cgroups(), "cgroup v2 that can be written")
    place = "$(awk '$0 ~ / - cgroup2 / {print $5; exit}' /proc/self/mountinfo)"
    rows = doctor(prefix=without(f"mount -o remount,ro,bind {place}"))[1]
    assert rows["kill domain"]["seen"].startswith("shim: ")
    assert "Read-only file system" in rows["cgroup v2"]["seen"]
    assert "read-write" in rows["cgroup v2"]["advice"]


@needs_root
def test_runtime_directory_that_is_read_only_is_reported():
    script = "mount -t tmpfs none /run; mount -o remount,ro /run"
    rows = doctor(prefix=without(script))[1]
    assert rows["runtime directory"]["state"] == rows["state directory"]["state"] == "degraded"


@needs_root
@pytest.mark.parametrize("has_file", [False, True])
def test_chosen_state_directory_replaces_the_default(tmp_path, has_file):
    prefix = without("mount -t tmpfs -o ro none /run")
    if has_file:
        config = tmp_path / "app.ini"
        daemon = f"[daemon:a]\ncommand = true\npidfile = {tmp_path}/a.pid\n"
        config.write_text(f"[lowsuper]\nstate-dir = {tmp_path}/state\n{daemon}")
        rows = doctor(config, prefix=prefix)[1]
    else:
        rows = doctor(prefix=(*prefix, "env", f"LOWSUPER_STATE_DIR={tmp_path}/state"))[1]
    assert rows["state directory"]["state"] == "ok"


@needs_root
def test_hidepid_is_reported(tmp_path):
    script = "mount -t proc -o hidepid=2 proc /proc"
    assert "hidepid=" in doctor(prefix=without(script))[1]["/proc"]["seen"]
    # The user nobody cannot read this Python installation, so import the modules first.
    code = (
        "import os,sys,importlib.util,subprocess,textwrap,pwd,grp,json,resource,prctl;"
        "import lowsuper.check.doctor.command;from lowsuper.check.doctor import host;"
        "os.setgroups([]);os.setresuid(65534,65534,65534);"
        "print(*host._check_proc())"
    )
    done = subprocess.run(
        [*without(script), sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=True,
        cwd=tmp_path,
    )
    assert done.stdout.startswith("/proc ok hidepid=")


def test_features_requiring_root_are_reported(tmp_path):
    code = (
        "import os,sys,importlib.util,subprocess,textwrap,pwd,grp,json,resource,prctl,select,zlib,"
        "lowsuper.check.doctor.command,lowsuper.check.doctor.host,lowsuper.pidfile.records;"
        "from lowsuper.cli import main;"
        "os.getuid() or (os.setgroups([]), os.setresgid(65534,65534,65534),"
        " os.setresuid(65534,65534,65534));"
        "sys.exit(main(['doctor', '--json']))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=False,
        cwd=tmp_path,
        env={key: value for key, value in os.environ.items() if key != "XDG_RUNTIME_DIR"},
    )
    assert done.returncode == 1, done.stderr
    rows = {row["name"]: row for row in json.loads(done.stdout)["rows"]}
    assert "supported, but requires root" in rows["namespace mount"]["seen"]
    assert (
        rows["capabilities"]["advice"]
        == rows["namespace mount"]["advice"]
        == "run lowsuper as root"
    )
    assert rows["pidfd_open"]["state"] == rows["helper program"]["state"] == "ok"


# The table matches the behaviour of a master.


@needs_root
def test_jail_is_created_without_mount_setattr(masters, tmp_path):
    root = make_root(tmp_path / "root")
    master = masters.begin(
        f"namespace = {root}\nattach-daemon = sleep 1000\n",
        prefix=refusing(ENOSYS, MOUNT_SETATTR),
    ).wait_ready()
    assert master.stop() == 0


@pytest.mark.slow_matrix
@needs_root
@pytest.mark.parametrize("errno", [ENOSYS, EPERM])
@pytest.mark.parametrize(
    ("calls", "keep", "text"),
    [
        ((MOUNT_SETATTR,), "ro:/dev/null", "mount_setattr /dev/null: "),
        ((OPEN_TREE,), "/dev/null", "open_tree /dev/null: "),
        ((FSOPEN,), "/dev/null", "fsopen proc: "),
    ],
)
def test_jail_creation_failure_reports_the_reason_and_a_hint(
    masters, tmp_path, errno, calls, keep, text
):
    root = make_root(tmp_path / "root")
    master = masters.begin(
        f"namespace = {root}\nnamespace-keep-mount = {keep}\nattach-daemon = sleep 1000\n",
        prefix=refusing(errno, *calls),
    )
    master.wait_line(f"jail: {text}.*; a jail requires .*; run lowsuper doctor")
    assert master.wait() == 125


@pytest.mark.parametrize("jailed", [False, True])
def test_kernel_without_pidfds_is_reported_as_unsupported(masters, tmp_path, jailed):
    need(os.geteuid() == 0 or not jailed, "root")
    root = make_root(tmp_path / "root")
    master = masters.begin(
        ("", f"namespace = {root}\n")[jailed] + "attach-daemon = sleep 1000\n",
        prefix=refusing(ENOSYS, PIDFD_OPEN),
    )
    master.wait_line("lowsuper: pidfd_open .*: Function not implemented; lowsuper requires Linux")
    assert master.wait() == 125


# With a configuration.


@pytest.mark.slow
def test_only_features_that_the_file_needs_count(tmp_path, usual):
    file = tmp_path / "test.ini"
    file.write_text("[uwsgi]\nattach-daemon = true\n")
    code, rows = doctor(file)
    assert not rows["pivot_root"]["needed"]
    assert rows["pidfd_open"]["needed"]
    assert code == 0, [row for row in rows.values() if row["needed"] and row["state"] != "ok"]
    assert usual[1].keys() == rows.keys()


@pytest.mark.slow
@needs_root
def test_file_that_needs_a_missing_feature_fails(tmp_path):
    need(UNSHARE != 0, "a known number of unshare")
    file = tmp_path / "test.ini"
    root = make_root(tmp_path / "root")
    file.write_text(f"[uwsgi]\nnamespace = {root}\nattach-daemon = true\n")
    code, rows = doctor(file, prefix=refusing(EPERM, UNSHARE))
    assert code == 1
    assert rows["namespace mount"]["needed"]
    file.write_text("[uwsgi]\nattach-daemon = true\n")
    assert doctor(file, prefix=refusing(EPERM, UNSHARE))[0] == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("is_installed", "is_jailed"), [(False, False), (True, False), (False, True), (True, True)]
)
def test_wait_for_mountpoint_needs_its_program(tmp_path, is_installed, is_jailed):
    need(os.geteuid() == 0 or not is_jailed, "root")
    root = make_root(tmp_path / "root")
    if is_installed:
        (root / "bin/mountpoint").symlink_to("busybox")
    place = f"--namespace={root}" if is_jailed else f"--env=PATH={root}/bin"
    code, rows = doctor(place, "--wait-for-mountpoint=/proc", "--attach-daemon=true")
    row = rows["program mountpoint"]
    assert (code, row["needed"], row["state"] == "ok") == (not is_installed, True, is_installed)


def test_invalid_file_is_reported_as_check_does(tmp_path):
    file = tmp_path / "test.ini"
    file.write_text("[uwsgi]\nattach-daemon2 = cmd=true,stop_timout=5s\n")
    done = subprocess.run(
        [*DOCTOR, str(file)], capture_output=True, text=True, timeout=DEADLINE, check=False
    )
    assert (done.returncode, done.stdout) == (78, "")
    assert "test.ini:2: " in done.stderr


@pytest.mark.slow
def test_table_is_plain_in_a_pipe_and_colored_on_a_terminal():
    done = subprocess.run([*DOCTOR], capture_output=True, text=True, timeout=DEADLINE, check=False)
    assert "\033" not in done.stdout
    for environ, wanted in (({}, True), ({"NO_COLOR": "1"}, False)):
        fd, tty = os.openpty()
        process = subprocess.Popen(
            [*DOCTOR], stdin=tty, stdout=tty, stderr=tty, env={**os.environ, **environ}
        )
        os.close(tty)
        seen = b""
        try:
            while piece := os.read(fd, 65536):
                seen += piece
        except OSError:
            pass  # the last writer is gone
        process.wait(DEADLINE)
        os.close(fd)
        assert (b"\033[" in seen) is wanted
