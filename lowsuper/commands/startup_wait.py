"""The wait of the foreground process of `daemonize2`, which asks the master what is pending."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from select import select
from time import monotonic

from lowsuper.client import Client, ClientError
from lowsuper.client.daemon import as_status
from lowsuper.client.startup import abridge
from lowsuper.commands.screen import escape
from lowsuper.commands.subcommands import print_error
from lowsuper.control.discovery import NO_SOCKET
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon.commands import start_timeout
from lowsuper.core.spec.model import starts_with_master
lazy from lowsuper.control.responses import Finding, StatusResponse
lazy from lowsuper.core.spec.model import MasterSpec

POLL_INTERVAL = 0.5  # seconds
NOTICE_DELAY = 5.0  # an ordinary start stays silent, because output can become cron mail
RESPONSE_TIMEOUT = 2.0


def await_startup(spec: MasterSpec, socket_path: str, fd: int) -> bool:
    """Wait until `fd` is readable; return False if the pending daemons run out of time first."""
    times = {x.name: start_timeout(x) / SECOND for x in spec.daemons if starts_with_master(x)}
    began = monotonic()
    named: set[str] = set()
    while not select([fd], [], [], POLL_INTERVAL)[0]:
        elapsed = monotonic() - began
        if socket_path == NO_SOCKET:
            if elapsed < max(times.values(), default=inf):
                continue
            print_error("the daemons have not all started in their time; the master keeps running")
            return False
        status = _request_status(socket_path)
        if status is None:  # as during the setup of a jail
            continue
        pending = list_pending(status)
        if not pending and _report_stuck(status):
            return False
        # A daemon with a short time must be named before its start fails.
        due = [x for x in pending if elapsed >= min(NOTICE_DELAY, times.get(x["subject"], inf) / 2)]
        if new := [each for each in due if each["subject"] not in named]:
            named.update(each["subject"] for each in new)
            print_error(f"waiting for {_describe(new)}")
    # The master also ends the wait when a start has timed out.
    if socket_path != NO_SOCKET and (status := _request_status(socket_path)):
        _report_stuck(status)
    return True


def list_pending(status: StatusResponse) -> list[Finding]:
    """Return the starts that still have time, except those that only wait for another daemon."""
    waiting = {each["name"] for each in status["daemons"] if each["state"] == "waiting"}
    starts = [each for each in status.get("notes", ()) if each["reason"] == "starting"]
    active = [each for each in starts if each["subject"] not in waiting]
    # If nothing else is late, they wait for a hook or a device.
    stuck = {each["subject"] for each in _list_stuck(status)}
    return active if active or stuck - waiting else starts


def _list_stuck(status: StatusResponse) -> list[Finding]:
    return [each for each in status["problems"] if each["reason"] == "stuck"]


def _report_stuck(status: StatusResponse) -> bool:
    """Name the daemons whose time is over; return whether there are any."""
    stuck = _list_stuck(status)
    if stuck:
        print_error(f"gave up waiting for {_describe(stuck)}; the master keeps running")
    return bool(stuck)


def _request_status(socket_path: str) -> StatusResponse | None:
    try:
        with Client(socket_path, end=monotonic() + RESPONSE_TIMEOUT) as master:
            return as_status(master.request("status"))
    except ClientError, OSError:
        return None


def _describe(findings: Sequence[Finding]) -> str:
    return escape(abridge([f"{each['subject']} ({each['text']})" for each in findings]))
