"""Wait for started daemons to become ready or fail."""

from __future__ import annotations

from time import monotonic

from lowsuper.client.line import SECOND, ClientError, WaitTimeoutError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from contextlib import AbstractContextManager
    from typing import Any, Protocol, Self

    from lowsuper.client.daemon import Daemon, Reasons

    Tell = Callable[[list[Daemon]], None]

    class Master(AbstractContextManager["Master"], Protocol):
        """The part of `client.master.Client` that this module uses."""

        name: str

        def status(self, names: Sequence[str] = ()) -> dict[str, Daemon]:
            """Return the status of the daemons, keyed by name."""

        def why(self, name: str) -> Reasons:
            """Return a daemon's status and recent history."""

        def open_another(self) -> Master:
            """Return a second connection to the same master."""

        def close(self) -> None:
            """Close the connection."""

        def hello(self) -> dict[str, Any]:
            """Return the description of the master."""

        def listen(self, *, end: float | None = None) -> Iterator[str]:
            """Subscribe to the master's events."""

        def fileno(self) -> int:
            """Return the socket's file descriptor."""

        def drain(self) -> tuple[bool, bool]:
            """Discard pending stream data; return (data was pending, stream is still open)."""

        def request(self, do: str, *, names: Sequence[str]) -> dict[str, Any]:
            """Send a request and return the response."""


_AT_REST = frozenset(("stopped", "failed", "done", "scheduled", "listening"))
_MOVING = frozenset(("starting", "stopping", "looking", "waiting"))
_MANY = 500  # stays well below the protocol's limit of 1,000 names per request


def bring_up(
    master: Master, do: str, names: list[str], timeout: float | None, tell: Tell | None = None
) -> None:
    """Start or restart daemons and wait until all of them are ready.

    Args:
        do: "start", "restart" or "try-restart".
        names: Daemon names or patterns.
        timeout: Maximum wait in seconds, or None for no limit.
        on_progress: Called every second with the daemons that are not ready yet.

    Raises:
        ClientError: A daemon failed to start (code `failed`).
        WaitTimeoutError: The timeout expired.
    """
    end = None if timeout is None else monotonic() + timeout
    skipped: set[str] = set()
    if do == "try-restart":
        before = master.status(names).values()
        skipped = {each.name for each in before if each.state in _AT_REST}
    # Subscribe first, so that no event after the request is missed.
    with _News(master, end, tell, f"after {timeout or 0:g} s") as news:
        answer = master.request(do, names=names)
        runs: dict[str, int] = answer.get("runs", {})
        rest = [name for name in answer["names"] if name not in skipped]
        watched: dict[str, int] = {}
        while rest := _find_coming(master, rest, runs, watched, is_new=do != "start"):
            news.wait(rest)


def await_up(master: Master, runs: dict[str, int], end: float | None, tell: Tell | None) -> None:
    """Wait until daemons that are already starting become ready.

    Args:
        runs: Each daemon's run number before the start. Only a later run counts.
        end: Deadline as a `time.monotonic` value, or None for no limit.
        on_progress: Called every second with the daemons that are not ready yet.

    Raises:
        ClientError: A daemon failed to start (code `failed`).
        WaitTimeoutError: The deadline passed.
    """
    if not runs:
        return
    with _News(master, end, tell, "in time") as news:
        rest = list(runs)
        watched: dict[str, int] = {}
        while rest := _find_coming(master, rest, runs, watched, is_new=True):
            news.wait(rest)


def tell_rest(master: Master, names: Sequence[str], aim: str, tell: Tell) -> None:
    """Pass the daemons that have not reached a state to a callback; ignore query errors."""
    try:
        with master.open_another() as second:
            daemons = second.status(names).values()
    except ClientError:
        return
    tell([each for each in daemons if not _is_there(each, aim)])


def _is_there(daemon: Daemon, aim: str) -> bool:
    if aim == "stopped":
        return daemon.state in _AT_REST
    if aim == "settled":
        return daemon.state not in _MOVING
    return daemon.is_active and (aim == "running" or (aim == "ready" and daemon.ready))


