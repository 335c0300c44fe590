"""Compatibility with a Python interpreter built for an old glibc."""

from __future__ import annotations

import sys

from tests.support.hosts.jails import PatchedMaster
from tests.support.masters import quote

SCRIPT = """
import _signal, fcntl, os, signal
for module, names in (
    (os, "pidfd_open memfd_create MFD_CLOEXEC MFD_ALLOW_SEALING P_PIDFD"),
    (_signal, "pidfd_send_signal"),
    (signal, "pidfd_send_signal"),
    (fcntl, "F_ADD_SEALS F_GET_SEALS F_SEAL_SEAL F_SEAL_SHRINK F_SEAL_GROW F_SEAL_WRITE"),
):
    for name in names.split():
        vars(module).pop(name, None)
"""
ASK = f"""{SCRIPT}
import lowsuper
from lowsuper.linux import native
assert not hasattr(os, "pidfd_open"), "the standard library was patched"
fd = native.pidfd_open(os.getpid())
native.pidfd_send_signal(fd, 0)
memory = native.memfd_create("x", sealable=True)
native.seal(memory)
print(os.get_inheritable(fd), os.get_inheritable(memory), native.is_sealed(memory))
try:
    native.pidfd_open(1 << 22)
except ProcessLookupError as error:
    print(error.errno)
"""


def test_master_runs_without_patching_the_standard_library(masters):
    program = masters.directory / "ask.py"
    program.write_text(ASK)
    path = masters.write(f"attach-control-daemon = {quote(sys.executable, program)}\n")
    master = masters.adopt(PatchedMaster(SCRIPT, str(path), cwd=masters.directory))
    master.wait_output("^False False True$")
    master.wait_output("^3$")
    assert master.wait() == 0, master.text
