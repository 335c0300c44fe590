"""The daemon keys for readiness and order, and what is wrong with them together. Pure.

Loaded when a configuration has such a key.
"""

from __future__ import annotations

from lowsuper.config.values import choose, parse_name
from lowsuper.core.model import MANUAL, ON_DEMAND, is_timed, starts_with_master
from lowsuper.core.units import nearest_name
from lowsuper.core.values import Readiness

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from lowsuper.core.model import DaemonSpec

    Finding = tuple[str, str, str, str, bool]  # daemon, key, reason, advice, whether an error

KINDS = ("exec", "tcp", "unix", "http", "file", "log", "pidfile", "notify", "fd")
CHECKS = ("exec", "tcp", "unix", "http")  # those that can be looked at again and again
TYPES = ("simple", "oneshot")
ACCESS = ("main", "all")
_WORDS = ("pidfile", "notify")  # kinds without a target
_HOWS = (
    "exec:COMMAND, tcp:HOST:PORT, unix:PATH, http://HOST:PORT/PATH, file:PATH, log:REGEX, pidfile,"
    " notify or fd:N"
)
_CHECKS = "exec:COMMAND, tcp:HOST:PORT, unix:PATH or http://HOST:PORT/PATH"
_LONGEST_UNIX = 107  # bytes of sun_path, less the NUL: see unix(7)
_LONGEST_EXPRESSION = 1000
_FDS = range(3, 1024)
_MOST_PROPOSALS = 20  # for names that do not exist; each takes long where there are many daemons


def parse_type(text: str) -> str:
    """Return the type of a daemon: simple or oneshot.

    Raises:
        ValueError: it is neither.
    """
    return choose(text, TYPES)


def parse_access(text: str) -> str:
    """Return which processes of a daemon may notify: main or all.

    Raises:
        ValueError: it is neither.
    """
    return choose(text, ACCESS)


def parse_names(text: str) -> tuple[str, ...]:
    """Return the names of a list, parted by commas, semicolons or blanks, each of them once.

    Raises:
        ValueError: there is none, or one that no daemon and no group can have.
    """
    words = text.replace(",", " ").replace(";", " ").split()
    if not words:
        raise ValueError("is empty")
    for word in words:
        if any(char in word for char in "*?["):
            raise ValueError(f"{word} is a pattern: write each name")
        try:
            parse_name(word)
        except ValueError as error:
            raise ValueError(f"the name {word} {error}") from None
    return tuple(dict.fromkeys(words))


def parse_ready(text: str) -> Readiness:
    """Return how it is known that a daemon is ready.

    Raises:
        ValueError: it is none of the ways.
    """
    kind, colon, target = text.strip().partition(":")
    kind, target = kind.strip().lower(), target.strip()
    if kind not in KINDS:
        near = nearest_name(kind, KINDS)
        hint = f"; did you mean {near}?" if near else f"; write {_HOWS}"
        raise ValueError(f"there is no way {kind or text!r} to be ready{hint}")
    if kind in _WORDS:
        if colon:
            raise ValueError(f"{kind} takes nothing after it")
        return Readiness(kind)
    if not target:
        raise ValueError(f"needs something after {kind}:")
    if "\0" in target:
        raise ValueError("holds a NUL byte")
    parse = _TARGETS.get(kind)
    return Readiness(kind, target if parse is None else parse(target))


def parse_health(text: str) -> Readiness:
    """Return how it is seen that a daemon is well.

    Raises:
        ValueError: it is none of the ways.
    """
    kind = text.partition(":")[0].strip().lower()
    if kind in KINDS and kind not in CHECKS:
        raise ValueError(f"{kind} tells when it is ready, and nothing afterwards; write {_CHECKS}")
    if kind not in KINDS:
        raise ValueError(f"there is no such check; write {_CHECKS}")
    return parse_ready(text)


def _parse_http(target: str) -> str:
    """Return //HOST:PORT/PATH."""
    address, _, path = target.removeprefix("//").partition("/")
    if not target.startswith("//") or not address:
        raise ValueError("is not http://HOST:PORT/PATH")
    if not (path.isascii() and path.isprintable()) or " " in path or "#" in path:
        raise ValueError("has a path that is none: write %20 for a blank, and no #")
    if ":" not in address.rpartition("]")[2]:
        address += ":80"
    if address.startswith(":"):
        raise ValueError("needs a host before the port")
    return f"//{_parse_tcp(address)}/{path}"


