"""A run that cannot start gives advice that the user can follow."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile

import pytest

import lowsuper
from tests.support.masters import need

# The imports come first, because another user may be unable to read the checkout.
IN_USER_NAMESPACE = """
import ctypes, os, sys, encodings.ascii, prctl
from lowsuper.control.instance_lock import lock_instance
from lowsuper.config.read.files import load_config
from lowsuper.linux.paths import statedir

spec = load_config(["--attach-daemon=true", f"--runtime-dir={sys.argv[1]}"], {})
uid = os.geteuid() or 65534
os.setuid(uid)
prctl.set_dumpable(True)
try:
    ctypes.CDLL(None).unshare(0x10000000)  # CLONE_NEWUSER
    os.write(os.open("/proc/self/uid_map", os.O_WRONLY), b"0 %d 1" % uid)
except OSError:
    sys.exit(77)
print(lock_instance(spec, {}).problem, flush=True)
statedir.open_directory(sys.argv[1])
"""


def test_no_other_directory_is_advised_if_a_user_namespace_hides_root(tmp_path):
    command = [sys.executable, "-c", IN_USER_NAMESPACE, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    need(done.returncode != 77, "unprivileged user namespaces")
    assert "user namespace" in done.stdout, done.stderr
    assert "user namespace" in done.stderr


def test_launch_says_why_it_has_no_control_socket(monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp") as parent:
        os.chmod(parent, 0o777)
        monkeypatch.setenv("TMPDIR", parent)
        launch = lowsuper.launch({"a": {"command": "sleep 1000", "log": "stdout"}})
        with pytest.raises(lowsuper.NoMasterError, match="writable by") as caught, launch:
            pass
    assert "user namespace" not in caught.value.message


@pytest.mark.slow
def test_oneshot_is_advised_and_creates_the_directory_that_pre_start_cannot():
    node = {"command": "sleep 1000", "chdir": "%(run-dir)/a", "pre_start": "mkdir -p %(run-dir)/a"}
    with pytest.raises(lowsuper.LaunchError, match="oneshot"), lowsuper.launch({"node": node}):
        pass
    create = {"type": "oneshot", "command": node["pre_start"]}
    with lowsuper.launch({"create": create, "node": node | {"requires": "create"}}) as master:
        assert master.status()["node"].ready
