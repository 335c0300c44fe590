"""Build the example appliance for ARM and boot it. The regular suite boots that for amd64."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from appliance import EXAMPLE
from machine import on_demand
from qemu import QUICK
from target import ARCHITECTURES, HERE

pytestmark = on_demand

EXTRA = """
[daemon:filtered]
command = grep -q 'Seccomp:.2' /proc/self/status
type = oneshot
seccomp = default
"""
BASIC = """
set -ex
lowsuper wait web filtered --ready -q --timeout 300
wget -qO /dev/null localhost
grep -q ' /data ext4 rw' /proc/mounts
test -c /dev/watchdog
grep 'lowsuper: boot:' /data/log && exit 1
uname -m
"""
EARLY = """
read master rest </run/lowsuper/init.lock
grep -aq getty /proc/$((master + 1))/cmdline
"""
# These cases depend on the size of uid_t and off_t, and on the names of system calls.
WORD_SIZE = """
mkdir -p /data/jail/bin /data/jail/proc /data/jail/dev
cp /bin/busybox /data/jail/bin
lowsuper --namespace /data/jail --namespace-user 200000 \\
  --attach-control-daemon '/bin/busybox grep -q 200000 /proc/self/uid_map' >&2
truncate -s 3G /tmp/large.log
lowsuper --logto /tmp/large.log --attach-control-daemon 'echo appended'
tail -c 2000 /tmp/large.log | tr -d '\\0' | grep -q '^appended'
lowsuper -n init wait lord large-uid --ready -q --timeout 300
lowsuper -n init wait blocked --ready -q --timeout 300
agent=$(grep -l 'legion[.]agent' /proc/[0-9]*/cmdline | cut -d / -f 3)
grep -q 'Seccomp:.2' /proc/$agent/status
"""
WORD_SIZE_CONFIG = """
[lowsuper]
legion = solo 127.0.0.1:4242 90 aes-256-gcm:0123456789abcdef0123456789abcdef
legion-node = solo 127.0.0.1:4243
legion-quorum = solo 1
[daemon:lord]
command = sleep 999
legion = solo
[daemon:blocked]
command = sh -c 'swapoff /dev/vda 2>&1 | grep "not permitted"'
type = oneshot
seccomp = default
[daemon:large-uid]
command = sh -c 'echo reopened >/dev/stdout && exec sleep 999'
uid = 100000
gid = 100000
restart = never
"""


def build_and_run(directory: Path, name: str, config: str, script: str, *options: str) -> str:
    """Boot the example with additional settings; return the output of a script."""
    architecture = ARCHITECTURES[name]
    for program in (f"qemu-system-{architecture.processor}", f"{architecture.triplet}-gcc"):
        if not shutil.which(program):
            pytest.skip(f"needs: {program}")
    (file := directory / "init.ini").write_text(EXAMPLE.read_text() + config)
    (console := directory / "console").touch()
    for arguments in (
        ("build", "--arch", name, *options, file),
        ("run", f"--append={QUICK}", script),
    ):
        result = subprocess.run(
            (sys.executable, HERE / "appliance.py", *arguments, "--output", directory),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stderr + console.read_text(errors="replace")
    assert "login:" in console.read_text(errors="replace")
    return result.stdout


def test_arm64_boots_from_a_root_disk(images, tmp_path):
    assert build_and_run(tmp_path, "arm64", EXTRA, BASIC + EARLY, "--roots") == "aarch64\n"


def test_armhf_supports_large_ids_large_files_and_seccomp(images, tmp_path):
    script = BASIC + EARLY + WORD_SIZE
    output = build_and_run(tmp_path, "armhf", EXTRA + WORD_SIZE_CONFIG, script)
    assert output == "armv7l\n"
