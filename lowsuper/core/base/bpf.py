"""Classic BPF opcodes for socket and seccomp(2) filters."""

from __future__ import annotations

import struct
from collections.abc import Iterable

Instruction = tuple[int, int, int, int]
"""struct sock_filter: opcode, jump offset if true, jump offset if false, operand."""
Code = tuple[Instruction, ...]

LOAD = 0x20
LOAD_BYTE = 0x30
AND = 0x54
JUMP = 0x05
RETURN = 0x06
EQUAL = 0x15  # the conditional jump BPF_JEQ
AT_LEAST = 0x35  # BPF_JGE
MASKED = 0x45  # BPF_JSET

# Offsets in struct seccomp_data.
NUMBER = 0
ARCHITECTURE = 4
FIRST_ARGUMENT = 16


# Programs that allow the system call or fail it with an errno.
ALLOW: Code = ((RETURN, 0, 0, 0x7FFF0000),)
EPERM: Code = ((RETURN, 0, 0, 0x00050001),)
ENOSYS: Code = ((RETURN, 0, 0, 0x00050026),)


def assemble(program: Iterable[Instruction]) -> bytes:
    """Pack instructions into an array of struct sock_filter."""
    return b"".join(struct.pack("=HBBI", *instruction) for instruction in program)
