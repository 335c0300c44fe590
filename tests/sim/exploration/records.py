"""The model's account of a process and of a waiting command."""

from __future__ import annotations

from typing import NamedTuple

from tests.sim.exploration.adapter import Wait
from tests.sim.exploration.systems import service_of

# The values of `Process.phase`.
STARTING = "starting"
HANGING = "hanging"  # it may never become ready
READY = "ready"
PROVEN = "proven"  # ready for at least `min_uptime`
SICK = "sick"  # its last health check failed
ANSWERED_FOR = "answered for"  # it does not serve, but its probe reached another process
DOOMED = "doomed"  # another process has its port
STOPPING = "stopping"

NAMED, RELOADED = "named", "reloaded"
"""In place of a release: a command for this daemon, or a reload, has asked for a start."""


class Process(NamedTuple):
    name: str
    run: int
    release: str  # "": the program is not part of a release
    phase: str
    may_stop: bool = False  # a request means that it stops
    is_retry: bool = False  # an automatic restart that is not ready yet
    is_check_due: bool = False

    def __str__(self) -> str:
        name = self.name if self.name == self.daemon else f"old {self.daemon}"
        return f"{name} ({self.release})" if self.release else name

    @property
    def daemon(self) -> str:
        return self.name.partition("~")[0]

    @property
    def service(self) -> str:
        return service_of(self.name)

    @property
    def is_serving(self) -> bool:
        return self.phase in (READY, PROVEN)


class Client(NamedTuple):
    verb: str
    target: str = ""  # of `stop`
    wait: Wait | None = None  # None until the master has responded
    owed: tuple[tuple[str, int], ...] = ()  # (daemon, run to replace) with no good start so far
