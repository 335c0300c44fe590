"""What a configuration says of legions, as immutable values."""

from __future__ import annotations

from lowsuper.core.record import Record
from lowsuper.core.units import SECOND, Ns
from lowsuper.core.values import Command, Endpoint, Origin, Secret

LEGION_EVENTS = ("setup", "join", "lord", "unlord", "death", "node-joined", "node-left")
"""What hooks of a legion follow."""


class LegionHook(Record):
    """What is done when something happens to a legion, or to this node in it."""

    wire_name = "LegionHook"

    event: str  # one of LEGION_EVENTS
    origin: Origin
    command: Command | None = None  # None: `text` is said
    text: str = ""


class Etcd(Record):
    """The etcd cluster that elects the lord of a legion."""

    wire_name = "Etcd"

    servers: tuple[str, ...]  # URLs, http or https
    ttl: Ns  # of the lease
    ca: str | None = None  # files, in PEM: whom to believe...
    certificate: str | None = None  # ...and who we are
    key: str | None = None
    user: str | None = None
    password: Secret | None = None


class Legion(Record):
    """Nodes, one of which is the lord. In a message its `origin` has no secret."""

    wire_name = "Legion"

    name: str
    origin: Origin
    valor: int = 0  # 0: an arbiter, which votes and is never the lord; at most 65535
    address: Endpoint | None = None  # where packets come in; None: etcd elects
    multicast: bool = False  # the address is a group
    nodes: tuple[Endpoint, ...] = ()  # where packets go to
    cipher: str = ""  # as OpenSSL names it, or aes-256-gcm, chacha20-poly1305
    secret: Secret = Secret("")
    iv: str | None = None  # None: all "0"
    next_cipher: str = ""  # of packets that are taken as well, while a secret is changed
    next_secret: Secret = Secret("")
    next_iv: str | None = None
    quorum: int = 0
    nopreempt: bool = False  # a lord that is there stays it, whatever the valor of this node
    freq: Ns = Ns(3 * SECOND)
    tolerance: Ns = Ns(15 * SECOND)
    skew_tolerance: Ns = Ns(60 * SECOND)
    death_on_lord_error: Ns = Ns(0)  # how long it keeps out after a lord hook has failed
    scroll: str = ""
    scroll_max_size: int = 4096  # bytes; the lord's, if longer, is not shown
    multicast_ttl: int = 1
    link: str = ""  # on which the group is joined; "": on that of the way to it
    hooks: tuple[LegionHook, ...] = ()  # in file order
    etcd: Etcd | None = None

    @property
    def is_modern(self) -> bool:
        """Whether packets are authenticated, and only lowsuper understands them."""
        return self.cipher in ("aes-256-gcm", "chacha20-poly1305")
