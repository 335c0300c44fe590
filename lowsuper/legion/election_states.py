"""What a node knows and decides of one legion, as plain values: state, events and actions.

`now` is CLOCK_BOOTTIME in nanoseconds, on which everything rests: it counts a suspend and never
jumps. `wall` is the clock of the day in whole seconds, which only a packet's age is judged by.
"""

from __future__ import annotations

from lowsuper.core.record import Record
from lowsuper.core.units import Ns
from lowsuper.legion.packet import NOBODY, Packet
from lowsuper.legion.states import FOLLOWER, CommonAction, CommonEvent


class Rules(Record):
    """What is configured, and who this node is."""

    legion: str
    valor: int
    name: str  # of the node
    pid: int
    uuid: str
    quorum: int
    freq: Ns
    tolerance: Ns
    skew: int  # seconds
    patience: Ns  # the longest that a daemon of the legion may take to end
    suspension: Ns = 0  # after a lord hook that failed; 0: it does not matter
    scroll: str = ""
    modern: bool = False  # there is no uWSGI among the nodes
    nopreempt: bool = False  # it does not stand while there is a lord


class Member(Record):
    """Another node."""

    valor: int
    name: str
    uuid: str
    seen: Ns  # when it was last heard of
    unix: int  # of that packet
    lord: int = 0
    checksum: int = 0
    vote: tuple[int, str] = (0, NOBODY)
    scroll: str = ""
    seq: int = 0
    reached: Ns = -1  # when the newest packet of ours was sent that is known to have reached it
    counts: bool = True  # it is a member; else it has not shown that it hears us
    wish: str = ""  # uuid of whom it would like best; "": to it a vote is no promise
    is_firm: bool = False  # it has promised nothing to others than whom it votes for
    quorum: int = 0  # as configured there
    since: Ns = 0  # when it was heard first


class Tomb(Record):
    """A node that has said goodbye: what was sent before does not bring it back."""

    uuid: str
    seq: int
    unix: int
    until: Ns


class Sent(Record):
    """A packet of ours."""

    seq: int
    at: Ns


class Node(Record):
    """The state of one node in one legion."""

    state: str = FOLLOWER
    since: Ns = 0  # when it began to listen
    members: tuple[Member, ...] = ()
    tombs: tuple[Tomb, ...] = ()
    sent: tuple[Sent, ...] = ()  # in the last `tolerance`, oldest first
    seq: int = 0  # of the last packet
    lord: int = 0  # since when it is the lord, by the clock of the day; 0: it is not
    until: Ns = 0  # when nothing of the daemons may be left: of the last lease, or earlier
    leased: Ns = 0  # of the last lease
    busy: bool = False  # daemons may be running
    settled: bool = False  # it has met, since then, so many nodes that there can be no other lord
    joined: bool = False
    vote: tuple[int, str] = (0, NOBODY)  # as announced
    checksum: int = 0  # as announced
    votes: int = 0
    best: tuple[int, str] = (0, NOBODY)  # whom all should vote for
    due: Ns = 0  # when the next packet is to be sent
    suspended: Ns = 0  # until then; 0: until the master answers
    quits: bool = False
    why: str = ""  # why it resigns: a phrase
    fading: Ns = 0  # until then the daemon of a uWSGI that was the lord may be running
    out: str = ""  # it keeps out of the legion after it has resigned: "hook" or "master"
    asked: Ns = 0  # when the first lease was sent that the master has not answered; 0: none
    is_sworn: bool = False  # the vote is a promise
    stood: Ns = 0  # since when it votes for itself
    shy: Ns = 0  # until then it does not
    loose: Ns = -1  # when all members were promised something last; -1: never
    heard: Ns = 0  # when another node was heard last
    rejoined: Ns = 0  # when the group was last joined again
    warned: Ns = 0  # when it was said last that there is no quorum; 0: never
    blamed: Ns = 0  # the same of a clock that is wrong


class Memory(Record):
    """What a node has promised, for its next life on the same machine."""

    at: Ns  # when it was written
    loose: Ns = -1  # see Node
    chosen: Member | None = None  # whom its vote is promised to


# Events.


class Begin(Record):
    """The socket is open."""

    memory: Memory | None = None  # of the life before; None: unknown


class Heard(Record):
    """A packet came, closed with the right key."""

    packet: Packet


Event = Begin | Heard | CommonEvent

# Actions.


class Send(Record):
    """Send a packet to all nodes."""

    packet: Packet


class Rejoin(Record):
    """Join the group again: its link may be another one."""


class Remember(Record):
    """Keep this for the next life, before anything else is done; None: it is to know nothing."""

    memory: Memory | None


class Lease(Record):
    """Be the lord until then."""

    until: Ns


class Occur(Record):
    """Hooks may follow this."""

    event: str  # one of model.LEGION_EVENTS
    member: Member | None = None  # None: this node


Action = Send | Rejoin | Remember | Lease | Occur | CommonAction
