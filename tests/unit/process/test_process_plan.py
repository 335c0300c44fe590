"""Building a spawn plan from a daemon specification."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import BindMount, Command, ConfigOrigin, EnvChange
from lowsuper.master import poweroff
from lowsuper.process.plan import (
    DEFAULT_PATH,
    MASTER_VARIABLES,
    NSINIT,
    FdSource,
    SpawnLimit,
    SpawnMount,
    UserIdentity,
    build_environment,
    build_plan,
    describe_step,
    encode,
    find_settings,
    isolate,
)

COMMAND = Command("web -p 80", ("web", "-p", "80"))
ORIGIN = ConfigOrigin("test.ini", 1, "attach-daemon", "web -p 80")
MOUNTS = (SpawnMount(b"/a", b"/b"), SpawnMount(b"/c", b"/d", True))
WWW = UserIdentity(33, 34, (34, 50), "www", "/var/www")
NUMBER = UserIdentity(4711, 4712, ())


def plan_of(command=COMMAND, inherited=None, **fields):
    return build_plan("web", command, build_environment(inherited or {}, ()), **fields)


def test_environment_omits_master_only_variables():
    inherited = dict.fromkeys((*MASTER_VARIABLES, "LOWSUPER_X", "LOWSUPER"), "x")
    assert build_environment(inherited, ()).variables == {"LOWSUPER": "x"}


def test_environment_when_changed_follows_the_file_in_order():
    changes = [EnvChange(*pair) for pair in (("A", "1"), ("B", "2"), ("A", None), ("B", "3"))]
    assert build_environment({"A": "0", "C": "c"}, changes).variables == {"C": "c", "B": "3"}


def test_variable_that_is_removed_and_set_again_is_present():
    changes = [EnvChange("A", None), EnvChange("A", "1"), EnvChange("NONE", None)]
    assert build_environment({"A": "0"}, changes).variables == {"A": "1"}


def test_explicitly_configured_lowsuper_variable_is_passed_on():
    changes = [EnvChange("NOTIFY_SOCKET", "/x")]
    assert build_environment({"NOTIFY_SOCKET": "/y"}, changes).variables == {"NOTIFY_SOCKET": "/x"}


@pytest.mark.parametrize(
    ("path", "programs"),
    [
        ("/a:/b", (b"/a/web", b"/b/web")),
        ("/a::/b", (b"/a/web", b"./web", b"/b/web")),
        ("", (b"./web",)),
    ],
)
def test_program_without_slash_is_searched_in_the_daemons_path(path, programs):
    assert plan_of(inherited={"PATH": path}).programs == programs


def test_default_search_path_applies_without_path():
    assert plan_of().programs == tuple(f"{place}/web".encode() for place in DEFAULT_PATH.split(":"))


@pytest.mark.parametrize("program", ["/usr/bin/web", "./web", "bin/web"])
def test_program_with_slash_is_used_unchanged(program):
    plan = plan_of(Command(program, (program,)), {"PATH": "/a:/b"})
    assert plan.programs == plan.argv == (program.encode(),)


def test_environment_follows_a_named_user():
    plan = plan_of(inherited={"HOME": "/root", "USER": "root", "X": "1"}, identity=WWW)
    assert (plan.uid, plan.gid, plan.groups) == (33, 34, (34, 50))
    assert set(plan.envp) == {b"HOME=/var/www", b"USER=www", b"LOGNAME=www", b"X=1"}


def test_plan_when_the_identity_is_a_number_leaves_the_environment():
    plan = plan_of(inherited={"HOME": "/root"}, identity=NUMBER)
    assert (plan.uid, plan.gid, plan.groups) == (4711, 4712, ())
    assert plan.envp == (b"HOME=/root",)


def test_plan_when_there_is_no_identity_keeps_the_masters():
    plan = plan_of()
    assert (plan.uid, plan.gid, plan.groups, plan.chdir) == (None, None, None, None)


def test_plan_for_one_daemon_does_not_change_the_environment_of_the_next():
    env = build_environment({"HOME": "/root"}, ())
    build_plan("web", COMMAND, env, identity=WWW)
    assert build_plan("other", COMMAND, env).envp == (b"HOME=/root",)


def test_plan_passes_on_its_input():
    fds, limits = (FdSource(0, 5), FdSource(1, 1)), (SpawnLimit(7, 1024, 4096),)
    plan = plan_of(role=NSINIT, new_pid_ns=True, chdir="/srv", fds=fds, limits=limits)
    assert (plan.name, plan.role, plan.new_pid_ns, plan.chdir) == ("web", NSINIT, True, b"/srv")
    assert (plan.fds, plan.limits) == (fds, limits)
    assert plan.argv == (b"web", b"-p", b"80")
    assert plan.dies_with_master


def test_plan_has_only_the_configured_settings():
    names = ("nice", "umask", "oom_score", "no_new_privs")
    spec = DaemonSpec("web", COMMAND, ORIGIN, umask=0, nice=-5, no_new_privs=True)
    settings = (("nice", -5), ("umask", 0), ("no_new_privs", 1))
    assert find_settings(spec, names) == settings
    assert plan_of(settings=settings).settings == settings
    assert find_settings(DaemonSpec("web", COMMAND, ORIGIN), names) == ()


def test_plan_takes_capabilities_from_the_keys_of_a_daemon():
    spec = DaemonSpec("web", COMMAND, ORIGIN, hostname="jail")
    assert isolate(plan_of(), spec).caps is None
    assert isolate(plan_of(), spec.replace(caps=())).caps == 0
    assert isolate(plan_of(), spec.replace(caps=(0, 10, 10))).caps == 1 << 10 | 1
    assert isolate(plan_of(), DaemonSpec("web", COMMAND, ORIGIN)) == plan_of()


NEWNS, NEWUTS, NEWNET = 0x20000, 0x4000000, 0x40000000


@pytest.mark.parametrize(
    ("fields", "namespaces", "own_proc"),
    [
        ({"namespaces": ("mount", "net", "net")}, NEWNS | NEWNET, False),
        ({"namespaces": ("pid",), "ns_pid": True}, 0, False),
        ({"namespaces": ("pid", "mount"), "ns_pid": True}, NEWNS, True),
        ({"root": "/x"}, NEWNS, False),
        ({"root": "/x", "ns_pid": True}, NEWNS, True),
        ({"mounts": (BindMount("/a", "/b"),)}, NEWNS, False),
        ({"hostname": "x"}, NEWUTS, False),
    ],
)
def test_plan_adds_the_namespaces_that_protect_the_host(fields, namespaces, own_proc):
    plan = isolate(plan_of(), DaemonSpec("web", COMMAND, ORIGIN, **fields))
    assert (plan.namespaces, plan.own_proc) == (namespaces, own_proc)


def test_plan_takes_paths_from_the_keys_of_a_daemon():
    keeps = (BindMount("/a é", "/b"), BindMount("/c", "/d", read_only=True))
    spec = DaemonSpec("web", COMMAND, ORIGIN, root="/r", hostname="h", mounts=keeps)
    plan = isolate(plan_of(), spec)
    assert (plan.root, plan.hostname) == (b"/r", b"h")
    assert plan.mounts == (
        SpawnMount("/a é".encode(), b"/b"),
        SpawnMount(b"/c", b"/d", read_only=True),
    )


def test_encode_keeps_bytes_that_are_not_utf8():
    assert encode(b"caf\xe9 \xc3\xa9".decode("utf-8", "surrogateescape")) == b"caf\xe9 \xc3\xa9"


SETTINGS = (("nice", -5), ("oom_score", -900))


@pytest.mark.parametrize(
    ("step", "arg", "text"),
    [
        ("chdir", 0, "/srv\udce9"),
        ("execve", 0, "web"),
        ("setresuid", 0, "33"),
        ("setresgid", 0, "34"),
        ("setgroups", 0, "34,50"),
        ("fds", 0, "5 as descriptor 0"),
        ("fds", 1, "/log as descriptor 1"),
        ("fds", 2, ""),
        ("fds", -1, ""),
        ("rlimits", 0, "resource 7 to 1024:4096"),
        ("rlimits", 1, "core to 0:unlimited"),
        ("rlimits", 2, ""),
        ("nice", 0, "-5"),
        ("oom_score", 0, "-900"),
        ("caps", 10, "net_bind_service"),
        ("caps", 63, "capability 63"),
        ("caps", -1, ""),
        ("namespaces", 0x40000000, "net"),
        ("namespaces", 0, ""),
        ("hostname", 0, "jail"),
        ("root", 0, "/ns/1"),
        ("root", 1, "/ns/1 (pivot_root)"),
        ("proc", 0, "/proc"),
        ("mounts", 1, "/c on /d"),
        ("mounts", 2, ""),
        ("clone", 0, ""),
    ],
)
def test_step_is_described_by_its_operand(step, arg, text):
    plan = plan_of(
        inherited={"PATH": "/a:/b"},
        identity=WWW,
        chdir="/srv\udce9",
        fds=(FdSource(0, 5), FdSource(1, path=b"/log")),
        limits=(SpawnLimit(7, 1024, 4096), SpawnLimit(4, 0, -1, "core")),
    ).replace(settings=SETTINGS, hostname=b"jail", root=b"/ns/1", mounts=MOUNTS)
    assert describe_step(plan, step, arg) == text


def test_execve_is_described_by_the_path_of_the_program():
    assert describe_step(plan_of(Command("/x/y", ("/x/y",))), "execve", 0) == "/x/y"


@pytest.mark.parametrize(
    ("command", "is_host", "expected"),
    [
        pytest.param("tini -- lowsuper", False, True, id="tini"),
        pytest.param("lowsuper-init -- lowsuper", False, True, id="entry point"),
        pytest.param("lowsuper-init -- lowsuper", True, False, id="appliance with a command"),
        pytest.param("lowsuper-init", False, False, id="system container"),
        pytest.param("lowsuper-init --deadline=30", False, False, id="system option"),
        pytest.param("systemd --system", False, False, id="systemd"),
    ],
)
def test_master_of_a_system_ends_no_container(monkeypatch, command, is_host, expected):
    """Which command of an init ends a container, and so stops smart daemons and ignores SIGTERM."""
    namespace = SimpleNamespace(st_ino=poweroff.INITIAL_PID_NAMESPACE + (not is_host))
    system = SimpleNamespace(getpid=lambda: 2, getppid=lambda: 1, stat=lambda _: namespace)
    words = command.split()
    proc = SimpleNamespace(
        stat=lambda _: SimpleNamespace(comm=words[0], ppid=1, starttime=0),
        read_file=lambda _: "\0".join((*words, "")),
        list_pids=lambda: [2],
    )
    monkeypatch.setattr(poweroff, "os", system)
    monkeypatch.setattr(poweroff, "proc", proc)
    assert poweroff.ends_pid_namespace() == expected


def test_parent_does_not_cover_a_mount_that_is_written_before_it():
    mounts = (BindMount("/c", "/app/conf", True), BindMount("/a", "/app/", False))
    plan = isolate(plan_of(), DaemonSpec("web", COMMAND, ORIGIN, mounts=mounts))
    assert [each.source for each in plan.mounts] == [b"/a", b"/c"]
