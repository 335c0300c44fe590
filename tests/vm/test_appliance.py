"""The appliance: made of a configuration by one command, started by another, entered by ssh."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from image import find_kernel
from qemu import MINIMAL, PROCESSOR

from tests.support.masters import wait_file

PROGRAM = Path(__file__).parents[2] / "vagrant/appliance/appliance.py"
# The session that runs these commands belongs to the server that they restart and stop.
RECONFIGURE_SSH = (
    "sed -i 's/^command = dropbear .*/& -K 30/' /etc/lowsuper/init.ini; lowsuper apply -q; "
    "server=$(lowsuper status ssh | awk '$1 == \"ssh\" { print $3 }'); "
    "tr '\\0' ' ' </proc/$server/cmdline; echo; "
    "lowsuper stop -q ssh; lowsuper is-active ssh; "
    'lowsuper tree ssh | grep -q -- "- $$ " && echo ssh has kept processes; '
    "lowsuper start -q ssh && echo ssh runs again"
)
# A login runs in the server's cgroup, which has no controllers. doctor must not leave it.
RUN_DOCTOR = (
    "python3 -c 'from lowsuper.check.doctor.command import main; "
    'main([]); print(open("/proc/self/cgroup").read())\' >/run/doctor; '
    "grep -q '^ *ok  *cgroup controllers' /run/doctor && "
    'grep -qxF "$(cat /proc/self/cgroup)" /run/doctor || { cat /run/doctor >&2; exit 1; }; '
)


@pytest.fixture
def appliance(images, tmp_path):
    """Runs appliance.py, with an image of the test's own, where there can be guests."""

    def run(verb, *arguments):
        command = [sys.executable, PROGRAM, verb, "--output", tmp_path, *arguments]
        nothing = subprocess.DEVNULL
        return subprocess.run(command, check=False, stdin=nothing, capture_output=True, text=True)

    return run


@pytest.mark.slow
def test_example_appliance_builds_and_allows_login(appliance, images, tmp_path):
    made = appliance("build")
    assert made.returncode == 0, made.stderr
    assert "Python and lowsuper" in made.stderr
    assert (tmp_path / "kernel").read_bytes() == find_kernel()[0].read_bytes()
    found = appliance(
        "run",
        f"--append={MINIMAL}",
        # The same kernel, which need not decompress itself.
        *(f"--qemu={word}" for word in ("-cpu", PROCESSOR, "-kernel", images.kernel)),
        "[ $(stat -c %a:%u /) = 755:0 ] || { ls -ld / >&2; exit 1; }; "
        f"{RUN_DOCTOR}"
        "lowsuper wait web --ready -q; wget -qO- localhost; hostname; readlink /proc/1/exe; "
        "tr '\\0' ' ' </proc/1/cmdline; echo; "
        "read master rest </run/lowsuper/init.lock; "
        "console=$(cat /sys/fs/cgroup/lowsuper-init-*/dumb/console.1/cgroup.procs); "
        "echo $((console - master)); "
        f"find /etc/dropbear -type f -newer /etc/passwd; {RECONFIGURE_SSH}; exit 7",
    )
    console = (tmp_path / "console").read_text(errors="replace")
    assert found.returncode == 7, found.stderr + console
    page, *names, host_key, command, state, stopped, started = found.stdout.splitlines()
    assert "managed by lowsuper" in page
    # poweroff in its shell is busybox's own.
    init = "/opt/lowsuper/lowsuper/lowsuper-init"
    # The console is the first child of the process that then becomes the master.
    assert names == ["appliance", init, "/init --busybox-signals ", "1"]
    # The appliance generated the key itself, so the key is unique.
    assert host_key == "/etc/dropbear/dropbear_ed25519_host_key"
    assert command.strip().endswith(" -K 30")
    assert state == "stopped"
    assert (stopped, started) == ("ssh has kept processes", "ssh runs again")
    assert "the master exited with 0" in console

    # Another process could take over the port of a terminated machine.
    with subprocess.Popen([sys.executable, PROGRAM, "run", "--output", tmp_path, ":"]) as process:
        try:
            wait_file(tmp_path / "ssh_config")
        finally:
            process.terminate()
    assert not (tmp_path / "ssh_config").exists()


@pytest.mark.slow
def test_invalid_configuration_builds_no_appliance(appliance, tmp_path):
    config = tmp_path / "wrong.ini"
    config.write_text("[machine]\nhostnam = x\n[daemon:a]\ncommand = true\nuser = n\nusr = n\n")
    done = appliance("build", config)
    assert done.returncode == 78
    assert "wrong.ini:2" in done.stderr
    assert "wrong.ini:6" in done.stderr
    assert not (tmp_path / "initrd").exists()
