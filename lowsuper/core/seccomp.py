"""Compilation of system call policies into seccomp(2) BPF filters.

A policy is a tuple whose first element is `off`, `default` or a file path. A path is followed by
the entries of that file: NAME, -NAME or @default.

The default policy resembles that of container engines. It denies a few host administration calls,
and allows some others only with the corresponding capability.
"""

from __future__ import annotations

from lowsuper.core import bpf
from lowsuper.core.jail import CALLS_OF_JAILS, USUAL_CALLS
from lowsuper.core.syscalls import MACHINES, read_numbers
from lowsuper.core.units import CAPABILITIES

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection

    from lowsuper.core.bpf import Code

INCLUDE = "@default"
"""The policy file entry that includes all system calls allowed by the default policy."""

_NEVER = (
    "kexec_load kexec_file_load swapon swapoff nfsservctl sysfs _sysctl uselib ustat vm86 vm86old"
)
_ADMIN = """
add_key fanotify_init fsconfig fsmount fsopen fspick keyctl listns lookup_dcookie mount
mount_setattr move_mount open_tree open_tree_attr pivot_root quotactl quotactl_fd request_key
setdomainname sethostname setns umount umount2 unshare
"""
_BY_CAPABILITY = (
    ("sys_admin", _ADMIN),
    ("sys_admin bpf", "bpf"),
    ("sys_admin perfmon", "perf_event_open"),
    ("sys_admin syslog", "syslog"),
    ("dac_read_search", "open_by_handle_at"),
    ("sys_boot", "reboot"),
    ("sys_chroot", "chroot"),
    ("sys_module", "delete_module finit_module init_module"),
    ("sys_pacct", "acct"),
    ("sys_ptrace", "kcmp pidfd_getfd process_madvise userfaultfd"),
    ("sys_rawio", "ioperm iopl"),
    ("sys_time", "clock_settime clock_settime64 settimeofday stime"),
    ("sys_tty_config", "vhangup"),
)
"""System calls that the default policy allows only with one of the listed capabilities."""

_ALWAYS = "execve exit exit_group restart_syscall rt_sigreturn sigreturn write"
ALWAYS = frozenset(_ALWAYS.split())
"""System calls that every program needs in order to start and exit."""

_NAMESPACES = 0x7E020000  # the CLONE_NEW* flags of clone(2)
_FAR = 255  # the largest offset of a conditional jump


_NO_NAMESPACES = (
    (bpf.LOAD, 0, 0, bpf.FIRST_ARGUMENT),
    (bpf.MASKED, 0, 1, _NAMESPACES),
    *bpf.EPERM,
    *bpf.ALLOW,
)


def list_names() -> frozenset[str]:
    """Return the names of all system calls on all supported architectures."""
    architectures = (each for pair in MACHINES.values() for each in pair)
    return frozenset(name for each in architectures for name in read_numbers(each))


def list_refused(caps: Collection[int] | None) -> frozenset[str]:
    """Return the system calls that the default policy denies, given `caps` (None: all)."""
    refused = {*_NEVER.split()}
    for owners, calls in _BY_CAPABILITY:
        if caps is not None and not any(CAPABILITIES.index(one) in caps for one in owners.split()):
            refused.update(calls.split())
    return frozenset(refused)


def build_filter(seccomp: tuple[str, ...], caps: Collection[int] | None, machine: str) -> bytes:
    """Compile a policy into an array of struct sock_filter for seccomp(2).

    Denied calls fail with EPERM. ENOSYS is used where libc then falls back to another call: for
    clone3, whose flags a filter cannot inspect, and for calls newer than our tables.

    Args:
        seccomp: The policy; must not be `off`.
        caps: The capabilities that the daemon keeps, or None for the user's default.
        machine: The machine name from uname(2).

    Raises:
        ValueError: The architecture is unsupported.
    """
    if machine not in MACHINES:
        raise ValueError(f"seccomp filters are unsupported on {machine}; supported: {_MACHINES}")
    code: list[bpf.Instruction] = [(bpf.LOAD, 0, 0, bpf.ARCHITECTURE)]
    for architecture in MACHINES[machine]:
        numbers = read_numbers(architecture)
        part = (
            (bpf.LOAD, 0, 0, bpf.NUMBER),
            *_choose(_list_ranges(numbers, _find_allowed(seccomp, caps, numbers))),
        )
        code += ((bpf.EQUAL, 1, 0, architecture), (bpf.JUMP, 0, 0, len(part)), *part)
    code += bpf.ENOSYS
    return bpf.assemble(code)


_MACHINES = " and ".join(MACHINES)


def _find_allowed(
    seccomp: tuple[str, ...], caps: Collection[int] | None, known: Collection[str]
) -> set[str]:
    default = set(known) - list_refused(caps)
    if seccomp[0] in (USUAL_CALLS, CALLS_OF_JAILS):
        return default
    words = set(seccomp[1:])
    allowed = (words & set(known)) | (default if INCLUDE in words else set())
    return allowed - {word[1:] for word in words if word.startswith("-")} | ALWAYS


def _list_ranges(numbers: dict[str, int], allowed: set[str]) -> list[tuple[int, Code]]:
    """Group system call numbers into sorted ranges of (first number, filter action)."""
    with_namespaces = "unshare" in allowed
    ranges: list[tuple[int, Code]] = [(0, bpf.ENOSYS)]
    following = 0  # the previous system call number plus 1
    for number, name in sorted((number, name) for name, number in numbers.items()):
        answer = bpf.ALLOW if name in allowed else bpf.EPERM
        if name == "clone3" and not (with_namespaces and name in allowed):
            answer = bpf.ENOSYS
        elif name == "clone" and name in allowed and not with_namespaces:
            answer = _NO_NAMESPACES
        if number > following and ranges[-1][1] is not bpf.ENOSYS:
            ranges.append((following, bpf.ENOSYS))
        if answer is not ranges[-1][1]:
            ranges.append((number, answer))
        following = number + 1
    return [*ranges, (following, bpf.ENOSYS)]


def _choose(ranges: list[tuple[int, Code]]) -> Code:
    """Generate a BPF binary search that selects the action for a system call number."""
    if len(ranges) == 1:
        return ranges[0][1]
    middle = len(ranges) // 2
    below, above = _choose(ranges[:middle]), _choose(ranges[middle:])
    start = ranges[middle][0]
    if len(below) <= _FAR:
        return ((bpf.AT_LEAST, len(below), 0, start), *below, *above)
    return ((bpf.AT_LEAST, 0, 1, start), (bpf.JUMP, 0, 0, len(below)), *below, *above)
