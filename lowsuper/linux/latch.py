"""Record that a descriptor was readable, however briefly, without waking the process.

epoll cannot do this: it checks readiness again before it reports an event, and so misses a
connection that another process has already accepted. An AIO poll request (Linux 4.18) completes in
the wake-up itself. See io_submit(2).
"""

from __future__ import annotations

from collections.abc import Iterable
lazy from typing import Any

from lowsuper.core.base.errors import KernelError
from lowsuper.linux.native import ffi, lib

CAPACITY = 1024  # counts against fs.aio-max-nr
CANCEL_TIMEOUT_MS = 100


class ReadabilityLatches:
    """Named latches, each of which is set by any of its descriptors."""

    def __init__(self) -> None:
        """Allocate no kernel resources yet."""
        self._context = ffi.new("uint64_t *")
        self._count = 0
        self._requests: dict[str, dict[int, Any]] = {}  # by name and descriptor
        self._owners: dict[int, tuple[str, int]] = {}  # name and descriptor, by request number
        self._set: set[str] = set()

    def arm(self, name: str, fds: Iterable[int]) -> None:
        """Watch those descriptors that the latch does not watch yet.

        Raises:
            KernelError: AIO is unavailable or exhausted.
        """
        if not self._context[0] and (result := lib.lowsuper_aio_setup(CAPACITY, self._context)):
            raise KernelError("io_setup", -result)
        requests = self._requests.setdefault(name, {})
        for fd in set(fds) - requests.keys():
            self._count += 1
            request = ffi.new("uint64_t[]", 8)
            if result := lib.lowsuper_aio_poll(self._context[0], request, fd, self._count):
                raise KernelError("io_submit", -result)
            requests[fd], self._owners[self._count] = request, (name, fd)

    def take(self, name: str) -> bool:
        """Clear a latch and return whether it was set. A latch that was set must be armed again."""
        while self._collect(0):
            pass
        was_set = name in self._set
        self._set.discard(name)
        return was_set

    def cancel(self, name: str) -> bool:
        """Stop watching a latch's descriptors, clear the latch and return whether it was set.

        Pending AIO poll requests are cancelled because they keep the watched files open.
        """
        was_set = self.take(name)
        requests = self._requests.get(name, {})
        for request in requests.values():
            lib.lowsuper_aio_cancel(self._context[0], request)
        while requests and self._collect(CANCEL_TIMEOUT_MS):
            pass
        self._set.discard(name)
        return was_set

    def _collect(self, timeout_ms: int) -> bool:
        number = lib.lowsuper_aio_next(self._context[0], timeout_ms) if self._owners else 0
        if number > 0:
            name, fd = self._owners.pop(number)
            del self._requests[name][fd]
            self._set.add(name)
        return number > 0
