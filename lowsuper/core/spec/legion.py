"""The configuration of legions (clusters that elect a leader), as immutable records."""

from __future__ import annotations

from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND, Ns
from lowsuper.core.spec.values import NO_ORIGIN, Command, ConfigOrigin, Endpoint, Secret

LEGION_EVENTS = ("setup", "join", "lord", "unlord", "death", "node-joined", "node-left")
"""The events that can trigger a legion hook."""


class LegionHook(Record):
    """A command to run, or a message to log, when a legion event occurs."""

    wire_name = "LegionHook"

    event: str  # one of LEGION_EVENTS
    origin: ConfigOrigin
    command: Command | None = None  # None: log `text` instead
    text: str = ""


class EtcdSpec(Record):
    """The etcd cluster that elects the lord of a legion."""

    wire_name = "Etcd"

    servers: tuple[str, ...]  # URLs, http or https
    ttl: Ns  # lifetime of the lease
    ca: str | None = None  # PEM file with the trusted CA certificates
    certificate: str | None = None  # PEM file with the client certificate
    key: str | None = None
    user: str | None = None
    password: Secret | None = None

    @property
    def urls(self) -> tuple[str, ...]:
        """The servers without any USER:PASSWORD@, which etcd does not use and no log may show."""
        parts = (server.partition("://") for server in self.servers)
        return tuple(f"{scheme}://{rest.rpartition('@')[2]}" for scheme, _, rest in parts)

    @property
    def uses_tls(self) -> bool:
        """Whether any server is reached through HTTPS."""
        return any(server.startswith("https:") for server in self.servers)


class LegionSpec(Record):
    """The configuration of one legion. `origin` omits the secret, so it is safe to log."""

    wire_name = "Legion"

    name: str
    origin: ConfigOrigin
    valor: int = 0  # 0: an arbiter, which votes and is never the lord; at most 65535
    address: Endpoint | None = None  # the UDP address to listen on; None: use etcd
    multicast: bool = False  # `address` is a multicast group
    nodes: tuple[Endpoint, ...] = ()  # the destinations of announcements
    cipher: str = ""  # an OpenSSL cipher name, aes-256-gcm or chacha20-poly1305
    secret: Secret = Secret("")
    iv: str | None = None  # None: all "0"
    next_cipher: str = ""  # also accepted for incoming packets, during secret rotation
    next_secret: Secret = Secret("")
    next_iv: str | None = None
    quorum: int = 0
    nopreempt: bool = False  # never displace the current lord, even with a higher valor
    freq: Ns = Ns(3 * SECOND)
    tolerance: Ns = Ns(15 * SECOND)
    skew_tolerance: Ns = Ns(60 * SECOND)
    death_on_lord_error: Ns = Ns(0)  # how long this node withdraws after a lord hook fails
    scroll: str = ""
    scroll_max_size: int = 4096  # in bytes; a longer scroll from the lord is not shown
    multicast_ttl: int = 1
    link: str = ""  # the multicast interface; "": chosen by the routing table
    hooks: tuple[LegionHook, ...] = ()  # in file order
    etcd: EtcdSpec | None = None

    @property
    def is_authenticated(self) -> bool:
        """Whether the cipher authenticates packets, a format that uWSGI does not support."""
        return self.cipher in ("aes-256-gcm", "chacha20-poly1305")

    @property
    def settings(self) -> LegionSpec:
        """This configuration without its place in the files, for comparisons."""
        hooks = tuple(each.replace(origin=NO_ORIGIN) for each in self.hooks)
        return self.replace(origin=NO_ORIGIN, hooks=hooks)


def margin(tolerance: Ns) -> Ns:
    """Return the safety margin by which the lord's lease expires before its peers' promises."""
    return min(SECOND, tolerance // 10)
