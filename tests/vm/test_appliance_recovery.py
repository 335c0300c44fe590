"""An appliance stays usable when memory runs out, its master crashes or its root goes bad."""

from __future__ import annotations

import shutil

import pytest
from built_appliances import CONFIG, FALLBACK, build, call, run
from machine import on_demand
from qemu import MINIMAL, Console, Qemu

PASSWORD = "correct horse"
CONSOLE = """
[machine]
modules = virtio_pci virtio_blk
mount = /dev/vda:/data:ext4
directory = /data/log 755 nobody
[lowsuper]
logto = /data/log/master
log-maxsize = 1000000
exec-as-root = cat /proc/self/oom_score_adj >/run/hook
[daemon:console]
command = busybox getty 0 - vt100
tty = console
[daemon:once]
command = sh -c 'echo ran >>/run/once'
type = oneshot
[daemon:app]
command = sh -c 'echo -1 >/proc/self/oom_score_adj; cat /proc/self/oom_score_adj; exec sleep 999'
uid = nobody
log = /data/log/app
requires = mount:/data once
ready = exec:grep -qx 0 /proc/self/oom_score_adj
"""
CHECK = """#!/bin/sh
set -ex
lowsuper wait -q app
lowsuper reexec -q
lowsuper restart -q app
until [ "$(grep -cx 0 /data/log/app)" = 2 ]; do sleep 1; done
read -r master _ </run/lowsuper/init.lock
test "$(cat /proc/$master/oom_score_adj /run/hook /proc/$$/oom_score_adj | xargs)" = '-900 0 0'
# Each of these processes is smaller than the master. The pipes block once the buffers are full.
for _ in $(seq 70); do
  (echo 0 >/sys/fs/cgroup/cgroup.procs; exec setsid dd if=/dev/zero bs=4M count=1) | sleep 999 &
done
until grep -q '^oom_kill [1-9]' /proc/vmstat; do sleep 1; done
killall dd
kill -0 $master
echo "passed $((6 * 7))"
kill -KILL $master
"""
AFTER_CRASH = (
    "lowsuper wait -q app && lowsuper status | grep crash && grep crash /data/log/master"
    ' && echo "restarted $(wc -l </run/once)"; echo "end $?"\n'
)


@on_demand
def test_console_login_oom_scores_and_a_crash_of_the_master(images, tmp_path):
    (check := tmp_path / "check").write_text(CHECK)
    check.chmod(0o755)
    password_hash = call("busybox", "mkpasswd", "-m", "sha512", PASSWORD).strip()
    build(tmp_path, CONSOLE, f"--password-hash={password_hash}", f"--add={check}:/check")
    call("/sbin/mke2fs", "-qt", "ext4", tmp_path / "data", "16M")
    options = ["-m", "256", "-kernel", str(images.kernel), "-initrd", str(tmp_path / "initrd")]
    options += ("-append", f"console=ttyS0 loglevel=1 panic=-1 no_timer_check {MINIMAL}")
    options += ("-drive", f"file={tmp_path}/data,if=virtio,format=raw")
    qemu = Qemu(tmp_path, options, deadline=900)
    try:
        console = Console(qemu)
        assert console.log_in(PASSWORD, '/check || echo "failed $?"\n') == "# "
        assert console.expect(r"passed 42|failed \d") == "passed 42", qemu.text
        console.log_in(PASSWORD, AFTER_CRASH)
        assert console.expect(r"restarted \d|end \d") == "restarted 1", qemu.text
    finally:
        qemu.close()


UPDATE = """
[daemon:update]
command = update-root confirm ssh app
type = oneshot
env = UPDATE_SETTLE=2
"""


@on_demand
@pytest.mark.parametrize(
    ("record", "path", "expected"),
    [
        ("a b new", "/usr/bin/lowsuper", "the other one: failed"),
        ("b\nconfirmed a", "/usr/bin/python3", "root b repeatedly failed"),
    ],
)
def test_appliance_leaves_a_root_whose_master_cannot_start(
    images, tmp_path, record, path, expected
):
    build(tmp_path, CONFIG + UPDATE, FALLBACK, "--roots")
    for name in ("root.a", "root.b"):
        shutil.copyfile(tmp_path / "root", tmp_path / name)
    text = "#!/bin/sh\nexec sleep 9999\n" if path.endswith("lowsuper") else "damaged"
    (program := tmp_path / "program").write_text(text)
    program.chmod(0o755)
    for request in (f"rm {path}", f"write {program} {path}"):
        call("/sbin/debugfs", "-wR", request, tmp_path / "root.b")
    (tmp_path / "root.record").write_text(record.ljust(4096))
    script = "lowsuper wait update; update-root status; echo ---; lowsuper status; cat /data/log"
    status, master = run(tmp_path, script).split("---")
    assert "in use: a; good: a" in status
    assert expected in status
    assert master.count(expected) == (2 if "repeatedly" in expected else 0)
