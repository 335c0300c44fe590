"""Keep the output of failed runs, and explain it for `why`."""

from __future__ import annotations

import os
from collections.abc import Generator
from time import monotonic_ns, time_ns

from lowsuper.control import describe
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Stopping, Up
from lowsuper.core.daemon.transitions import ONESHOT
from lowsuper.core.master.conditions import is_inactive, is_serving, is_start_pending
from lowsuper.core.master.pending import find_serving_old_instances
from lowsuper.core.report.log_events import DaemonStopped, RecoveryStarted, StartFailed
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.lifecycle import PRE_START
from lowsuper.core.spec.model import has_succeeded, matches_codes
from lowsuper.log.master import format_rfc3339
from lowsuper.master.handlers.follow import OutputReader, with_stderr_log
lazy from lowsuper.control import explanations
lazy from lowsuper.control.probe_advice import explain_redirect, explain_refusal, explain_unproven
lazy from lowsuper.control.server import ClientConnection
lazy from lowsuper.core.base.output_text import MAX_BYTES, bound
lazy from lowsuper.core.base.serialize import find_classes, from_plain, to_plain
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.report.log_events import LogEvent
lazy from lowsuper.core.saved_state import SavedFailure, SavedFailures
lazy from lowsuper.core.spec import model, publish, values
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.master.handlers.bind_errors import explain_own_bind
lazy from lowsuper.master.handlers.context import RequestContext
lazy from lowsuper.master.handlers.failure_marks import FailedOutput, load_output

WHY_LOG_TIMEOUT: Ns = 3 * SECOND


