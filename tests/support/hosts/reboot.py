"""Keep a tested init from rebooting anything, and observe whether it has tried."""

from __future__ import annotations

import ctypes
import platform
import resource
import signal
import struct

WITHOUT_REBOOT = ("setpriv", "--bounding-set=-sys_boot", "--inh-caps=-sys_boot")
"""A command prefix. With it, even a mistake about the PID namespace cannot reboot the host."""

REBOOTED = signal.SIGSYS
STOPPED = 0  # lowsuper-init exits when it is not permitted to halt or power off

_REBOOT_CALL = {"x86_64": 169, "aarch64": 142, "riscv64": 142}.get(platform.machine(), 88)
_RB_AUTOBOOT = 0x01234567
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_FILTER = (
    (_LOAD, 0, 0, 0),  # the number of the system call
    (_JUMP_IF_EQUAL, 0, 3, _REBOOT_CALL),
    (_LOAD, 0, 0, 32),  # its third argument
    (_JUMP_IF_EQUAL, 0, 1, _RB_AUTOBOOT),
    (_RETURN, 0, 0, 0x80000000),  # SECCOMP_RET_KILL_PROCESS
    (_RETURN, 0, 0, 0x7FFF0000),  # SECCOMP_RET_ALLOW
)
_CODE = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in _FILTER))
_PROGRAM = struct.pack("HP", len(_FILTER), ctypes.addressof(_CODE))  # struct sock_fprog
_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER = 22, 2
_prctl = ctypes.CDLL(None).prctl


def report_reboots() -> None:
    """Let this process and its descendants die of `REBOOTED` when they ask for a reboot."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    assert _prctl(_PR_SET_SECCOMP, ctypes.c_ulong(_SECCOMP_MODE_FILTER), _PROGRAM) == 0
