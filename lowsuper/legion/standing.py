"""Legion state that the master preserves across `lowsuper reexec`."""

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
    """Saved state of a `LegionManager`, without the configuration and the agent process."""

    wire_name = "Standing"

    tongue: int  # the agent's `messages.PROTOCOL_VERSION`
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
    retry: Ns = 0  # CLOCK_MONOTONIC time of the next agent restart, or 0


def read(plain: serialize.Plain) -> Standing:
    """Deserialize a `LegionSnapshot`.

    Raises:
        LowsuperError: The saved state is incompatible with this release.
    """
    classes = serialize.find_classes((messages, sys.modules[__name__]))
    try:
        standing: Standing = serialize.to_value(plain, classes)
    except serialize.ForeignError as error:
        raise LowsuperError(f"incompatible legion state: {error}; restart the master") from None
    return standing


def find_bar(standing: Standing) -> str:
    """Return the reason why this release cannot resume from a snapshot, or "" if it can."""
    if standing.tongue == messages.TONGUE or not standing.leases:
        return ""
    names = ", ".join(lease.legion for lease in standing.leases)
    return (
        "cannot replace the incompatible legion agent while this node is the lord of "
        f"{names}; restart the master, and another node will take over"
    )
