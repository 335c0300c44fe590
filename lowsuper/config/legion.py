"""What the options of the Legion mean: nodes, addresses, secrets, hooks, and times that fit.

A secret goes from its line into `core.values.Secret` and nowhere else: what messages show of the
line comes from `redact`.
"""

from __future__ import annotations

from lowsuper.config.ciphers import SUITES
from lowsuper.config.expand import suggest
from lowsuper.config.options import LEGION_SMART
from lowsuper.config.stats import parse_endpoint
from lowsuper.core.command import parse_command
from lowsuper.core.legion import LEGION_EVENTS, Etcd, Legion, LegionHook
from lowsuper.core.units import SECOND, format_duration, parse_bool, parse_duration, parse_int
from lowsuper.core.values import Problem, Secret

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.config.daemons import DaemonBuilder
    from lowsuper.config.option import Option
    from lowsuper.config.options import OptionRow
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.units import Ns
    from lowsuper.core.values import Endpoint, Origin

HIDDEN = "***"
LARGEST_VALOR = 65535  # uWSGI keeps 16 bits of it
SHORT_SECRET = 16
RELOAD_MERCY = 8 * SECOND  # of who has not asked for another
LONGEST_LINK = 15  # bytes of the name of a network link
LEAST_PATIENCE = SECOND // 5
ETCD_TTL = 15 * SECOND
_TIMES = {
    "legion-freq": "freq",
    "legion-tolerance": "tolerance",
    "legion-skew-tolerance": "skew_tolerance",
    "legion-death-on-lord-error": "death_on_lord_error",
}
_ETCD_FILES = {
    "legion-etcd-ca": "ca",
    "legion-etcd-cert": "certificate",
    "legion-etcd-key": "key",
}
_SYNTAX = "is not NAME ADDRESS VALOR CIPHER:SECRET [IV]"
_NEXT_SYNTAX = "is not NAME CIPHER:SECRET [IV]"


def redact(name: str, value: str) -> str:
    """Return what may be shown of the value of an option of the Legion."""
    if name in ("legion", "legion-mcast"):
        head, colon, _ = value.partition(" ")[2].partition(" ")[2].partition(" ")[2].partition(":")
        if not colon:
            # Whatever it is, a part of it may have been meant as the secret.
            first = value.partition(" ")[0].partition(":")[0]
            return value if first == value else f"{first} {HIDDEN}"
        return f"{value[: value.index(' ' + head + ':')]} {head}:{HIDDEN}"
    if name == "legion-secret-next":
        head, colon, _ = value.partition(":")
        return f"{head}:{HIDDEN}" if colon else f"{value.partition(' ')[0]} {HIDDEN}"
    if name == "legion-etcd-user":
        head, colon, _ = value.partition(":")
        return f"{head}:{HIDDEN}" if colon else head
    return value


def hide_secret(row: OptionRow, option: Option) -> Option:
    """Return a legion option with the secret removed from its origin."""
    redacted = redact(row.names[0], option.origin.value)
    return option.replace(origin=option.origin.replace(value=redacted))


def add_daemon(daemons: DaemonBuilder, row: OptionRow, option: Option) -> None:
    """Add the daemon defined by `legion-attach-daemon` or one of its smart variants."""
    if row.kind == LEGION_SMART:
        name, rest = split_name(option.value, "a pidfile and a command")
        daemons.add_smart(option.replace(value=rest), daemonize=bool(row.field), legion=name)
    else:
        name, command = split_name(option.value, "a command")
        daemons.add_command(option.replace(value=command), control=False, legion=name)


def split_name(value: str, what: str) -> tuple[str, str]:
    """Return the first word of a value, and the rest.

    Raises:
        ValueError: there is only one.
    """
    name, _, rest = value.strip().partition(" ")
    if not rest.strip():
        raise ValueError(f"is not the name of a legion and {what}")
    return name, rest.strip()


