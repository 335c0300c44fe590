"""What a master knows of its legions, for the program that it becomes: see `lowsuper reexec`."""

from __future__ import annotations

import sys

from lowsuper.core import serialize
from lowsuper.core.errors import LowsuperError
from lowsuper.core.record import Record
from lowsuper.legion import messages

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.units import Ns


class Standing(Record):
    """All but the configuration, and the agent itself; the fields are those of `master.Legions`."""

    wire_name = "Standing"

    tongue: int  # in which the agent speaks: see `messages`
    leases: tuple[messages.Lease, ...] = ()
    lord: tuple[str, ...] = ()
    read: tuple[tuple[str, Ns], ...] = ()
    refused: tuple[str, ...] = ()
    busy: tuple[tuple[str, bool], ...] = ()
    views: tuple[messages.View, ...] = ()
    titles: tuple[tuple[str, messages.Node], ...] = ()
    owed: tuple[str, ...] = ()
    started: Ns = 0  # CLOCK_MONOTONIC
    pause: Ns = 0
    retry: Ns = 0  # when another agent is tried, CLOCK_MONOTONIC; 0: there is one


def read(plain: serialize.Plain) -> Standing:
    """Return what `serialize.to_plain` made of one.

    Raises:
        LowsuperError: it means nothing to this release.
    """
    classes = serialize.find_classes((messages, sys.modules[__name__]))
    try:
        standing: Standing = serialize.to_value(plain, classes)
    except serialize.ForeignError as error:
        raise LowsuperError(f"{error} among its legions: restart it") from None
    return standing


def find_bar(standing: Standing) -> str:
    """Return why this release cannot go on from there; "": it can."""
    if standing.tongue == messages.TONGUE or not standing.leases:
        return ""
    names = ", ".join(lease.legion for lease in standing.leases)
    return (
        f"the agent of its legions has to be replaced, and this node is the lord of {names}: "
        "restart it, which another node will take over meanwhile"
    )
