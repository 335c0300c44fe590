"""Parse control requests and serialize responses, without any I/O.

Each message is one JSON object on one line; see lowsuper-control(7). Requests are untrusted input.
"""

from __future__ import annotations

from lowsuper.core.jsonline import decode, encode
from lowsuper.core.record import Record
from lowsuper.core.units import SECOND, parse_signal

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Mapping

    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns, RunId


SCHEMA = 1
"""The protocol version, incremented when a field is removed or changes its meaning."""

LONGEST_LINE = 64 * 1024
"""The maximum size of a request, including the newline."""
MOST_NAMES = 1000
MOST_LINES = 10_000
LONGEST_WAIT = 1e9  # seconds

BAD_REQUEST, UNKNOWN_VERB, UNKNOWN_NAME, NOT_PERMITTED, NOT_POSSIBLE, FAILED, TIMEOUT, TOO_MANY = (
    "bad-request",
    "unknown-verb",
    "unknown-name",
    "not-permitted",
    "not-possible",
    "failed",
    "timeout",
    "too-many",
)

RUNNING, READY, STOPPED, EXITED = GOALS = ("running", "ready", "stopped", "exited")
"""The states that a `wait` request can wait for."""

ASKED = ("start", "stop", "restart", "try-restart", "reset-failed")
"""The per-daemon commands that the master state machine handles."""

NEED_NAMES = (*ASKED, "signal", "wait")
NEED_NAME = ("why", "logs", "adopt")
VERBS = (
    *("hello", "status", "events", "logs", "wait", "why"),
    *ASKED,
    *("reload", "signal", "diff", "apply", "adopt", "shutdown", "legion", "starts", "reexec"),
)


