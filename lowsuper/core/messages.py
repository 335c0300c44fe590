# ruff: noqa: PLR0911, RET503  # exhaustive match statements that end in assert_never
"""The text of the master's log messages and status summaries.

Each log event becomes one line of the form `DAEMON: EVENT[: CAUSE][; NEXT ACTION]`.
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
    ("execve", ENOENT): "the program or its interpreter does not exist",
    ("execve", ENOEXEC): "expected a binary for this architecture or a script with a #! line",
    ("execve", EACCES): "the user lacks execute permission, or the file system is mounted noexec",
    ("clone", EAGAIN): "process limit reached; check ulimit -u, pids.max and kernel.pid_max",
    ("clone", EPERM): "namespaces require root or CAP_SYS_ADMIN",
    ("setresuid", EPERM): "only root can switch users",
    ("setgroups", EPERM): "only root can switch users",
    ("namespaces", EPERM): "namespaces require root or CAP_SYS_ADMIN",
    (
        "caps",
        EPERM,
    ): "lowsuper needs the requested capabilities, and CAP_SETPCAP to drop the others",
}


def format_signal(number: int) -> str:
    """Return a signal's name with its number: `SIGKILL (9)`."""
    name = signal_name(number)
    return f"{name} ({number})" if name else f"signal {number}"


def format_status(status: int | None) -> str:
    """Format a wait status: `exited with 3`, `was killed by SIGKILL (9)`."""
    if status is None:
        return "ended"
    signal = status & 0x7F
    if signal:
        core = " (core dumped)" if status & 0x80 else ""
        return f"was killed by {format_signal(signal)}{core}"
    return f"exited with {(status >> 8) & 0xFF}"


def _next_start(pause: Ns | None) -> str:
    if pause is None:
        return "not restarting"
    return "restarting" if pause == 0 else f"retrying in {format_duration(pause)}"


def _pid(pid: int) -> str:
    return f"pid {pid} " if pid else ""


def format_note(note: Note) -> str:
    """Format a log event as one line, without the `lowsuper:` prefix."""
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
            named = "" if after is None else f"; pidfile appeared after {format_duration(after)}"
            return f"started, {_who(note)}{named}"
        case notes.DaemonNotStarted():
            return _not_started(note)
        case notes.DaemonDied():
            return _died(note)
        case notes.DaemonEnding(pid=pid, signal=signal, patience=patience, why=why):
            whom = f"pid {pid}" if pid else "all its processes"
            return (
                f"{why}: sending {format_signal(signal)} to {whom}, SIGKILL in "
                f"{format_duration(patience)}"
            )
        case notes.DaemonKilled(waited=0):
            return "sending SIGKILL to all its processes"
        case notes.DaemonKilled(waited=waited):
            return (
                f"still running after {format_duration(waited)}; sending SIGKILL to its "
                "remaining processes"
            )
        case notes.DaemonGone(pid=pid, status=status, took=took, retry=retry):
            what = f"{_pid(pid)}{format_status(status)}, stop completed in {format_duration(took)}"
            return what if retry is None else f"{what}; {_next_start(retry)}"
        case notes.DaemonStuck(pid=pid, waited=waited, abandoned=abandoned):
            end = "; no longer waiting" if abandoned else ""
            return (
                f"{_pid(pid)}is still running {format_duration(waited)} after the stop "
                "request, despite SIGKILL (unresponsive disk or network file "
                f"system?){end}"
            )
        case notes.DaemonSlow(waited=waited):
            return (
                f"start has been blocked for {format_duration(waited)} before execve "
                "(unresponsive network file system?)"
            )
        case notes.DaemonInBackground(pid=pid, age=age):
            return (
                f"{_pid(pid)}exited with 0 after {format_duration(age)} and appears to "
                "have forked into the background; supervising its remaining processes "
                "(run the program in the foreground, or use smart-attach-daemon with its "
                "pidfile)"
            )
        case _:
            assert_never(note)


