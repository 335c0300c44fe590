"""lowsuper works on musl with BusyBox, under qemu-user and on Linux 5.10; none is imitated.

TEST_PLATFORMS names the directory of vagrant/platforms.sh, and TEST_WHEELS that of the wheels.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from guest import Guest, Images

from tests.support.images import build_image, require
from tests.support.masters import ROOT, need

PLATFORMS = Path(os.environ.get("TEST_PLATFORMS", ""))
SCENARIO = Path(__file__).with_name("platform_scenario.py")
TIMEOUT = 3600

pytestmark = pytest.mark.skipif(
    not PLATFORMS.name, reason="on demand: sh vagrant/release.sh DIRECTORY platforms"
)

ISOLATED = ("unshare", "--mount", "--net", "--pid", "--uts", "--kill-child", "--mount-proc")

# A shell stays PID 1, to reap orphans.
ENTER_ROOT = """
ip link set lo up
mount --bind "$1" "$1"
cd "$1"
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs run
mount --rbind /dev dev
mount -t tmpfs tmpfs dev/shm
pivot_root . .
exec /bin/busybox env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
  /bin/sh -euxc "umount -l .; cd /root; $2
exit"
"""

# The user namespace has its own binfmt_misc since Linux 6.7; before that, the mount fails.
EMULATE = r"""
ip link set lo up
mount -t tmpfs -o ro tmpfs /sys/fs/cgroup
mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
magic='\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\x3e\x00'
mask='\xff\xff\xff\xff\xff\xfe\xfe\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff'
printf %s ":qemu:M::$magic:$mask:$1:POCF" >/proc/sys/fs/binfmt_misc/register
shift
sh -c '[ "$(readlink /proc/$$/exe)" = "$0" ]; exit' "$PWD/qemu"
"$@"
exit
"""


def run_in_root(root: Path, script: str) -> None:
    command = [*ISOLATED, "sh", "-euc", ENTER_ROOT, "sh", root, script]
    assert subprocess.run(command, timeout=TIMEOUT, check=False).returncode == 0


def copy_root(source: Path, target: Path) -> Path:
    subprocess.run(["cp", "-a", source, target], check=True)
    return target


def add_programs(root: Path, *names: str) -> None:
    """Copy programs of the host with their libraries, since Debian builds none for musl."""
    programs = [require(name) for name in names]
    listing = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=False).stdout
    libraries = set(re.findall(r"(/\S+) \(0x", listing))
    subprocess.run(["cp", "--parents", "--dereference", *programs, *libraries, root], check=True)


def read_block(path: str, pattern: str) -> str:
    """Return the first indented block of a document that starts with the pattern."""
    block = re.search(rf"(?m)^    {pattern}.*\n(    .*\n|\n)*", (ROOT / path).read_text())
    return textwrap.dedent(block[0])


@pytest.fixture(scope="session")
def installed(tmp_path_factory):
    """A root like python:alpine, with the commands of the containers guide applied."""
    root = copy_root(PLATFORMS / "musl", tmp_path_factory.mktemp("musl") / "root")
    shutil.copytree(os.environ["TEST_WHEELS"], root / "wheels")
    lines = read_block("docs/containers.rst", "FROM python:").replace("\\\n", "")
    (command,) = re.findall(r"(?m)^RUN (?:--mount=\S+)?(.*)", lines)
    run_in_root(root, f"python3 -m ensurepip --default-pip; {command}")
    return root


@pytest.fixture
def musl(installed, tmp_path):
    return copy_root(installed, tmp_path / "root")


def test_scenario_on_musl(musl):
    shutil.copy(SCENARIO, musl / "root")
    run_in_root(musl, f"python3 {SCENARIO.name}")


def test_file_of_the_readme_on_musl(musl):
    add_programs(musl, "redis-server", "memcached")
    (musl / "root/lowsuper.ini").write_text(read_block("README.rst", r"\[lowsuper]"))
    script = r"""
    lowsuper run -d master.log
    lowsuper wait --all --stable 1s
    lowsuper restart redis
    lowsuper wait --all --stable 1s
    printf 'PING\r\nQUIT\r\n' | nc 127.0.0.1 6380 | grep PONG
    until printf 'version\r\nquit\r\n' | nc 127.0.0.1 11311 | grep VERSION; do
      lowsuper is-active memcached
    done
    lowsuper shutdown
    if pidof redis-server memcached; then exit 1; fi
    """
    run_in_root(musl, script)


def test_jail_on_musl(musl):
    (musl / "root/lowsuper.ini").write_text(
        "[lowsuper]\nedition = 2\nnamespace = /jail:cell\n[daemon:idle]\ncommand = sleep 1000\n"
    )
    script = """
    mkdir /jail
    cp -a /bin /etc /jail
    lowsuper run -d master.log
    lowsuper wait idle
    [ "$(lowsuper enter lowsuper.ini -- sh -c 'test ! -e /wheels && hostname')" = cell ]
    lowsuper shutdown
    """
    run_in_root(musl, script)


def test_image_with_a_copied_volume_on_musl(musl):
    add_programs(musl, "skopeo", "umoci")
    shutil.copytree("/etc/containers", musl / "etc/containers")
    files = {"/data": {"uid": 4321}, "/data/seed": "from the image\n"}
    build_image(musl / "app.tar", files=files, Cmd=["sleep", "1000"], User="app")
    (musl / "root/lowsuper.ini").write_text(
        "[lowsuper]\nedition = 2\n[daemon:app]\nimage = oci-archive:/app.tar\n"
        "mounts = /volume:/data:copy\nready = exec:test -s /data/seed\n"
    )
    script = """
    lowsuper image pull lowsuper.ini
    lowsuper run -d master.log
    lowsuper wait app
    lowsuper exec app -- touch /data/new
    lowsuper shutdown
    """
    run_in_root(musl, script)
    assert (musl / "volume/seed").read_text() == "from the image\n"
    assert (musl / "volume/new").stat().st_uid == 4321


def test_scenario_under_qemu_user(tmp_path):
    # With another byte in the padding of its ELF header, QEMU is not given to itself.
    program = bytearray((PLATFORMS / "qemu/qemu-x86_64").read_bytes())
    program[15] = 1
    (qemu := tmp_path / "qemu").write_bytes(program)
    qemu.chmod(0o755)
    command = [
        *("unshare", "--user", "sh", "-c", 'echo; read _; exec "$@" >&2', "sh"),
        *(*ISOLATED, "sh", "-euc", EMULATE, "sh", qemu, sys.executable, SCENARIO),
    ]
    env = {"PATH": f"{sys.prefix}/bin:{os.environ['PATH']}"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tmp_path, env=env, **pipes) as process:
        process.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{process.pid}/{name}").write_text("0 0 65536")
        process.communicate(b"\n")
    assert process.returncode == 0


def test_scenario_on_linux_5_10(tmp_path, monkeypatch):
    need((PLATFORMS / "linux").exists(), "Linux 5.10, which the mirror no longer has")
    monkeypatch.setenv("LOWSUPER_VM_KERNEL", f"{PLATFORMS}/linux")
    script = "import os\nassert os.uname().release.startswith('5.10.')\n" + SCENARIO.read_text()
    guest = Guest(Images(tmp_path / "cache"), tmp_path, script, deadline=TIMEOUT)
    try:
        guest.finish(TIMEOUT)
    finally:
        guest.close()


def test_unit_tests_on_musl(musl):
    # Some of the other packages in the extra "test" have no wheels.
    tools = "pytest pytest-xdist hypothesis mypy docutils cryptography etcd3gw PyYAML"
    (packages,) = musl.glob("usr/local/lib/python3.*/site-packages")
    # The interpreter has no module ssl, so the host's pip downloads the packages.
    options = [
        *("--quiet", "--only-binary=:all:", f"--dest={musl}/wheels"),
        *("--platform=musllinux_1_2_x86_64", "--platform=musllinux_1_1_x86_64"),
        f"--python-version={packages.parent.name.removeprefix('python')}",
        f"--constraint={ROOT}/tests/constraints.txt",
    ]
    subprocess.run([sys.executable, "-m", "pip", "download", *options, *tools.split()], check=True)
    copy = '. "$0/vagrant/provision/checkout.sh"; copy_checkout "$0" "$1"'
    subprocess.run(["sh", "-euc", copy, ROOT, musl / "src"], check=True)
    script = f"""
    cd /src
    pip install --quiet --no-index --find-links /wheels --constraint tests/constraints.txt \
      --no-compile {tools}
    cp /{packages.relative_to(musl)}/lowsuper/lowsuper-* lowsuper
    cp /{packages.relative_to(musl)}/lowsuper/*.so lowsuper
    # These two import the appliance builder, which needs the module lzma.
    python3 -m pytest --quiet --numprocesses auto tests/unit \
      --ignore tests/unit/project/test_appliance_modules.py \
      --ignore tests/unit/project/test_manual.py
    """
    run_in_root(musl, script)
