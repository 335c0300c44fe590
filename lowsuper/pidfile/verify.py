"""Verify that the process in a pidfile really is the daemon.

A pidfile is only as trustworthy as the users who can write it. It is checked against the kernel's
view of the process, lowsuper's own record and the configured program. This module is pure;
`linux.process_identity`, `pidfile.file` and `pidfile.records` do the I/O.
"""

# uWSGI accepts any live process, and starts a second copy if the pidfile is deleted.

from __future__ import annotations

lazy from typing import Literal

from lowsuper.core.base.record import Record
from lowsuper.core.report.log_events import PIDFILE_STALE
from lowsuper.core.spec.identity import (
    NO_SCRIPT,
    ExpectedProgram,
    ProcessId,
    ProcessInfo,
    is_same_process,
)
from lowsuper.process.script import find_script
lazy from lowsuper.core.spec.values import DomainType


class DaemonRecord(Record):
    """A smart daemon's process and kill domain, stored for the next master."""

    pidfile: str  # absolute path
    boot_id: str
    main: ProcessId | None = None  # None: launched, but not in the pidfile yet
    exe: str = ""
    leaf: str = ""  # directory of its cgroup, or ""
    keeper_kind: DomainType = ""  # "pidns" or "shim" if the kill domain has a keeper process
    keeper: ProcessId | None = None
    ready_file: tuple[int, ...] | None = None  # signature of the `ready = file:` before the launch
    stale_pid: int | None = None  # in the pidfile before the launch, or 0; None once `main` is set
    # The start command and its wait status, until `main` is set: see `pidfile.launcher`.
    launcher: ProcessId | None = None
    launcher_status: int | None = None
    commands: tuple[ProcessId, ...] = ()  # the shims of reload commands that started a successor
    group: int = 0  # the process group of `main`, if it serves as the kill domain


class PidfileContents(Record):
    """The result of reading a pidfile; see `pidfile.file`."""

    pid: int = 0  # 0 if there is no valid pid; see `reason`
    reason: str = ""  # completes "the pidfile ...", such as "is empty"
    missing: bool = False  # there is no such file
    owner: int = -1  # uid of the file; -1: unknown
    safe: bool = False  # only root or the master's user can write the file and its ancestors
    complete: bool = False  # its first line ends in a newline
    written: int = 0  # st_mtime_ns, which chown does not change; 0: unknown
    precedes_clock_step: bool = False  # written during this boot, before the clock was set back


def matches(recorded: DaemonRecord, process: ProcessInfo, boot_id: str) -> bool:
    """Return whether a live process is the recorded main process.

    `boot_id` identifies the current boot. A record from another boot never matches.
    """
    main = recorded.main
    if main is None or not boot_id or recorded.boot_id != boot_id:
        return False
    if not is_same_process(main, process.id):
        return False
    if main.inode and process.id.inode:
        return True  # the inodes were equal, and no two processes share one
    # Without pidfd inodes, a pid reused within one clock tick (10 ms) would look identical.
    if recorded.exe and process.exe:
        return recorded.exe == process.exe
    return True


# Verifying a process.


class PidfileClaim(Record):
    """A pidfile's contents and the context needed to verify the process in it.

    `reading` comes from `pidfile.file`. `program` comes from `process.program.look_up_program`,
    once per configuration.
    """

    reading: PidfileContents
    own_pid: int  # the master's pid
    in_domain: bool = False  # the process is in this daemon's own kill domain
    other: str = ""  # the other daemon whose kill domain contains the process, if any
    program: ExpectedProgram | None = None  # the configured program; None: not known for certain
    text: str = ""  # the configured command as written
    owners: tuple[int, ...] = ()  # trusted pidfile owners: the master's and daemon's uids
    helpers: tuple[tuple[int, int], ...] = ()  # device and inode of lowsuper's own helper
    has_init: bool = False  # inner pid 1 of the process's namespace is lowsuper's init
    zombie_parent: str = ""  # if the pid is a zombie: "its parent, pid 1 (sleep)"
    user: int = 0  # the uid with which the daemon is started, or 0 if that is the master's
    now: int = 0  # by CLOCK_REALTIME; 0: unknown
    has_script_file: bool = False  # the process names `program.script_path` in another way


