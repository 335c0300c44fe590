"""A host in private namespaces whose ordinary users run images."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.guides import IsolatedShell, Step
from tests.support.hosts.images import build_image, require
from tests.support.masters import ROOT, need

ANN = 61001
FIRST_SUBORDINATE = 2000000
ARCHIVE = "/run/app.tar"
IMAGE = f"image = oci-archive:{ARCHIVE}"
PROJECT = "/run/ann/project"
CACHE = "/run/ann/.cache/lowsuper/images"
APPLETS = ("chmod", "echo", "httpd", "nc", "su", "true")
FILES = {
    "/data": {"uid": 4321, "gid": 4322, "mode": 0o700},
    "/var/lib/app": {"uid": 4321, "gid": 4322},
    "/var/lib/app/seed": "seed\n",
    "/version": "1\n",
}
ON_TERMINAL = "python -c 'import pty, sys; sys.exit(pty.spawn(sys.argv[1:]) != 0)'"
_MIRROR = '[[registry]]\nprefix = "docker.io"\nlocation = "127.0.0.1:5000"\ninsecure = true\n'

# The users and the mode of /dev/net/tun exist only in the shell's mount namespace. Only ann has
# subordinate IDs. The shell stays root, and `ann COMMAND` runs a command as that user.
_SETUP = f"""
mkdir /run/etc && cp /etc/passwd /etc/group /run/etc && cd /run/etc &&
printf '%s\\n' ann:x:{ANN}:{ANN}::/run/ann:/bin/sh bob:x:61002:61002::/run/bob:/bin/sh >>passwd &&
printf '%s\\n' ann:x:{ANN}: bob:x:61002: >>group &&
echo ann:{FIRST_SUBORDINATE}:65536 | tee subuid >subgid && chmod 644 * &&
for name in *; do mount --bind $name /etc/$name; done &&
mount -t tmpfs -o mode=755 net /dev/net && mknod -m 666 /dev/net/tun c 10 200 &&
install -d -o ann -g ann /run/ann {PROJECT} && install -d -o bob -g bob /run/bob &&
mkdir -m 1777 /run/tmp && export TMPDIR=/run/tmp && umask 022 && cd {PROJECT} &&
as() {{
  HOME=/run/$1 XDG_RUNTIME_DIR=/run/$1 setpriv --reuid $1 --regid $1 --init-groups "${{@:2}}"
}} &&
ann() {{ as ann "$@"; }}
"""
_TRY_CONTAINER = """unshare --map-auto --map-root-user --pid --fork --mount-proc sh -ec '
mkdir try; trap "umount try/m; rm -r try" EXIT; mkdir try/l try/u try/w try/m
mount -t overlay -o lowerdir=try/l,upperdir=try/u,workdir=try/w,userxattr overlay try/m'"""


def need_user_namespaces(is_allowed: bool) -> None:
    need(is_allowed, "user namespaces for ordinary users, with subordinate IDs")


def can_contain(directory: Path) -> bool:
    """Ask unshare(1), so that a fault of lowsuper cannot cause a skip."""
    command = ["sh", "-c", _TRY_CONTAINER]
    return not subprocess.call(command, cwd=directory, stderr=subprocess.DEVNULL)


def build(path: Path, version: str = "1", **files: str | dict) -> None:
    """Write a BusyBox image whose user app has a private and a filled directory."""
    links = {f"/bin/{name}": {"type": b"2", "linkname": require("busybox")} for name in APPLETS}
    contents = {**links, **FILES, "/version": f"{version}\n", **files}
    build_image(path, files=contents, Env=["PATH=/bin"])


class UserHost(IsolatedShell):
    def __init__(self, directory: Path):
        require("newuidmap")
        super().__init__(directory)
        self.directory = directory

    def set_up(self) -> None:
        self.output(_SETUP)
        need_user_namespaces(not self.run(f"ann {_TRY_CONTAINER}")[0])
        need(not self.run("ann lowsuper --version")[0], "sources that nobody may read")
        self.build()

    def output(self, command: str, status: int = 0) -> str:
        actual, text = self.run(command)
        assert actual == status, f"{command}\n{text}\n{self.run('cat log')[1]}"
        return text

    def wait(self, command: str, expected: str = "...") -> None:
        self.check(Step(command, expected, retry=True))

    def build(self, version: str = "1", **files: str | dict) -> None:
        build(self.directory / "app.tar", version, **files)
        self.output(f"install -m 644 ~/app.tar {ARCHIVE}")

    def start_registry(self) -> None:
        """Give ann the archives in ~/registry as docker.io; see tests/daemons/registry.py."""
        (self.directory / "registries.conf").write_text(_MIRROR)
        self.output("mkdir -p ~/registry && ann mkdir -p /run/ann/.config/containers")
        self.output("install -m 644 ~/registries.conf /run/ann/.config/containers")
        self.output(f"python {ROOT}/tests/daemons/registry.py ~/registry >~/registry.log 2>&1 &")
        self.wait("curl -s http://127.0.0.1:5000/v2/")

    def count_downloads(self) -> int:
        """Return the number of requests for layers that the registry has received."""
        return len((self.directory / "registry/layers").read_text().splitlines())

    def write(self, *lines: str, owner: str = "ann") -> None:
        """Write app.ini."""
        text = "\n".join(("[lowsuper]", "edition = 2", *lines, ""))
        (self.directory / "app.ini").write_text(text)
        self.output(f"install -m 644 -o {owner} -g {owner} ~/app.ini app.ini")

    def run_once(self, *lines: str, status: int = 0) -> str:
        """Run a oneshot in the image as ann, and return all output."""
        self.write("[daemon:app]", IMAGE, "type = oneshot", *lines)
        return self.output("ann lowsuper run app.ini -- true", status)

    def start(self, *lines: str) -> None:
        """Start a master of ann's, and wait for its daemons."""
        self.write(*lines)
        self.output("ann lowsuper app.ini --daemonize2 log --pidfile pid")
        self.output("ann lowsuper wait --all --timeout 30")