def _who(note: notes.DaemonStarted | notes.DaemonFound) -> str:
    """Format the pid, followed by the user and kill domain if they are not the defaults."""
    user = f", uid {note.uid}, gid {note.gid}" if note.uid or note.gid else ""
    rung = f", kill domain {note.rung}" if note.rung != "cgroup" else ""
    return f"pid {note.pid}{user}{rung}"


def _course_words(note: CourseNote) -> str:  # noqa: C901  # one case per event
    match note:
        case notes.DaemonReady(pid=pid, took=took):
            return f"{_pid(pid)}is ready after {format_duration(took)}"
        case notes.DaemonLate(waited=waited, finding=finding):
            return f"not ready after {format_duration(waited)}: {finding}; stopping"
        case notes.DaemonSilent(pid=pid, silence=silence):
            return f"{_pid(pid)}sent no watchdog ping for {format_duration(silence)}; stopping"
        case notes.DaemonUnwell(pid=pid, count=count, finding=finding):
            checks = "a health check" if count == 1 else f"{count} health checks in a row"
            return f"{_pid(pid)}failed {checks}: {finding}; stopping"
        case notes.DaemonSignalled(pid=pid, signal=signal, why=why):
            return f"{why}: sending {format_signal(signal)} to pid {pid}"
        case notes.DaemonDone(pid=pid, status=status, age=age, oneshot=oneshot):
            what = f"{_pid(pid)}{format_status(status)} after {format_duration(age)}"
            return f"{what}; done" if oneshot else f"{what}; not restarting, as configured"
        case notes.DaemonGivenUp(reason=reason):
            return f"marked as failed: {reason}; run `lowsuper start {note.name}` to retry"
        case notes.DaemonNeeds(other=other, started=started):
            verb = "stopping" if started else "not starting"
            return f"{verb} until required daemon {other} is ready"
        case notes.DaemonBarred(legion=legion):
            return f"not started: this node is not the lord of legion {legion}"
        case notes.DaemonBusy():
            return "scheduled run skipped: previous run is still active"
        case _:
            assert_never(note)


def _smart_words(note: SmartNote) -> str:  # noqa: C901, PLR0912  # one case per event
    match note:
        case notes.DaemonFound(age=age, why=why):
            return f"adopted, running for {format_duration(age)}, {_who(note)}: {why}"
        case notes.DaemonFinding(finding=finding, retry=retry):
            return f"{finding}; {_next_start(retry) if retry else 'starting'}"
        case notes.DaemonHeld(pidfile=pidfile, holder=holder):
            return f"pidfile {pidfile} is managed by {holder}; waiting until it is released"
        case notes.DaemonAwaited(left=False) as note:
            return (
                f"{_pid(note.pid)}{format_status(note.status)}; {note.finding}; waiting "
                f"up to {format_duration(note.patience)} in case another service starts "
                "the daemon"
            )
        case notes.DaemonAwaited(pid=0, finding=finding):
            return f"an earlier start left processes behind; {finding}; waiting for the pidfile"
        case notes.DaemonAwaited(pid=pid, status=status, finding=finding, patience=patience):
            what = f"{_pid(pid)}{format_status(status)} and left"
            return (
                f"{what} processes behind; {finding}; waiting up to "
                f"{format_duration(patience)} for a valid pidfile"
            )
        case notes.DaemonPidfileOverdue(finding=finding, waited=waited):
            return (
                f"warning: not ready after {format_duration(waited)}: {finding}; still waiting "
                "(set daemonize = true if the program does not write a pidfile)"
            )
        case notes.DaemonNotReady():
            return _not_ready(note)
        case notes.DaemonMoved(old=old, new=new, why=why):
            return f"main pid changed from {old} to {new}: {why}"
        case notes.DaemonDoubted(pid=pid, finding=finding, renamed=renamed):
            again = "; rewriting the pidfile" if renamed else ""
            return f"{finding}, but pid {pid} is still running and supervised{again}"
        case notes.DaemonLeft(pid=pid, why=why, signal=signal):
            who = f", pid {pid}" if pid else ""
            told = "" if signal is None else f", notified with {format_signal(signal)}"
            return f"{why}: left running{who}{told}"
        case notes.DaemonReaped(pid=pid, status=status):
            return f"exit status received late: pid {pid} {format_status(status)}"
        case _:
            assert_never(note)


