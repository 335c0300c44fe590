"""Recognize the master's log events in its output, without depending on their wording.

Only the log is available from a master's first line, in a jail and across a re-exec. An event is
therefore recognized by its message, and the pattern for the message is derived from the product's
own formatter: the event is formatted with marker values in the fields that a test leaves open, and
the text of each marker becomes a wildcard. tests/unit/core/test_messages.py checks the wording.
"""

from __future__ import annotations

import enum
import functools
import itertools
import os
import re
import signal

from lowsuper.core.base.units import SECOND, format_duration
from lowsuper.core.report import log_events
from lowsuper.core.report.messages import format_log_event, format_signal


class Wildcard(enum.Enum):
    NONZERO = enum.auto()


NONZERO = Wildcard.NONZERO
"""Matches any value of a field except None, zero and the empty string."""

PREFIX = "lowsuper: "

# Messages that many tests wait for, but that have no event.
BECAME_LORD = "this node is now the lord"
FILE_RECREATED = "was removed or replaced; recreated it"
GUARD_REPLACED = "the guard was killed; starting another"
JAIL_DIED = "jail died"
JAIL_RECREATING = "stopping the jail to recreate it"
JAIL_RELOADING = ": reloading"
REEXECUTED = "now running lowsuper .*daemons were not restarted"
RELOAD_REFUSED = "keeping the current one"

_MARKER = 10**12
_ANY_SIGNAL = r"SIG\S+ \(\d+\)|signal \d+"
_ANY_DURATION = r"[\d.]+ \w+(?: \d+ \w+)?"
_EXIT_CODE, _KILL_STATUS, _SIGNAL, _ERRNO = 213, 119, 117, 9999  # markers of limited size
_CORE_DUMPED = 0x80
_PLURAL = re.compile(r"^(\\? \w+s)\b")  # after a count, in a text or in its escaped form

_SPECIAL_VALUES = {
    "cause": ("uncertain", "not-started", "shutdown"),
    "count": (1,),
    "dependency": ("mount:{}",),
    "detail": ("{}" + log_events.PIDFILE_MISSING,),
    "domain_type": ("cgroup",),
    "status": (-1, 0, signal.SIGKILL),
}
"""Values, other than None, zero and the empty string, for which a message has a different form."""


def exited(code: int) -> int:
    """Return the wait status of a process that exited with `code`."""
    return code << 8


def killed(number: int) -> frozenset:
    """Return the wait statuses of a process killed by a signal, with and without a core dump."""
    return any_of(number, number | _CORE_DUMPED)


def any_of(*values: object) -> frozenset:
    """Match any of these values of a field."""
    return frozenset(values)


class Event:
    """Matches the log lines that report an event, and can be used like a compiled pattern."""

    def __init__(self, kind: str, /, **fields: object):
        """Describe an event by the name of its class in `log_events`, and the fields that matter.

        Each field has a value, `any_of` some values, `NONZERO`, or a compiled pattern for its whole
        text. A line from which the value of such a field cannot be read does not match.
        """
        self._description = f"{kind}({', '.join(f'{k}={v!r}' for k, v in fields.items())})"
        self._forms = _list_forms(kind, **fields)

    def __repr__(self) -> str:
        return self._description

    def search(self, text: str) -> re.Match[str] | None:
        """Find the event in a line or a log. Its other fields are named groups, such as `pid`."""
        for form in self._forms:
            # An event can have hundreds of forms, and compiling them all would be slow.
            if all(map(text.__contains__, form.phrases)) and (match := form.pattern.search(text)):
                return match
        return None


class _Form:
    """One form of an event's message, split into literal texts and the markers between them."""

    def __init__(self, parts: list[str], wildcards: dict[str, tuple[str, str]]):
        self._parts, self._wildcards = parts, wildcards
        phrases = [_PLURAL.sub("", part) for part in parts[::2]]
        self.phrases = sorted(phrases, key=len, reverse=True)  # every matching line has these

    @functools.cached_property
    def pattern(self) -> re.Pattern[str]:
        """The pattern, with a named group in place of each marker."""
        pattern, seen = PREFIX, set()
        for number, part in enumerate(self._parts):
            if number % 2 == 0:
                literal = re.escape(part)
                # The noun after a count can be singular.
                is_counted = pattern.endswith(r"\d+)")
                pattern += _PLURAL.sub(r"\1?", literal) if is_counted else literal
            elif part in self._wildcards:
                name, wildcard = self._wildcards[part]
                pattern += f"(?:{wildcard})" if name in seen else f"(?P<{name}>{wildcard})"
                seen.add(name)
            else:
                pattern += r"(?:\d+)"
        return re.compile(rf"{pattern}\r*$", re.MULTILINE)