def _parse_expression(text: str) -> str:
    import re

    if len(text) > _LONGEST_EXPRESSION:
        raise ValueError(f"is longer than {_LONGEST_EXPRESSION} characters")
    try:
        re.compile(text)
    except (re.error, OverflowError, RecursionError) as error:
        raise ValueError(f"is no regular expression of Python's: {error}") from None
    return text


def _parse_path(target: str) -> str:
    if target.endswith("/"):
        raise ValueError("names a directory")
    return target


def _parse_unix(target: str) -> str:
    if len(target.encode("utf-8", "surrogateescape")) > _LONGEST_UNIX:
        raise ValueError(f"is longer than {_LONGEST_UNIX} bytes, which no socket can be")
    if target == "@":
        raise ValueError("needs a name after the @")
    return _parse_path(target)


def _parse_fd(target: str) -> str:
    if not (target.isascii() and target.isdigit()) or int(target) not in _FDS:
        raise ValueError(f"is not a descriptor from {_FDS[0]} to {_FDS[-1]}")
    return str(int(target))


def _parse_tcp(target: str) -> str:
    """Return HOST:PORT with a host that needs no look-up; without one it is localhost."""
    host, colon, port = target.rpartition(":")
    if not (port.isascii() and port.isdigit() and 1 <= int(port[:6]) <= 65535):
        raise ValueError("is not HOST:PORT with a port from 1 to 65535")
    if not colon or host in ("", "*", "localhost"):
        return f"localhost:{int(port)}"
    if host.startswith("[") and host.endswith("]"):
        if not is_ipv6(host[1:-1]):
            raise ValueError(f"{host} is not an address of IPv6")
    elif ":" in host:
        raise ValueError(f"an address of IPv6 needs brackets: [{host}]:{port}")
    elif not is_ipv4(host):
        # To ask for it could take long, and whoever answers would decide.
        raise ValueError(
            f"{host} is a name, which is not looked up: write its address, or localhost"
        )
    return f"{host}:{int(port)}"


_TARGETS = {
    "tcp": _parse_tcp,
    "unix": _parse_unix,
    "http": _parse_http,
    "file": _parse_path,
    "log": _parse_expression,
    "fd": _parse_fd,
}
"""What becomes of the words after the kind; those of a command stay as they are."""


def is_ipv4(text: str) -> bool:
    """Tell whether a text is four numbers with dots between: see inet_pton(3)."""
    parts = text.split(".")
    return len(parts) == 4 and all(_is_byte(part) for part in parts)


def _is_byte(text: str) -> bool:
    is_number = text.isascii() and text.isdigit() and len(text) <= 3
    return is_number and int(text) <= 255 and str(int(text)) == text


def is_ipv6(text: str) -> bool:
    """Tell whether a text is an address of IPv6 without a scope: see inet_pton(3)."""
    head, double, tail = text.partition("::")
    groups = [group for side in (head, tail) if side for group in side.split(":")]
    count = len(groups)
    if groups and is_ipv4(groups[-1]) and (tail or not double):
        groups.pop()
        count += 1
    if not all(1 <= len(group) <= 4 and not group.strip(_HEX) for group in groups):
        return False
    return count < 8 if double else count == 8


_HEX = "0123456789abcdefABCDEF"


# What is wrong with the daemons as a whole.


def find_problems(daemons: Sequence[DaemonSpec], names: Iterable[str] = ()) -> Iterator[Finding]:
    """Yield daemon, key, reason and advice of all that is wrong, and whether it is an error.

    Args:
        daemons: all of a configuration, as far as they could be read.
        names: of those that could not.
    """
    for daemon in daemons:
        yield from _find_contradictions(daemon)
        yield from _find_idle_checks(daemon)
        if daemon.ready is not None:
            yield from _find_unready(daemon, daemon.ready)
    yield from _find_disorder(daemons, {*names, *(daemon.name for daemon in daemons)})


def _find_contradictions(daemon: DaemonSpec) -> Iterator[Finding]:
    if daemon.kind == "oneshot":
        for key, value in (
            ("ready", daemon.ready),
            ("watchdog", daemon.watchdog),
            ("health", daemon.health),
            ("pidfile", daemon.pidfile),
        ):
            if value is not None:
                reason = "contradicts type = oneshot, which is ready when it has ended well"
                yield daemon.name, key, reason, "leave one out", True
    elif daemon.start_timeout is not None and daemon.ready is None and daemon.pidfile is None:
        reason = "means nothing without ready: it is ready as soon as it runs"
        yield daemon.name, "start_timeout", reason, f"add ready = {_HOWS}", True


