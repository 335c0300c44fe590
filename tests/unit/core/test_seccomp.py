"""Seccomp filters, evaluated with a BPF interpreter."""

from __future__ import annotations

import os
import re
import socket
import subprocess
from errno import ENOSYS, EPERM
from struct import unpack

import pytest

from lowsuper.core.base.capabilities import CAPABILITIES
from lowsuper.core.spec import syscalls
from lowsuper.core.spec.jail import SECCOMP_IF_SUPPORTED
from lowsuper.core.spec.model import apply_defaults
from lowsuper.core.spec.seccomp import ALWAYS_ALLOWED, build_filter, syscall_names
from tests.support.pure.config_world import CWD, load_text, problems_of

ALLOWED = 0
DEFAULT = ("default",)
NEWUTS = 0x04000000
ARCHITECTURES = {
    syscalls.X86_64: ("x86_64", "x86_64-linux-gnu", "asm/unistd_64.h"),
    syscalls.I386: ("x86_64", "x86_64-linux-gnu", "asm/unistd_32.h"),
    syscalls.AARCH64: ("aarch64", "aarch64-linux-gnu", "asm/unistd.h"),
    syscalls.ARM: ("aarch64", "arm-linux-gnueabihf", "asm/unistd.h"),
}
"""The machine, where Debian has the headers of its kernel, and which of them has the numbers."""


def run(code, architecture, number, argument=0):
    """Return the errno that a filter answers with, or ALLOWED."""
    data = {0: number, 4: architecture, 16: argument}
    assert len(code) // 8 <= 4096  # BPF_MAXINSNS
    at = value = 0
    while True:
        what, yes, no, operand = unpack("<HBBI", code[8 * at : 8 * at + 8])
        at += 1
        if what == 0x20:
            value = data[operand]
        elif what == 0x05:
            at += operand
        elif what == 0x06:
            assert operand >> 16 in (0x7FFF, 0x0005)
            return ALLOWED if operand == 0x7FFF0000 else operand & 0xFFFF
        else:
            holds = {0x15: value == operand, 0x35: value >= operand, 0x45: bool(value & operand)}
            at += yes if holds[what] else no


def caps_of(*names):
    return tuple(CAPABILITIES.index(name) for name in names)


def answers_of(seccomp, caps, architecture, argument=0):
    """Return the filter's result for each system call, by name."""
    code = build_filter(seccomp, caps, ARCHITECTURES[architecture][0])
    numbers = syscalls.syscall_numbers(architecture)
    return {name: run(code, architecture, each, argument) for name, each in numbers.items()}


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_default_filter_denies_host_administration_calls(architecture):
    answers = answers_of(DEFAULT, None, architecture)
    refused = {name for name, answer in answers.items() if answer}
    assert {"kexec_load", "swapon", "swapoff"} <= refused
    assert {answers[name] for name in refused} == {EPERM}
    needed = "mount umount2 unshare setns clone3 chroot pivot_root io_uring_setup ptrace reboot"
    assert not {*needed.split()} & refused


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_default_follows_the_capabilities(architecture):
    caps = caps_of("net_bind_service", "sys_chroot")
    answers = answers_of(DEFAULT, caps, architecture)
    for name in ("mount", "unshare", "setns", "bpf", "finit_module", "reboot", "acct"):
        assert answers[name] == EPERM, name
    for name in ("chroot", "clone", "execve", "socket", "openat", "futex", "seccomp"):
        assert answers[name] == ALLOWED, name
    assert answers["clone3"] == ENOSYS
    with_namespace = answers_of(DEFAULT, caps, architecture, NEWUTS)
    assert {name for name in answers if answers[name] != with_namespace[name]} == {"clone"}
    assert answers_of(DEFAULT, caps_of("bpf"), architecture)["bpf"] == ALLOWED


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_unknown_system_call_numbers_are_denied(architecture):
    code = build_filter(DEFAULT, None, ARCHITECTURES[architecture][0])
    known = syscalls.syscall_numbers(architecture).values()
    shared = max(number for number in known if number < 0xF0000)
    for number in (shared + 1, shared + 1000, 0x40000000, 0xFFFFFFFF):
        assert run(code, architecture, number) == ENOSYS
    for number in set(range(shared)) - {*known}:
        assert run(code, architecture, number) == ENOSYS
    assert run(code, 0x12345678, 1) == ENOSYS


def test_file_allows_listed_calls_and_startup_calls():
    answers = answers_of(("/f", "read", "clone", "clone3"), None, syscalls.X86_64)
    allowed = {name for name, answer in answers.items() if answer == ALLOWED}
    assert allowed == {"read", "clone", *ALWAYS_ALLOWED} - {"sigreturn"}
    assert answers["clone3"] == ENOSYS  # which could make namespaces
    for words, answer in ((("read",), EPERM), (("unshare", "clone"), ALLOWED)):
        answers = answers_of(("/f", *words), None, syscalls.X86_64, NEWUTS)
        assert (answers["clone"], answers["clone3"]) == (answer, ENOSYS)


def test_file_changes_the_default():
    words = ("@default", "-ptrace", "kexec_load", "-execve")
    answers = answers_of(("/f", *words), None, syscalls.AARCH64)
    default = answers_of(DEFAULT, None, syscalls.AARCH64)
    assert {name for name in answers if answers[name] != default[name]} == {"ptrace", "kexec_load"}


