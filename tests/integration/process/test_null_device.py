"""A daemon that changes the owner or mode of its null device affects no other process."""

from __future__ import annotations

import os
import stat
import struct
from contextlib import closing
from pathlib import Path

import pytest

from lowsuper.check.users import check_idmapped_mount
from lowsuper.linux import mount
from lowsuper.linux.files import closing_fd
from lowsuper.process.signals import list_descendants
from lowsuper.process.spawn import Spawner
from tests.support.hosts.jails import make_root, own_mounts
from tests.support.masters import PROGRAM, RUNTIME, name_of, needs_root, wait_text
from tests.support.polling import wait_until
from tests.support.spawn.spawning import SpawnedChild, make_plan

pytestmark = needs_root

MODULES = "/sys/module"
FSOPEN = 430
FSPICK = 433  # not used by lowsuper
STREAMS = "/proc/self/fd/0 /proc/self/fd/1 /proc/self/fd/2"
CHANGE = f"sh -ec 'chown 999 {STREAMS}; chmod 600 {STREAMS}'"
DISCARD_OUTPUT = ("sh", "-c", 'exec "$@" </dev/null >/dev/null 2>&1', "sh")


def pretend_apparmor(answer: str) -> None:
    """Write the kernel's switch for AppArmor, which `node` has covered."""
    switch = Path(MODULES, "apparmor/parameters/enabled")
    switch.parent.mkdir(parents=True)
    switch.write_text(f"{answer}\n")


@pytest.fixture
def node(tmp_path):
    """Cover /dev/null with a node that a failing test may damage, and hide AppArmor."""
    path = tmp_path / "dev/null"
    path.parent.mkdir()
    with own_mounts():
        with closing_fd(mount.create_filesystem("tmpfs")) as tree_fd:
            mount.attach_at(tree_fd, str(path.parent))
        os.mknod(path, stat.S_IFCHR, os.makedev(1, 3))
        path.chmod(0o666)
        with closing_fd(mount.clone_tree(str(path))) as tree_fd:
            mount.attach_at(tree_fd, os.devnull)
        with closing_fd(mount.create_filesystem("tmpfs")) as tree_fd:
            mount.attach_at(tree_fd, MODULES)
        yield path
        mount.detach(MODULES)
        mount.detach(os.devnull)
        mount.detach(str(path.parent))


def access_of(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_uid, stat.S_IMODE(status.st_mode)


def run_after_change(masters, tmp_path, options, keys):
    """Run `CHANGE` in one daemon; return the owner and mode that the next daemon sees."""
    root = make_root(tmp_path / "root")
    (root / "proc").mkdir()
    directory = "/" if "namespace" in options else root
    path = masters.write(
        f"[uwsgi]\n{options}\n"
        f"[daemon:first]\ncommand = {CHANGE}\ntype = oneshot\n{keys}\n"
        f"[daemon:second]\nrequires = first\nchdir = {directory}\n"
        "command = stat -Lc %%u:%%a /proc/self/fd/0 >seen; exec sleep 1000\n"
    )
    master = masters.launch(str(path), prefix=DISCARD_OUTPUT)
    seen = wait_text(root / "seen", r"(.+)\n")[1]
    assert master.stop() == 0
    return seen


@pytest.mark.parametrize(
    ("options", "keys"),
    [
        ("", "log = null"),
        ("", "log = stdout\nstdin = true"),
        ("", "log = null\nuid = nobody\ncaps = chown,fowner"),
        ("", "log = null\nroot = {T}/root\nns_pid = true"),
        ("namespace = {T}/root", "log = stdout"),
    ],
)
def test_change_succeeds_and_stays_private(masters, tmp_path, node, options, keys):
    assert run_after_change(masters, tmp_path, options, keys) == "0:666"
    assert access_of(node) == (0, 0o666)


@pytest.mark.parametrize(
    ("answer", "options", "keys", "shared"),
    [
        ("Y", "", "", [True, False, False]),
        ("N", "", "", [False, False, False]),
        ("Y", "", "root = {T}/root\nns_pid = true", [False, False, False]),
        ("Y", "namespace = {T}/root\nnamespace-keep-mount = /sys/module", "", [False] * 3),
    ],
    ids=["enabled", "disabled", "root", "jail"],
)
def test_apparmor_leaves_only_the_input_of_a_daemon_on_the_host_shared(
    masters, tmp_path, node, answer, options, keys, shared
):
    pretend_apparmor(answer)
    (make_root(tmp_path / "root") / "proc").mkdir()
    master = masters.start(
        f"[uwsgi]\n{options}\n[daemon:app]\ncommand = sleep 1000\nlog = null\n{keys}\n"
    )
    (pid,) = wait_until(lambda: [x for x in list_descendants(master.pid) if name_of(x) == "sleep"])
    assert [node.samefile(f"/proc/{pid}/fd/{fd}") for fd in range(3)] == shared
    assert master.stop() == 0


def test_jail_whose_master_drops_its_privileges_spares_the_host(masters, tmp_path, node):
    options = "namespace = {T}/root\ncap = chown,fowner,kill"
    run_after_change(masters, tmp_path, options, "log = stdout")
    assert access_of(node) == (0, 0o666)


@pytest.mark.parametrize("log", ["null", "stdout"])
def test_change_of_the_output_succeeds_in_a_user_namespace(masters, tmp_path, node, log):
    if reason := check_idmapped_mount(str(make_root(tmp_path / "root")), (0, 65536)):
        pytest.skip(f"needs: idmapped mounts ({reason})")
    path = masters.write(
        "[uwsgi]\nnamespace = {T}/root\nnamespace-user = true\nexit-when-done = true\n"
        f"[daemon:app]\ncommand = busybox chown 999 /dev/stdout /dev/stderr\nlog = {log}\n"
        "type = oneshot\nrestart = never\n"
    )
    assert masters.launch(str(path), prefix=DISCARD_OUTPUT).wait() == 0
    assert access_of(node) == (0, 0o666)


def kill_on(number: int) -> bytes:
    """Return a seccomp filter that kills the process for one system call."""
    load_number = (0x20, 0, 0, 0)
    skip_unless_equal = (0x15, 0, 1, number)
    kill = (0x06, 0, 0, 0x80000000)
    allow = (0x06, 0, 0, 0x7FFF0000)
    return b"".join(struct.pack("HBBI", *x) for x in (load_number, skip_unless_equal, kill, allow))


@pytest.mark.parametrize(("call", "owner"), [(FSOPEN, 999), (FSPICK, 0)])
def test_daemon_starts_under_an_inherited_filter(masters, node, call, owner):
    path = masters.write(f"[daemon:app]\ncommand = {CHANGE}\nlog = null\ncontrol = true\n")
    environment = (os.fsencode(f"{RUNTIME}={path.parent}/run"),)
    plan = make_plan(*PROGRAM, str(path), filter=kill_on(call), envp=environment)
    with closing(Spawner()) as spawner, SpawnedChild(spawner, plan) as master:
        assert master.wait() == 0
    assert node.stat().st_uid == owner
