"""Manual adoption (`lowsuper adopt`) of a process whose pidfile is not trusted."""

from __future__ import annotations

import os
from errno import EPERM

from lowsuper.core.errors import KernelError, WordError
from lowsuper.linux import procfs
from lowsuper.linux.pidfd import send_signal
from lowsuper.pidfile import records
from lowsuper.pidfile.judge import Claim, Reading, find_bar, matches

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Generator, Iterator

    from lowsuper.core.identity import Process
    from lowsuper.core.model import DaemonSpec
    from lowsuper.pidfile.domain import Territory
    from lowsuper.pidfile.ward import Registry


class Words:
    """The pending `lowsuper adopt` requests, by daemon name."""

    def __init__(
        self,
        registry: Registry,
        territory: Territory,
        children: Collection[int],
        helper: tuple[int, int],
        find_other: Callable[[DaemonSpec, Process], str],
    ) -> None:
        """Create an empty set of requests.

        `children` holds the pids of the master's children. `helper` is the device and inode of the
        helper program. `find_other` returns the other daemon that a process belongs to, or "".
        """
        self._registry, self._territory, self._children = registry, territory, children
        self._helper, self._find_other = helper, find_other
        self._words: dict[str, tuple[int, Process, str]] = {}

    def find(self, name: str) -> tuple[int, Process, str] | None:
        """Return a pending request as (borrowed pidfd, process, reason), or None."""
        return self._words.get(name)

    def close(self) -> None:
        """Cancel all requests."""
        for name in tuple(self._words):
            self.withdraw(name)

    def vouch(self, spec: DaemonSpec, pid: int, uid: int) -> Iterator[None]:
        """Validate and register a process for adoption, yielding to the event loop.

        The next pidfile check adopts the process, unless it exits or the request is cancelled.

        Args:
            spec: A smart daemon that is not running.
            pid: The process, in the master's pid namespace.
            uid: The requesting user. Only root may specify another user's process.

        Raises:
            AdoptionError: The process does not exist or cannot be adopted.
        """
        opened = procfs.open_process(pid)
        if opened is None:
            negligent = procfs.find_negligent(pid)
            rest = f"; it is a zombie not yet reaped by {negligent}" if negligent else ""
            raise WordError(f"process {pid} is not running{rest}")
        pidfd, found = opened
        try:
            bar = yield from self._find_bar(spec, found)
            if bar:
                raise WordError(f"cannot adopt process {pid} as {spec.name}: {bar}")
            if uid not in (0, found.uid):
                why = (
                    f"process {pid} belongs to uid {found.uid}; only root may adopt another "
                    "user's process"
                )
                raise WordError(why, is_forbidden=True)
            try:
                is_there = send_signal(pidfd, 0)
            except KernelError as error:
                if error.errno != EPERM:
                    raise
                raise WordError(f"lowsuper has no permission to signal process {pid}") from None
            if not is_there:
                raise WordError(f"process {pid} has just exited")
            self.withdraw(spec.name)
            self._words[spec.name] = os.dup(pidfd), found, f"adoption requested by uid {uid}"
        finally:
            os.close(pidfd)

    def withdraw(self, name: str) -> None:
        """Cancel a daemon's pending adoption request."""
        word = self._words.pop(name, None)
        if word is not None:
            os.close(word[0])

    def _find_bar(self, spec: DaemonSpec, found: Process) -> Generator[None, None, str]:
        """Return why a process cannot be adopted as this daemon, even by root, or ""."""
        own, path = os.getpid(), os.path.abspath(spec.pidfile or "")
        in_domain, other = self._territory.place(
            spec.name, self._registry.store.load(path)[0], found
        )
        claim = Claim(
            Reading(found.id.pid, owner=0), own, in_domain, other, helpers=(self._helper,)
        )
        bar = find_bar(found, claim.replace(has_init=spec.ns_pid and spec.ns_init))
        if bar or in_domain:
            return bar
        if procfs.is_below(own, found.id.pid):
            return "it is an ancestor of the master"
        if found.id.pid in self._children:
            return "it is already managed by this master"
        other = self._find_other(spec, found) or self._find_keeper_of(found)
        if other:
            return f"it belongs to {other}"
        for recorded in self._registry.store.load_all():
            if matches(recorded, found, records.boot_id()):
                yield
                if os.path.abspath(recorded.pidfile) != path:
                    return f"it is the daemon with pidfile {recorded.pidfile}"
            yield
        return ""

    def _find_keeper_of(self, found: Process) -> str:
        """Describe the helper of any master that is an ancestor of the process, or return ""."""
        above = procfs.parent_of(found.id.pid)
        while above > 1:
            opened = procfs.open_process(above)
            if opened is None:
                return ""
            os.close(opened[0])
            if opened[1].exe_id == self._helper:
                return f"the daemon under lowsuper helper process {above}"
            above = procfs.parent_of(above)
        return ""