class VerificationResult(Record):
    """Whether a process is accepted as the daemon, and why."""

    trusted: bool
    reason: str  # such as "the process runs /usr/bin/memcached"


IN_DOMAIN = "the process is in the daemon's kill domain"
RECORDED = "recorded by lowsuper"
_MAX_SHOWN = 200  # characters of untrusted text in a message
_CLOCK_SLACK = 5_000_000_000
"""Nanoseconds by which a process may be newer than its pidfile, to allow for clock changes."""
_WRITE_TIME = 250_000_000
"""Nanoseconds after which a pidfile without a newline is no longer being written."""


def verify_process(process: ProcessInfo, claim: PidfileClaim) -> VerificationResult:
    """Decide whether the process in a pidfile is accepted as the daemon.

    Always rejected: pid 1, the master, kernel threads, lowsuper's helpers, processes of other
    daemons, and pidfiles whose owner is not root, the process's user or in `claim.owners`. The
    owner rule also applies inside the daemon's kill domain. Otherwise any user who can create the
    file first could force restarts by selecting a short-lived process. A daemon that switches user
    by itself is unaffected, because it writes the file either as root or as its new user.

    Any other process is accepted if it is in the daemon's kill domain; if the line is complete and
    only root or the master's user can write the file; or if it runs the configured program or
    uWSGI's shell for it, as any user. If other users can replace a file of root's, its owner proves
    nothing, because it may be a renamed log: the process must then have the daemon's `uid`, if set.

    The last two rules do not apply if the file is older than the process, because pidfiles survive
    reboots and pids are reused. A large clock step (no RTC, or a restored snapshot) can make a file
    look too old; a daemon without a record is then not adopted.

    The caller must hold a pidfd for `process` and poll it before acting on the result.
    """
    refusal = refusal_reason(process, claim)
    if refusal:
        return VerificationResult(False, refusal)
    if claim.in_domain:
        return VerificationResult(True, IN_DOMAIN)
    reading = claim.reading
    if doubt := _doubt_file(process, claim):
        return VerificationResult(False, doubt)
    if reading.safe and _is_finished(reading, claim.now) and not _hides_age(reading, claim.now):
        writers = "root"
        if reading.owner > 0:
            writers += f" and uid {reading.owner}"
        return VerificationResult(True, f"only {writers} can write the pidfile")
    return _verify_program(process, claim)


def _hides_age(reading: PidfileContents, now: int) -> bool:
    """Return whether a time in the future may hide that a pidfile predates the boot."""
    is_from_future = 0 < now < reading.written - _CLOCK_SLACK
    return is_from_future and not reading.precedes_clock_step


def _is_finished(reading: PidfileContents, now: int) -> bool:
    """Return whether a pidfile has its whole pid, and not just the first digits."""
    # Programs such as php-fpm write no newline.
    return reading.complete or now - reading.written > _WRITE_TIME


def _verify_program(process: ProcessInfo, claim: PidfileClaim) -> VerificationResult:
    """Decide by what a process runs, because the pidfile alone proves nothing."""
    if _is_uwsgi_shell(process, claim.text):
        return VerificationResult(True, "the process is a shell running the configured command")
    if mismatch := _find_mismatch_with_claim(process, claim):
        return VerificationResult(False, mismatch)
    return VerificationResult(True, f"the process runs {_name_of(claim.program)}")


def _doubt_file(process: ProcessInfo, claim: PidfileClaim) -> str:
    """Return why a pidfile cannot identify a process outside the daemon's kill domain, or ""."""
    reading = claim.reading
    # Such a file was written for an earlier process with the same pid.
    if reading.written and process.since > reading.written + _CLOCK_SLACK:
        return "the file is older than the process"
    # A trusted owner proves nothing if others could have renamed any of its files to this path.
    is_privileged = reading.owner in (0, *claim.owners)
    has_wrong_user = claim.user not in (0, process.uid)  # 0: the daemon has no `uid` of its own
    if is_privileged and not reading.safe and has_wrong_user:
        return f"other users can replace the file, and the daemon runs as uid {claim.user}"
    return ""


