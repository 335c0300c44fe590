"""Pidfile verification rules and their diagnostics."""

from __future__ import annotations

import pytest

from lowsuper.core.spec.identity import (
    NO_SCRIPT,
    ExpectedProgram,
    ProcessId,
    ProcessInfo,
    is_same_process,
)
from lowsuper.pidfile.verify import (
    AdoptionDecision,
    DaemonRecord,
    PidfileClaim,
    PidfileContents,
    VerificationResult,
    decide,
    describe_process,
    find_mismatch,
    matches,
    verify_process,
)

SECOND = 1_000_000_000
PATH = "/tmp/web.pid"
MASTER, HELPER, SLEEP, MEMCACHED, PYTHON = 50, (1, 10), (1, 20), (1, 30), (1, 40)
NAMED = ProcessInfo(
    ProcessId(123, 777, 9), 1000, 1000, "/bin/sleep", SLEEP, ("sleep", "9"), since=SECOND
)
OTHER = NAMED.replace(id=ProcessId(456, 888, 10))
DAEMON = NAMED.replace(exe="/usr/bin/memcached", exe_id=MEMCACHED, argv=("memcached",))
SHELL = NAMED.replace(exe="/usr/bin/dash", exe_id=(1, 50), argv=("/bin/sh", "-c", "web  -p 1"))
PROGRAM = ExpectedProgram("/usr/bin/memcached", (MEMCACHED,))
APP = ExpectedProgram(
    "/srv/app.py", (PYTHON,), script="./app.py", script_path="/srv/app.py", interpreter="python3"
)
READING = PidfileContents(123, owner=1000, complete=True, written=2 * SECOND)
CLAIM = PidfileClaim(READING, MASTER, program=PROGRAM)
SAFE = CLAIM.replace(reading=READING.replace(owner=0, safe=True))
BELIEVED = "the process is in the daemon's kill domain"


def script(*argv: str) -> ProcessInfo:
    return NAMED.replace(exe="/usr/bin/python3.11", exe_id=PYTHON, argv=argv)


@pytest.mark.parametrize(
    ("process", "changes", "verdict"),
    [
        (NAMED, {"in_domain": True}, VerificationResult(True, BELIEVED)),
        (
            NAMED,
            {"reading": SAFE.reading},
            VerificationResult(True, "only root can write the pidfile"),
        ),
        (
            NAMED,
            {"reading": READING.replace(safe=True)},
            VerificationResult(True, "only root and uid 1000 can write the pidfile"),
        ),
        (DAEMON, {}, VerificationResult(True, "the process runs /usr/bin/memcached")),
        (
            DAEMON.replace(uid=1),
            {"owners": (1000,)},
            VerificationResult(True, "the process runs /usr/bin/memcached"),
        ),
        (
            script("python3", "./app.py"),
            {"program": APP},
            VerificationResult(True, "the process runs /srv/app.py"),
        ),
        (
            NAMED,
            {},
            VerificationResult(False, "the process runs /bin/sleep, not /usr/bin/memcached"),
        ),
        (
            NAMED,
            {"reading": SAFE.reading.replace(complete=False)},
            VerificationResult(False, "the process runs /bin/sleep, not /usr/bin/memcached"),
        ),
        (
            DAEMON.replace(exe_id=SLEEP),
            {},
            VerificationResult(
                False, "the process's executable /usr/bin/memcached has been replaced"
            ),
        ),
        (
            NAMED.replace(exe="", exe_id=None),
            {},
            VerificationResult(False, "the process's executable cannot be determined"),
        ),
        (
            NAMED,
            {"program": None},
            VerificationResult(
                False,
                "the process runs /bin/sleep, and the configured program cannot be determined",
            ),
        ),
        (
            script("python3", "other.py"),
            {"program": APP},
            VerificationResult(
                False, "the process runs /usr/bin/python3.11, but not the script /srv/app.py"
            ),
        ),
        (
            script("python3", "other.py"),
            {"program": APP.replace(script=NO_SCRIPT, script_path="")},
            VerificationResult(
                False,
                "the process runs /usr/bin/python3.11, which is too generic to identify the daemon",
            ),
        ),
        (
            NAMED,
            {"program": APP},
            VerificationResult(False, "the process runs /bin/sleep, not /srv/app.py"),
        ),
        (
            SHELL,
            {"text": "web  -p 1"},
            VerificationResult(True, "the process is a shell running the configured command"),
        ),
        (
            SHELL,
            {"text": "web"},
            VerificationResult(False, "the process runs /usr/bin/dash, not /usr/bin/memcached"),
        ),
        (
            SHELL.replace(exe="/bin/sleep"),
            {"text": "web  -p 1"},
            VerificationResult(False, "the process runs /bin/sleep, not /usr/bin/memcached"),
        ),
    ],
)
def test_adoption_decision(process, changes, verdict):
    assert verify_process(process, CLAIM.replace(**changes)) == verdict


