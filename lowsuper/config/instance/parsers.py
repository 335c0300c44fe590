"""Parsers for the master options that belong to no optional subsystem."""

from __future__ import annotations

from lowsuper.core.base.units import SECOND, Ns, parse_bool, parse_int
from lowsuper.core.spec.values import EnvChange

DEFAULT_LOG_DATE = "%a %b %e %H:%M:%S %Y"
"""The default `log-date` format, which matches ctime(3)."""

_DOMAIN_TYPES = ("auto", "cgroup", "shim")


class UwsgiValueError(Exception):
    """The value has a meaning only in uWSGI, so the option is ignored.

    Without a message, the option is listed among the ignored application server options.
    """


def parse_text(text: str) -> str:
    """Validate a string that must not be empty."""
    if not text:
        raise ValueError("missing value")
    return text


def parse_list_item(text: str) -> tuple[str]:
    """Parse one occurrence of a repeatable string option."""
    return (parse_text(text),)


def parse_directory(text: str) -> str:
    """Validate an absolute path."""
    if not text.startswith("/"):
        raise ValueError("must be an absolute path")
    return text


def parse_spaced_prefix(text: str) -> str:
    """Parse `procname-prefix-spaced`."""
    return text + " "


def parse_seconds(text: str) -> Ns:
    """Parse a number of seconds without a unit."""
    return Ns(parse_int(text, 0, 1 << 31) * SECOND)


def parse_env(text: str) -> tuple[EnvChange, ...]:
    """Parse `NAME=value`."""
    if text[:1] in ("", "#"):
        return ()  # a blank line or comment from a for-readline file
    name, equals, value = text.partition("=")
    if not equals or not name.strip():
        raise ValueError("expected NAME=value")
    return (EnvChange(name, value),)


def parse_unenv(text: str) -> tuple[EnvChange]:
    """Parse the name of a variable to unset."""
    if not text or "=" in text:
        raise ValueError("invalid variable name")
    return (EnvChange(text, None),)


def parse_envdir(text: str) -> tuple[str]:
    """Accept the path of a directory that `config.load` has already read."""
    return (text,)


def parse_log_date(text: str) -> str | None:
    """Parse a boolean or a strftime(3) format; None disables timestamps."""
    try:
        return DEFAULT_LOG_DATE if parse_bool(text) else None
    except ValueError:
        return text


def parse_log_prefix(text: str) -> bool:
    """Parse a boolean. To uWSGI, other text is a `log-date` format."""
    try:
        return parse_bool(text)
    except ValueError:
        raise UwsgiValueError from None


def parse_log_format(text: str) -> str:
    """Parse text or json. To uWSGI, other text is the format of the request log."""
    if text not in ("text", "json"):
        raise UwsgiValueError
    return text


def parse_kill_domain(text: str) -> str:
    """Validate the type of kill domain."""
    if text not in _DOMAIN_TYPES:
        raise ValueError(f"must be one of {', '.join(_DOMAIN_TYPES)}")
    return text


def split_legion(value: str, expected: str) -> tuple[str, str]:
    """Split a value into the legion name and the remainder, which `expected` describes."""
    name, _, rest = value.strip().partition(" ")
    if not rest.strip():
        raise ValueError(f"expected a legion name followed by {expected}")
    return name, rest.strip()
