"""Waits until daemons that were told to start are up, or have failed."""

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
        """A connection to a master: see `client.master.Client`."""

        name: str

        def status(self, names: Sequence[str] = ()) -> dict[str, Daemon]:
            """Return daemons by their names."""

        def why(self, name: str) -> Reasons:
            """Return how a daemon came to be as it is."""

        def open_another(self) -> Master:
            """Return a second connection to the same master."""

        def close(self) -> None:
            """Close the connection."""

        def hello(self) -> dict[str, Any]:
            """Return the description of the master."""

        def listen(self, *, end: float | None = None) -> Iterator[str]:
            """Begin to hear what happens."""

        def fileno(self) -> int:
            """Return the descriptor, for `select`."""

        def drain(self) -> tuple[bool, bool]:
            """Throw away what has come of a stream."""

        def request(self, do: str, *, names: Sequence[str]) -> dict[str, Any]:
            """Ask for something, and return the answer."""


_AT_REST = frozenset(("stopped", "failed", "done", "scheduled", "listening"))
_MOVING = frozenset(("starting", "stopping", "looking", "waiting"))
_MANY = 500  # names in a request; it may not have 1,000


def bring_up(
    master: Master, do: str, names: list[str], timeout: float | None, tell: Tell | None = None
) -> None:
    """Ask for a start, and return when all of them are ready.

    Args:
        master: with the right to do it.
        do: start, restart or try-restart.
        names: of daemons, or patterns.
        timeout: seconds; None: for ever.
        tell: called each second with those that are still waited for.

    Raises:
        ClientError: `failed`, one of them did not come up; the message says why.
        WaitTimeoutError: they are not ready in time.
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
    """Return when daemons are ready that are being started.

    Args:
        master: their master.
        runs: for each the last life that does not count.
        end: on the clock of `time.monotonic`; None: never.
        tell: called each second with those that are still waited for.

    Raises:
        ClientError: `failed`, one of them did not come up; the message says why.
        WaitTimeoutError: they are not ready in time.
    """
    if not runs:
        return
    with _News(master, end, tell, "in time") as news:
        rest = list(runs)
        watched: dict[str, int] = {}
        while rest := _find_coming(master, rest, runs, watched, is_new=True):
            news.wait(rest)


def tell_rest(master: Master, names: Sequence[str], aim: str, tell: Tell) -> None:
    """Tell which daemons have not come to a state; one that cannot be asked now is no error."""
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
    """Waits until something has happened to daemons that are to come up."""

    def __init__(self, master: Master, end: float | None, tell: Tell | None, when: str) -> None:
        """Begin.

        Args:
            master: is asked.
            end: on the clock of `time.monotonic`; None: never.
            tell: called each second with those that are still waited for.
            when: what `end` is, in words.
        """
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
        """Return when something has happened, since these daemons are not ready."""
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
            text = f"the master {self._master.name} has ended meanwhile"
            raise ClientError("gone", text) from None

    def _ask(self, rest: list[str]) -> list[Daemon]:
        return _ask_of(self._master, rest)


def _find_coming(
    master: Master, names: list[str], runs: dict[str, int], watched: dict[str, int], *, is_new: bool
) -> list[str]:
    """Return those of the names that are neither up nor have failed.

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
    """See that daemons do not wait for one that has failed, or is not tried for a while."""
    first = {name: daemon for daemon in waiting for name in daemon.requires}
    for each in _ask_of(master, list(first)):
        if each.state in ("failed", "backoff"):
            words = f"{first[each.name].name} waits for {each.name}"
            error = f"{words}; {_explain(master, each)}"
            raise ClientError("failed", error, vars(first[each.name]))


def _ask_of(master: Master, names: list[str]) -> list[Daemon]:
    """Return daemons by their exact names, however many there are."""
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
    return f"{daemon.name} did not come up: {words}"
