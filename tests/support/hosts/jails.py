"""Root file systems and helpers for jail tests."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

from lowsuper.linux import mount, native
from tests.support.events import JAIL_DIED, Event
from tests.support.hosts.mounts import MountSnapshot
from tests.support.masters import IS_ROOT, Master, Masters, children_of, need, status_of

MS_REC, MS_SHARED = 1 << 14, 1 << 20

BUSYBOX = "/bin/busybox"
TOOLS = ("sh", "cat", "echo", "hostname", "id", "kill", "ls", "sleep", "test", "touch", "true")


def make_root(path: Path) -> Path:
    """Create a root file system that contains only a static busybox."""
    need(os.path.exists(BUSYBOX), "busybox-static")
    for name in ("bin", "etc", "tmp"):
        (path / name).mkdir(parents=True)
    shutil.copy(BUSYBOX, path / "bin" / "busybox")
    for name in TOOLS:
        (path / "bin" / name).symlink_to("busybox")
    (path / "etc" / "passwd").write_text("root:x:0:0::/:/bin/sh\nweb:x:1234:1235::/tmp:/bin/sh\n")
    (path / "etc" / "group").write_text("root:x:0:\nweb:x:1235:\nlogs:x:77:web\n")
    return path


def find_jail_init(master: Master) -> int:
    """Return the host PID of the jail's PID 1."""
    (pid,) = filter(is_namespace_init, children_of(master.pid))
    return pid


def is_namespace_init(pid: int) -> bool:
    """Return whether a process still exists and is PID 1 of its namespace."""
    try:
        return status_of(pid)["NSpid"].split()[-1] == "1"
    except FileNotFoundError, ProcessLookupError:
        return False


@contextlib.contextmanager
def own_mounts() -> Iterator[None]:
    """Enter a new mount namespace and check afterwards that its mounts are unchanged.

    Mounts are marked shared, as under systemd, but do not propagate to or from the host.
    """
    need(IS_ROOT, "root")
    with contextlib.ExitStack() as stack:
        here = os.open(".", os.O_PATH | os.O_DIRECTORY)
        stack.callback(os.close, here)
        host = os.open("/proc/thread-self/ns/mnt", os.O_RDONLY)
        stack.callback(os.close, host)
        mount.unshare(mount.NEWNS)
        stack.callback(os.fchdir, here)  # setns(2) resets the working directory
        stack.callback(mount.setns, host, mount.NEWNS)
        mount.make_private("/")
        result = native.lib.lowsuper_mount(b"none", b"/", b"", MS_REC | MS_SHARED, b"")
        assert result == 0, os.strerror(-result)
        before = MountSnapshot()
        yield
        changed = before.list_changes()
        assert not changed, f"mounts added or removed: {changed}"


RECORD = """
import sys
from lowsuper import importer
from lowsuper.linux.loading.module_files import LIBRARY_MODULES

OPTIONAL = {*LIBRARY_MODULES.split(), "_hashlib", "_wmi", "msvcrt", "org"}

class Recorder:
    def find_spec(self, name, path=None, target=None):
        if name not in OPTIONAL:
            print("ASKED FOR", name, flush=True)

original = importer.seal

def seal():
    original()
    assert sys.path == [] and sys.path_hooks == []
    sys.meta_path.append(Recorder())
    print("SEALED", flush=True)

importer.seal = seal
"""
"""Patch for `PatchedMaster` that prints `ASKED FOR` if a jail needs a module that is not pinned."""


class PatchedMaster(Master):
    """A master that runs a patch script before it starts."""

    def __init__(self, script: str, *arguments: str, **keywords):
        script += "\nimport sys\nfrom lowsuper.cli import main\nsys.exit(main())\n"
        self.program = (sys.executable, "-c", script)
        super().__init__(*arguments, **keywords)


_CRASH = """
import os
from lowsuper.linux import mount

outside = os.getpid()
count = 0

def tamper(name):
    original = getattr(mount, name)
    def replacement(*arguments, **keywords):
        global count
        if os.getpid() != outside and arguments != (mount.NEWPID,):
            count += 1
            if count == {step}:
                os._exit(99)
        return original(*arguments, **keywords)
    setattr(mount, name, replacement)

for name in (
    "unshare", "make_private", "clone_tree", "set_attributes", "attach",
    "create_filesystem", "pivot_to_cwd"
):
    tamper(name)
"""
MIN_MOUNT_STEPS = 10


def crash_at_each_mount_step(
    masters: Masters, path: Path, first: int, **keywords
) -> Iterator[Master]:
    """Yield a master whose jail has crashed at each step in turn, and then one that is ready."""
    for step in itertools.count(first):
        script = _CRASH.replace("{step}", str(step))
        master = masters.adopt(PatchedMaster(script, str(path), cwd=masters.directory, **keywords))
        master.wait_any(f"{JAIL_DIED} .*exited with 99", Event("StartupCompleted"))
        is_ready = master.has_event("StartupCompleted")
        yield master
        if is_ready:
            assert step > MIN_MOUNT_STEPS, "the patch has missed the mount calls"
            return