class _News:
    """Blocks until the master sends an event, and reports progress every second."""

    def __init__(self, master: Master, end: float | None, tell: Tell | None, when: str) -> None:
        """Subscribe to events. `deadline_text` describes the deadline in the timeout error."""
        self._master, self._end, self._when = master, end, when
        self._tell, self._next = tell, monotonic() + SECOND
        self._subscribe()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._second.close()

    def _subscribe(self) -> None:
        """Open a second connection for the events."""
        from select import POLLIN, poll

        self._second = self._master.open_another()
        try:
            self._second.listen()
        except BaseException:
            self._second.close()
            raise
        self._poller = poll()
        self._poller.register(self._second, POLLIN)

    def wait(self, rest: list[str]) -> None:
        """Wait for the next event. `pending` names the daemons to list in progress reports."""
        while True:
            some, more = self._second.drain()
            if not more:
                self._reconnect()
                return
            if some:
                return
            now = monotonic()
            if self._end is not None and now >= self._end:
                words = "; ".join(f"{each.name}: {each.words}" for each in self._ask(rest))
                raise WaitTimeoutError("timeout", f"not ready {self._when}: {words}")
            if self._tell is not None and now >= self._next:
                self._tell(self._ask(rest))
                self._next = now + SECOND
            ends = [x for x in (self._end, self._next if self._tell else None) if x is not None]
            self._poller.poll(max(0.0, min(ends) - now) * 1000 + 1 if ends else None)

    def _reconnect(self) -> None:
        """Subscribe again: older masters close event streams when they re-execute."""
        self._second.close()
        try:
            self._master.hello()  # this connection survives a re-exec, but not an exit
            self._subscribe()
        except ClientError:
            text = f"master {self._master.name} exited while the daemons were starting"
            raise ClientError("gone", text) from None

    def _ask(self, rest: list[str]) -> list[Daemon]:
        return _ask_of(self._master, rest)


def _find_coming(
    master: Master, names: list[str], runs: dict[str, int], watched: dict[str, int], *, is_new: bool
) -> list[str]:
    """Return the names of the daemons that are still starting; raise if one has failed.

    `watched` records the runs seen waiting for `min_uptime`. A later run means that the start
    failed, even if the restart delay was too short to observe.
    """
    rest: list[str] = []
    waiting: list[Daemon] = []
    for daemon in _ask_of(master, names):
        has_run = daemon.run > runs.get(daemon.name, 0)
        was_replaced = daemon.run > watched.get(daemon.name, daemon.run)
        has_run = has_run or daemon.name in watched
        if (
            was_replaced
            or daemon.state == "failed"
            or (has_run and daemon.state in ("backoff", "stopped", "stopping"))
        ):
            raise ClientError("failed", _explain(master, daemon), vars(daemon))
        is_up = daemon.state == "done" or (daemon.ready and daemon.is_active)
        if daemon.min_uptime_until is not None and (has_run or not is_new):
            watched[daemon.name] = daemon.run
            is_up = False
        if not is_up or (is_new and not has_run and runs.get(daemon.name, 0)):
            rest.append(daemon.name)
            waiting += [daemon] if daemon.state == "waiting" else []
    _look_for_failed(master, waiting)
    return rest


def _look_for_failed(master: Master, waiting: list[Daemon]) -> None:
    """Raise ClientError if a required dependency has failed or is in backoff."""
    first = {name: daemon for daemon in waiting for name in daemon.requires}
    for each in _ask_of(master, list(first)):
        if each.state in ("failed", "backoff"):
            words = f"{first[each.name].name} is waiting for {each.name}"
            error = f"{words}; {_explain(master, each)}"
            raise ClientError("failed", error, vars(first[each.name]))


def _ask_of(master: Master, names: list[str]) -> list[Daemon]:
    """Return the status of any number of daemons, given their exact names."""
    if not names:
        return []
    wanted = set(names)
    found = master.status(names if len(names) <= _MANY else ())
    return [daemon for daemon in found.values() if daemon.name in wanted]


def _explain(master: Master, daemon: Daemon) -> str:
    failure = master.why(daemon.name).failure
    if failure:
        words = str(failure).removeprefix(f"{daemon.name}: ")
    elif daemon.exit is not None and daemon.exit.status:
        words = f"{daemon.exit.status}; {daemon.words}"
    else:
        words = daemon.words
    return f"{daemon.name} failed to start: {words}"