class RequestError(Exception):
    """A request failed, and the client receives an error response.

    Args:
        code: A protocol error code, such as `BAD_REQUEST`.
        message: A human-readable explanation.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code, self.message = code, message


class Request(Record):
    """A parsed and validated control request."""

    verb: str
    names: tuple[str, ...] = ()
    name: str = ""
    goal: str = ""  # the state that `wait` waits for
    timeout: Ns | None = None
    past: tuple[tuple[str, RunId], ...] = ()
    signal: int = 0
    lines: int | None = None
    follow: bool = False
    pid: int = 0
    kill: bool = False
    wait: bool = False
    watch: bool = False  # report shutdown progress without requesting a shutdown


# Requests.


def parse_request(line: bytes) -> Request:
    """Parse a request line, ignoring unknown fields.

    Raises:
        RequestError: The request is invalid.
    """
    try:
        fields = decode(line.decode())
    except (ValueError, RecursionError) as error:
        raise RequestError(BAD_REQUEST, f"invalid JSON: {error}"[:200]) from None
    if not isinstance(fields, dict):
        raise RequestError(BAD_REQUEST, 'expected an object such as {"do": "status"}')
    verb = fields.get("do")
    if not isinstance(verb, str):
        raise RequestError(BAD_REQUEST, "do: expected a command name")
    if verb not in VERBS:
        raise RequestError(UNKNOWN_VERB, f"unknown command {quote(verb)}")
    request = Request(
        verb,
        names=_take_names(fields.get("names")),
        name=_take_text(fields, "name"),
        goal=_take_goal(fields.get("for")),
        timeout=_take_time(fields.get("timeout")),
        past=_take_past(fields.get("past")),
        signal=_take_signal(fields.get("signal")),
        lines=_take_number(fields, "lines", MOST_LINES),
        follow=_take_bool(fields, "follow"),
        pid=_take_number(fields, "pid", 1 << 22) or 0,
        kill=_take_bool(fields, "kill"),
        wait=_take_bool(fields, "wait"),
        watch=_take_bool(fields, "watch"),
    )
    if verb in NEED_NAMES and not request.names:
        raise RequestError(BAD_REQUEST, f"{verb}: names: at least one name is required")
    if verb in NEED_NAME and not request.name:
        raise RequestError(BAD_REQUEST, f"{verb}: name: missing required field")
    if verb == "adopt" and not request.pid:
        raise RequestError(BAD_REQUEST, "adopt: pid: missing required field")
    if verb == "signal" and not request.signal:
        raise RequestError(BAD_REQUEST, "signal: missing required field")
    return request


def _refuse(key: str, why: str) -> RequestError:
    return RequestError(BAD_REQUEST, f"{key}: {why}")


def _take_names(value: object) -> tuple[str, ...]:
    if value is None:
        return ()
    if isinstance(value, str):
        value = [value]
    if not isinstance(value, list) or not all(isinstance(name, str) for name in value):
        raise _refuse("names", "expected a list of strings")
    if len(value) > MOST_NAMES:
        raise _refuse("names", f"too many names (maximum {MOST_NAMES}); use a pattern such as *")
    return tuple(value)


def _take_text(fields: dict[str, object], key: str) -> str:
    value = fields.get(key, "")
    if not isinstance(value, str):
        raise _refuse(key, "expected a string")
    return value


def _take_bool(fields: dict[str, object], key: str) -> bool:
    value = fields.get(key, False)
    if not isinstance(value, bool):
        raise _refuse(key, "expected true or false")
    return value


def _take_number(fields: dict[str, object], key: str, most: int) -> int | None:
    value = fields.get(key)
    if value is None:
        return None
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= most:
        raise _refuse(key, f"expected an integer from 0 to {most}")
    return value


def _take_time(value: object) -> Ns | None:
    if value is None:
        return None
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise _refuse("timeout", "expected a number of seconds or null")
    if not 0 <= value <= LONGEST_WAIT:  # also rejects NaN
        raise _refuse("timeout", f"must be between 0 and {LONGEST_WAIT:g}")
    return int(value * SECOND)


def _take_goal(value: object) -> str:
    if value is None:
        return READY
    if value not in GOALS:
        raise _refuse("for", f"must be one of {', '.join(GOALS)}")
    return str(value)


def _take_past(value: object) -> tuple[tuple[str, RunId], ...]:
    if value is None:
        return ()
    if not isinstance(value, dict) or not all(
        isinstance(run, int) and not isinstance(run, bool) for run in value.values()
    ):
        raise _refuse("past", "expected an object that maps daemon names to run IDs")
    if len(value) > MOST_NAMES:
        raise _refuse("past", f"too many entries (maximum {MOST_NAMES})")
    return tuple(value.items())


def _take_signal(value: object) -> int:
    if value is None:
        return 0
    if not isinstance(value, int | str) or isinstance(value, bool):
        raise _refuse("signal", "expected a signal name or number")
    try:
        return parse_signal(str(value)[:40])
    except ValueError as error:
        raise _refuse("signal", f"{quote(str(value))}: {error}") from None


def quote(text: str) -> str:
    """Quote a string for an error message, truncating it to 60 characters."""
    return encode(text if len(text) <= 60 else text[:60] + "...")


# Names.


def has_pattern(name: str) -> bool:
    """Return whether a name contains shell wildcards."""
    return any(mark in name for mark in "*?[")


def matches(pattern: str, name: str) -> bool:
    """Return whether a name matches a shell pattern: `*`, `?`, `[a-z]`, `[!a-z]`.

    The worst-case time is proportional to the product of the two lengths.
    """
    at = place = 0
    star = star_place = -1
    while place < len(name):
        fits, after = _match_one(pattern, at, name[place])
        if fits:
            at, place = after, place + 1
        elif at < len(pattern) and pattern[at] == "*":
            star, star_place, at = at, place, at + 1
        elif star >= 0:
            star_place += 1
            at, place = star + 1, star_place
        else:
            return False
    return not pattern[at:].strip("*")


def _match_one(pattern: str, at: int, char: str) -> tuple[bool, int]:
    """Match `char` against one pattern element; return the result and the next index."""
    if at >= len(pattern) or pattern[at] == "*":
        return False, at
    if pattern[at] == "?":
        return True, at + 1
    end = pattern.find("]", at + 2 + pattern.startswith("!", at + 1)) if pattern[at] == "[" else -1
    if end < 0:
        return pattern[at] == char, at + 1
    inner = pattern[at + 1 : end]
    is_not = inner.startswith("!")
    inner = inner[1:] if is_not else inner
    found, i = False, 0
    while i < len(inner):
        if inner[i + 1 : i + 2] == "-" and i + 2 < len(inner):
            found |= inner[i] <= char <= inner[i + 2]
            i += 3
        else:
            found |= inner[i] == char
            i += 1
    return found is not is_not, end + 1


def resolve_names(
    names: Collection[str], specs: Mapping[str, DaemonSpec]
) -> Generator[bytes, None, list[str]]:
    """Resolve names, groups and patterns to unique daemon names.

    This can be slow, so it yields empty chunks to let the event loop run.

    Raises:
        RequestError: A name matches no daemon.
    """
    given: dict[str, None] = {}
    for name in names:
        if name in specs:
            found: list[str] = [name]
        elif name == "*":
            found = list(specs)
        else:
            found = [each for each, spec in specs.items() if name in spec.groups]
            if not found and has_pattern(name) and len(name) <= 200:
                for number, each in enumerate(tuple(specs)):  # a reload may change `specs`
                    if matches(name, each):
                        found.append(each)
                    if number % 32 == 31:
                        yield b""
            if not found:
                what = "no daemon matches" if has_pattern(name) else "unknown daemon"
                raise RequestError(UNKNOWN_NAME, f"{what} {quote(name)}")
        given.update(dict.fromkeys(found))
        yield b""
    return [*given]


# Responses.


def answer(**fields: object) -> bytes:
    """Serialize a success response as a JSON line."""
    return f"{encode({'schema': SCHEMA, 'ok': True, **fields})}\n".encode()


def refusal(error: RequestError, **fields: object) -> bytes:
    """Serialize an error response as a JSON line."""
    told = {"schema": SCHEMA, "ok": False, "error": error.code, "message": error.message}
    return f"{encode({**told, **fields})}\n".encode()
