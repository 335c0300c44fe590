"""The `umount` hook with `rec` removes the same mounts as `umount --recursive`."""

from __future__ import annotations

import subprocess
import sys

import pytest

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.hook import Unmount
from lowsuper.hooks.file_actions import perform_action
from lowsuper.linux import proc
from tests.support.masters import DEADLINE

UNMOUNT = """
from lowsuper.core.spec.hook import Unmount
from lowsuper.hooks.file_actions import perform_action
perform_action(Unmount("a", 0, recursive=True))
"""
LAYOUTS = {
    "shared": ("new a; mount --make-shared a; new a/x; mkdir a/y; mount -B a/x a/y; new a/x/z", 0),
    "moved": ("new old; new a; new a/x; mkdir a/x/y; mount --move old a/x/y", 0),
    "covered": ("new a; new a/x; new a/x/y; new a/x", 0),
    "outside": ("new a/x; new a", 1),
}


@pytest.mark.usefixtures("root")
@pytest.mark.parametrize(("layout", "left"), LAYOUTS.values(), ids=LAYOUTS)
def test_submounts_are_unmounted_first(tmp_path, layout, left):
    script = (
        f'new() {{ mkdir -p "$1"; mount -t tmpfs none "$1"; }}; {layout}; "$@"; cat /proc/mounts'
    )
    command = ["unshare", "--mount", "sh", "-ec", script, "sh", sys.executable, "-c", UNMOUNT]
    mounts = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=DEADLINE)
    assert mounts.count(f"{tmp_path}/a") == left


def test_unreadable_mount_table_is_a_kernel_error(tmp_path, monkeypatch):
    monkeypatch.setattr(proc, "MOUNTINFO", str(tmp_path / "missing"))
    with pytest.raises(KernelError, match="missing"):
        perform_action(Unmount(str(tmp_path), 0, recursive=True))
