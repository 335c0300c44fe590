"""The messages that `log.tee` queues, and `log.handover` saves."""

from __future__ import annotations

from lowsuper.core.base.record import Record


class TeeMessage(Record):
    """A message to the tee; see `struct lowsuper_tee_msg`."""

    op: int
    slot: int = 0
    output: int = 0
    value: int = 0
    label: bytes = b""
    fd: int = -1  # a descriptor to pass with it