class FailureReporter:
    """Remembers where each daemon has failed, and supplies the fields of `why` about that."""

    def __init__(self, context: RequestContext, output: OutputReader) -> None:
        self._context = context
        self._supervisor = context.supervisor
        self._master = context.master
        self._output = output
        self._failed_runs: dict[str, tuple[DaemonSpec, FailedOutput]] = {}
        self._refusals: dict[str, str] = {}  # the advice on the probes of the last failed run

    def on_log_event(self, name: str, event: LogEvent) -> None:
        """Mark a failure that later output would bury."""
        if describe.is_fault(event):
            self._refusals[name] = self._explain_probes(name, with_redirects=False)
            is_on_trial = name in self._supervisor.master.deployment.on_trial
            if is_on_trial or self._is_retried(name) or self._shares_log(name):
                self._mark_failure(name)
        elif type(event) is RecoveryStarted:
            # A mark from before the stop signal is better, since the stop may print many lines.
            marked = self._failed_runs[name][1].pid if name in self._failed_runs else None
            if not marked or marked != self._find_pid(name):
                self._mark_failure(name)
        elif type(event) is DaemonStopped and name in self._failed_runs:
            spec, output = self._failed_runs[name]
            if output.pid and output.pid == event.pid:
                mark = self._output.mark(spec, format_rfc3339(time_ns()))
                self._failed_runs[name] = spec, output.replace(pid=None, stopped=mark)

    def read_output(
        self, spec: DaemonSpec, connection: ClientConnection
    ) -> Generator[bytes | int, None, tuple[list[str], str | None]]:
        """Return the fields `lines` and `no_lines`."""
        return self._read_output(spec, connection, of_failure=self._is_failure_buried(spec.name))

    def describe_failed_attempt(
        self, spec: DaemonSpec, connection: ClientConnection
    ) -> Generator[bytes | int, None, dict[str, object]]:
        """Return the field for the failure that the retry of a oneshot would otherwise hide."""
        history = self._master.histories.get(spec.name)
        events = () if history is None else history.events
        faults = [event for _, event in events if describe.is_fault(event)]
        if not (faults and self._is_retried(spec.name)):
            return {}
        lines, _ = yield from self._read_output(spec, connection, of_failure=True)
        failure = self.hide_private(spec.name, describe.failure_text(faults[-1]))
        return {"failed_attempt": {"failure": failure, "lines": lines}}

    def hide_private(self, name: str, failure: str | None) -> str | None:
        """Mask private text of a daemon's running and configured settings, which can differ."""
        specs = self._supervisor.specs.get(name), self._supervisor.table.configured.get(name)
        return failure and describe.hide_private(failure, *filter(None, specs))

    def advise(self, spec: DaemonSpec, lines: list[str]) -> dict[str, str]:
        """Return the field `advice` if the output of a failed run shows a known mistake."""
        if not self._is_failing(spec.name):
            return {}
        advice = ""
        if spec.listen:
            advice = explain_own_bind(spec, lines)
        advice = advice or explanations.explain_session_error(spec, lines)
        return {"advice": advice} if advice else {}

    def advise_on_probes(self, name: str, stage: str | None) -> dict[str, str]:
        """Return the field `advice` if a probe may have missed a daemon that works."""
        # A failed command quotes the advice, and a redirect is never the cause of a failure.
        state = self._supervisor.states[name]
        is_well = stage is None and is_serving(state)
        advice = self._explain_probes(name, with_redirects=is_well)
        if stage in ("failed", "reverted"):  # the response then describes that failure
            advice = self._refusals.get(name, advice)
        if not (advice or is_well):
            history = self._master.histories.get(name)
            advice = explain_unproven(self._supervisor.specs[name], state, history, monotonic_ns())
        return {"advice": advice} if advice else {}

    def explain_silence(self, spec: DaemonSpec, no_lines: str | None) -> str | None:
        """Return the field `no_lines`, which for a failed program also covers syslog(3)."""
        history = self._master.histories.get(spec.name)
        if history is None or not self._is_failing(spec.name):
            return no_lines
        failure = history.failure
        status = None if history.exit is None else history.exit.status
        is_clean = history.exit is not None and has_succeeded(spec, status)
        is_expected = spec.kind == ONESHOT or matches_codes(status, spec.no_restart_codes)
        is_setup_error = isinstance(failure, StartFailed) and failure.step != PRE_START
        if is_setup_error or (is_clean and failure is None and is_expected):
            return no_lines
        socket = self._supervisor.spec.syslog_socket
        has_receiver = os.path.exists(explanations.SYSLOG_PATH)
        return explanations.explain_silence(spec, no_lines, socket, has_receiver=has_receiver)

    def save_state(self) -> SavedFailures:
        """Return the state for `resume`, without the daemons that have been removed."""
        specs = self._supervisor.specs
        runs: dict[str, SavedFailure] = {}
        for name in self._failed_runs.keys() & specs.keys():
            spec, output = self._failed_runs[name]
            runs[name] = {
                "spec": to_plain(spec),
                "failed": output.failed.save(),
                "pid": output.pid,
                "stopped": None if output.stopped is None else output.stopped.save(),
            }
        refusals = {name: text for name, text in self._refusals.items() if name in specs}
        return {"runs": runs, "refusals": refusals}

    def resume(self, saved: SavedFailures) -> None:
        """Take over the failures that the previous program has marked."""
        self._refusals = saved["refusals"]
        classes = find_classes((model, publish, values))
        for name, each in saved["runs"].items():
            self._failed_runs[name] = from_plain(each["spec"], classes), load_output(each)

    def _mark_failure(self, name: str) -> None:
        spec = self._supervisor.specs[name]
        mark = self._output.mark(spec, format_rfc3339(time_ns()))
        self._failed_runs[name] = spec, FailedOutput(mark, self._find_pid(name))

    def _find_pid(self, name: str) -> int | None:
        state = self._supervisor.states.get(name)
        return state.pid if isinstance(state, Up | Stopping) else None

    def _is_failing(self, name: str) -> bool:
        """Return whether a daemon has exited by itself or failed, and has not recovered."""
        history = self._master.histories.get(name)
        if history is None:
            return False
        state = self._supervisor.states[name]
        has_exited = history.exit is not None and history.exit.age is not None
        is_repaired = isinstance(state, Up) and state.ready and not state.confirm_at
        is_failing = (has_exited or history.failure is not None) and not is_repaired
        return is_failing or self._is_failure_buried(name)

    def _explain_probes(self, name: str, *, with_redirects: bool) -> str:
        state = self._supervisor.states.get(name)
        if state is None or not (statuses := self._master.runs.http_statuses(name, state.run)):
            return ""
        spec = self._supervisor.specs[name]
        redirect = explain_redirect(spec, statuses) if with_redirects else ""
        return explain_refusal(spec, statuses) or redirect

    def _is_failure_buried(self, name: str) -> bool:
        """Return whether the latest output of a failed deployment is that of the old version."""
        stage = self._context.find_rollout_stage(name)
        return stage == "reverted" or (stage == "failed" and self._shares_log(name))

    def _shares_log(self, name: str) -> bool:
        """Return whether a daemon in a deployment has its log in common with a serving process."""
        supervisor = self._supervisor
        if self._context.find_rollout_stage(name) is None:
            return False
        if name in find_serving_old_instances(supervisor.master, supervisor.states):
            return True
        log = supervisor.specs[name].log
        if log is None or log.kind != "file":  # each replica has its own ring buffer
            return False
        siblings = index_of(supervisor.spec).siblings(name) - {name}
        serving = (each for each in siblings if is_serving(supervisor.states.get(each)))
        return any(supervisor.specs[each].log == log for each in serving)

    def _is_retried(self, name: str) -> bool:
        """Return whether a oneshot has failed, and its restart policy has taken over."""
        if name not in self._supervisor.master.failed_oneshots:
            return False
        state = self._supervisor.states.get(name)
        return not (is_inactive(state) or is_start_pending(state))

    def _read_output(
        self, spec: DaemonSpec, connection: ClientConnection, *, of_failure: bool
    ) -> Generator[bytes | int, None, tuple[list[str], str | None]]:
        """Return the lines for `why`: the latest, or those of the run that has failed."""
        history = self._master.histories.get(spec.name)
        since = ""
        until = None
        if history is not None and (exited_at := describe.find_exit_before_failure(history)):
            since = format_rfc3339(time_ns() - monotonic_ns() + exited_at)
        if of_failure and spec.name in self._failed_runs:
            name = spec.name
            spec, until = self._failed_runs[name]
            is_retry = self._context.find_rollout_stage(name) == "failed" and not self._is_retried(
                name
            )
            if pid := self._find_pid(name):
                until = until.replace(is_running=is_retry or pid == until.pid)
        read = self._output.read_last
        lines, no_lines = yield from read(spec, connection, WHY_LOG_TIMEOUT, since, until)
        if (errors := with_stderr_log(spec)) is spec:
            return lines, no_lines
        until = until and until.in_file()
        more, _ = yield from read(errors, connection, WHY_LOG_TIMEOUT, since, until)
        if lines and more:
            lines = bound(lines, MAX_BYTES // 2)
            more = bound(more, MAX_BYTES // 2)
        return [*lines, *more], None if more else no_lines
