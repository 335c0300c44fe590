# ruff: noqa: PLR0911, RET503  # tables of cases that end in assert_never
"""The wording of everything that the operator reads while lowsuper runs.

One note, one line: which daemon, what happened, of what, after how long, what comes next.
"""

from __future__ import annotations

from lowsuper.core import notes
from lowsuper.core.daemon import (
    Awaiting,
    Backoff,
    Broken,
    Down,
    Looking,
    Over,
    Starting,
    Stopping,
    Up,
)
from lowsuper.core.errors import assert_never
from lowsuper.core.notes import CourseNote, DaemonNote, SmartNote
from lowsuper.core.units import SIGKILL, Ns, format_duration, signal_name

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.daemon import State
    from lowsuper.core.notes import MasterNote, Note

ENOENT, ENOEXEC, EACCES, EAGAIN, EPERM = 2, 8, 13, 11, 1

ADVICE = {
    ("execve", ENOENT): "there is no such program, or the interpreter in its first line is missing",
    ("execve", ENOEXEC): "it is neither a binary for this machine nor a script with a #! line",
    ("execve", EACCES): "it is not executable for this user, or its file system is noexec",
    ("clone", EAGAIN): "the limit of processes is reached (ulimit -u, pids.max, kernel.pid_max)",
    ("clone", EPERM): "namespaces need root (CAP_SYS_ADMIN)",
    ("setresuid", EPERM): "only root can become another user",
    ("setgroups", EPERM): "only root can become another user",
    ("namespaces", EPERM): "namespaces need root (CAP_SYS_ADMIN)",
    ("caps", EPERM): "lowsuper must have what is to be kept, and CAP_SETPCAP to take the rest away",
}


def format_signal(number: int) -> str:
    """Return a signal's name with its number: `SIGKILL (9)`."""
    name = signal_name(number)
    return f"{name} ({number})" if name else f"signal {number}"


def format_status(status: int | None) -> str:
    """Return a wait status in words: `exited with 3`, `was killed by SIGKILL (9)`."""
    if status is None:
        return "ended"
    signal = status & 0x7F
    if signal:
        core = " (core dumped)" if status & 0x80 else ""
        return f"was killed by {format_signal(signal)}{core}"
    return f"exited with {(status >> 8) & 0xFF}"


def _next_start(pause: Ns | None) -> str:
    if pause is None:
        return "not tried again"
    return "starting again" if pause == 0 else f"next try in {format_duration(pause)}"


def _pid(pid: int) -> str:
    return f"pid {pid} " if pid else ""


def format_note(note: Note) -> str:
    """Return the line for a note, without the program's name in front."""
    if isinstance(note, DaemonNote):
        return f"{note.name}: {_daemon_words(note)}"
    if isinstance(note, CourseNote):
        return f"{note.name}: {_course_words(note)}"
    if isinstance(note, SmartNote):
        return f"{note.name}: {_smart_words(note)}"
    return _master_words(note)


def _daemon_words(note: DaemonNote) -> str:  # noqa: C901
    match note:
        case notes.DaemonStarted(pidfile_after=after):
            named = "" if after is None else f"; its pidfile came after {format_duration(after)}"
            return f"started, {_who(note)}{named}"
        case notes.DaemonNotStarted():
            return _not_started(note)
        case notes.DaemonDied():
            return _died(note)
        case notes.DaemonEnding(pid=pid, signal=signal, patience=patience, why=why):
            whom = f"pid {pid}" if pid else "all of it"
            return (
                f"{why}: {format_signal(signal)} to {whom}, SIGKILL in {format_duration(patience)}"
            )
        case notes.DaemonKilled(waited=0):
            return "SIGKILL to all of it"
        case notes.DaemonKilled(waited=waited):
            return f"still there after {format_duration(waited)}: SIGKILL to all of it"
        case notes.DaemonGone(pid=pid, status=status, took=took, retry=retry):
            what = f"{_pid(pid)}{format_status(status)}, nothing left after {format_duration(took)}"
            return what if retry is None else f"{what}; {_next_start(retry)}"
        case notes.DaemonStuck(pid=pid, waited=waited, abandoned=abandoned):
            end = "; given up" if abandoned else ""
            return (
                f"{_pid(pid)}is still there {format_duration(waited)} after it was to end, "
                f"in spite of SIGKILL (a dead disk or network file system?){end}"
            )
        case notes.DaemonSlow(waited=waited):
            return (
                f"has been starting for {format_duration(waited)} without reaching its program "
                f"(a dead network file system?)"
            )
        case notes.DaemonInBackground(pid=pid, age=age):
            return (
                f"{_pid(pid)}exited with 0 after {format_duration(age)} and left processes "
                "running: it seems to put itself into the background; they are watched now, but "
                "smart-attach-daemon with its pidfile, or its option for the foreground, is what "
                "it needs"
            )
        case _:
            assert_never(note)


def _who(note: notes.DaemonStarted | notes.DaemonFound) -> str:
    """Return its pid, and what is not as it mostly is."""
    user = f", uid {note.uid}, gid {note.gid}" if note.uid or note.gid else ""
    rung = f", kill domain {note.rung}" if note.rung != "cgroup" else ""
    return f"pid {note.pid}{user}{rung}"


