"""Safety properties of pidfile verification."""

from __future__ import annotations

from hypothesis import assume, given
from hypothesis import strategies as st

from lowsuper.core.spec.identity import (
    NO_SCRIPT,
    ExpectedProgram,
    ProcessId,
    ProcessInfo,
    is_same_process,
)
from lowsuper.pidfile.verify import (
    DaemonRecord,
    PidfileClaim,
    PidfileContents,
    decide,
    find_mismatch,
    matches,
    verify_process,
)
from lowsuper.process.script import find_script, needs_script

SMALL = st.integers(0, 3)
UIDS = st.sampled_from((0, 33, 1000))
EXE_IDS = st.tuples(st.integers(1, 2), st.integers(1, 3))
WORDS = st.sampled_from(
    ("app.py", "/srv/app.py", "python3", "-u", "-c", "-m", "--", "x", NO_SCRIPT)
)
ARGV = st.lists(WORDS | st.text(max_size=4), max_size=5).map(tuple)
IDS = st.builds(ProcessId, st.integers(1, 4), SMALL, SMALL)
PROCESSES = st.builds(
    ProcessInfo,
    id=IDS,
    uid=UIDS,
    gid=UIDS,
    exe=st.sampled_from(("", "/bin/a", "/bin/b")),
    exe_id=st.none() | EXE_IDS,
    argv=ARGV,
    is_kernel=st.booleans(),
    inner_pid=SMALL,
    comm=st.text(max_size=6),
    since=st.sampled_from((0, 1, 10**12)),
)
PROGRAMS = st.builds(
    ExpectedProgram,
    st.sampled_from(("/bin/a", "/bin/c")),
    st.tuples(EXE_IDS),
    script=st.sampled_from(("", NO_SCRIPT, "app.py")),
    script_path=st.sampled_from(("", "/srv/app.py")),
    interpreter=st.sampled_from(("", "python3", "sh", "busybox")),
)
READINGS = st.builds(
    PidfileContents,
    pid=st.integers(1, 4),
    owner=st.sampled_from((-1, 0, 33, 1000)),
    safe=st.booleans(),
    complete=st.booleans(),
    written=st.sampled_from((0, 1, 10**12)),
)
NOTHING = st.builds(
    PidfileContents, reason=st.sampled_from(("is empty", "is a FIFO")), missing=st.booleans()
)
CLAIMS = st.builds(
    PidfileClaim,
    reading=READINGS,
    own_pid=st.integers(1, 4),
    in_domain=st.booleans(),
    other=st.sampled_from(("", "", "db")),
    program=st.none() | PROGRAMS,
    owners=st.lists(UIDS, max_size=2).map(tuple),
    helpers=st.lists(EXE_IDS, max_size=1).map(tuple),
    has_init=st.booleans(),
)


def may_never_be_believed(process, claim):
    return (
        process.id.pid in (1, claim.own_pid)
        or process.is_kernel
        or process.exe_id in claim.helpers
        or (claim.has_init and process.inner_pid == 1)
        or claim.other != ""
    )


@given(PROCESSES, CLAIMS)
def test_some_processes_are_never_adopted(process, claim):
    verdict = verify_process(process, claim)
    assert verdict.reason
    if may_never_be_believed(process, claim):
        assert not verdict.trusted


@given(PROCESSES, CLAIMS)
def test_file_of_another_user_is_never_trusted(process, claim):
    assume(claim.reading.owner not in (0, process.uid, *claim.owners))
    assert not verify_process(process, claim).trusted


@given(PROCESSES, CLAIMS)
def test_no_process_is_trusted_without_one_of_the_three_proofs(process, claim):
    is_root_word = claim.reading.safe and claim.reading.complete
    is_program = claim.program is not None and not find_mismatch(process, claim.program)
    if verify_process(process, claim).trusted:
        assert claim.in_domain or is_root_word or is_program


@given(PROCESSES, CLAIMS, CLAIMS)
def test_more_evidence_never_reduces_trust(process, claim, more):
    reading = claim.reading
    stronger = claim.replace(
        in_domain=claim.in_domain or more.in_domain,
        program=claim.program or more.program,
        owners=claim.owners + more.owners,
        reading=reading.replace(
            safe=reading.safe or more.reading.safe,
            complete=reading.complete or more.reading.complete,
        ),
    )
    if verify_process(process, claim).trusted:
        assert verify_process(process, stronger).trusted


@given(CLAIMS, PROCESSES, PROCESSES)
def test_only_a_successor_replaces_a_live_recorded_process(claim, named, recorded):
    decision = decide("/x.pid", claim, named, recorded)
    assert decision.which in ("named", "recorded")
    if decision.which == "named":
        assert verify_process(named, claim).trusted
        assert not is_same_process(named.id, recorded.id)
    if decision.which == "named" and not claim.in_domain:
        assert named.uid == recorded.uid
        assert named.id.start >= recorded.id.start
        assert "" != named.exe == recorded.exe or not find_mismatch(named, claim.program)


@given(CLAIMS, st.none() | PROCESSES, st.none() | PROCESSES)
def test_decision_is_justified_and_has_a_diagnostic(claim, named, recorded):
    decision = decide("/x.pid", claim, named, recorded)
    if decision.which == "named":
        assert named is not None
        assert verify_process(named, claim).trusted
    if decision.which == "recorded":
        assert recorded is not None
    if decision.which == "":
        assert recorded is None
        assert named is None or not verify_process(named, claim).trusted
    assert bool(decision.which) == bool(decision.reason)
    assert decision.finding == "" or decision.finding.startswith("the pidfile /x.pid ")
    assert decision.finding or decision.which
    assert decision.noteworthy == (decision.finding != "" and not claim.reading.missing)
    assert decision.finding.isprintable()


@given(NOTHING, st.none() | PROCESSES)
def test_pidfile_without_a_pid_never_duplicates_a_live_daemon(reading, recorded):
    decision = decide("/x.pid", PidfileClaim(reading, 99), None, recorded)
    assert decision.which == ("" if recorded is None else "recorded")
    assert decision.finding == f"the pidfile /x.pid {reading.reason}"


@given(IDS, IDS)
def test_is_same_is_symmetric_and_implies_equal_pid_and_start_time(one, other):
    assert is_same_process(one, one)
    assert is_same_process(one, other) == is_same_process(other, one)
    if is_same_process(one, other):
        assert (one.pid, one.start) == (other.pid, other.start)


@given(PROCESSES, st.none() | IDS, st.sampled_from(("", "a", "b")), st.sampled_from(("", "a", "b")))
def test_a_record_matches_in_its_own_boot_only(process, main, boot, now):
    if matches(DaemonRecord("/x.pid", boot, main), process, now):
        assert boot == now != ""
        assert main is not None
        assert is_same_process(main, process.id)


@given(PROCESSES, PROGRAMS)
def test_an_interpreter_without_a_known_script_is_no_proof(process, program):
    assert find_mismatch(process, program.replace(script=NO_SCRIPT))


@given(ARGV, st.sampled_from(("python3", "sh", "perl", "java", "busybox", "other", "timeout")))
def test_a_script_is_a_part_of_the_command_line(argv, program):
    script = find_script(argv, program)
    assert script == "" or any(word.endswith(script) for word in argv)


@given(st.text(max_size=20))
def test_any_name_of_a_program_is_understood(name):
    assert needs_script(name) in (True, False)
    find_script((name, "x"), name)