def _not_ready(note: notes.DaemonNotReady) -> str:
    if note.launcher is not None:
        launcher = f"the start command {format_status(note.launcher)}"
    elif note.left:
        launcher = "the start command is still running"
        if note.finding.endswith(notes.PIDFILE_MISSING):
            launcher += " (set daemonize = true to let lowsuper write the pidfile)"
    else:
        launcher = "no process is running"
    after = "stopping its remaining processes" if note.left else _next_start(note.retry)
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
        part = "" if was_it else "; one of its other processes was killed"
        what = f"{what}{part}: out of memory ({note.oom})"
    if note.left:
        return f"{what} and left processes behind; stopping them"
    if note.control:
        return f"{what}; shutting down because this is a control daemon"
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
            return f"{why} again: sending SIGKILL to all stopping daemons"
        case notes.MasterReloads(why=why, brutal=brutal):
            how = " without a graceful stop" if brutal else ""
            return f"{why}: reloading{how}; restarting all plain daemons"
        case notes.MasterApplies():
            return _applies(note)
        case notes.MasterReloaded(took=took):
            return f"reloaded in {format_duration(took)}"
        case notes.LegionSays(legion=legion, text=text):
            return f"legion {legion}: {text}"
        case notes.LegionLost(legion=legion, why=why, count=count):
            return f"legion {legion}: {why}: stopping {_daemons(count)}"
        case notes.MasterThrottles(action=action, delay=delay):
            return f"{action}: triggered too often; delayed by {format_duration(delay)}"
        case notes.MasterIgnores(what=what, reason=reason):
            return f"{what}: ignored, {reason}"
        case notes.MasterEnds(code=code):
            return f"shutdown complete; exit status {code}"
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
    return f"apply: {'; '.join(parts) or 'no daemons changed'}"


def _hook_failed(note: notes.HookFailed) -> str:
    if note.problem:
        how = note.problem
    else:
        how = "could not be started" if note.status < 0 else format_status(note.status)
    return f"{note.option}: {note.text}: {how}{'; giving up' if note.fatal else ''}"


def _daemons(count: int) -> str:
    return f"{count} daemon{'' if count == 1 else 's'}"


def describe_state(state: State, now: Ns) -> str:  # noqa: C901  # one case per state
    """Summarize a daemon's state for the statistics output."""
    match state:
        case Down():
            return "down"
        case Looking(held=held):
            return "pidfile managed by another master" if held else "checking for a running process"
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
            return f"waiting, retrying in {format_duration(max(0, until - now))}"
        case Over(outcome=outcome, status=status):
            how = "never ran" if status is None else format_status(status)
            return f"{outcome}, {how}"
        case _:
            assert_never(state)


def count_misses(count: int) -> str:
    """Describe the number of consecutive failed health checks."""
    return "last health check failed" if count == 1 else f"last {count} health checks failed"


def describe_past(restarts: int, status: int | None, ago: Ns | None, oom: str) -> str:
    """Summarize a daemon's restarts and last exit for the statistics output.

    Args:
        restarts: The number of automatic restarts.
        status: The last wait status, or None if unknown.
        ago: The time since the last exit, or None if no process has exited.
        oom: The memory limit that caused an OOM kill, or "".
    """
    count = "no restarts" if not restarts else f"{restarts} restart{'s' if restarts > 1 else ''}"
    if ago is None:
        return count
    why = f", out of memory ({oom})" if oom else ""
    return f"{count}; last exit {format_duration(ago)} ago: {format_status(status)}{why}"