def refusal_reason(process: ProcessInfo, claim: PidfileClaim) -> str:
    """Return why a process can never be adopted, even manually, or ""."""
    owner = claim.reading.owner
    is_init = claim.has_init and process.inner_pid == 1
    owner_mismatch = f"the file belongs to uid {owner}, the process to uid {process.uid}"
    rules = (
        (process.id.pid == 1, "the process is pid 1"),
        (process.id.pid == claim.own_pid, "the process is lowsuper itself"),
        (process.is_kernel, "the process is a kernel thread"),
        (is_init, "the process is the init of the daemon's pid namespace"),
        (process.exe_id in claim.helpers, "the process is a lowsuper helper process"),
        (bool(claim.other), f"the process belongs to {claim.other}"),
        (owner not in (0, process.uid, *claim.owners), owner_mismatch),
    )
    for applies, reason in rules:
        if applies:
            return reason
    return ""


def _basename(path: str) -> str:
    return path.rpartition("/")[2]


def _is_uwsgi_shell(process: ProcessInfo, text: str) -> bool:
    """Return whether a process is the shell that uWSGI starts for `smart-attach-daemon2`.

    If /bin/sh is dash, the shell waits for the program and its pid is in the pidfile.
    """
    # In uWSGI, the daemon's user writes this shell's PID, whereas lowsuper's master writes and
    # removes the pidfile itself. An adopted shell is the main process until the first restart.
    is_shell = _basename(process.exe) in ("sh", "dash", "bash", "busybox")
    return is_shell and bool(text) and process.argv == ("/bin/sh", "-c", text)


def _find_mismatch_with_claim(process: ProcessInfo, claim: PidfileClaim) -> str:
    program = claim.program
    if program is not None and claim.has_script_file:
        program = program.replace(script="")  # only the interpreter remains to be compared
    return find_mismatch(process, program)


def find_mismatch(process: ProcessInfo, program: ExpectedProgram | None) -> str:
    """Return why a process does not match the configured program, or ""."""
    if process.exe_id is None:
        return "the process's executable cannot be determined"
    exe = _sanitize(process.exe) or "an unnamed executable"
    if program is None:
        return f"the process runs {exe}, and the configured program cannot be determined"
    if process.exe_id in program.exe_ids:
        return _find_script_mismatch(process, program, exe)
    # The path is right but the inode is not, as after an upgrade of the package.
    if process.exe == program.path:
        return f"the process's executable {exe} has been replaced"
    return f"the process runs {exe}, not {_name_of(program)}"


def _find_script_mismatch(process: ProcessInfo, program: ExpectedProgram, exe: str) -> str:
    """Return why the right executable, named `exe`, does not identify the daemon, or ""."""
    # An interpreter also runs unrelated programs, so the script has to match too.
    if program.script == NO_SCRIPT:
        return f"the process runs {exe}, which is too generic to identify the daemon"
    if program.script and not _runs_script(process, program):
        return f"the process runs {exe}, but not the script {_name_of(program)}"
    return ""


def _runs_script(process: ProcessInfo, program: ExpectedProgram) -> bool:
    script = find_script(process.argv, program.interpreter)
    return bool(script) and script in (program.script, program.script_path)


def _name_of(program: ExpectedProgram | None) -> str:
    """Return a program's script or executable path for use in messages."""
    if program is None:
        return ""
    if program.script in ("", NO_SCRIPT):  # it needs none, or its command is too vague to tell
        return _sanitize(program.path)
    return _sanitize(program.script_path or program.script)


# Choosing between the pidfile and the record.


