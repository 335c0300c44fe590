"""The fallback kill domain of a master that cannot see its own cgroup."""

from __future__ import annotations

import pytest

from lowsuper.cgroup import paths
from lowsuper.core.base.errors import UnsupportedError
from tests.support.masters import needs_root

COVERED = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /sys/fs/cgroup; exec "$@"', "sh")


@needs_root
def test_mount_over_the_cgroups_disables_only_cgroups(masters):
    master = masters.start("attach-daemon = sleep 1000\n", prefix=COVERED)
    assert master.has_line("is hidden by another mount")
    assert master.has_event("DaemonStarted", domain_type="shim")
    assert master.stop() == 0


def test_cgroup_outside_the_namespace_is_unsupported(monkeypatch):
    """As after `nsenter -m -C` into a container."""
    texts = {
        "/proc/self/mountinfo": "30 24 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n",
        "/proc/self/cgroup": "0::/../../other\n",
    }
    monkeypatch.setattr("lowsuper.linux.proc.read_file", texts.__getitem__)
    with pytest.raises(UnsupportedError, match="is not visible in the cgroup v2 mount"):
        paths.own_directory()