def _find_idle_checks(daemon: DaemonSpec) -> Iterator[Finding]:
    for key in ("health_every", "health_fails", "health_grace"):
        if daemon.health is None and getattr(daemon, key) is not None:
            yield daemon.name, key, "does nothing without health", f"add health = {_CHECKS}", True


def _find_unready(daemon: DaemonSpec, ready: Readiness) -> Iterator[Finding]:
    if ready.kind == "pidfile" and daemon.pidfile is None:
        yield daemon.name, "ready", "there is no pidfile", "add pidfile = FILE", True
    if ready.kind == "log":
        yield from _find_unheard(daemon)
    if ready.kind == "notify" and daemon.root is not None and "net" in daemon.namespaces:
        reason = "no socket can be reached from a root and a network namespace of its own"
        yield daemon.name, "ready", reason, "use fd:N, or do without one of both", True
    if ready.kind == "notify" and daemon.command.compound and daemon.notify_access != "all":
        reason = "a shell stays as the daemon's main process, and only that one may notify"
        yield daemon.name, "ready", reason, "add notify_access = all", False


def _find_unheard(daemon: DaemonSpec) -> Iterator[Finding]:
    """Yield why no line of a daemon can be seen."""
    if daemon.tty is not None:
        reason = "what it writes goes to its terminal, where nobody else reads it"
        yield daemon.name, "ready", reason, "leave one of ready and tty out", True
    elif daemon.log is None and (daemon.pidfile is not None or daemon.stdin):
        key = "stdin" if daemon.stdin else "a pidfile"
        reason = f"with {key} it writes straight to the master's output, where nobody reads it"
        yield daemon.name, "ready", reason, "add log = ring, or log = FILE", True
    elif daemon.log is not None and daemon.log.kind in ("null", "stdout", "stderr"):
        reason = f"with log = {daemon.log.kind} nobody reads what it writes"
        yield daemon.name, "ready", reason, "use log = ring, or log = FILE", True


def _find_disorder(daemons: Sequence[DaemonSpec], known: set[str]) -> Iterator[Finding]:
    edges: dict[str, tuple[str, ...]] = {}
    called = {each.name: each for each in daemons if not starts_with_master(each)}
    near: dict[str, str] = {}
    for daemon in daemons:
        for key in ("requires", "wants", "after"):
            for other in getattr(daemon, key):
                if other == daemon.name:
                    yield daemon.name, key, f"{other} is this daemon itself", "leave it out", True
                elif other not in known:
                    if other not in near and len(near) < _MOST_PROPOSALS:
                        near[other] = nearest_name(other, known)
                    advice = f"did you mean {near[other]}?" if near.get(other) else ""
                    yield daemon.name, key, f"there is no daemon {other}", advice, True
                elif other in called and (key, called[other].start) != ("after", MANUAL):
                    yield daemon.name, key, _explain_called(called[other]), "leave it out", True
        others = (*daemon.requires, *daemon.wants, *daemon.after)
        edges[daemon.name] = tuple(other for other in dict.fromkeys(others) if other != daemon.name)
    for circle in find_circles(edges):
        first = next(daemon for daemon in daemons if daemon.name == circle[0])
        key = next(
            key for key in ("requires", "wants", "after") if circle[1] in getattr(first, key)
        )
        reason = f"none of these can be the first: {' -> '.join(circle)}"
        yield first.name, key, reason, "leave one out", True


def _explain_called(daemon: DaemonSpec) -> str:
    """Return why no start can depend on that of a daemon."""
    if is_timed(daemon):
        return f"{daemon.name} runs at certain times only, so nothing can wait for it"
    if daemon.start == ON_DEMAND:
        return f"{daemon.name} is started on demand: its sockets are open before others start"
    return f"{daemon.name} is started only when somebody asks, so nothing can wait for it"


def find_circles(edges: dict[str, tuple[str, ...]]) -> Iterator[tuple[str, ...]]:
    """Yield a circle of each set of daemons that wait for each other, its first name last again.

    Args:
        edges: the names that each name comes after, and not itself; they need not be keys.
    """
    done: set[str] = set()
    for start in edges:
        path: list[str] = []
        places: dict[str, int] = {}
        ahead = [iter((start,))]
        while ahead:
            name = next(ahead[-1], None)
            if name is None:
                ahead.pop()
                if path:
                    left = path.pop()
                    del places[left]
                    done.add(left)
            elif name in places:
                yield (*path[places[name] :], name)
            elif name not in done:
                places[name] = len(path)
                path.append(name)
                ahead.append(iter(edges.get(name, ())))