def _course_words(note: CourseNote) -> str:  # noqa: C901  # a table
    match note:
        case notes.DaemonReady(pid=pid, took=took):
            return f"{_pid(pid)}is ready after {format_duration(took)}"
        case notes.DaemonLate(waited=waited, finding=finding):
            return f"not ready after {format_duration(waited)}: {finding}; ending it"
        case notes.DaemonSilent(pid=pid, silence=silence):
            return f"{_pid(pid)}did not feed its watchdog for {format_duration(silence)}; ending it"
        case notes.DaemonUnwell(pid=pid, count=count, finding=finding):
            checks = "a check" if count == 1 else f"{count} checks in a row"
            return f"{_pid(pid)}failed {checks}: {finding}; ending it"
        case notes.DaemonSignalled(pid=pid, signal=signal, why=why):
            return f"{why}: {format_signal(signal)} to pid {pid}"
        case notes.DaemonDone(pid=pid, status=status, age=age, oneshot=oneshot):
            what = f"{_pid(pid)}{format_status(status)} after {format_duration(age)}"
            return f"{what}; done" if oneshot else f"{what}; not started again, as configured"
        case notes.DaemonGivenUp(reason=reason):
            return f"given up: {reason}; `lowsuper start {note.name}` starts it"
        case notes.DaemonNeeds(other=other, started=started):
            verb = "ending it" if started else "not started"
            return f"{verb} until {other}, which it requires, is ready"
        case notes.DaemonBarred(legion=legion):
            return f"not started, since this node is not the lord of the legion {legion}"
        case notes.DaemonBusy():
            return "its time has come, but its last run is not over: this one is left out"
        case _:
            assert_never(note)


def _smart_words(note: SmartNote) -> str:  # noqa: C901, PLR0912  # a table
    match note:
        case notes.DaemonFound(age=age, why=why):
            return f"found running for {format_duration(age)}, {_who(note)}: {why}"
        case notes.DaemonFinding(finding=finding, retry=retry):
            return f"{finding}; {_next_start(retry) if retry else 'starting'}"
        case notes.DaemonHeld(pidfile=pidfile, holder=holder):
            return f"the pidfile {pidfile} is governed by {holder}; left to it until it lets go"
        case notes.DaemonAwaited(left=False) as note:
            return (
                f"{_pid(note.pid)}{format_status(note.status)}; {note.finding}; waiting up to "
                f"{format_duration(note.patience)} for whatever it has asked to start the daemon"
            )
        case notes.DaemonAwaited(pid=0, finding=finding):
            return f"an earlier start left processes behind; {finding}; waiting for the pidfile"
        case notes.DaemonAwaited(pid=pid, status=status, finding=finding, patience=patience):
            what = f"{_pid(pid)}{format_status(status)} and left"
            return (
                f"{what} processes behind; {finding}; waiting up to {format_duration(patience)} "
                "for the pidfile to name one of them"
            )
        case notes.DaemonPidfileOverdue(finding=finding, waited=waited):
            return (
                f"warning: not ready after {format_duration(waited)}: {finding}; still waiting "
                "(set daemonize = true if the program does not write a pidfile)"
            )
        case notes.DaemonNotReady():
            return _not_ready(note)
        case notes.DaemonMoved(old=old, new=new, why=why):
            return f"is pid {new} now, no longer {old}: {why}"
        case notes.DaemonDoubted(pid=pid, finding=finding, renamed=renamed):
            again = "; written again" if renamed else ""
            return f"{finding}, but pid {pid} runs and stays watched{again}"
        case notes.DaemonLeft(pid=pid, why=why, signal=signal):
            who = f", pid {pid}" if pid else ""
            told = "" if signal is None else f", told by {format_signal(signal)}"
            return f"{why}: left running{who}{told}"
        case notes.DaemonReaped(pid=pid, status=status):
            return f"pid {pid} {format_status(status)}, says its parent now"
        case _:
            assert_never(note)


def _not_ready(note: notes.DaemonNotReady) -> str:
    if note.launcher is not None:
        launcher = f"what was launched {format_status(note.launcher)}"
    elif note.left:
        launcher = "what was launched still runs"
        if note.finding.endswith("is not there"):
            launcher += ", and with daemonize = true lowsuper writes the file for it"
    else:
        launcher = "nothing of it runs"
    after = "ending what is there first" if note.left else _next_start(note.retry)
    return f"not ready after {format_duration(note.waited)}: {note.finding}; {launcher}; {after}"


def _not_started(note: notes.DaemonNotStarted) -> str:
    if not note.step:
        return f"killed before its program could run; {_next_start(note.retry)}"
    from os import strerror

    what = f"{note.step} {note.subject}".rstrip()
    advice = note.advice or ADVICE.get((note.step, note.errno))
    reason = strerror(note.errno) + (f" ({advice})" if advice else "")
    return f"{what}: {reason}; {_next_start(note.retry)}"


