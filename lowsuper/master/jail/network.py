"""Set up and remove a jail's network from the outer process: first links, then published ports."""

from __future__ import annotations

import os

from lowsuper.core.base.errors import KernelError
from lowsuper.jail.pasta import PastaSupervisor
from lowsuper.network.links import LinkManager, open_netns

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.spec.model import MasterSpec
    from lowsuper.jail.process import JailProcess
    from lowsuper.process.context import ProcessContext


class JailNetwork:
    """The network of one jail at a time. Callbacks receive an error message or ""."""

    def __init__(self, context: ProcessContext, instance: str) -> None:
        """Create nothing yet. `instance` must be stable across restarts."""
        self._links = LinkManager(context, instance)
        self.pasta = PastaSupervisor(context)
        self._netns_fd = -1

    def create(
        self, process: JailProcess, spec: MasterSpec, on_done: Callable[[str], None]
    ) -> None:
        """Connect a new jail. Call `remove` after it exits, even if this fails."""

        def publish(problem: str) -> None:
            if problem or not process.jail.published:
                on_done(problem)
            else:
                self.pasta.report_faults(spec)
                self.pasta.start(process.jail.published, self._netns_fd, on_done)

        try:
            self._netns_fd = open_netns(process.pid, process.pidfd)
        except KernelError as error:
            on_done(str(error))
        else:
            self._links.create(process.jail.links, self._netns_fd, publish)

    def abort(self) -> None:
        """Make a pending `create` fail."""
        self._links.kill()
        self.pasta.kill()

    def remove(self, on_done: Callable[[str], None]) -> None:
        """Release the ports and links of a jail that has exited."""

        def close(problem: str) -> None:
            if self._netns_fd >= 0:
                os.close(self._netns_fd)
                self._netns_fd = -1
            on_done(problem)

        self.pasta.stop(lambda _: self._links.remove(self._netns_fd, close))