@pytest.mark.parametrize(
    ("process", "changes", "why"),
    [
        (DAEMON.replace(id=ProcessId(1, 1)), {}, "the process is pid 1"),
        (DAEMON.replace(id=ProcessId(MASTER, 1)), {}, "the process is lowsuper itself"),
        (DAEMON.replace(is_kernel=True), {}, "the process is a kernel thread"),
        (
            DAEMON.replace(exe_id=HELPER),
            {"helpers": (HELPER,)},
            "the process is a lowsuper helper process",
        ),
        (DAEMON, {"other": "db"}, "the process belongs to db"),
        (
            DAEMON.replace(inner_pid=1),
            {"has_init": True},
            "the process is the init of the daemon's pid namespace",
        ),
        (DAEMON.replace(uid=33), {}, "the file belongs to uid 1000, the process to uid 33"),
        (DAEMON.replace(uid=0), {}, "the file belongs to uid 1000, the process to uid 0"),
    ],
)
def test_no_evidence_overrides_a_refusal(process, changes, why):
    for proof in ({}, {"in_domain": True}, {"reading": READING.replace(safe=True)}):
        assert verify_process(process, CLAIM.replace(**changes, **proof)) == VerificationResult(
            False, why
        )


def test_inner_pid_1_is_accepted_if_it_is_the_daemon():
    assert verify_process(DAEMON.replace(inner_pid=1), CLAIM).trusted


def test_pidfile_older_than_the_process_indicates_pid_reuse():
    young = DAEMON.replace(since=READING.written + 6 * SECOND)
    stale = VerificationResult(False, "the file is older than the process")
    assert verify_process(young, CLAIM) == stale
    assert verify_process(young, SAFE) == stale
    assert verify_process(young, SAFE.replace(in_domain=True)).trusted
    assert verify_process(
        DAEMON.replace(since=READING.written + 4 * SECOND), SAFE
    ).trusted  # a clock set
    assert verify_process(
        young, SAFE.replace(reading=SAFE.reading.replace(written=0))
    ).trusted  # unknown


@pytest.mark.parametrize(
    ("argv", "holds"),
    [
        (("python3", "./app.py", "start"), True),
        (("python3", "-u", "/srv/app.py"), True),
        (("python3", "app.py"), False),
        (("python3", "/home/u/app.py"), False),
        (("python3", "other.py", "./app.py"), False),
        (("python3", "-c", "pass", "/srv/app.py"), False),
        (("./app.py",), False),
        (("python3",), False),
        ((), False),
    ],
)
def test_runs_compares_the_script_of_an_interpreter(argv, holds):
    assert (not find_mismatch(script(*argv), APP)) is holds


def test_runs_is_false_without_a_known_script():
    program = APP.replace(script=NO_SCRIPT, script_path="")
    for word in ("", NO_SCRIPT, "x"):
        assert find_mismatch(script("python3", word), program)


MAIN = ProcessId(123, 777, 9)


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        (MAIN, MAIN, True),
        (MAIN, MAIN.replace(inode=8), False),
        (MAIN, MAIN.replace(inode=0), True),
        (MAIN.replace(inode=0), MAIN.replace(inode=0), True),
        (MAIN, MAIN.replace(start=778), False),
        (MAIN.replace(inode=0), MAIN.replace(start=778), False),
        (MAIN, MAIN.replace(pid=124), False),
    ],
)
def test_is_same(one, other, same):
    assert is_same_process(one, other) is same
    assert is_same_process(other, one) is same


RECORD = DaemonRecord(PATH, "boot", MAIN, exe="/bin/sleep")
NO_INODE = NAMED.replace(id=MAIN.replace(inode=0))


@pytest.mark.parametrize(
    ("recorded", "process", "expected"),
    [
        (RECORD, NAMED, True),
        (RECORD, NAMED.replace(exe="/bin/other"), True),  # it has executed something else
        (RECORD.replace(boot_id="earlier"), NAMED, False),
        (RECORD.replace(boot_id=""), NAMED, False),
        (RECORD.replace(main=None), NAMED, False),
        (RECORD, OTHER, False),
        (RECORD, NO_INODE, True),
        (RECORD, NO_INODE.replace(exe="/bin/other"), False),
        (RECORD, NO_INODE.replace(exe=""), True),
        (RECORD.replace(exe=""), NO_INODE, True),
    ],
)
def test_matches(recorded, process, expected):
    assert matches(recorded, process, "boot") is expected


def test_matches_when_boot_id_is_unknown_is_false():
    assert not matches(RECORD.replace(boot_id=""), NAMED, "")


GONE = PidfileContents(reason="is not there", missing=True)
EMPTY = PidfileContents(reason="is empty", owner=0)
KEPT = "recorded by lowsuper"