class AdoptionDecision(Record):
    """The process chosen as the daemon, and any problem with its pidfile."""

    which: Literal["named", "recorded", ""]  # the one in the pidfile, in the record, or none
    reason: str = ""  # why the process was accepted
    finding: str = ""  # the problem, as "the pidfile PATH ...", or ""
    noteworthy: bool = False  # the problem is not just a missing pidfile


def decide(
    path: str, claim: PidfileClaim, named: ProcessInfo | None, recorded: ProcessInfo | None
) -> AdoptionDecision:
    """Choose the daemon's main process from the pidfile and the record.

    A live recorded process takes precedence, so removing a running daemon's pidfile starts nothing.
    Only a successor can replace it, as during an upgrade of nginx or HAProxy. Without a recorded
    process, the one in the pidfile is verified; a rejection is treated like a missing pidfile.

    Args:
        path: The pidfile's path, for messages.
        claim: The pidfile's contents and the facts about `named`.
        named: The live process in the pidfile, translated from its pid namespace, or None.
        recorded: The live process that matches the record or is being watched, or None.

    Returns:
        The decision, which is "recorded" if both are the same process.
    """
    rejection = ""
    if named is not None:
        if recorded is not None and is_same_process(named.id, recorded.id):
            return AdoptionDecision("recorded", RECORDED)
        verdict = verify_process(named, claim)
        if not verdict.trusted:
            rejection = verdict.reason
        elif recorded is not None and (doubt := _doubt_succession(claim, named, recorded)):
            rejection = doubt
        else:
            return AdoptionDecision("named", verdict.reason)
    finding = f"the pidfile {path} {_describe(claim, named, rejection)}"
    noteworthy = not claim.reading.missing
    if recorded is not None:
        return AdoptionDecision("recorded", RECORDED, finding, noteworthy)
    return AdoptionDecision("", "", finding, noteworthy)


def _doubt_succession(claim: PidfileClaim, named: ProcessInfo, main: ProcessInfo) -> str:
    """Return why a verified process cannot replace the running main process, or ""."""
    is_older = named.id.start < main.id.start
    if claim.in_domain:
        # After a handover with MAINPID=, the pidfile may still name the predecessor.
        is_outdated = 0 < claim.reading.written < main.since
        if is_older and is_outdated:
            return "the file is older than the main process"
        return ""
    # Outside the kill domain, only a newer copy of the daemon with the same user is a successor.
    is_configured_program = not _find_mismatch_with_claim(named, claim)
    has_same_exe = named.exe != "" and named.exe == main.exe
    is_same_program = is_configured_program or has_same_exe
    if is_same_program and named.uid == main.uid and not is_older:
        return ""
    return "the process is not in the daemon's kill domain"


def _describe(claim: PidfileClaim, named: ProcessInfo | None, rejection: str) -> str:
    """Describe a pidfile's problem without disclosing any contents except the pid."""
    reading = claim.reading
    if not reading.pid:
        return reading.reason
    if named is not None:
        process = describe_process(reading.pid, named)
        return f"refers to pid {process}, which is not trusted: {rejection}"
    if claim.zombie_parent:
        return f"refers to pid {reading.pid}, a zombie not yet reaped by {claim.zombie_parent}"
    return f"refers to pid {reading.pid}, {PIDFILE_STALE}"


def describe_process(number: int, process: ProcessInfo) -> str:
    """Format a process for messages, such as `123 (sleep, uid 1000)`.

    `number` is the pid in the pidfile. The pid in the master's namespace is added if it differs.
    """
    name = _sanitize(_basename(process.exe) or process.comm or "?")
    details = f"{name}, uid {process.uid}"
    if number != process.id.pid:
        details += f", outer pid {process.id.pid}"
    return f"{number} ({details})"


def _sanitize(text: str) -> str:
    """Sanitize and truncate untrusted text for a log line."""
    shown = "".join(char if char.isprintable() else "?" for char in text)
    if len(shown) > _MAX_SHOWN:
        return shown[: _MAX_SHOWN - 1] + "…"
    return shown