def margin(tolerance: Ns) -> Ns:
    """Return how much a lease ends before the promises that it rests on: see the election."""
    return min(SECOND, tolerance // 10)


def longest_patience(legion: Legion) -> Ns:
    """Return how long a daemon of a legion may take to end, so that a lost packet costs nothing.

    A uWSGI says less of what it has heard, so its word is older.
    """
    if legion.etcd is not None:
        return legion.etcd.ttl * 2 // 3 - SECOND
    packets = 2 if legion.is_modern else 3
    return legion.tolerance - margin(legion.tolerance) - packets * legion.freq


def usual_patience(legion: Legion) -> Ns:
    """Return how long a daemon may take that says nothing of it: a short outage ends none then.

    It is asked to end so long before the lease is over, and that is as old as the last echo.
    """
    if legion.etcd is not None:
        return legion.etcd.ttl // 3
    return min(longest_patience(legion), longest_patience(legion.replace(cipher="")))


class LegionBuilder:
    """Collects the legions of a configuration; `finish` puts them into it."""

    def __init__(self, problems: list[Problem]) -> None:
        """Begin with none.

        Args:
            problems: what is wrong is appended here; the list stays the caller's.
        """
        self._problems = problems
        self._legions: dict[str, Legion] = {}
        self._times: dict[str, Ns] = {}
        self._ttl = 1
        self._scroll_size: int | None = None
        self._later: list[tuple[str, Option]] = []  # what is said of a legion
        self._origins: dict[tuple[str, str], Origin] = {}  # by option and legion
        self._refused: set[str] = set()  # legions whose own line is wrong: enough is said of them
        self._takers: dict[str, Callable[[str, str, Option], None]] = {
            "legion-node": self._add_node,
            "legion-link": self._set_link,
            "legion-secret-next": self._set_next_secret,
            "legion-nopreempt": self._set_nopreempt,
            "legion-quorum": self._set_quorum,
            "legion-scroll": self._set_scroll,
            "legion-etcd-valor": self._set_valor,
            "legion-etcd-user": self._set_user,
            **dict.fromkeys(_ETCD_FILES, self._set_file),
            **{f"legion-{event}": self._add_hook for event in LEGION_EVENTS},
        }

    def take(self, name: str, option: Option) -> None:
        """Take one option in, whose origin has no secret.

        Raises:
            ValueError: its value cannot be.
        """
        value = option.value.strip()
        if name in ("legion", "legion-mcast", "legion-etcd"):
            self._refused.add(value.partition(" ")[0])
            if name == "legion-etcd":
                self._add_etcd(option, value)
            else:
                self._add(option, value, multicast=name == "legion-mcast")
            self._refused.discard(value.partition(" ")[0])
        elif name in _TIMES:
            self._origins[name, ""] = option.origin
            self._times[_TIMES[name]] = parse_duration(value)
        elif name == "multicast-ttl":
            self._ttl = parse_int(value, 1, 255)
        elif name == "legion-scroll-max-size":
            self._scroll_size = parse_int(value, 1, 32768)
        elif name == "legion-scroll-list-max-size":
            parse_int(value, 1)
        else:
            if name == "legion-nopreempt" and " " not in value:
                option = option.replace(value=f"{value} true")
            split_name(option.value, "what is said of it")
            self._later.append((name, option))

    # Legions.

    def _add(self, option: Option, value: str, *, multicast: bool) -> None:
        words = value.split(" ", 3)
        if len(words) < 4 or ":" not in words[3]:
            raise ValueError(_SYNTAX)
        name, place, valor, rest = words
        cipher, secret, iv = _parse_secret(rest)
        address = parse_address(place)
        if multicast and not is_group(address):
            raise ValueError(f"has an address that is no multicast group: {place}; write legion")
        self._put(
            option,
            Legion(
                name,
                option.origin,
                _parse_valor(valor),
                address,
                multicast=multicast or is_group(address),
                nodes=(address,) if multicast else (),
                cipher=cipher,
                secret=Secret(secret),
                iv=iv or None,
            ),
        )
        self._judge_secret(option, cipher, secret, iv)

    def _add_etcd(self, option: Option, value: str) -> None:
        words = value.split()
        if not 2 <= len(words) <= 3:
            raise ValueError("is not NAME http://HOST:PORT[,http://HOST:PORT...] [TTL]")
        servers = parse_servers(words[1])
        ttl = parse_duration(words[2]) if len(words) == 3 else ETCD_TTL
        if not 3 * SECOND <= ttl <= 600 * SECOND:
            raise ValueError("has a TTL that is not between 3 s and 10 min")
        etcd = Etcd(servers, ttl)
        self._put(option, Legion(words[0], option.origin, 1, etcd=etcd))

    def _put(self, option: Option, legion: Legion) -> None:
        if legion.name in self._legions:
            place = self._legions[legion.name].origin
            raise ValueError(f"is a second legion of this name; {place.file}:{place.line} has one")
        self._legions[legion.name] = legion

    def _judge_secret(self, option: Option, cipher: str, secret: str, iv: str) -> None:
        suite = SUITES[cipher]
        size = len(secret.encode("utf-8", "surrogateescape"))
        if suite.weak:
            self._warn(option, f"has a weak cipher: {cipher} {suite.weak}", _BETTER)
        if size < SHORT_SECRET:
            least = f"take {SHORT_SECRET} characters at least"
            self._warn(option, "has a short secret, which can be guessed", least)
        elif size > suite.key and not suite.modern:
            reason = f"has a secret of which {cipher} takes the first {suite.key} bytes only"
            self._warn(option, reason, "shorten it")
        if iv and suite.modern:
            self._warn(option, f"has an IV, which {cipher} does not take from here", "leave it out")

    # What is said of one.

    def _add_node(self, name: str, rest: str, _option: Option) -> None:
        legion, node = self._legions[name], parse_address(rest)
        if legion.address is not None and legion.address.kind != node.kind:
            own = "IPv6" if legion.address.kind == "udp6" else "IPv4"
            raise ValueError(f"cannot be reached from {legion.address.text}: use an {own} address")
        self._legions[name] = legion.replace(nodes=(*legion.nodes, node))

    def _set_link(self, name: str, rest: str, _option: Option) -> None:
        address = self._legions[name].address
        if address is None or not (is_group(address) or address.kind == "udp6"):
            raise ValueError(f"is for multicast groups and IPv6, and {name} has neither")
        if len(rest.encode("utf-8", "surrogateescape")) > LONGEST_LINK or "/" in rest:
            raise ValueError("is not NAME and the name of a network link, such as eth0")
        self._legions[name] = self._legions[name].replace(link=rest)

    def _set_next_secret(self, name: str, rest: str, option: Option) -> None:
        legion = self._legions[name]
        if legion.etcd is not None:
            raise ValueError(f"is for legions with a secret, and {name} is one of legion-etcd")
        if ":" not in rest:
            raise ValueError(_NEXT_SYNTAX)
        cipher, secret, iv = _parse_secret(rest)
        self._legions[name] = legion.replace(
            next_cipher=cipher, next_secret=Secret(secret), next_iv=iv or None
        )
        self._judge_secret(option, cipher, secret, iv)

    def _set_nopreempt(self, name: str, rest: str, _option: Option) -> None:
        self._legions[name] = self._legions[name].replace(nopreempt=parse_bool(rest))

    def _set_quorum(self, name: str, rest: str, option: Option) -> None:
        self._legions[name] = self._legions[name].replace(quorum=parse_int(rest, 0, 65535))
        self._origins["legion-quorum", name] = option.origin

    def _set_scroll(self, name: str, rest: str, _option: Option) -> None:
        self._legions[name] = self._legions[name].replace(scroll=rest)

    def _set_valor(self, name: str, rest: str, _option: Option) -> None:
        self._require_etcd(name)
        self._legions[name] = self._legions[name].replace(valor=_parse_valor(rest))

    def _set_user(self, name: str, rest: str, _option: Option) -> None:
        user, colon, password = rest.partition(":")
        if not (user and colon and password):
            raise ValueError("is not NAME USER:PASSWORD")
        etcd = self._require_etcd(name)
        changed = etcd.replace(user=user, password=Secret(password))
        self._legions[name] = self._legions[name].replace(etcd=changed)

    def _set_file(self, name: str, rest: str, option: Option) -> None:
        if not rest.startswith("/"):
            raise ValueError("is not NAME and an absolute path")
        field = _ETCD_FILES[option.origin.key.replace("_", "-")]
        changed = self._require_etcd(name).replace(**{field: rest})
        self._legions[name] = self._legions[name].replace(etcd=changed)

    def _require_etcd(self, name: str) -> Etcd:
        etcd = self._legions[name].etcd
        if etcd is None:
            raise ValueError(f"is for legions of legion-etcd, which {name} is not")
        return etcd

    def _add_hook(self, name: str, rest: str, option: Option) -> None:
        event = option.origin.key.replace("_", "-").removeprefix("legion-")
        kind, colon, text = rest.partition(":")
        if not colon or kind not in ("cmd", "exec", "log", "signal", "alarm"):
            raise ValueError("is not NAME and cmd:COMMAND, exec:COMMAND or log:TEXT")
        if kind in ("signal", "alarm"):
            raise ValueError(f"has {kind}:, which belongs to uWSGI's applications; use cmd:")
        if kind == "log":
            hook = LegionHook(event, option.origin, text=text)
        else:
            hook = LegionHook(event, option.origin, parse_command(text))
        legion = self._legions[name]
        self._legions[name] = legion.replace(hooks=(*legion.hooks, hook))

    # All together.

    def finish(self, spec: MasterSpec) -> MasterSpec:
        """Return the specification with its legions."""
        spec = self._drop_crons(spec)
        for name, option in self._later:
            legion, rest = split_name(option.value, "what is said of it")
            if legion not in self._legions:
                if legion not in self._refused:
                    self._fault(option.origin, f"there is no legion {legion}", self._near(legion))
                continue
            try:
                self._takers[name](legion, rest, option)
            except ValueError as error:
                self._fault(option.origin, str(error))
        times = {field: time for field, time in self._times.items() if time}  # 0: as in uWSGI
        size = {} if self._scroll_size is None else {"scroll_max_size": self._scroll_size}
        legions = {
            name: _name_links(legion).replace(**times, **size, multicast_ttl=self._ttl)
            for name, legion in self._legions.items()
        }
        for legion_ in legions.values():
            self._judge(spec, legion_)
        self._judge_addresses(legions)
        daemons = tuple(self._fit(daemon, spec, legions) for daemon in spec.daemons)
        self._judge_order(daemons)
        return spec.replace(legions=tuple(legions.values()), daemons=daemons)

    def _near(self, name: str) -> str:
        return suggest(name, [*self._legions])

    def _judge(self, spec: MasterSpec, legion: Legion) -> None:
        if spec.jail is not None:
            reason = f"is not available with {spec.jail.way}: the process that hears the network"
            reason += " could not be started in there"
            self._fault(
                legion.origin, reason, "leave the jail to the daemons: root =, namespaces ="
            )
        if legion.etcd is not None:
            return
        if not legion.nodes:
            advice = f"add legion-node = {legion.name} ADDRESS for each other node"
            self._say(legion.origin, "has no other nodes", advice)
        places = (*legion.nodes, *filter(None, [legion.address]))
        if any(_is_of_one_link(place) for place in places):
            reason = "has an address that is one of each link, and no link"
            self._fault(legion.origin, reason, f"add legion-link = {legion.name} LINK")
        known, least = _count_nodes(legion)
        origin = self._origins.get(("legion-quorum", legion.name), legion.origin)
        if legion.quorum == 0:
            reason = "has no quorum: each part of a network that falls apart has its own lord"
            self._say(legion.origin, reason, f"add legion-quorum = {legion.name} N")
        elif known and legion.quorum > known:
            reason = f"is reached only if more than the {known} nodes listed here send to this one"
            self._say(origin, reason, "add legion-node lines, or lower it")
        elif least > 1 and 2 * legion.quorum <= least:
            reason = f"is not more than half of {least} nodes: there can be two lords"
            self._say(origin, reason, f"use {least // 2 + 1}")
        if legion.quorum > 1 and longest_patience(legion) < LEAST_PATIENCE:
            reason = f"is too short for a legion-freq of {format_duration(legion.freq)}"
            advice = f"use {format_duration(5 * legion.freq)} or more"
            self._fault(self._origins.get(("legion-tolerance", ""), legion.origin), reason, advice)

    def _judge_addresses(self, legions: dict[str, Legion]) -> None:
        """Refuse two legions that cannot both have their address; a group can be shared."""
        taken: dict[tuple[str, int], str] = {}
        for legion in legions.values():
            place = legion.address
            if place is None or legion.multicast:
                continue
            other = taken.setdefault((place.host, place.port), legion.name)
            if other != legion.name:
                reason = f"has the address of the legion {other}, whose packets come there"
                self._fault(legion.origin, reason, "give each a port of its own")

    def _drop_crons(self, spec: MasterSpec) -> MasterSpec:
        """Leave out each `legion-cron` of a legion that there is not, which uWSGI never runs."""
        kept = []
        for daemon in spec.daemons:
            if daemon.legion in (None, *self._legions) or not daemon.starts_late:
                kept.append(daemon)
            else:
                reason = f"is not run: there is no legion {daemon.legion}"
                self._problems.append(Problem(daemon.origin, reason, is_error=False))
        return spec.replace(daemons=tuple(kept))

    def _fit(self, daemon: DaemonSpec, spec: MasterSpec, legions: dict[str, Legion]) -> DaemonSpec:
        """Return a daemon with a stop_timeout that fits its legion."""
        if daemon.legion is None:
            return daemon
        legion = legions.get(daemon.legion)
        if legion is None and daemon.legion in self._refused:
            return daemon
        if legion is None:
            reason = f"there is no legion {daemon.legion}"
            problem = Problem(daemon.origin, reason, daemon.name, self._near(daemon.legion))
            self._problems.append(problem)
            return daemon
        longest = max(longest_patience(legion), LEAST_PATIENCE)
        if daemon.stop_timeout is None:
            is_usual = spec.reload_mercy == RELOAD_MERCY
            usual = max(usual_patience(legion), LEAST_PATIENCE) if is_usual else longest
            return daemon.replace(stop_timeout=min(spec.reload_mercy, usual))
        if daemon.stop_timeout > longest:
            least = legion.tolerance + (daemon.stop_timeout - longest)
            reason = (
                f"its stop_timeout of {format_duration(daemon.stop_timeout)} is too long: "
                "another node may start it before it has ended here"
            )
            advice = f"use {format_duration(longest)} at most"
            if legion.etcd is None:
                advice += f", or legion-tolerance = {-(-least // SECOND)}"
            self._problems.append(Problem(daemon.origin, reason, daemon.name, advice))
        return daemon

    def _judge_order(self, daemons: tuple[DaemonSpec, ...]) -> None:
        """Refuse daemons that count on one that mostly runs elsewhere."""
        legion_of = {daemon.name: daemon.legion for daemon in daemons}
        for daemon in daemons:
            for other in (*daemon.requires, *daemon.wants, *daemon.after):
                legion = legion_of.get(other)
                if legion is not None and legion != daemon.legion:
                    reason = f"it comes after {other}, which runs on the lord of {legion} only"
                    advice = f"add legion = {legion}"
                    self._problems.append(Problem(daemon.origin, reason, daemon.name, advice))

    def _fault(self, origin: Origin, reason: str, advice: str = "") -> None:
        self._problems.append(Problem(origin, reason, advice=advice))

    def _warn(self, option: Option, reason: str, advice: str = "") -> None:
        self._say(option.origin, reason, advice)

    def _say(self, origin: Origin, reason: str, advice: str = "") -> None:
        self._problems.append(Problem(origin, reason, advice=advice, is_error=False))


_BETTER = "use aes-256-gcm where all nodes are lowsuper, else aes-256-cbc"


def _is_of_one_link(place: Endpoint) -> bool:
    """Return whether an address of IPv6 means nothing without a link, and has none."""
    start = place.host.lower()[:4]
    is_one = start[:3] in ("fe8", "fe9", "fea", "feb") or start in ("ff02", "ff12")
    return place.kind == "udp6" and is_one and "%" not in place.host


def _name_links(legion: Legion) -> Legion:
    """Return a legion whose addresses have its link where they need one."""

    def name(place: Endpoint) -> Endpoint:
        needs = legion.link and _is_of_one_link(place)
        return place.replace(host=f"{place.host}%{legion.link}") if needs else place

    address = None if legion.address is None else name(legion.address)
    return legion.replace(address=address, nodes=tuple(map(name, legion.nodes)))


def _count_nodes(legion: Legion) -> tuple[int, int]:
    """Return how many nodes there are at most and at least; 0 and 0: as many as join a group.

    One file for all nodes lists this one as well, which is seen if it names its own address.
    """
    if any(map(is_group, legion.nodes)) or legion.address is None:
        return 0, 0
    nodes = {(node.host, node.port) for node in legion.nodes}
    own = legion.address.host, legion.address.port
    if own in nodes:
        return len(nodes), len(nodes)
    is_anywhere = own[0] in ("0.0.0.0", "::") and len(nodes) > 1
    return len(nodes) + 1, len(nodes) if is_anywhere else len(nodes) + 1


def _parse_secret(text: str) -> tuple[str, str, str]:
    """Return the parts of CIPHER:SECRET [IV]; without the last one it is "".

    Raises:
        ValueError: there is no such cipher, or no secret.
    """
    cipher, _, secret = text.strip().partition(":")
    secret, _, iv = secret.partition(" ")
    cipher = cipher.lower()
    if cipher not in SUITES:
        hint = suggest(cipher, [each for each, suite in SUITES.items() if not suite.weak])
        raise ValueError(
            f"has a cipher that there is not: {cipher}" + (f"; {hint}" if hint else "")
        )
    if not secret:
        raise ValueError("has no secret behind the cipher")
    return cipher, secret, iv.strip()


def parse_address(text: str) -> Endpoint:
    """Return an address for datagrams: HOST:PORT, :PORT, [IPV6]:PORT or [IPV6%LINK]:PORT.

    Raises:
        ValueError: it is none.
    """
    if text.startswith(("/", "@")) or ":" not in text:
        raise ValueError(f"has an address that is not HOST:PORT or [IPV6]:PORT: {text}")
    head, percent, rest = text.partition("%")
    link, bracket, port = rest.partition("]")
    if percent and not (link and bracket):
        raise ValueError(f"has an address that is not [IPV6%LINK]:PORT: {text}")
    place = parse_endpoint(f"{head}]{port}" if percent else text)
    host = f"{place.host}%{link}" if link else place.host
    return place.replace(text=text, host=host, kind="udp" if place.kind == "tcp" else "udp6")


def is_group(address: Endpoint) -> bool:
    """Return whether an address is a multicast group."""
    if address.kind == "udp6":
        return address.host.lower().startswith("ff")
    return 224 <= int(address.host.partition(".")[0]) <= 239


def parse_servers(text: str) -> tuple[str, ...]:
    """Return the URLs of `http(s)://HOST:PORT,...`; one without a scheme has the first one's.

    Raises:
        ValueError: it is not that.
    """
    scheme, found = "", []
    for part in text.split(","):
        head, slashes, rest = part.partition("://")
        if slashes:
            scheme = head
        else:
            rest = part
        host, colon, port = rest.rstrip("/").rpartition(":")
        if scheme not in ("http", "https") or not (host and colon) or "/" in host:
            raise ValueError("is not NAME http://HOST:PORT[,http://HOST:PORT...] [TTL]")
        parse_int(port, 1, 65535)
        found.append(f"{scheme}://{host}:{port}")
    return tuple(found)


def _parse_valor(text: str) -> int:
    try:
        return parse_int(text, 0, LARGEST_VALOR)
    except ValueError as error:
        raise ValueError(f"has a valor that {error}") from None
