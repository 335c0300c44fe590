"""The containers guide holds for real Docker.

Docker runs in a guest without a network. Only for the bundle, whose build needs the mirrors and
would take an hour in the guest, it runs in namespaces of the host.

TEST_PLATFORMS names the directory of vagrant/platforms.sh, which also keeps the guest's base image.
TEST_WHEELS names that of the wheels, which must include those for glibc.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import subprocess
import tarfile
import textwrap
from pathlib import Path

import pytest
from machine import Disk, Machine
from once import make_once

from lowsuper import __version__
from tests.support.hosts.images import require
from tests.support.masters import ROOT, need, private_cgroup

PLATFORMS = Path(os.environ.get("TEST_PLATFORMS", ""))
# The tests replace the guide's base images with ones that are made from Debian's packages.
GUIDE = (ROOT / "docs/containers.rst").read_text()
PACKAGES = ("docker.io", "docker-cli", "docker-buildx", "docker-compose", "apparmor")
TIMEOUT = 1800

pytestmark = pytest.mark.skipif(
    not PLATFORMS.name, reason="on demand: sh vagrant/release.sh DIRECTORY platforms"
)

# Like python:3.15-slim, this is Debian 13 with a Python into which pip may install.
BOOTSTRAP = """
wheels=
for part in mirrors packages python; do . "$0/vagrant/provision/$part.sh"; done
download_host_python "$PWD/archives"
unpack_python "$PWD/archives" "$PWD/python" /opt/python
bootstrap_debian trixie "$1" --quiet --format=tar --variant=essential --dpkgopt=force-unsafe-io \
  --include=ca-certificates \
  --customize-hook='mv python "$1/opt" && cd "$1" &&
    chroot . /opt/python/usr/bin/python3.15 -m venv /usr/local &&
    rm -r usr/share/doc usr/share/locale usr/share/man'
"""

# With DRAIN set, it finishes its stop only when the test creates /dev/shm/leave.
SERVICE = """#!/bin/sh
stop() {
  until [ -z "$DRAIN" ] || [ -e /dev/shm/leave ]; do sleep 1; done
  echo "${0##*/} has stopped cleanly"
  exit
}
trap stop TERM
echo "${0##*/} is listening as $(id -u) with '$TOKEN'"
while :; do sleep 1000 & wait; done
"""
PROGRAMS = {
    "prepare": "#!/bin/sh\n",
    "migrate.sh": "#!/bin/sh\necho migrated\n",
    "worker": SERVICE,
    "web": SERVICE,
}
DEAF = "trap '' TERM; echo listening; exec sleep 10000"

# Boot no more than SSH needs. AppArmor's service would take minutes; Docker loads its own profile.
KERNEL_OPTIONS = (
    "systemd.unit=ssh.service systemd.wants=systemd-networkd.service systemd.ssh_auto=no "
    f"systemd.mask=apparmor.service systemd.default_timeout_start_sec={TIMEOUT}"
)

# Arguments: the root with Docker, the checkout, and a script to run in the root's /work.
ENTER_DOCKER = """
mount --bind "$1" "$1"
cd "$1"
cp -L /etc/hosts /etc/resolv.conf etc
mkdir src
mount --bind -o ro "$2" src
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run
mount --rbind /dev dev
pivot_root . .
exec /bin/busybox env -i HOME=/tmp PATH=/usr/sbin:/usr/bin /bin/sh -euxc "umount -l .; cd /work; $3
exit"
"""
USE_BUNDLE = """
dockerd --bridge=none --iptables=false --ip6tables=false --ip-forward=false >dockerd.log 2>&1 &
until docker info >/dev/null 2>&1; do kill -0 $! || {{ cat dockerd.log; exit 1; }}; sleep 1; done
docker import /base.tar debian:12
mkdir -p base/bin base/etc
cp /bin/busybox base/bin
chroot base /bin/busybox --install -s /bin
tar -cC base . | docker import - {base}
(cd /src; {build} --network=host)
cd context
docker build -t app .
(echo 'FROM {base}'; echo 'COPY --from=lowsuper / /') | docker build -t whole -
docker run --rm --network=none whole lowsuper --version >../version
docker run -d --name box --network=none --health-interval 2s --health-timeout 1m app
while docker inspect -f '{{{{.State.Health.Status}}}}' box | tee ../health | grep starting; do
  sleep 1
