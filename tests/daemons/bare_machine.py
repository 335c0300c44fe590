#!/usr/bin/env python3
"""Run a program as the master of a simulated, freshly booted host.

Usage: bare_machine.py ROOT PROGRAM [ARGUMENT]...

The program runs in new PID, mount, UTS, IPC, network and cgroup namespaces. The root directory
contains the host's programs and the files in ROOT; /proc and /dev are not mounted. This script
exits with the program's status, which kills all remaining processes. If TEST_INIT is set, that
lowsuper-init runs as PID 1 with TEST_CONSOLE as its console.
"""

import os
import sys

from lowsuper.linux import mount, native

PROGRAMS = ("/bin", "/sbin", "/lib", "/lib64", "/usr", "/opt", "/root", "/home", "/work", "/srv")
MS_BIND, MS_REC, MS_REMOUNT, MS_RDONLY = 0x1000, 0x4000, 0x20, 1


def attach(source, target, kind=b"", flags=0):
    result = native.lib.lowsuper_mount(os.fsencode(source), os.fsencode(target), kind, flags, b"")
    assert result == 0, f"mount {target}: {os.strerror(-result)}"


def make_root(files):
    """Create the root directory and return its path."""
    root = f"{files}/.root"
    os.makedirs(root, exist_ok=True)
    attach("none", root, b"tmpfs")
    directories = {
        *PROGRAMS,
        sys.prefix,
        sys.base_prefix,
        os.getcwd(),
        *filter(os.path.isdir, sys.path),
    }
    for path in sorted(directories):
        target = f"{root}{path}"
        if not os.path.exists(path) or os.path.lexists(target):
            continue  # missing, or covered by the bind mount of a parent
        if os.path.islink(path):
            os.symlink(os.readlink(path), target)
        else:
            os.makedirs(target)
            attach(path, target, flags=MS_BIND | MS_REC)
    command_line = os.environ.pop("TEST_COMMAND_LINE", "")
    if command_line:
        os.makedirs(f"{root}/proc")
        attach("proc", f"{root}/proc", b"proc")
        with open(f"{root}/cmdline", "w") as file:
            file.write(f"{command_line}\n")
        attach(f"{root}/cmdline", f"{root}/proc/cmdline", flags=MS_BIND)
    read_only = os.environ.pop("TEST_READ_ONLY", "")
    for name in os.listdir(files):
        if name != ".root" and os.path.isdir(f"{files}/{name}"):
            os.makedirs(f"{root}/{name}", exist_ok=True)
            attach(f"{files}/{name}", f"{root}/{name}", flags=MS_BIND)
            if read_only:
                attach("none", f"{root}/{name}", flags=MS_BIND | MS_REMOUNT | MS_RDONLY)
    for name in ("proc", "sys", "dev", "run", "tmp"):
        os.makedirs(f"{root}/{name}", exist_ok=True)
    if read_only:
        attach("none", root, flags=MS_REMOUNT | MS_RDONLY)
    return root


def main(files, *command):
    kinds = mount.NEWPID | mount.NEWNS | mount.NEWUTS | mount.NEWIPC | mount.NEWNET
    mount.unshare(kinds | mount.NEWCGROUP)
    mount.make_private("/")
    child = os.fork()
    if child:
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) & 0xFF)
    # Tear down the namespace if the parent dies.
    mount.set_parent_death_signal(9)
    for link in os.environ.pop("TEST_LINK", "").split():
        # busybox chooses the name of the veth peer itself.
        os.system(f"busybox ip link add {link} type veth")
        os.system(f"busybox ip link set veth0 name far-{link}")
    root = make_root(files)
    init, console = os.environ.pop("TEST_INIT", ""), os.environ.pop("TEST_CONSOLE", "")
    if init:
        with open(f"{root}/console", "w"):
            pass
        attach(console, f"{root}/console", flags=MS_BIND)
    os.chdir(root)
    mount.pivot_to_cwd()
    if init:
        os.execv(init, [init, "--console=/console", *command])
    master = os.fork()
    if not master:
        os.setsid()
        os.execvp(command[0], command)
    while True:
        pid, status = os.wait()
        if pid == master:
            os._exit(os.waitstatus_to_exitcode(status) & 0xFF)


if __name__ == "__main__":
    main(*sys.argv[1:])
