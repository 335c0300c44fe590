"""Release a client with `no_block` whose `apply` or reload must wait for an earlier change."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from lowsuper.control.protocol import RequestError, success_response
from lowsuper.control.server import PARK
from lowsuper.core.base.units import SECOND
lazy from lowsuper.control.server import ClientConnection, ResponseJob
lazy from lowsuper.linux.loop import EventLoop

GRACE_PERIOD = SECOND  # most delays are shorter, and the client then learns of errors in the file


def respond_if_deferred(
    job: ResponseJob, is_deferred: Callable[[], bool], loop: EventLoop, connection: ClientConnection
) -> ResponseJob:
    """Yield a job's response, or else `queued`. In either case, the job runs to its end."""
    key = "no block", connection.fd
    deadline = loop.now() + GRACE_PERIOD
    try:
        for chunk in job:
            if chunk == PARK and is_deferred():
                if loop.now() >= deadline:
                    break
                loop.set_timer(key, deadline, connection.wake)
            yield chunk
        else:
            return
    finally:
        loop.cancel_timer(key)
    yield success_response(queued=True)
    with suppress(RequestError):  # the log and the list of problems show the failure
        for chunk in job:
            yield b"" if isinstance(chunk, bytes) else chunk
