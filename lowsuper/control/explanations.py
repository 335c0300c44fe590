"""Pure functions that explain what will happen to a daemon, in the sentences of `lowsuper why`."""

from __future__ import annotations

from collections.abc import Sequence

from lowsuper.core.base.units import format_duration
from lowsuper.core.daemon import (
    Backoff,
    Down,
    Finished,
    Starting,
    Stopping,
)
from lowsuper.core.daemon.transitions import decide_restart, follows_restart_policy
from lowsuper.core.master.pending import find_retry_command
from lowsuper.core.spec.command import stays_under_shell
from lowsuper.core.spec.model import ON_DEMAND, is_alias, matches_codes
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.master import MasterState
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.legion.messages import LegionStatus

SYSLOG_PATH = "/dev/log"


def explain_next_action(
    spec: DaemonSpec,
    state: State,
    now: Ns,
    *,
    waiting: bool,
    held: bool,
    left_out: bool = False,
    disabled: bool = False,
    missing: Sequence[tuple[str, str]] = (),
    standby_reason: str = "",
    has_resigned: bool = False,
    next_run: str = "",
    awaits_release: bool = False,
) -> str:
    """Explain whether and when a daemon will start again, for `lowsuper why`.

    Args:
        now: The current time, CLOCK_MONOTONIC.
        waiting: The daemon is waiting for its dependencies.
        held: An operator stopped the daemon.
        left_out: The operator did so with `run --only`.
        missing: The name and state description of each dependency that is not ready.
        standby_reason: The result of `explain_standby`, or "".
        has_resigned: This node has resigned from the daemon's legion.
        next_run: The formatted time of the next scheduled run, or "".
        awaits_release: The job skips that run unless its release has been accepted.
    """
    is_idle = isinstance(state, Down | Finished)
    may_start = not (held or standby_reason)
    if disabled and is_idle:
        return "disabled by an operator, even after a reboot; use lowsuper enable to start it"
    if left_out and is_idle:
        return "left out by an operator with run --only; use lowsuper start to start it"
    legion_note = ""
    if standby_reason:
        legion_note = f"; it then {standby_reason}"
    elif spec.legion is not None:
        legion_note = (
            f"; this node remains the lord of legion {spec.legion}, "
            "so no other node runs the daemon"
        )
    if missing and may_start and isinstance(state, Down | Backoff):
        return _explain_wait(spec, missing) + legion_note
    if next_run and may_start and is_idle:
        return _explain_next_run(next_run, awaits_release=awaits_release)
    if standby_reason and is_idle and (has_resigned or not held):
        return standby_reason
    return _explain_state(spec, state, now, legion_note, waiting=waiting, held=held)


def _explain_next_run(time: str, *, awaits_release: bool) -> str:
    if awaits_release:
        return "its runs wait until a deployment of its release has succeeded"
    return f"next run at {time}; use lowsuper start to run it now"


def _explain_wait(spec: DaemonSpec, missing: Sequence[tuple[str, str]]) -> str:
    names = " and ".join(name for name, _ in missing)
    reason = "; ".join(f"{name}: {description}" for name, description in missing)
    dependencies = {*spec.requires, *spec.wants, *spec.after}
    if dependencies.isdisjoint(name for name, _ in missing):  # such as one that must exit
        return f"waits for {names} ({reason})"
    verb = "are" if len(missing) > 1 else "is"
    return f"starts when {names} {verb} ready ({reason})"


def _explain_state(  # noqa: C901, PLR0911, PLR0912  # one case per state
    spec: DaemonSpec, state: State, now: Ns, legion_note: str, *, waiting: bool, held: bool
) -> str:
    """Explain what follows from a daemon's own state, when nothing else delays its start."""
    is_listening = spec.start == ON_DEMAND and not (held or waiting)
    match state:
        case Backoff(until=until, spawns=spawns):
            delay = format_duration(max(0, until - now))
            cause = f", after {spawns} short-lived run(s)" if spawns else ""
            return f"restarts in {delay}{cause}"
        case Down() | Finished(outcome="exited") if is_listening:
            return "starts when a client connects"
        case Finished(outcome="done"):
            return "completed successfully; will not restart automatically"
        case Finished(outcome="failed") if spec.refusal:
            return "failed; correct its configuration, then use lowsuper apply"
        case Finished(outcome="failed"):
            advice = "use lowsuper reset-failed or lowsuper start to clear this state"
            return f"failed{legion_note}; {advice}"
        case Finished(status=status):
            is_listed = matches_codes(status, spec.no_restart_codes)
            rule = (
                "its exit status is in no_restart_codes"
                if is_listed
                else f"restart = {spec.restart}"
            )
            return f"will not restart automatically ({rule}){legion_note}"
        case Down() if held:
            return f"stopped by an operator; use lowsuper start to start it again{legion_note}"
        case Down() if waiting:
            dependencies = ", ".join((*spec.requires, *spec.wants, *spec.after))
            return (
                f"starts when its dependencies are ready: {dependencies}"
                if dependencies
                else "starts soon"
            )
        case Down():
            return "no start has been requested"
        case Starting(command=key) | Stopping(command=key) if key:
            return f"waiting for {key} to finish{_explain_after_stop(spec, state, now)}"
        case Stopping(deadline=deadline, killed=killed):
            signal = "stopsignal" if state.escalates else "SIGKILL"
            remaining = format_duration(max(0, deadline - now))
            progress = "SIGKILL was sent" if killed else f"{signal} follows in {remaining}"
            return f"stopping; {progress}{_explain_after_stop(spec, state, now)}"
        case _ if spec.kind == "oneshot" and not (spec.control or is_alias(spec)):
            return f"running or starting; on failure: restart = {spec.restart}"
        case _:
            on_exit = "the master shuts down" if spec.control else f"restart = {spec.restart}"
            on_exit = "this previous instance is discarded" if is_alias(spec) else on_exit
            return f"running or starting; on exit: {on_exit}"