@pytest.mark.parametrize(
    ("claim", "named", "recorded", "decision"),
    [
        # The pidfile names the recorded process.
        (CLAIM, NAMED, NAMED, AdoptionDecision("recorded", KEPT)),
        (CLAIM.replace(other="db"), NAMED, NAMED, AdoptionDecision("recorded", KEPT)),
        # The recorded process is alive, but the pidfile does not name it.
        (CLAIM.replace(in_domain=True), NAMED, OTHER, AdoptionDecision("named", BELIEVED)),
        (
            SAFE,
            NAMED,
            OTHER,
            AdoptionDecision(
                "recorded",
                KEPT,
                (
                    "the pidfile /tmp/web.pid refers to pid 123 (sleep, uid 1000), which is not "
                    "trusted: the process is not in the daemon's kill domain"
                ),
                True,
            ),
        ),
        (
            CLAIM.replace(in_domain=True, reading=READING.replace(owner=33)),
            NAMED,
            OTHER,
            AdoptionDecision(
                "recorded",
                KEPT,
                (
                    "the pidfile /tmp/web.pid refers to pid 123 (sleep, uid 1000), which is not "
                    "trusted: the file belongs to uid 33, the process to uid 1000"
                ),
                True,
            ),
        ),
        (
            CLAIM,
            None,
            OTHER,
            AdoptionDecision(
                "recorded",
                KEPT,
                "the pidfile /tmp/web.pid refers to pid 123, which is not running",
                True,
            ),
        ),
        (
            CLAIM.replace(reading=GONE),
            None,
            OTHER,
            AdoptionDecision("recorded", KEPT, "the pidfile /tmp/web.pid is not there", False),
        ),
        (
            CLAIM.replace(reading=EMPTY),
            None,
            OTHER,
            AdoptionDecision("recorded", KEPT, "the pidfile /tmp/web.pid is empty", True),
        ),
        # No process is recorded.
        (CLAIM, DAEMON, None, AdoptionDecision("named", "the process runs /usr/bin/memcached")),
        (
            CLAIM,
            NAMED,
            None,
            AdoptionDecision(
                "",
                "",
                (
                    "the pidfile /tmp/web.pid refers to pid 123 (sleep, uid 1000), which is not "
                    "trusted: the process runs /bin/sleep, not /usr/bin/memcached"
                ),
                True,
            ),
        ),
        (
            CLAIM,
            None,
            None,
            AdoptionDecision(
                "", "", "the pidfile /tmp/web.pid refers to pid 123, which is not running", True
            ),
        ),
        (
            CLAIM.replace(zombie_parent="its parent, pid 1 (sleep)"),
            None,
            None,
            AdoptionDecision(
                "",
                "",
                (
                    "the pidfile /tmp/web.pid refers to pid 123, a zombie not yet reaped"
                    " by its parent, pid 1 (sleep)"
                ),
                True,
            ),
        ),
        (
            CLAIM.replace(reading=GONE),
            None,
            None,
            AdoptionDecision("", "", "the pidfile /tmp/web.pid is not there", False),
        ),
    ],
)
def test_decide(claim, named, recorded, decision):
    assert decide(PATH, claim, named, recorded) == decision


def test_process_is_shown_with_its_local_pid_and_an_escaped_name():
    assert describe_process(2, NAMED) == "2 (sleep, uid 1000, outer pid 123)"
    kernel = NAMED.replace(exe="", comm="kthreadd")
    assert describe_process(123, kernel) == "123 (kthreadd, uid 1000)"
    hostile = NAMED.replace(exe="/tmp/a\nb\x1b[2J\udcff")
    assert describe_process(123, hostile) == "123 (a?b?[2J?, uid 1000)"
    assert len(describe_process(123, NAMED.replace(exe="/" + "x" * 5000))) < 300
    assert "\n" not in verify_process(hostile, CLAIM).reason


@pytest.mark.parametrize(
    ("age", "is_trusted"), [(SECOND // 1000, False), (SECOND, True), (-SECOND, False)]
)
def test_pid_without_a_newline_counts_once_the_write_is_over(age, is_trusted):
    reading = SAFE.reading.replace(complete=False, written=NAMED.since + 10 * SECOND)
    claim = SAFE.replace(reading=reading, now=reading.written + age)
    assert verify_process(NAMED, claim).trusted == is_trusted


def test_another_name_of_the_script_still_needs_the_right_interpreter():
    claim = CLAIM.replace(program=APP, has_script_file=True)
    assert verify_process(script("python3", "../srv/app.py"), claim).trusted
    assert not verify_process(NAMED, claim).trusted


def test_pidfile_from_the_future_identifies_only_the_configured_program():
    """After a boot without an RTC, a stale file looks newer than every process."""
    claim = SAFE.replace(reading=SAFE.reading.replace(written=3600 * SECOND), now=60 * SECOND)
    assert not verify_process(script("python3", "other.py"), claim).trusted
    assert verify_process(DAEMON, claim).trusted


def test_pidfile_of_this_boot_is_trusted_after_the_clock_was_set_back():
    reading = SAFE.reading.replace(written=3600 * SECOND, precedes_clock_step=True)
    claim = SAFE.replace(reading=reading, now=60 * SECOND)
    assert verify_process(script("python3", "other.py"), claim).trusted
