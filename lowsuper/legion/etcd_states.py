"""State, requests, events and actions of the etcd election.

Definitions shared with the UDP election are in `legion.states`. All times are CLOCK_BOOTTIME in
nanoseconds.
"""

from __future__ import annotations

from lowsuper.core.record import Record
from lowsuper.legion.states import (
    FOLLOWER,
    Busy,
    End,
    HookFailed,
    Quit,
    Resign,
    Show,
    Tell,
    WakeAt,
    Woke,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.units import Ns

TITLE, LIFE, WORK, WATCH = LANES = ("title", "life", "work", "watch")
"""Request lanes: lord key renewal, the etcd lease, other key operations, and the watch.

Each lane has at most one request in flight, stored in the `NodeState` field of the same name.
"""


class Rules(Record):
    """Election settings and the identity of this node."""

    legion: str
    valor: int
    name: str  # node name
    uuid: str
    servers: tuple[str, ...]  # server URLs
    ttl: Ns
    patience: Ns  # longest stop timeout of the legion's daemons
    suspension: Ns = 0  # time to leave the legion after a lord hook fails; 0 ignores failures
    scroll: str = ""
    nopreempt: bool = False  # the lord does not step down for a higher valor


class Member(Record):
    """A node that has registered its member key in etcd."""

    valor: int
    name: str
    uuid: str
    lease: int  # etcd lease that the member key is attached to
    scroll: str = ""
    since: Ns = 0  # when it was first seen


class Holder(Record):
    """The node that holds the lord key in etcd."""

    uuid: str  # empty if the key's value is invalid
    term: int  # identifies the holder's claim
    ttl: Ns  # validity of the key after each write
    revision: int  # etcd revision of the last write


# Requests.


class Grant(Record):
    """Request: create an etcd lease that lasts `ttl` seconds."""

    ttl: int


class KeepAlive(Record):
    """Request: renew an etcd lease."""

    lease: int


class Present(Record):
    """Request: create or overwrite this node's member key."""

    lease: int


class Claim(Record):
    """Request: write the lord key if it is still at `revision` (0 means absent)."""

    term: int
    revision: int


class Beat(Record):
    """Request: rewrite the lord key if this node still holds it in `term`."""

    term: int


class Release(Record):
    """Request: delete the lord key if this node still holds it in `term`."""

    term: int


class Look(Record):
    """Request: read all keys of the legion with a linearizable read."""


class Revoke(Record):
    """Request: revoke an etcd lease, which deletes the attached member key."""

    lease: int


class Watch(Record):
    """Request: wait for a change to the legion's keys after `revision`."""

    revision: int


Request = Grant | KeepAlive | Present | Claim | Beat | Release | Look | Revoke | Watch


class Flight(Record):
    """An etcd request that is waiting for its response."""

    serial: int
    server: int
    sent: Ns
    bound: Ns
    request: Request


class Trouble(Record):
    """The last error of an etcd server and the time at which an error was last logged."""

    text: str
    told: Ns


class Node(Record):
    """This node's state in the etcd election of one legion."""

    state: str = FOLLOWER
    serial: int = 0  # serial number of the last request
    server: int = 0  # index of the current server
    fails: int = 0  # consecutive failed requests
    pause: Ns = 0  # no request is sent before this time
    title: Flight | None = None
    life: Flight | None = None
    work: Flight | None = None
    watch: Flight | None = None
    watch_at: Ns = 0  # earliest time for the next watch
    troubles: tuple[Trouble | None, ...] = ()  # indexed by server
    lease: int = 0  # etcd lease ID, or 0
    alive: Ns = 0  # send time of the latest request that confirmed the etcd lease
    renew: Ns = 0  # time of the next keep-alive
    is_present: bool = False  # this node's member key is attached to the lease
    revoke: int = 0  # etcd lease to revoke
    leave_by: Ns = 0  # deadline for removing this node's keys at shutdown
    look: Ns = 0  # time of the next read of all keys
    looked: Ns = -1  # send time of the last successful read, or -1
    revision: int = 0  # latest known etcd revision
    holder: Holder | None = None
    changed: Ns = 0  # when the last change of the lord key was observed
    members: tuple[Member, ...] = ()  # excludes this node
    shunned: frozenset[str] = frozenset()  # candidates that failed to claim the lord key
    shun: Ns = 0
    term: int = 0  # term in which this node holds the lord key, or 0
    token: int = 0  # fencing token of that term
    lapsed: int = 0  # latest term that this node has abandoned
    dropped: int = 0  # term whose lord key must be deleted
    proved: Ns = -1  # send time of the latest successful write of the lord key, or -1
    beat: Ns = 0  # time of the next write of the lord key
    until: Ns = 0  # deadline for the daemons to exit; at most `leased`
    leased: Ns = 0  # expiry of the last lease sent to the master
    busy: bool = False  # daemons may be running
    asked: Ns = 0  # send time of the oldest lease that the master has not acknowledged, or 0
    joined: bool = False
    suspended: Ns = 0  # end of the suspension; 0 means until the master responds
    quits: bool = False
    why: str = ""  # reason for resigning
    out: str = ""  # cause of the suspension that follows resigning: "hook" or "master"


# Events. In a response, `serial` identifies the request.


class Begin(Record):
    """Event: the election starts."""


class Granted(Record):
    """Response: etcd granted a lease."""

    serial: int
    lease: int


class Kept(Record):
    """Response to a keep-alive request for an etcd lease."""

    serial: int
    is_alive: bool  # false if the lease has expired


class Done(Record):
    """Response: a `RegisterMember`, `ReleaseLordKey` or `RevokeLease` request succeeded."""

    serial: int


class Wrote(Record):
    """Response: the lord key was written for `term` by a request sent at time `sent`."""

    serial: int
    term: int
    sent: Ns
    revision: int


class Lost(Record):
    """Response: the lord key had changed and was not written; `holder` is its current owner."""

    serial: int
    holder: Holder | None


class Saw(Record):
    """Response: the current lord and members of the legion."""

    serial: int
    revision: int
    holder: Holder | None
    members: tuple[Member, ...]  # includes this node


class Heartbeat(Record):
    """Watch event: the lord key was renewed. The watch continues."""

    serial: int
    holder: Holder


class Stirred(Record):
    """Response: the watch ended because a key changed or the watch timed out."""

    serial: int


class Failed(Record):
    """Response: the request failed, although etcd may still have executed it."""

    serial: int
    why: str
    lease: int = 0  # ID of a lease that etcd no longer knows, or 0


Answer = Granted | Kept | Done | Wrote | Lost | Saw | Heartbeat | Stirred | Failed
Event = Begin | Woke | Busy | HookFailed | Quit | Answer

# Actions.


class Ask(Record):
    """Action: send a request to etcd, abandoning any pending request in the same lane."""

    lane: str
    flight: Flight


class Lease(Record):
    """Action: allow the master to run the legion's daemons until the given time."""

    until: Ns
    token: int  # fencing token; increases with each new lord


class Occur(Record):
    """Action: report a legion event to the master, which runs the matching hooks."""

    event: str  # one of model.LEGION_EVENTS
    member: Member | None = None  # None means this node


Action = Ask | Lease | Resign | Occur | Tell | Show | WakeAt | End