done
docker run --rm --network=none app cat /opt/lowsuper-bundle/share/lowsuper.cdx.json >../parts
docker stop box
docker wait box >../status
docker logs box >../output 2>&1
"""


def read_block(pattern: str) -> str:
    """Return the guide's only indented block that contains the pattern."""
    (block,) = (x for x in re.findall(r"(?m)(?:^    .*\n)+", GUIDE) if re.search(pattern, x))
    return textwrap.dedent(block)


def read_literal(start: str) -> str:
    """Return the guide's only inline literal that starts with this text."""
    (literal,) = {x for x in re.findall(r"``(.+?)``", GUIDE) if x.startswith(start)}
    return literal


def write_context(context: Path, dockerfile: str) -> None:
    """Create the directory in which the guide runs `docker build`."""
    (context / "app").mkdir(parents=True)
    shutil.copy(ROOT / "lowsuper/examples/container.ini", context / "app.ini")
    (context / "Dockerfile").write_text(dockerfile)
    for name, text in PROGRAMS.items():
        (context / "app" / name).write_text(text)
        (context / "app" / name).chmod(0o755)


def pack_context(directory: Path) -> Path:
    """Return an archive of the context for the guide's installation with pip."""
    context = directory / "context"
    rest = read_block("COPY --from=lowsuper").split("\n", 3)[3]
    write_context(context, read_block("FROM python:") + rest)
    shutil.copytree(os.environ["TEST_WHEELS"], context / "wheels")
    with tarfile.open(directory / "context.tar", "w") as archive:
        archive.add(context, ".")
    return directory / "context.tar"


class Docker:
    """Docker in a guest. A test has one container, which is named "box"."""

    def __init__(self, machine) -> None:
        self._machine = machine
        self.write = machine.write

    def run(self, script: str, **keywords) -> str:
        return self._machine.run(script, timeout=TIMEOUT, **keywords)

    def wait_log(self, text: str) -> str:
        """Return the container's output as soon as it contains the text."""
        script = f"""
        while :; do
          running=$(docker inspect -f '{{{{.State.Running}}}}' box)
          docker logs box >/run/output 2>&1
          ! grep -qF -e '{text}' /run/output || exec cat /run/output
          [ "$running" = true ] || {{ cat /run/output; exit 1; }}
          sleep 1
        done
        """
        return self.run(script)

    def start(self, options: str = "", *, keys: str = "", until: str = "web is listening") -> str:
        """Start the guide's image, with further keys for the daemon "web"; return its output."""
        self.write("/srv/keys", f"{keys}\n")
        self.run("cat /srv/context/app.ini /srv/keys >/srv/app.ini")
        mount = "-v /srv/app.ini:/etc/lowsuper/app.ini:ro"
        self.run(f"docker run -d --name box --health-interval 1h {mount} {options} app")
        return self.wait_log(until)

    def check_health(self) -> None:
        """Run the image's health check at once, without waiting for Docker's interval."""
        (command,) = re.findall(r"HEALTHCHECK CMD (.*)", GUIDE)
        self.run(f"docker exec box {' '.join(json.loads(command))}")

    def finish(self) -> str:
        """Check that the container ends gracefully, and return its output."""
        assert self.run("docker wait box") == "0\n", self.run("docker logs box")
        output = self.run("docker logs box")
        assert "web has stopped cleanly" in output
        assert "worker has stopped cleanly" in output
        return output

    def stop(self) -> str:
        self.run("docker stop -t 120 box")  # emulation is slow
        return self.finish()


