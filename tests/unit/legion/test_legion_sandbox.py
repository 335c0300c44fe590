"""The legion agent's seccomp filter, evaluated with a BPF interpreter."""

from __future__ import annotations

import struct
from errno import ENOSYS, EPERM
from socket import AF_INET6, AF_UNIX, IPPROTO_TCP, IPPROTO_UDP, SOCK_DGRAM, SOCK_STREAM

import pytest

from lowsuper.core.spec.syscalls import syscall_numbers
from lowsuper.legion import sandbox
from lowsuper.legion.sandbox import build_filter

X86, ARM = "x86_64", "aarch64"
ALLOW, FAIL = 0x7FFF0000, 0x00050000
ARCH = {X86: 0xC000003E, ARM: 0xC00000B7}
NUMBERS = {machine: syscall_numbers(arch) for machine, arch in ARCH.items()}


def run(code: bytes, arch: int, number: int, *arguments: int) -> int:
    """Interpret the subset of classic BPF that the filter uses, and return its result."""
    data = struct.pack("=IIQ6Q", number, arch, 0, *arguments, *(0,) * (6 - len(arguments)))
    program = list(struct.iter_unpack("=HBBI", code))
    at = value = 0
    while True:
        kind, yes, no, constant = program[at]
        at += 1
        if kind == 0x20:
            (value,) = struct.unpack_from("=I", data, constant)
        elif kind == 0x54:
            value &= constant
        elif kind == 0x15:
            at += yes if value == constant else no
        else:
            assert kind == 0x06
            return constant


def run_filter(machine, name, *arguments, threads=False):
    code = build_filter(machine, threads=threads)
    number = NUMBERS[machine][name]
    return run(code, ARCH[machine], number, *arguments)


@pytest.mark.parametrize("machine", [X86, ARM])
@pytest.mark.parametrize("threads", [False, True])
def test_only_listed_system_calls_are_allowed(machine, threads):
    code = build_filter(machine, threads=threads)
    numbers = NUMBERS[machine]
    names = (sandbox._CALLS + (sandbox._CLIENT_CALLS if threads else "")).split()
    allowed = {numbers[name] for name in names if name in numbers}
    checked = ("mmap", "mprotect", *(("open", "openat", "clone", "clone3") if threads else ()))
    partly = {numbers[name] for name in checked if name in numbers}
    for number in {*range(600)} - partly:
        answer = run(code, ARCH[machine], number)
        assert answer == (ALLOW if number in allowed else FAIL | EPERM), number
    # System calls of other architectures and of the 32-bit ABI are denied.
    for arch in (0, 0x40000003, *({*ARCH.values()} - {ARCH[machine]})):
        assert run(code, arch, min(allowed)) == FAIL | EPERM
    assert run(code, ARCH[machine], 0x40000000 | min(allowed)) == FAIL | EPERM


@pytest.mark.parametrize("machine", [X86, ARM])
def test_calls_that_depend_on_an_argument(machine):
    for name in ("mmap", "mprotect"):
        assert run_filter(machine, name, 0, 4096, 3) == ALLOW
        for protection in (4, 5, 7):
            assert run_filter(machine, name, 0, 4096, protection) == FAIL | EPERM
    assert run_filter(machine, "openat", 0, 0, 0o2000000) == FAIL | EPERM
    assert run_filter(machine, "openat", 0, 0, 0o2000000, threads=True) == ALLOW
    for flags in (1, 2, 0o101):
        assert run_filter(machine, "openat", 0, 0, flags, threads=True) == FAIL | EPERM
    assert run_filter(machine, "clone", 0x3D0F00, threads=True) == ALLOW
    assert run_filter(machine, "clone", 17, threads=True) == FAIL | EPERM
    assert run_filter(machine, "clone3", threads=True) == FAIL | ENOSYS
    assert run_filter(machine, "clone", 0x3D0F00) == FAIL | EPERM


def test_agent_that_renews_sockets_can_create_only_that_kind():
    code = build_filter(X86, threads=False, renews_sockets=True)
    call = (code, ARCH[X86], NUMBERS[X86]["socket"])
    assert run(*call, AF_INET6, SOCK_DGRAM, IPPROTO_UDP) == ALLOW
    assert run(*call, AF_INET6, SOCK_STREAM, IPPROTO_TCP) == FAIL | EPERM
    assert run(*call, AF_INET6, SOCK_STREAM, 0) == FAIL | EPERM
    assert run(*call, AF_UNIX, SOCK_DGRAM, IPPROTO_UDP) == FAIL | EPERM
    assert run_filter(X86, "socket", AF_INET6, SOCK_DGRAM, IPPROTO_UDP) == FAIL | EPERM


def test_resolver_of_musl_may_read_files_with_open():
    assert run_filter(X86, "open", 0, 0o2000000, threads=True) == ALLOW
    assert run_filter(X86, "open", 0, 0o2000000) == FAIL | EPERM
    for flags in (1, 2, 0o101):
        assert run_filter(X86, "open", 0, flags, threads=True) == FAIL | EPERM


def test_other_architecture_has_no_list():
    assert build_filter("riscv64", threads=False) is None


def test_every_listed_call_exists():
    assert {*(sandbox._CALLS + sandbox._CLIENT_CALLS).split()} <= NUMBERS[X86].keys()


@pytest.mark.parametrize("machine", ["armv7l", "armv8l"])
def test_32_bit_arm_allows_its_own_variants(machine):
    code, arch = build_filter(machine, threads=False), 0x40000028
    numbers = syscall_numbers(arch)
    assert {*(sandbox._CALLS_32 + sandbox._CLIENT_CALLS_32).split()} <= numbers.keys()
    assert run(code, arch, numbers["clock_gettime64"]) == ALLOW
    assert run(code, arch, numbers["mmap2"], 0, 4096, 3) == ALLOW
    assert run(code, arch, numbers["mmap2"], 0, 4096, 7) == FAIL | EPERM