def explain_rollout(spec: DaemonSpec, stage: str | None, master: MasterState) -> str | None:
    """Explain a daemon's part in an unfinished deployment; return None if it has none."""
    name = spec.name
    deployment = master.deployment
    old = [alias for owner, alias in deployment.old_instances if owner == name]
    serves = f"; the previous process runs as {', '.join(old)}" if old else ""
    advice = f"; fix or revert the release, then run lowsuper {find_retry_command(master, spec)}"
    if stage == "failed" and old and name in deployment.on_trial:
        advice = "; a retry that succeeds will replace it"
    if any(each.name == name and each.is_outage for each in deployment.inquiries):
        return f"the health check fails without it too; it starts when that passes again{serves}"
    if name in deployment.rejected:
        stage = "failed"
        serves = f", and stays down while its socket is served{serves}"
    texts = {
        "queued": "waiting for its turn in a rolling restart",
        "active": f"checking that the new process starts and stays up{serves}",
        "failed": f"the new release has failed{serves}{advice}",
        "unconfirmed": f"the new release has failed in another replica{serves}{advice}",
        "reverted": f"the new release has failed, and the previous settings are back{advice}",
        "skipped": f"still on the previous release after a failed deployment{advice}",
    }
    return None if stage is None else texts[stage]


def explain_silence(
    spec: DaemonSpec, no_lines: str | None, syslog_socket: str | None, *, has_receiver: bool
) -> str | None:
    """Explain why a failed daemon has no output.

    Args:
        no_lines: The reason why its log cannot be read, or None if the log is empty.
        has_receiver: SYSLOG_PATH exists.
    """
    if no_lines is not None:
        is_discarded = syslog_socket and spec.log and spec.log.kind == "null"
        return f"{no_lines}, and so are its syslog messages" if is_discarded else no_lines
    if has_receiver:
        return None
    advice = f"set syslog-socket = {SYSLOG_PATH} in [lowsuper]"
    if syslog_socket == SYSLOG_PATH:
        advice = "the master's log says why syslog-socket has failed"
    return f"none; the daemon may log through syslog, but {SYSLOG_PATH} does not exist; {advice}"


def explain_session_error(spec: DaemonSpec, lines: Sequence[str]) -> str:
    """Return advice if the output shows a call that a session leader may not make, or else ""."""
    text = "\n".join(lines).lower()  # a traceback has the call and the error on separate lines
    has_call = any(call in text for call in ("setpgid", "setpgrp", "setsid"))
    if not (has_call and "not permitted" in text) or stays_under_shell(spec.command):
        return ""
    command = "sh -c 'PROGRAM; exit'" if spec.expand_command else "PROGRAM; exit $?"
    return (
        "each daemon leads a session, as under systemd, so setpgid(2) and setsid(2) fail; "
        f"to run it below a shell, write command = {command} (without keep_children)"
    )


def _explain_after_stop(spec: DaemonSpec, state: State, now: Ns) -> str:
    """Return a suffix that says whether a daemon that is stopping after a failure will restart."""
    if not isinstance(state, Stopping) or not follows_restart_policy(spec, state):
        return ""
    is_final = decide_restart(spec, state, now).delay is None
    return "; lowsuper will not retry" if is_final else "; lowsuper will then retry"


def explain_standby(legion: str, view: LegionStatus | None, failed: Sequence[str] = ()) -> str:
    """Explain that a daemon cannot start until this node is the lord of its legion.

    Args:
        view: The legion agent's latest report, or None before the first report.
        failed: The daemons whose failure made this node resign.
    """
    text = f"starts when this node becomes the lord of legion {legion}"
    if failed:
        text = (
            f"this node resigned as the lord of legion {legion} because {', '.join(failed)} "
            f"failed; use lowsuper reset-failed {' '.join(failed)} to make it a candidate again"
        )
    if view is None:
        return text
    if view.state == "lord" and not failed:
        return (
            f"starts when the hooks of legion {legion} have finished (see legion-lord); "
            "this node is the lord, so no other node runs the daemon"
        )
    lord = next((node.name for node in view.nodes if node.uuid == view.lord), "")
    if lord:
        return f"{text} (current lord: {lord})"
    return f"{text} (no lord: {view.note})" if view.note else text
