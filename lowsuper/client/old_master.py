"""Stand in for the verdict of a master that still runs 1.8.0, which gives none.

What succeeded with that release's client must succeed here. It can go once that release is no
longer supported.
"""

from __future__ import annotations

from time import monotonic, sleep

from lowsuper.client.connection import PROGRESS_INTERVAL, ClientError, WaitTimeoutError
from lowsuper.client.daemon import Daemon

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from contextlib import AbstractContextManager
    from typing import Any, Protocol

    from lowsuper.client.daemon import Fields

    class Master(AbstractContextManager[object], Protocol):
        """The part of `client.master.Client` that this module uses."""

        def status(self) -> dict[str, Daemon]:
            """Return the status of all daemons, keyed by name."""

        def request_wait(self, fields: Fields, tell: None) -> Fields:
            """Send a `wait` request."""


INTERVAL = 0.05  # seconds between queries
GRACE = 2.0  # seconds; a busy master shows "stopped" between "waiting" and "starting"
_DOWN = ("stopped", "failed", "done", "scheduled", "listening")


def poll_verdict(
    master: Master,
    response: Mapping[str, Any],
    end: float | None,
    on_progress: Callable[[list[Daemon]], None] | None,
    *,
    do: str,
) -> None:
    """Wait until the request `do` has succeeded, or raise the error of a newer master."""
    tracker = _Stop(response) if do == "stop" else _Start(response, do)
    report_at = monotonic() + PROGRESS_INTERVAL
    while True:
        asked_at = monotonic()
        pending = tracker.find_pending(master)
        if pending is None:
            return
        if end is not None and monotonic() >= end:
            texts = "; ".join(f"{each.name}: {each.words}" for each in pending)
            answer = {"daemons": [vars(each) for each in pending]}
            raise WaitTimeoutError("timeout", f"timed out: {texts}", answer)
        if on_progress is not None and monotonic() >= report_at:
            on_progress(pending)
            report_at = monotonic() + PROGRESS_INTERVAL
        # The status of many daemons is costly, and the master needs its time to start them.
        sleep(max(INTERVAL, min(monotonic() - asked_at, PROGRESS_INTERVAL)))


class _Stop:
    """Uses `wait`, since the permission to stop daemons does not include `status`."""

    def __init__(self, response: Mapping[str, Any]) -> None:
        self._names = list(response["names"])
        self._runs = dict(response["runs"])

    def find_pending(self, master: Master) -> list[Daemon] | None:
        while self._names:
            try:
                master.request_wait(
                    {"names": self._names[-1:], "for": "stopped", "timeout": 0.2}, None
                )
            except WaitTimeoutError as error:
                pending = [Daemon(fields) for fields in error.answer.get("daemons", ())]
                for each in pending:
                    if each.run > self._runs.setdefault(each.name, each.run) and each.is_active:
                        raise _verdict("started", each, "another request has started it") from None
                return pending
            except ClientError as error:
                if error.code != "unknown-name":  # a removed daemon vanishes when it exits
                    raise
            self._names.pop()
        return None


class _Start:
    """Follows a daemon from run to run, until one is ready."""

    def __init__(self, response: Mapping[str, Any], do: str) -> None:
        self._do = do
        self._past: dict[str, int] = dict(response["runs"])
        self._on_trial = response.get("on_trial")  # None: all daemons
        self._ready_runs: dict[str, int] = {}  # those that were seen waiting for `min_uptime`
        self._idle_since: dict[str, float] = {}
        self._is_quiet = False  # no daemon is on its way, so none can be waiting for another

    def find_pending(self, master: Master) -> list[Daemon] | None:
        daemons = master.status()
        self._is_quiet = not any(map(_is_busy, daemons.values()))
        pending = []
        for name in list(self._past):
            if name not in daemons:
                raise ClientError("failed", f"{name} was removed from the configuration")
            if self._is_up(daemons[name]):
                del self._past[name]
            else:
                pending.append(daemons[name])
        return pending or None

    def _is_up(self, daemon: Daemon) -> bool:
        name = daemon.name
        has_run = daemon.run > self._past[name]
        stage = daemon.rollout if self._on_trial is None or name in self._on_trial else None
        is_idle = daemon.state in _DOWN or bool(daemon.blocked_by)
        if self._do == "try-restart" and is_idle and not (has_run or stage):
            return True  # it was not running
        if stage == "failed" or (stage == "skipped" and self._on_trial is None):
            raise _verdict("trial", daemon)
        if stage in ("queued", "active") and not daemon.blocked_by:
            return False  # the trial decides
        self._check_crash(daemon, has_run=has_run)
        is_proven = daemon.ready and not daemon.min_uptime_until
        has_ended = daemon.state == "stopped" and daemon.exit and daemon.exit.after is not None
        if self._is_new(daemon) and (is_proven or (self._do == "launch" and has_ended)):
            return True
        self._check_idle(daemon, is_idle=is_idle or self._is_quiet)
        return False

    def _check_crash(self, daemon: Daemon, *, has_run: bool) -> None:
        """Raise ClientError if the new process has ended before it proved itself."""
        name = daemon.name
        if daemon.min_uptime_until and self._is_new(daemon):
            self._ready_runs.setdefault(name, daemon.run)
        has_crashed = daemon.state == "backoff" and (has_run or name in self._ready_runs)
        # 1.8.0 does not tell a crash from a restart, so this errs on the side of failure.
        if has_crashed or daemon.run > self._ready_runs.get(name, daemon.run):
            raise _verdict("run", daemon)

    def _is_new(self, daemon: Daemon) -> bool:
        return self._do in ("start", "launch") or daemon.run > self._past[daemon.name]

    def _check_idle(self, daemon: Daemon, *, is_idle: bool) -> None:
        """Raise ClientError if a daemon has been unchanged for too long to be on its way."""
        now = monotonic()
        if not is_idle:
            self._idle_since.pop(daemon.name, None)
        elif (
            daemon.state == "failed" or now - self._idle_since.setdefault(daemon.name, now) > GRACE
        ):
            if daemon.ready:
                raise _verdict("cancelled", daemon, "another request has cancelled its restart")
            raise _verdict("blocked" if daemon.blocked_by else "run", daemon)


def _is_busy(daemon: Daemon) -> bool:
    is_resting = daemon.state in _DOWN or (daemon.ready and not daemon.min_uptime_until)
    return not is_resting or daemon.rollout in ("queued", "active")


def _verdict(reason: str, daemon: Daemon, text: str = "") -> ClientError:
    answer = {"verdict": "failed", "reason": reason, "name": daemon.name, "daemons": [vars(daemon)]}
    return ClientError("failed", f"{daemon.name}: {text or daemon.words}", answer)
