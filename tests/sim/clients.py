"""An operator whose `apply` and `reload` go through the master's request handlers, and get answers.

`scenario.Operator` only posts the events. Here, the master also records each of its processes.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from types import SimpleNamespace

from lowsuper.control.protocol import ControlRequest, RequestError
from lowsuper.control.server import PARK
from lowsuper.core.events import Boot, HealthCheckResult
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.master.handlers.context import RequestContext
from lowsuper.master.handlers.reload import ReloadHandler
from lowsuper.master.handlers.verdicts import VerdictDesk
from tests.sim import scenario
from tests.sim.exploration import adapter

SUCCEEDED = "succeeded"


@dataclass
class Request:
    """A client's request. Its `answer` is SUCCEEDED, or the reason for a verdict or an error."""

    verb: str
    job: object = None  # produces the response
    response: bytes = b""
    ticket: str = ""
    answer: str = ""
    name: str = ""  # the daemon that the verdict names
    runs: tuple[Run, ...] = ()  # those that were alive and not told to stop at the answer


@dataclass
class Run:
    """A process that the master has started."""

    spec: DaemonSpec
    began: int
    process: object
    is_stopped: bool = False  # the master has signalled it while it was alive

    @property
    def is_alive(self):
        return self.process.alive if self.spec.pidfile else self.process.main


class Desk(adapter.Master):
    """The request handlers of a running supervisor."""

    def __init__(self, supervisor):
        self.supervisor = supervisor
        self.verdicts = VerdictDesk(adapter.LOOP, supervisor)
        self._context = RequestContext(supervisor, self, 0, self.verdicts)
        self.reloads = ReloadHandler(self._context, adapter.WORKERS, None)

    def follow(self, request):
        """Let a request proceed as far as it can."""
        if request.job is not None:
            self._read_response(request)
        ticket = self.verdicts.tickets.get(request.ticket)
        if ticket is not None and not ticket.is_open and self.supervisor.is_drained:
            verdict = self.verdicts.conclude(ticket)
            request.answer = verdict.reason if verdict else SUCCEEDED
            request.name = verdict.name if verdict else ""

    def _read_response(self, request):
        try:
            for chunk in request.job:
                if chunk == PARK:
                    return
                if isinstance(chunk, bytes):
                    request.response += chunk
                else:
                    self.supervisor.process_events()
            response = json.loads(request.response)
        except RequestError as error:
            response = {"ok": False, "error": str(error)}
        request.job = None
        request.ticket = response.get("ticket", "")
        if not request.ticket:
            request.answer = SUCCEEDED if response["ok"] else str(response["error"])


class Master(scenario.Master):
    """Tells the handlers what the real master tells them."""

    def __init__(self, spec, operator):
        super().__init__(spec, operator)
        self.desk = Desk(self.supervisor)
        self.fails_checks = False

    def settle(self):
        if self.supervisor.is_drained and not any(each.job for each in self.operator.requests):
            return  # for speed: nothing has happened since the last audit
        super().settle()
        self.desk.reloads.on_settled()
        for request in self.operator.requests:
            if not request.answer:
                self.desk.follow(request)
                self.desk.verdicts.on_settled()
                self.desk.follow(request)
                request.runs = self.operator.list_running()
        if not self.supervisor.is_drained:
            self.settle()

    def spawn(self, spec, run):
        failure = super().spawn(spec, run)
        if spec.pidfile:
            process = self.host.processes[self.governor.lives[spec.name].launched]
        else:
            process = self.live[spec.name]
        self.operator.runs.append(Run(spec, self.time, process))
        return failure

    def signal(self, name, run, signal, **options):
        self._note_stop(name, run)
        super().signal(name, run, signal, **options)

    def signal_main(self, name, run, signal):
        self._note_stop(name, run)
        super().signal_main(name, run, signal)

    def _note_stop(self, name, run):
        smart = self.governor.life_of(name, run)
        process = self.host.main(smart.path) if smart else self.live.get(name)
        for each in self.operator.runs:
            each.is_stopped |= each.process is process and each.is_alive

    def post(self, name, event):
        if self.fails_checks and type(event) is HealthCheckResult:
            event = event.replace(detail="sick")
        super().post(name, event)

    def on_state_changed(self, name, state):
        super().on_state_changed(name, state)
        self.desk.verdicts.tickets.on_entered(name, state)
        self.desk.reloads.on_state_change(name, state)

    def on_daemon_removed(self, name):
        super().on_daemon_removed(name)
        self.desk.verdicts.tickets.on_changed(name)

    def log_event(self, event):
        super().log_event(event)
        self.desk.reloads.on_log_event(event)

    def load_config(self, *, incremental):
        self.desk.reloader = SimpleNamespace(applies=incremental)
        self.desk.reloads.on_loading()
        super().load_config(incremental=incremental)

    def activate_config(self, spec, differences):
        yield from super().activate_config(spec, differences)
        if differences is not None:
            self.desk.verdicts.on_loaded(spec)
            self.desk.reloads.on_loaded(spec, differences, [])


class Operator(scenario.Operator):
    """Keeps the `requests` that it has made, and the `runs` of all its masters."""

    def __init__(self):
        super().__init__()
        self.requests, self.runs = [], []

    def edit(self, edits):
        """Edit the file, and return its configuration."""
        return self._edit(edits)

    def list_running(self):
        return tuple(each for each in self.runs if each.is_alive and not each.is_stopped)

    def boot(self, edits):
        if self.master is not None:
            self.master.kill_master()
        self.master = Master(self._edit(edits), self)
        self.master.ask(Boot())

    def apply(self, edits):
        self._request("apply", edits)

    def reload(self, edits):
        self._request("reload", edits)

    def sighup(self, edits):
        super().reload(edits)

    def _request(self, verb, edits):
        self.master.next_spec = self._edit(edits)
        handle = getattr(self.master.desk.reloads, verb)
        job = handle(ControlRequest(verb), adapter.CONNECTION())
        self.requests.append(Request(verb, job))

    def reexec(self, _):
        old = self.master.desk
        if any(each.job for each in self.requests) or super().reexec(_) == "busy":
            return "busy"
        desk = self.master.desk = Desk(self.master.supervisor)
        desk.verdicts.resume(json.loads(json.dumps(old.verdicts.save_state())))
        desk.reloads.unproven.resume(old.reloads.unproven.save_state())
        return None