@functools.cache
def _list_forms(event: str, /, **fields: object) -> list[_Form]:
    """Return each form of an event's message, the most specific first."""
    kind = getattr(log_events, event)
    unknown = fields.keys() - {*kind.__match_args__}
    assert not unknown, f"{event} has no field {unknown}"
    samples, choices, wildcards = {}, {}, {}
    for number, name in enumerate(kind.__match_args__, start=1):
        samples[name], texts = _list_samples(name, kind.__annotations__[name], number * _MARKER)
        wanted = fields.get(name, NONZERO)
        if name not in fields:
            choices[name] = samples[name]
        elif wanted is NONZERO or isinstance(wanted, re.Pattern):
            choices[name] = samples[name][:1]
        else:
            choices[name] = wanted if isinstance(wanted, frozenset) else (wanted,)
        if isinstance(wanted, re.Pattern):
            texts = dict.fromkeys(texts, wanted.pattern)
        wildcards |= {text: (name, pattern) for text, pattern in texts.items()}

    # Any other number as large as a marker is a count that was computed from one.
    markers = re.compile("({})".format("|".join([*map(_whole_word, wildcards), r"-?\d{12,}"])))
    forms = {}
    for values in itertools.product(*choices.values()):
        record = kind(*values)
        message = format_log_event(record)
        if message not in forms and all(_shows(record, name, samples[name]) for name in fields):
            forms[message] = _Form(markers.split(message), wildcards)
    assert forms, f"no message of {event} shows all of {fields}"
    return [forms[message] for message in sorted(forms, key=len, reverse=True)]


def _list_samples(name: str, annotation: str, marker: int) -> tuple[list, dict[str, str]]:
    """Return values that produce each form of a field, and a pattern for the text of each marker.

    The first value is a marker.
    """
    base = annotation.removesuffix(" | None")
    text = f"<{marker}>"
    if base == "bool":
        values, texts = [True, False], {}
    elif base == "Ns":
        duration = marker // _MARKER * 1000 * 86400 * SECOND
        values, texts = [duration, 0], {format_duration(duration): _ANY_DURATION}
    elif name.endswith("status"):
        values = [exited(_EXIT_CODE), _KILL_STATUS, _KILL_STATUS | _CORE_DUMPED]
        texts = {str(_EXIT_CODE): r"\d+", format_signal(_KILL_STATUS): _ANY_SIGNAL}
    elif name == "signal":
        values, texts = [_SIGNAL, 0], {format_signal(_SIGNAL): _ANY_SIGNAL}
    elif name == "errno":
        values, texts = [_ERRNO, 0], {os.strerror(_ERRNO): ".+?"}
    elif base == "int":
        values, texts = [marker, 0], {str(marker): r"\d+"}
    elif base.startswith("tuple"):
        values, texts = [(text,), ()], {text: ".+?"}
    elif name == "name":
        values, texts = [text], {text: r"\S+"}
    else:
        values, texts = [text, ""], {text: ".+?"}
    for value in _SPECIAL_VALUES.get(name, ()):
        values.append(value.format(text) if isinstance(value, str) else value)
    return values + [None] * (base != annotation), texts


def _shows(record, name: str, samples: list) -> bool:
    """Return whether the message of an event depends on the value of a field."""
    if name == "name":
        return True
    message = format_log_event(record)
    return any(format_log_event(record.replace(**{name: value})) != message for value in samples)


def _whole_word(marker: str) -> str:
    """Return a pattern that does not mistake a part of a pid or a path for a numeric marker."""
    return rf"(?<![\w/.-]){marker}(?![\w/])" if marker.isdigit() else re.escape(marker)
