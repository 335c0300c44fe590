"""From the names of system calls to a filter for the kernel: see seccomp(2). Pure.

A `seccomp` of a daemon or a jail is a tuple of words: `off`, `default`, or the path of a file,
which its words follow: NAME, -NAME and @default.

What the default allows is what container engines allow: all calls but a few that are for the owner
of a machine, and some only to who has a certain capability.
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
"""In a file: all that the default allows."""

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
"""What the default allows only to who may have one of these capabilities."""

_ALWAYS = "execve exit exit_group restart_syscall rt_sigreturn sigreturn write"
ALWAYS = frozenset(_ALWAYS.split())
"""Without these no program can begin, or end."""

_NAMESPACES = 0x7E020000  # CLONE_NEW... of clone(2)
_FAR = 255  # a conditional jump goes no further


_NO_NAMESPACES = (
    (bpf.LOAD, 0, 0, bpf.FIRST_ARGUMENT),
    (bpf.MASKED, 0, 1, _NAMESPACES),
    *bpf.EPERM,
    *bpf.ALLOW,
)


def list_names() -> frozenset[str]:
    """Return the names of all system calls, of whatever machine."""
    architectures = (each for pair in MACHINES.values() for each in pair)
    return frozenset(name for each in architectures for name in read_numbers(each))


def list_refused(caps: Collection[int] | None) -> frozenset[str]:
    """Return what the default refuses to who has these capabilities; None: may have all."""
    refused = {*_NEVER.split()}
    for owners, calls in _BY_CAPABILITY:
        if caps is not None and not any(CAPABILITIES.index(one) in caps for one in owners.split()):
            refused.update(calls.split())
    return frozenset(refused)


def build_filter(seccomp: tuple[str, ...], caps: Collection[int] | None, machine: str) -> bytes:
    """Return a filter as seccomp(2) takes it: an array of struct sock_filter.

    What is refused is answered with EPERM. It is ENOSYS where libc has another way then: for
    clone3, whose flags cannot be looked at, and for calls that are newer than we are.

    Args:
        seccomp: which calls; not `off`.
        caps: the capabilities that a daemon keeps; None: those of its user.
        machine: as uname(2) has it.

    Raises:
        ValueError: we do not know the calls of this machine.
    """
    if machine not in MACHINES:
        raise ValueError(f"there are no seccomp filters for {machine}, only for {_MACHINES}")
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
    """Return the first number of each range, and what is done about it, in order."""
    with_namespaces = "unshare" in allowed
    ranges: list[tuple[int, Code]] = [(0, bpf.ENOSYS)]
    following = 0  # the number after the last one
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
    """Return what finds the range of the number that was loaded: a binary search."""
    if len(ranges) == 1:
        return ranges[0][1]
    middle = len(ranges) // 2
    below, above = _choose(ranges[:middle]), _choose(ranges[middle:])
    start = ranges[middle][0]
    if len(below) <= _FAR:
        return ((bpf.AT_LEAST, len(below), 0, start), *below, *above)
    return ((bpf.AT_LEAST, 0, 1, start), (bpf.JUMP, 0, 0, len(below)), *below, *above)
