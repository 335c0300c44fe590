"""A running master, as its clients see it: the verbs."""

from __future__ import annotations

import os
from time import monotonic

from lowsuper.client.daemon import Daemon, Reasons
from lowsuper.client.line import ClientError, Line, WaitTimeoutError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from types import TracebackType
    from typing import Any, Literal, Self

    from lowsuper.client.daemon import Fields

    Names = str | Iterable[str]
    """One name, or several; verbs that ask take patterns such as `web*`, too."""
    Aim = Literal["running", "ready", "stopped", "exited"]
    """What can be waited for."""
    Tell = Callable[[list[Daemon]], None]
    """Is told, each second, on whom is waited."""

PATIENCE = 10.0
"""Seconds that an answer may take, where nothing is waited for."""


class Client:
    """One connection to a master. It is not for several threads at once."""

    def __init__(self, path: str, name: str = "", *, end: float | None = None) -> None:
        """Connect.

        Args:
            path: of the control socket.
            name: of the instance, for messages.
            end: on the clock of `time.monotonic`, when no answer is waited for any more: then there
                is a WaitTimeoutError. None: each has its own time.

        Raises:
            NoMasterError: nobody listens there.
            NotPermittedError: the socket may not be used by this user.
        """
        self.path, self.name = path, name or os.path.basename(path).removesuffix(".sock")
        self._line, self._end = Line(path, self.name, end), end
        self.pid = self._line.pid
        """Of the master; with a jail of the process outside. 0: in another pid namespace."""

    def sees(self, instance: object) -> bool:
        """Return whether the pids and paths that the master tells are those that are here.

        They are not where it is in a jail, or in a container that this process is not in.

        Args:
            instance: as it told.
        """
        if not isinstance(instance, dict) or instance.get("jail"):
            return False
        return bool(self.pid == instance.get("pid", self.pid))

    def find_jail(self, instance: object) -> int:
        """Return the process above all those of the master's jail, as it is known here.

        0: it is in no jail, or in another container than this process.

        Args:
            instance: as it told.
        """
        if not isinstance(instance, dict) or not instance.get("jail"):
            return 0
        return self.pid if self.pid == instance.get("pid") else 0

    # The connection.

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Let go of the connection; nothing that was asked for is undone."""
        self._line.socket.close()

    def fileno(self) -> int:
        """Return the descriptor, for `select`."""
        return self._line.socket.fileno()

    def open_another(self) -> Client:
        """Return a second connection to the same master; the caller closes it."""
        return Client(self.path, self.name, end=self._end)

    def request(
        self,
        do: str,
        *,
        patience: float | None = PATIENCE,
        meanwhile: Callable[[], None] | None = None,
        **fields: object,
    ) -> Fields:
        """Send one request and return its answer.

        Args:
            do: the verb of the protocol.
            patience: seconds that the answer may take; None: for ever.
            meanwhile: called each second until it comes.
            fields: of the request; those that are None are left out.

        Raises:
            ClientError: the master says no, is gone, or does not answer.
        """
        self._line.send(do, fields, patience)
        return self.parse(self._line.read_answer(meanwhile))

    def request_line(self, do: str, *, patience: float | None = PATIENCE, **fields: object) -> str:
        """Do the same, but return the answer as the line that it is, and do not judge it."""
        self._line.send(do, fields, patience)
        return self._line.read_answer()

    def parse(self, line: str) -> Fields:
        """Return what a line says.

        Raises:
            ClientError: the request has failed.
        """
        return self._line.parse(line)

    def stream(self, do: str, *, end: float | None = None, **fields: object) -> Iterator[Fields]:
        """Send one request and return what comes, until the master ends or the client is closed.

        Nothing else can be asked on this connection afterwards.

        Args:
            do: the verb of the protocol.
            end: on the clock of `time.monotonic`; None: never.
            fields: of the request.

        Raises:
            ClientError: the master says no.
            WaitTimeoutError: it is `end`.
        """
        return map(self.parse, self.stream_lines(do, end=end, **fields))

    def stream_lines(self, do: str, *, end: float | None = None, **fields: object) -> Iterator[str]:
        """Send one request and return the lines that come."""
        self._line.send(do, fields, PATIENCE, is_last=True)
        return self._line.read_until(end)

    def listen(self, names: Names = (), *, end: float | None = None) -> Iterator[str]:
        """Ask for events; return their lines. What happens after this has returned is among them.

        Args:
            names: of the daemons; none: all, and the master.
            end: on the clock of `time.monotonic`, when to listen no longer; None: never.

        Raises:
            ClientError: the master says no.
        """
        lines = self.stream_lines("events", end=end, names=_list(names) or None)
        self.parse(self._line.read_answer())
        return lines

    def take_lines(self) -> list[str] | None:
        """Return the lines of a stream that have come by now, for who waits with `select`.

        None: the master has ended it.
        """
        return self._line.take()

    def drain(self) -> tuple[bool, bool]:
        """Throw away what has come of a stream; return whether there was any, and more will come.

        For who waits with `select`, and only wants to know that something has happened.
        """
        return self._line.drain()

    # What is asked.

    def hello(self) -> Fields:
        """Return what the master says of itself: name, pid, version, files, phase, since, jail."""
        found: Fields = self.request("hello")["instance"]
        return found

    def status(self, names: Names = ()) -> dict[str, Daemon]:
        """Return the daemons by name, in the order of the configuration.

        Args:
            names: exact ones or patterns; none: all.

        Raises:
            UnknownNameError: one of them stands for nothing.
        """
        return _by_name(self.request("status", names=_list(names) or None))

    def why(self, name: str) -> Reasons:
        """Return how a daemon came to be as it is, and what comes next."""
        return Reasons(self.request("why", name=name))

    def starts(self, names: Names = ()) -> list[dict[str, Any]]:
        """Return how the first start of each daemon went, as lowsuper-control(7) has it."""
        found: list[dict[str, Any]] = self.request("starts", names=_list(names) or None)["daemons"]
        return found

    def logs(self, name: str, lines: int | None = None) -> list[str]:
        """Return the last lines that a daemon wrote.

        Raises:
            ClientError: `not-possible`, its output goes to where it cannot be read again.
        """
        found: list[str] = self.request("logs", name=name, lines=lines)["lines"]
        return found

    def events(self, names: Names = (), *, timeout: float | None = None) -> Iterator[Fields]:
        """Return what happens from now on, one object at a time, until the master ends.

        It is on a connection of its own, so more can be asked meanwhile.

        Args:
            names: of the daemons; none: all, and the master.
            timeout: seconds until the end of it all; None: for ever.

        Raises:
            WaitTimeoutError: the time is over.
        """
        end = None if timeout is None else monotonic() + timeout
        second = self.open_another()
        try:
            events = map(second.parse, second.listen(names, end=end))
        except BaseException:
            second.close()
            raise
        return _read_events(second, events)

    def diff(self) -> Fields:
        """Return what a reload would change: `added`, `removed`, `changed`, `master`."""
        found: Fields = self._ask_for_files("diff")["changes"]
        return found

    def _ask_for_files(
        self,
        do: str,
        patience: float | None = None,
        meanwhile: Callable[[], None] | None = None,
    ) -> Fields:
        """Ask about the configuration, which a master in a jail cannot read.

        This connection may have gone into the jail with an earlier request.
        """
        with self.open_another() as second:
            return second.request(do, patience=patience, meanwhile=meanwhile)

    # What is to be done.

    def start(
        self,
        names: Names,
        *,
        wait: bool = True,
        timeout: float | None = None,
        tell: Tell | None = None,
    ) -> None:
        """Start daemons that do not run.

        Args:
            names: of the daemons.
            wait: until they are ready, or have failed.
            timeout: seconds to wait; None: for ever.
            tell: called each second with those that are still waited for.

        Raises:
            ClientError: `failed`, one of them did not come up; the message says why.
            WaitTimeoutError: they are not ready in time.
        """
        self._bring_up("start", names, wait, timeout, tell)

    def restart(
        self,
        names: Names,
        *,
        wait: bool = True,
        timeout: float | None = None,
        tell: Tell | None = None,
    ) -> None:
        """Stop daemons, and start them; arguments and errors are those of `start`."""
        self._bring_up("restart", names, wait, timeout, tell)

    def try_restart(
        self,
        names: Names,
        *,
        wait: bool = True,
        timeout: float | None = None,
        tell: Tell | None = None,
    ) -> None:
        """Restart those of the daemons that run."""
        self._bring_up("try-restart", names, wait, timeout, tell)

    def stop(
        self,
        names: Names,
        *,
        wait: bool = True,
        timeout: float | None = None,
        tell: Tell | None = None,
    ) -> None:
        """Stop daemons, and keep them stopped.

        Args:
            names: of the daemons.
            wait: until nothing of them is left.
            timeout: seconds to wait; None: as long as it takes, which their own deadlines limit.
            tell: called each second with those that are still waited for.

        Raises:
            WaitTimeoutError: something is left.
        """
        names = _list(names)
        self.request("stop", names=names)
        if wait:
            self.wait(names, "stopped", timeout=timeout, tell=tell)

    def reload(self, names: Names = ()) -> None:
        """Let the master read its configuration again, or tell daemons to reload theirs.

        Args:
            names: none: the master. Otherwise each of them gets its reload signal.

        Raises:
            ClientError: `failed`, the configuration is wrong, and nothing was changed.
        """
        if names:
            self.request("reload", patience=None, names=_list(names))
        else:
            self._ask_for_files("reload")

    def apply(
        self, *, wait: bool = False, timeout: float | None = None, tell: Tell | None = None
    ) -> Fields:
        """Change what differs in the configuration, and leave the rest running.

        Args:
            wait: until what starts for that is ready, or has failed.
            timeout: seconds that all of it may take; None: any number.
            tell: called each second with those that are still waited for.

        Raises:
            ClientError: `failed`, the configuration is wrong, and nothing was changed; or one of
                the daemons did not come up.
            WaitTimeoutError: the master was not at rest, or they are not ready, in time.
        """
        end = None if timeout is None else monotonic() + timeout
        try:
            answer = self._ask_for_files("apply", timeout, self._meanwhile((), "settled", tell))
        except ClientError as error:
            if error.code != "silent":
                raise
            text = f"daemons are still being started or ended after {timeout:g} s"
            raise WaitTimeoutError("timeout", text) from None
        if wait:
            self.await_up(answer, end, tell=tell)
        return answer

    def await_up(
        self, answer: Fields, end: float | None = None, *, tell: Tell | None = None
    ) -> None:
        """Return when those are ready that start for an `apply`; its errors are the same.

        Args:
            answer: of `apply`.
            end: on the clock of `time.monotonic`; None: never.
            tell: called each second with those that are still waited for.
        """
        from lowsuper.client.bring_up import await_up

        await_up(self, answer.get("runs", {}), end, tell)

    def signal(self, names: Names, signal: str | int) -> None:
        """Send a signal to daemons: "HUP", "SIGHUP" or 1."""
        self.request("signal", names=_list(names), signal=signal)

    def reset_failed(self, names: Names) -> None:
        """Forget the failures of daemons, so that they count as stopped."""
        self.request("reset-failed", names=_list(names))

    def adopt(self, name: str, pid: int) -> None:
        """Take a process for a smart daemon whose pidfile was refused."""
        self.request("adopt", name=name, pid=pid)

    def legions(self, names: Names = ()) -> list[dict[str, Any]]:
        """Return what the master's agent knows of legions, as lowsuper-control(7) has it.

        Args:
            names: of legions; none: all.
        """
        found: list[dict[str, Any]] = self.request("legion", names=_list(names) or None)["legions"]
        return found

    def wait(
        self,
        names: Names,
        state: Aim = "ready",
        *,
        timeout: float | None = None,
        past: dict[str, int] | None = None,
        tell: Tell | None = None,
    ) -> dict[str, Daemon]:
        """Wait until all of some daemons have come to a state.

        Args:
            names: of the daemons.
            state: running, ready, stopped (nothing of it is left) or exited (since now).
            timeout: seconds; None: for ever.
            past: for each name the run that does not count any more.
            tell: called each second with those that are still waited for.

        Returns:
            The daemons, as they were when they came to it.

        Raises:
            WaitTimeoutError: they did not in time.
            ClientError: `failed`, it cannot come any more.
        """
        fields = {"names": _list(names), "for": state, "timeout": timeout, "past": past}
        # The master keeps the time; if it does not, it is the master that has failed.
        patience = None if timeout is None else timeout + PATIENCE
        meanwhile = self._meanwhile(_list(names), state, tell)
        return _by_name(self.request("wait", patience=patience, meanwhile=meanwhile, **fields))

    def _meanwhile(
        self, names: Iterable[str], aim: str, tell: Tell | None
    ) -> Callable[[], None] | None:
        """Return what tells on whom is waited; None: nobody wants to know."""
        if tell is None:
            return None
        from lowsuper.client.bring_up import tell_rest

        return lambda: tell_rest(self, list(names), aim, tell)

    def shutdown(self, *, kill: bool = False, wait: bool = True) -> None:
        """Stop the master and all plain daemons.

        Args:
            kill: at once, with SIGKILL.
            wait: until the master has ended.
        """
        if not wait:
            self.request("shutdown", kill=kill)
            return
        for _ in self.watch_shutdown(kill=kill):
            pass

    def reexec(self, timeout: float | None = None) -> Fields:
        """Have the master become the program that is installed now; no daemon notices.

        Args:
            timeout: seconds to wait for it; None: any number.

        Returns:
            What the new program says of itself, as `hello`.

        Raises:
            ClientError: it stays what it is; the text says why.
        """
        found: Fields = self.request("reexec", patience=timeout)["instance"]
        return found

    def watch_shutdown(
        self, *, kill: bool = False, end: float | None = None, asks: bool = True
    ) -> Iterator[Fields]:
        """Stop the master; return on whom it waits, until it has ended.

        Args:
            kill: at once, with SIGKILL.
            asks: False: somebody else stops it.
            end: on the clock of `time.monotonic`, when to wait no longer; None: never.
        """
        from lowsuper.linux.native import pidfd_open

        pidfd = -1
        if self.pid:
            try:
                pidfd = pidfd_open(self.pid)
            except OSError:
                pidfd = -1  # not ours to see, or gone already: the connection tells
        try:
            yield from self.stream("shutdown", end=end, kill=kill, wait=True, watch=not asks)
            if pidfd >= 0:
                _wait_end(pidfd)
        finally:
            if pidfd >= 0:
                os.close(pidfd)

    def _bring_up(
        self, do: str, names: Names, wait: bool, timeout: float | None, tell: Tell | None
    ) -> None:
        if wait:
            from lowsuper.client.bring_up import bring_up

            bring_up(self, do, _list(names), timeout, tell)
        else:
            self.request(do, names=_list(names))


def _read_events(second: Client, events: Iterator[Fields]) -> Iterator[Fields]:
    with second:
        yield from events


def _wait_end(pidfd: int) -> None:
    """Wait until a process has ended, for a while: it has said goodbye already."""
    from select import POLLIN, poll

    poller = poll()
    poller.register(pidfd, POLLIN)
    poller.poll(PATIENCE * 1000)


def _by_name(answer: Fields) -> dict[str, Daemon]:
    return {fields["name"]: Daemon(fields) for fields in answer.get("daemons", ())}


def _list(names: Names) -> list[str]:
    return [names] if isinstance(names, str) else list(names)
