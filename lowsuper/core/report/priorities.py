"""The syslog priorities of log events."""

from __future__ import annotations

from lowsuper.core.base.errors import ERROR, INFO, WARNING
from lowsuper.core.report import log_events as events

_ERRORS = (
    *(events.StartFailed, events.StartTimedOut, events.PidfileWaitFailed, events.DaemonFailed),
    *(events.WatchdogExpired, events.HealthCheckFailed, events.ProcessOomKilled),
    *(events.DaemonStuck, events.DaemonCommandFailed, events.HookFailed),
    *(events.RecoveryStarted, events.ReloadFailed),
)
_WARNINGS = (
    *(events.DaemonKilled, events.ShutdownForced, events.SpawnStalled, events.ReadinessOverdue),
    *(events.DependencyUnavailable, events.ScheduledRunSkipped, events.ScheduledRunBlocked),
    *(events.PidfileInUse, events.PidfileOverdue, events.PidfileMismatch),
    *(events.DaemonInBackground, events.WatchLoopDetected, events.LeadershipLost),
    *(events.ActionThrottled, events.RequestIgnored, events.SmartWaitExpired),
    events.ScheduledRunLost,
    events.MainProcessKilled,
    events.LegionLogLine,  # errors and changes of membership, which the agent does not tell apart
)


def priority_of(event: events.LogEvent) -> int:
    """Return ERROR for a failure, WARNING for what may need attention, and otherwise INFO."""
    match event:
        case events.ShutdownCompleted(code=code) if code != 0:
            return ERROR
        case (
            events.DaemonDied(is_failure=True)
            | events.RolloutFinished(succeeded=False)
            | events.ReleaseFinished(outcome="failed")
        ):
            return ERROR
        case events.StartupCompleted() if event.failed:
            return WARNING
        case events.PidfileProblem() if event.retry_delay:
            return WARNING
    if isinstance(event, _ERRORS):
        return ERROR
    return WARNING if isinstance(event, _WARNINGS) else INFO
