"""An appliance stays reachable over SSH despite faults in its disks, configuration or hardware."""

from __future__ import annotations

import filecmp
import re
import shutil

from appliance import EXAMPLE
from built_appliances import CONFIG, FALLBACK, build, call, damage_data_disk, run
from emulator import create_root_disks, join_command_line
from machine import on_demand
from qemu import QUICK


@on_demand
def test_invalid_configuration_and_damaged_disk_without_hardware_randomness(images, tmp_path):
    # The builder rejects an invalid file, so truncate a line during the boot.
    truncate = "[machine]\nfsck = sh -c 'printf [daemon:tru >>/etc/lowsuper/more.ini' /\n"
    truncate += "[lowsuper]\nedition = 1\nini = %dmore.ini\n"
    (tmp_path / "more.ini").write_text("[lowsuper]\n")
    build(tmp_path, CONFIG.replace("link = eth0,dhcp", "") + truncate, FALLBACK)
    damage_data_disk(tmp_path)
    script = """
    grep -q 'more.ini:[0-9]' /run/lowsuper/degraded
    grep -q ' /data ext4 ro' /proc/mounts
    ls -L /dev/fd/0 /dev/stdin /dev/stdout /dev/stderr
    lowsuper apply
    """
    run(tmp_path, script, cpu="qemu64")


@on_demand
def test_degraded_update_returns_to_the_old_root_which_runs_without_its_log(images, tmp_path):
    build(tmp_path, CONFIG + "start = early\n", FALLBACK, "--roots")
    damage_data_disk(tmp_path)
    for name in ("root.a", "root.b"):
        shutil.copyfile(tmp_path / "root", tmp_path / name)
    call("/sbin/debugfs", "-wR", "rm /etc/lowsuper/init.ini", tmp_path / "root.b")
    (tmp_path / "root.record").write_text("a b new".ljust(4096))
    script = """
    test ! -e /run/lowsuper/degraded
    lowsuper wait app --ready
    lowsuper apply
    lowsuper logs app | grep -q hello
    """
    run(tmp_path, script)
    assert (tmp_path / "root.record").read_text()[:1024].split() == ["a", "b", "failed"]


@on_demand
def test_missing_boot_record_and_a_master_that_cannot_start(images, tmp_path):
    hook = "[lowsuper]\nexec-asap = echo start >>/run/starts && false\n"
    build(tmp_path, CONFIG + hook, FALLBACK, "--roots")
    line = join_command_line(f"console=ttyS0 {QUICK}", "--roots=/dev/absent,/dev/vdc,/dev/vdd")
    script = """
    test "$(wc -l </run/starts)" = 3
    test -s /run/lowsuper/degraded
    lowsuper -n fallback is-ready ssh
    echo image | update-root install - && exit 1
    dmesg
    """
    log = run(tmp_path, script, "-append", line)
    # The guest's clock follows its instructions, not the host's load.
    detected, mounted = (
        float(re.search(rf"([\d.]+)\] .*{text}", log)[1])
        for text in (r"\[vdd\]", r"\(vdc\): mounted")
    )
    assert 1.5 < mounted - detected < 10


@on_demand
def test_update_with_a_blocked_hook_or_without_a_network_is_rolled_back(images, tmp_path):
    update = "[daemon:update]\ncommand = update-root confirm dhcp-eth0 ssh\ntype = oneshot\n"
    update += "env = UPDATE_TIMEOUT=5s\nenv = UPDATE_SETTLE=0\n"
    blocked = "[machine]\nhook_timeout = 2s\n[lowsuper]\nexec-as-root = sleep 9999\n"
    for name, config in (("hook", CONFIG + blocked), ("link", CONFIG.replace("eth0", "eth1"))):
        build(tmp_path, config + update.replace("eth0", "eth1"), FALLBACK, "--roots")
        (tmp_path / "root").rename(tmp_path / name)
    build(tmp_path, CONFIG + update, FALLBACK, "--roots")
    for name in ("hook", "link"):
        shutil.copyfile(tmp_path / "root", tmp_path / "root.a")
        shutil.copyfile(tmp_path / name, tmp_path / "root.b")
        (tmp_path / "root.record").write_text("a b new".ljust(4096))
        run(tmp_path, "test ! -e /run/lowsuper/degraded")
        assert (tmp_path / "root.record").read_text()[:1024].split() == ["a", "b", "failed"]


@on_demand
def test_roots_are_found_and_updated_without_the_data_disk(images, tmp_path):
    erase = "[machine]\nfsck = sh -c 'echo erased | tee /dev/vda'\n"
    build(tmp_path, CONFIG + erase, "--roots")
    create_root_disks(tmp_path)
    shutil.copyfile(tmp_path / "root", tmp_path / "root.b")
    (tmp_path / "root.record").write_text("b".ljust(4096))
    script = """
    update-root status | grep 'in use: b; good: b'
    lowsuper status mount:/data | grep missing
    echo image | update-root install -
    """
    run(tmp_path, script, options=("--no-data",))
    assert (tmp_path / "root.record").read_text().split() == ["b", "a", "new"]
    assert (tmp_path / "root.a").read_bytes().startswith(b"image\n")
    assert filecmp.cmp(tmp_path / "root", tmp_path / "root.b", shallow=False)


@on_demand
def test_example_with_a_data_disk_that_stalls_and_then_fails(images, tmp_path):
    config = EXAMPLE.read_text().replace("commit=600", "errors=remount-ro")
    config += "[daemon:flood]\ncommand = sh -c 'mkfifo /run/go; cat /run/go; yes'\n"
    build(tmp_path, config, f"--add={shutil.which('fsfreeze')}:/freeze")
    # Dropbear logs each connection before it sends its banner. First fill the pipe of its log,
    # if it has one.
    script = """
    until [ -p /run/go ]; do sleep 0.1; done
    /freeze -f /data
    trap '/freeze -u /data' EXIT
    : >/run/go
    sleep 2
    log=/proc/$PPID/fd/2
    [ ! -p $log ] || timeout 2 yes >$log || :
    sleep 2 | timeout 10 nc 127.0.0.1 22 | grep -q SSH-
    lowsuper stop flood
    lowsuper restart web
    lowsuper why ssh mount:/data | grep 'mount:/data: mounted'
    /freeze -u /data
    trap - EXIT
    echo test >/sys/fs/ext4/vda/trigger_fs_error
    grep /data /proc/self/mountinfo
    lowsuper why | grep 'mount:/data: damaged'
    """
    run(tmp_path, script)
