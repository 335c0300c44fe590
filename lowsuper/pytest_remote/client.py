"""The client for a master in the guest."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, NamedTuple

from lowsuper.client.launch import Launched
from lowsuper.core.verbs import REQUESTS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from lowsuper.client.daemon import Fields
    from lowsuper.client.master import Names


class PidGuard:
    """Keeps a test from signalling the host process that has the same PID as a guest's daemon."""

    def __init__(self) -> None:
        """Start with no guarded PIDs."""
        self.pids: set[int] = set()

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Reject `os.kill` and `os.killpg` for a guest PID; see `sys.addaudithook`."""
        if event in ("os.kill", "os.killpg") and (pid := abs(arguments[0])) in self.pids:
            try:
                if pid != os.getpid():
                    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            except ChildProcessError:  # not a subprocess of the test
                text = f"pid {pid} is in the machine; use services.signal(NAME, SIGNAL) instead"
                raise RuntimeError(text) from None


class RemoteRun(NamedTuple):
    """The state that all clients of one launch share."""

    path: str  # the forwarded control socket
    attributes: Fields  # the attributes of the agent's client
    root: str  # the guest directory that contains the copy of the host's files
    guard: PidGuard
    update_files: Callable[[], None]
    update_forwards: Callable[[], None]
    build_command: Callable[..., list[str]]  # see `Machine`


class RemoteClient(Launched):
    """Updates the guest's files before a request, and the forwardings before returning a result."""

    def __init__(self, run: RemoteRun) -> None:
        """Connect through the forwarded control socket."""
        attributes = run.attributes
        super().__init__(run.path, attributes["path"].rpartition("/")[2].removesuffix(".sock"))
        self._run = run
        self.pid = attributes["pid"]  # the socket's peer is ssh
        run.guard.pids.add(self.pid)
        self.address, self.directory = attributes["address"], attributes["directory"]
        self.environ = {
            key: text.replace(run.root, "") for key, text in attributes["environ"].items()
        }
        self.warnings = [each.replace(run.root, "") for each in attributes.get("warnings", ())]

    def sees(self, instance: object) -> bool:
        """Return False, because the master's PIDs are not valid on the host."""
        return False

    def find_jail(self, instance: object) -> int:
        """Return 0, because the master's processes are not visible on the host."""
        return 0

    def open_another(self) -> RemoteClient:
        """Open a new connection to the same master. The caller must close it."""
        return RemoteClient(self._run)

    def request(self, do: str, **fields: Any) -> Fields:  # noqa: ANN401  # passed through
        """Send a request and return the decoded response."""
        if do in REQUESTS and REQUESTS[do].uses_files:
            self._run.update_files()
        try:
            return super().request(do, **fields)
        finally:
            self._run.update_forwards()

    def _build_exec(self, words: list[str], timeout: float | None) -> list[str]:
        self._run.update_files()
        # The guest does not notice that ssh is killed at the timeout.
        limit = [] if timeout is None else [f"--timeout={timeout + 1:.3f}"]
        instance = f"--instance={self._run.attributes['path']}"
        return self._run.build_command(arguments=["exec", instance, *limit, *words])

    def parse(self, line: str) -> Fields:
        """Decode a response line, with the host's paths in place of those of the copy."""
        response = super().parse(line.replace(self._run.root, ""))
        daemons = response.get("daemons")
        for each in (response, *(daemons if isinstance(daemons, list) else ())):
            if isinstance(each, dict) and each.get("pid"):
                self._run.guard.pids.add(each["pid"])
        return response

    def events(self, names: Names = (), *, timeout: float | None = None) -> Iterator[Fields]:
        """Iterate over new events until the master exits."""
        return self._follow(super().events(names, timeout=timeout))

    def watch_shutdown(
        self, *, kill: bool = False, end: float | None = None, asks: bool = True
    ) -> Iterator[Fields]:
        """Shut down the master and yield progress reports until it closes the connection."""
        return self._follow(self.stream("shutdown", end=end, kill=kill, wait=True, watch=not asks))

    def _follow(self, stream: Iterator[Fields]) -> Iterator[Fields]:
        for item in stream:
            self._run.update_forwards()
            yield item
        self._run.update_forwards()  # raises if the stream ended because the connection was lost
