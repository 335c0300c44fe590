"""State, events and actions of the UDP election.

Times of type `Ns` are CLOCK_BOOTTIME, which includes suspend and never jumps. Wall-clock time, in
seconds, only determines the age of a packet.
"""

from __future__ import annotations

from lowsuper.core.record import Record
from lowsuper.core.units import Ns
from lowsuper.legion.packet import NOBODY, Packet
from lowsuper.legion.states import FOLLOWER, CommonAction, CommonEvent


class Rules(Record):
    """Election settings and the identity of this node."""

    legion: str
    valor: int
    name: str  # node name
    pid: int
    uuid: str
    quorum: int
    freq: Ns
    tolerance: Ns
    skew: int  # tolerated clock difference in seconds
    patience: Ns  # longest stop timeout of the legion's daemons
    suspension: Ns = 0  # time to leave the legion after a lord hook fails; 0 ignores failures
    scroll: str = ""
    modern: bool = False  # packets are authenticated, so no node runs uWSGI
    nopreempt: bool = False  # do not challenge an existing lord


class Member(Record):
    """The last known state of another node in the legion."""

    valor: int
    name: str
    uuid: str
    seen: Ns  # arrival time of its last packet
    unix: int  # timestamp in that packet
    lord: int = 0
    checksum: int = 0
    vote: tuple[int, str] = (0, NOBODY)
    scroll: str = ""
    seq: int = 0
    reached: Ns = -1  # send time of the latest packet that it has acknowledged, or -1
    counts: bool = True  # false until it has shown that it receives this node's packets
    wish: str = ""  # UUID of its preferred lord; empty if its votes are not binding
    is_firm: bool = False  # it has no outstanding promise other than its vote
    quorum: int = 0  # its configured quorum
    since: Ns = 0  # arrival time of its first packet


class Tomb(Record):
    """Record of a departed node, used to reject its delayed or replayed packets."""

    uuid: str
    seq: int
    unix: int
    until: Ns


class Sent(Record):
    """Sequence number and send time of an outgoing packet."""

    seq: int
    at: Ns


class Node(Record):
    """This node's state in the UDP election of one legion."""

    state: str = FOLLOWER
    since: Ns = 0  # when it started listening
    members: tuple[Member, ...] = ()
    tombs: tuple[Tomb, ...] = ()
    sent: tuple[Sent, ...] = ()  # packets sent within `tolerance`, oldest first
    seq: int = 0  # sequence number of the last packet sent
    lord: int = 0  # Unix time at which it became lord, or 0
    until: Ns = 0  # deadline for the daemons to exit; at most `leased`
    leased: Ns = 0  # expiry of the last lease sent to the master
    busy: bool = False  # daemons may be running
    settled: bool = False  # enough is known to rule out an unknown lord and end the startup delay
    joined: bool = False
    vote: tuple[int, str] = (0, NOBODY)  # as announced
    checksum: int = 0  # as announced
    votes: int = 0
    best: tuple[int, str] = (0, NOBODY)  # highest-ranking candidate
    due: Ns = 0  # when the next packet is to be sent
    suspended: Ns = 0  # end of the suspension; 0 means until the master responds
    quits: bool = False
    why: str = ""  # reason for resigning
    fading: Ns = 0  # a former uWSGI lord's daemons may be running until this time
    out: str = ""  # cause of the suspension that follows resigning: "hook" or "master"
    asked: Ns = 0  # send time of the oldest lease that the master has not acknowledged, or 0
    is_sworn: bool = False
    stood: Ns = 0  # when it started voting for itself
    shy: Ns = 0  # it is not a candidate before this time
    loose: Ns = -1  # time of the last promise to all members (uWSGI mode), or -1
    heard: Ns = 0
    rejoined: Ns = 0  # when it last rejoined the multicast group
    warned: Ns = 0  # time of the last warning about the quorum, or 0
    blamed: Ns = 0  # time of the last warning about clock skew, or 0


class Memory(Record):
    """A node's outstanding promises, saved so that a restarted agent can honor them."""

    at: Ns  # when it was written
    loose: Ns = -1  # see NodeState
    chosen: Member | None = None  # the candidate that holds this node's vote


# Events.


class Begin(Record):
    """Event: the socket is open and the election starts."""

    memory: Memory | None = None  # saved by the previous agent; None if unknown


class Heard(Record):
    """Event: a packet was received and decrypted."""

    packet: Packet


Event = Begin | Heard | CommonEvent

# Actions.


class Send(Record):
    """Action: send a packet to all nodes."""

    packet: Packet


class Rejoin(Record):
    """Action: rejoin the multicast group, in case the interface has changed."""


class Remember(Record):
    """Action: save the promises before executing any other action; None clears them."""

    memory: Memory | None


class Lease(Record):
    """Action: allow the master to run the legion's daemons until the given time."""

    until: Ns


class Occur(Record):
    """Action: report a legion event to the master, which runs the matching hooks."""

    event: str  # one of model.LEGION_EVENTS
    member: Member | None = None  # None means this node


Action = Send | Rejoin | Remember | Lease | Occur | CommonAction