def test_architecture_without_a_table_has_no_filter():
    with pytest.raises(ValueError, match="unsupported on riscv64"):
        build_filter(DEFAULT, None, "riscv64")


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_numbers_are_those_of_the_kernels_headers(architecture):
    _, triplet, header = ARCHITECTURES[architecture]
    places = (f"/usr/{triplet}/include", f"/usr/include/{triplet}")
    place = next((each for each in places if os.path.exists(f"{each}/{header}")), None)
    if place is None:
        pytest.skip(f"needs: the kernel's headers for {triplet}")
    numbers = syscalls.syscall_numbers(architecture)
    text = f"#include <{header}>\n" + "".join(f"{each} __NR_{each}\n" for each in numbers)
    command = ("gcc", "-E", "-P", "-nostdinc", "-D__ARM_EABI__")
    done = subprocess.run(
        [*command, "-isystem", place, "-isystem", "/usr/include", "-"],
        input=text,
        capture_output=True,
        text=True,
        check=True,
    )
    found = re.findall(r"^(\w+) ([\d()+ ]+)$", done.stdout, re.MULTILINE)
    assert len(found) > 250
    assert {name: eval(number) for name, number in found}.items() <= numbers.items()


# The configuration.


def seccomp_of(text, files=None):
    """Return the seccomp setting of the first daemon."""
    return apply_defaults(load_text(text, files)).daemons[0].seccomp


@pytest.mark.parametrize(
    ("master", "daemon", "expected"),
    [
        ("", "", None),
        ("", "seccomp = default", DEFAULT),
        ("namespace = /ns", "", (SECCOMP_IF_SUPPORTED,)),
        ("chroot = /ns", "", (SECCOMP_IF_SUPPORTED,)),
        ("unshare = net", "", None),
        ("unshare = net\nnamespace-seccomp = default", "", DEFAULT),
        ("namespace = /ns", "seccomp = off", ("off",)),
        ("namespace = /ns\nnamespace-seccomp = off", "", ("off",)),
        ("namespace = /ns\nnamespace-seccomp = /calls", "", ("/calls", "read", "-ptrace")),
        ("namespace = /ns\nnamespace-seccomp = /calls", "seccomp = default", DEFAULT),
    ],
)
def test_daemon_gets_its_own_filter_or_the_jail_filter(master, daemon, expected):
    text = f"[uwsgi]\n{master}\n[daemon:web]\ncommand = web\n{daemon}\n"
    calls = "# what it needs\n\nread  # a file\r\n-ptrace\nread\n"
    assert seccomp_of(text, {"/calls": calls}) == expected


@pytest.mark.parametrize(
    "line", ["namespace = /ns\nnamespace-seccomp = /calls", "attach-daemon2 = cmd=y,seccomp=/calls"]
)
def test_wrong_name_is_reported_with_file_and_line(line):
    files = {"/calls": "read\nwriet\n-ptrase\nopen close\n@usual\n"}
    found = problems_of(f"[uwsgi]\n{line}\nattach-daemon = x\n", files)
    results = [
        (each.origin.file, each.origin.line, each.origin.key) for each in found if each.is_error
    ]
    assert results == [
        ("/calls", 2, "wriet"),
        ("/calls", 3, "-ptrase"),
        ("/calls", 4, "open close"),
        ("/calls", 5, "@usual"),
    ]


def test_all_errors_are_reported_together():
    found = problems_of(
        "[uwsgi]\nuidd = 1\nattach-daemon2 = cmd=y,seccomp=/calls,nice=x\n", {"/calls": "x\n"}
    )
    assert [each.origin.key for each in found if each.is_error] == ["nice", "x"]


def test_file_that_is_missing_or_empty_or_no_list_is_reported():
    def reasons(value, text):
        line = f"[uwsgi]\nattach-daemon2 = cmd=y,name=web,seccomp={value}\n"
        return [each for each in problems_of(line, {"/calls": text}) if each.is_error]

    (missing,) = reasons("offf", "")
    assert (missing.daemon, missing.origin.key) == ("web", "seccomp")
    assert "expected off, default, strict or a file" in missing.advice
    (empty,) = reasons("/calls", "# nothing\n")
    assert empty.reason == "the policy file lists no system calls"
    assert len(reasons("/calls", "read\n" + "no such\n" * 1000)) == 20


def test_every_name_is_a_word():
    assert all(re.fullmatch(r"\w+", name) for name in syscall_names())


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_strict_filter_does_not_depend_on_caps_being_set(architecture):
    def answers(argument=0, caps=None):
        return answers_of(("strict",), caps, architecture, argument)

    refused = {name for name, answer in answers().items() if answer}
    assert {"io_uring_setup", "unshare", "mount", "keyctl", "bpf", "mbind"} <= refused
    assert not {"chroot", "socket", "personality", "clone", "ptrace"} & refused
    assert answers(NEWUTS)["clone"] == answers(40)["socket"] == answers(40)["personality"] == EPERM
    assert answers(socket.AF_ALG)["socket"] == answers()["lsm_set_self_attr"] == EPERM
    assert answers(0xFFFFFFFF)["personality"] == ALLOWED
    assert answers(caps=caps_of("sys_admin"))["mount"] == ALLOWED


def test_file_named_strict_keeps_its_rules():
    assert answers_of(("strict", "mount"), None, syscalls.X86_64)["mount"] == ALLOWED


def test_rule_that_cannot_take_effect_is_a_warning():
    text = "[uwsgi]\nattach-daemon2 = cmd=y,seccomp=/calls\n"
    spec = load_text(text, {"/calls": "@default\n-execve\n-ptrace\n"})
    assert [(each.origin.line, each.is_error) for each in spec.notices] == [(2, False)]
    assert "-ptrace" in spec.daemons[0].seccomp


def test_file_named_strict_cannot_replace_the_filter():
    spec = load_text("[uwsgi]\nattach-daemon2 = cmd=y,seccomp=strict\n", {f"{CWD}/strict": "mount"})
    assert spec.daemons[0].seccomp == ("strict",)
