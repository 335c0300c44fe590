"""A process sees the same things under podman, under the `image` key and in `namespace-image`.

The exceptions are the constants below, which lowsuper-image(5) lists for users.
"""

from __future__ import annotations

import os

import pytest

from tests.support.effort import slow_except
from tests.support.hosts.image_host import IMAGE, LAYOUTS, Host
from tests.support.hosts.images import require
from tests.support.masters import needs_root

pytestmark = needs_root

PODMAN = (
    "podman --root /run/podman/store --runroot /run/podman/run --tmpdir /run/podman/tmp"
    " --network-config-dir /run/podman/networks --storage-driver vfs --runtime runc"
    " --cgroup-manager cgroupfs --events-backend none"
)
PODMAN_VARIABLES = {"HOSTNAME", "TERM", "container"}
PODMAN_MOUNTS = (
    *("/dev/mqueue", "/etc/hostname", "/run/.containerenv", "/run/secrets"),
    *("/sys/dev/block", "/sys/fs/cgroup", "/sys/fs/selinux"),
)
NEWER_MASKS = ("/proc/interrupts", "/sys/devices/virtual/powercap")
JAIL_VARIABLES = {"UWSGI_RELOADS"}
REPLACED_LINES = {"mount /etc/resolv.conf rw": "mount /etc/resolv.conf ro", "Groups:": "Groups: 0"}

REPORT = """#!/bin/sh
exec >/out/report
(
    trap 'test -e /out/done || echo stop worker; exit' TERM USR1
    touch /out/worker
    while :; do sleep 0.02; done
) &
trap 'echo stop TERM; sleep 0.1; touch /out/done; exit' TERM
trap 'echo stop USR1; sleep 0.1; touch /out/done; exit' USR1
echo arguments "$@"
echo directory "$PWD"
grep -E '^(Uid|Gid|Groups|Umask|Cap...|NoNewPrivs|Seccomp):' /proc/self/status
env | while read -r line; do echo env "$line"; done
while read -r _ path _ options _; do
    if ! test -c $path -o $path = /dev/shm; then echo mount $path ${options%%,*}; fi
done </proc/mounts
for path in /dev/[!s]* /proc/*; do
    test -c $path && echo device $path $(stat -Lc '%t:%T %a' $path)
done
for path in /tmp/* /run/shipped /dev/shm; do echo file $(stat -c '%n %u %a' $path); done
until test -e /out/worker; do sleep 0.02; done
touch /out/up
wait
"""
IMAGES = {
    "root": {"Entrypoint": [""], "Cmd": ["/report", "a"]},
    "name": {
        "Entrypoint": ["/report", "a"],
        "Cmd": ["b"],
        "User": "app",
        "Env": ["PATH=/bin", "HOME=/data", "EMPTY=", "TWICE=1", "TWICE=2"],
        "WorkingDir": "/not/in/layer",
        "StopSignal": "SIGUSR1",
    },
    "group": {"Cmd": ["/report"], "User": "app:app"},
    "number": {"Cmd": ["/report"], "User": "4321"},
    "unknown-number": {"Cmd": ["/report"], "User": "77"},
}


@pytest.fixture
def host(tmp_path):
    require("podman")
    require("runc")
    with Host(tmp_path) as shell:
        shell.output("umask 022; mount -t tmpfs none /dev/shm")  # for podman's locks
        yield shell


def observe(host: Host, start: str, stop: str) -> set[str]:
    """Run the report and stop it; return its lines without the known differences."""
    host.output(f"rm -f /run/out/*; {start} >>log 2>&1 & runner=$!")
    try:
        host.wait("test -e /run/out/up")
    finally:
        host.run(f"{stop}; wait $runner")
    lines = [" ".join(line.split()) for line in host.output("cat /run/out/report").splitlines()]
    return {line for line in lines if not is_known_difference(line)}


def is_known_difference(line: str) -> bool:
    kind, _, rest = line.partition(" ")
    if kind == "env":
        return rest.partition("=")[0] in PODMAN_VARIABLES | JAIL_VARIABLES
    return kind in ("mount", "device") and rest.startswith((*PODMAN_MOUNTS, *NEWER_MASKS))


@pytest.mark.slow
@pytest.mark.parametrize("image", slow_except(IMAGES, "root", "name", "unknown-number"))
def test_process_sees_the_same_as_under_podman(host, image):
    config = IMAGES[image]
    host.build(files={"/report": REPORT, "/tmp/shipped": "", "/run/shipped": ""}, **config)
    cgroup = f"test-podman-{os.getpid()}"
    options = (
        f"--rm --name app --network host --cgroups no-conmon --cgroup-parent /{cgroup}"
        " --ulimit nofile=1024 --ulimit nproc=1024 --volume /run/out:/out"
    )
    try:
        expected = observe(host, f"{PODMAN} run {options} {IMAGE}", f"{PODMAN} stop app")
    finally:
        host.run(f"rmdir /sys/fs/cgroup/{cgroup} /sys/fs/cgroup/*/{cgroup}")
    expected = {REPLACED_LINES.get(line, line) for line in expected}
    for mode, layout in LAYOUTS.items():
        host.write(layout)
        actual = observe(host, "lowsuper app.ini", "kill $runner")
        assert actual == expected, (mode, actual - expected, expected - actual)
