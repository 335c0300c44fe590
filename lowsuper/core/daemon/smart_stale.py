"""The wait for a launch to rewrite a pidfile that already contained the right pid.

Pids repeat after a reboot and in a restarted container, so such a file proves no readiness. Its
process may be serving all the same. The daemon is therefore Up, and only its readiness is delayed.
"""

from __future__ import annotations

from lowsuper.core.base.units import SECOND, Ns
from lowsuper.core.events import (
    FindRunning,
    LookupFailed,
    ProcessFound,
    ProcessNotFound,
    Ready,
    SetTimer,
    TimerExpired,
)
lazy from lowsuper.core.daemon import running
lazy from lowsuper.core.daemon.smart_checking import next_check, start_deadline
lazy from lowsuper.core.daemon.states import AwaitingPidfile, Up
lazy from lowsuper.core.daemon.transitions import Result
lazy from lowsuper.core.events import DaemonEvent
lazy from lowsuper.core.spec.model import DaemonSpec

STALE_TIMEOUT = 10 * SECOND  # limited, because gunicorn keeps a file that has its own pid
STALE_DETAIL = "its pidfile was left by the previous run, which had the same pid"


def stale_deadline(spec: DaemonSpec, state: AwaitingPidfile) -> Ns:
    """Return until when a pidfile from before the launch does not make a daemon ready, or 0."""
    has_probe = spec.ready is not None and spec.ready.kind != "pidfile"
    # With `ns_pid`, the file is not even read until `freq` has passed; see `pidfile.manager`.
    if has_probe or spec.daemonize or spec.ns_pid or state.was_ready:
        return 0
    # A late report of the start command's exit interrupts the wait, but does not end or extend it.
    return state.started_at + min(STALE_TIMEOUT, spec.start_timeout or STALE_TIMEOUT)


def step_stale(spec: DaemonSpec, state: Up, event: DaemonEvent, now: Ns) -> Result | None:
    """Handle an event during the wait; return None if the wait makes no difference to it."""
    is_over = now >= state.stale_until
    match event:
        case TimerExpired() if now < event.extended_until:
            return None
        case TimerExpired():
            return state, (FindRunning(state.run),)
        case ProcessFound() if event.pid == state.pid and (is_over or not event.is_stale):
            return running.step(spec, state, Ready(state.run), now)
        case ProcessNotFound() | LookupFailed():  # the launch has removed the file, for example
            state = state.replace(detail=event.detail)
            deadline = start_deadline(spec, state.since)
            if deadline is None or now < deadline:
                at = next_check(spec, state.since, now + spec.freq)
            elif isinstance(event, LookupFailed):  # no evidence against the daemon
                at = now + spec.freq
            else:
                return running.step(spec, state, TimerExpired(state.run), now)
            return state, (SetTimer(state.run, at),) if is_over else ()
        case _:
            return None
