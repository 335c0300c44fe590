"""Every setting that takes a path declares its use, and obeys the path policy.

The tests are generated from the tables of keys, options and hook actions. A new setting with a path
needs a declaration in its table and an example here.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
from typing import NamedTuple, get_args

import pytest

from lowsuper.config.daemon.keys import KEYS
from lowsuper.config.instance.machine import MACHINE_KEYS
from lowsuper.config.instance.options import OPTIONS
from lowsuper.core.spec.hook import HookAction
from tests.support.hosts.jails import make_root
from tests.support.masters import Master, needs_root

USER = 4321
# "ADDRESS NAME" is a line of hosts(5). Any other address can be the path of a socket.
PATH_TYPE = re.compile(
    "(?i:path|directory|^address(?! name))|FILE$|PIDFILE|DEVICE|ROOT|SOURCE|REFERENCE|PROBE"
)
PATH_FIELDS = {"path", "source", "target"}
DAEMON = "[daemon:app]\ncommand = sleep 60\n"
AS_USER = f"uid = {USER}:{USER}\nchdir = /"
CAN_CHANGE = f"uid {USER} can change this input"
PRIVATE_MOUNTS = ("unshare", "--mount")
ETCD = "legion-etcd = l https://127.0.0.1:1\n"
CLIENT = ETCD + "legion-etcd-cert = l {0}\nlegion-etcd-key = l {1}"


class Example(NamedTuple):
    text: str  # with PATH for the path, PLACE for a directory and JAIL for a root of root's
    kind: str = "file"  # what exists at the path: file, socket, directory, root or nothing
    starts: bool = True  # the daemon starts if the path is acceptable
    follows: bool = True  # a link in the last component is followed
    is_input: bool = False  # it controls root, so the user must not be able to replace it


def entry(text, **fields):
    return Example(text, "nothing", follows=False, **fields)


KEY_EXAMPLES = {
    "tty": [Example("tty = PATH", starts=False)],
    "chdir": [Example("chdir = PATH", "directory")],
    "release": [Example("release = PATH", "directory")],
    "pidfile": [entry("pidfile = PATH\ndaemonize = true", starts=False)],
    "envfile": [Example("envfile = -PATH", is_input=True), Example(f"envfile = -PATH\n{AS_USER}")],
    "expand_file": [
        Example("expand_file = PATH\nenv_expand = A=b", is_input=True),
        Example(f"expand_file = PATH\nenv_expand = A=b\n{AS_USER}"),
    ],
    "credential": [Example("credential = key:PATH")],
    "listen": [entry("listen = PATH")],
    "ready": [Example("ready = unix:PATH", "socket", starts=False)],
    "health": [Example("health = unix:PATH\nhealth_every = 50ms\nhealth_grace = 0", "socket")],
    "netns": [Example("netns = PATH", starts=False)],
    "image": [Example("image = oci-archive:PATH", starts=False)],
    "root": [Example("root = PATH", "root")],
    "mounts": [
        Example("mounts = PATH:PLACE", "directory"),
        Example("mounts = PLACE:PATH", "directory"),
    ],
    "log": [
        Example("log = PATH"),
        Example("log = PATH\nlog_maxsize = 1M"),
        Example("log = syslog:PATH\npre_start = echo line"),
    ],
    "log_stderr": [Example("log_stderr = PATH")],
    "seccomp": [Example("seccomp = PATH", starts=False, is_input=True)],
}
OPTION_EXAMPLES = {
    "smart-attach-daemon": [entry("smart-attach-daemon = PATH,1 sleep 60", starts=False)],
    "smart-attach-daemon2": [entry("smart-attach-daemon2 = PATH sleep 60", starts=False)],
    "envdir": [Example("envdir = PATH", "directory", is_input=True)],
    "chdir": [Example("chdir = PATH", "directory")],
    "pidfile": [entry("pidfile = PATH")],
    "pidfile2": [entry("pidfile2 = PATH")],
    "safe-pidfile": [entry("safe-pidfile = PATH")],
    "logto": [Example("logto = PATH"), Example("logto = PATH\nlogfile-chown = true")],
    "logto2": [Example("logto2 = PATH")],
    "daemonize": [Example("daemonize = PATH", starts=False)],
    "daemonize2": [Example("daemonize2 = PATH", starts=False)],
    "logger": [Example("logger = file:PATH")],
    "log": [Example("log = PATH")],
    "syslog-socket": [entry("syslog-socket = PATH")],
    "master-fifo": [entry("master-fifo = PATH")],
    "namespace": [Example("namespace = PATH", "root")],
    "chroot": [Example("chroot = PATH", "root")],
    "pivot-root": [Example("pivot-root = PATH", "root")],
    "namespace-keep-mount": [
        Example("namespace = JAIL\nnamespace-keep-mount = PATH:/data", "directory")
    ],
    "namespace-image": [Example("namespace-image = oci-archive:PATH", starts=False)],
    "namespace-net": [Example("namespace = JAIL\nnamespace-net = PATH", starts=False)],
    "namespace-seccomp": [Example("namespace = JAIL\nnamespace-seccomp = PATH", starts=False)],
    "setns": [Example("setns = PATH", starts=False)],
    "setns-socket": [entry("setns-socket = PATH")],
    "stats": [entry("stats = PATH")],
    "metrics": [entry("metrics = PATH")],
    "legion-etcd-ca": [Example(ETCD + "legion-etcd-ca = l PATH", starts=False)],
    "legion-etcd-cert": [Example(CLIENT.format("PATH", "/etc/passwd"), starts=False)],
    "legion-etcd-key": [Example(CLIENT.format("/etc/passwd", "PATH"), starts=False)],
}
HOOK_EXAMPLES = {
    "Mount": [
        Example("hook-asap = mount:tmpfs none PATH", "directory"),
        Example("hook-asap = mount:none PATH PLACE bind,ro", "directory"),
    ],
    "Unmount": [Example("hook-asap = umount:PATH", "directory", starts=False)],
    "WriteFile": [Example("hook-asap = write:PATH text")],
    "WriteFifo": [Example("hook-asap = writefifo:PATH text")],
    "Unlink": [Example("hook-asap = unlink:PATH", follows=False)],
    "MakeDirectory": [entry("hook-asap = mkdir:PATH")],
    "MakeDirectories": [Example(f"hook-asap = mkdirs:PATH 711 {USER}", "directory")],
    "ChangeMode": [Example("hook-asap = chmod:PATH 777")],
    "ChangeOwner": [Example(f"hook-asap = chown:PATH {USER} {USER}")],
    "ChangeDirectory": [Example("hook-asap = cd:PATH", "directory")],
}
READER_EXAMPLES = {
    "value": [Example("env = A=@(PATH)", is_input=True)],
    "for-readline": [Example("for-readline = PATH\nendfor =", is_input=True)],
}
TESTED_ELSEWHERE = {
    # The same code as the options without a legion.
    *("legion-smart-attach-daemon", "legion-smart-attach-daemon2"),
    "namespace-tmpfs",  # a path in the jail: see test_mount_point_in_a_jail
}
WITHOUT_EXAMPLE = ("", "watch", "trusted", "hook", "private")

EXAMPLES = {
    f"{table}-{name}-{index}": each._replace(
        text=f"{DAEMON}{each.text}\n" if table == "key" else f"[lowsuper]\n{each.text}\n{DAEMON}"
    )
    for table, examples in (
        ("key", KEY_EXAMPLES),
        ("option", OPTION_EXAMPLES),
        ("hook", HOOK_EXAMPLES),
        ("reader", READER_EXAMPLES),
    )
    for name, each_list in examples.items()
    for index, each in enumerate(each_list)
}
COMPONENTS = ("a", "a/b", "a/b/name")


def test_every_setting_with_a_path_declares_its_use():
    settings = (*KEYS, *MACHINE_KEYS, *OPTIONS)
    assert [
        each.names for each in settings if PATH_TYPE.search(each.value_type) and not each.path
    ] == []


def test_every_declared_path_has_an_example():
    def list_declared(table):
        return {each.names[0] for each in table if each.path not in WITHOUT_EXAMPLE}

    assert list_declared(KEYS) == KEY_EXAMPLES.keys()
    assert list_declared(OPTIONS) == OPTION_EXAMPLES.keys() | TESTED_ELSEWHERE


def test_every_hook_action_with_a_path_declares_its_use_and_has_an_example():
    actions = [each for each in get_args(HookAction) if PATH_FIELDS & {*each.__annotations__}]
    assert all(each.path_use for each in actions)
    assert {each.__name__ for each in actions} == HOOK_EXAMPLES.keys()


class Layout:
    """A path in a user's home, one component of which is that user's link into another tree."""

    def __init__(self, masters, example, component, *, is_harmless):
        self.masters, self.top = masters, masters.directory / "t"
        shutil.rmtree(self.top, ignore_errors=True)
        home, self.other = self.top / "home", self.top / "other"
        self.link, target = home / component, self.other / "a/b/name"
        for path in (self.link.parent, target.parent, self.top / "place"):
            path.mkdir(parents=True)
        if example.kind == "root":
            make_root(target)
        elif example.kind == "socket":
            os.mknod(target, stat.S_IFSOCK | 0o644)
        elif example.kind != "nothing":
            target.touch() if example.kind == "file" else target.mkdir()
        self.link.symlink_to(self.other / component)
        subprocess.run(["chown", "-hR", str(USER), home], check=True)
        if is_harmless:
            for path in (self.other, target.parent.parent, target.parent):
                os.chown(path, USER, USER)
        self.other.chmod(0o700)
        text = example.text.replace("PATH", f"{home}/a/b/name")
        if "JAIL" in text:
            text = text.replace("JAIL", str(make_root(self.top / "jail")))
        self.file = masters.write(text.replace("PLACE", f"{self.top}/place"))

    def check(self):
        command = [*Master.program, "check", self.file]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def start(self):
        return self.masters.launch(str(self.file), prefix=PRIVATE_MOUNTS)

    def list_other(self):
        paths = (self.other, *self.other.rglob("*"))
        return {path: (path.lstat().st_ctime_ns, path.lstat().st_size) for path in paths}


@needs_root
@pytest.mark.parametrize("example", EXAMPLES.values(), ids=EXAMPLES)
def test_link_to_what_the_user_cannot_reach_is_refused(open_masters, example):
    if "pidfile" in example.text or "smart" in example.text:
        open_masters.allow_survivors()
    for component in COMPONENTS if example.follows else COMPONENTS[:-1]:
        layout = Layout(open_masters, example, component, is_harmless=False)
        before, refusal = layout.list_other(), rf"{re.escape(str(layout.link))} .*uid {USER}"
        checked = layout.check()
        assert checked.returncode or "for-readline" in example.text  # a warning, as in uWSGI
        assert re.search(refusal, checked.stdout + checked.stderr)
        master = layout.start()
        master.wait_line(f"{refusal}|{CAN_CHANGE}" if example.is_input else refusal)
        master.stop()
        assert layout.list_other() == before


@needs_root
@pytest.mark.parametrize("example", EXAMPLES.values(), ids=EXAMPLES)
def test_link_to_a_directory_of_the_user_is_followed(open_masters, example):
    layout = Layout(open_masters, example, "a", is_harmless=True)
    checked = layout.check()
    assert f"uid {USER})" not in checked.stdout + checked.stderr
    assert f"uid {USER}," not in checked.stdout + checked.stderr
    if example.is_input:
        assert checked.returncode
        assert CAN_CHANGE in checked.stdout
    elif example.starts:
        arguments = ("run", str(layout.file), "--timeout", "20", "--", "true")
        assert open_masters.launch(*arguments, prefix=PRIVATE_MOUNTS).wait() == 0


@needs_root
@pytest.mark.parametrize("option", ["namespace-tmpfs = ", "namespace-keep-mount = /usr:"])
def test_mount_point_in_a_jail(masters, option):
    root = make_root(masters.directory / "jail")
    (root / "home/own").mkdir(parents=True)
    (root / "home/bad").symlink_to("/etc")
    (root / "home/good").symlink_to("own")
    subprocess.run(["chown", "-hR", str(USER), root / "home"], check=True)
    for name, is_refused in (
        ("bad", True),
        ("bad/new", True),
        ("good", False),
        ("good/new", False),
    ):
        file = masters.write(f"[lowsuper]\nnamespace = {root}\n{option}/home/{name}\n{DAEMON}")
        for arguments in (("check", str(file)), ("run", str(file), "--", "true")):
            master = masters.launch(*arguments)
            assert bool(master.wait()) == is_refused
            assert (f"uid {USER}" in master.text) == is_refused
    assert not (root / "etc/new").exists()


@needs_root
def test_reload_is_refused_if_a_hook_would_be(masters):
    home, vault = masters.directory / "home", masters.directory / "vault"
    home.mkdir()
    vault.mkdir(0o700)
    os.chown(home, USER, USER)
    file = masters.write(f"[lowsuper]\nhook-as-root = mkdirs:{home}/data 750 {USER}\n{DAEMON}")
    master = masters.launch(str(file)).wait_ready()
    daemon = master.pid_of("app")
    assert ((home / "data").stat().st_uid, (home / "data").stat().st_mode & 0o777) == (USER, 0o750)
    (home / "data").rmdir()
    (home / "data").symlink_to(vault)
    assert masters.launch("reload", "-n", str(file)).wait()
    assert daemon in master.family()
    assert vault.stat().st_uid == 0


@needs_root
@pytest.mark.parametrize(
    ("log", "is_refused"), [("ring", False), ("/dev/null", False), ("out", True)]
)
def test_working_directory_is_part_of_relative_paths(masters, log, is_refused):
    link, public = masters.directory / "current", masters.directory / "public"
    masters.directory.chmod(0o755)
    public.mkdir()
    link.symlink_to("public")
    os.lchown(link, USER, USER)
    file = masters.write(f"[lowsuper]\nchdir = {link}\n{DAEMON}log = {log}\n")
    for arguments in (("check", str(file)), ("run", str(file), "--", "true")):
        assert bool(masters.launch(*arguments).wait()) == is_refused
    assert not any(public.iterdir())


@needs_root
@pytest.mark.parametrize(
    ("keys", "is_refused"),
    [
        ("", True),
        (f"uid = {USER}\ngid = 0", False),
        (f"uid = {USER}\ngid = 0\ncaps = dac_override", True),
    ],
)
def test_public_directory_is_not_mounted_writable_for_root(open_masters, keys, is_refused):
    top = open_masters.directory / "top"
    for name in ("public", "place"):
        (top / name).mkdir(parents=True)
    (top / "link").symlink_to("public")
    os.lchown(top / "link", USER, USER)
    file = open_masters.write(f"{DAEMON}mounts = {top}/link:{top}/place\n{keys}\n")
    for arguments in (("check", str(file)), ("run", str(file), "--", "true")):
        assert bool(open_masters.launch(*arguments).wait()) == is_refused


@needs_root
def test_keep_logs_does_not_follow_a_users_link(masters):
    logs, secret = masters.directory / "logs", masters.directory / "secret"
    secret.touch(0o600)
    logs.mkdir()
    (logs / "app.why").symlink_to(secret)
    subprocess.run(["chown", "-hR", str(USER), logs], check=True)
    file = masters.write("[daemon:app]\ncommand = false\nrestart = never\ntype = oneshot\n")
    master = masters.launch("run", str(file), "--keep-logs", str(logs), "--", "true")
    assert master.wait()
    assert f"uid {USER}" in master.text
    assert not secret.read_text()


@needs_root
def test_device_is_neither_replaced_nor_renamed(masters):
    node, fifo = masters.directory / "null", masters.directory / "fifo"
    os.mknod(node, stat.S_IFCHR | 0o666, os.makedev(1, 3))
    before = node.stat().st_ino
    text = f"pidfile = {node}\nlogto = {node}\nvacuum = true\nmaster-fifo = {fifo}\n"
    command = f"echo L >{fifo}; echo q >{fifo}; sleep 60"
    assert masters.begin(f"{text}attach-daemon = {command}").wait() == 0
    assert node.stat().st_ino == before
    assert not list(masters.directory.glob("null.*"))


@pytest.mark.parametrize("prefix", ["app/current/../../shared", "app/current/../shared"])
def test_parent_component_after_a_link_is_refused(masters, prefix):
    """The first path has the kernel's meaning, and the second that of earlier releases."""
    app, path = masters.directory / "app", f"{masters.directory}/{prefix}"
    (app / "releases/1").mkdir(parents=True)
    (app / "shared").mkdir()
    (app / "current").symlink_to("releases/1")
    (app / "shared/env").write_text("K=found\n")
    file = masters.write(f"[daemon:d]\ncommand = printenv K\nenvfile = -{path}/env\n")
    result = masters.run("check", file)
    assert result.returncode == 78
    assert str(app / "shared/env") in result.stdout + result.stderr
