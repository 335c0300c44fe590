"""Node states, events and actions shared by the UDP and etcd elections."""

from __future__ import annotations

from lowsuper.core.record import Record
from lowsuper.core.units import Ns

FOLLOWER, LORD, RESIGNING, SUSPENDED, ENDED = (
    "follower",
    "lord",
    "resigning",
    "suspended",
    "ended",
)

# Events.


class Woke(Record):
    """The time has come that WakeAt named, or an earlier one."""


class Busy(Record):
    """The master says whether daemons may be running: when that changes, and after each lease.

    What it says before it has read the last lease says nothing of what that lease will begin.
    """

    busy: bool
    until: Ns  # of the last lease that it has read; 0: none


class HookFailed(Record):
    """A lord hook has failed."""


class Quit(Record):
    """The master has no need for this node any more."""

    why: str = "the master stops"  # a phrase


# Actions.


class Resign(Record):
    """Stop the daemons gracefully, so that nothing of them is left by then."""

    until: Ns
    why: str


class Tell(Record):
    """The operator should know."""

    text: str


class Show(Record):
    """What is known has changed."""


class WakeAt(Record):
    """Come back at that time at the latest; the only timer."""

    at: Ns


class End(Record):
    """This node has left the legion for good."""


CommonEvent = Woke | Busy | HookFailed | Quit
CommonAction = Resign | Tell | Show | WakeAt | End
