"""Classic BPF opcodes for socket and seccomp(2) filters."""

from __future__ import annotations

import struct

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

Instruction = tuple[int, int, int, int]
"""struct sock_filter: opcode, jump offset if true, jump offset if false, operand."""
Code = tuple[Instruction, ...]

LOAD, LOAD_BYTE, AND, JUMP, RETURN = 0x20, 0x30, 0x54, 0x05, 0x06
EQUAL, AT_LEAST, MASKED = 0x15, 0x35, 0x45  # conditional jumps: BPF_JEQ, BPF_JGE, BPF_JSET
NUMBER, ARCHITECTURE, FIRST_ARGUMENT = 0, 4, 16  # offsets in struct seccomp_data

# Programs that allow the system call or fail it with an errno.
ALLOW: Code = ((RETURN, 0, 0, 0x7FFF0000),)
EPERM: Code = ((RETURN, 0, 0, 0x00050001),)
ENOSYS: Code = ((RETURN, 0, 0, 0x00050026),)


def assemble(program: Iterable[Instruction]) -> bytes:
    """Pack instructions into an array of struct sock_filter."""
    return b"".join(struct.pack("=HBBI", *instruction) for instruction in program)
