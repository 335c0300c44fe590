"""Keeps the time of each job's last success for the metrics of the next master.

The record lies beside that of the disabled daemons. Each of its lines has a name and a Unix time.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.model import is_scheduled
from lowsuper.master.disabled import NoRecordError
lazy from lowsuper.control.disabled_record import DisabledRecord
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.linux import blocking
lazy from lowsuper.linux.loop import EventLoop

MAX_DIGITS = 12


def parse_time(text: str) -> int | None:
    """Return a Unix time in seconds, or None if the text is none."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= MAX_DIGITS else None


class SuccessRecord:
    """The stored times. Without a usable record, they last only as long as the master."""

    def __init__(self, loop: EventLoop, locate: Callable[[], DisabledRecord]) -> None:
        """`locate` returns the record of disabled daemons, or raises NoRecordError."""
        self._loop = loop
        self._locate = locate
        self._spec: MasterSpec | None = None  # for which the record was last located
        self._record: DisabledRecord | None = None
        self._stored: dict[str, int] = {}

    def sync(self, spec: MasterSpec, times: dict[str, int], *, has_changed: bool) -> None:
        """Add the stored times that `times` lacks, and store it if that makes a difference."""
        if spec is self._spec and not has_changed:
            return
        record = self._find()
        self._spec = spec
        if record is None:
            return
        if record != self._record:  # a new configuration can move it
            self._record = record
            self._stored = _load(record)
            for name, seconds in self._stored.items():
                times.setdefault(name, seconds)
        jobs = {each.name for each in spec.daemons if is_scheduled(each)}
        current = {name: seconds for name, seconds in times.items() if name in jobs}
        if current != self._stored:
            with suppress(KernelError):  # as on a read-only disk
                record.save((f"{name} {at}" for name, at in current.items()), is_durable=False)
                self._stored = current

    def _find(self) -> DisabledRecord | None:
        try:
            record = self._locate()
        except NoRecordError:
            return None
        if blocking.would_block(self._loop, (record.path,)):
            return None
        return record.replace(name=f"{record.name.removesuffix('.disabled')}.succeeded")


def _load(record: DisabledRecord) -> dict[str, int]:
    times = {}
    for line in record.load(lambda _: None, parse=str):
        name, _, text = line.partition(" ")
        if (seconds := parse_time(text)) is not None:
            times[name] = seconds
    return times
