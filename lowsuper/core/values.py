"""The small values that a configuration is made of: where it stands, limits, links, output."""

from __future__ import annotations

from lowsuper.core.record import Record


class Origin(Record):
    """Where a value was written."""

    wire_name = "Origin"

    file: str  # path as given, or "command line" / "environment"
    line: int  # counts from 1; 0 where there are no lines
    key: str
    value: str


class Problem(Record):
    """One thing that is wrong, or strange, in a configuration."""

    wire_name = "Problem"

    origin: Origin
    reason: str  # a phrase without a full stop: "there is no user of that name"
    daemon: str = ""  # the daemon it concerns, or ""
    advice: str = ""  # the way out: "did you mean pidfile?"
    is_error: bool = True  # False: a warning


class Command(Record):
    """What a daemon or a hook runs.

    `argv` is never empty. With `shell`, argv is `("/bin/sh", "-c", text)` and `compound` tells
    whether the shell stays as the parent of what it runs.
    """

    wire_name = "Command"

    text: str  # as the user wrote it
    argv: tuple[str, ...]
    shell: bool = False
    compound: bool = False


class ResourceLimit(Record):
    """One resource limit of a daemon: see setrlimit(2). -1: no limit."""

    wire_name = "ResourceLimit"

    resource: str  # its name, in lower case and without RLIMIT_
    soft: int  # in the unit of the system call
    hard: int


class CgroupSetting(Record):
    """What is written to a file of a cgroup: see cgroups(7)."""

    wire_name = "CgroupSetting"

    file: str  # its name in the cgroup's directory: "memory.max"
    value: str  # in the kernel's own form


class Keep(Record):
    """A directory or file of the host that is seen in another place: in a jail, or by a daemon."""

    wire_name = "Keep"

    source: str  # absolute, on the host
    target: str  # absolute, in the jail or the root
    read_only: bool = False
    optional: bool = False  # nothing at `config.files` is no error
    mapped: bool = False  # its owners are users of the jail, where that has its own


class Link(Record):
    """A network link of a jail's own. Addresses have the length of their prefix."""

    wire_name = "Link"

    kind: str  # veth: a pair, with its other end on the host; macvlan: on a link of the host
    name: str  # in the jail
    addresses: tuple[str, ...] = ()
    gateways: tuple[str, ...] = ()  # of the default routes: one of IPv4, one of IPv6
    mtu: int | None = None  # None: the kernel's
    mac: str | None = None  # None: always the same, made of the names of instance and link
    bridge: str | None = None  # the host's, that the other end of a veth is put on
    peer_addresses: tuple[str, ...] = ()  # of that other end
    host_name: str | None = None  # its name; None: made of the names of instance and link
    parent: str | None = None  # the host's link that a macvlan is on


class Readiness(Record):
    """How it is known that a daemon is ready."""

    wire_name = "Readiness"

    kind: str  # exec, tcp, unix, http, file, log, pidfile, notify or fd
    target: str = ""  # command, HOST:PORT, //HOST:PORT/PATH, path, expression or descriptor


class Output(Record):
    """Where the output of a daemon goes, both its standard output and its standard error."""

    wire_name = "Output"

    kind: str  # stdout, stderr (the master's), null, file or ring; never configured: open
    path: str = ""  # of a file, as written: relative to the master's directory
    size: int = 0  # of a ring, in bytes
    fd: int = -1  # of a file that is open already, out of reach of who starts the daemon


class Credential(Record):
    """A file that is given to a daemon, and to nobody else."""

    wire_name = "Credential"

    name: str  # under which the daemon finds it
    path: str  # as written: relative to the master's directory


class EnvChange(Record):
    """One change of an environment, in file order."""

    wire_name = "EnvChange"

    name: str
    value: str | None  # None: remove it


class Listen(Record):
    """A socket that a daemon finds open."""

    wire_name = "Listen"

    endpoint: Endpoint
    name: str = ""  # by which the daemon knows it; "": the daemon's


class Endpoint(Record):
    """Where something is served."""

    wire_name = "Endpoint"

    text: str  # as it was written
    kind: str  # tcp, tcp6, unix or abstract; udp, udp6
    host: str  # address; of the last two: path, or name without its @
    port: int = 0


class Secret:
    """A text that is never shown: not by repr, not by a message."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        """Keep it."""
        self.text = text

    def __repr__(self) -> str:
        """Return what may be seen of it."""
        return "Secret(...)"

    def __eq__(self, other: object) -> bool:
        """Return whether the texts are the same."""
        return isinstance(other, Secret) and other.text == self.text

    def __hash__(self) -> int:
        """Return the hash of the text."""
        return hash(self.text)
