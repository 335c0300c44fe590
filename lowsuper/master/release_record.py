"""Keeps the result of each link's deployments for the next master.

The record lies beside that of the disabled daemons. Each of its lines is a JSON array of a link and
the fields of `KnownRelease`. For a jail, the outer process keeps it.

The master's user can write it, and root reads it. So no path in it is ever opened: at most, it
makes a master follow the link itself.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress

from lowsuper.core.base.errors import KernelError
from lowsuper.core.report.releases import KnownRelease
from lowsuper.linux import blocking
from lowsuper.master.disabled import NoRecordError
lazy from lowsuper.control.disabled_record import DisabledRecord
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.linux.loop import EventLoop

MAX_LINKS = 1000  # removed links are not forgotten otherwise, and a jail can report any


def load_known(beside: DisabledRecord) -> dict[str, KnownRelease]:
    """Return the entries by link. `beside` is the record of disabled daemons."""
    known = {}
    # INSTANCE.releases has the same first and last line as INSTANCE.disabled.
    for line in _rename(beside).load(lambda _: None, parse=str):
        with suppress(ValueError, RecursionError):
            # Further elements are ignored, so that a later release can add some.
            match json.loads(line):
                case [str(link), str(accepted), str(previous), str(closed), *_]:
                    known[link] = KnownRelease(accepted, previous, closed)
    return known


def _rename(record: DisabledRecord) -> DisabledRecord:
    return record.replace(name=f"{record.name.removesuffix('.disabled')}.releases")


class ReleaseRecord:
    """The stored entries. Without a usable record, they last only as long as the master."""

    def __init__(
        self, loop: EventLoop, locate: Callable[[], DisabledRecord], log: Callable[[str], None]
    ) -> None:
        """Load the entries. `locate` returns the record of disabled daemons, or raises an error."""
        self._loop = loop
        self._locate = locate
        self._log = log
        self._place = self._find()
        self._spec: MasterSpec | None = None  # for which the record was last located
        self.known = {} if self._place is None else load_known(self._place)
        self._has_changed = False
        self._has_closed = False  # a change must survive a power cut

    def note(self, link: str, entry: KnownRelease) -> None:
        """Change an entry. `store` writes it."""
        before = self.known.pop(link, KnownRelease())
        self.known[link] = entry
        if len(self.known) > MAX_LINKS:
            del self.known[next(iter(self.known))]
        self._has_changed |= entry != before
        self._has_closed |= entry.closed != before.closed

    def store(self, spec: MasterSpec) -> None:
        """Store the entries if they have changed, or if `spec` moves the record."""
        if spec is self._spec and not self._has_changed:
            return
        self._spec = spec
        place = self._find()
        if place is not None and (self._has_changed or place != self._place):
            self._place = place
            self._save(_rename(place))
        self._has_changed = self._has_closed = False

    def _save(self, record: DisabledRecord) -> None:
        rows = ([link, x.accepted, x.previous, x.closed] for link, x in self.known.items())
        try:
            record.save(map(json.dumps, rows), is_durable=self._has_closed)
        except KernelError as error:  # as on a read-only disk
            if self._has_closed:
                self._log(f"warning: cannot record that the deployment has succeeded: {error}")

    def _find(self) -> DisabledRecord | None:
        try:
            record = self._locate()
        except NoRecordError:
            return None
        return None if blocking.would_block(self._loop, (record.path,)) else record
