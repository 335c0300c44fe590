"""The requests behind `lowsuper exec` (see `process.exec_session`) and `lowsuper enter`."""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.control.permissions import read_user
from lowsuper.control.protocol import (
    FAILED,
    NOT_POSSIBLE,
    RequestError,
    error_response,
    image_env_response,
    quote,
    success_response,
)
from lowsuper.control.server import PARK, SEND_FLAGS
from lowsuper.core.daemon import AwaitingPidfile, Up
from lowsuper.core.master.pending import find_serving_old_instances
from lowsuper.core.spec.replicas import replica_set_of
from lowsuper.linux import unix
from lowsuper.process.plan import UserIdentity
lazy from lowsuper.control.protocol import ControlRequest
lazy from lowsuper.control.server import ClientConnection, ResponseJob
lazy from lowsuper.control.worker import WorkerPool
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.core.supervisor import Supervisor
lazy from lowsuper.jail.accounts import are_files_root_only
lazy from lowsuper.master.handlers.context import RequestContext


def execute(
    request: ControlRequest,
    connection: ClientConnection,
    context: RequestContext,
    workers: WorkerPool,
) -> ResponseJob:
    """Start the command, and send its descriptors with the response."""
    yield from _refresh_user(request, connection, context, workers)
    context.require_running()
    names = yield from context.resolve((request.name,))
    spec = _choose(request.name, names, context.supervisor)
    commands = context.master.runs.get_commands()
    client = read_user(connection.socket, connection.peer)
    session = yield from commands.execute(spec, request, client, connection.wake)
    try:
        while session.is_pending:
            yield PARK
        if session.failure is not None:
            code, message = session.failure
            yield error_response(RequestError(FAILED, f"{spec.name}: {message}"), code=code)
            return
        response = success_response(name=spec.name)
        sent = connection.socket.sendmsg([response], unix.pack_fds(session.fds), SEND_FLAGS)
    finally:
        session.close()
    yield response[sent:]


def _refresh_user(
    request: ControlRequest,
    connection: ClientConnection,
    context: RequestContext,
    workers: WorkerPool,
) -> ResponseJob:
    """Look the command's user up again if the user database has changed.

    The daemon can start, stop or be removed meanwhile, so the caller must choose it afterwards.
    """
    context.require_running()
    names = yield from context.resolve((request.name,))
    spec = _choose(request.name, names, context.supervisor)
    if request.user:
        jail = context.supervisor.spec.jail
        if jail is not None and jail.has_separate_root and not are_files_root_only():
            return  # another user could have changed the IDs
        user, _, group = request.user.partition(":")
        spec = spec.replace(user=user, group=group or None)
    elif isinstance(context.supervisor.states[spec.name], Up | AwaitingPidfile):
        return  # the command joins a run, which keeps the identity of its start
    runs = context.master.runs
    users = runs.users
    if not users.may_differ(spec):
        return

    def look_up() -> dict[str, object]:
        found, _ = users.look_up([spec], runs.spawner.users)
        return {"identities": list(found.values())}

    result = yield from workers.inspect(connection, look_up)
    for uid, gid, groups, name, home in result.get("identities", ()):  # or, as at a start, the old
        users.update_one(spec, UserIdentity(uid, gid, tuple(groups), name, home))


def _choose(pattern: str, names: list[str], supervisor: Supervisor) -> DaemonSpec:
    """Return the selected daemon or, for a replica set, preferably a running replica."""
    specs = supervisor.specs
    states = supervisor.states
    if len(names) != 1 and {replica_set_of(specs[name]) for name in names} != {pattern}:
        raise RequestError(NOT_POSSIBLE, f"{quote(pattern)} must select exactly one daemon")
    for name in names:
        if isinstance(states[name], Up | AwaitingPidfile):
            return specs[name]
    old_instances = find_serving_old_instances(supervisor.master, states)
    for name in names:
        if name in old_instances:  # it serves in place of a new instance that has failed
            return specs[old_instances[name]]
    return specs[names[0]]


def image_env(request: ControlRequest, supervisor: Supervisor) -> ResponseJob:
    """Respond with the variables of the image in whose PID namespace a process runs."""
    for name, spec in supervisor.specs.items():
        state = supervisor.states.get(name)
        if spec.image is not None and isinstance(state, Up) and _are_peers(state.pid, request.pid):
            yield image_env_response(spec.image_env)
            return
    yield image_env_response(())


def _are_peers(first: int, second: int) -> bool:
    with suppress(OSError):
        return os.path.samefile(f"/proc/{first}/ns/pid", f"/proc/{second}/ns/pid")
    return False
