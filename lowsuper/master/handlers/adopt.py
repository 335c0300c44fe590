"""The `adopt` request, which makes a running process the main process of a smart daemon."""

from __future__ import annotations

from lowsuper.control.protocol import (
    FAILED,
    NOT_PERMITTED,
    NOT_POSSIBLE,
    UNKNOWN_NAME,
    RequestError,
    quote,
    success_response,
)
from lowsuper.control.server import LATER
from lowsuper.core.base.errors import AdoptionError
from lowsuper.core.daemon import Backoff, CheckingPidfile, Down, Finished, Up
from lowsuper.core.master import RUNNING, find_pending
from lowsuper.core.master.conditions import run_of
from lowsuper.core.master.dependencies import Availability, find_unmet_devices
from lowsuper.core.master.disabled import is_disabled
from lowsuper.core.master.verdicts import Goal
from lowsuper.core.report.messages import describe_state
lazy from lowsuper.control.protocol import ControlRequest, ErrorCode
lazy from lowsuper.control.server import ClientConnection, ResponseJob
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.core.supervisor import Supervisor
lazy from lowsuper.master.handlers.context import RequestContext


def adopt(
    request: ControlRequest, connection: ClientConnection, context: RequestContext
) -> ResponseJob:
    """Verify the process named in `request` and adopt it as a smart daemon.

    Raises:
        RequestError: The process was not adopted.
    """
    context.require_running()
    supervisor = context.supervisor
    runs = context.master.runs
    name = request.name
    peer = connection.peer
    if peer.commands is not None:
        raise RequestError(NOT_PERMITTED, "only root and the master's owner may adopt a process")
    spec = supervisor.specs.get(name)
    if spec is None:
        raise RequestError(UNKNOWN_NAME, f"unknown daemon {quote(name)}")
    if spec.pidfile is None:
        reason = f"{name} has no pidfile; only smart daemons can be adopted"
        raise RequestError(NOT_POSSIBLE, reason)
    state = supervisor.states[name]
    if isinstance(state, Up) and state.pid == request.pid:
        yield success_response()
        return
    _require_adoptable(supervisor, spec, state)
    try:
        for _ in runs.request_adoption(spec, request.pid, peer.uid):
            yield b""
        # Race: the daemon's state may have changed during verification.
        state = supervisor.states.get(name, Down())
        _require_adoptable(supervisor, spec, state)
        context.post(connection, "restart" if isinstance(state, Backoff) else "start", name)
        yield LATER
        if find_pending(supervisor.master, name).is_waiting:
            # It waits for `wants` or `after`. Without this request, it would launch a second copy.
            ticket = context.verdicts.open({name: Goal("launch", run_of(state))})
            yield from context.verdicts.wait(ticket, request, connection)
    except AdoptionError as error:
        code: ErrorCode = NOT_PERMITTED if error.is_forbidden else NOT_POSSIBLE
        raise RequestError(code, str(error)) from None
    finally:
        runs.cancel_adoption(name)
    state = supervisor.states.get(name, Down())
    if not isinstance(state, Up) or state.pid != request.pid:
        raise RequestError(FAILED, f"cannot adopt {name}: {context.describe_state(name)}")
    yield success_response()


def _require_adoptable(supervisor: Supervisor, spec: DaemonSpec, state: State) -> None:
    """Raise RequestError unless the daemon is stopped and has all that it requires."""
    master = supervisor.master
    states = supervisor.states
    name = spec.name
    reason = ""
    if master.phase != RUNNING:
        reason = f"the master is {master.phase}; try again"
    elif isinstance(state, CheckingPidfile) and state.locked:
        reason = f"{name}: another master manages its pidfile; send the request to that master"
    elif not isinstance(state, Down | Finished | Backoff):
        reason = f"{name}: {describe_state(state, None)}; run lowsuper stop {name} first"
    elif is_disabled(spec, master.disabled):
        reason = f"{name} is disabled"
    elif devices := find_unmet_devices(spec, master):
        reason = f"{name} is waiting for {', '.join(devices)}"
    else:
        nodes = Availability(supervisor.spec, master, states)
        missing = [x for x in spec.requires if not (x in spec.devices or nodes.is_available(x))]
        if missing:
            reason = (
                f"{name} requires {', '.join(missing)}; run lowsuper start "
                f"{' '.join(missing)} first"
            )
    if reason:
        raise RequestError(NOT_POSSIBLE, reason)
