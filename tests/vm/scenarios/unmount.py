#!/usr/bin/python3 -IS
"""Stub master that requests poweroff with two disks mounted and a process in state D."""

import fcntl
import os
import struct

FIFREEZE = 0xC0045877
DOWN, POWEROFF = 5, 2
STUBBORN = """
while True:
    try:
        open("/mnt/vdb/file", "w").write("x")
    except OSError:
        pass
"""


def run(*words):
    assert os.spawnv(os.P_WAIT, "/bin/busybox", words) == 0, words


def mount(kind, source, place, *options):
    os.makedirs(place, exist_ok=True)
    run("mount", "-t", kind, *options, source, place)


def load_modules():
    with open("/usr/lib/modules/load") as modules:
        for module in modules.read().split():
            run("insmod", module)


def freeze(place):
    """Freeze a file system so that writes block, as with an unreachable file server."""
    directory = os.open(place, os.O_RDONLY)
    fcntl.ioctl(directory, FIFREEZE, 0)
    os.close(directory)


def state_of(pid):
    with open(f"/proc/{pid}/stat") as file:
        return file.read().rpartition(")")[2].split()[0]


def main():
    for kind, mount_point in (("proc", "/proc"), ("tmpfs", "/run")):
        mount(kind, kind, mount_point)
    load_modules()
    for disk in ("vda", "vdb"):
        mount("ext4", f"/dev/{disk}", f"/mnt/{disk}")
    with open("/mnt/vda/written", "w") as file:
        file.write("all of it")
    # Keep the first disk busy with two stacked mounts and a swap file.
    mount("tmpfs", "tmpfs", "/mnt/vda/a b")
    mount("none", "/run", "/mnt/vda/a b", "-o", "bind")
    with open("/mnt/vda/swap", "wb") as file:
        file.write(bytes(1 << 20))
    run("mkswap", "/mnt/vda/swap")
    run("swapon", "/mnt/vda/swap")
    # Loop devices that were set up by hand, one of them mounted, keep files on it open.
    for number in (0, 1):
        image = f"/mnt/vda/image{number}"
        with open(image, "wb") as file:
            file.write(bytes(1 << 20))
        run("losetup", f"/dev/loop{number}", image)
    run("mke2fs", "/dev/loop0")
    mount("ext4", "/dev/loop0", "/mnt/image")
    writer = os.spawnv(os.P_NOWAIT, "/usr/bin/python3", ["python3", "-IS", "-c", STUBBORN])
    while not os.path.exists("/mnt/vdb/file"):
        os.sched_yield()
    freeze("/mnt/vdb")
    while state_of(writer) != "D":
        os.sched_yield()
    channel = int(os.environ["LOWSUPER_INIT_FD"])
    os.write(1, b"left to lowsuper-init\n")
    os.write(channel, struct.pack("=iiq", DOWN, POWEROFF, 0))
    os.read(channel, 1)


main()