def _died(note: notes.DaemonDied) -> str:
    what = f"{_pid(note.pid)}{format_status(note.status)} after {format_duration(note.age)}"
    if note.oom:
        was_it = note.status is None or note.status & 0x7F == SIGKILL
        part = "" if was_it else "; a part of it had been killed"
        what = f"{what}{part}: out of memory ({note.oom})"
    if note.left:
        return f"{what} and left processes behind: ending them first"
    if note.control:
        return f"{what}; it is a control daemon, so the master ends with it"
    return f"{what}; {_next_start(note.retry)}"


def _master_words(note: MasterNote) -> str:  # noqa: C901, PLR0912
    match note:
        case notes.HookRuns(option=option, text=text):
            return f"{option}: {text}"
        case notes.HookPrints(text=text):
            return text
        case notes.HookFailed():
            return _hook_failed(note)
        case notes.AllStarted(count=count, failed=failed, took=took):
            some = f", {failed} could not be started yet" if failed else ""
            return f"ready: {_daemons(count - failed)} up after {format_duration(took)}{some}"
        case notes.MasterStops(why=why, count=count, smart=smart):
            alone = f", leaving {_daemons(smart)} running" if smart else ""
            return f"{why}: stopping {_daemons(count)}{alone}"
        case notes.MasterKills(why=why):
            return f"{why} again: SIGKILL to everything"
        case notes.MasterReloads(why=why, brutal=brutal):
            how = " without waiting for anybody" if brutal else ""
            return f"{why}: reloading{how}; all plain daemons restart"
        case notes.MasterApplies():
            return _applies(note)
        case notes.MasterReloaded(took=took):
            return f"reloaded in {format_duration(took)}"
        case notes.LegionSays(legion=legion, text=text):
            return f"legion {legion}: {text}"
        case notes.LegionLost(legion=legion, why=why, count=count):
            return f"legion {legion}: {why}: ending {_daemons(count)}"
        case notes.MasterThrottles(action=action, delay=delay):
            return f"{action}: triggered too often; delayed by {format_duration(delay)}"
        case notes.MasterIgnores(what=what, reason=reason):
            return f"{what}: ignored, {reason}"
        case notes.MasterEnds(code=code):
            return f"everything has ended; exit status {code}"
        case _:
            assert_never(note)


def _applies(note: notes.MasterApplies) -> str:
    parts = [
        f"{what} {', '.join(names)}"
        for what, names in (
            ("added", note.added),
            ("removed", note.removed),
            ("changed", note.changed),
        )
        if names
    ]
    return f"apply: {'; '.join(parts) or 'no daemon differs'}"


def _hook_failed(note: notes.HookFailed) -> str:
    if note.problem:
        how = note.problem
    else:
        how = "could not be started" if note.status < 0 else format_status(note.status)
    return f"{note.option}: {note.text}: {how}{'; giving up' if note.fatal else ''}"


def _daemons(count: int) -> str:
    return f"{count} daemon{'' if count == 1 else 's'}"


def describe_state(state: State, now: Ns) -> str:  # noqa: C901  # a table
    """Return a daemon's state in a few words, for the statistics."""
    match state:
        case Down():
            return "down"
        case Looking(held=held):
            return "another master governs its pidfile" if held else "looking whether it runs"
        case Awaiting(since=since, pid=pid):
            waited = format_duration(now - since)
            return f"waiting for its pidfile, {_pid(pid)}for {waited}"
        case Starting(since=since):
            return f"starting for {format_duration(now - since)}"
        case Broken():
            return "start failed"
        case Up(ready=False, pid=pid, since=since, finding=finding):
            why = f": {finding}" if finding else ""
            return f"up, pid {pid}, not ready for {format_duration(now - since)}{why}"
        case Up(pid=pid, since=since, misses=misses, finding=finding):
            unwell = f"; {count_misses(misses)}: {finding}" if misses else ""
            return f"up, pid {pid}, for {format_duration(now - since)}{unwell}"
        case Stopping(pid=pid, since=since):
            return f"stopping, {_pid(pid)}for {format_duration(now - since)}"
        case Backoff(until=until):
            return f"waiting, next try in {format_duration(max(0, until - now))}"
        case Over(outcome=outcome, status=status):
            how = "never ran" if status is None else format_status(status)
            return f"{'given up' if outcome == 'failed' else outcome}, {how}"
        case _:
            assert_never(state)


def count_misses(count: int) -> str:
    """Return in words how many checks have failed since the last that did not."""
    return "its last check failed" if count == 1 else f"its last {count} checks failed"


def describe_past(restarts: int, status: int | None, ago: Ns | None, oom: str) -> str:
    """Return what has become of a daemon so far, for the statistics.

    Args:
        restarts: that nobody asked for.
        status: how its last process ended, as wait(2) gives it; None: unknown.
        ago: how long that is past; None: none has ended.
        oom: what the kernel killed it for, if that was a lack of memory.
    """
    count = "no restart" if not restarts else f"{restarts} restart{'s' if restarts > 1 else ''}"
    if ago is None:
        return count
    why = f", out of memory ({oom})" if oom else ""
    return f"{count}; last exit {format_duration(ago)} ago: {format_status(status)}{why}"
