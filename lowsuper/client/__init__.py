"""Python API for querying and controlling a running master.

    with lowsuper.connect() as master:
        print(master.status()["web"].state)
        master.restart("web", timeout=30)

`discovery` locates the master, `master` defines the Client class, `connection` implements the
protocol of lowsuper-control(7), `daemon` defines the result types, and `startup` waits for daemons
to become ready. `launch`, which is imported on demand, starts a private master.

This package does not import the supervisor. Durations are in seconds, and timestamps use
CLOCK_MONOTONIC unless stated otherwise.
"""

from __future__ import annotations

from lowsuper.client.connection import (
    ClientError,
    IncompleteOutputWarning,
    NoMasterError,
    NotPermittedError,
    UnknownNameError,
    WaitTimeoutError,
)
from lowsuper.client.daemon import Daemon, Exit, Problem, Reasons
from lowsuper.client.discovery import connect, list_instances
from lowsuper.client.master import Client

__all__ = [
    "Client",
    "ClientError",
    "Daemon",
    "Exit",
    "IncompleteOutputWarning",
    "NoMasterError",
    "NotPermittedError",
    "Problem",
    "Reasons",
    "UnknownNameError",
    "WaitTimeoutError",
    "connect",
    "list_instances",
]
