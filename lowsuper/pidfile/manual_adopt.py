"""Manual adoption (`lowsuper adopt`) of a process whose pidfile is not trusted."""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Generator, Iterator
from errno import EPERM

from lowsuper.core.base.errors import AdoptionError, KernelError
from lowsuper.linux import process_identity
from lowsuper.linux.files import closing_fd
from lowsuper.linux.paths.safepath import locate_file
from lowsuper.linux.pidfd import send_signal
from lowsuper.pidfile import records
from lowsuper.pidfile.verify import PidfileClaim, PidfileContents, matches, refusal_reason
lazy from lowsuper.core.spec.identity import ProcessInfo
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.pidfile.domain import KillDomainFinder
lazy from lowsuper.pidfile.registry import PidfileRegistry


class ManualAdoptions:
    """The pending `lowsuper adopt` requests, by daemon name."""

    def __init__(
        self,
        registry: PidfileRegistry,
        domain_finder: KillDomainFinder,
        children: Container[int],
        helper: tuple[int, int],
        find_other: Callable[[DaemonSpec, ProcessInfo], str],
    ) -> None:
        """Create an empty set of requests.

        `children` holds the pids of the master's children. `helper` is the device and inode of the
        helper program. `find_other` returns the other daemon that a process belongs to, or "".
        """
        self._registry = registry
        self._domain_finder = domain_finder
        self._children = children
        self._helper = helper
        self._find_other = find_other
        self._requests: dict[str, tuple[int, ProcessInfo, str]] = {}

    def find(self, name: str) -> tuple[int, ProcessInfo, str] | None:
        """Return a pending request as (borrowed pidfd, process, reason), or None."""
        return self._requests.get(name)

    def close(self) -> None:
        """Cancel all requests."""
        for name in tuple(self._requests):
            self.cancel_adoption(name)

    def request_adoption(self, spec: DaemonSpec, pid: int, uid: int) -> Iterator[None]:
        """Validate and register a process for adoption, yielding to the event loop.

        The next pidfile check adopts the process, unless it exits or the request is cancelled.

        Args:
            spec: A smart daemon that is not running.
            pid: The process, in the master's pid namespace.
            uid: The requesting user. Only root may specify another user's process.

        Raises:
            AdoptionError: The process does not exist or cannot be adopted.
        """
        opened = process_identity.open_process(pid)
        if opened is None:
            zombie_parent = process_identity.describe_zombie_parent(pid)
            detail = f"; it is a zombie not yet reaped by {zombie_parent}" if zombie_parent else ""
            raise AdoptionError(f"process {pid} is not running{detail}")
        pidfd, process = opened.pidfd, opened.process
        with closing_fd(pidfd):
            refusal = yield from self._refusal_reason(spec, process)
            if refusal:
                raise AdoptionError(f"cannot adopt process {pid} as {spec.name}: {refusal}")
            if uid not in (0, process.uid):
                reason = (
                    f"process {pid} belongs to uid {process.uid}; only root may adopt another "
                    "user's process"
                )
                raise AdoptionError(reason, is_forbidden=True)
            try:
                is_alive = send_signal(pidfd, 0)
            except KernelError as error:
                if error.errno != EPERM:
                    raise
                reason = f"lowsuper does not have permission to signal process {pid}"
                raise AdoptionError(reason) from None
            if not is_alive:
                raise AdoptionError(f"process {pid} has just exited")
            self.cancel_adoption(spec.name)
            self._requests[spec.name] = os.dup(pidfd), process, f"adoption requested by uid {uid}"

    def cancel_adoption(self, name: str) -> None:
        """Cancel a daemon's pending adoption request."""
        request = self._requests.pop(name, None)
        if request is not None:
            os.close(request[0])

    def _refusal_reason(self, spec: DaemonSpec, process: ProcessInfo) -> Generator[None, None, str]:
        """Return why a process cannot be adopted as this daemon, even by root, or ""."""
        master_pid = os.getpid()
        path = locate_file(spec.pidfile or "")
        record, _ = self._registry.store.load(path)
        in_domain, other = self._domain_finder.classify(spec.name, record, process)
        reading = PidfileContents(process.id.pid, owner=0)
        claim = PidfileClaim(reading, master_pid, in_domain, other, helpers=(self._helper,))
        refusal = refusal_reason(process, claim.replace(has_init=spec.ns_pid and spec.ns_init))
        if refusal or in_domain:
            return refusal
        if process_identity.is_descendant(master_pid, process.id.pid):
            return "the process is an ancestor of the master"
        if process.id.pid in self._children:
            return "the process is already managed by this master"
        other = self._find_other(spec, process) or self._find_keeper_of(process)
        if other:
            return f"the process belongs to {other}"
        for recorded in self._registry.store.load_all():
            if matches(recorded, process, records.boot_id()):
                yield
                if locate_file(recorded.pidfile) != path:
                    owner = f"the daemon with pidfile {recorded.pidfile}"
                    return f"the process is already recorded as {owner}"
            yield
        return ""

    def _find_keeper_of(self, process: ProcessInfo) -> str:
        """Describe the helper of any master that is an ancestor of the process, or return ""."""
        for ancestor in process_identity.ancestors_of(process.id.pid):
            keeper = process_identity.find_process(ancestor) if ancestor > 1 else None
            if keeper is not None and keeper.exe_id == self._helper:
                return f"the daemon running under lowsuper helper process {ancestor}"
        return ""
