"""What a master tells of its daemons."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Literal, TypeAlias

    Fields = dict[str, Any]
    """One JSON object, as it came."""
    State: TypeAlias = Literal[
        "starting", "running", "ready", "stopping", "backoff", "stopped",
        "failed", "done", "waiting", "scheduled", "listening", "held", "looking", "",
    ]  # fmt: skip
    """What a daemon does; "": an older master did not tell."""


class _Object:
    """A JSON object with its fields as attributes; what an older master lacks has a default."""

    def __init__(self, fields: Fields) -> None:
        """Take the fields."""
        self.__dict__ = fields

    def __repr__(self) -> str:
        inner = ", ".join(f"{name}={value!r}" for name, value in vars(self).items())
        return f"{type(self).__name__}({inner})"

    def __eq__(self, other: object) -> bool:
        return type(self) is type(other) and vars(self) == vars(other)

    __hash__ = None  # type: ignore[assignment]  # its fields may be changed


class Exit(_Object):
    """How the last life of a daemon ended."""

    status: str = ""  # in words: "exited with 3"
    code: int | None = None
    signal: str | int | None = None  # that killed it
    core: bool = False  # it left a core dump
    oom: bool = False  # the kernel killed it for lack of memory
    after: float | None = None  # how long it had run
    monotonic: float | None = None  # when it was


class Daemon(_Object):
    """A daemon as its master sees it. `vars()` of it is what the master sent."""

    name: str = ""
    state: State = ""
    ready: bool = False
    pid: int | None = None
    uid: int | None = None
    gid: int | None = None
    kill_domain: str | None = None  # pidns, cgroup or shim
    run: int = 0  # counts its starts
    since: float | None = None  # when this state, or its life, began
    restarts: int = 0
    exit: Exit | None = None
    next_try: float | None = None  # when it is started again
    next_run: float | None = None  # of one that runs at certain times: Unix time
    min_uptime_until: float | None = None  # when the start will count as successful
    smart: bool = False  # it has a pidfile and survives the master
    pidfile: str | None = None
    type: str = "simple"  # or oneshot
    requires: list[str] = []  # noqa: RUF012  # daemons without which it does not run; never changed
    command: str = ""
    words: str = ""  # its state, for people
    leaf: str | None = None  # the directory of its cgroup
    status_text: str | None = None  # what it says about itself (sd_notify)

    def __init__(self, fields: Fields) -> None:
        """Take the fields."""
        last = fields.get("exit")
        if type(last) is dict:
            fields["exit"] = Exit(last)
        self.__dict__ = fields

    @property
    def is_active(self) -> bool:
        """Return whether it runs, and is not about to start or to stop."""
        return self.state in ("running", "ready")


class Reasons(Daemon):
    """What `why` tells: a daemon, how it came to that, and what comes next."""

    failure: str | None = None  # of the last start
    lines: list[str] = []  # noqa: RUF012  # the last ones that it wrote; never changed here
    no_lines: str | None = None  # why there are none
    history: list[Fields] = []  # noqa: RUF012  # the last notes: monotonic, time, line
    decision: str = ""  # whether and when it is started again, and why