@pytest.fixture(scope="module")
def guest(tmp_path_factory):
    """Docker, with the image "app" built from the guide's Dockerfile."""
    directory = tmp_path_factory.mktemp("docker")
    PLATFORMS.mkdir(parents=True, exist_ok=True)
    bootstrap = ("sh", "-euc", BOOTSTRAP, ROOT)
    base = make_once(
        PLATFORMS / "python-image.tar",
        lambda path: subprocess.run([*bootstrap, path], cwd=directory, check=True),
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DEBIAN_SUITE", "trixie")
        patch.setenv("LOWSUPER_WHEELS", os.environ["TEST_WHEELS"])
        disk = Disk(Path(os.environ.get("LOWSUPER_VM_DISK") or directory / "disk"), *PACKAGES)
    options = ["-smp", "2"]
    for path in (base, pack_context(directory)):  # /dev/vda and /dev/vdb
        options += ("-drive", f"file={path},format=raw,if=virtio,readonly=on")
    (name,) = re.findall(r"FROM (python:\S+)", GUIDE)
    machine = Machine(disk, directory, options=options, append=KERNEL_OPTIONS, memory=1536)
    with contextlib.closing(machine):
        machine.connect(TIMEOUT)
        docker = Docker(machine)
        docker.run(f"systemctl start docker; cat /dev/vda | docker import - {name}")
        docker.run("mkdir /srv/context; tar -xf /dev/vdb -C /srv/context")
        docker.run(f"cd /srv/context; {read_literal('docker build')}")
        yield docker


@pytest.fixture
def docker(guest):
    yield guest
    guest.run("docker ps -aq | xargs -r docker rm -f")


def test_bundle_is_built_and_copied_into_an_image_without_python(tmp_path):
    root, dockerfile = tmp_path / "root", read_block("COPY --from=lowsuper")
    subprocess.run(["cp", "-a", PLATFORMS / "docker", root], check=True)
    write_context(root / "work/context", dockerfile)
    build = read_block("vagrant/bundle/Containerfile").strip()
    script = USE_BUNDLE.format(base=dockerfile.split()[1], build=build)
    # Docker would otherwise change the host's interfaces. No port is forwarded.
    network = (require("pasta"), "--config-net", "--netns-only", "--runas=0")
    network += ("--log-file", tmp_path / "pasta.log")
    network += tuple(word for option in "tuTU" for word in (f"-{option}", "none"))
    spaces = ("unshare", "--mount", "--pid", "--cgroup", "--kill-child", "--mount-proc")
    with private_cgroup() as cgroup:
        need(bool(cgroup), "cgroup v2 that can be written")
        command = [*cgroup, *network, "--", *spaces, "sh", "-euc", ENTER_DOCKER, "sh", root, ROOT]
        subprocess.run([*command, script], timeout=TIMEOUT, check=True)
    output = (root / "work/output").read_text()
    assert (root / "work/health").read_text() == "healthy\n", output
    assert (root / "work/status").read_text() == "0\n", output
    assert "web has stopped cleanly" in output
    assert __version__ in (root / "work/version").read_text()  # the COPY line of 1.7.0
    parts = json.loads((root / "work/parts").read_text())["components"]
    wheels = {f"{x['name']}=={x['version']}" for x in parts if x["purl"].startswith("pkg:pypi/")}
    pins = (ROOT / "tests/constraints.txt").read_text().splitlines()
    assert wheels.difference(pins) == {f"lowsuper=={__version__}"}


def test_container_becomes_healthy_and_stops_gracefully(docker):
    docker.run("docker run -d --name box --health-interval 5s --health-timeout 5m app")
    status = "docker inspect -f '{{.State.Health.Status}}' box"
    docker.run(f'while [ "$({status})" = starting ]; do sleep 5; done')
    assert docker.run(status) == "healthy\n", docker.run("docker inspect box; docker logs box")
    docker.stop()


def test_command_replaces_the_master(docker):
    assert docker.run(read_literal("docker run app ./")) == "migrated\n"


def test_sigterm_after_a_prestop_hook_lets_the_daemons_drain(docker):
    docker.start("-e DRAIN=1", keys="stop_timeout = 1h\n[daemon:worker]\nstop_timeout = 1h")
    docker.run(f"docker exec box {read_literal('lowsuper shutdown --no')}; docker kill -s TERM box")
    docker.wait_log("ignor")
    docker.run("docker exec -d box touch /dev/shm/leave")
    docker.finish()


def test_read_only_root_with_a_tmpfs(docker):
    docker.start(f"--read-only {read_literal('--tmpfs /')}")
    docker.check_health()
    docker.stop()


def test_read_only_root_and_arbitrary_user_with_the_variables(docker):
    variables = read_block("ENV LOWSUPER_").split()[1:]
    options = " ".join(f"-e {each}" for each in variables)
    output = docker.start(f"--read-only --cap-drop ALL {read_literal('--user')} {options}")
    assert "web is listening as 12345" in output
    docker.check_health()
    docker.stop()


def test_arbitrary_user_and_the_probes(docker):
    docker.start(read_literal("--user"))
    docker.run(f"docker exec box {read_literal('lowsuper wait --all --timeout')}")
    docker.run(f"docker exec box {read_literal('lowsuper is-healthy')}")
    docker.stop()


def test_root_without_capabilities_is_told_which_it_needs(docker):
    output = docker.start("--cap-drop ALL", keys="uid = nobody", until="--cap-add SETUID")
    assert "worker: started" in output


def test_added_capabilities_suffice_for_another_user_and_a_secret(docker):
    docker.run("echo TOKEN=hidden | install -m 600 /dev/stdin /srv/app.env")
    output = docker.start(
        f"--cap-drop ALL {read_literal('--cap-add')} -v /srv/app.env:/run/secrets/app.env:ro",
        keys=f"uid = nobody\n{read_literal('envfile = /run')}",
    )
    assert "web is listening as 65534 with 'hidden'" in output
    docker.check_health()
    docker.stop()


def supervise(docker, recipe: str) -> None:
    """Run a recipe with a program that ignores SIGTERM, and check that a stop removes it."""
    # An emulated client alone can take as long as the recipe allows for the whole stop.
    keys = re.sub(r"stop_timeout = .*", "stop_timeout = 5m\nstart_timeout = 10m", recipe)
    docker.write("/srv/host.ini", f"[lowsuper]\nedition = 2\n{keys}")
    docker.run("lowsuper run /srv/host.ini -d /srv/host.log")
    try:
        docker.run("lowsuper wait --all --timeout 10m")
        assert docker.run("docker ps -q")
    finally:
        docker.run("lowsuper shutdown --timeout 10m")
    assert not docker.run("docker ps -aq"), docker.run("cat /srv/host.log")


@pytest.fixture(scope="module")
def shop(guest):
    """The image "shop"."""
    dockerfile = f'FROM app\nHEALTHCHECK NONE\nCMD ["sh", "-c", "{DEAF}"]\n'
    guest.write("/srv/Dockerfile", dockerfile)
    guest.run("docker build -t shop - </srv/Dockerfile")


@pytest.mark.usefixtures("shop")
def test_docker_run_as_a_daemon_leaves_no_container(docker):
    docker.run("docker create --name web shop")  # as a killed master would leave it
    supervise(docker, read_block("command = docker run"))


@pytest.mark.usefixtures("shop")
def test_compose_as_a_daemon_leaves_no_container(docker):
    docker.run("mkdir /srv/shop")
    docker.write("/srv/shop/compose.yaml", "services: {web: {image: shop}}\n")
    # The master sees only Docker's client: its PID and memory, and status 130 after Compose's
    # normal stop, without what the services print then. If post_stop is skipped, the containers run
    # until the next pre_start. A restart of the engine is untested.
    supervise(docker, read_block("command = docker compose"))
